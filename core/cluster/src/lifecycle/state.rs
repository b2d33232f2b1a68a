//! The states of a node, and the table of transitions between them.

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
    /// Stopped.
    Left,
}

impl core::fmt::Display for State {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.write_str(match self {
            Self::Discovering => "discovering",
            Self::Founding => "founding",
            Self::Joining => "joining",
            Self::Returning => "returning",
            Self::Member => "member",
            Self::Leaving => "leaving",
            Self::Left => "left",
        })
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
    /// The node stops, for any [`StopReason`](crate::StopReason).
    Stop,
}

impl Transition {
    /// Every transition.
    pub const ALL: [Self; 9] = [
        Self::Bootstrap,
        Self::Bootstrapped,
        Self::ClusterFound,
        Self::ClusterLost,
        Self::Admitted,
        Self::Confirmed,
        Self::Removed,
        Self::Shutdown,
        Self::Stop,
    ];
}

impl State {
    /// The state after `transition`, or `None` if that cannot occur in this state.
    #[must_use]
    pub fn after(self, transition: Transition) -> Option<Self> {
        use State::*;
        use Transition::*;
        match (self, transition) {
            (Discovering, Bootstrap) => Some(Founding),
            (Founding, Bootstrapped) => Some(Member),
            (Discovering, ClusterFound) => Some(Joining),
            (Joining, ClusterLost) => Some(Discovering),
            (Joining, Admitted) => Some(Member),
            (Returning, Confirmed) => Some(Member),
            (Returning | Member, Removed) => Some(Joining),
            (Discovering | Founding | Joining | Returning | Member, Shutdown) => Some(Leaving),
            (Discovering | Founding | Joining | Returning | Member | Leaving, Stop) => Some(Left),
            _ => None,
        }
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
            sources.into_iter().map(move |from| format!("{from} --> {rest}"))
        };
        arrows(diagram).flat_map(expand).collect()
    }

    #[test]
    fn diagram_shows_exactly_the_reachable_transitions() {
        let mut pending = vec![State::Discovering, State::Returning];
        let mut transitions = BTreeSet::new();
        while let Some(from) = pending.pop() {
            for transition in Transition::ALL {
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
