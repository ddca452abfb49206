//! Checks the kernel, the process's limits and the data directory.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::process::{Resource, getrlimit};
use rustix::thread::{CapabilitySet, capabilities};
use weft_block::drive::Drive;
use weft_client::{Finding, Verdict, format_bytes};
use weft_target::same_kernel;

use super::Timings;

/// The oldest kernel that is tested, and the oldest on which a drive that hangs leaves the others alone.
const KERNEL_TESTED: (u32, u32) = (6, 1);
const KERNEL_MIN: (u32, u32) = (5, 15);

/// What the package's unit grants.
const OPEN_FILES_MIN: u64 = 65536;

/// Enough for the agent's code, and the least that RDMA needs.
const LOCKED_BYTES_MIN: u64 = 256 << 20;

/// Each Raft entry waits for a sync. etcd asks the same of its disk.
const SYNC_WARNING: Duration = Duration::from_millis(10);

const MEMORY_FILE_SYSTEMS: [u32; 2] = [0x0102_1994, 0x8584_58f6];

pub(super) fn check_kernel_and_limits() -> Vec<Finding> {
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let may_lock = capabilities(None).is_ok_and(|own| own.effective.contains(CapabilitySet::IPC_LOCK));
    vec![
        judge_kernel(release.trim()),
        check_host_driver(Path::new("/"), release.trim()),
        check_local_hosts(),
        judge_open_files(getrlimit(Resource::Nofile).current),
        judge_locked_memory(getrlimit(Resource::Memlock).current.filter(|_| !may_lock)),
    ]
}

fn judge_kernel(release: &str) -> Finding {
    let finding = |remark| Finding::ok("kernel", format!("Linux {release}{remark}"));
    let action = "run Linux 6.1 or later";
    match same_kernel::version_of(release) {
        Some(version) if version >= KERNEL_TESTED => finding(""),
        Some(version) if version < KERNEL_MIN => {
            finding(": a drive that hangs may stall the others").judged(Verdict::Warning, action)
        }
        _ => finding(" is not tested with Weft").judged(Verdict::Note, action),
    }
}

fn check_local_hosts() -> Finding {
    if !same_kernel::has_fault() {
        return Finding::ok(
            "local_host",
            "this kernel can be the NVMe/TCP host of its own agent",
        );
    }
    let message = "this kernel can crash if it is the NVMe/TCP host of its own agent, and a program writes with O_DIRECT from a \
                   buffer that does not start at a page; Weft prevents the crash for other writes, which makes long writes slower";
    Finding::ok("local_host", message).judged(
        Verdict::Warning,
        "if volumes are mounted on this server, run Linux 6.5 or later, or boot with hardened_usercopy=off",
    )
}

/// Checks that the kernel under `root` can be a host of volumes.
fn check_host_driver(root: &Path, release: &str) -> Finding {
    let finding = |message| Finding::ok("modules", message);
    let multipath = fs::read_to_string(root.join("sys/module/nvme_core/parameters/multipath"));
    if multipath.is_ok_and(|value| value.trim() == "N") {
        let finding = finding("NVMe multipath is off, so volumes cannot be mounted on this server");
        return finding.judged(Verdict::Warning, "boot with nvme_core.multipath=Y");
    }
    if root.join("sys/module/nvme_tcp").exists() {
        return finding("nvme-tcp is loaded");
    }
    // The service's sandbox hides this directory.
    let modules = root.join("lib/modules").join(release);
    let lists = ["modules.dep", "modules.builtin"].map(|list| fs::read_to_string(modules.join(list)));
    if lists.iter().flatten().any(|list| list.contains("/nvme-tcp.ko")) {
        return finding("nvme-tcp can be loaded");
    }
    if lists[0].is_err() {
        let finding =
            finding("nvme-tcp is not loaded, and only volumes that are mounted on this server need it");
        return finding.judged(
            Verdict::Note,
            "run `modprobe nvme-tcp` to see whether this kernel has it",
        );
    }
    finding("this kernel has no nvme-tcp, so a volume that is mounted on this server goes through FUSE")
        .judged(
            Verdict::Warning,
            "install the kernel's other modules, such as linux-modules-extra on Ubuntu",
        )
}

