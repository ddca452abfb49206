//! `weft`: see the library.

#[global_allocator]
static ALLOCATOR: weft_node::Allocator = weft_node::Allocator;

fn main() -> std::process::ExitCode {
    weft_node::main()
}
