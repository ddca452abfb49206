//! `weft csi` on real agents, called as Kubernetes calls it.

mod changed_blocks;
mod deletion;
mod filesystems;
mod groups;
mod monitoring;
mod proofs;

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use hyper_util::rt::TokioIo;
use serde_json::json;
use tonic::Code;
use tonic::transport::{Channel, Endpoint};
use weft_csi::proto::controller_client::ControllerClient;
use weft_csi::proto::node_client::NodeClient;
use weft_csi::proto::*;
use weft_node::local_cluster::Agents;

use crate::common::{self, folder, on_host, pattern, run};

const MIB: i64 = 1 << 20;

/// A driver's process, which is killed when this is dropped.
pub(crate) struct Driver {
    child: Child,
    channel: Channel,
    folder: PathBuf,
}

impl Drop for Driver {
    fn drop(&mut self) {
        let _ = (self.child.kill(), self.child.wait());
        if std::thread::panicking() {
            self.abort_volumes();
        }
    }
}

pub(crate) fn map(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
    pairs
        .iter()
        .map(|(key, value)| (key.to_string(), value.to_string()))
        .collect()
}

/// An empty type means a raw device.
fn capability(fs_type: &str, mode: Mode) -> VolumeCapability {
    VolumeCapability {
        block: fs_type.is_empty().then_some(Empty {}),
        mount: (!fs_type.is_empty()).then(|| MountVolume {
            fs_type: fs_type.into(),
            mount_flags: vec!["noatime".into()],
        }),
        access_mode: Some(AccessMode { mode: mode.into() }),
    }
}

fn range(mib: i64) -> Option<CapacityRange> {
    Some(CapacityRange {
        required_bytes: mib * MIB,
        limit_bytes: 0,
    })
}

pub(crate) fn new_volume(name: &str, mib: i64, source: &str) -> CreateVolumeRequest {
    let source = (!source.is_empty()).then(|| ContentSource {
        snapshot: source.contains('@').then(|| SnapshotSource {
            snapshot_id: source.into(),
        }),
        volume: (!source.contains('@')).then(|| VolumeRequest {
            volume_id: source.into(),
        }),
    });
    CreateVolumeRequest {
        name: name.into(),
        capacity_range: range(mib),
        volume_capabilities: vec![capability("ext4", Mode::SingleNodeWriter)],
        parameters: map(&[("ec", "2+1")]),
        volume_content_source: source,
        ..Default::default()
    }
}

pub(crate) fn code<T>(result: Result<T, tonic::Status>) -> Code {
    result.map_or_else(|status| status.code(), |_| Code::Ok)
}

impl Driver {
    pub(crate) fn start(agents: &Agents, folder: &Path, node: &str) -> Self {
        Self::start_with(agents, folder, node, |_| {})
    }

    /// The driver's log is the file `log` in its directory.
    fn start_with(agents: &Agents, folder: &Path, node: &str, configure: impl FnOnce(&mut Command)) -> Self {
        let folder = folder.join(node);
        fs::create_dir_all(&folder).unwrap();
        let socket = folder.join("csi.sock");
        let mut command = agents.command(&["csi", "--attach", "fuse", "--node-name", node, "--state-dir"]);
        command
            .arg(folder.join("state"))
            .env("CSI_ENDPOINT", format!("unix://{}", socket.display()));
        configure(&mut command);
        let child = command
            .stderr(fs::File::create(folder.join("log")).unwrap())
            .spawn()
            .unwrap();
        agents
            .wait_until("the driver listens", |_| {
                std::os::unix::net::UnixStream::connect(&socket).is_ok()
            })
            .unwrap();
        let connect = tower::service_fn(move |_| {
            let socket = socket.clone();
            async move { tokio::net::UnixStream::connect(socket).await.map(TokioIo::new) }
        });
        Self {
            child,
            channel: Endpoint::from_static("http://csi").connect_with_connector_lazy(connect),
            folder,
        }
    }

    /// Makes I/O to the connected volumes fail. Otherwise the I/O would wait for the agents of a failed test, the removal
    /// of the test's folder would hang, and the failure would never be printed.
    fn abort_volumes(&self) {
        let files = fs::read_dir(self.folder.join("state")).into_iter().flatten();
        for path in files.flatten().map(|file| file.path()) {
            if path.extension().is_some_and(|extension| extension == "disk") {
                // The kernel aborts the FUSE connection, although a loop device keeps the file mounted.
                let _ = rustix::mount::unmount(&path, rustix::mount::UnmountFlags::FORCE);
            }
        }
    }

