//! Manual pages and shell completions, from the command line's definitions.

use std::path::Path;

use anyhow::Context as _;

use crate::help;

pub(super) fn print_completions(shell: clap_complete::Shell) {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut help::command(), "weft", &mut script);
    super::output::print_all(&String::from_utf8_lossy(&script));
}

pub(super) fn write_pages(directory: &Path) -> anyhow::Result<()> {
    let written = clap_mangen::generate_to(help::command().version(env!("CARGO_PKG_VERSION")), directory);
    written.with_context(|| format!("cannot write to {}", directory.display()))
}
