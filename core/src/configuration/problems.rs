//! Lists every reason why a command would be rejected.

use super::command::ConfigCommand;
use super::databases::{changed_database, make, new_database};
use super::document::Configuration;
use super::moves::preview;
use super::rejection::Rejection;
use super::validation::Judged;

/// Every reason why `command` would be rejected. Unlike applying it, this checks all shards in a
/// database's rules instead of stopping at the first invalid one.
#[must_use]
pub fn problems(document: &Configuration, command: &ConfigCommand) -> Vec<Rejection> {
    let made = match command {
        ConfigCommand::CreateDatabase { name, id, rules } => {
            new_database(document, name, *id, rules)
                .map(|new| make(document, name, new, rules, Judged::Now))
        }
        ConfigCommand::Configure { name, id, rules, drop } => {
            changed_database(document, name, *id, (rules, drop))
                .map(|changed| make(document, name, changed, rules, Judged::Now))
        }
        _ => Ok(Err(Vec::new())),
    };
    match made {
        Ok(Err(problems)) if !problems.is_empty() => problems,
        Err(problem) => vec![problem],
        Ok(_) => preview(document, command).err().into_iter().collect(),
    }
}
