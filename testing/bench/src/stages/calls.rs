//! `weft bench calls`: what a call costs in a cluster with many volumes, through each interface.
//!
//! The baseline is the same call in a cluster with [`FEW`] volumes. Bytes are those of the machine's loopback interface, so
//! other local traffic counts too.

use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};
use tokio::runtime::LocalRuntime;
use tonic::transport::Channel;
use weft_csi::proto::controller_client::ControllerClient;
use weft_csi::proto::{self as csi, Mode};
use weft_proto::fabrics::TransportType;
use weft_state::hosts::CSI_PREFIX;

use crate::fixture::agents::{SETUP_TIMEOUT, WARM_UP};
use crate::machine::process_time;
use crate::measure::statistics::estimate;
use crate::report::{Goal, Heading, Row};
use crate::runner::{Output, Plan};
use crate::{Agents, Node};

const NODES: usize = 3;
const FEW: usize = 20;

/// The calls of each kind whose median is reported. Each has a volume of its own.
const REPEATS: usize = 9;

/// The calls, in which `NAME` stands for the volume. `SILENT` puts an address that never replies before the agents'.
const CALLS: [&str; 16] = [
    "POST /volumes",
    "CSI CreateVolume",
    "CSI ControllerPublishVolume",
    "CSI GetCapacity",
    "GET /volumes/NAME",
    "GET /volumes?limit=10",
    "GET /tasks?limit=10",
    "weft volume show NAME",
    "weft SILENT volume show NAME",
    "weft snapshot create NAME s",
    "weft scrub start NAME --wait",
    "weft node list",
    "weft pool list",
    "CSI ControllerUnpublishVolume",
    "CSI DeleteVolume",
    "weft volume delete NAME --force",
];
const ROUND: &str = "a round of backups, for each volume";

/// The name and the unit of each figure of a [`Cost`].
const FIGURES: [(&str, &str); 3] = [("time", "ms"), ("agents' CPU", "ms"), ("traffic", "KiB")];
type Cost = [f64; 3];

pub(crate) fn run(node: &Node, plan: &Plan, output: &mut Output) -> anyhow::Result<()> {
    let many = if plan.scale > 1 { 100 * FEW } else { 10 * FEW };
    let (baselines, costs) = (measure(node, FEW)?, measure(node, many)?);
    for (row, name) in CALLS.into_iter().chain([ROUND]).enumerate() {
        for (column, (figure, unit)) in FIGURES.into_iter().enumerate() {
            let heading = Heading {
                stage: "calls",
                workload: format!("{name}, {many} volumes: {figure}"),
                unit,
                baseline_description: "the same with 20 volumes",
                goal: Some(Goal::RatioAtMost(2.0)),
                processes: NODES as u32 + 1,
                drive_kind: "file",
            };
            output.row(Row::counted(heading, costs[row][column], baselines[row][column]));
        }
    }
    Ok(())
}

/// Returns the cost of each of [`CALLS`] and of the [`ROUND`], in a new cluster that grows to `volumes`.
fn measure(node: &Node, volumes: usize) -> anyhow::Result<Vec<Cost>> {
    let directory = tempfile::tempdir()?;
    let mut agents = (node.new_agents)(&std::env::current_exe()?, directory.path(), 64 << 30)?;
    agents.enable_api("bench", &directory.path().join("backups"));
    (0..NODES).try_for_each(|_| agents.add())?;
    agents.form(NODES as u32)?;
    let costs = LocalRuntime::new()?.block_on(async {
        FrontEnds::start(&*agents, directory.path())?
            .measure(volumes)
            .await
    });
    costs.map_err(|error| agents.explain(error))
}

struct FrontEnds<'a> {
    agents: &'a dyn Agents,
    directory: &'a Path,
    http: reqwest::Client,
    controller: ControllerClient<Channel>,
    silent: TcpListener,
}

impl<'a> FrontEnds<'a> {
    fn start(agents: &'a dyn Agents, directory: &'a Path) -> anyhow::Result<Self> {
        let driver = weft_csi::Driver {
            name: "bench".to_owned(),
            version: String::new(),
            controller: Some(weft_client::Client::new(agents.control_addresses())?),
            transport: TransportType::Tcp,
            digests: None,
            node: None,
            node_addresses: Vec::new(),
            share_address: None,
        };
        let socket = directory.join("csi.sock");
        let endpoint = tonic::transport::Endpoint::from_shared(format!("unix://{}", socket.display()))?;
        tokio::task::spawn_local(async move { driver.serve(&socket, std::future::pending()).await });
        Ok(Self {
            agents,
            directory,
            http: reqwest::Client::builder().tls_certs_only([]).no_proxy().build()?,
            controller: ControllerClient::new(endpoint.connect_lazy()),
            silent: TcpListener::bind("127.0.0.1:0")?,
        })
    }