fn judge_open_files(limit: Option<u64>) -> Finding {
    let shown = limit.map_or("any number of".to_owned(), |limit| limit.to_string());
    Finding::ok("open_files", format!("the process may open {shown} files")).warning_if(
        limit.is_some_and(|limit| limit < OPEN_FILES_MIN),
        format!("set LimitNOFILE={OPEN_FILES_MIN} in the unit, or hosts with many CPUs and volumes will be refused"),
    )
}

fn judge_locked_memory(limit: Option<u64>) -> Finding {
    let shown = limit.map_or("any amount".to_owned(), format_bytes);
    Finding::ok("locked_memory", format!("the process may lock {shown} of memory")).warning_if(
        limit.is_some_and(|limit| limit < LOCKED_BYTES_MIN),
        "set LimitMEMLOCK=infinity in the unit, or memory pressure can stall the agent and RDMA cannot be used",
    )
}

/// Must run on a `LocalRuntime`.
pub(super) fn check_io_uring() -> Finding {
    match Drive::io_uring_error() {
        None => Finding::ok("io_uring", "drives use io_uring"),
        Some(error) => Finding::ok("io_uring", format!("drives use worker threads, which are slower: io_uring: {error}")).judged(
            Verdict::Warning,
            "run `sysctl kernel.io_uring_disabled=0`, or allow io_uring in the container's seccomp profile; then restart the agent",
        ),
    }
}

/// Times appends to a file in the data directory, or in its nearest parent if it does not exist yet.
pub(super) fn check_data_dir(data_dir: &Path) -> Finding {
    let directory = data_dir
        .ancestors()
        .find(|directory| directory.is_dir())
        .unwrap_or(data_dir);
    let shown = directory.display();
    if rustix::fs::statfs(directory).is_ok_and(|found| MEMORY_FILE_SYSTEMS.contains(&(found.f_type as u32))) {
        let finding = Finding::ok(
            "data_dir",
            format!("{shown} is in memory, so a reboot loses this node's metadata"),
        );
        return finding.judged(Verdict::Warning, "put data_dir on a disk");
    }
    match time_syncs(directory) {
        Ok(timings) => Finding::ok("data_dir", format!("a sync in {shown} takes {timings}")).warning_if(
            timings.median() > SYNC_WARNING,
            "put data_dir on an SSD that the workloads do not saturate; failovers and new space wait for these syncs",
        ),
        Err(error) => Finding::ok("data_dir", format!("cannot write in {shown}: {error}"))
            .judged(Verdict::Error, "check the directory's permissions and its free space"),
    }
}

fn time_syncs(directory: &Path) -> io::Result<Timings> {
    let path = directory.join(format!(".doctor-{:016x}", rand::random::<u64>()));
    let file = File::create_new(&path)?;
    fs::remove_file(&path)?;
    let mut timings = Timings::default();
    while timings.wants_more() {
        let started = Instant::now();
        file.write_all_at(&[0x5a; 4096], timings.0.len() as u64 * 4096)?;
        file.sync_data()?;
        timings.0.push(started.elapsed());
    }
    Ok(timings)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kernels_and_limits_are_judged() {
        let kernels = ["6.1.0-50-amd64", "6.12.9", "5.15.0-91", "5.14.0-427.el9", ""]
            .map(|release| judge_kernel(release).verdict);
        assert_eq!(
            kernels,
            [
                Verdict::Ok,
                Verdict::Ok,
                Verdict::Note,
                Verdict::Warning,
                Verdict::Note
            ]
        );
        for judge in [judge_open_files, judge_locked_memory] {
            assert_eq!(
                [Some(1024), None].map(|limit| judge(limit).verdict),
                [Verdict::Warning, Verdict::Ok]
            );
        }
    }

    #[test]
    fn a_module_list_that_cannot_be_read_is_not_taken_for_a_missing_module() {
        let root = tempfile::tempdir().unwrap();
        assert_eq!(check_host_driver(root.path(), "6.1").verdict, Verdict::Note);
        for (file, text, verdict) in [
            (
                "lib/modules/6.1/modules.dep",
                "kernel/nvmet-tcp.ko:",
                Verdict::Warning,
            ),
            (
                "lib/modules/6.1/modules.dep",
                "kernel/nvme-tcp.ko.xz:",
                Verdict::Ok,
            ),
            (
                "sys/module/nvme_core/parameters/multipath",
                "N\n",
                Verdict::Warning,
            ),
        ] {
            let file = root.path().join(file);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, text).unwrap();
            assert_eq!(check_host_driver(root.path(), "6.1").verdict, verdict, "{text}");
        }
    }
}
