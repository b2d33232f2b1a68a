//! The `stateright` model of a world: its initial state, enabled transitions and properties.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use quorate_raft::Limits;
use quorate_raft::storage::Recovered;
use quorate_raft::{
    Body, Entry, Index, NodeId, Payload, Raft, RaftSettings, SnapshotData, Term, TimerEvent,
};
use rand_chacha::ChaCha8Rng;
use rand_core::SeedableRng as _;
use stateright::{Model, Property};

use crate::history::{Committed, History};
use crate::invariants::{Invariant, Mark, Marks, Violation, check_state};
use crate::network::{Envelope, Network};
use crate::noop_cache::NoOpCache;
use crate::state::{Host, LOG, State, digest};
use crate::steps::{NOW, NodeStep, initial_disk};
use crate::world::World;

/// One transition of the model.
#[derive(Clone, PartialEq, Debug)]
pub enum Transition {
    /// A message is delivered.
    Deliver {
        /// The delivered message, with its sender and receiver.
        envelope: Arc<Envelope>,
        /// Whether the lease of the receiver's leader has expired by then.
        lease_expired: bool,
    },
    /// A node's oldest pending write becomes durable.
    Sync(NodeId),
    /// A node's election timeout fires.
    Timeout(NodeId),
    /// A leader's heartbeats are due.
    Heartbeat(NodeId),
    /// A leader's check-quorum timer fires without any responses.
    QuorumTimeout(NodeId),
    /// A leadership transfer times out.
    TransferTimeout(NodeId),
    /// A client proposes an entry to a leader.
    Propose(NodeId),
    /// A leader is asked to change the membership.
    Change(NodeId),
    /// A leader is asked to transfer leadership to the second node.
    Transfer(NodeId, NodeId),
    /// A node crashes and restarts. The given number of its pending operations reach the disk.
    Crash(NodeId, usize),
}

impl Transition {
    /// The node that the transition acts on.
    pub fn node(&self) -> NodeId {
        match self {
            Self::Deliver { envelope, .. } => envelope.to,
            Self::Sync(node)
            | Self::Timeout(node)
            | Self::Heartbeat(node)
            | Self::QuorumTimeout(node)
            | Self::TransferTimeout(node)
            | Self::Propose(node)
            | Self::Change(node)
            | Self::Transfer(node, _)
            | Self::Crash(node, _) => *node,
        }
    }
}

/// The searchable state space of one world.
#[derive(Debug)]
pub struct Cluster {
    world: World,
    pub(crate) marks: Marks,
    /// Whether each invariant's violation has been reported. Reporting only the first keeps the
    /// shortest path.
    reported: [AtomicBool; Invariant::ALL.len()],
    /// Whether a crash loses writes that were reported as durable.
    lying_disks: bool,
    no_ops: NoOpCache,
}

impl Cluster {
    /// Creates the model of `world`.
    pub fn new(world: &World) -> Self {
        let (marks, reported) = (Marks::default(), Default::default());
        let no_ops = NoOpCache::default();
        Self { world: world.clone(), marks, reported, lying_disks: false, no_ops }
    }

    /// Creates a model in which a crash loses writes that were reported as durable. Raft cannot
    /// survive that, so this verifies that the checker detects violations.
    pub fn with_lying_disks(world: &World) -> Self {
        Self { lying_disks: true, ..Self::new(world) }
    }

    /// The world's expected coverage marks that were not reached.
    pub fn missed(&self) -> Vec<Mark> {
        let expected = self.world.expected.iter().copied();
        expected.filter(|mark| !self.marks.has(*mark)).collect()
    }