    async fn measure(&mut self, volumes: usize) -> anyhow::Result<Vec<Cost>> {
        self.weft("cluster set --scrub-period off --rebalance-owners off")?;
        // The first two calls create the other volumes.
        for number in 2 * REPEATS..volumes {
            for call in ["CSI CreateVolume", "CSI ControllerPublishVolume"] {
                self.call(call, &format!("filler{number}")).await?;
            }
        }
        self.wait("status", SETUP_TIMEOUT, |status| {
            status["volumes_waiting"] == json!([])
        })
        .await?;
        let mut costs = Vec::new();
        for call in CALLS {
            tokio::time::sleep(WARM_UP).await;
            let mut runs = Vec::new();
            for number in 0..REPEATS {
                let meter = self.meter()?;
                self.call(call, &format!("v{number}")).await?;
                runs.push(meter()?);
            }
            let median = |column| estimate(&Vec::from_iter(runs.iter().map(|run: &Cost| run[column]))).median;
            costs.push(std::array::from_fn(median));
        }
        // These replace the deleted volumes.
        for number in 0..2 * REPEATS {
            self.call(CALLS[0], &format!("w{number}")).await?;
        }
        let meter = self.meter()?;
        self.weft("backup schedule set --pool default --repository bench --every 1d --keep 1")?;
        // The newest volume is the last of the round.
        let last = format!("backup schedule list w{}", 2 * REPEATS - 1);
        self.wait(&last, 10 * SETUP_TIMEOUT, |schedules| {
            schedules[0]["state"] == "ok"
        })
        .await?;
        costs.push(meter()?.map(|total| total / volumes as f64));
        Ok(costs)
    }

    /// Returns a function that returns the cost since now.
    fn meter(&self) -> anyhow::Result<impl Fn() -> anyhow::Result<Cost> + use<>> {
        let processes = Vec::from_iter((0..NODES).filter_map(|index| self.agents.process_id(index)));
        let started = Instant::now();
        let read = move || {
            let devices = std::fs::read_to_string("/proc/self/net/dev")?;
            let bytes = devices
                .split_once(" lo:")
                .and_then(|(_, counts)| counts.split_whitespace().next());
            let bytes: f64 = bytes.context("there is no loopback interface")?.parse()?;
            let cpu: Duration = processes.iter().copied().map(process_time).sum();
            anyhow::Ok([
                started.elapsed().as_secs_f64() * 1e3,
                cpu.as_secs_f64() * 1e3,
                bytes / 1024.0,
            ])
        };
        let before = read()?;
        Ok(move || read().map(|after| std::array::from_fn(|column| after[column] - before[column])))
    }

    /// Repeats a command until its result `is_done`.
    async fn wait(&self, line: &str, timeout: Duration, is_done: fn(&Value) -> bool) -> anyhow::Result<()> {
        let started = Instant::now();
        while !is_done(&self.weft(line)?) {
            ensure!(
                started.elapsed() < timeout,
                "`weft {line}` shows unfinished work after {timeout:?}"
            );
            tokio::time::sleep(WARM_UP / 3).await;
        }
        Ok(())
    }

    fn weft(&self, line: &str) -> anyhow::Result<Value> {
        let mut addresses = self.agents.control_addresses();
        if line.starts_with("SILENT ") {
            addresses.insert(0, self.silent.local_addr()?.to_string());
        }
        let output = Command::new(std::env::current_exe()?)
            .args(["--json", "--cluster", &addresses.join(",")])
            .args(line.trim_start_matches("SILENT ").split(' '))
            .env("XDG_CONFIG_HOME", self.directory)
            .env_remove("WEFT_CREDENTIAL")
            .stdin(Stdio::null())
            .output()?;
        let said = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "weft {line}: {said}");
        Ok(serde_json::from_slice(&output.stdout)?)
    }

    async fn call(&mut self, call: &str, name: &str) -> anyhow::Result<()> {
        let capability = csi::VolumeCapability {
            block: Some(csi::Empty {}),
            mount: None,
            access_mode: Some(csi::AccessMode {
                mode: Mode::SingleNodeWriter.into(),
            }),
        };
        match call
            .replace("NAME", name)
            .split_once(' ')
            .context("a call has two words")?
        {
            ("weft", line) => drop(self.weft(line)?),
            ("CSI", "CreateVolume") => {
                let request = csi::CreateVolumeRequest {
                    name: format!("pvc-{name}"),
                    volume_capabilities: vec![capability],
                    ..Default::default()
                };
                self.controller.create_volume(request).await?;
            }
            ("CSI", "ControllerPublishVolume") => {
                let request = csi::ControllerPublishRequest {
                    volume_id: format!("pvc-{name}"),
                    node_id: format!("{CSI_PREFIX}bench"),
                    volume_capability: Some(capability),
                    ..Default::default()
                };
                self.controller.controller_publish_volume(request).await?;
            }
            ("CSI", "ControllerUnpublishVolume") => {
                let request = csi::ControllerUnpublishRequest {
                    volume_id: format!("pvc-{name}"),
                    node_id: format!("{CSI_PREFIX}bench"),
                };
                self.controller.controller_unpublish_volume(request).await?;
            }
            ("CSI", "DeleteVolume") => {
                let volume_id = format!("pvc-{name}");
                self.controller
                    .delete_volume(csi::VolumeRequest { volume_id })
                    .await?;
            }
            ("CSI", _) => drop(
                self.controller
                    .get_capacity(csi::GetCapacityRequest::default())
                    .await?,
            ),
            (method, path) => {
                let address = self.agents.api_address().context("the agents have no REST API")?;
                let mut request = self
                    .http
                    .request(method.parse()?, format!("http://{address}/api/v1{path}"));
                if method == "POST" {
                    let body = json!({ "name": name, "size_bytes": 1 << 30 }).to_string();
                    request = request.header("content-type", "application/json").body(body);
                }
                let reply = request.send().await?;
                let (status, body) = (reply.status(), reply.text().await?);
                ensure!(status.is_success(), "{status}: {body}");
            }
        }
        Ok(())
    }
}
