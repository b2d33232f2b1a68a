//! Bootstraps a shard's log exactly once, with one set of initial voters.
//!
//! The configuration entry that creates a shard fixes its initial membership. The first log entry
//! is not replicated: each initial voter writes identical bytes as committed entry 1 of term 1 when
//! it applies the configuration. As with any initial Raft state, that is safe only **once** per
//! voter. A voter that deleted the log and initialized it again would have forgotten its votes and
//! acknowledgements:
//!
//! > `{A, B, C}` bootstrap the log. The shard moves to `{A, D, E}`, and B and C delete their
//! > copies. Later the shard is placed on both again. If they could rewrite the first entry, they
//! > would be two of its three voters and elect a leader of an empty log, next to the log of
//! > `{A, D, E}`. The shard would have two histories.
//!
//! A voter may therefore write the first entry only while it is in
//! [`ShardBootstrap::pending_voters`]. It leaves that set permanently when the log's leader has
//! seen it hold the log, or when it loses its placement or is removed from the cluster.
//!
//! There is one exception: no voter leaves the set before the log has had a leader, because the
//! log may not be able to start without it if others fail. This is safe because the membership does
//! not change until a leader was seen, so no voter has deleted the log.
//!
//! The set alone is not enough, because a restarted node replays old configuration versions in
//! which it is still pending. A node that deletes logs must also follow these rules:
//!
//! * It stores the configuration version through which it has initialized all its logs, atomically
//!   with the entries from [`Configuration::logs_to_initialize`], and never initializes a log from
//!   that version or earlier again. A log already received from its leader is left unchanged.
//! * Without the log it grants no vote. A copy created by replication votes only once its log
//!   contains a membership from a later configuration version than the one that created the copy.
//!   It may have been a voter before and forgotten its acknowledgements: if B above had missed the
//!   move, an empty C would give it a quorum.

use std::collections::BTreeSet;

use super::cluster::Configuration;
use super::database::{CopyStatus, ImportOrigin, Shard, ShardBootstrap};
use super::placement;
use crate::ids::{ConfigVersion, Index, LogId, NodeId, Term};
use crate::raft::{Entry, Membership, Payload, VoterSet};

impl ShardBootstrap {
    pub(super) fn new(
        voters: BTreeSet<NodeId>,
        tie_breaker: NodeId,
        version: ConfigVersion,
    ) -> Self {
        assert!(voters.contains(&tie_breaker), "the tie-breaker is one of the voters");
        let incoming = VoterSet { voters: voters.clone(), tie_breaker: Some(tie_breaker) };
        let first = Membership { incoming, version, ..Membership::default() };
        Self { first, pending_voters: voters, led: false, origin: None }
    }

    /// Removes the pending voters that lost their placement, once the log has had a leader.
    fn remove_unplaced(&mut self, placed: &BTreeSet<NodeId>) {
        if self.led {
            self.pending_voters.retain(|node| placed.contains(node));
        }
    }
}

impl Configuration {
    /// The logs that `node` must initialize, each with its committed first entry.
    ///
    /// `initialized_through` is the stored configuration version through which the node has
    /// initialized all logs. The caller replaces it with this version in the same write, and skips
    /// logs that it already holds.
    #[must_use]
    pub fn logs_to_initialize(
        &self,
        node: NodeId,
        initialized_through: ConfigVersion,
    ) -> Vec<(LogId, Entry)> {
        let first =
            |shard: &Shard| Some((shard.log, shard.first_entry(node, initialized_through)?));
        self.shards().filter_map(|shard| first(shard.shard)).collect()
    }
}

impl Shard {
    /// Makes the log start from the content at `origin`, with `node` as its only initial voter. No copy
    /// is available until it has initialized the log.
    pub(super) fn start_from(
        &mut self,
        node: NodeId,
        origin: ImportOrigin,
        version: ConfigVersion,
    ) {
        if self.copies.insert(node, CopyStatus::NotAvailable).is_none() {
            placement::insert(&mut self.placements, node);
        }
        self.copies.values_mut().for_each(|status| *status = CopyStatus::NotAvailable);
        let bootstrap = ShardBootstrap::new(BTreeSet::from([node]), node, version);
        self.bootstrap = Some(ShardBootstrap { origin: Some(origin), ..bootstrap });
        self.revised = version;
    }

    /// The log's first entry, if `node` must write it: see [`Configuration::logs_to_initialize`].
    #[must_use]
    pub fn first_entry(&self, node: NodeId, initialized_through: ConfigVersion) -> Option<Entry> {
        let bootstrap = self.bootstrap.as_ref()?;
        if !bootstrap.pending_voters.contains(&node)
            || bootstrap.first.version <= initialized_through
        {
            return None;
        }
        let payload = Payload::Membership(bootstrap.first.clone());
        Some(Entry { index: Index(1), term: Term(1), payload })
    }

    /// The bootstrap state that remains when the shard is placed only on `placed`.
    pub(super) fn bootstrap_with_placement(
        &self,
        placed: &BTreeSet<NodeId>,
    ) -> Option<ShardBootstrap> {
        let mut bootstrap = self.bootstrap.clone()?;
        bootstrap.remove_unplaced(placed);
        Some(bootstrap).filter(|f| !f.pending_voters.is_empty())
    }

    /// The bootstrap state that remains after a leader has seen `nodes` hold the log.
    pub(super) fn bootstrap_without(&self, nodes: &BTreeSet<NodeId>) -> Option<ShardBootstrap> {
        let mut bootstrap = self.bootstrap.clone()?;
        bootstrap.led = true;
        bootstrap.pending_voters.retain(|id| !nodes.contains(id));
        bootstrap.remove_unplaced(&self.copies.keys().copied().collect());
        Some(bootstrap).filter(|f| !f.pending_voters.is_empty())
    }
}
