//! The arguments and variables that several commands share.

mod target;
mod variables;

pub(crate) use self::target::{SERVICE_SETTINGS, Target, default_data_dir};
pub(crate) use self::variables::check_variables;
use crate::exit::Failure;

/// Parses `DB` or `DB/SHARD`.
///
/// # Errors
/// [`Failure::Usage`] if a name is empty or has invalid characters.
pub(crate) fn parse_database_name(name: &str) -> Result<(&str, Option<&str>), Failure> {
    let (database, shard) =
        name.split_once('/').map_or((name, None), |(db, shard)| (db, Some(shard)));
    let is_valid = |text: &str| {
        let is_valid = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
        !text.is_empty() && text.chars().all(is_valid)
    };
    if is_valid(database) && shard.is_none_or(is_valid) {
        return Ok((database, shard));
    }
    Err(Failure::Usage(format!(
        "invalid database name '{name}': expected DB or DB/SHARD, using letters, digits, '-' and \
         '_'"
    )))
}
