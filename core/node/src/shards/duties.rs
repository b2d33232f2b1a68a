//! The configuration changes that a shard's leader requests: which voters have initialized the log,
//! which copies change their status, and whether a move has ended.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::registry::ShardRegistry;
use crate::configuration::{ConfigCommand, CopyStatus, CopyUpdate, ServerStatus, ShardRef};
use crate::context::{Context, View};
use crate::ids::{ConfigVersion, Index, LogId, NodeId};
use crate::raft::Raft;
use crate::sync::Copies;
use crate::time::Time;
use crate::transfer::CopyState;

/// For how many retry intervals a leader remembers a request, so that copies take turns.
const REQUEST_HISTORY_RETRIES: u32 = 64;

/// The most updates in one [`ConfigCommand::SetCopies`].
const UPDATES_MAX: usize = 4096;
/// An update waits this long for each shard that may have another, so that they share an entry.
const DELAY_PER_SHARD: Duration = Duration::from_millis(2);
const DELAY_MAX: Duration = Duration::from_secs(10);

/// The request for a new status of one of a shard's copies.
#[derive(Clone, Copy, Debug)]
struct CopyRequest {
    /// The shard's revision on which it is based.
    revised: ConfigVersion,
    /// `None` while it waits for others.
    sent: Option<Time>,
}

/// Identifies a shard leader's request: a change to one server's copy, or (`None`) a report about
/// the log.
type LeaderRequestKey = (LogId, Option<NodeId>);

/// Chooses the changes to request, and remembers recent requests to limit their rate.
#[derive(Default, Debug)]
pub(crate) struct ShardDuties {
    /// When each leader request was last sent.
    last_requested: BTreeMap<LeaderRequestKey, Time>,
    /// The recent request of each shard.
    copy_requests: BTreeMap<LogId, CopyRequest>,
    /// The updates of those that have not been sent, and since when there have been any.
    unsent: (BTreeMap<LogId, CopyUpdate>, Time),
}

impl ShardDuties {
    /// Forgets old requests, so that they can be made again.
    pub(crate) fn expire(&mut self, cx: &mut Context) {
        let (now, retry) = (cx.now, cx.options.timings.retry);
        self.last_requested.retain(|_, at| now.since(*at) < retry * REQUEST_HISTORY_RETRIES);
        let is_old =
            |_: &LogId, it: &mut CopyRequest| it.sent.is_some_and(|at| now.since(at) >= retry);
        for (log, request) in self.copy_requests.extract_if(.., is_old) {
            let shard = cx.view.latest_config().and_then(|config| config.shard_of(log));
            if shard.is_some_and(|shard| shard.shard.revised == request.revised) {
                cx.shards.wake_soon(log);
            }
        }
    }

    /// The next command with new statuses of copies, if one is due.
    pub(crate) fn take_copy_updates(&mut self, cx: &mut Context) -> Option<ConfigCommand> {
        let (unsent, since) = &mut self.unsent;
        let shards = u32::try_from(cx.shards.backlog()).unwrap_or(u32::MAX);
        // The next run of the leaders' tasks may be a heartbeat interval away.
        let delay =
            DELAY_MAX.min(DELAY_PER_SHARD * shards).saturating_sub(cx.options.timings.heartbeat);
        if unsent.is_empty() || unsent.len() < UPDATES_MAX && cx.now.since(*since) < delay {
            return None;
        }
        let updates =
            std::iter::from_fn(|| unsent.pop_first()).take(UPDATES_MAX).map(|(log, update)| {
                self.copy_requests.entry(log).and_modify(|request| request.sent = Some(cx.now));
                update
            });
        Some(ConfigCommand::SetCopies(updates.collect()))
    }

    /// Whether a request for the current revision of the shard is in flight.
    fn awaits_update(&self, shard: ShardRef<'_>) -> bool {
        self.copy_requests.get(&shard.shard.log).is_some_and(|it| it.revised == shard.shard.revised)
    }

    /// Whether this node has recently reported on the log.
    pub(crate) fn has_reported(&self, log: LogId) -> bool {
        self.last_requested.contains_key(&(log, None))
    }

