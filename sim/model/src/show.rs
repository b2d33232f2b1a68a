//! Formats worlds and search results as text.

use std::fmt::Write as _;

use crate::cluster::Transition;
use crate::search::SearchReport;
use crate::world::World;

impl World {
    /// Describes the world's size and event budget.
    pub fn bound(&self) -> String {
        let mut text = format!("{} voters", self.voters.len());
        let counted = [
            (self.learners.len(), "learner", "learners"),
            (self.budget.timeouts.into(), "election timeout", "election timeouts"),
            (self.budget.heartbeats.into(), "round of heartbeats", "rounds of heartbeats"),
            (self.budget.quorum_timeouts.into(), "quorum timeout", "quorum timeouts"),
            (self.budget.proposals.into(), "entry", "entries"),
            (self.budget.changes.into(), "change", "changes"),
            (self.budget.transfers.into(), "leadership transfer", "leadership transfers"),
            (self.budget.crashes.into(), "crash", "crashes"),
        ];
        for (count, one, several) in counted.into_iter().filter(|(count, ..)| *count > 0) {
            write!(text, ", {count} {}", if count == 1 { one } else { several }).ok();
        }
        let first =
            if self.starts_with_leader { "node 1 leads in term 2" } else { "no initial leader" };
        let disks = if self.slow_disks { ", slow disks" } else { "" };
        write!(text, ", terms up to {}, {first}{disks}", self.terms_max).ok();
        text
    }
}

impl SearchReport {
    /// The table header for [`SearchReport::line`].
    pub const HEADER: &'static str =
        "world            generated       unique  depth  seconds  complete  bound";

    /// Formats the result as a table row.
    pub fn line(&self, world: &World) -> String {
        let complete = if self.complete { "yes" } else { "NO" };
        format!(
            "{:<16} {:>9} {:>12} {:>6} {:>8.1}  {complete:<8}  {}",
            world.name,
            self.generated,
            self.unique,
            self.depth,
            self.elapsed.as_secs_f64(),
            world.bound(),
        )
    }

    /// Describes the violation and the missed marks; empty if the search passed.
    pub fn problems(&self) -> String {
        let mut text = String::new();
        if let Some((violation, steps)) = &self.violation {
            let name = violation.invariant.name();
            writeln!(text, "VIOLATED: {name}: {}", violation.detail).ok();
            for (number, step) in steps.iter().enumerate() {
                writeln!(text, "{:>4}. {}", number + 1, describe(step)).ok();
            }
        }
        for mark in &self.missed {
            writeln!(text, "NOT REACHED: {}", mark.name()).ok();
        }
        text
    }
}

fn describe(step: &Transition) -> String {
    let node = step.node().0;
    match step {
        Transition::Deliver { envelope, lease_expired } => {
            let lease = if *lease_expired { " (lease expired)" } else { "" };
            let (from, message) = (envelope.from.0, &envelope.message);
            format!("{node}{lease} receives from {from}, term {}: {:?}", message.term, message.body)
        }
        Transition::Sync(_) => format!("{node} persists its oldest write"),
        Transition::Timeout(_) => format!("{node} reaches its election timeout"),
        Transition::Heartbeat(_) => format!("{node} sends heartbeats"),
        Transition::QuorumTimeout(_) => {
            format!("{node} checks its quorum and has had no responses")
        }
        Transition::TransferTimeout(_) => format!("{node} times out its leadership transfer"),
        Transition::Propose(_) => format!("a client proposes an entry to {node}"),
        Transition::Change(_) => format!("{node} is asked to change the membership"),
        Transition::Transfer(_, to) => {
            format!("{node} is asked to transfer leadership to {}", to.0)
        }
        Transition::Crash(_, kept) => {
            format!("{node} crashes and restarts with {kept} of its pending operations on disk")
        }
    }
}
