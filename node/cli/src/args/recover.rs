//! The arguments of `weft recover`.

use clap::Args;

/// `weft recover`
#[derive(Debug, Args)]
pub(crate) struct RecoverArgs {
    /// Scan the drives and print what was found. Change nothing.
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Do not ask for confirmation.
    #[arg(long, conflicts_with = "dry_run")]
    pub(crate) yes: bool,
    /// Go on although acknowledged writes may be lost: restore doubtful volumes as they are, and give up lost ones.
    #[arg(long)]
    pub(crate) accept_loss: bool,
    /// Make the recovered cluster secure even if it was open. A secure one stays secure without this.
    #[arg(long)]
    pub(crate) secure: bool,
    /// Leave a volume out, by name or ID. Its space is reused. May be repeated.
    #[arg(long, value_name = "VOLUME")]
    pub(crate) without: Vec<String>,
    /// The block size, 512 or 4096, of volumes that were last written below cluster level 3: of one, or of all others.
    /// May be repeated.
    #[arg(long, value_name = "[VOLUME=]BYTES", value_parser = parse_block_size)]
    pub(crate) block_size: Vec<(String, u32)>,
    /// File with the DH-HMAC-CHAP host secret of an external target: of one drive's, or of all others that had one. May
    /// be repeated.
    #[arg(long, value_name = "[DRIVE=]FILE")]
    pub(crate) dhchap_secret_file: Vec<String>,
    /// The same for the controller secret.
    #[arg(long, value_name = "[DRIVE=]FILE")]
    pub(crate) dhchap_ctrl_secret_file: Vec<String>,
}

fn parse_block_size(text: &str) -> Result<(String, u32), String> {
    let (volume, size) = text.rsplit_once('=').unwrap_or(("", text));
    match size.trim() {
        "512" => Ok((volume.to_owned(), 512)),
        "4096" => Ok((volume.to_owned(), 4096)),
        other => Err(format!("`{other}` is not a block size; use 512 or 4096")),
    }
}
