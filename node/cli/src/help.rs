//! The parts of `--help` that clap cannot derive: the top-level commands by task, and each command's examples.

use clap::{Command, CommandFactory as _};

use crate::args::Cli;

/// One command line in each line. A command's help shows the lines that run the command.
const EXAMPLES: &str = include_str!("help/examples.txt");

/// The visible top-level commands, by task.
pub(crate) const GROUPS: [(&str, &[&str]); 8] = [
    (
        "Get started",
        &["demo", "setup", "config", "doctor", "init", "join"],
    ),
    (
        "Watch the cluster",
        &[
            "status",
            "health",
            "top",
            "events",
            "notify",
            "rebuild",
            "metrics",
            "support-bundle",
        ],
    ),
    (
        "Use volumes",
        &["volume", "share", "pool", "host", "vm", "dedup", "filter"],
    ),
    (
        "Protect data",
        &["snapshot", "backup", "replication", "trash", "scrub", "recover"],
    ),
    ("Maintain servers", &["node", "drive", "cluster", "upgrade"]),
    ("Secure the cluster", &["security", "credential", "token", "key"]),
    ("Run a service", &["agent", "adapter", "csi"]),
    ("Other tools", &["bench", "openapi", "completions"]),
];

/// Returns the definition of the command line, with its complete help.
pub(crate) fn command() -> Command {
    let weft = Cli::command().mut_subcommands(|command| with_examples(command, "weft"));
    let template = format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{}`weft COMMAND --help` describes a command, with \
         examples.\n\nOptions:\n{{options}}{{after-help}}",
        groups_text(&weft)
    );
    weft.help_template(template)
}

fn groups_text(weft: &Command) -> String {
    let mut text = String::new();
    for (task, names) in GROUPS {
        text += &format!("{task}:\n");
        for command in names.iter().filter_map(|name| weft.find_subcommand(name)) {
            text += &format!("  {:16}{}\n", command.get_name(), summary(command));
        }
        text += "\n";
    }
    text
}

/// Returns the first sentence of a command's description.
fn summary(command: &Command) -> String {
    let about = command.get_about().map(ToString::to_string).unwrap_or_default();
    let first = about.split(". ").next().unwrap_or_default();
    first.trim_end_matches('.').to_owned()
}

fn with_examples(command: Command, parent: &str) -> Command {
    let name = format!("{parent} {}", command.get_name());
    let examples = examples(&command, &name);
    let command = command.mut_subcommands(|subcommand| with_examples(subcommand, &name));
    match &examples[..] {
        [] => command,
        [example] => command.after_help(format!("Example:\n  {example}")),
        _ => command.after_help(format!("Examples:\n  {}", examples.join("\n  "))),
    }
}

/// Returns the examples of the command called `name`. A noun gets an example of each of its first subcommands.
pub(crate) fn examples(command: &Command, name: &str) -> Vec<&'static str> {
    const OF_A_NOUN_MAX: usize = 4;
    let next_word = |line: &'static str| {
        let rest = line.strip_prefix(name)?;
        (rest.is_empty() || rest.starts_with(' ')).then(|| rest.split_whitespace().next())
    };
    let mut lines = Vec::from_iter(EXAMPLES.lines().filter(|line| next_word(line).is_some()));
    if command.has_subcommands() {
        lines.dedup_by_key(|line| next_word(line));
        lines.truncate(OF_A_NOUN_MAX);
    }
    lines
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;

    fn visible(command: &Command) -> impl Iterator<Item = &Command> {
        command.get_subcommands().filter(|command| !command.is_hide_set())
    }

    #[test]
    fn each_command_is_in_one_group_with_a_summary_that_fits_a_line() {
        let mut weft = command();
        let mut grouped = Vec::from_iter(GROUPS.iter().flat_map(|(_, names)| names.iter().copied()));
        let mut all = Vec::from_iter(visible(&weft).map(Command::get_name));
        grouped.sort_unstable();
        all.sort_unstable();
        assert_eq!(grouped, all);
        let groups = groups_text(&weft);
        assert_eq!(
            Vec::from_iter(groups.lines().filter(|line| line.len() > 110)),
            [""; 0]
        );
        let help = weft.render_help().to_string();
        assert!(
            help.contains("Use volumes:\n  volume          Manage volumes\n"),
            "{help}"
        );
        assert!(
            help.contains("--cluster") && help.contains("Exit codes:"),
            "{help}"
        );
    }

    #[test]
    fn each_command_has_an_example() {
        let weft = command();
        let mut pending = Vec::from_iter(visible(&weft));
        while let Some(command) = pending.pop() {
            assert!(
                command.get_after_help().is_some(),
                "{} needs a line in examples.txt",
                command.get_name()
            );
            pending.extend(visible(command));
        }
    }

    #[test]
    fn each_example_parses() {
        let errors = EXAMPLES.lines().filter_map(|line| {
            let error = Cli::try_parse_from(line.split(' ')).err()?;
            Some(format!("{line}: {error}"))
        });
        assert_eq!(Vec::from_iter(errors), [""; 0]);
    }
}
