//! Formats worlds and search results as text.

use std::fmt::Write as _;

use crate::cluster::Step;
use crate::search::Outcome;
use crate::world::World;

impl World {
    /// Describes the world's size and event budget.
    #[must_use]
    pub fn bound(&self) -> String {
        let mut text = format!("{} voters", self.voters.len());
        let counted = [
            (self.learners.len(), "learner", "learners"),
            (self.budget.timeouts.into(), "election timeout", "election timeouts"),
            (self.budget.heartbeats.into(), "round of heartbeats", "rounds of heartbeats"),
            (self.budget.silences.into(), "quorum timeout", "quorum timeouts"),
            (self.budget.proposals.into(), "entry", "entries"),
            (self.budget.changes.into(), "change", "changes"),
            (self.budget.transfers.into(), "leadership transfer", "leadership transfers"),
            (self.budget.crashes.into(), "crash", "crashes"),
        ];
        for (count, one, several) in counted.into_iter().filter(|(count, ..)| *count > 0) {
            write!(text, ", {count} {}", if count == 1 { one } else { several }).ok();
        }
        let first = if self.led { "node 1 leads in term 2" } else { "no initial leader" };
        let disks = if self.slow_disks { ", slow disks" } else { "" };
        write!(text, ", terms up to {}, {first}{disks}", self.terms_max).ok();
        text
    }
}

impl Outcome {
    /// The table header for [`Outcome::line`].
    pub const HEAD: &'static str =
        "world            generated       unique  depth  seconds  complete  bound";

    /// Formats the result as a table row.
    #[must_use]
    pub fn line(&self, world: &World) -> String {
        let complete = if self.complete { "yes" } else { "NO" };
        format!(
            "{:<16} {:>9} {:>12} {:>6} {:>8.1}  {complete:<8}  {}",
            world.name,
            self.generated,
            self.unique,
            self.depth,
            self.took.as_secs_f64(),
            world.bound(),
        )
    }

    /// Describes the violation and the missed marks; empty if the search passed.
    #[must_use]
    pub fn trouble(&self) -> String {
        let mut text = String::new();
        if let Some((broken, steps)) = &self.broken {
            let name = broken.law.name();
            writeln!(text, "VIOLATED: {name}: {}", broken.what).ok();
            for (number, step) in steps.iter().enumerate() {
                writeln!(text, "{:>4}. {}", number + 1, told(step)).ok();
            }
        }
        for mark in &self.missed {
            writeln!(text, "NOT REACHED: {}", mark.name()).ok();
        }
        text
    }
}

fn told(step: &Step) -> String {
    match step {
        Step::Deliver { letter, late } => {
            let lease = if *late { " (lease expired)" } else { "" };
            let (from, to, message) = (letter.from.0, letter.to.0, &letter.message);
            format!("{to}{lease} receives from {from}, term {}: {:?}", message.term, message.body)
        }
        Step::Sync(node) => format!("{} persists its oldest write", node.0),
        Step::Timeout(node) => format!("{} reaches its election timeout", node.0),
        Step::Heartbeat(node) => format!("{} sends heartbeats", node.0),
        Step::Silence(node) => format!("{} checks its quorum and has had no responses", node.0),
        Step::GiveUpTransfer(node) => format!("{} times out its leadership transfer", node.0),
        Step::Propose(node) => format!("a client proposes an entry to {}", node.0),
        Step::Change(node) => format!("{} is asked to change the membership", node.0),
        Step::Transfer(node, to) => {
            format!("{} is asked to transfer leadership to {}", node.0, to.0)
        }
        Step::Crash(node, kept) => {
            format!("{} crashes and restarts with {kept} of its pending operations on disk", node.0)
        }
    }
}
