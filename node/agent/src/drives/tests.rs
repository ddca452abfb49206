//! Local drives in situations that a test on real agents cannot bring about at will.

use std::path::Path;
use std::sync::mpsc;
use std::time::Duration;

use tokio::runtime::{Builder, LocalOptions, LocalRuntime};
use weft_common::config::DriveConfig;
use weft_message::assert_says;
use weft_proto::band::DriveClass;
use weft_proto::id::{ClusterId, HostId};
use weft_state::map::{Cluster, Settings};

use super::local::{LocalDrive, ensure_label};
use super::provisioning::{Candidate, label_within, open_and_check};

/// Only a defect takes this long.
const TEST_TIMEOUT: Duration = Duration::from_secs(120);

fn run(runtime: &LocalRuntime, test: impl Future<Output = ()>) {
    runtime.block_on(async {
        let finished = tokio::time::timeout(TEST_TIMEOUT, test).await;
        finished.expect("the test hangs");
    });
}

fn cluster() -> Cluster {
    Cluster {
        id: ClusterId([1; 16]),
        name: "test".into(),
        authentication_key: [2; 32],
        fencing_host_id: HostId([3; 16]),
        fencing_key: 4,
        absences: Vec::new(),
        generation: 0,
        settings: Settings {
            voters: 1,
            ..Settings::default()
        },
    }
}

fn candidate(config: &DriveConfig) -> Candidate {
    Candidate {
        device: config.path.clone(),
        config: config.clone(),
        directories: None,
    }
}

fn blank_drive(directory: &Path) -> DriveConfig {
    let path = directory.join("drive.img");
    std::fs::File::create(&path).unwrap().set_len(128 << 20).unwrap();
    DriveConfig::new(path)
}

#[test]
fn adding_a_drive_that_hangs_times_out_and_can_be_repeated() {
    let directory = tempfile::tempdir().unwrap();
    let config = blank_drive(directory.path());
    let open = |timeout| open_and_check(candidate(&config), "drive".into(), cluster(), false, timeout);
    let runtime = Builder::new_current_thread()
        .enable_all()
        .max_blocking_threads(1)
        .build_local(LocalOptions::default())
        .unwrap();
    run(&runtime, async {
        // A drive is opened on a blocking thread, so it hangs while the only one is busy.
        let (release, released) = mpsc::channel::<()>();
        tokio::task::spawn_blocking(move || released.recv());
        let error = open(Duration::from_millis(10)).await.map(drop).unwrap_err();
        let path = config.path.display();
        assert_says!(
            error,
            format!("^drive {path} did not open in time; check the device and try again$")
        );

        // The abandoned attempt goes on, and holds the drive's lock until it ends.
        drop(release);
        while let Err(error) = open(TEST_TIMEOUT).await {
            let is_locked = matches!(
                error.downcast_ref(),
                Some(weft_block::drive::DriveError::Locked { .. })
            );
            assert!(is_locked, "{error:#}");
        }
    });
}

#[test]
fn a_label_that_is_written_too_late_is_finished_under_the_lock_and_then_found() {
    let directory = tempfile::tempdir().unwrap();
    let config = blank_drive(directory.path());
    let open = || open_and_check(candidate(&config), "drive".into(), cluster(), false, TEST_TIMEOUT);
    run(&LocalRuntime::new().unwrap(), async {
        let drive = open().await.unwrap();
        // A paused clock jumps to the timeout as soon as the task waits for the drive.
        tokio::time::pause();
        let labelled = label_within(drive, cluster(), false, Duration::from_secs(1)).await;
        tokio::time::resume();
        let path = config.path.display();
        assert_says!(
            labelled.map(drop).unwrap_err(),
            format!("^drive {path} did not write its label in time; check the device and try again$")
        );
        assert!(std::fs::File::open(&config.path).unwrap().try_lock().is_err());

        let drive = loop {
            match open().await {
                Ok(drive) => break drive,
                Err(error) => assert_says!(error, "in use"),
            }
        };
        let written = drive.uuid().expect("the abandoned attempt has labelled it");
        let label = label_within(drive, cluster(), false, TEST_TIMEOUT).await.unwrap();
        assert_eq!(label.drive_uuid, written);
    });
}

/// Overwrites the label behind the back of `drive`, as another server does that sees the same LUN.
async fn label_from_another_server(drive: &LocalDrive) -> weft_block::label::Label {
    let found = ensure_label(&drive.device(), None, &cluster(), DriveClass::Hdd, true).await;
    found.unwrap().label
}

#[test]
fn force_does_not_overwrite_a_label_written_after_the_check() {
    let directory = tempfile::tempdir().unwrap();
    let config = blank_drive(directory.path());
    run(&LocalRuntime::new().unwrap(), async {
        let drive = LocalDrive::open(&config, "drive".into()).await.unwrap();
        let other = label_from_another_server(&drive).await;
        let error = drive.label(&cluster(), true).await.map(drop).unwrap_err();
        assert_says!(error, "by another server");
        let found = weft_block::label::read(&drive.device()).await.unwrap();
        assert_eq!(found.label.drive_uuid, other.drive_uuid);
    });
}

#[test]
fn only_the_last_server_to_label_an_unreservable_lun_adds_it() {
    let directory = tempfile::tempdir().unwrap();
    let config = blank_drive(directory.path());
    run(&LocalRuntime::new().unwrap(), async {
        let drive = LocalDrive::open(&config, "drive".into()).await.unwrap();
        drive.label(&cluster(), false).await.unwrap();
        drive.expect_reserved(false).unwrap();
        drive.is_unreservable.set(true);
        drive.expect_reserved(true).unwrap();
        assert_says!(drive.expect_reserved(false).unwrap_err(), "--allow-unreserved");
        let slow = drive.confirm_label(Duration::from_secs(4)).await.unwrap_err();
        assert_says!(slow, "took 4.0s");
        drive.confirm_label(Duration::ZERO).await.unwrap();

        label_from_another_server(&drive).await;
        let error = drive.confirm_label(Duration::ZERO).await.unwrap_err();
        assert_says!(error, "by another server");
    });
}

#[test]
fn a_retry_waits_for_the_label_that_is_being_written() {
    let directory = tempfile::tempdir().unwrap();
    let config = blank_drive(directory.path());
    let cluster = cluster();
    run(&LocalRuntime::new().unwrap(), async {
        let drive = LocalDrive::open(&config, "drive".into()).await.unwrap();
        let (first, check, second) = tokio::join!(
            drive.label(&cluster, false),
            drive.check(&cluster, false),
            drive.label(&cluster, false),
        );
        check.unwrap();
        assert_eq!(first.unwrap().drive_uuid, second.unwrap().drive_uuid);
    });
}
