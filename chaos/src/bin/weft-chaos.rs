//! The chaos tests of the package. Their agents run the `weft` in this binary's directory.

fn main() -> anyhow::Result<std::process::ExitCode> {
    let weft = std::env::current_exe()?.with_file_name("weft");
    Ok(weft_chaos::command::main(weft))
}
