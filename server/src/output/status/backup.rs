//! The lines of `quorate status` about continuous backup.

use std::fmt::Write as _;

use quorate_core::engine::Fault;

use crate::api::backup::BackupView;
use crate::output::terminal::printable;

/// Summarizes all shards in one line.
pub(super) fn summary(backup: &BackupView) -> String {
    let (total, pending) = (backup.shards.len(), backup.pending());
    let mut text = format!("backup: {} of {total} shards", total - pending);
    if let Some(lag_ms) = backup.lag_ms() {
        let _ = write!(text, ", at most {}.{} s behind", lag_ms / 1000, lag_ms % 1000 / 100);
    }
    text + "\n"
}

pub(super) fn problems(backup: &BackupView) -> Vec<String> {
    let mut problems = Vec::new();
    if let Some(first) = backup.failing().next() {
        let others = match backup.failing().count() - 1 {
            0 => String::new(),
            count => format!(" and {count} more"),
        };
        let until = first.current_until.as_ref();
        let until = until.map(|time| format!(" It is complete up to {time}."));
        let error = first.error.as_deref().unwrap_or_default();
        let advice = match error.starts_with(&Fault::Corrupt(String::new()).to_string()) {
            true => "If no other server has an intact copy, run `quorate restore`.",
            false => "Writes continue, and the owner keeps trying.",
        };
        problems.push(format!(
            "BACKUP FAILING for {}/{}{others}: {}.{} {advice}",
            first.database,
            first.shard,
            printable(error),
            until.unwrap_or_default()
        ));
    }
    if !backup.enabled {
        problems.push(
            "BACKUP OFF on this node: other servers back up continuously, but shards are not \
             backed up while this one owns them. Start it with the same --backup-to."
                .to_owned(),
        );
    }
    problems
}
