//! Generates `docs/operating/cli.md` and `docs/operating/metrics.md`, and tests that the checked-in pages are current.
//! With `WEFT_BLESS=1` the tests rewrite the pages.

use std::fs;
use std::path::Path;

use clap::{Arg, Command, CommandFactory as _};

use super::exit::Exit;
use crate::args::{Cli, ENVIRONMENT};
use crate::help;

const REGENERATE: &str = "WEFT_BLESS=1 .ci/quick cli --lib reference";

#[test]
fn the_command_reference_is_current() {
    check("cli.md", &command_reference());
}

#[test]
fn the_metrics_reference_is_current() {
    check("metrics.md", &metrics_reference());
}

#[test]
fn the_command_reference_has_visible_commands_only_and_no_commit() {
    let page = command_reference();
    for expected in [
        "\n## weft status\n",
        "\n## weft volume\n",
        "\n### weft volume create\n",
        "\n`weft volume create [OPTIONS] --size <SIZE> <NAME>`\n",
        "| `--pool <POOL>` | `default` |",
        "One of `512`, `4096`.",
        "`WEFT_CLUSTER`",
        "`WEFT_LOG`",
    ] {
        assert!(page.contains(expected), "{expected} is missing in:\n{page}");
    }
    for unexpected in [
        "bench-peer",
        "exit-with-stdin",
        "weft help",
        "`false`",
        weft_common::version(),
    ] {
        assert!(!page.contains(unexpected), "{unexpected} is in:\n{page}");
    }
    assert_eq!(page.matches("| `--json` |").count(), 1);
}

#[test]
fn the_rest_api_has_every_command_but_those_about_this_machine() {
    fn leaves(command: &Command, name: &str) -> Vec<String> {
        let below = subcommands(command)
            .flat_map(|sub| leaves(sub, format!("{name} {}", sub.get_name()).trim_start()));
        Some(Vec::from_iter(below))
            .filter(|below| !below.is_empty())
            .unwrap_or_else(|| vec![name.to_owned()])
    }
    let document = weft_api::openapi_document();
    let operations = document["paths"]
        .as_object()
        .unwrap()
        .values()
        .flat_map(|path| path.as_object().unwrap().values());
    let covered: Vec<&str> = operations
        .flat_map(|operation| operation["x-weft-commands"].as_array().unwrap())
        .map(|name| name.as_str().unwrap())
        .collect();
    let all = leaves(&Cli::command(), "");
    assert_eq!(
        Vec::from_iter(covered.iter().filter(|name| !all.iter().any(|own| own == *name))),
        [&""; 0]
    );
    let manual = include_str!("../../../docs/operating/api.md");
    let (_, exceptions) = manual.split_once("## What only the command line does").unwrap();
    let is_excepted = |name: &str| {
        [name, name.split(' ').next().unwrap()]
            .iter()
            .any(|name| exceptions.contains(&format!("`weft {name}`")))
    };
    assert_eq!(
        Vec::from_iter(
            all.iter()
                .filter(|name| !covered.contains(&name.as_str()) && !is_excepted(name))
        ),
        Vec::<&String>::new()
    );
}

fn check(name: &str, generated: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../../docs/operating")
        .join(name);
    if std::env::var_os("WEFT_BLESS").is_some_and(|value| value == "1") {
        fs::write(&path, generated).unwrap();
    }
    assert!(
        fs::read_to_string(&path).is_ok_and(|page| page == generated),
        "docs/operating/{name} is missing or out of date; rewrite it with `{REGENERATE}`"
    );
}

fn command_reference() -> String {
    let mut weft = Cli::command();
    // Gives subcommands their full names, and arguments their value names and actions.
    weft.build();
    let mut page = format!(
        "# Command reference\n\n\
         Generated from the arguments in `node/cli/src` by `{REGENERATE}`; do not edit.\n\
         `weft COMMAND --help` prints the same descriptions, and `weft --version` the version and the commit.\n\n\
         ## Global options\n\n\
         Every command accepts these.\n"
    );
    page += &argument_table(weft.get_arguments());

    page += "\n## Environment\n\n| variable | meaning |\n|---|---|\n";
    for (name, meaning) in ENVIRONMENT {
        page += &format!("| `{name}` | {} |\n", cell(&sentence(meaning)));
    }

    page += "\n## Exit codes\n\n\
             Errors go to standard error. With `--json`, a failed request also prints an [error with a code](errors.md) to \
             standard output.\n\n\
             | code | meaning |\n|--:|---|\n";
    for (exit, meaning) in Exit::ALL {
        page += &format!("| {} | {} |\n", exit.code(), cell(&sentence(meaning)));
    }

    page += "\n## Commands by task\n\n| task | commands |\n|---|---|\n";
    for (task, names) in help::GROUPS {
        let links = Vec::from_iter(names.iter().map(|name| format!("[{name}](#weft-{name})")));
        page += &format!("| {task} | {} |\n", links.join(", "));
    }

    for command in subcommands(&weft) {
        describe(&mut page, command, "weft", 2);
    }
    page
}

