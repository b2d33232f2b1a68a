//! Databases that were dropped: their files go to the backups, and then their logs from the store.
//!
//! In this order, for the log is what a restart finds the files by: without it nobody would ever
//! put away what was left, by a crash or because it could not be moved. Neither before the drop is durable
//! here: a restart would find the database listed, and its copy gone.

use std::collections::BTreeMap;
use std::time::Duration;

use super::context::{Context, context};
use super::persist::Persist;
use super::{Node, Output};
use crate::copies::CopyCall;
use crate::engine::Fault;
use crate::ids::{Generation, Index, LogId};
use crate::storage::StorageOp;
use crate::time::Time;

/// Files that could not be put away are tried again after so long: what stands in the way, as a
/// full disk, mostly waits for an operator, and on another disk they are copied each time.
const PUT_AWAY_AGAIN: Duration = Duration::from_secs(10);

/// A log whose database was dropped.
#[derive(Debug)]
struct Dropped {
    /// The entry of the configuration log by which that is known here. All goes when a restart is sure
    /// to know of it: else it would begin the log anew.
    known: Index,
    /// Its database and name, for the backup.
    name: (String, String),
    files: Putting,
}

/// What has become of files that are to be put away.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Putting {
    /// The drop is not durable yet.
    Early,
    Asked,
    /// It has failed, and is tried again then.
    Again(Time),
    Done,
}

/// The logs of dropped databases whose files or entries are still on this node.
#[derive(Default, Debug)]
pub(super) struct DroppedLogs {
    logs: BTreeMap<LogId, Dropped>,
}

impl DroppedLogs {
    fn insert(&mut self, log: LogId, known: Index, name: (String, String)) {
        self.logs.insert(log, Dropped { known, name, files: Putting::Early });
    }

    /// Records the result of archiving the files of `log`. Returns whether the log is known.
    fn on_archived(&mut self, log: LogId, result: Result<(), Fault>, retry: Time) -> bool {
        let Some(dropped) = self.logs.get_mut(&log) else { return false };
        dropped.files = result.map_or(Putting::Again(retry), |()| Putting::Done);
        true
    }

    fn put_away(&mut self, cx: &mut Context<'_>, log: LogId) {
        if let Some(dropped) = self.logs.get_mut(&log) {
            dropped.files = Putting::Asked;
            let call = CopyCall::Tidy { live: None, receiving: false, name: dropped.name.clone() };
            cx.out.push_back(Output::Copy { log, call });
        }
    }

    /// Tries once more what could not be put away.
    pub(super) fn run_dropped(&mut self, cx: &mut Context<'_>) {
        let now = cx.now;
        let dropped = self.logs.iter();
        let due = dropped.filter(|(_, d)| matches!(d.files, Putting::Again(at) if at <= now));
        let due: Vec<LogId> = due.map(|(log, _)| *log).collect();
        due.into_iter().for_each(|log| self.put_away(cx, log));
    }

    pub(super) fn next_dropped(&self) -> Option<Time> {
        let again = self.logs.values().filter_map(|dropped| match dropped.files {
            Putting::Again(at) => Some(at),
            Putting::Early | Putting::Asked | Putting::Done => None,
        });
        again.min()
    }

    /// Starts the next step of each drop. Returns whether any waits for a durable commit index.
    fn advance_drops(&mut self, cx: &mut Context<'_>, persist: &mut Persist) -> bool {
        let durable = persist.commit;
        let is = |files| move |(_, dropped): &(&LogId, &Dropped)| dropped.files == files;
        let early = self.logs.iter().filter(is(Putting::Early));
        let (known, early): (Vec<_>, Vec<_>) = early.partition(|(_, d)| d.known <= durable);
        let waiting = !early.is_empty();
        let known: Vec<LogId> = known.into_iter().map(|(log, _)| *log).collect();
        known.into_iter().for_each(|log| self.put_away(cx, log));
        let done = self.logs.iter().filter(is(Putting::Done));
        let done: Vec<LogId> = done.map(|(log, _)| *log).collect();
        for log in done {
            self.logs.remove(&log);
            persist.push(StorageOp::DropLog { log }, None);
        }
        waiting
    }
}

impl Node {
    /// The database of a log was dropped, or will never be: all that this node has of it goes.
    pub(super) fn drop_log(&mut self, log: LogId) {
        let name = self.shards.name_of(log);
        self.copies.drop_copies(context!(self), &mut self.shards, log);
        self.restores.forget(log);
        self.shards.names.remove(&log);
        let known = self.raft.as_ref().map(|raft| raft.applied()).unwrap_or_default();
        self.shards.dropped.insert(log, known, name);
        self.drop_logs();
    }

    /// The files have been put away beside the live copy, or all of them; or they cannot be.
    pub(super) fn on_tidied(
        &mut self,
        log: LogId,
        live: Option<Generation>,
        result: Result<(), Fault>,
    ) {
        let again = self.now + PUT_AWAY_AGAIN;
        if let Some(live) = live {
            if result.is_err() {
                self.copies.receiver.tidy_again(log, live, again);
            }
            return;
        }
        if self.shards.dropped.on_archived(log, result, again) {
            self.drop_logs();
        }
    }

    /// Puts the files away of which a restart will know that their databases are gone, and drops the
    /// logs whose files are.
    pub(super) fn drop_logs(&mut self) {
        if self.shards.dropped.advance_drops(context!(self), &mut self.persist)
            && let Some(raft) = &mut self.raft
        {
            // Nothing else may be written for long, and the room is wanted.
            raft.write_commit();
            self.schedule.mark_dirty();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::tests::fixture::Fixture;

    #[test]
    fn files_are_archived_after_the_drop_is_durable_and_before_the_log_is_deleted() {
        let (mut node, mut persist, log) = (Fixture::new(), Persist::default(), LogId(1));
        let mut dropped = DroppedLogs::default();
        dropped.insert(log, Index(5), Default::default());
        assert!(dropped.advance_drops(&mut node.context(), &mut persist));
        assert!(node.outputs().is_empty());

        persist.commit = Index(5);
        assert!(!dropped.advance_drops(&mut node.context(), &mut persist));
        assert!(matches!(node.outputs()[..], [Output::Copy { call: CopyCall::Tidy { .. }, .. }]));
        assert!(persist.is_empty());

        assert!(dropped.on_archived(log, Ok(()), Time::ZERO));
        dropped.advance_drops(&mut node.context(), &mut persist);
        assert!(!persist.is_empty());
    }
}
