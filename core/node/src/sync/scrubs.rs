//! Starts the comparisons that the copies of a shard ask for in their reports, at a bounded rate.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::receiver::Receiver;
use super::reports::Reports;
use super::verify::{Verifications, participants};
use crate::context::Context;
use crate::engine::Pace;
use crate::ids::{LogId, NodeId};
use crate::shard::{ComparisonCause, Obstacle, TrustReport};
use crate::time::Time;
use crate::transfer::CopyReport;

/// The pause after a comparison, in which the reports catch up with its verdicts.
const PAUSE_MIN: Duration = Duration::from_secs(1);
/// The pause doubles up to this while comparisons fail, unless they take longer themselves.
const PAUSE_MAX: Duration = Duration::from_secs(16);

/// A shard with a copy that asks for a comparison.
#[derive(Debug)]
struct Demand {
    /// The reports of the reachable copies. A change makes another comparison worthwhile.
    situation: Vec<(NodeId, TrustReport)>,
    /// Whether the situation has changed since the last comparison began.
    is_new: bool,
    /// When the last comparison began, and when it was last seen running.
    last: Option<(Time, Time)>,
    pause: Duration,
}

impl Demand {
    fn causes(&self) -> impl Iterator<Item = ComparisonCause> {
        self.situation.iter().filter_map(|(_, trust)| trust.wants)
    }

    fn pace(&self) -> Pace {
        let is_urgent =
            |cause| matches!(cause, ComparisonCause::Requested | ComparisonCause::Suspect);
        if self.causes().any(is_urgent) { Pace::Urgent } else { Pace::Background }
    }

    /// When the next comparison may begin. `conclusive` says whether the last one was.
    fn due(&self, conclusive: bool, scrub_interval: Duration) -> Time {
        let Some((began, ended)) = self.last else { return Time::ZERO };
        // These causes persist if the comparison cannot decide, whereas any comparison serves the
        // others.
        let persists =
            |cause| matches!(cause, ComparisonCause::Suspect | ComparisonCause::Unconfirmed);
        ended
            + match self.is_new {
                true => PAUSE_MIN,
                false if conclusive && self.causes().all(persists) => scrub_interval,
                false => self.pause.max(ended.since(began)),
            }
    }
}

/// The shards led by this node whose copies ask for a comparison.
#[derive(Default, Debug)]
pub(super) struct Scrubs {
    demands: BTreeMap<LogId, Demand>,
}

impl Scrubs {
    /// Starts the comparisons that are due, and holds the writes of shards whose owner may be wrong.
    pub(super) fn run(
        &mut self,
        cx: &mut Context,
        (receiver, reports): (&Receiver, &Reports),
        verify: &mut Verifications,
    ) {
        let Some(limits) = cx.node_config.shards else { return };
        let now = cx.now;
        self.demands.retain(|log, _| cx.shards.shard(*log).is_some());
        // A changed report wakes its shard.
        let logs: BTreeSet<LogId> =
            cx.shards.awake_logs().into_iter().chain(self.demands.keys().copied()).collect();
        let mut due = Vec::new();
        for log in logs {
            if cx.shards.is_awake(log) {
                self.review(cx, (receiver, reports), log);
            }
            let Some(demand) = self.demands.get_mut(&log) else { continue };
            let pace = demand.pace();
            match verify.pace(log) {
                Some(Pace::Background) if pace == Pace::Urgent => due.push((Time::ZERO, log, pace)),
                Some(_) => demand.last = Some((demand.last.map_or(now, |(began, _)| began), now)),
                None => {
                    let at = demand.due(verify.was_conclusive(log), limits.scrub_interval);
                    // Shards that wait to wake may have no owner.
                    let may_begin = pace == Pace::Urgent || !cx.shards.has_waiting();
                    due.extend((at <= now && may_begin).then_some((at, log, pace)));
                }
            }
        }
        // Longest overdue first, so that no shard is starved.
        due.sort_by_key(|(at, log, _)| (*at, *log));
        for (_, log, pace) in due {
            let running_max = if pace == Pace::Urgent { limits.comparisons_max } else { 1 };
            if verify.count(pace) < running_max
                && verify.compare_copies(cx, reports, (log, pace), None).is_ok()
                && let Some(demand) = self.demands.get_mut(&log)
            {
                demand.pause =
                    if demand.is_new { PAUSE_MIN } else { PAUSE_MAX.min(demand.pause * 2) };
                (demand.is_new, demand.last) = (false, Some((now, now)));
            }
        }
    }

    /// Updates the demand of a shard from the reports of its copies.
    fn review(&mut self, cx: &mut Context, (receiver, reports): (&Receiver, &Reports), log: LogId) {
        let (now, me) = (cx.now, cx.id());
        if !cx.shards.shard(log).is_some_and(|local| local.log().is_established_leader()) {
            self.demands.remove(&log);
            return;
        }
        let report = |node: NodeId| match node == me {
            true => receiver.own_report(now, cx.shards, log),
            false if cx.peer(node).is_connected => reports.report(log, node).cloned(),
            false => None,
        };
        let copies = participants(cx, log).into_iter().filter_map(|n| Some((n, report(n)?)));
        let copies: Vec<(NodeId, CopyReport)> = copies.collect();
        let hold = is_owner_in_doubt(&copies);
        if cx.shards.shard(log).is_some_and(|local| local.holds_writes() != hold) {
            cx.shards.touch(log).into_iter().for_each(|local| local.hold_writes(now, hold));
        }
        self.update(log, &copies);
    }

    /// Records the reports of a shard's reachable copies.
    fn update(&mut self, log: LogId, copies: &[(NodeId, CopyReport)]) {
        if copies.iter().all(|(_, report)| report.trust.wants.is_none()) {
            self.demands.remove(&log);
            return;
        }
        let new = Demand { situation: Vec::new(), is_new: true, last: None, pause: PAUSE_MIN };
        let demand = self.demands.entry(log).or_insert(new);
        let situation: Vec<_> = copies.iter().map(|(node, report)| (*node, report.trust)).collect();
        demand.is_new |= demand.situation != situation;
        demand.situation = situation;
    }
}

/// Whether at least as many copies have rejected an entry as have applied it. Later writes might
/// then be lost, so they wait for the comparison. One dissenting copy of three does not delay them
/// for longer than it takes the third to report.
fn is_owner_in_doubt(copies: &[(NodeId, CopyReport)]) -> bool {
    let rejected = || {
        copies.iter().filter_map(|(_, report)| match report.trust.obstacle {
            Some(Obstacle::Rejected(entry)) => Some(entry),
            _ => None,
        })
    };
    let applied = |entry| copies.iter().filter(|(_, report)| report.applied >= entry).count();
    rejected().min().is_some_and(|entry| applied(entry) <= rejected().count())
}
