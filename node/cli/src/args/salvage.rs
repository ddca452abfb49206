//! The arguments of `weft volume salvage`.

use clap::Args;

/// `weft volume salvage …`
#[derive(Debug, Args)]
pub(crate) struct SalvageArgs {
    /// Volume name.
    pub(crate) name: String,
    /// Print what would be lost, and change nothing.
    #[arg(long, conflicts_with = "yes")]
    pub(crate) dry_run: bool,
    /// Do not ask for confirmation.
    #[arg(long)]
    pub(crate) yes: bool,
    /// State that this node, the volume's former owner, is powered off. Needed only if the command asks for it.
    #[arg(long, value_name = "NODE")]
    pub(crate) powered_off: Option<String>,
}
