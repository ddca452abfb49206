//! Tests of drives that need a separate process: the lock of a killed process, a process that cannot create an io_uring, and
//! a process for which a drive hangs.
//!
//! A test that needs a child process runs this binary again, with the test's own name as the filter. [`DRIVE`] tells the
//! test that it is the child.
#![expect(clippy::unwrap_used, reason = "the helpers of tests are tests")]

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use tempfile::TempDir;
use weft_block::drive::{Drive, DriveError, DriveOptions, create_file};
use weft_block::{BlockDevice, Durability};
use weft_buffer::Bytes;
use weft_proto::units::{Lba, LbaRange};

/// Environment variable with the path of the drive. It is set only in a child.
const DRIVE: &str = "WEFT_TEST_DRIVE";

/// The line that a child prints once its drive is open and works.
const WORKS: &str = "the drive works";

fn run<T>(test: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::LocalRuntime::new().unwrap();
    runtime.block_on(test)
}

fn drive_file() -> (TempDir, PathBuf) {
    let folder = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let path = folder.path().join("drive");
    create_file(&path, 16 << 20).unwrap();
    (folder, path)
}

/// A child process, which is killed when the test drops it.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        // The child may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Returns the drive to use if this process is a child.
fn drive_of_child() -> Option<PathBuf> {
    std::env::var_os(DRIVE).map(PathBuf::from)
}

/// Runs `test` in a child process, and waits until the child reports that its drive works.
fn child(test: &str, drive: &Path) -> Running {
    let child = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", test, "--include-ignored", "--nocapture"])
        .env(DRIVE, drive)
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut child = Running(child);
    let stdout = child.0.stdout.as_mut().unwrap();
    let mut lines = BufReader::new(stdout).lines().map_while(Result::ok);
    let works = lines.any(|line| line.contains(WORKS));
    drop(lines);
    assert!(
        works,
        "the child of {test} ended without a drive: {:?}",
        child.0.wait()
    );
    child
}

async fn write_one(drive: &Drive, byte: u8) {
    let data = vec![Bytes::from(vec![byte; 4096])];
    drive.write(Lba(1), &data, Durability::Durable).await.unwrap();
}

/// Child: keeps writes in flight until it is killed.
fn write_until_killed(path: &Path) {
    run(async {
        let drive = Drive::open(path, DriveOptions::default()).await.unwrap();
        write_one(&drive, 1).await;
        println!("{WORKS}");
        loop {
            for _ in 0..64 {
                drop(drive.write(Lba(2), &[vec![2; 1 << 20].into()], Durability::Durable));
            }
            drive.drained().await;
        }
    });
}

#[test]
fn a_killed_agents_drives_are_free_for_the_next_one() {
    if let Some(path) = drive_of_child() {
        return write_until_killed(&path);
    }
    let (_folder, path) = drive_file();
    let mut writer = child("a_killed_agents_drives_are_free_for_the_next_one", &path);
    run(async {
        let at_once = DriveOptions {
            lock_wait: Duration::ZERO,
            ..DriveOptions::default()
        };
        let refused = Drive::open(&path, at_once).await.err().unwrap();
        assert!(matches!(refused, DriveError::Locked { .. }), "{refused}");
        // SIGKILL, while the child has writes in flight.
        writer.0.kill().unwrap();
        let patient = DriveOptions {
            lock_wait: Duration::from_secs(60),
            ..DriveOptions::default()
        };
        let drive = Drive::open(&path, patient).await.unwrap();
        let block = drive
            .read(LbaRange {
                start: Lba(1),
                count: 1,
            })
            .await
            .unwrap();
        assert!(block.iter().all(|byte| *byte == 1));
    });
}

