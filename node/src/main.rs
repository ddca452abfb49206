//! `weft`: see the library.

/// Compaction takes and returns memory by the hundred, which the C library's allocator has no quick way for
/// (`docs/design/data-thread.md`).
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    weft_node::main()
}
