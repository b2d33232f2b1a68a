//! Generates histories: batches of valid operations, and the expected state after each.

use bytes::Bytes;
use proptest::prelude::*;
use quorate_raft::history::{PeerRecord, WriteMark};
use quorate_raft::ids::{ClusterId, ConfigVersion, Generation, Incarnation, LogId, NodeId, Term};
use quorate_raft::storage::{HardState, Recovered, StorageOp};
use quorate_raft::{Entry, Index, Membership, Payload, Snapshot};
use quorate_system::test_rng::TestRng;

/// An abstract operation, which is made concrete against the current state.
#[derive(Clone, Debug)]
pub(super) enum HistoryStep {
    Identity(u64),
    Peer(u64),
    HardState(u64, u64),
    Append { log: u64, back: u64, count: u64, bytes: usize },
    Truncate { log: u64, back: u64 },
    Snapshot { log: u64, back: u64, reset: bool, bytes: usize },
    Copy(u64, u64),
    DropLog(u64),
}

pub(super) fn step() -> impl Strategy<Value = HistoryStep> {
    prop_oneof![
        1 => (0..9u64).prop_map(HistoryStep::Identity),
        1 => (0..9u64).prop_map(HistoryStep::Peer),
        2 => (0..3u64, 0..9u64).prop_map(|(log, n)| HistoryStep::HardState(log, n)),
        6 => (0..3u64, 0..3u64, 0..4u64, 0..6000usize)
            .prop_map(|(log, back, count, bytes)| HistoryStep::Append { log, back, count, bytes }),
        1 => (0..3u64, 0..3u64).prop_map(|(log, back)| HistoryStep::Truncate { log, back }),
        2 => (0..3u64, 0..4u64, any::<bool>(), 0..3000usize)
            .prop_map(|(log, back, reset, bytes)| HistoryStep::Snapshot { log, back, reset, bytes }),
        1 => (0..3u64, 1..9u64).prop_map(|(log, n)| HistoryStep::Copy(log, n)),
        1 => (0..3u64).prop_map(HistoryStep::DropLog),
    ]
}

pub(super) fn batches() -> impl Strategy<Value = Vec<Vec<HistoryStep>>> {
    prop::collection::vec(prop::collection::vec(step(), 1..4), 1..16)
}

/// Draws a random step, for tests that iterate over seeds.
fn random_step(rng: &mut TestRng) -> HistoryStep {
    let log = rng.next_u64() % 3;
    match rng.below(15) {
        0 => HistoryStep::Identity(rng.next_u64() % 9),
        1 => HistoryStep::Peer(rng.next_u64() % 9),
        2 | 3 => HistoryStep::HardState(log, rng.next_u64() % 9),
        4 => HistoryStep::Truncate { log, back: rng.next_u64() % 3 },
        5 | 6 => HistoryStep::Snapshot {
            log,
            back: rng.next_u64() % 4,
            reset: rng.below(2) == 0,
            bytes: rng.below(3000),
        },
        7 => HistoryStep::DropLog(log),
        8 => HistoryStep::Copy(log, 1 + rng.next_u64() % 8),
        _ => HistoryStep::Append {
            log,
            back: rng.next_u64() % 3,
            count: rng.next_u64() % 4,
            bytes: rng.below(6000),
        },
    }
}

pub(super) fn history(seed: u64, batches: usize) -> Vec<Vec<HistoryStep>> {
    let mut rng = TestRng(seed);
    (0..batches).map(|_| (0..=rng.below(3)).map(|_| random_step(&mut rng)).collect()).collect()
}

impl HistoryStep {
    /// Converts this step to a valid operation for `state`.
    pub(super) fn op(&self, state: &Recovered) -> StorageOp {
        let last = |log: u64| {
            let stored = state.logs.get(&LogId(log));
            let base = stored.map_or(0, |stored| stored.snapshot.index.0);
            let last = stored.and_then(|stored| stored.entries.last());
            (base, last.map_or(base, |entry| entry.index.0))
        };
        match *self {
            Self::Identity(n) => {
                let mut identity = state.identity.clone();
                identity.name = Some(format!("name-{n}"));
                identity.cluster = Some(ClusterId(u128::from(n)));
                let number = identity.incarnations.len() as u64 + 1;
                identity.incarnations.push(Incarnation::new(number, n));
                StorageOp::Identity(identity)
            }
            Self::Peer(n) if n % 4 == 0 => StorageOp::WriteCount(state.write_count + 1),
            Self::Peer(n) => {
                let incarnation = Incarnation::new(n, n);
                let marks = vec![WriteMark { incarnation, writes: n }];
                let record = PeerRecord { incarnation: Some(incarnation), marks, conflict: None };
                StorageOp::Peer { peer: NodeId(u128::from(n % 3)), record }
            }
            Self::HardState(log, n) => StorageOp::HardState {
                log: LogId(log),
                state: HardState { term: Term(n), vote: Some(NodeId(7)), commit: Index(n) },
            },
            Self::Append { log, back, count, bytes } => {
                let (base, last) = last(log);
                let first = (last + 1).saturating_sub(back).max(base + 1);
                let membership = || Membership::single_voter(NodeId(1), ConfigVersion(2));
                let payload = match bytes % 5 {
                    0 => Payload::Empty,
                    1 => Payload::Membership(membership()),
                    _ => Payload::Data(Bytes::from(vec![0xAB; bytes])),
                };
                let term = Term(back);
                let entry = |index| Entry { index: Index(index), term, payload: payload.clone() };
                let entries = (first..first + count).map(entry).collect();
                StorageOp::Append { log: LogId(log), entries }
            }
            Self::Truncate { log, back } => {
                let (base, last) = last(log);
                let from = (last + 1).saturating_sub(back).max(base + 1);
                StorageOp::Truncate { log: LogId(log), from: Index(from) }
            }
            Self::Snapshot { log, back, reset, bytes } => {
                let (base, last) = last(log);
                let index = Index((last + 1).saturating_sub(back).max(base));
                let data = Bytes::from(vec![0xCD; bytes]);
                let snapshot = Snapshot { index, term: Term(1), data, ..Snapshot::default() };
                StorageOp::Snapshot { log: LogId(log), snapshot, reset }
            }
            Self::Copy(log, n) => {
                let donor = (n % 2 == 0).then_some(quorate_raft::ids::NodeId(n.into()));
                let trust = quorate_raft::storage::CopyTrust { donor, ..Default::default() };
                StorageOp::Copy { log: LogId(log), generation: Generation(n), trust }
            }
            Self::DropLog(log) => StorageOp::DropLog { log: LogId(log) },
        }
    }
}

/// Returns the operations of each batch, and the states before the first batch and after each one.
pub(super) fn materialize(
    start: &Recovered,
    batches: &[Vec<HistoryStep>],
) -> (Vec<Vec<StorageOp>>, Vec<Recovered>) {
    let mut state = start.clone();
    let mut states = vec![state.clone()];
    let mut all = Vec::new();
    for steps in batches {
        let apply = |step: &HistoryStep| {
            let op = step.op(&state);
            state.apply(&op);
            op
        };
        all.push(steps.iter().map(apply).collect());
        states.push(state.clone());
    }
    (all, states)
}
