//! Triggers, which inject a fault or an operator request right after a node reaches a rare state (a
//! coverage mark).

use quorate_core::marks::{self, Mark};

use super::World;
use crate::counts::Count;
use crate::outcome::Verdict;
use crate::plan::Strike;
use crate::trace::tell;
use crate::view::{Kind, Told};

/// A trigger that has not fired yet.
#[derive(Debug)]
struct Ambush {
    mark: Mark,
    /// The trigger fires when the mark's count exceeds this value.
    passed: u64,
    /// The action against the host that reaches the mark.
    strike: Strike,
}

/// The faults that are armed to fire when a node reaches a mark.
#[derive(Default, Debug)]
pub(super) struct Ambushes {
    ambushes: Vec<Ambush>,
}

impl Ambushes {
    /// Adds a trigger on the named mark that ignores the next `skip` occurrences.
    pub(super) fn lie_in_ambush(&mut self, name: &str, skip: u64, strike: Strike) {
        let known = Mark::ALL.iter().find(|(_, known)| *known == name);
        let Some((mark, _)) = known.copied() else { return };
        let passed = marks::reached(mark) + skip;
        self.ambushes.push(Ambush { mark, passed, strike });
    }

    pub(super) fn is_empty(&self) -> bool {
        self.ambushes.is_empty()
    }

    pub(super) fn clear(&mut self) {
        self.ambushes.clear();
    }

    /// Removes and returns the faults whose mark has been reached.
    fn take_triggered(&mut self) -> Vec<Ambush> {
        let seen = |ambush: &mut Ambush| marks::reached(ambush.mark) > ambush.passed;
        self.ambushes.extract_if(.., seen).collect()
    }
}

impl World {
    /// Fires the triggers whose mark was reached during the last event.
    pub(super) fn spring(&mut self) -> Verdict {
        let host = self.acting;
        for Ambush { mark, strike, .. } in self.ambushes.take_triggered() {
            self.counts.add(Count::Ambushes);
            tell!(
                self,
                Told::at(host, Kind::Life),
                "host {host} reached {mark:?}, triggering {strike:?}"
            );
            match strike {
                Strike::Crash { power, down } => self.kill(host, power, Some(down))?,
                Strike::Pause { lasts } => self.pause(host, lasts),
                Strike::Order { host: asked, order } => self.order(asked, order.about(host))?,
            }
        }
        Ok(())
    }
}
