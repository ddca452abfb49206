//! Keeps the program's code in memory.
//!
//! Under memory pressure the kernel drops code pages first, and a thread then waits for the system disk at every rarely
//! taken branch. `MemoryLow` does not prevent that: a page is charged to the cgroup that has read it first, which for a
//! program is usually the package manager or a shell.
#![expect(unsafe_code, reason = "the loader lists segments through a C callback")]

use std::ffi::{c_int, c_void};
use std::io;
use std::ops::Range;

/// Locks the code and constants of the program and its libraries in memory. A separate thread reads the pages from disk,
/// so that a start is not delayed. A process that may not lock so much logs that, and runs without the protection.
pub fn lock_code() {
    let warn = |error: &io::Error| {
        tracing::warn!(
            %error,
            "cannot lock the program in memory, so memory pressure can stall it; set LimitMEMLOCK=infinity in the unit, \
             run `ulimit -l unlimited`, or grant CAP_IPC_LOCK"
        );
    };
    let lock_all = move || read_only_segments().iter().try_for_each(lock).inspect_err(warn);
    let thread = std::thread::Builder::new().name("lock-code".to_owned());
    _ = thread.spawn(lock_all).inspect_err(warn);
}

fn lock(segment: &Range<usize>) -> io::Result<()> {
    // SAFETY: `mlock` neither reads nor changes the memory, and Linux rounds the range to whole pages.
    match unsafe { libc::mlock(std::ptr::without_provenance(segment.start), segment.len()) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Returns the addresses of the loaded segments that no process writes to. All processes of one program share their pages.
fn read_only_segments() -> Vec<Range<usize>> {
    unsafe extern "C" fn collect(object: *mut libc::dl_phdr_info, _: usize, segments: *mut c_void) -> c_int {
        // SAFETY: the loader passes a valid description, and the vector that `read_only_segments` has lent.
        let (object, segments) = unsafe { (&*object, &mut *segments.cast::<Vec<Range<usize>>>()) };
        // SAFETY: the description points to so many program headers.
        let headers = unsafe { std::slice::from_raw_parts(object.dlpi_phdr, object.dlpi_phnum.into()) };
        let read_only = headers
            .iter()
            .filter(|header| header.p_type == libc::PT_LOAD && header.p_flags & libc::PF_W == 0);
        segments.extend(read_only.map(|header| {
            let start = object.dlpi_addr.wrapping_add(header.p_vaddr) as usize;
            start..start + header.p_memsz as usize
        }));
        0
    }

    let mut segments: Vec<Range<usize>> = Vec::new();
    // SAFETY: the callback gets the type that it expects, and only during this call.
    unsafe { libc::dl_iterate_phdr(Some(collect), (&raw mut segments).cast()) };
    segments
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_segments_hold_code_constants_and_libraries_but_no_variables() {
        static VARIABLE: std::sync::Mutex<u8> = std::sync::Mutex::new(1);
        let segments = read_only_segments();
        let holds = |address: usize| segments.iter().any(|segment| segment.contains(&address));
        assert!(holds((lock_code as *const ()).addr()));
        assert!(holds("a constant".as_ptr().addr()));
        assert!(holds((libc::mlock as *const ()).addr()));
        assert!(!holds((&raw const VARIABLE).addr()));
    }
}