    pub(crate) fn controller(&self) -> ControllerClient<Channel> {
        ControllerClient::new(self.channel.clone())
    }

    fn node(&self) -> NodeClient<Channel> {
        NodeClient::new(self.channel.clone())
    }

    async fn id(&self) -> String {
        self.node()
            .node_get_info(Empty {})
            .await
            .unwrap()
            .into_inner()
            .node_id
    }

    fn at(&self, volume: &str, name: &str) -> PathRequest {
        PathRequest {
            volume_id: volume.into(),
            path: self.folder.join(format!("{volume}-{name}")).display().to_string(),
        }
    }

    async fn attach(
        &self,
        volume: &str,
        usage: &VolumeCapability,
        secrets: &[(&str, &str)],
    ) -> Result<BTreeMap<String, String>, tonic::Status> {
        let request = ControllerPublishRequest {
            volume_id: volume.into(),
            node_id: self.id().await,
            volume_capability: Some(usage.clone()),
            secrets: map(secrets),
        };
        Ok(self
            .controller()
            .controller_publish_volume(request)
            .await?
            .into_inner()
            .publish_context)
    }

    async fn detach(&self, volume: &str) {
        let request = ControllerUnpublishRequest {
            volume_id: volume.into(),
            node_id: self.id().await,
        };
        self.controller()
            .controller_unpublish_volume(request)
            .await
            .unwrap();
    }

    async fn delete(&self, volume: &str) -> Code {
        code(
            self.controller()
                .delete_volume(VolumeRequest {
                    volume_id: volume.into(),
                })
                .await,
        )
    }

    async fn snapshot(&self, volume: &str, name: &str) -> Code {
        code(
            self.controller()
                .create_snapshot(CreateSnapshotRequest {
                    source_volume_id: volume.into(),
                    name: name.into(),
                })
                .await,
        )
    }

    async fn publish(
        &self,
        volume: &str,
        pod: &str,
        usage: &VolumeCapability,
        readonly: bool,
    ) -> Result<PathBuf, tonic::Status> {
        let request = NodePublishRequest {
            volume_id: volume.into(),
            staging_target_path: self.at(volume, "staging").path,
            target_path: self.at(volume, pod).path,
            volume_capability: Some(usage.clone()),
            readonly,
        };
        self.node()
            .node_publish_volume(request)
            .await
            .map(|_| self.at(volume, pod).path.into())
    }

    async fn stage(
        &self,
        volume: &str,
        usage: &VolumeCapability,
        publish_context: BTreeMap<String, String>,
        secrets: &[(&str, &str)],
    ) -> Result<(), tonic::Status> {
        let request = NodeStageRequest {
            volume_id: volume.into(),
            publish_context,
            staging_target_path: self.at(volume, "staging").path,
            volume_capability: Some(usage.clone()),
            secrets: map(secrets),
        };
        self.node().node_stage_volume(request).await.map(drop)
    }

    /// Does each step twice, and returns the pod's path.
    async fn mount(&self, volume: &str, usage: &VolumeCapability, secrets: &[(&str, &str)]) -> PathBuf {
        for _ in 0..2 {
            let context = self.attach(volume, usage, secrets).await.unwrap();
            self.stage(volume, usage, context, secrets).await.unwrap();
            self.publish(volume, "pod", usage, false).await.unwrap();
        }
        self.at(volume, "pod").path.into()
    }

    async fn unmount(&self, volume: &str) {
        for _ in 0..2 {
            for pod in ["pod", "reader"] {
                self.node()
                    .node_unpublish_volume(self.at(volume, pod))
                    .await
                    .unwrap();
            }
            self.node()
                .node_unstage_volume(self.at(volume, "staging"))
                .await
                .unwrap();
            self.detach(volume).await;
        }
    }

    async fn total_mib(&self, volume: &str) -> i64 {
        let statistics = self
            .node()
            .node_get_volume_stats(self.at(volume, "pod"))
            .await
            .unwrap()
            .into_inner();
        assert!(!statistics.volume_condition.unwrap().abnormal);
        statistics.usage[0].total / MIB
    }

    async fn expand(&self, volume: &str, mib: i64) {
        let request = ControllerExpandRequest {
            volume_id: volume.into(),
            capacity_range: range(mib),
        };
        self.controller().controller_expand_volume(request).await.unwrap();
        let request = NodeExpandRequest {
            volume_id: volume.into(),
            volume_path: self.at(volume, "pod").path,
            capacity_range: range(mib),
            ..Default::default()
        };
        assert_eq!(
            self.node()
                .node_expand_volume(request)
                .await
                .unwrap()
                .into_inner()
                .capacity_bytes,
            mib * MIB
        );
    }
}

