//! `weft bench calls`: what a call on one volume takes in a cluster with many volumes, through each interface.
//!
//! The baseline is the same call in the same cluster, while that has [`FEW`] volumes.

use std::path::Path;
use std::time::Instant;

use anyhow::{Context as _, ensure};
use serde_json::json;
use tokio::runtime::LocalRuntime;
use tonic::transport::Channel;
use weft_csi::proto::controller_client::ControllerClient;
use weft_csi::proto::{self as csi, Mode};
use weft_proto::fabrics::TransportType;
use weft_state::hosts::CSI_PREFIX;

use crate::fixture::agents::{SETUP_TIMEOUT, WARM_UP};
use crate::measure::statistics::estimate;
use crate::report::{Goal, Heading, Row};
use crate::runner::{Output, Plan};
use crate::{Agents, Node};

const NODES: u32 = 3;
const FEW: usize = 20;
const VOLUME_BYTES: i64 = 1 << 30;

/// The calls of each kind whose median is reported. Each has a volume of its own.
const REPEATS: usize = 15;

#[derive(Clone, Copy)]
enum Call {
    RestCreate,
    RestShow,
    RestPage,
    Show,
    Snapshot,
    CsiCreate,
    CsiPublish,
}

const CALLS: [(Call, &str); 7] = [
    (Call::RestCreate, "POST /volumes"),
    (Call::RestShow, "GET /volumes/NAME"),
    (Call::RestPage, "GET /volumes?limit=10"),
    (Call::Show, "weft volume show"),
    (Call::Snapshot, "weft snapshot create"),
    (Call::CsiCreate, "CSI CreateVolume"),
    (Call::CsiPublish, "CSI ControllerPublishVolume"),
];

pub(crate) fn run(node: &Node, plan: &Plan, output: &mut Output) -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let mut agents = (node.new_agents)(&std::env::current_exe()?, directory.path(), 64 << 30)?;
    agents.enable_api();
    (0..NODES).try_for_each(|_| agents.add())?;
    agents.form(NODES)?;
    let many = if plan.scale > 1 { 100 * FEW } else { 10 * FEW };
    let measured = LocalRuntime::new()?.block_on(async {
        let mut front_ends = FrontEnds::start(&*agents, directory.path()).await?;
        anyhow::Ok((front_ends.measure(FEW).await?, front_ends.measure(many).await?))
    });
    let (baselines, values) = measured.map_err(|error| agents.explain(error))?;
    for (((_, name), baseline), value) in CALLS.into_iter().zip(baselines).zip(values) {
        let heading = Heading {
            stage: "calls",
            workload: format!("{name}, {many} volumes"),
            unit: "ms",
            baseline_description: "the same with 20 volumes",
            goal: Some(Goal::RatioAtMost(2.0)),
            processes: NODES + 1,
            drive_kind: "file",
        };
        output.row(Row::counted(heading, value, baseline));
    }
    Ok(())
}

struct FrontEnds<'a> {
    agents: &'a dyn Agents,
    http: reqwest::Client,
    volumes_url: String,
    controller: ControllerClient<Channel>,
    volumes: usize,
}

impl<'a> FrontEnds<'a> {
    async fn start(agents: &'a dyn Agents, directory: &Path) -> anyhow::Result<Self> {
        let driver = weft_csi::Driver {
            name: "bench".to_owned(),
            version: String::new(),
            controller: Some(weft_client::Client::new(agents.control_addresses())?),
            transport: TransportType::Tcp,
            digests: None,
            node: None,
            node_addresses: Vec::new(),
        };
        let socket = directory.join("csi.sock");
        let endpoint = tonic::transport::Endpoint::from_shared(format!("unix://{}", socket.display()))?;
        tokio::task::spawn_local(async move { driver.serve(&socket, std::future::pending()).await });
        let address = agents.api_address().context("the agents have no REST API")?;
        Ok(Self {
            agents,
            http: reqwest::Client::builder().tls_certs_only([]).no_proxy().build()?,
            volumes_url: format!("http://{address}/api/v1/volumes"),
            controller: ControllerClient::new(endpoint.connect_lazy()),
            volumes: 0,
        })
    }

    /// Grows the cluster to `volumes`, and returns the median time of each call in milliseconds.
    async fn measure(&mut self, volumes: usize) -> anyhow::Result<Vec<f64>> {
        while self.volumes < volumes {
            self.call(Call::RestCreate, &format!("filler{}", self.volumes))
                .await?;
        }
        let mut medians = Vec::new();
        for (call, _) in CALLS {
            self.settle().await?;
            let mut times = Vec::new();
            for number in 0..REPEATS {
                let started = Instant::now();
                self.call(call, &format!("v{volumes}-{number}")).await?;
                times.push(started.elapsed().as_secs_f64() * 1e3);
            }
            medians.push(estimate(&times).median);
        }
        Ok(medians)
    }

    /// Waits until all volumes are served.
    async fn settle(&self) -> anyhow::Result<()> {
        let started = Instant::now();
        loop {
            tokio::time::sleep(WARM_UP).await;
            if self.agents.run_command(&["status"])?["volumes_waiting"] == json!([]) {
                return Ok(());
            }
            ensure!(started.elapsed() < SETUP_TIMEOUT, "not all volumes are served");
        }
    }

    async fn call(&mut self, call: Call, name: &str) -> anyhow::Result<()> {
        let url = &self.volumes_url;
        let capability = csi::VolumeCapability {
            block: Some(csi::Empty {}),
            mount: None,
            access_mode: Some(csi::AccessMode {
                mode: Mode::SingleNodeWriter.into(),
            }),
        };
        match call {
            Call::RestCreate => {
                let body = json!({ "name": name, "size_bytes": VOLUME_BYTES }).to_string();
                send(
                    self.http
                        .post(url)
                        .header("content-type", "application/json")
                        .body(body),
                )
                .await?;
                self.volumes += 1;
            }
            Call::RestShow => send(self.http.get(format!("{url}/{name}"))).await?,
            Call::RestPage => send(self.http.get(format!("{url}?limit=10"))).await?,
            Call::Show => drop(self.agents.run_command(&["volume", "show", name])?),
            Call::Snapshot => drop(self.agents.run_command(&["snapshot", "create", name, "s"])?),
            Call::CsiCreate => {
                let request = csi::CreateVolumeRequest {
                    name: format!("pvc-{name}"),
                    volume_capabilities: vec![capability],
                    ..Default::default()
                };
                self.controller.create_volume(request).await?;
            }
            Call::CsiPublish => {
                let request = csi::ControllerPublishRequest {
                    volume_id: format!("pvc-{name}"),
                    node_id: format!("{CSI_PREFIX}bench"),
                    volume_capability: Some(capability),
                    ..Default::default()
                };
                self.controller.controller_publish_volume(request).await?;
            }
        }
        Ok(())
    }
}

async fn send(request: reqwest::RequestBuilder) -> anyhow::Result<()> {
    let reply = request.send().await?;
    let (status, body) = (reply.status(), reply.text().await?);
    ensure!(status.is_success(), "{status}: {body}");
    Ok(())
}
