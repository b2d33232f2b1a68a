//! The line of `quorate status` about continuous backup.

use std::fmt::Write as _;

use quorate_service::api::backup::BackupView;

/// Summarizes all shards in one line.
pub(super) fn summary(backup: &BackupView) -> String {
    let (total, pending) = (backup.shards.len(), backup.pending());
    let mut text = format!("backup: {} of {total} shards", total - pending);
    // A node that has just started has no reports yet, although the backup continues.
    if pending > 0 {
        let _ = write!(text, ", {pending} not yet confirmed");
    }
    if let Some(lag_ms) = backup.lag_ms() {
        let _ = write!(text, ", at most {}.{} s behind", lag_ms / 1000, lag_ms % 1000 / 100);
    }
    if let Some(time) = backup.failing().filter_map(|shard| shard.current_until.as_ref()).min() {
        let _ = write!(text, ". It is complete up to {time}");
    }
    text + "\n"
}
