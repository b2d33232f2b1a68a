//! Triggers, which inject a fault or an operator request right after a node reaches a rare state (a
//! coverage mark).

use quorate_node::marks;
use quorate_node::marks::Mark;

use super::World;
use crate::counts::Count;
use crate::outcome::CheckResult;
use crate::plan::words::Words;
use crate::plan::{Action, TriggeredAction};
use crate::trace::trace_host;

/// A trigger that has not fired yet.
#[derive(Debug)]
struct Trigger {
    mark: Mark,
    /// The trigger fires when the mark's count exceeds this value.
    threshold: u64,
    /// The action against the host that reaches the mark.
    action: TriggeredAction,
}

/// The triggers that have not fired yet.
#[derive(Default, Debug)]
pub(super) struct Triggers {
    armed: Vec<Trigger>,
}

impl Triggers {
    /// Adds a trigger on the named mark that ignores the next `skip` occurrences.
    pub(super) fn add_trigger(&mut self, name: &str, skip: u64, action: TriggeredAction) {
        let known = Mark::ALL.iter().find(|(_, known)| *known == name);
        let Some((mark, _)) = known.copied() else { return };
        let threshold = marks::reached(mark) + skip;
        self.armed.push(Trigger { mark, threshold, action });
    }

    pub(super) fn is_empty(&self) -> bool {
        self.armed.is_empty()
    }

    pub(super) fn clear(&mut self) {
        self.armed.clear();
    }

    /// Removes and returns the triggers whose mark has been reached.
    fn take_triggered(&mut self) -> Vec<Trigger> {
        let is_due = |trigger: &mut Trigger| marks::reached(trigger.mark) > trigger.threshold;
        self.armed.extract_if(.., is_due).collect()
    }
}

impl World {
    /// Fires the triggers whose mark was reached during the last event.
    pub(super) fn fire_triggers(&mut self) -> CheckResult {
        let host = self.last_active_host;
        for Trigger { mark, action, .. } in self.triggers.take_triggered() {
            self.counts.add(Count::Triggers);
            let words = Words(&self.plan.hosts);
            trace_host!(
                self,
                host,
                Process,
                "host {host} reached {mark:?}, so {}",
                words.strike(&words.host(host), &action)
            );
            match action {
                TriggeredAction::Crash { power, down } => self.kill(host, power, Some(down))?,
                TriggeredAction::Pause { lasts } => self.pause(host, lasts),
                TriggeredAction::Request { host: receiver, order } => {
                    self.send_operator_request(receiver, order.with_target(host))?
                }
                TriggeredAction::CrashLeader { which, power, down } => {
                    let Some(leader) = self.active_leader(host, which) else { continue };
                    self.perform_action(Action::Crash { hosts: 1 << leader, power, down })?;
                }
                TriggeredAction::IsolateLeader { id, which, lasts } => {
                    let Some(leader) = self.active_leader(host, which) else { continue };
                    let (from, to) = (1 << leader, u32::MAX);
                    let (both, datagrams, streams) = (true, true, true);
                    let cut = Action::Partition { id, from, to, both, datagrams, streams, lasts };
                    self.perform_action(cut)?;
                }
            }
        }
        Ok(())
    }

    /// The host that leads the `which`th log that is active on `host`. A mark does not name its log,
    /// but comes from one of these. Shards have most marks, so they get most values of `which`.
    fn active_leader(&mut self, host: usize, which: usize) -> Option<usize> {
        let node = self.node(host)?;
        let shards = node.shards().filter(|(log, _)| !node.is_shard_dormant(*log));
        let shards = Vec::from_iter(shards.map(|(_, shard)| shard.log()));
        let raft = match which.checked_rem(shards.len()) {
            Some(index) if which > 0 => shards[index],
            _ => node.configuration_log()?,
        };
        let leader = raft.leader()?;
        let (leader, _) = self.running().find(|(_, node)| node.id() == leader)?;
        self.counts.add(Count::LeadersDeposedAtMark);
        Some(leader)
    }
}
