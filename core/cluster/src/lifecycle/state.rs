//! The states of a node, and the table of transitions between them.
//!
//! A state says what the process is doing. It is not stored: a node starts as `Returning` if its
//! directory has a cluster id, and as `Discovering` otherwise. Whether the cluster lists the node
//! is a separate question, which `standing` answers.

use serde::{Deserialize, Serialize};

/// A node's lifecycle state.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    /// Searching for a cluster.
    Discovering,
    /// Bootstrapping: persisting the first log entries of a new cluster.
    Founding,
    /// Found a cluster and is requesting to join it.
    Joining,
    /// Restarted as a member; the coordinator has not confirmed the membership yet.
    Returning,
    /// An active member of the cluster.
    Member,
    /// Shutting down gracefully.
    Leaving,
    /// Stopped for any reason. The node ignores all further inputs.
    Left,
}

impl core::fmt::Display for State {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.write_str(&format!("{self:?}").to_lowercase())
    }
}

/// The reason for a change of [`State`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Transition {
    /// No peer has reported a cluster in time, and this node is the one to create it.
    Bootstrap,
    /// The first entries of the new cluster are durable.
    Bootstrapped,
    /// A peer has reported a cluster that this node may join.
    ClusterFound,
    /// No peer reports that cluster any more, and it has never admitted this node.
    ClusterLost,
    /// The configuration log has committed this node's admission.
    Admitted,
    /// The coordinator has confirmed that a restarted node is still a member.
    Confirmed,
    /// The configuration no longer lists this node, which may join again.
    Removed,
    /// An operator has requested a graceful shutdown.
    Shutdown,
    /// The shutdown is complete or has timed out. The node can start again on its data directory.
    Stopped,
    /// An operator has removed the running node, and no log needs its vote any more. If it is
    /// started again, it asks to join.
    Expelled,
    /// Its cluster has merged into another. The driver starts a new node, which joins that one.
    Merged,
    /// Its log is damaged, and every log has a quorum without it. The driver starts a new node,
    /// which joins under the same name.
    Damaged,
    /// An operator has rebuilt its cluster from the survivors. The driver starts it again in the
    /// new one.
    Recovered,
    /// It cannot continue safely: its data directory is outdated, contradicts the others or cannot
    /// be written, its cluster has been replaced, or its release is too old. An operator has to act.
    Failed,
}

impl State {
    /// Every transition, with the states in which it can occur and the state to which it leads.
    pub const TABLE: &[(&[Self], Transition, Self)] = {
        use State::*;
        use Transition::*;
        &[
            (&[Discovering], Bootstrap, Founding),
            (&[Founding], Bootstrapped, Member),
            (&[Discovering], ClusterFound, Joining),
            (&[Joining], ClusterLost, Discovering),
            (&[Joining], Admitted, Member),
            (&[Returning], Confirmed, Member),
            (&[Returning, Member], Removed, Joining),
            (&[Discovering, Founding, Joining, Returning, Member], Shutdown, Leaving),
            (&[Leaving], Stopped, Left),
            (&[Member], Expelled, Left),
            // A node that is joining again after its removal still has the log of its cluster. One
            // that is shutting down finishes that first, and takes these transitions after its next
            // start.
            (&[Joining, Returning, Member], Merged, Left),
            (&[Joining, Returning, Member], Damaged, Left),
            (&[Discovering, Founding, Joining, Returning, Member, Leaving], Recovered, Left),
            (&[Discovering, Founding, Joining, Returning, Member, Leaving], Failed, Left),
        ]
    };

    /// The state after `transition`, or `None` if that cannot occur in this state.
    pub(crate) fn after(self, transition: Transition) -> Option<Self> {
        let (from, _, to) = Self::TABLE.iter().find(|row| row.1 == transition)?;
        from.contains(&self).then_some(*to)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// The arrows of the state diagram. `Running` stands for each state that is drawn inside it.
    fn documented_transitions() -> BTreeSet<String> {
        let page = include_str!("../../../../ARCHITECTURE.md");
        let diagram = page.split_once("stateDiagram-v2").unwrap().1.split_once("```").unwrap().0;
        let inside = diagram.split_once("state Running {").unwrap().1.split_once('}').unwrap().0;
        let arrows = |text: &'static str| {
            let arrows = text.lines().filter_map(|line| line.trim().split_once(" --> "));
            arrows.filter(|(from, _)| *from != "[*]")
        };
        let running = Vec::from_iter(arrows(inside).map(|(from, _)| from));
        let expand = |(from, rest): (&'static str, &'static str)| {
            let sources = if from == "Running" { running.clone() } else { vec![from] };
            let (to, labels) = rest.split_once(": ").unwrap();
            sources.into_iter().flat_map(move |from| {
                labels.split(", ").map(move |label| format!("{from} --> {to}: {label}"))
            })
        };
        arrows(diagram).flat_map(expand).collect()
    }

    #[test]
    fn diagram_shows_exactly_the_reachable_transitions() {
        let mut pending = vec![State::Discovering, State::Returning];
        let mut transitions = BTreeSet::new();
        while let Some(from) = pending.pop() {
            for &(_, transition, _) in State::TABLE {
                if let Some(to) = from.after(transition)
                    && transitions.insert(format!("{from:?} --> {to:?}: {transition:?}"))
                {
                    pending.push(to);
                }
            }
        }
        assert_eq!(transitions, documented_transitions());
    }
}
