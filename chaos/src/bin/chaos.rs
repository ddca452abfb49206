//! `weft-chaos` for a checkout. This binary is also the agent that it starts, so a run never tests a stale `weft`.

use std::process::ExitCode;

/// Whether this process is to act as `weft`: as an agent, or for `--cluster ADDRESSES [--json] COMMAND`.
fn acts_as_weft() -> bool {
    let mut arguments = std::env::args_os().skip(1);
    match arguments.next() {
        Some(first) if first == "--cluster" => {
            let command = arguments.skip(1).find(|argument| argument != "--json");
            command.is_some_and(|command| !command.as_encoded_bytes().starts_with(b"-"))
        }
        first => first.is_some_and(|first| first == "agent"),
    }
}

fn main() -> anyhow::Result<ExitCode> {
    if acts_as_weft() {
        return Ok(weft_node::main());
    }
    Ok(weft_chaos::command::main(std::env::current_exe()?))
}
