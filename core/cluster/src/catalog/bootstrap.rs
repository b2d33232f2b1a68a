//! Starts a shard's log exactly once, with one set of initial voters.
//!
//! The configuration entry that creates a shard fixes its initial membership. The first log entry
//! is not replicated: each initial voter writes identical bytes as committed entry 1 of term 1 when
//! it applies the configuration. As with any initial Raft state, that is safe only **once** per
//! voter. A voter that deleted the log and initialized it again would have forgotten its votes and
//! acknowledgements:
//!
//! > `{A, B, C}` bootstrap the log. The shard moves to `{A, D, E}`, and B and C delete their
//! > logs. Later the shard is placed on both again. If they could rewrite the first entry, they
//! > would be two of its three voters and elect a leader of an empty log, next to the log of
//! > `{A, D, E}`. The shard would have two histories.
//!
//! A node therefore keeps the log of a shard for as long as the shard exists, even after deleting
//! the copy. A node writes the first entry only if it has no such log and is in
//! [`ShardBootstrap::pending_voters`]. The leader takes a node out of that set after seeing the
//! node hold the log, or after excluding the node. Losing the placement is not enough, because the
//! exclusion may need the node's vote.
//!
//! # Starting again
//!
//! An initial voter may have failed just before it was chosen. The choice is therefore provisional until
//! a quorum of the voters has acknowledged it by electing a leader, and the configuration log has recorded
//! that. A shard that was created empty accepts no write before then, so it can start again on other
//! voters without losing anything. The entry that orders this gives it a new log id. A late report that
//! the former log has started is then rejected, and that log never accepts a write.

use std::collections::BTreeSet;

use crate::catalog::placement::{by_count as placer, lists};
use crate::configuration::{
    Applied, AutoRemove, Configuration, CopyStatus, ImportOrigin, PlacementEntry, Registration,
    Server, ServerStatus, Shard, ShardBootstrap, ShardRef,
};
use crate::ids::{ConfigVersion, Index, LogId, NodeId, Term};
use crate::raft::{Entry, Membership, Payload, Quorum, VoterSet};

impl ShardBootstrap {
    pub(crate) fn new(
        voters: BTreeSet<NodeId>,
        tie_breaker: NodeId,
        version: ConfigVersion,
    ) -> Self {
        assert!(voters.contains(&tie_breaker), "the tie-breaker is one of the voters");
        let incoming = VoterSet { voters: voters.clone(), tie_breaker: Some(tie_breaker) };
        let first = Membership { incoming, version, ..Membership::default() };
        Self { first, pending_voters: voters, led: false, empty_in: None, origin: None }
    }
}