/// Child: limits its descriptors so that it can open the drive's file, but cannot create an io_uring.
fn write_without_a_ring(path: &Path) {
    run(async {
        // The drive's file will get the lowest free descriptor.
        let next = std::fs::File::open("/dev/null").unwrap();
        let limit = std::os::fd::AsRawFd::as_raw_fd(&next) as u64 + 1;
        drop(next);
        let limit = rustix::process::Rlimit {
            current: Some(limit),
            maximum: rustix::process::getrlimit(rustix::process::Resource::Nofile).maximum,
        };
        rustix::process::setrlimit(rustix::process::Resource::Nofile, limit).unwrap();
        let drive = Drive::open(path, DriveOptions::default()).await.unwrap();
        assert!(drive.uses_threads());
        write_one(&drive, 7).await;
        println!("{WORKS}");
    });
}

#[test]
fn without_a_ring_a_drive_works_through_threads() {
    if let Some(path) = drive_of_child() {
        return write_without_a_ring(&path);
    }
    let (_folder, path) = drive_file();
    let mut without = child("without_a_ring_a_drive_works_through_threads", &path);
    assert!(without.0.wait().unwrap().success());
    assert_eq!(std::fs::read(&path).unwrap()[4096], 7);
}

/// A raw drive that hangs for the processes of one cgroup: a loop device that blkio throttles to a few bytes per second.
struct HungDrive {
    device: PathBuf,
    group: PathBuf,
    _folder: TempDir,
}

impl HungDrive {
    /// Panics if the loop device or the cgroup cannot be created.
    fn new(bytes_per_second: u64) -> Self {
        let (folder, file) = drive_file();
        let attached = Command::new("losetup")
            .args(["--find", "--show"])
            .arg(&file)
            .output()
            .expect("this test needs `losetup`");
        assert!(
            attached.status.success(),
            "this test needs root to attach a loop device: {}",
            String::from_utf8_lossy(&attached.stderr)
        );
        let device = PathBuf::from(String::from_utf8(attached.stdout).unwrap().trim());
        let hung = Self {
            group: Self::group(&device),
            device,
            _folder: folder,
        };
        std::fs::create_dir(&hung.group).expect("this test needs root and /sys/fs/cgroup/blkio");
        hung.limit(bytes_per_second)
            .expect("this test needs blkio throttling");
        hung
    }

    /// Returns the cgroup of the processes for which `device` hangs.
    fn group(device: &Path) -> PathBuf {
        let name = device.file_name().unwrap().to_str().unwrap();
        Path::new("/sys/fs/cgroup/blkio").join(format!("weft-block-{name}"))
    }

    /// Sets the limit for reads. 0 means no limit.
    fn limit(&self, bytes_per_second: u64) -> std::io::Result<()> {
        self.throttle("read", bytes_per_second)
    }

    fn throttle(&self, direction: &str, bytes_per_second: u64) -> std::io::Result<()> {
        let device = std::os::unix::fs::MetadataExt::rdev(&std::fs::metadata(&self.device)?);
        let (major, minor) = (rustix::fs::major(device), rustix::fs::minor(device));
        let limit = format!("{major}:{minor} {bytes_per_second}");
        std::fs::write(
            self.group.join(format!("blkio.throttle.{direction}_bps_device")),
            limit,
        )
    }

    /// Starts a process that reads the drive through the page cache, as udev and blkid do. Returns once that process blocks.
    fn reader(&self) -> Running {
        let script = r#"echo $$ > "$0/cgroup.procs" && exec dd if="$1" of=/dev/null bs=4096 count=1"#;
        let reader = Command::new("sh")
            .args(["-c", script])
            .args([&self.group, &self.device])
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let mut reader = Running(reader);
        while !waits_for_a_drive(&reader) {
            assert!(
                reader.0.try_wait().unwrap().is_none(),
                "it had nothing to wait for"
            );
            std::thread::sleep(Duration::from_millis(1));
        }
        reader
    }
}

impl Drop for HungDrive {
    fn drop(&mut self) {
        // Errors are ignored: what is missing needs no cleanup. A cgroup can be removed once its last process has exited.
        let _ = self.limit(0);
        let _ = self.throttle("write", 0);
        for _ in 0..1000 {
            match std::fs::remove_dir(&self.group) {
                Err(error) if error.kind() == std::io::ErrorKind::ResourceBusy => {
                    std::thread::sleep(Duration::from_millis(10));
                }
                _ => break,
            }
        }
        let _ = Command::new("losetup").arg("--detach").arg(&self.device).status();
    }
}

