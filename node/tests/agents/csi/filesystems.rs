//! The driver and `weft volume mount` format only what is empty, and mount only what is whole.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use tonic::{Code, Status};
use weft_client::{ByteRange, Client};
use weft_csi::proto::*;
use weft_message::assert_says;
use weft_node::local_cluster::Agents;

use super::{Driver, MIB, capability, code, new_volume};
use crate::common::{self, expect_refusal, folder, on_host, run};

const KINDS: [&str; 2] = ["ext4", "xfs"];

fn client(agents: &Agents) -> Client {
    Client::new(agents.control_addresses())
        .unwrap()
        .with_identity(agents.identity())
}

/// Writes one block of a volume that has no hosts. Its owner may learn a moment later that the last one is gone.
async fn write_block(agents: &Agents, volume: &str, offset: u64, byte: u8) {
    let contents = client(agents).contents(volume).await.unwrap();
    let write = async {
        while let Err(error) = contents.write(offset, vec![byte; 4096]).await {
            assert_says!(error.message(), "is attached");
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(common::IO_TIMEOUT, write).await.unwrap();
}

async fn first_block(agents: &Agents, volume: &str) -> Vec<u8> {
    let contents = client(agents).contents(volume).await.unwrap();
    contents
        .read(ByteRange {
            offset: 0,
            length: 4096,
        })
        .await
        .unwrap()
}

fn claim(name: &str, mib: i64, source: &str, usage: &VolumeCapability) -> CreateVolumeRequest {
    CreateVolumeRequest {
        volume_capabilities: vec![usage.clone()],
        ..new_volume(name, mib, source)
    }
}

/// Writes a file as a database does.
fn commit(directory: &Path, name: &str) {
    fs::write(directory.join(name), name).unwrap();
    for path in [&directory.join(name), directory] {
        fs::File::open(path).unwrap().sync_all().unwrap();
    }
}

#[track_caller]
fn expect_error<T: std::fmt::Debug>(result: Result<T, Status>, code: Code, text: &str) {
    let error = result.unwrap_err();
    assert_eq!(error.code(), code, "{error}");
    assert_says!(error.message(), text);
}

#[track_caller]
fn tool(program: &str, arguments: &[&str], path: &Path) {
    let output = Command::new(program).args(arguments).arg(path).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

impl Driver {
    async fn create(&self, request: CreateVolumeRequest) -> Result<i64, Status> {
        let created = self.controller().create_volume(request).await?.into_inner();
        Ok(created.volume.unwrap().capacity_bytes / MIB)
    }

    async fn attach_and_stage(&self, volume: &str, usage: &VolumeCapability) -> Result<(), Status> {
        let context = self.attach(volume, usage, &[]).await?;
        self.stage(volume, usage, context, &[]).await
    }

    async fn condition(&self, volume: &str) -> VolumeCondition {
        let statistics = self.node().node_get_volume_stats(self.at(volume, "pod")).await;
        statistics.unwrap().into_inner().volume_condition.unwrap()
    }
}

#[test]
fn a_claim_that_can_never_mount_is_refused_or_rounded_up() {
    let folder = folder();
    let agents = common::cluster(folder.path(), 3, 256);
    on_host(async {
        let driver = Driver::start(&agents, folder.path(), "one");
        for (kind, mib) in [("xfs", 300), ("xfs", 300), ("ext4", 8), ("", 1)] {
            let usage = capability(kind, Mode::SingleNodeWriter);
            assert_eq!(
                driver
                    .create(claim(&format!("v{kind}"), 1, "", &usage))
                    .await
                    .unwrap(),
                mib
            );
        }
        let mut limited = claim("x", 1, "", &capability("xfs", Mode::SingleNodeWriter));
        limited.capacity_range.as_mut().unwrap().limit_bytes = 299 * MIB;
        expect_error(
            driver.create(limited).await,
            Code::OutOfRange,
            "xfs needs 300 MiB",
        );
        let empty = claim("x", 8, "", &capability("ext4", Mode::MultiNodeReaderOnly));
        expect_error(driver.create(empty).await, Code::InvalidArgument, "data source");

        let mut superblock = vec![0; 4096];
        superblock[..4].copy_from_slice(b"XFSB");
        let contents = client(&agents).contents("vxfs").await.unwrap();
        contents.write(0, superblock).await.unwrap();
        assert_eq!(driver.snapshot("vxfs", "s").await, Code::Ok);
        for source in ["vxfs", "vxfs@s"] {
            let refused = driver.create(new_volume("x", 300, source)).await;
            expect_error(refused, Code::InvalidArgument, "holds xfs, not ext4");
        }
        assert_eq!(run(&agents, "snapshot list").as_array().unwrap().len(), 1);
    });
}

#[test]
fn only_a_volume_without_data_has_the_blank_mark() {
    let folder = folder();
    let agents = common::cluster(folder.path(), 3, 256);
    on_host(async {
        let driver = Driver::start(&agents, folder.path(), "one");
        let usage = capability("ext4", Mode::SingleNodeWriter);
        let is_marked = async |volume| {
            let context = driver.attach(volume, &usage, &[]).await.unwrap();
            assert!(context.contains_key("examined"));
            driver.detach(volume).await;
            first_block(&agents, volume)
                .await
                .starts_with(b"Weft: this volume is not formatted")
        };
        // No test could wait for a read of 16 TiB.
        let mib = 16 << 20;
        let last = (mib * MIB) as u64 - 4096;
        for volume in ["blank", "used"] {
            driver.create(new_volume(volume, mib, "")).await.unwrap();
        }
        write_block(&agents, "blank", last, 0).await;
        write_block(&agents, "used", last, 1).await;
        driver.create(new_volume("clone", mib, "used")).await.unwrap();
        assert!(is_marked("blank").await);
        assert!(!is_marked("used").await);
        assert!(!is_marked("clone").await);
        write_block(&agents, "blank", last, 1).await;
        assert!(!is_marked("blank").await);
    });
}

/// Returns a `PATH` whose `mkfs` programs fail after their work. While the file `early` is in `directory`, they leave
/// what a crash before their last write does.
fn failing_mkfs(directory: &Path) -> String {
    let path = std::env::var("PATH").unwrap();
    let undo = [
        "dd if=/dev/zero of=$device bs=4096 count=1 conv=fsync",
        "printf '\\1' | dd of=$device bs=1 seek=126 conv=fsync",
    ];
    for (kind, undo) in KINDS.into_iter().zip(undo) {
        let script = format!(
            "#!/bin/sh\nfor device; do :; done\nPATH='{path}' mkfs.{kind} \"$@\" || exit\n\
             if [ -e '{}/early' ]; then {undo}; fi\necho interrupted >&2\nexit 1\n",
            directory.display()
        );
        let file = directory.join(format!("mkfs.{kind}"));
        fs::write(&file, script).unwrap();
        fs::set_permissions(&file, fs::Permissions::from_mode(0o755)).unwrap();
    }
    format!("{}:{path}", directory.display())
}

#[test]
#[ignore = "needs root, FUSE and loop devices"]
fn an_interrupted_format_is_repeated_elsewhere_and_a_damaged_file_system_is_kept() {
    let folder = folder();
    let agents = common::cluster(folder.path(), 3, 1024);
    let path = failing_mkfs(folder.path());
    let early = folder.path().join("early");
    on_host(async {
        let failing = Driver::start_with(&agents, folder.path(), "one", |command| {
            command.env("PATH", &path);
        });
        let other = Driver::start(&agents, folder.path(), "two");
        for kind in KINDS {
            let usage = capability(kind, Mode::SingleNodeWriter);
            other.create(claim(kind, 1, "", &usage)).await.unwrap();
            let from_when_blank = failing.attach(kind, &usage, &[]).await.unwrap();
            fs::write(&early, "").unwrap();
            expect_error(
                failing.attach_and_stage(kind, &usage).await,
                Code::Internal,
                "interrupted",
            );
            failing.unmount(kind).await;
            // The second node formats again, and this time only the records are left over.
            fs::remove_file(&early).unwrap();
            let third = Driver::start_with(&agents, folder.path(), "three", |command| {
                command.env("PATH", &path);
            });
            expect_error(
                third.attach_and_stage(kind, &usage).await,
                Code::Internal,
                "interrupted",
            );
            third.unmount(kind).await;
            commit(&other.mount(kind, &usage, &[]).await, "file");
            other.unmount(kind).await;

            let superblock = first_block(&agents, kind).await;
            write_block(&agents, kind, 0, 0).await;
            let current = other.attach(kind, &usage, &[]).await.unwrap();
            let mut of_last_release = current.clone();
            of_last_release.remove("examined").unwrap();
            for context in [current, from_when_blank, of_last_release] {
                let staged = other.stage(kind, &usage, context, &[]).await;
                expect_error(
                    staged,
                    Code::FailedPrecondition,
                    "holds data but no known file system",
                );
            }
            other.unmount(kind).await;
            let directory = folder.path().join("mnt");
            let place = format!(
                "{kind} {} --attach fuse --state-dir {0}.state",
                directory.display()
            );
            expect_refusal(
                &agents,
                &format!("volume mount {place} --mkfs {kind}"),
                1,
                "holds data",
            );

            let raw = capability("", Mode::SingleNodeWriter);
            let device = other.mount(kind, &raw, &[]).await;
            fs::write(&device, superblock).unwrap();
            fs::File::open(device).unwrap().sync_all().unwrap();
            other.unmount(kind).await;
            run(&agents, &format!("volume mount {place} --mkfs {kind}"));
            let kept = fs::read(directory.join("file"));
            run(&agents, &format!("volume unmount {place}"));
            assert_eq!(kept.unwrap(), b"file");
        }

        // Without the controller's help a node reads the volume.
        let usage = capability("ext4", Mode::SingleNodeWriter);
        other.create(new_volume("unmarked", 8, "")).await.unwrap();
        let context = other
            .attach("unmarked", &capability("", Mode::SingleNodeWriter), &[])
            .await;
        other
            .stage("unmarked", &usage, context.unwrap(), &[])
            .await
            .unwrap();
        other.unmount("unmarked").await;
    });
}

#[test]
#[ignore = "needs root, FUSE and loop devices"]
fn data_that_is_written_after_an_interrupted_format_is_kept() {
    let folder = folder();
    let agents = common::cluster(folder.path(), 3, 1024);
    let path = failing_mkfs(folder.path());
    fs::write(folder.path().join("early"), "").unwrap();
    on_host(async {
        let failing = Driver::start_with(&agents, folder.path(), "one", |command| {
            command.env("PATH", &path);
        });
        let other = Driver::start(&agents, folder.path(), "two");
        for kind in KINDS {
            let usage = capability(kind, Mode::SingleNodeWriter);
            let mib = other.create(claim(kind, 1, "", &usage)).await.unwrap();
            let interrupted = failing.attach_and_stage(kind, &usage).await;
            expect_error(interrupted, Code::Internal, "interrupted");
            failing.unmount(kind).await;
            let last = (mib * MIB) as u64 - 4096;
            write_block(&agents, kind, last, 7).await;

            let reason = format!("byte {last} begins a block that may hold data");
            let staged = other.attach_and_stage(kind, &usage).await;
            expect_error(staged, Code::FailedPrecondition, &reason);
            other.unmount(kind).await;
            let directory = folder.path().join("mnt");
            let place = format!(
                "{kind} {} --attach fuse --state-dir {0}.state",
                directory.display()
            );
            let mount = format!("volume mount {place} --mkfs {kind}");
            expect_refusal(&agents, &mount, 1, &reason);

            write_block(&agents, kind, last, 0).await;
            run(&agents, &mount);
            run(&agents, &format!("volume unmount {place}"));
        }
    });
}

#[test]
#[ignore = "needs root, FUSE and loop devices"]
fn a_read_only_restore_has_every_synced_file_on_every_node() {
    let folder = folder();
    let agents = common::cluster(folder.path(), 3, 1024);
    on_host(async {
        let one = Driver::start(&agents, folder.path(), "one");
        let two = Driver::start(&agents, folder.path(), "two");
        let names = Vec::from_iter((0..5).map(|number| format!("file{number}")));
        for kind in KINDS {
            let writer = capability(kind, Mode::SingleNodeWriter);
            one.create(claim(kind, 1, "", &writer)).await.unwrap();
            let source = one.mount(kind, &writer, &[]).await;
            names.iter().for_each(|name| commit(&source, name));
            assert_eq!(one.snapshot(kind, kind).await, Code::Ok);
            one.unmount(kind).await;

            let readers = capability(kind, Mode::MultiNodeReaderOnly);
            let copy = &format!("{kind}-copy");
            one.create(claim(copy, 1, &format!("{kind}@{kind}"), &readers))
                .await
                .unwrap();
            let mut context = two.attach(copy, &readers, &[]).await.unwrap();
            expect_error(
                one.attach(copy, &readers, &[]).await,
                Code::FailedPrecondition,
                "journal",
            );
            context.remove("recover").unwrap();
            expect_error(
                two.stage(copy, &readers, context, &[]).await,
                Code::FailedPrecondition,
                "journal",
            );
            // The task passes to another node if the first one goes.
            two.unmount(copy).await;
            let first = one.mount(copy, &readers, &[]).await;
            run(&agents, &format!("snapshot create {copy} recovered"));
            for pod in [first, two.mount(copy, &readers, &[]).await] {
                for name in &names {
                    assert_eq!(fs::read_to_string(pod.join(name)).unwrap(), *name);
                }
                assert!(fs::write(pod.join("new"), "").is_err());
            }
            one.unmount(copy).await;
            two.unmount(copy).await;
            let client = client(&agents);
            let recovered = client.contents(&format!("{copy}@recovered")).await.unwrap();
            let written = client
                .contents(copy)
                .await
                .unwrap()
                .changes(Some(&recovered), 0)
                .await;
            assert_eq!(written.unwrap(), (Vec::new(), None));
        }
    });
}

#[test]
#[ignore = "needs root, FUSE and loop devices"]
fn a_node_that_was_detached_by_force_never_writes_its_outdated_cache() {
    let folder = folder();
    let agents = common::cluster(folder.path(), 3, 256);
    on_host(async {
        let one = Driver::start(&agents, folder.path(), "one");
        let two = Driver::start(&agents, folder.path(), "two");
        let usage = capability("ext4", Mode::SingleNodeWriter);
        one.create(claim("v", 16, "", &usage)).await.unwrap();
        let stale = one.mount("v", &usage, &[]).await;
        commit(&stale, "first");
        one.detach("v").await;
        commit(&two.mount("v", &usage, &[]).await, "second");
        two.unmount("v").await;
        let write = || fs::File::create(stale.join("outdated"))?.sync_all();
        assert!(write().is_err());

        let staged = one.attach_and_stage("v", &usage).await;
        expect_error(staged, Code::Internal, "unmount the volume first");
        one.unmount("v").await;
        let pod = one.mount("v", &usage, &[]).await;
        assert!(pod.join("second").exists() && !pod.join("outdated").exists());
        one.unmount("v").await;
    });
}

#[test]
#[ignore = "needs root, FUSE and loop devices"]
fn a_dead_or_damaged_file_system_is_reported_and_checked() {
    let folder = folder();
    let agents = common::cluster(folder.path(), 3, 1024);
    on_host(async {
        let driver = Driver::start(&agents, folder.path(), "one");
        let raw = capability("", Mode::SingleNodeWriter);
        for kind in KINDS {
            let usage = capability(kind, Mode::SingleNodeWriter);
            driver.create(claim(kind, 1, "", &usage)).await.unwrap();
            let pod = driver.mount(kind, &usage, &[]).await;
            commit(&pod, "file");
            assert!(!driver.condition(kind).await.abnormal);
            tool("xfs_io", &["-x", "-c", "shutdown"], &pod);
            let condition = driver.condition(kind).await;
            assert!(condition.abnormal, "{condition:?}");
            assert_says!(condition.message, "shut down");
            expect_error(
                driver.publish(kind, "reader", &usage, true).await,
                Code::FailedPrecondition,
                "shut down",
            );
            driver.unmount(kind).await;
            assert!(driver.mount(kind, &usage, &[]).await.join("file").exists());
            assert!(!driver.condition(kind).await.abnormal);
            driver.unmount(kind).await;
        }

        let ext4 = capability("ext4", Mode::SingleNodeWriter);
        let pod = driver.mount("ext4", &ext4, &[]).await;
        let number = std::os::unix::fs::MetadataExt::dev(&pod.metadata().unwrap());
        let trigger = format!("/sys/fs/ext4/loop{}/trigger_fs_error", rustix::fs::minor(number));
        fs::write(trigger, "test").unwrap();
        // The kernel counts the error in the background.
        let reported = async {
            while !driver.condition("ext4").await.message.contains("recorded errors") {
                tokio::time::sleep(std::time::Duration::from_millis(20)).await;
            }
        };
        tokio::time::timeout(common::IO_TIMEOUT, reported).await.unwrap();
        run(&agents, "volume resize ext4 --size 16MiB");
        let expand = NodeExpandRequest {
            volume_id: "ext4".into(),
            volume_path: pod.display().to_string(),
            capacity_range: super::range(16),
            ..Default::default()
        };
        expect_error(
            driver.node().node_expand_volume(expand).await,
            Code::Internal,
            "recorded errors",
        );
        driver.unmount("ext4").await;
        // Growing ext4 needs a capability that a container may lack, and no growth is needed to show the check.
        driver.create(claim("flagged", 8, "", &ext4)).await.unwrap();
        driver.mount("flagged", &ext4, &[]).await;
        driver.unmount("flagged").await;
        let device = driver.mount("flagged", &raw, &[]).await;
        for request in ["ssv state 3", "ssv error_count 1"] {
            tool("debugfs", &["-w", "-R", request], &device);
        }
        driver.unmount("flagged").await;
        driver.mount("flagged", &ext4, &[]).await;
        assert!(!driver.condition("flagged").await.abnormal);
        driver.unmount("flagged").await;

        // The superblocks do not show this damage, so only the full check before a growth finds it.
        let damages = [
            ("debugfs", &["-w", "-R", "unlink file"][..], "e2fsck"),
            (
                "xfs_db",
                &["-x", "-c", "path /file", "-c", "write core.nlinkv2 5"],
                "xfs_repair",
            ),
        ];
        for (kind, (program, arguments, checker)) in KINDS.into_iter().zip(damages) {
            tool(program, arguments, &driver.mount(kind, &raw, &[]).await);
            driver.unmount(kind).await;
            run(&agents, &format!("volume resize {kind} --size 400MiB"));
            let usage = capability(kind, Mode::SingleNodeWriter);
            let advice = format!("repair it with {checker}");
            expect_error(
                driver.attach_and_stage(kind, &usage).await,
                Code::Internal,
                &advice,
            );
            let reader = capability(kind, Mode::SingleNodeReaderOnly);
            assert_eq!(code(driver.attach_and_stage(kind, &reader).await), Code::Ok);
            driver.unmount(kind).await;
        }
    });
}

#[test]
#[ignore = "needs root, FUSE and loop devices"]
fn the_node_service_gives_the_space_of_deleted_files_back_unless_a_class_opts_out() {
    let folder = folder();
    let agents = common::cluster(folder.path(), 3, 256);
    let has_data = async |volume: &str| {
        let contents = client(&agents).contents(volume).await.unwrap();
        let mut marked = 0;
        for offset in (0..contents.size_bytes()).step_by(MIB as usize) {
            let data = contents
                .read(ByteRange {
                    offset,
                    length: MIB as u64,
                })
                .await
                .unwrap();
            marked += data.chunks(4096).filter(|block| *block == [0x5a; 4096]).count();
        }
        marked > 0
    };
    on_host(async {
        let driver = Driver::start(&agents, folder.path(), "one");
        for (volume, flags) in [("kept", vec!["X-fstrim.notrim".to_owned()]), ("trimmed", vec![])] {
            let mut usage = capability("ext4", Mode::SingleNodeWriter);
            usage.mount.as_mut().unwrap().mount_flags = flags;
            driver.create(claim(volume, 16, "", &usage)).await.unwrap();
            let directory = driver.mount(volume, &usage, &[]).await;
            fs::write(directory.join("file"), vec![0x5a; 2 << 20]).unwrap();
            tool("sync", &["--file-system"], &directory);
            fs::remove_file(directory.join("file")).unwrap();
            tool("sync", &["--file-system"], &directory);
            assert!(has_data(volume).await);
        }
        // A new process checks at once.
        drop(driver);
        let driver = Driver::start(&agents, folder.path(), "one");
        let trimmed = async { while has_data("trimmed").await {} };
        tokio::time::timeout(common::IO_TIMEOUT, trimmed).await.unwrap();
        assert!(has_data("kept").await);
        driver.unmount("kept").await;
        driver.unmount("trimmed").await;
    });
}