    /// Reports that the log has started, and which initial voters need not initialize it any more.
    pub(crate) fn report_log_initialized(
        &mut self,
        cx: &mut Context,
        shard: ShardRef<'_>,
    ) -> Option<ConfigCommand> {
        let (log, me) = (shard.shard.log, cx.id());
        let bootstrap = shard.shard.bootstrap.as_ref()?;
        let local = cx.shards.shard(log)?;
        // An imported shard exists only here. Its server cannot be removed while it is a pending
        // voter, nor once its copy is online. Wait for the latter, so that the protection has no
        // gap.
        let not_online = |status: &CopyStatus| {
            matches!(status, CopyStatus::NotAvailable | CopyStatus::Synchronizing)
        };
        if bootstrap.origin.is_some() && shard.shard.copies.get(&me).is_some_and(not_online) {
            return None;
        }
        let nodes = settled_voters(shard, local.log());
        if nodes.is_empty() {
            return None;
        }
        self.is_due(cx, (log, None)).then_some(ConfigCommand::LogInitialized { log, nodes })
    }

    /// Whether to report now that the shard's move has ended.
    pub(crate) fn reports_move(&mut self, cx: &mut Context, shard: ShardRef<'_>) -> bool {
        has_move_ended(cx.shards, shard) && self.is_due(cx, (shard.shard.log, None))
    }

    /// Requests status changes for the shard's copies. A copy comes online once it holds every
    /// committed entry.
    pub(crate) fn update_copy_statuses(
        &mut self,
        cx: &mut Context,
        copies: &mut Copies,
        shard: ShardRef<'_>,
    ) {
        let (now, log) = (cx.now, shard.shard.log);
        let mut wanted = Vec::new();
        for (node, status) in &shard.shard.copies {
            let online = shard.config.servers.get(node);
            let online = online.is_some_and(|s| s.status == ServerStatus::Online);
            let Some(local) = cx.shards.shard(log) else { return };
            let caught_up = local.log().is_caught_up(now, *node);
            let has_committed = local.log().has_all_committed(now, *node);
            let (copy, committed) = ((log, *node), (local.log().term(), local.log().commit()));
            let report = copies.report_of(cx, cx.shards, log, *node);
            let downgrade =
                report.as_ref().and_then(|report| downgraded_status(&report.state, *status));
            let rounds_max = cx.node_config.node_limits.catch_up_rounds_max;
            let finished = caught_up
                && copies.rounds.has_finished(cx.now, copy, committed, report, rounds_max);
            copies.rounds.start(cx.now, copy, committed, *status);
            if let Some(downgrade) = downgrade {
                wanted.push((*node, downgrade));
                continue;
            }
            let eligible = online
                && finished
                && status.may_become(CopyStatus::Online)
                && *status != CopyStatus::Backup;
            if eligible && has_committed {
                wanted.push((*node, CopyStatus::Online));
                if local.are_writes_paused(now)
                    && let Some(local) = cx.shards.touch(log)
                {
                    local.resume_writes(now);
                }
            } else if eligible && is_worth_a_pause(shard, *node) {
                pause_writes_for_copy(cx, log);
            }
        }
        // Each change invalidates the requests that are based on the previous revision, so a shard makes
        // one at a time, and its copies take turns.
        if self.awaits_update(shard) {
            return;
        }
        let requested_at = |node: NodeId| self.last_requested.get(&(log, Some(node)));
        let next = wanted.iter().copied().min_by_key(|(node, _)| requested_at(*node));
        let Some((node, status)) = next else { return };
        self.copy_requests.insert(log, CopyRequest { revised: shard.shard.revised, sent: None });
        self.last_requested.insert((log, Some(node)), now);
        let (unsent, since) = &mut self.unsent;
        if unsent.is_empty() {
            *since = now;
        }
        unsent
            .insert(log, CopyUpdate { log, node, status, observed_version: shard.config.version });
    }

    /// Whether a request may be made now. If so, it counts as made.
    fn is_due(&mut self, cx: &View, key: LeaderRequestKey) -> bool {
        let (now, retry) = (cx.now, cx.options.timings.retry);
        let is_due = self.last_requested.get(&key).is_none_or(|at| now.since(*at) >= retry);
        if is_due {
            self.last_requested.insert(key, now);
        }
        is_due
    }

