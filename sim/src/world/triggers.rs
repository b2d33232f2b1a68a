//! Triggers, which inject a fault or an operator request right after a node reaches a rare state (a
//! coverage mark).

use quorate_node::marks;
use quorate_node::marks::Mark;

use super::World;
use crate::counts::Count;
use crate::outcome::CheckResult;
use crate::plan::TriggeredAction;
use crate::plan::words::Words;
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
            }
        }
        Ok(())
    }
}
