//! Lists every reason why a command would be rejected.

use super::{ConfigCommand, Configuration, HostRules, Rejection, apply};
use crate::catalog::changes::{build_database, changed_database, new_database};
use crate::catalog::validation::Validation;

/// Every reason why `command` would be rejected. Unlike applying it, this checks all shards in a
/// database's rules instead of stopping at the first invalid one.
#[must_use]
pub fn problems(
    config: &Configuration,
    command: &ConfigCommand,
    host: &dyn HostRules,
) -> Vec<Rejection> {
    let built = match command {
        ConfigCommand::CreateDatabase { name, id, rules } => new_database(config, name, *id, rules)
            .map(|new| build_database(config, name, new, rules, Validation::Strict)),
        ConfigCommand::Configure { name, id, rules, drop, .. } => {
            changed_database(config, name, *id, (rules, drop))
                .map(|changed| build_database(config, name, changed, rules, Validation::Strict))
        }
        _ => Ok(Err(Vec::new())),
    };
    match built {
        Ok(Err(problems)) if !problems.is_empty() => problems,
        Err(problem) => vec![problem],
        Ok(_) => apply(&mut Some(config.clone()), command, host).err().into_iter().collect(),
    }
}
