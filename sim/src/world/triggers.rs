//! Triggers, which inject a fault or an operator request right after a node reaches a rare state (a
//! coverage mark).

use quorate_core::marks;
use quorate_core::marks::Mark;

use super::World;
use crate::counts::Count;
use crate::outcome::CheckResult;
use crate::plan::TriggeredAction;
use crate::trace::trace_event;
use crate::view::{EventKind, TraceEvent};

/// A trigger that has not fired yet.
#[derive(Debug)]
struct Trigger {
    mark: Mark,
    /// The trigger fires when the mark's count exceeds this value.
    threshold: u64,
    /// The action against the host that reaches the mark.
    strike: TriggeredAction,
}

/// The faults that are armed to fire when a node reaches a mark.
#[derive(Default, Debug)]
pub(super) struct Ambushes {
    ambushes: Vec<Trigger>,
}

impl Ambushes {
    /// Adds a trigger on the named mark that ignores the next `skip` occurrences.
    pub(super) fn add_trigger(&mut self, name: &str, skip: u64, strike: TriggeredAction) {
        let known = Mark::ALL.iter().find(|(_, known)| *known == name);
        let Some((mark, _)) = known.copied() else { return };
        let threshold = marks::reached(mark) + skip;
        self.ambushes.push(Trigger { mark, threshold, strike });
    }

    pub(super) fn is_empty(&self) -> bool {
        self.ambushes.is_empty()
    }

    pub(super) fn clear(&mut self) {
        self.ambushes.clear();
    }

    /// Removes and returns the faults whose mark has been reached.
    fn take_triggered(&mut self) -> Vec<Trigger> {
        let seen = |ambush: &mut Trigger| marks::reached(ambush.mark) > ambush.threshold;
        self.ambushes.extract_if(.., seen).collect()
    }
}

impl World {
    /// Fires the triggers whose mark was reached during the last event.
    pub(super) fn fire_triggers(&mut self) -> CheckResult {
        let host = self.last_active_host;
        for Trigger { mark, strike, .. } in self.triggers.take_triggered() {
            self.counts.add(Count::Triggers);
            trace_event!(
                self,
                TraceEvent::at(host, EventKind::Process),
                "host {host} reached {mark:?}, triggering {strike:?}"
            );
            match strike {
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
