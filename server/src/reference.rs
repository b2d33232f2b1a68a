//! Generates the manual's references of commands, settings and conditions. `tests/loopback.rs` generates that of
//! the metrics, which needs a running node.

use std::fmt::Write as _;

use clap::{Arg, Command, CommandFactory as _};
use quorate_config::DatabaseConfig;
use quorate_node::{Blocked, Cause, ConditionKind};
use quorate_service::api::settings::{SETTINGS, SettingsJson};
use quorate_tests::{check_reference, markdown_table};

use crate::cli::Cli;

/// The heading of the flags that almost every command has. The page lists them once.
const SHARED: &str = "Connection";

/// Keeps Markdown from taking `<` or `*` outside of backticks for markup.
fn prose(text: impl ToString) -> String {
    let text = text.to_string().replace('\n', " ");
    let parts = text.split('`').enumerate().map(|(index, part)| match index % 2 {
        0 => part.replace('<', "&lt;").replace('*', "\\*"),
        _ => part.to_owned(),
    });
    Vec::from_iter(parts).join("`")
}

fn row(arg: &Arg) -> [String; 2] {
    let takes_value = arg.get_action().takes_values();
    let value = arg
        .get_value_names()
        .filter(|names| takes_value && !names.is_empty())
        .map(|names| names[0].to_string());
    let name =
        Vec::from_iter(arg.get_long().map(|long| format!("--{long}")).into_iter().chain(value));
    let mut help = prose(arg.get_help().map(ToString::to_string).unwrap_or_default());
    if takes_value && let [default] = arg.get_default_values() {
        let _ = write!(help, " [default: {}]", default.display());
    }
    let values =
        Vec::from_iter(arg.get_possible_values().iter().map(|it| format!("`{}`", it.get_name())));
    if takes_value && !values.is_empty() {
        let _ = write!(help, " [one of {}]", values.join(", "));
    }
    [format!("`{}`", name.join(" ")), help]
}

/// One table for each heading of the flags that `command` does not share with the others.
fn flags(command: &Command, is_shared: bool) -> String {
    let shown = command.get_arguments().filter(|it| {
        !it.is_hide_set()
            && it.get_id() != "help"
            && (it.get_help_heading() == Some(SHARED)) == is_shared
    });
    let mut groups: Vec<(&str, Vec<&Arg>)> = Vec::new();
    for arg in shown {
        let heading = arg.get_help_heading().unwrap_or("Argument");
        match groups.iter_mut().find(|(known, _)| *known == heading) {
            Some((_, args)) => args.push(arg),
            None => groups.push((heading, vec![arg])),
        }
    }
    let table = |(heading, args): (&str, Vec<&Arg>)| {
        markdown_table([heading, "Meaning"], args.into_iter().map(row)) + "\n"
    };
    groups.into_iter().map(table).collect()
}

fn describe(command: &Command, path: &str, text: &mut String) {
    for command in
        command.get_subcommands().filter(|it| it.get_name() != "help" && !it.is_hide_set())
    {
        let path = format!("{path} {}", command.get_name());
        if command.has_subcommands() {
            describe(command, &path, text);
        } else {
            let about = prose(command.get_about().expect("every command has a description"));
            let _ = write!(text, "## {path}\n\n{about}.\n\n{}", flags(command, false));
        }
    }
}

#[test]
fn commands_are_those_of_the_parser() {
    let mut cli = Cli::command();
    cli.build();
    let mut text = flags(cli.find_subcommand("status").unwrap(), true);
    describe(&cli, "quorate", &mut text);
    check_reference("commands.md", &text);
}

#[test]
fn settings_are_those_of_the_api() {
    let defaults = SettingsJson::of(&DatabaseConfig::default().rules());
    let rows = SETTINGS.iter().map(|it| {
        [
            format!("`{}`", it.key),
            format!("`{}`", defaults.get(it.key).unwrap()),
            it.meaning.to_owned(),
        ]
    });
    check_reference("configuration.md", &markdown_table(["Key", "Default", "Meaning"], rows));
}

#[test]
fn conditions_are_those_of_the_node() {
    let operation = |what: &Blocked| match what {
        Blocked::Inserts => "inserts",
        Blocked::Writes => "writes",
        Blocked::LinearizableReads => "linearizable reads",
        Blocked::Reads => "reads",
        Blocked::Readiness => "readiness",
    };
    let rows = Cause::KINDS.iter().zip(Cause::MEANINGS).map(|(kind, meaning)| {
        let ConditionKind { code, title, severity, blocks, .. } = kind;
        let blocks = Vec::from_iter(blocks.iter().map(operation)).join(", ");
        [
            format!("`{code}`"),
            format!("`{title}`"),
            severity.to_string(),
            blocks,
            (*meaning).to_owned(),
        ]
    });
    check_reference(
        "conditions.md",
        &markdown_table(["Code", "Title", "Severity", "Blocks", "Meaning"], rows),
    );
}
