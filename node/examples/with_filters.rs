//! `weft` with the filters of `examples/filters`. The tests on real agents run it.

#[global_allocator]
static ALLOCATOR: weft_node::Allocator = weft_node::Allocator;

fn main() -> std::process::ExitCode {
    weft_node::main_with_filters(&[weft_filter_heatmap::HEATMAP, weft_filter_sm4::SM4])
}