    fn start(&self, node: NodeId, disk: Recovered) -> Host {
        let append_count_max = if self.world.single_entry_appends { 1 } else { 1024 };
        let settings = RaftSettings {
            node,
            log: LOG,
            snapshot_data: SnapshotData::Inline,
            heartbeat: Duration::from_millis(100),
            election_min: Duration::from_millis(300),
            election_max: Duration::from_millis(600),
            limits: Limits { append_count_max, ..Limits::default() },
        };
        let rng = ChaCha8Rng::seed_from_u64(0);
        let recovered = disk.logs.get(&LOG).cloned().unwrap_or_default();
        let mut raft = Raft::new(settings, recovered, rng, NOW);
        raft.skip_committed();
        let mut host = Host { raft, disk, writes: VecDeque::new(), digest: 0 };
        host.disk.logs.entry(LOG).or_default();
        host.rehash();
        host
    }

    /// The state in which all nodes have just started, and the voters have the first entry.
    fn initial_state(&self) -> State {
        let membership = self.world.membership();
        let mut history = History::default();
        let payload = Payload::Membership(membership.clone());
        let entry = Entry { index: Index(1), term: Term(1), payload };
        let memberships = [membership.clone(), membership.clone()];
        history.committed.insert(Index(1), Committed { entry, leader_term: Term(1), memberships });
        let host = |node: NodeId| {
            let position = self.world.voters.iter().position(|voter| NodeId(*voter) == node);
            let disk = position.map_or_else(
                || Recovered::fresh(node),
                |position| initial_disk(node, membership.clone(), self.world.disks.get(position)),
            );
            (node, Arc::new(self.start(node, disk)))
        };
        let hosts = self.world.nodes().into_iter().map(host).collect();
        let history = Arc::new(history);
        let history_digest = digest(&history);
        let (network, budget) = (Network::default(), self.world.budget);
        State { hosts, network, history, history_digest, budget, violation: None }
    }

    /// The state in which the first voter leads and all messages have been delivered.
    fn initial_state_with_leader(&self) -> State {
        let mut state = self.initial_state();
        let first = NodeId(self.world.voters.first().copied().unwrap_or_default());
        state.budget.timeouts = 1;
        let take = |state: &mut State, step: Transition| {
            if let Some(next) = self.next_state(state, step) {
                *state = next;
            }
        };
        take(&mut state, Transition::Timeout(first));
        // If this setup already violates an invariant, the search starts from that state.
        while state.violation.is_none() {
            let writing = state.hosts.iter().find(|(_, host)| !host.writes.is_empty());
            // During setup each message is delivered once and removed, so that the network starts
            // empty.
            match (writing.map(|(node, _)| *node), state.network.take_first()) {
                (Some(node), envelope) => {
                    if let Some(envelope) = envelope {
                        state.network.send(&envelope);
                    }
                    take(&mut state, Transition::Sync(node));
                }
                (None, Some(envelope)) => {
                    take(&mut state, Transition::Deliver { envelope, lease_expired: false })
                }
                (None, None) => break,
            }
        }
        State { budget: self.world.budget, ..state }
    }

    fn node_steps(&self, state: &State, node: NodeId, host: &Host, steps: &mut Vec<Transition>) {
        let (raft, budget) = (&host.raft, state.budget);
        if !host.writes.is_empty() {
            steps.push(Transition::Sync(node));
        }
        if budget.crashes > 0 {
            steps.extend((0..=host.unsynced()).map(|survive| Transition::Crash(node, survive)));
        }
        if !raft.is_leader() {
            if budget.timeouts > 0 && raft.term().0 < self.world.terms_max {
                steps.push(Transition::Timeout(node));
            }
            return;
        }
        let enabled = [
            (budget.heartbeats > 0, Transition::Heartbeat(node)),
            (budget.quorum_timeouts > 0, Transition::QuorumTimeout(node)),
            (raft.is_transferring(), Transition::TransferTimeout(node)),
            (budget.proposals > 0, Transition::Propose(node)),
            (budget.changes > 0, Transition::Change(node)),
        ];
        steps.extend(enabled.into_iter().filter_map(|(enabled, step)| enabled.then_some(step)));
        if budget.transfers > 0 {
            let others = state.hosts.iter().filter(|(other, _)| *other != node);
            steps.extend(others.map(|(other, _)| Transition::Transfer(node, *other)));
        }
    }