/// Whether a reader is blocked in its read.
fn waits_for_a_drive(reader: &Running) -> bool {
    let state = std::fs::read_to_string(format!("/proc/{}/stat", reader.0.id()));
    state.unwrap().contains("(dd) D")
}

/// Child: opens a drive that hangs for it.
fn open_hung_drive(path: &Path) {
    std::fs::write(HungDrive::group(path).join("cgroup.procs"), "0").unwrap();
    run(async { drop(Drive::open(path, DriveOptions::default()).await.unwrap()) });
    println!("{WORKS}");
}

#[test]
#[ignore = "needs root and the blkio controller of cgroup v1"]
fn a_drive_is_opened_without_waiting_for_it() {
    if let Some(path) = drive_of_child() {
        return open_hung_drive(&path);
    }
    let hung = HungDrive::new(256);
    let reader = hung.reader();
    let _opener = child("a_drive_is_opened_without_waiting_for_it", &hung.device);
    assert!(waits_for_a_drive(&reader), "it took as long as to read the drive");
    // Lift the limit before dropping the reader, which waits for the process.
    hung.limit(0).unwrap();
}

#[test]
#[ignore = "needs root and the blkio controller of cgroup v1"]
fn a_probe_of_a_drive_does_not_wait_for_those_that_it_keeps_waiting() {
    // At this rate, the reader's request takes a minute.
    let hung = HungDrive::new(256);
    run(async {
        let options = DriveOptions {
            health_interval: Duration::from_millis(1),
            ..DriveOptions::default()
        };
        let _drive = Drive::open(&hung.device, options).await.unwrap();
        let reader = hung.reader();
        tokio::time::sleep(Duration::from_millis(50)).await;
        assert!(
            waits_for_a_drive(&reader),
            "this thread has waited as long as the reader"
        );
        // Lift the limit before dropping the reader, which waits for the process.
        hung.limit(0).unwrap();
    });
}

/// Child: submits a write that hangs for it.
fn write_to_hung_drive(path: &Path) {
    std::fs::write(HungDrive::group(path).join("cgroup.procs"), "0").unwrap();
    run(async {
        let drive = Drive::open(path, DriveOptions::default()).await.unwrap();
        let write = drive.write(Lba(0), &[vec![7; 1 << 20].into()], Durability::Cached);
        // Operations are submitted in order, so the kernel has the write when this read has completed.
        let start = Lba(8192);
        drive.read(LbaRange { start, count: 8 }).await.unwrap();
        println!("{WORKS}");
        write.await.unwrap();
    });
}

#[test]
#[ignore = "needs root and the blkio controller of cgroup v1"]
fn a_block_device_has_no_flock_and_stays_locked_until_a_killed_agents_write_has_ended() {
    if let Some(path) = drive_of_child() {
        return write_to_hung_drive(&path);
    }
    let hung = HungDrive::new(0);
    hung.throttle("write", 256).unwrap();
    let test = "a_block_device_has_no_flock_and_stays_locked_until_a_killed_agents_write_has_ended";
    let mut writer = child(test, &hung.device);
    // udev takes this lock before it probes a device.
    let is_probed = std::fs::File::open(&hung.device).unwrap().try_lock_shared();
    writer.0.kill().unwrap();
    run(async {
        let refused = Drive::open(&hung.device, DriveOptions::default()).await.err();
        hung.throttle("write", 0).unwrap();
        assert!(matches!(refused, Some(DriveError::Locked { .. })), "{refused:?}");
        let patient = DriveOptions {
            lock_wait: Duration::from_secs(60),
            ..DriveOptions::default()
        };
        Drive::open(&hung.device, patient).await.unwrap();
    });
    is_probed.unwrap();
}