/// Appends a section for `command`, and subsections for its subcommands.
fn describe(page: &mut String, command: &Command, parent: &str, level: usize) {
    let name = format!("{parent} {}", command.get_name());
    let about = command.get_long_about().or(command.get_about());
    let about = about.unwrap_or_else(|| panic!("`{name}` has no help text"));
    *page += &format!(
        "\n{} {name}\n\n{}\n",
        "#".repeat(level),
        sentence(&about.to_string())
    );
    let table = argument_table(command.get_arguments().filter(|arg| !arg.is_global_set()));
    if !table.is_empty() {
        let usage = command.clone().render_usage().to_string();
        let usage: Vec<&str> = usage.trim_start_matches("Usage:").split_whitespace().collect();
        *page += &format!("\n`{}`\n{table}", usage.join(" "));
    }
    if subcommands(command).next().is_none() {
        *page += &format!("\n```sh\n{}\n```\n", help::examples(command, &name).join("\n"));
    }
    for subcommand in subcommands(command) {
        describe(page, subcommand, &name, level + 1);
    }
}

/// The visible subcommands, without clap's own `help`.
fn subcommands(command: &Command) -> impl Iterator<Item = &Command> {
    command
        .get_subcommands()
        .filter(|subcommand| !subcommand.is_hide_set() && subcommand.get_name() != "help")
}

/// Formats the visible arguments, without `--help` and `--version`, as a table. Empty if there are none.
fn argument_table<'a>(arguments: impl Iterator<Item = &'a Arg>) -> String {
    let rows: String = arguments
        .filter(|arg| !arg.is_hide_set() && !matches!(arg.get_id().as_str(), "help" | "version"))
        .map(argument_row)
        .collect();
    if rows.is_empty() {
        return rows;
    }
    format!("\n| argument | default | meaning |\n|---|---|---|\n{rows}")
}

fn argument_row(arg: &Arg) -> String {
    let help = arg.get_long_help().or(arg.get_help());
    let help = help.unwrap_or_else(|| panic!("`{arg}` has no help text"));
    let mut meaning = sentence(&help.to_string());
    let mut defaults = Vec::new();
    // A flag has a default and possible values too: `true` and `false`.
    if arg.get_action().takes_values() {
        defaults.extend(
            arg.get_default_values()
                .iter()
                .map(|value| format!("`{}`", value.display())),
        );
        let values: Vec<String> = arg
            .get_possible_values()
            .iter()
            .filter(|value| !value.is_hide_set() && !arg.is_hide_possible_values_set())
            .map(|value| match value.get_help() {
                Some(help) => format!("<br>`{}`: {help}", value.get_name()),
                None => format!("`{}`", value.get_name()),
            })
            .collect();
        if !values.is_empty() {
            meaning += &format!(" One of {}.", values.join(", "));
        }
    }
    if let Some(variable) = arg.get_env() {
        meaning += &format!(" Environment variable: `{}`.", variable.display());
    }
    format!(
        "| {}`{}` | {} | {} |\n",
        arg.get_short()
            .map(|short| format!("`-{short}`, "))
            .unwrap_or_default(),
        cell(&arg.to_string()),
        defaults.join(", "),
        cell(&meaning)
    )
}

fn metrics_reference() -> String {
    let mut page = format!(
        "# Metrics reference\n\n\
         Generated from the crates' metric tables by `{REGENERATE}`; do not edit.\n\n\
         Every agent serves these metrics in the Prometheus text format at `/metrics` on its `metrics_listen` address\n\
         ([configuration.md](configuration.md)). `weft metrics list` prints the same list, and [alerts.md](alerts.md)\n\
         describes the alerts. Counters restart at 0 with the agent. A histogram is exported as `NAME_bucket`, \
         `NAME_sum` and\n`NAME_count`.\n\n\
         | metric | type | unit | labels | meaning |\n|---|---|---|---|---|\n"
    );
    for metric in crate::metrics::list() {
        let labels: Vec<String> = metric.labels.iter().map(|label| format!("`{label}`")).collect();
        page += &format!(
            "| `{}` | {} | {} | {} | {} |\n",
            metric.name,
            metric.kind,
            metric.unit,
            labels.join(", "),
            cell(metric.help)
        );
    }
    page
}

/// Restores the final full stop, which clap strips from a doc comment.
fn sentence(text: &str) -> String {
    format!("{}.", text.trim().trim_end_matches('.'))
}

/// Escapes text for a cell of a Markdown table.
fn cell(text: &str) -> String {
    text.replace('|', "\\|").replace('\n', " ")
}