    /// Deducts a transition from the budget.
    fn charge_budget(state: &mut State, step: &Transition) {
        let budget = &mut state.budget;
        let remaining = match step {
            Transition::Timeout(_) => &mut budget.timeouts,
            Transition::Heartbeat(_) => &mut budget.heartbeats,
            Transition::QuorumTimeout(_) => &mut budget.quorum_timeouts,
            Transition::Propose(_) => &mut budget.proposals,
            Transition::Change(_) => &mut budget.changes,
            Transition::Transfer(..) => &mut budget.transfers,
            Transition::Crash(..) => &mut budget.crashes,
            Transition::Deliver { .. } | Transition::Sync(_) | Transition::TransferTimeout(_) => {
                return;
            }
        };
        *remaining = remaining.saturating_sub(1);
    }

    /// Applies a transition. Returns whether the state changed.
    fn apply_transition(&self, state: &mut State, step: &Transition) -> Result<bool, Violation> {
        let slow = self.world.slow_disks;
        let proposed = self.world.budget.proposals - state.budget.proposals;
        let change = self.world.change();
        let mut on = |node: NodeId, act: &mut dyn FnMut(&mut Raft)| {
            NodeStep::new(state, &self.marks, node, slow).with(act)
        };
        match step {
            Transition::Deliver { envelope, lease_expired } => {
                let Envelope { from, to, message } = &**envelope;
                let mut node_step = NodeStep::new(state, &self.marks, *to, slow);
                let changed = node_step.with(|raft| {
                    let lease = if *lease_expired {
                        TimerEvent::LeaseExpired
                    } else {
                        TimerEvent::LeaderHeard
                    };
                    raft.trigger_timer(NOW, lease);
                    let is_heartbeat_reply = matches!(message.body, Body::HeartbeatReply { .. });
                    let behind =
                        raft.matched(*from).is_some_and(|matched| matched < raft.last_index());
                    if raft.is_leader() && is_heartbeat_reply && behind {
                        // Treat unacknowledged entries as lost, as after a broken link.
                        raft.link_lost(NOW, *from);
                    }
                    raft.receive(NOW, *from, message.clone());
                })?;
                if let Some(responses) = node_step.responses_if_unchanged() {
                    self.no_ops.record(state.host(*to), envelope, *lease_expired, responses);
                }
                Ok(changed)
            }
            Transition::Sync(node) => {
                NodeStep::new(state, &self.marks, *node, slow).complete_write()
            }
            Transition::Timeout(node) => {
                on(*node, &mut |raft| fire_timer(raft, TimerEvent::ElectionTimeout))
            }
            Transition::Heartbeat(node) => {
                on(*node, &mut |raft| fire_timer(raft, TimerEvent::HeartbeatDue))
            }
            Transition::TransferTimeout(node) => {
                on(*node, &mut |raft| fire_timer(raft, TimerEvent::TransferTimeout))
            }
            Transition::QuorumTimeout(node) => {
                let mut resigned = false;
                let changed = on(*node, &mut |raft| {
                    fire_timer(raft, TimerEvent::QuorumTimeout);
                    resigned = !raft.is_leader();
                })?;
                if resigned {
                    self.marks.set(Mark::SteppedDown);
                }
                // A leader that is a quorum alone does not step down, so the transition has no
                // effect.
                Ok(changed && resigned)
            }
            Transition::Propose(node) => on(*node, &mut |raft| {
                raft.propose(Bytes::copy_from_slice(&[proposed])).ok();
            }),
            Transition::Change(node) => on(*node, &mut |raft| {
                change.clone().map(|change| raft.change(NOW, change).ok());
            }),
            Transition::Transfer(node, to) => on(*node, &mut |raft| {
                raft.transfer(NOW, *to).ok();
            }),
            Transition::Crash(node, survive) => {
                let mut host = NodeStep::new(state, &self.marks, *node, slow).crash(*survive)?;
                if self.lying_disks {
                    let log = host.disk.logs.entry(LOG).or_default();
                    log.entries.truncate(1);
                    log.hard_state.commit = Index(1);
                }
                state.set_host(*node, self.start(*node, host.disk));
                NodeStep::new(state, &self.marks, *node, slow).with(|_| ())?;
                Ok(true)
            }
        }
    }
}

