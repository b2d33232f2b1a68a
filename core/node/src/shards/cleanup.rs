//! Cleans up dropped shards: archives their files, then deletes their logs from storage.
//!
//! The order matters because a restart finds the files through the log. Without the log, files left
//! by a crash or a failed move would never be archived. Both steps wait until the drop is durable
//! on this node; otherwise a restart would find the shard listed and its copy missing.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::context::Context;
use crate::engine::Fault;
use crate::ids::{Index, LogId};

use crate::Output;
use crate::storage::StorageOp;
use crate::time::Time;
use crate::transfer::CopyCall;

/// The delay before retrying a failed archive. It is long because the cause, such as a full disk,
/// usually needs an operator, and each attempt across file systems copies the files.
pub(super) const ARCHIVE_BACKOFF: Duration = Duration::from_secs(10);

/// A dropped shard whose files or log still exist.
#[derive(Debug)]
struct DroppedShard {
    /// The configuration log index at which this node saw the drop. Cleanup waits until that index
    /// is durably committed, because a restart would otherwise initialize the log again.
    drop_index: Index,
    /// The database and shard names, used to name the archive.
    name: (String, String),
    files: ArchiveState,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ArchiveState {
    AwaitingDurableDrop,
    InFlight,
    RetryAt(Time),
    Done,
}

/// The logs of dropped databases whose files or entries are still on this node.
#[derive(Default, Debug)]
pub(crate) struct DroppedLogs {
    logs: BTreeMap<LogId, DroppedShard>,
}

impl DroppedLogs {
    pub(super) fn insert(&mut self, log: LogId, drop_index: Index, name: (String, String)) {
        let files = ArchiveState::AwaitingDurableDrop;
        self.logs.insert(log, DroppedShard { drop_index, name, files });
    }

    /// Records the result of archiving the files of `log`.
    pub(super) fn on_archived(&mut self, log: LogId, result: Result<(), Fault>, retry: Time) {
        if let Some(dropped) = self.logs.get_mut(&log) {
            dropped.files = result.map_or(ArchiveState::RetryAt(retry), |()| ArchiveState::Done);
        }
    }

    pub(crate) fn next_archive_retry(&self) -> Option<Time> {
        let retries = self.logs.values().filter_map(|dropped| match dropped.files {
            ArchiveState::RetryAt(at) => Some(at),
            ArchiveState::AwaitingDurableDrop | ArchiveState::InFlight | ArchiveState::Done => None,
        });
        retries.min()
    }

    /// Starts the next step of each drop that the `durable` commit index covers.
    pub(crate) fn advance_drops(&mut self, cx: &mut Context, durable: Index) {
        for (&log, DroppedShard { drop_index, name, files }) in &mut self.logs {
            if *files == ArchiveState::AwaitingDurableDrop && *drop_index <= durable
                || matches!(*files, ArchiveState::RetryAt(at) if at <= cx.now)
            {
                *files = ArchiveState::InFlight;
                // An archive of a failed import would displace those of an earlier database of its
                // name. Test: `abandoned_load_leaves_no_database_and_no_archive`.
                if cx.cluster_config.is_some_and(|config| config.loads.is_discarded(log)) {
                    cx.out.push_back(Output::Copy { log, call: CopyCall::Discard });
                }
                let call = CopyCall::Cleanup { live: None, receiving: false, name: name.clone() };
                cx.out.push_back(Output::Copy { log, call });
            }
        }
        for (log, _) in self.logs.extract_if(.., |_, dropped| dropped.files == ArchiveState::Done) {
            cx.persist.write(StorageOp::DropLog { log });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::Fixture;

    #[test]
    fn files_are_archived_after_the_drop_is_durable_and_before_the_log_is_deleted() {
        let (mut node, log) = (Fixture::new(), LogId(1));
        let mut dropped = DroppedLogs::default();
        dropped.insert(log, Index(5), Default::default());
        dropped.advance_drops(&mut node.context(), Index(4));
        assert!(node.outputs().is_empty());

        dropped.advance_drops(&mut node.context(), Index(5));
        let outputs = node.outputs();
        assert!(matches!(outputs[..], [Output::Copy { call: CopyCall::Cleanup { .. }, .. }]));
        assert!(node.context().persist.is_empty());

        dropped.on_archived(log, Ok(()), Time::ZERO);
        dropped.advance_drops(&mut node.context(), Index(5));
        assert!(!node.context().persist.is_empty());
    }
}
