//! Deletes the copies that have moved to other servers, or that leave no room for their replacement.
//!
//! A copy that has lost its placement may still vote, and may never receive the entry that excludes
//! it. The node therefore asks the shard's leader. Once the leader has excluded the copy and can do
//! without its data, the node closes the replica and deletes the files.
//!
//! The log stays, compacted to its last position. If the shard returns, the replica must still know its
//! term, its vote and how far it had acknowledged. Otherwise it could give a quorum to another former
//! voter that has missed the move. A copy that is deleted to make room returns at once, without a file.

use std::collections::BTreeMap;

use quorate_cluster::AfterPersist;
use quorate_cluster::Cluster;

use crate::configuration::{CopyStatus, ShardRef};
use crate::context::{Context, View};
use crate::host::ShardHost;
use crate::ids::{Generation, Index, LogId, NodeId, Term};
use crate::marks::sometimes;
use crate::storage::RecoveredLog;
use crate::time::Time;
use crate::transfer::{CopyCall, CopyMessage};
use crate::{Event, Output, State};

/// The logs whose copies this node has given up, and its requests to give up others.
#[derive(Default, Debug)]
pub(crate) struct Releases {
    /// The stored state of each log, and whether it is durable.
    logs: BTreeMap<LogId, (RecoveredLog, bool)>,
    asked: BTreeMap<LogId, Time>,
}

impl Releases {
    /// Takes over a log that was released before this start, when its files may have been left behind.
    pub(super) fn add_recovered(&mut self, cx: &mut Context, log: LogId, stored: RecoveredLog) {
        self.logs.insert(log, (stored, true));
        cx.out.push_back(Output::Copy { log, call: CopyCall::Discard });
    }

    pub(super) fn contains(&self, log: LogId) -> bool {
        self.logs.contains_key(&log)
    }

    /// Takes a log back into use, unless its release is still being written.
    pub(super) fn take(&mut self, log: LogId) -> Option<RecoveredLog> {
        self.logs.get(&log).filter(|(_, is_durable)| *is_durable)?;
        sometimes!(ReleasedCopyReturns);
        self.logs.remove(&log).map(|(stored, _)| stored)
    }

    /// Forgets the logs that match `filter`, and returns them.
    pub(super) fn forget(&mut self, filter: impl Fn(&LogId) -> bool) -> Vec<LogId> {
        self.logs.extract_if(.., |log, _| filter(log)).map(|(log, _)| log).collect()
    }

    /// Deletes the files if the write that has become durable is the release of `log`. Returns whether
    /// it is.
    pub(super) fn on_durable(&mut self, cx: &mut Context, log: LogId) -> bool {
        let Some((_, is_durable)) = self.logs.get_mut(&log) else { return false };
        *is_durable = true;
        cx.out.push_back(Output::Copy { log, call: CopyCall::Discard });
        true
    }

    /// Asks about each awake copy that has lost its placement.
    pub(crate) fn ask(&mut self, cx: &mut Context) {
        let (now, retry) = (cx.now, cx.options.timings.retry);
        self.asked.retain(|_, at| now.since(*at) < retry);
        let Some(config) = cx.cluster_config.cloned() else { return };
        for shard in cx.shards.awake_logs().into_iter().filter_map(|log| config.shard_of(log)) {
            let log = shard.shard.log;
            if has_moved_away(cx, shard) && !self.asked.contains_key(&log) {
                self.asked.insert(log, now);
                for (master, _) in shard.masters() {
                    cx.send_copy_message(log, master, CopyMessage::AskRelease);
                }
            }
        }
    }
}

/// Whether `shard` is not placed on this node. A removed server leaves its data directory as it is.
pub(super) fn has_moved_away(cx: &View, shard: ShardRef<'_>) -> bool {
    cx.state == State::Member
        && cx.is_server(cx.id())
        && !shard.shard.copies.contains_key(&cx.id())
        && shard.shard.bootstrap.as_ref().is_none_or(|bootstrap| bootstrap.led)
}

impl ShardHost {
    /// Answers [`CopyMessage::AskRelease`] if this node leads the shard, which needs `peer` no longer.
    pub(crate) fn on_release_asked(&mut self, cluster: &mut Cluster, log: LogId, peer: NodeId) {
        let cx = &mut self.common.context(cluster);
        let Some((shard, local)) = cx.listed_shard(log).zip(cx.shards.shard(log)) else { return };
        let raft = local.log();
        let is_online = |node: &NodeId| shard.shard.copies.get(node) == Some(&CopyStatus::Online);
        let voters = raft.membership().voters();
        let is_excluded =
            !raft.membership().contains(peer) && raft.membership_index() <= raft.commit();
        let is_safe = voters.iter().filter(|node| is_online(node)).count() * 2 > voters.len()
            && local.is_open()
            && local.blocked_reason().is_none()
            && !self.copies.is_disputed(cx.shards, shard);
        if raft.is_established_leader() && is_excluded && is_safe {
            let message = CopyMessage::Release { term: raft.term(), last: raft.last_index() };
            cx.send_copy_message(log, peer, message);
        }
    }

    /// Gives up the local copy, on the word of a leader whose log ends at `leader_end`.
    pub(crate) fn on_released(
        &mut self,
        cluster: &mut Cluster,
        log: LogId,
        leader_end: (Term, Index),
    ) {
        let cx = &self.common.view(cluster);
        let Some((shard, local)) = cx.listed_shard(log).zip(self.common.shards.shard(log)) else {
            return;
        };
        let raft = local.log();
        let end = (raft.term_at(raft.last_index()).unwrap_or_default(), raft.last_index());
        // The shard may have returned since, in a configuration that this node has yet to apply.
        let is_current = end <= leader_end && raft.membership().version <= shard.config.version;
        if is_current && has_moved_away(cx, shard) {
            self.release_copy(cluster, log);
        }
    }

    /// Closes the local replica, and deletes its copy once that is recorded. Does nothing while the
    /// copy is in use.
    pub(crate) fn release_copy(&mut self, cluster: &mut Cluster, log: LogId) {
        let cx = &self.common.view(cluster);
        let Some((shard, local)) = cx.listed_shard(log).zip(self.common.shards.shard(log)) else {
            return;
        };
        if local.is_in_use() || self.copies.exports.is_donor_for(log) {
            return;
        }
        sometimes!(CopyReleased);
        let generation = local.generation().unwrap_or(Generation(1));
        let is_replaced = shard.shard.copies.contains_key(&cx.id());
        let (database, shard) = (shard.database_name.to_owned(), shard.name.to_owned());
        self.copies.withdraw(&mut self.common.context(cluster), log);
        let (stored, mut ops) = self.close_shard(cluster, log).into_log().release(generation);
        let cx = &mut self.common.context(cluster);
        let last = ops.pop().expect("a release is always recorded");
        ops.into_iter().for_each(|op| cx.persist.write(op));
        cx.persist.push(last, Some(AfterPersist::ShardLogInitialized(log)));
        self.releases.logs.insert(log, (stored, false));
        cx.emit(Event::CopyReleased { database, shard, is_replaced });
    }
}
