//! `weft drive check`.

use std::path::PathBuf;

use clap::Args;
use weft_agent::drive_check::{self, Namespace, Outcome, Permission, Report, Test};
use weft_proto::fabrics::TransportType;
use weft_proto::nqn::{Nqn, escape};

use crate::exit::Exit;
use crate::output::table;
use crate::secret::{ChapFiles, read_secrets};
use crate::values::parse_target;
use crate::{Failure, Result, Session};

/// `weft drive check …`
#[derive(Debug, Args)]
#[command(group(clap::ArgGroup::new("source").args(["path", "nvme_tcp", "nvme_rdma"]).required(true)))]
pub(crate) struct CheckArgs {
    /// A block device or a file.
    #[arg(long, conflicts_with_all = ["subnqn", "nsid", "host", "dhchap_secret_file", "dhchap_ctrl_secret_file"])]
    path: Option<PathBuf>,
    /// Address of an NVMe/TCP target.
    #[arg(long, value_name = "HOST:PORT", requires_all = ["subnqn", "nsid"], value_parser = parse_target)]
    nvme_tcp: Option<String>,
    /// Address of a target for NVMe over RDMA.
    #[arg(long, value_name = "HOST:PORT", requires_all = ["subnqn", "nsid"], value_parser = parse_target)]
    nvme_rdma: Option<String>,
    /// Subsystem NQN on the target.
    #[arg(long, value_name = "NQN", value_parser = weft_client::parse::nqn)]
    subnqn: Option<Nqn>,
    /// Namespace ID on the target.
    #[arg(long)]
    nsid: Option<u32>,
    /// The host NQN to connect with.
    #[arg(long, value_name = "NQN", default_value = "nqn.2026-11.io.weft:drive-check", value_parser = weft_client::parse::nqn)]
    host: Nqn,
    #[command(flatten)]
    secrets: ChapFiles,
    /// Also test writes, and a target's fencing. Overwrites about 100 MiB all over a drive that is empty.
    #[arg(long)]
    write: bool,
    /// Write even to a drive that is not empty. Destroys file systems, data of clusters and any other data.
    #[arg(long, requires = "write")]
    force: bool,
}

impl Session {
    pub(super) async fn check_drive(&self, args: CheckArgs) -> Result<()> {
        let permission = if args.force {
            Permission::Overwrite
        } else if args.write {
            Permission::Write
        } else {
            Permission::Read
        };
        let checked = match args.path {
            Some(path) => drive_check::check_path(&path, permission).await,
            None => {
                let required = "clap requires a whole target";
                let namespace = Namespace {
                    transport: args
                        .nvme_rdma
                        .as_ref()
                        .map_or(TransportType::Tcp, |_| TransportType::Rdma),
                    address: args.nvme_tcp.or(args.nvme_rdma).expect(required),
                    subnqn: args.subnqn.expect(required),
                    nsid: args.nsid.expect(required),
                    host: args.host,
                    secrets: read_secrets(args.secrets, None)?,
                };
                drive_check::check_namespace(namespace, permission).await
            }
        };
        let report = checked.map_err(|error| Failure::new(Exit::Refused, escape(&format!("{error:#}"))))?;
        let (verdict, sentence) = verdict(&report);
        self.output.one(
            &serde_json::json!({ "verdict": verdict, "tests": report.tests }),
            |_| {
                let rows = Vec::from_iter(report.tests.iter().map(row));
                format!("{}\n{sentence}\n", table(&["TEST", "RESULT", "DETAIL"], &rows))
            },
        );
        if report.has(Outcome::Failed) {
            return Err(Failure::Verdict(Exit::Failed.code()));
        }
        Ok(())
    }
}

/// Returns the verdict for JSON, and for people.
fn verdict(report: &Report) -> (&'static str, &'static str) {
    if report.has(Outcome::Failed) {
        ("unfit", "it must not be used as a drive")
    } else if report.has(Outcome::Skipped) {
        ("incomplete", "no test has failed, but some were skipped")
    } else {
        (
            "fit",
            "it can be a drive; whether its writes survive a power loss was not tested",
        )
    }
}

fn row(test: &Test) -> Vec<String> {
    let outcome = format!("{:?}", test.outcome).to_lowercase();
    vec![test.name.to_owned(), outcome, escape(&test.detail)]
}
