//! `weft`: see the library.

/// Compaction takes and returns memory by the hundred, which the C library's allocator has no quick way for
/// (`docs/design/data-thread.md`).
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    // The allocator's feature `no_thp` keeps the heap from asking for huge pages: an idle agent would take 50 MB more, and
    // a command may wait while the kernel finds one. It also denies them to the whole process, which guests' memory and
    // memory drives need. If this fails they are only slower.
    let _ = rustix::thread::disable_transparent_huge_pages(false);
    weft_node::main()
}
