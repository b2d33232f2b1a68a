//! Finds the conditions of this node, of the other servers and of the cluster.

use std::collections::BTreeMap;
use std::time::Duration;

use super::cause::Cause;
use super::condition::{Condition, ShardName, Subject};
use super::inspector::Inspector;
use crate::backup::WrongClock;
use crate::configuration::{
    Absorption, Configuration, ConfigurationQueries as _, Impairment, Role, ServerStatus,
};
use crate::ids::{LogId, NodeId};
use crate::raft::Latency;
use crate::shards::backups::Backups;
use crate::space::{Disk, SpaceLevel};
use crate::wire::PeerInfo;
use crate::{BootstrapBlocker, SeedSourceState, State};
use quorate_cluster::Link;

impl Inspector<'_> {
    /// Adds the conditions that concern no single shard. Those of the shards are already in `found`.
    pub(super) fn check_servers(&self, found: &mut Vec<Condition>) {
        let mut own = Vec::new();
        own.extend(self.peer(self.id()).is_damaged.then_some(Cause::LogDamaged));
        let waited = self.lifecycle.storage_wait;
        if self.is_long(waited) {
            own.push(Cause::DiskSlow { seconds: waited.as_secs() });
        }
        self.check_membership(&mut own);
        self.check_discovery(&mut own);
        own.extend(self.disk_shortage());
        own.extend(self.process.check_certificate());
        if self.node_config.backup.is_none() && self.backups.has_peer_that_backs_up(self.now) {
            own.push(Cause::BackupOff);
        }
        if Backups::has_other_recipients(self) {
            own.push(Cause::BackupRecipientsDiffer { is_uploading: self.backups.may_upload(self) });
        }
        let manifest_error = self.backups.unreported_manifest_error(self);
        own.extend(manifest_error.map(|error| Cause::BackupManifestFailing { error }));
        let store_error = self.backups.store_error().cloned();
        own.extend(store_error.map(|error| Cause::BackupRequestFailing { error }));
        let subject = || Subject::Server(self.server_name());
        found.extend(own.into_iter().map(|cause| Condition { subject: subject(), cause }));
        self.check_cluster(found);
        for &conflict in &self.lifecycle.log_conflicts {
            let (log, entry) = (self.name_of_log(conflict.log), conflict.index.0);
            let cause = Cause::LogConflict { seen_by: self.server_name(), log, entry };
            found.push(Condition { subject: Subject::Server(conflict.server.clone()), cause });
        }
        if let Some(config) = self.cluster_config {
            self.check_peers(config, found);
            self.check_releases(config, found);
            self.check_health(config, found);
            self.check_placement(config, found);
            self.check_followers(config, found);
            self.process.check_tokens(config, found);
            for WrongClock { server, ahead_ms, is_outvoted } in self.backups.wrong_clocks(self) {
                let cause =
                    Cause::ClockWrong { ahead_ms, seen_by: self.server_name(), is_outvoted };
                found.push(Condition { subject: Subject::Server(config.name_of(server)), cause });
            }
        }
    }

    /// The name by which the other servers know this node.
    pub(super) fn server_name(&self) -> String {
        let listed = self.cluster_config.and_then(|c| c.servers.get(&self.id()));
        listed.map_or_else(|| self.name(), |server| server.name.clone())
    }

    fn name_of_log(&self, log: LogId) -> String {
        match self.listed_shard(log) {
            Some(shard) => ShardName::from(shard).to_string(),
            None if log == LogId::CONFIGURATION => "the configuration".to_owned(),
            None => "a dropped shard".to_owned(),
        }
    }

    /// Whether `node` is reachable and does not abstain, as far as this node knows.
    pub(super) fn can_vote(&self, node: NodeId) -> bool {
        self.peer(node).is_reachable && !self.peer(node).is_damaged
    }

    fn disk_shortage(&self) -> Option<Cause> {
        let Disk { space, level, .. } = self.shards.disks().get(&self.id())?;
        let (free, missing) = (space.free_bytes, space.missing_bytes());
        match level {
            SpaceLevel::Ample => None,
            SpaceLevel::Low => Some(Cause::DiskLow { free }),
            SpaceLevel::Full | SpaceLevel::Exhausted => Some(Cause::DiskFull { free, missing }),
        }
    }

    /// Whether a wait is longer than an election could explain.
    pub(super) fn is_long(&self, waited: Duration) -> bool {
        // One timeout to notice the loss of a leader, and one to elect the next.
        waited >= self.options.timings.election_max * 2
    }

    fn check_membership(&self, own: &mut Vec<Cause>) {
        if self.state != State::Member {
            let advice = self.lifecycle.join_advice.clone();
            let refusal =
                if advice.is_none() { self.lifecycle.join_refusal.cloned() } else { None };
            own.extend(advice.map(|advice| Cause::JoinWithoutQuorum { advice }));
            own.push(match refusal {
                Some(reason) => Cause::JoinRefused { reason },
                None => Cause::NotMember { state: self.state },
            });
            return;
        }
        if self.lifecycle.needed_by.is_some() {
            own.push(Cause::Removed {
                needed_by: self
                    .lifecycle
                    .needed_by
                    .clone()
                    .unwrap_or_default()
                    .into_iter()
                    .map(|log| self.name_of_log(log))
                    .collect(),
            });
            return;
        }
        match self.cluster_config {
            None => own.push(Cause::ConfigurationBehind),
            Some(_) if !self.lifecycle.is_listed_online => own.push(Cause::ConfigurationBehind),
            // With a coordinator, it is about to catch up.
            Some(_)
                if self.peers_ahead().next().is_some() && self.lifecycle.no_quorum.is_some() =>
            {
                own.push(Cause::ConfigurationBehind);
            }
            Some(_) if self.lifecycle.may_archive_databases => own.push(Cause::MergePending),
            Some(_) => {}
        }
    }

    /// The peers that have applied a later configuration of this cluster than this node.
    pub(super) fn peers_ahead(&self) -> impl Iterator<Item = &Link> {
        let is_ahead = |info: &PeerInfo| {
            self.cluster_config
                .is_some_and(|own| info.cluster == Some(own.cluster) && info.version > own.version)
        };
        self.links
            .all
            .values()
            .filter(move |it| it.usable() && it.info.as_ref().is_some_and(is_ahead))
    }

    fn check_discovery(&self, own: &mut Vec<Cause>) {
        let blocker = self.lifecycle.bootstrap_blocker;
        let failing = self.options.seed_sources.iter().filter_map(|source| match &source.state {
            SeedSourceState::Ok { .. } => None,
            SeedSourceState::Pending => Some(format!("{}: no response yet", source.name)),
            SeedSourceState::Failed { error } => Some(format!("{}: {error}", source.name)),
        });
        let unreachable = blocker.and_then(|blocker| match blocker {
            BootstrapBlocker::SourceUnavailable => None,
            BootstrapBlocker::SeedsUnreachable => Some(
                "none of the listed nodes is reachable; check their ports, the firewall and this \
                 node's log, which names peers that it has refused, or list this node too if it is \
                 the first of a new cluster",
            ),
            BootstrapBlocker::MajorityUnreachable => Some(
                "no cluster has answered yet, and a new one needs a majority of the listed servers; \
                 start them, and check their ports and the firewall. If fewer servers exist, start \
                 each with --expect and their number",
            ),
        });
        let unreachable = unreachable.map(str::to_owned);
        let blocks_bootstrap = blocker.is_some();
        let problems = failing.chain(unreachable);
        own.extend(problems.map(|problem| Cause::DiscoveryFailing { problem, blocks_bootstrap }));
        let peers = self.lifecycle.refused_addresses.clone();
        if !peers.is_empty() {
            own.push(Cause::HandshakeRefused { peers });
        }
    }

    fn check_cluster(&self, found: &mut Vec<Condition>) {
        let mut add = |cause| found.push(Condition { subject: Subject::Cluster, cause });
        if let Some(details) = self.lifecycle.no_quorum.clone() {
            add(Cause::NoQuorum { details });
        }
        if let Some(other) = self.backups.predecessor(self) {
            add(Cause::BackupOfOtherCluster { other });
        }
        for (other, obstacle) in self.lifecycle.splits {
            let (other, obstacle) = (*other, obstacle.clone());
            // Only a server of release 0.3 keeps running beside its successor. Its attempt to merge
            // erases the record of it, even if it then fails.
            let is_predecessor = self.cluster_config.is_some_and(|config| {
                config.origin == other
                    || config.absorbed.get(&other) == Some(&Absorption::Abandoned)
            });
            add(Cause::Split { other, is_predecessor, obstacle, seen_by: self.server_name() });
        }
        if let Some((missing @ 1.., expected)) = self.expected_servers() {
            add(Cause::ServersExpected { missing, expected });
        }
    }

    /// The number of masters that a new cluster with `--expect` has admitted but not yet made voters.
    /// Until it has, its quorum is smaller than the operator has asked for.
    /// Test: `new_cluster_is_not_ready_before_the_expected_masters_vote`.
    pub(super) fn expected_voters_missing(&self) -> usize {
        let (Some(config), Some(raft)) = (self.cluster_config, self.raft) else { return 0 };
        if config.last_log != LogId::CONFIGURATION {
            return 0;
        }
        let servers = config.servers.values();
        let masters =
            servers.filter(|it| it.role == Role::Master && it.status == ServerStatus::Online);
        let own = self.options.defaults.expect;
        let expected = masters.take(config.defaults.expect.max(own) as usize).count();
        expected.saturating_sub(raft.membership().incoming.voters.len())
    }

    /// Like [`Self::expected_servers`], for a node whose own `--expect` is higher than that of the new
    /// cluster that it has joined. Test: `joiner_is_not_ready_before_its_own_expect_is_met`.
    pub(super) fn own_expected_servers(&self) -> Option<(u32, u32)> {
        let (config, own) = (self.cluster_config?, self.options.defaults.expect);
        let present = u32::try_from(config.servers.len()).unwrap_or(u32::MAX);
        let is_new = config.last_log == LogId::CONFIGURATION;
        (is_new && own > config.defaults.expect.max(present)).then(|| (own - present, own))
    }

    /// Until `--expect` is met: the number of servers that are missing, and the number expected.
    pub(super) fn expected_servers(&self) -> Option<(u32, u32)> {
        let config = self.cluster_config.filter(|config| !config.expect_met)?;
        let present = u32::try_from(config.servers.len()).unwrap_or(u32::MAX);
        Some((config.defaults.expect.saturating_sub(present), config.defaults.expect))
    }

    fn check_peers(&self, config: &Configuration, found: &mut Vec<Condition>) {
        // A removal needs a coordinator, and would make a shard's loss of quorum permanent.
        let lacks_servers = |condition: &Condition| {
            matches!(
                condition.cause,
                Cause::ShardNoQuorum { .. }
                    | Cause::ShardUnserved { .. }
                    | Cause::ShardNoUsableCopy { .. }
                    | Cause::ShardStuck { .. }
            )
        };
        let has_coordinator = self.raft.is_some_and(|raft| raft.leader().is_some());
        let is_removable = has_coordinator && !found.iter().any(lacks_servers);
        for (node, server) in config.servers.iter().filter(|(node, _)| **node != self.id()) {
            // A link that loses large packets works for a moment whenever it is opened again.
            let is_direct = self.peer(*node).is_reachable && self.links.relay_to(*node).is_none();
            let cause = match (server.status, is_direct) {
                (_, true) if self.peer(*node).is_damaged => Cause::LogDamaged,
                (ServerStatus::Online, true) => continue,
                (ServerStatus::Online, false) => {
                    Cause::ServerUnreachable { from: self.server_name() }
                }
                (ServerStatus::Away, is_back) => {
                    Cause::ServerAway { is_removable: is_removable && !is_back }
                }
            };
            found.push(Condition { subject: Subject::Server(server.name.clone()), cause });
        }
    }

    fn check_releases(&self, config: &Configuration, found: &mut Vec<Condition>) {
        if let Some(version) = config.pending_version() {
            let cause =
                Cause::UpgradePending { version, remaining: config.servers_without(version) };
            found.push(Condition { subject: Subject::Cluster, cause });
        }
        for &peer in &self.lifecycle.diverged_peers {
            let cause = Cause::ConfigurationDiverged { seen_by: self.server_name() };
            found.push(Condition { subject: Subject::Server(config.name_of(peer)), cause });
        }
    }

    fn check_health(&self, config: &Configuration, found: &mut Vec<Condition>) {
        for (node, server) in
            config.servers.iter().filter(|(_, it)| it.status == ServerStatus::Online)
        {
            let Some(Impairment { ailment, probation }) = self.cluster.health(*node).impairment
            else {
                continue;
            };
            let is_static_owner = config.shards().any(|shard| shard.is_static_owner(*node));
            let cause = Cause::ServerUnhealthy {
                ailment,
                probation_s: probation.as_secs(),
                is_static_owner,
            };
            found.push(Condition { subject: Subject::Server(server.name.clone()), cause });
        }
    }

    /// Finds the reachable servers that are slow to acknowledge this node's entries.
    fn check_followers(&self, config: &Configuration, found: &mut Vec<Condition>) {
        let mut late: BTreeMap<NodeId, Latency> = BTreeMap::new();
        for (log, local) in self.shards.awake_shards() {
            // A new copy acknowledges nothing until it has been transferred.
            let moving = config.shard_of(log).filter(|shard| shard.shard.is_moving);
            let is_new = |node| moving.is_some_and(|shard| shard.arrivals().any(|it| it == node));
            for (node, latency) in local.log().followers(self.now) {
                if self.is_long(Duration::from_micros(latency.waiting_us)) && !is_new(node) {
                    let total = late.entry(node).or_default();
                    *total = total.combine(latency);
                }
            }
        }
        late.retain(|node, _| self.peer(*node).is_reachable);
        for (node, Latency { behind, waiting_us, .. }) in late {
            let (owner, seconds) =
                (self.server_name(), Duration::from_micros(waiting_us).as_secs());
            let cause = Cause::FollowerBehind { owner, entries: behind, seconds };
            found.push(Condition { subject: Subject::Server(config.name_of(node)), cause });
        }
    }
}
