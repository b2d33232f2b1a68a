//! Databases that were dropped: their files go to the backups, and then their logs from the store.
//!
//! In this order, for the log is what a restart finds the files by: without it nobody would ever
//! put away what was left, by a crash or because it could not be moved. Neither before the drop is durable
//! here: a restart would find the database listed, and its copy gone.

use std::time::Duration;

use super::context::context;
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
pub(super) struct Dropped {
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

impl Node {
    /// The database of a log was dropped, or will never be: all that this node has of it goes.
    pub(super) fn drop_log(&mut self, log: LogId) {
        let name = self.shards.name_of(log);
        self.copies.drop_copies(context!(self), &mut self.shards, log);
        self.restores.forget(log);
        self.shards.names.remove(&log);
        let known = self.raft.as_ref().map(|raft| raft.applied()).unwrap_or_default();
        self.shards.dropped.insert(log, Dropped { known, name, files: Putting::Early });
        self.drop_logs();
    }

    fn put_away(&mut self, log: LogId) {
        if let Some(dropped) = self.shards.dropped.get_mut(&log) {
            dropped.files = Putting::Asked;
            let call = CopyCall::Tidy { live: None, receiving: false, name: dropped.name.clone() };
            self.out.push_back(Output::Copy { log, call });
        }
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
        if let Some(dropped) = self.shards.dropped.get_mut(&log) {
            dropped.files = result.map_or(Putting::Again(again), |()| Putting::Done);
            self.drop_logs();
        }
    }

    /// Tries once more what could not be put away.
    pub(super) fn run_dropped(&mut self) {
        let now = self.now;
        let dropped = self.shards.dropped.iter();
        let due = dropped.filter(|(_, d)| matches!(d.files, Putting::Again(at) if at <= now));
        let due: Vec<LogId> = due.map(|(log, _)| *log).collect();
        due.into_iter().for_each(|log| self.put_away(log));
    }

    pub(super) fn next_dropped(&self) -> Option<Time> {
        let again = self.shards.dropped.values().filter_map(|dropped| match dropped.files {
            Putting::Again(at) => Some(at),
            Putting::Early | Putting::Asked | Putting::Done => None,
        });
        again.min()
    }

    /// Puts the files away of which a restart will know that their databases are gone, and drops the
    /// logs whose files are.
    pub(super) fn drop_logs(&mut self) {
        let durable = self.persist.commit;
        let is = |files| move |(_, dropped): &(&LogId, &Dropped)| dropped.files == files;
        let early = self.shards.dropped.iter().filter(is(Putting::Early));
        let (known, early): (Vec<_>, Vec<_>) = early.partition(|(_, d)| d.known <= durable);
        if let (Some(raft), false) = (&mut self.raft, early.is_empty()) {
            // Nothing else may be written for long, and the room is wanted.
            raft.write_commit();
            self.schedule.mark_dirty();
        }
        let known: Vec<LogId> = known.into_iter().map(|(log, _)| *log).collect();
        known.into_iter().for_each(|log| self.put_away(log));
        let done = self.shards.dropped.iter().filter(is(Putting::Done));
        let done: Vec<LogId> = done.map(|(log, _)| *log).collect();
        for log in done {
            self.shards.dropped.remove(&log);
            self.persist.push(StorageOp::DropLog { log }, None);
        }
    }
}