impl ShardRef<'_> {
    /// Whether the shard must not accept writes yet, because it may still start again.
    ///
    /// A recovery changes the cluster id, and may lose the end of the configuration log. The absence of a
    /// record then proves nothing about an older shard.
    #[must_use]
    pub fn awaits_start(self) -> bool {
        let bootstrap = self.shard.bootstrap.as_ref();
        bootstrap.is_some_and(|it| !it.led && it.empty_in == Some(self.config.cluster))
    }

    /// This shard without content, and with its online masters as initial voters. Their copies are all
    /// equal, and so start as online. `None` if no master is online.
    pub(crate) fn started_empty(self) -> Option<Shard> {
        let masters = self.masters().map(|(id, _)| id);
        let mut voters =
            BTreeSet::from_iter(masters.filter(|id| lists::is_online(self.config, *id)));
        let status = |id: NodeId| match voters.contains(&id) {
            true => CopyStatus::Online,
            false => CopyStatus::NotAvailable,
        };
        let copies = self.servers().map(|(id, _)| (id, status(id))).collect();
        let shard = Shard { copies, revised: self.config.version.next(), ..self.shard.clone() };
        let tie_breaker = *ShardRef { shard: &shard, ..self }.candidates().first()?;
        // Of two voters, the tie-breaker commits alone, so its loss would need a manual recovery even after
        // a third master had returned. That master therefore votes from the start, as in an older shard.
        if voters.len() == 2 && self.write_quorum().copies(3) <= 2 {
            let third =
                self.masters().find(|(id, it)| !voters.contains(id) && stays(self.config, it));
            voters.extend(third.map(|(id, _)| id));
        }
        let mut bootstrap = ShardBootstrap::new(voters, tie_breaker, shard.revised);
        bootstrap.empty_in = Some(self.config.cluster);
        Some(Shard { bootstrap: Some(bootstrap), ..shard })
    }

    /// This shard under the next log id, if it cannot start on its initial voters but could on others.
    pub(crate) fn restarted(self) -> Option<Shard> {
        let first = &self.shard.bootstrap.as_ref()?.first;
        if !self.awaits_start() || Quorum::of(first).is_met(|id| lists::is_online(self.config, id))
        {
            return None;
        }
        let mut shard = Shard { log: self.config.last_log.next(), ..self.shard.clone() };
        shard.copies.clear();
        if self.wanted_copies().is_some() {
            shard.placements.retain(|place| !matches!(place, PlacementEntry::Joined(_)));
        }
        for node in placer::initial_servers(ShardRef { shard: &shard, ..self }) {
            lists::insert(&mut shard.placements, node);
        }
        let placed = ShardRef { shard: &shard, ..self };
        // Like any other shard, it waits for a master that is away rather than lower its write quorum.
        // It must not wait for the removal of a dynamic one, because that waits for this shard's quorum.
        let staying = placed.masters().filter(|(_, server)| stays(self.config, server));
        let voters_min = first.incoming.voters.len().min(staying.count());
        let restarted = placed.started_empty()?;
        (restarted.bootstrap.as_ref()?.pending_voters.len() >= voters_min).then_some(restarted)
    }
}

/// Whether `server` is online, or remains a member while it is away.
fn stays(config: &Configuration, server: &Server) -> bool {
    server.status == ServerStatus::Online
        || server.registration == Registration::Static
        || config.defaults.auto_remove == AutoRemove::Never
}

/// Starts those of these shards again that still cannot start on their initial voters.
pub(crate) fn restart(config: &mut Configuration, logs: &[LogId]) -> Applied {
    let mut applied = Applied::Unchanged;
    for log in logs {
        let Some(old) = config.shard_of(*log) else { continue };
        let Some(shard) = old.restarted() else { continue };
        let ((name, shard_name), mut database) = (old.names(), old.database.clone());
        config.last_log = shard.log;
        database.shards.insert(shard_name, shard.into());
        config.databases.insert(&name, database);
        applied = Applied::Changed;
    }
    applied
}

impl Shard {
    /// Makes the log start from the content at `origin`, with `node` as its only initial voter. No copy
    /// is available until it has initialized the log.
    pub(crate) fn start_from(
        &mut self,
        node: NodeId,
        origin: ImportOrigin,
        version: ConfigVersion,
    ) {
        if self.copies.insert(node, CopyStatus::NotAvailable).is_none() {
            lists::insert(&mut self.placements, node);
        }
        self.copies.values_mut().for_each(|status| *status = CopyStatus::NotAvailable);
        let bootstrap = ShardBootstrap::new(BTreeSet::from([node]), node, version);
        self.bootstrap = Some(ShardBootstrap { origin: Some(origin), ..bootstrap });
        self.revised = version;
    }

    /// The log's committed first entry, if `node` must write it unless it has the log already.
    #[must_use]
    pub fn first_entry(&self, node: NodeId) -> Option<Entry> {
        let bootstrap = self.bootstrap.as_ref().filter(|it| it.pending_voters.contains(&node))?;
        let payload = Payload::Membership(bootstrap.first.clone());
        Some(Entry { index: Index(1), term: Term(1), payload })
    }

    /// The bootstrap state that remains once a leader has reported that `nodes` need not start the log.
    pub(crate) fn bootstrap_without(&self, nodes: &BTreeSet<NodeId>) -> Option<ShardBootstrap> {
        let mut bootstrap = self.bootstrap.clone()?;
        bootstrap.led = true;
        bootstrap.pending_voters.retain(|id| !nodes.contains(id));
        Some(bootstrap).filter(|f| !f.pending_voters.is_empty())
    }
}