fn fire_timer(raft: &mut Raft, event: TimerEvent) {
    raft.trigger_timer(NOW, event);
    raft.tick(NOW);
}

/// Extracts the message from a panic payload.
fn panic_message(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&'static str>().copied())
        .unwrap_or("unknown panic")
        .to_owned()
}

impl Model for Cluster {
    type State = State;
    type Action = Transition;

    fn init_states(&self) -> Vec<State> {
        vec![if self.world.starts_with_leader {
            self.initial_state_with_leader()
        } else {
            self.initial_state()
        }]
    }

    fn actions(&self, state: &State, steps: &mut Vec<Transition>) {
        if state.violation.is_some() {
            return;
        }
        for (node, host) in &state.hosts {
            self.node_steps(state, *node, host, steps);
        }
        for envelope in state.network.envelopes() {
            let Some((_, host)) = state.hosts.iter().find(|(id, _)| *id == envelope.to) else {
                continue;
            };
            let raft = &host.raft;
            let campaigns = matches!(envelope.message.body, Body::TimeoutNow);
            if campaigns && raft.term().0 >= self.world.terms_max {
                continue;
            }
            let deliver = |lease_expired| Transition::Deliver {
                envelope: Arc::clone(envelope),
                lease_expired,
            };
            steps.push(deliver(false));
            let is_vote_request =
                matches!(envelope.message.body, Body::PreVote { .. } | Body::Vote { .. });
            if is_vote_request && raft.leader().is_some() && !raft.is_leader() {
                steps.push(deliver(true));
            }
        }
    }

    fn next_state(&self, state: &State, step: Transition) -> Option<State> {
        if let Transition::Deliver { envelope, lease_expired } = &step
            && self.no_ops.is_no_op(state, envelope, *lease_expired)
        {
            return None;
        }
        let mut next = state.clone();
        Self::charge_budget(&mut next, &step);
        let result = catch_unwind(AssertUnwindSafe(|| self.apply_transition(&mut next, &step)));
        let violation = match result {
            Ok(Ok(false)) => return None,
            Ok(Ok(true)) => check_state(&next, step.node()),
            Ok(Err(violation)) => Some(violation),
            Err(panic) => Some(Invariant::Assertions.violated(panic_message(&*panic))),
        };
        next.violation = violation.map(Arc::new);
        if !Arc::ptr_eq(&next.history, &state.history) {
            next.history_digest = digest(&next.history);
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        // A property is a plain function pointer, so each needs its own instantiation.
        macro_rules! each {
            ($property:ident: $($index:literal)*) => { vec![$($property::<$index>()),*] };
        }
        let mut all = each!(invariant: 0 1 2 3 4 5 6 7 8 9 10 11);
        let marks = each!(mark: 0 1 2 3 4 5 6 7 8 9);
        let expected = |property: &Property<Cluster>| {
            self.world.expected.iter().any(|mark| mark.name() == property.name)
        };
        all.extend(marks.into_iter().filter(expected));
        all
    }
}

/// The property for the invariant at index `N`.
fn invariant<const N: usize>() -> Property<Cluster> {
    Property::always(Invariant::ALL[N].1, |cluster: &Cluster, state: &State| {
        let (invariant, _) = Invariant::ALL[N];
        let violation =
            state.violation.as_ref().is_some_and(|violation| violation.invariant == invariant);
        !violation || cluster.reported[N].swap(true, Ordering::Relaxed)
    })
}

/// The property for the coverage mark at index `N`.
fn mark<const N: usize>() -> Property<Cluster> {
    Property::sometimes(Mark::ALL[N].1, |cluster: &Cluster, _| {
        cluster.marks.report_once(Mark::ALL[N].0)
    })
}
