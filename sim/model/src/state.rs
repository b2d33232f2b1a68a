//! A state of the model: the nodes, their disks, the network and the history.

use std::collections::VecDeque;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use quorate_raft::ids::LogId;
use quorate_raft::storage::{Recovered, RecoveredLog, StorageOp};
use quorate_raft::{Entry, Index, NodeId, Raft, Term, Ticket};

use crate::history::History;
use crate::invariants::Violation;
use crate::network::Network;
use crate::world::Budget;

/// The ID of the modelled log.
pub(crate) const LOG: LogId = LogId::CONFIGURATION;

/// A hash that is stable across runs.
pub(crate) fn digest(value: &impl Hash) -> u64 {
    // `DefaultHasher::new` uses fixed keys.
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// One node and its disk.
#[derive(Clone, Debug)]
pub struct Host {
    /// The Raft state machine.
    pub raft: Raft,
    /// The durable state, which survives a crash.
    pub disk: Recovered,
    /// Batches that are not durable yet, oldest first.
    pub writes: VecDeque<(Ticket, Vec<StorageOp>)>,
    /// The cached hash of the other fields.
    pub(crate) digest: u64,
}

impl Host {
    /// The log as the node would recover it after a crash.
    pub fn durable(&self) -> &RecoveredLog {
        &self.disk.logs[&LOG]
    }

    /// Whether the entry (`index`, `term`) is durable.
    pub fn holds(&self, index: Index, term: Term) -> bool {
        entry_in(&self.durable().entries, index).is_some_and(|entry| entry.term == term)
    }

    /// The number of operations that are not durable yet.
    pub fn unsynced(&self) -> usize {
        self.writes.iter().map(|(_, ops)| ops.len()).sum()
    }

    /// Recomputes the cached hash.
    pub(crate) fn rehash(&mut self) {
        let mut hasher = DefaultHasher::new();
        self.raft.hash_state(&mut hasher);
        let log = self.durable();
        (&log.hard_state, &log.entries).hash(&mut hasher);
        for (_, ops) in &self.writes {
            ops.hash(&mut hasher);
        }
        self.digest = hasher.finish();
    }
}

/// The entry at `index` in an uncompacted log.
pub(crate) fn entry_in(entries: &[Entry], index: Index) -> Option<&Entry> {
    entries.get(usize::try_from(index.0.checked_sub(1)?).ok()?)
}

/// A state of a world.
#[derive(Clone, Debug)]
pub struct State {
    /// The nodes, sorted by ID.
    pub hosts: Vec<(NodeId, Arc<Host>)>,
    /// The messages that the nodes have sent.
    pub network: Network,
    /// Past leaders, commits and votes.
    pub history: Arc<History>,
    /// The cached hash of `history`.
    pub(crate) history_digest: u64,
    /// The remaining event budget.
    pub budget: Budget,
    /// The violation caused by the transition into this state, if any.
    pub violation: Option<Arc<Violation>>,
}

impl State {
    /// Looks up a node.
    ///
    /// # Panics
    /// If the node does not exist.
    pub fn host(&self, node: NodeId) -> &Arc<Host> {
        let found = self.hosts.iter().find(|(id, _)| *id == node);
        &found.unwrap_or_else(|| panic!("node {node:?} does not exist in this world")).1
    }

    pub(crate) fn set_host(&mut self, node: NodeId, host: Host) {
        for (id, slot) in &mut self.hosts {
            if *id == node {
                *slot = Arc::new(host);
                return;
            }
        }
        self.hosts.push((node, Arc::new(host)));
    }

    /// The hashes that identify this state.
    fn fingerprint(&self) -> impl Iterator<Item = u64> {
        let hosts = self.hosts.iter().map(|(_, host)| host.digest);
        let rest = [
            self.history_digest,
            digest(&self.budget),
            digest(&self.violation.as_ref().map(|violation| violation.invariant)),
        ];
        hosts.chain(self.network.digests()).chain(rest)
    }
}

impl Hash for State {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self.fingerprint().for_each(|part| part.hash(hasher));
    }
}

impl PartialEq for State {
    fn eq(&self, other: &Self) -> bool {
        self.fingerprint().eq(other.fingerprint())
    }
}
