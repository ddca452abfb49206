//! The CSI driver's node service inside a guest, where it connects a volume with the kernel's multipath.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use hyper_util::rt::TokioIo;
use tokio::net::TcpListener;
use tonic::transport::Endpoint;
use weft_chaos::guest::{Drives, Shell};
use weft_csi::proto::node_client::NodeClient;
use weft_csi::proto::*;

use super::network;

/// This machine's 127.0.0.1, as the guest reaches it.
const GATEWAY: &str = "10.0.2.2";

pub(super) fn test(program: &Path) -> anyhow::Result<()> {
    let (folder, runtime) = (tempfile::tempdir()?, tokio::runtime::Runtime::new()?);
    let mut agents = network::agents(program, folder.path());
    network::form(&mut agents, 3)?;
    let mut guest = Shell::start(
        "node",
        &[("TOOLS", "/opt/csi")],
        &Drives::default(),
        Some(program),
    )?;
    guest.wait()?;
    guest.run("ln -s /proc/mounts /etc/mtab; PATH=$TOOLS/bin:$PATH weft csi --services node --node-name a --endpoint /tmp/csi &")?;
    let listener = Arc::new(runtime.block_on(TcpListener::bind("127.0.0.1:0"))?);
    let port = listener.local_addr()?.port();
    guest.run(&format!(
        "wait_for test -S /tmp/csi; $TOOLS/bin/socat TCP:{GATEWAY}:{port} UNIX:/tmp/csi &"
    ))?;
    let accept = tower::service_fn(move |_| {
        let listener = Arc::clone(&listener);
        async move { listener.accept().await.map(|(stream, _)| TokioIo::new(stream)) }
    });
    let mut node = NodeClient::new(
        runtime.block_on(Endpoint::from_static("http://csi").connect_with_connector(accept))?,
    );

    let host = runtime
        .block_on(node.node_get_info(Empty {}))?
        .into_inner()
        .node_id;
    // With an administrator's secrets, a node connects under its name without the key.
    let host = host.parse::<weft_proto::nqn::Nqn>()?.plain().to_string();
    agents.weft_ok(&["volume", "create", "v", "--size", "64MiB", "--ec", "2+1"])?;
    let secrets = agents.weft_json(&["host", "secret", "generate", &host])?;
    let attached = agents.weft_json(&["volume", "attach", "v", "--host", &host])?;
    let text = |value: &serde_json::Value| value.as_str().map(str::to_owned).context("not text");
    // The node has to find the third path by itself.
    let addresses = [0, 1]
        .map(|index| agents.list[index].config.nvme_listen.to_string())
        .join(",");
    agents.wait_until_served("v")?;
    let down = 1;
    agents.terminate(&[down])?;
    let usage = Some(VolumeCapability {
        block: None,
        mount: Some(MountVolume::default()),
        access_mode: Some(AccessMode {
            mode: Mode::SingleNodeWriter.into(),
        }),
    });
    let stage = NodeStageRequest {
        volume_id: "v".into(),
        publish_context: [
            ("subnqn".into(), text(&attached["subnqn"])?),
            ("addresses".into(), addresses),
        ]
        .into(),
        staging_target_path: "/mnt/staging".into(),
        volume_capability: usage.clone(),
        secrets: [("dhchap-secret".into(), text(&secrets["secrets"]["host"])?)].into(),
    };
    let publish = NodePublishRequest {
        volume_id: "v".into(),
        staging_target_path: "/mnt/staging".into(),
        target_path: "/mnt/pod".into(),
        volume_capability: usage,
        readonly: false,
    };
    let without_secret = NodeStageRequest {
        secrets: BTreeMap::new(),
        ..stage.clone()
    };
    ensure!(
        runtime.block_on(node.node_stage_volume(without_secret)).is_err(),
        "it is staged without its secret"
    );
    for _ in 0..2 {
        runtime.block_on(node.node_stage_volume(stage.clone()))?;
        runtime.block_on(node.node_publish_volume(publish.clone()))?;
    }
    let at = |path: &str| PathRequest {
        volume_id: "v".into(),
        path: path.into(),
    };
    guest.run("test $(grep -c '^/dev/nvme.n1 /mnt/pod ext4' /proc/mounts) = 1")?;
    guest.run(
        r#"are_live() { [ "$(cat /sys/class/nvme/*/state | xargs)" = "$*" ]; }; wait_for are_live live live"#,
    )?;
    let statistics = runtime.block_on(node.node_get_volume_stats(at("/mnt/pod")))?;
    let condition = statistics.into_inner().volume_condition.context("no condition")?;
    ensure!(condition.message == "2 of 3 paths are connected", "{condition:?}");
    agents.start(down)?;
    guest.run("wait_for are_live live live live")?;
    agents.wait_for_drives(3)?;

    guest.run(
        "dd if=/dev/urandom of=/mnt/pod/a bs=1M count=8 conv=fsync && sha256sum /mnt/pod/a > /tmp/sums",
    )?;
    agents.kill(agents.owner("v")?)?;
    guest.run(
        "dd if=/dev/urandom of=/mnt/pod/b bs=1M count=8 conv=fsync && sha256sum /mnt/pod/b >> /tmp/sums",
    )?;
    agents.weft_ok(&["volume", "resize", "v", "--size", "128MiB"])?;
    let expand = NodeExpandRequest {
        volume_id: "v".into(),
        volume_path: "/mnt/pod".into(),
        capacity_range: Some(CapacityRange {
            required_bytes: 128 << 20,
            limit_bytes: 0,
        }),
        staging_target_path: "/mnt/staging".into(),
    };
    runtime.block_on(node.node_expand_volume(expand))?;
    let statistics = runtime
        .block_on(node.node_get_volume_stats(at("/mnt/pod")))?
        .into_inner();
    let condition = statistics.volume_condition.as_ref().context("no condition")?;
    let is_as_expected =
        statistics.usage[0].total > 100 << 20 && condition.message == "2 of 3 paths are connected";
    ensure!(is_as_expected && condition.abnormal, "{statistics:?}");
    guest.run("echo 3 > /proc/sys/vm/drop_caches && sha256sum -c /tmp/sums")?;

    for _ in 0..2 {
        runtime.block_on(node.node_unpublish_volume(at("/mnt/pod")))?;
        runtime.block_on(node.node_unstage_volume(at("/mnt/staging")))?;
    }
    guest.run("! grep /mnt /proc/mounts && ! ls /dev/nvme?n1 && test -z \"$(ls /run/weft-host)\"")?;
    guest.exit()
}
