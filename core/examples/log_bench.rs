//! Measures the CPU cost of one Raft log entry: three nodes in one thread, with zero-latency disks
//! and network.
//!
//! ```text
//! cargo build --release -p quorate-core --example log_bench
//! valgrind --tool=callgrind target/release/examples/log_bench 20000
//! ```
//!
//! The core crate has no clock, so this is measured in instructions, which are the same in every
//! run.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use quorate_core::raft::{
    Entry, Limits, Membership, Payload, Raft, RaftSettings, SnapshotData, VoterSet,
};
use quorate_core::{ConfigVersion, HardState, Index, LogId, NodeId, RecoveredLog, Term, Time};
use rand_chacha::ChaCha8Rng;
use rand_core::SeedableRng as _;

/// Number of entries to propose, unless given on the command line.
const ENTRIES: u64 = 200_000;
/// Payload size of each entry.
const ENTRY_BYTES: usize = 100;
/// Simulated time between two proposals.
const STEP: Duration = Duration::from_micros(100);

const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

fn replica(node: NodeId) -> Raft {
    let voters = BTreeSet::from(NODES);
    let incoming = VoterSet { voters, tie_breaker: Some(NODES[0]) };
    let version = ConfigVersion(1);
    let membership = Membership { incoming, outgoing: None, learners: BTreeSet::new(), version };
    let (index, term) = (Index(1), Term(1));
    let first = Entry { index, term, payload: Payload::Membership(membership) };
    let hard_state = HardState { term, vote: None, commit: index };
    let recovered = RecoveredLog { hard_state, entries: vec![first], ..RecoveredLog::default() };
    let settings = RaftSettings {
        node,
        log: LogId(1),
        snapshot_data: SnapshotData::External,
        heartbeat: Duration::from_millis(100),
        election_min: Duration::from_millis(300),
        election_max: Duration::from_millis(600),
        limits: Limits::default(),
    };
    let seed = [u8::try_from(node.0).unwrap_or(0); 32];
    Raft::new(settings, recovered, ChaCha8Rng::from_seed(seed), Time::ZERO)
}

/// Persists batches and delivers messages at `now` until no node has anything left to send.
fn run_until_idle(replicas: &mut [Raft; 3], now: Time) {
    loop {
        let mut quiet = true;
        for from in 0..replicas.len() {
            let replica = &mut replicas[from];
            replica.flush(now);
            while let Some((ticket, _)) = replica.take_batch(now) {
                replica.persisted(now, ticket);
            }
            let _ = replica.skip_committed();
            while let Some((to, message)) = replicas[from].next_message() {
                quiet = false;
                if let Some(target) = NODES.iter().position(|node| *node == to) {
                    replicas[target].receive(now, NODES[from], message);
                }
            }
        }
        if quiet {
            return;
        }
    }
}

fn main() {
    let requested = std::env::args().nth(1).and_then(|count| count.parse().ok());
    let entries: u64 = requested.unwrap_or(ENTRIES);
    let mut replicas = NODES.map(replica);
    let mut now = Time::ZERO + Duration::from_secs(1);
    replicas[0].tick(now);
    run_until_idle(&mut replicas, now);
    assert!(replicas[0].is_established_leader(), "node 1 must win the uncontested election");
    let data = Bytes::from(vec![7; ENTRY_BYTES]);
    for _ in 0..entries {
        now = now + STEP;
        for replica in replicas.iter_mut().filter(|replica| now >= replica.next_timeout()) {
            replica.tick(now);
        }
        assert!(replicas[0].propose(data.clone()).is_ok(), "the leader must accept the proposal");
        run_until_idle(&mut replicas, now);
    }
    assert!(replicas[0].commit().0 >= entries, "all entries must be committed");
    println!("committed {entries} entries on three nodes");
}