#[test]
fn the_controller_repeats_calls_and_lets_snapshots_and_clones_outlive_their_sources() {
    let folder = folder();
    let agents = common::cluster(folder.path(), 3, 512);
    on_host(async {
        let (one, two) = (
            Driver::start(&agents, folder.path(), "one"),
            Driver::start(&agents, folder.path(), "two"),
        );
        let create = async |request| code(one.controller().create_volume(request).await);
        let parameters = map(&[
            ("ec", "2+1"),
            ("compression", "LZ4"),
            ("maxIops", "500"),
            ("maxBandwidth", "false"),
            ("blockSize", "512"),
        ]);
        for _ in 0..2 {
            assert_eq!(
                create(CreateVolumeRequest {
                    parameters: parameters.clone(),
                    ..new_volume("v", 8, "")
                })
                .await,
                Code::Ok
            );
        }
        let info = &run(&agents, "volume show v")["info"];
        assert_eq!(
            json!([
                info["ec"],
                info["compression"],
                info["qos"]["max_iops"],
                info["block_bytes"]
            ]),
            json!(["2+1", "lz4", 500, 512])
        );
        assert_eq!(create(new_volume("v", 16, "")).await, Code::AlreadyExists);
        assert_eq!(create(new_volume("x", 8, "v@none")).await, Code::NotFound);
        assert_eq!(create(new_volume("x", 1 << 40, "")).await, Code::OutOfRange);
        // Only what can never succeed is invalid. The provisioner soon repeats the other requests.
        for (wrong, expected) in [
            (("ec", "4+2"), Code::ResourceExhausted),
            (("pool", "none"), Code::FailedPrecondition),
            (("encrypt", "true"), Code::FailedPrecondition),
            (("ec", "2+0"), Code::InvalidArgument),
            (("maxIops", "1"), Code::InvalidArgument),
            (("replicas", "3"), Code::InvalidArgument),
        ] {
            let request = CreateVolumeRequest {
                parameters: map(&[wrong]),
                ..new_volume("x", 8, "")
            };
            assert_eq!(create(request).await, expected, "{wrong:?}");
        }

        let (single, shared) = (
            capability("ext4", Mode::SingleNodeWriter),
            capability("", Mode::MultiNodeMultiWriter),
        );
        assert_eq!(
            one.attach("v", &single, &[]).await.unwrap(),
            one.attach("v", &single, &[]).await.unwrap()
        );
        assert_eq!(
            code(two.attach("v", &single, &[]).await),
            Code::FailedPrecondition
        );
        assert_eq!(
            code(
                two.attach("v", &capability("ext4", Mode::MultiNodeMultiWriter), &[])
                    .await
            ),
            Code::InvalidArgument
        );
        assert_eq!(code(two.attach("v", &shared, &[]).await), Code::Ok);
        one.detach("v").await;
        assert_eq!(one.delete("v").await, Code::FailedPrecondition);
        two.detach("v").await;

        assert_eq!(
            [one.snapshot("v", "s").await, two.snapshot("v", "s").await],
            [Code::Ok; 2]
        );
        assert_eq!(
            [
                create(new_volume("copy", 8, "v")).await,
                create(new_volume("copy", 8, "v")).await
            ],
            [Code::Ok; 2]
        );
        assert_eq!(one.snapshot("copy", "s").await, Code::AlreadyExists);
        assert_eq!([one.delete("v").await, one.delete("v").await], [Code::Ok; 2]);
        let listed = one
            .controller()
            .list_volumes(ListVolumesRequest::default())
            .await
            .unwrap()
            .into_inner();
        assert_eq!(
            Vec::from_iter(
                listed
                    .entries
                    .into_iter()
                    .map(|entry| entry.volume.unwrap().volume_id)
            ),
            ["copy"]
        );
        let listed = one
            .controller()
            .list_snapshots(ListSnapshotsRequest::default())
            .await
            .unwrap()
            .into_inner();
        assert_eq!(
            Vec::from_iter(
                listed
                    .entries
                    .into_iter()
                    .map(|entry| entry.snapshot.unwrap().snapshot_id)
            ),
            ["v@s"]
        );
        assert_eq!(create(new_volume("restored", 16, "v@s")).await, Code::Ok);
        while let Err(status) = one
            .controller()
            .delete_snapshot(SnapshotSource {
                snapshot_id: "v@s".into(),
            })
            .await
        {
            weft_message::assert_says!(status.message(), "until volume restored has copied");
        }
        assert_eq!(
            [one.delete("copy").await, one.delete("restored").await],
            [Code::Ok; 2]
        );
        assert_eq!(
            [run(&agents, "volume list"), run(&agents, "trash list")],
            [json!([]), json!([])]
        );
    });
}

