//! The configuration changes that a shard's leader requests: which voters have initialized the log,
//! and which copies change their status.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::context::View;
use super::copies::Copies;
use super::shards::Shards;
use crate::configuration::{ConfigCommand, CopyStatus, ServerStatus, ShardRef};
use crate::faults::{self, Fault};
use crate::ids::{ConfigVersion, Index, LogId, NodeId};
use crate::time::Time;

/// For how many retry intervals a leader remembers a request, so that copies take turns.
const TURNS: u32 = 64;

/// Identifies a shard leader's request: a change to one server's copy, or (`None`) the report that
/// the log is initialized.
type Duty = (LogId, Option<NodeId>);

/// Chooses the changes to request, and remembers recent requests to limit their rate.
#[derive(Default, Debug)]
pub(super) struct ShardDuties {
    /// When each leader request was last sent.
    asked: BTreeMap<Duty, Time>,
    /// For each shard, the time of the last copy status request and the shard's revision at that
    /// time.
    copy_asked: BTreeMap<LogId, (Time, ConfigVersion)>,
}

impl ShardDuties {
    /// Forgets old requests, so that they can be made again.
    pub(super) fn expire(&mut self, now: Time, retry: Duration) {
        self.asked.retain(|_, at| now.since(*at) < retry * TURNS);
        self.copy_asked.retain(|_, (at, _)| now.since(*at) < retry);
    }

    /// Reports the initial voters that hold the log, so that they can never initialize it again.
    pub(super) fn tell_begun(
        &mut self,
        cx: &View<'_>,
        shards: &Shards,
        shard: ShardRef<'_>,
    ) -> Option<ConfigCommand> {
        let (log, me) = (shard.shard.log, cx.id());
        let founding = shard.shard.founding.as_ref()?;
        let held = shards.all.get(&log)?;
        // An imported shard exists only here. Its server cannot be removed while it is a pending
        // voter, nor once its copy is online. Wait for the latter, so that the protection has no
        // gap.
        let idle = |status: &CopyStatus| {
            matches!(status, CopyStatus::NotAvailable | CopyStatus::Synchronizing)
        };
        if founding.origin.is_some() && shard.shard.copies.get(&me).is_some_and(idle) {
            return None;
        }
        let holds = |node: &NodeId| {
            *node == me || held.log().matched(*node).is_some_and(|index| index > Index::ZERO)
        };
        let nodes: BTreeSet<NodeId> =
            founding.unborn.iter().filter(|n| holds(n)).copied().collect();
        if nodes.is_empty() {
            return None;
        }
        self.ask_once(cx, (log, None), ConfigCommand::Born { log, nodes })
    }

    /// Requests status changes for the shard's copies. A copy comes online once it holds every
    /// committed entry.
    pub(super) fn grant_copies(
        &mut self,
        cx: &View<'_>,
        shards: &mut Shards,
        copies: &mut Copies,
        shard: ShardRef<'_>,
    ) -> Option<ConfigCommand> {
        let (now, log) = (cx.now, shard.shard.log);
        let mut wanted = Vec::new();
        for (node, status) in &shard.shard.copies {
            let online = shard.document.servers.get(node);
            let online = online.is_some_and(|s| s.status == ServerStatus::Online);
            let held = shards.all.get(&log)?;
            let caught_up = held.log().is_caught_up(now, *node);
            let all =
                held.log().holds_all(now, *node) || faults::active(Fault::OnlineBeforeCaughtUp);
            let (copy, committed) = ((log, *node), (held.log().term(), held.log().commit()));
            let report = copies.report_of(cx, shards, log, *node);
            let whole = caught_up && copies.rounds.holds_goal(cx.now, copy, committed, report);
            let whole = whole || faults::active(Fault::OnlineBeforeCaughtUp);
            copies.rounds.set_goal(cx.now, copy, committed, *status);
            if let Some(worse) = copies.worse_status(cx, shards, log, *node, *status) {
                wanted.push((*node, worse));
                continue;
            }
            let due = online
                && whole
                && status.may_become(CopyStatus::Online)
                && *status != CopyStatus::Backup;
            if due && all {
                wanted.push((*node, CopyStatus::Online));
                end_rest(cx.now, shards, log);
            } else if due {
                rest_for_copy(cx, shards, log);
            }
        }
        self.ask_for_one_copy(cx.now, shard, &wanted)
    }

    /// Requests one copy status change at a time, rotating among the copies.
    ///
    /// Each change invalidates requests based on the previous revision. Sending them all would fill
    /// the log with rejected entries, faster than a slow log applies them.
    fn ask_for_one_copy(
        &mut self,
        now: Time,
        shard: ShardRef<'_>,
        wanted: &[(NodeId, CopyStatus)],
    ) -> Option<ConfigCommand> {
        let (now, log, revised) = (now, shard.shard.log, shard.shard.revised);
        if self.copy_asked.get(&log).is_some_and(|(_, by)| *by == revised) {
            return None;
        }
        let asked = |node: NodeId| self.asked.get(&(log, Some(node)));
        let (node, status) = wanted.iter().copied().min_by_key(|(node, _)| asked(*node))?;
        let judged_at = shard.document.version;
        self.copy_asked.insert(log, (now, revised));
        self.asked.insert((log, Some(node)), now);
        Some(ConfigCommand::SetCopy { log, node, status, judged_at })
    }

    fn ask_once(
        &mut self,
        cx: &View<'_>,
        duty: Duty,
        command: ConfigCommand,
    ) -> Option<ConfigCommand> {
        let now = cx.now;
        let retry = cx.config.timings.retry;
        if self.asked.get(&duty).is_some_and(|at| now.since(*at) < retry) {
            return None;
        }
        self.asked.insert(duty, now);
        Some(command)
    }
}

/// Pauses writes for at most one election timeout, as in a leadership transfer. Under continuous
/// writes, a copy with a slower disk or link would otherwise never be fully caught up.
fn rest_for_copy(cx: &View<'_>, shards: &mut Shards, log: LogId) {
    let (now, timings) = (cx.now, &cx.config.timings);
    let (until, soon) = (now + timings.election_max, now + timings.heartbeat / 10);
    let Some(held) = shards.touch(log) else { return };
    held.rest(now, until);
    if held.is_resting(now) {
        shards.hurry_duties(soon);
    }
}

fn end_rest(now: Time, shards: &mut Shards, log: LogId) {
    if shards.all.get(&log).is_some_and(|held| held.is_resting(now))
        && let Some(held) = shards.touch(log)
    {
        held.go_on(now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::tests::fixture::Fixture;

    #[test]
    fn a_request_is_not_repeated_within_the_retry_interval() {
        let (mut node, mut duties, log) = (Fixture::new(), ShardDuties::default(), LogId(1));
        let mut ask = |node: &mut Fixture| {
            let command = ConfigCommand::Born { log, nodes: BTreeSet::new() };
            duties.ask_once(&node.context(), (log, None), command).is_some()
        };
        assert!(ask(&mut node));
        assert!(!ask(&mut node));
        node.now = node.now + node.config.timings.retry;
        assert!(ask(&mut node));
    }
}
