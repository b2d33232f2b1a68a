//! Finds `QUORATE_*` variables that no command reads. A misspelled flag is an error, and a misspelled
//! variable must not leave a server without its backup or its quorum either.

use std::collections::BTreeSet;

use quorate_client::pointer_file::{MAP_VARIABLE, URL_VARIABLE};
use tracing::warn;

use crate::exit::Failure;

const PREFIX: &str = "QUORATE_";
/// The variables that are not read by clap.
const OTHERS: [&str; 4] = ["QUORATE_URL", "QUORATE_PASSWORD", MAP_VARIABLE, URL_VARIABLE];
/// A shorter name is one edit away from too many others.
const MISSPELLED_LETTERS_MIN: usize = 4;

/// Checks the environment of a long-running `subcommand`. Other programs may use the prefix too, so a
/// variable that resembles none of its own is only logged.
///
/// # Errors
/// [`Failure::Usage`] if an unknown variable resembles one of `subcommand`.
pub(crate) fn check_variables(cli: &clap::Command, subcommand: &str) -> Result<(), Failure> {
    let all = std::env::vars_os().filter_map(|(name, value)| {
        Some((name.into_string().ok()?, value.to_string_lossy().into_owned()))
    });
    check(cli, subcommand, all)
}

fn check(
    cli: &clap::Command,
    subcommand: &str,
    all: impl Iterator<Item = (String, String)>,
) -> Result<(), Failure> {
    let own = cli.find_subcommand(subcommand).map(variables_of).unwrap_or_default();
    let known = variables_of(cli);
    for (name, value) in all {
        let Some(given) = name.strip_prefix(PREFIX) else { continue };
        if name == "QUORATE_PASSWORD" && subcommand == "start" {
            warn!(
                "QUORATE_PASSWORD is not the cluster password; use QUORATE_PASSWORD_FILE for that"
            );
        }
        if known.contains(&name) || OTHERS.contains(&&*name) || is_service_link(&name, &value) {
            continue;
        }
        let candidates = own.iter().filter_map(|it| it.strip_prefix(PREFIX));
        let similar = candidates.filter(|candidate| resembles(given, candidate));
        match similar.min_by_key(|candidate| strsim::osa_distance(given, candidate)) {
            Some(meant) => {
                return Err(Failure::Usage(format!(
                    "unknown variable {name}; did you mean {PREFIX}{meant}? Nothing was started; \
                     correct or unset it"
                )));
            }
            None => warn!(variable = name, "unknown variable has no effect"),
        }
    }
    Ok(())
}

fn variables_of(command: &clap::Command) -> BTreeSet<String> {
    let own = command.get_arguments().filter_map(|arg| Some(arg.get_env()?.to_str()?.to_owned()));
    own.chain(command.get_subcommands().flat_map(variables_of)).collect()
}

/// Whether Kubernetes has set the variable for a Service whose name starts with `quorate`.
fn is_service_link(name: &str, value: &str) -> bool {
    let marks = ["_SERVICE_", "_TCP", "_UDP"];
    marks.iter().any(|mark| name.contains(mark))
        || value.contains("p://") && name.ends_with("_PORT")
}

/// Whether two names have the same first word, or differ by one edit apart from their underscores.
fn resembles(given: &str, known: &str) -> bool {
    let letters = |name: &str| name.replace('_', "").to_ascii_uppercase();
    given.split('_').next() == known.split('_').next()
        || given.len() >= MISSPELLED_LETTERS_MIN
            && strsim::osa_distance(&letters(given), &letters(known)) <= 1
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::cli::Cli;

    fn check_one(name: &str, value: &str) -> Result<(), Failure> {
        check(&Cli::command(), "start", [(format!("{PREFIX}{name}"), value.to_owned())].into_iter())
    }

    #[test]
    fn misspelled_variable_is_refused_and_a_foreign_one_is_not() {
        for (given, meant) in [
            ("EXPECTS", "EXPECT"),
            ("BACKUP_URL", "BACKUP_TO"),
            ("TLS_CRT", "TLS_CERT"),
            ("PASSWORDFILE", "PASSWORD_FILE"),
        ] {
            let message = check_one(given, "1").unwrap_err().to_string();
            assert!(message.contains(&format!("did you mean {PREFIX}{meant}?")), "{message}");
        }
        for name in ["EXPECT", "TLS_CA", "URL", "IMAGE", "BIN", "CLIENT_SERVICE_HOST"] {
            check_one(name, "1").expect(name);
        }
        check_one("CLIENT_PORT", "tcp://10.0.0.1:2424").unwrap();
    }
}