#[test]
#[ignore = "needs root, FUSE and loop devices"]
fn pods_keep_their_data_through_restarts_expansions_and_clones() {
    let folder = folder();
    let agents = common::secure_cluster(folder.path(), 3, 1024);
    let secret = weft_auth::ChapSecret::generate(weft_auth::Hash::Sha256).expose();
    let secrets = &[("dhchap-secret", secret.as_str())];
    on_host(async {
        let (one, two) = (
            Driver::start(&agents, folder.path(), "one"),
            Driver::start(&agents, folder.path(), "two"),
        );
        let xfs = capability("xfs", Mode::SingleNodeWriter);
        one.controller()
            .create_volume(new_volume("v", 320, ""))
            .await
            .unwrap();
        assert_eq!(
            code(one.publish("v", "pod", &xfs, false).await),
            Code::FailedPrecondition
        );
        let pod = one.mount("v", &xfs, secrets).await;
        assert_eq!(
            run(&agents, "host secret list")[0]["nqn"],
            "nqn.2026-11.io.weft:csi:one"
        );

        drop(one);
        fs::write(pod.join("file"), &pattern(1, 1)[..]).unwrap();
        fs::File::open(pod.join("file")).unwrap().sync_all().unwrap();
        let one = Driver::start(&agents, folder.path(), "one");
        let reader = one.publish("v", "reader", &xfs, true).await.unwrap();
        assert!(
            pattern(1, 1) == fs::read(reader.join("file")).unwrap()
                && fs::write(reader.join("file"), "").is_err()
        );
        assert_eq!(
            code(one.publish("v", "reader", &xfs, false).await),
            Code::AlreadyExists
        );
        let before = one.total_mib("v").await;
        one.expand("v", 420).await;
        assert_eq!(one.total_mib("v").await, before + 100);

        one.controller()
            .create_volume(CreateVolumeRequest {
                volume_capabilities: vec![xfs.clone()],
                ..new_volume("copy", 520, "v")
            })
            .await
            .unwrap();
        let exclusive = capability("xfs", Mode::SingleNodeSingleWriter);
        assert!(
            pattern(1, 1) == fs::read(one.mount("copy", &exclusive, secrets).await.join("file")).unwrap()
        );
        assert_eq!(
            code(one.publish("copy", "reader", &exclusive, false).await),
            Code::FailedPrecondition
        );
        assert_eq!(one.total_mib("copy").await, before + 200);

        let raw = capability("", Mode::MultiNodeMultiWriter);
        one.controller()
            .create_volume(new_volume("raw", 8, ""))
            .await
            .unwrap();
        let devices = [
            one.mount("raw", &raw, secrets).await,
            two.mount("raw", &raw, &[]).await,
        ];
        let write = |path: &Path| {
            let device = fs::File::options().write(true).open(path)?;
            device
                .write_all_at(&pattern(2, 1), 4 << 20)
                .and_then(|()| device.sync_all())
        };
        assert!(write(&two.publish("raw", "reader", &raw, true).await.unwrap()).is_err());
        write(&devices[0]).unwrap();
        two.expand("raw", 16).await;
        let seen = fs::read(two.at("raw", "reader").path).unwrap();
        assert!(seen.len() == 16 << 20 && seen[4 << 20..].starts_with(&pattern(2, 1)));

        // The pod's device node would lead to the next volume that gets its number.
        let early = one.node().node_unstage_volume(one.at("raw", "staging")).await;
        weft_message::assert_says!(early.unwrap_err().message(), "is still published");
        for (driver, volume) in [(&one, "v"), (&one, "copy"), (&one, "raw"), (&two, "raw")] {
            driver.unmount(volume).await;
        }
        let mounts = fs::read_to_string("/proc/self/mounts").unwrap();
        assert!(
            !mounts.contains(folder.path().to_str().unwrap()) && !pod.exists(),
            "{mounts}"
        );
        assert_eq!(run(&agents, "host list"), json!([]));
    });
}