    /// Whether the shard's leader has a change to request, or is tracking a copy that catches up.
    pub(super) fn has_requests(
        &self,
        cx: &View,
        shards: &ShardRegistry,
        copies: &Copies,
        shard: ShardRef<'_>,
    ) -> bool {
        let log = shard.shard.log;
        let Some(raft) = shards.shard(log).map(|local| local.log()) else { return false };
        !settled_voters(shard, raft).is_empty()
            || has_move_ended(shards, shard)
            || !self.awaits_update(shard)
                && shard.shard.copies.iter().any(|(node, status)| {
                    let report = copies.report_of(cx, shards, log, *node);
                    report.is_some_and(|report| downgraded_status(&report.state, *status).is_some())
                        || matches!(status, CopyStatus::NotAvailable | CopyStatus::Synchronizing)
                            && raft.is_active(cx.now, *node)
                })
    }
}

/// The pending initial voters that hold the log, or that its leader `raft` has excluded.
fn settled_voters(shard: ShardRef<'_>, raft: &Raft) -> BTreeSet<NodeId> {
    let pending = shard.shard.bootstrap.iter().flat_map(|bootstrap| &bootstrap.pending_voters);
    let is_settled = |node: &NodeId| {
        *node == raft.node()
            || raft.matched(*node) > Some(Index::ZERO)
            || !raft.membership().is_voter(*node) && raft.membership_index() <= raft.commit()
    };
    pending.copied().filter(is_settled).collect()
}

fn has_move_ended(shards: &ShardRegistry, shard: ShardRef<'_>) -> bool {
    let raft = shards.shard(shard.shard.log).map(|local| local.log());
    raft.is_some_and(|it| it.membership_index() <= it.commit() && shard.ends_move(it.membership()))
}

/// The status that a copy should be downgraded to, if its state is worse than its recorded status.
fn downgraded_status(state: &CopyState, status: CopyStatus) -> Option<CopyStatus> {
    let worse = match state {
        CopyState::Receiving(_) => CopyStatus::Synchronizing,
        CopyState::NeedsSnapshot(_) if status.is_complete() => CopyStatus::NotAvailable,
        CopyState::NeedsSnapshot(_) | CopyState::Healthy | CopyState::Opening => return None,
    };
    (status != worse && status.may_become(worse)).then_some(worse)
}

/// Whether writes should wait for the copy on `node`. An impaired server may be too slow to catch up
/// within a pause, which would then recur for as long as its fault lasts. Its copy comes online in a
/// lull, or after its probation. Inserts need a static owner's copy, however slow that is.
/// Test: `writes_do_not_pause_for_the_copy_of_an_impaired_server`.
fn is_worth_a_pause(shard: ShardRef<'_>, node: NodeId) -> bool {
    shard.config.servers[&node].impairment.is_none() || shard.is_static_owner(node)
}

/// Pauses writes for at most one election timeout, as in a leadership transfer. Under continuous
/// writes, a copy with a slower disk or link would otherwise never be fully caught up.
fn pause_writes_for_copy(cx: &mut Context, log: LogId) {
    let (now, timings) = (cx.now, &cx.options.timings);
    // Writes are waiting, so look at the copy again after a tenth of a heartbeat interval.
    let (until, soon) = (now + timings.election_max, now + timings.heartbeat / 10);
    let Some(local) = cx.shards.touch(log) else { return };
    local.pause_writes(now, until);
    if local.are_writes_paused(now) {
        cx.shards.schedule_leader_tasks(soon);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::Fixture;

    #[test]
    fn a_request_is_not_repeated_within_the_retry_interval() {
        let (mut node, mut duties, log) = (Fixture::new(), ShardDuties::default(), LogId(1));
        let mut ask = |node: &mut Fixture| duties.is_due(&node.context(), (log, None));
        assert!(ask(&mut node));
        assert!(!ask(&mut node));
        node.now = node.now + node.config.timings.retry;
        assert!(ask(&mut node));
    }
}
