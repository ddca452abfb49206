//! Protects Linux 5.19 to 6.4 from a crash when the host runs on the target's own kernel.
//!
//! The host's nvme-tcp hands physically adjacent pages to its socket as one fragment. Over loopback or a veth pair, that fragment
//! reaches the target unchanged. If the fragment extends beyond a huge page, the hardened copy to user space calls `BUG()` in the
//! target's `recv` (<https://github.com/openebs/mayastor/issues/1693>). Linux 6.5 sends single pages.
//!
//! The target therefore tells such a host to send one page in each PDU. A buffer that does not start at a page boundary can still
//! cause the crash, so `weft doctor` also warns of the kernel.
#![expect(unsafe_code, reason = "getsockopt: rustix lacks SO_INCOMING_NAPI_ID")]

use std::os::fd::{AsRawFd as _, BorrowedFd};
use std::sync::LazyLock;

/// The most data in a capsule or an H2CData of such a host. NVMe/TCP allows no smaller MAXH2CDATA.
pub(crate) const PDU_DATA_BYTES: u32 = 4096;

/// `SO_INCOMING_NAPI_ID` (asm-generic/socket.h).
const INCOMING_NAPI_ID: libc::c_int = 56;

/// Returns the major and minor version in a kernel's release, such as `6.1.0-50-amd64`.
#[must_use]
pub fn version_of(release: &str) -> Option<(u32, u32)> {
    let mut numbers = release.split(|c: char| !c.is_ascii_digit()).map(str::parse);
    numbers.next()?.ok().zip(numbers.next()?.ok())
}

/// Whether the running kernel may have the fault.
#[must_use]
pub fn has_fault() -> bool {
    static HAS_FAULT: LazyLock<bool> = LazyLock::new(|| {
        let read = |path| std::fs::read_to_string(path).unwrap_or_default();
        is_faulty(&read("/proc/sys/kernel/osrelease"), &read("/proc/cmdline"))
    });
    *HAS_FAULT
}

fn is_faulty(release: &str, command_line: &str) -> bool {
    let setting = command_line
        .split_whitespace()
        .filter_map(|word| word.strip_prefix("hardened_usercopy="))
        .next_back();
    let is_hardened = !matches!(setting, Some("off" | "0" | "n" | "N" | "no"));
    is_hardened && version_of(release).is_some_and(|version| ((5, 19)..(6, 5)).contains(&version))
}

/// Whether the packets of `socket` have come through a network card's receive queue, which copies their data.
pub(crate) fn has_crossed_card(socket: BorrowedFd<'_>) -> bool {
    let mut queue: libc::c_uint = 0;
    let mut length = size_of_val(&queue) as libc::socklen_t;
    let value = (&raw mut queue).cast();
    // SAFETY: `value` points to `length` writable bytes, and both outlive the call.
    let result = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            libc::SOL_SOCKET,
            INCOMING_NAPI_ID,
            value,
            &raw mut length,
        )
    };
    result == 0 && queue != 0
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};
    use std::os::fd::AsFd as _;

    use super::*;

    #[test]
    fn only_hardened_kernels_of_the_affected_versions_are_faulty() {
        let releases = [
            "5.15.0",
            "5.19.0",
            "6.1.0-50-amd64",
            "6.4.16",
            "6.5.0",
            "6.12.9",
            "",
        ];
        let faulty = releases.map(|release| is_faulty(release, "ro quiet"));
        assert_eq!(faulty, [false, true, true, true, false, false, false]);
        assert!(!is_faulty("6.1.0", "ro hardened_usercopy=off\n"));
        assert!(is_faulty("6.1.0", "hardened_usercopy=off hardened_usercopy=on"));
    }

    #[test]
    fn loopback_is_no_card() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let _host = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        assert!(!has_crossed_card(listener.accept().unwrap().0.as_fd()));
    }
}
