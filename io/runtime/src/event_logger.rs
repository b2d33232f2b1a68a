//! Writes log lines for the events that the core reports.
//!
//! The remedy for a condition is logged only through [`Event::Condition`], so that it is the one that
//! status gives.

use std::net::SocketAddr;
use std::sync::Arc;

use quorate_node::ClusterEvent;
use quorate_node::configuration::{
    Absorption, Configuration, Impairment, Registration, Role, Server, ServerStatus,
};
use quorate_node::shard::{CopyHash, Verdict};
use quorate_node::space::{DiskSpace, SpaceLevel};
use quorate_node::wording;
use quorate_node::{ConditionReport, Severity};
use quorate_node::{ConfigVersion, Event, NodeId, State};
use tokio::time::Instant;
use tracing::{debug, error, info, warn};

use super::log_throttle::LogThrottle;

/// Logs core events. Keeps the previous cluster configuration to log what changed and to map node
/// ids to names.
#[derive(Debug)]
pub(super) struct EventLogger {
    me: NodeId,
    last_config: Option<Arc<Configuration>>,
    /// The version that the node had stored when it started, until that version has been logged.
    stored: Option<ConfigVersion>,
    state: Option<State>,
    auth_failure: LogThrottle,
}

impl EventLogger {
    pub(super) fn new(me: NodeId, stored: Option<ConfigVersion>) -> Self {
        Self { me, last_config: None, stored, state: None, auth_failure: LogThrottle::default() }
    }

    /// Writes the operator's log lines for `event`, if it has any.
    pub(super) fn log(&mut self, event: &Event) {
        match event {
            Event::Cluster(ClusterEvent::Configuration(configuration)) => {
                self.log_configuration(configuration)
            }
            Event::Cluster(ClusterEvent::State(state)) => self.log_state(*state),
            Event::Cluster(ClusterEvent::Coordinator { node, term }) => {
                self.log_coordinator(*node, term.0)
            }
            Event::Cluster(ClusterEvent::Refused { peer }) => self.auth_failure(*peer),
            Event::Cluster(ClusterEvent::JoinRefused(rejection)) => {
                warn!(reason = %wording::rejection(rejection), "join request rejected; retrying");
            }
            Event::Condition { report, count } => log_condition(report, *count),
            Event::ConditionEnded { code, server } => info!(code, server, "condition ended"),
            Event::DiskLevel { level, space: DiskSpace { free_bytes, .. } } => match level {
                SpaceLevel::Exhausted => error!(free_bytes, "disk is full; no writes fit"),
                SpaceLevel::Full => warn!(free_bytes, "disk is nearly full; databases cannot grow"),
                SpaceLevel::Low => warn!(free_bytes, "disk is short of space; keeping short logs"),
                SpaceLevel::Ample => info!(free_bytes, "disk has room again"),
            },
            Event::Cluster(ClusterEvent::ImportStarted { into }) => warn!(
                %into,
                "merging this single-server cluster into another; writes are paused until its \
                 databases are imported. They lose commitInZone, and only the other cluster's \
                 users, tokens, keys and origins apply to them"
            ),
            Event::CopyReleased { database, shard, is_replaced: true } => warn!(
                %database, %shard,
                "the disk has no room for a second copy; deleting the unusable one before the full sync"
            ),
            Event::CopyReleased { database, shard, is_replaced: false } => {
                info!(%database, %shard, "shard has moved to other servers; deleting the local copy")
            }
            Event::ShardImported { database, shard } => info!(%database, %shard, "shard imported"),
            Event::ImportFailed { database, shard, reason } => error!(
                %database, %shard, %reason,
                "shard import failed; retrying. After a merge, do not remove backup/clusters, which \
                 holds the only copy"
            ),
            Event::Cluster(ClusterEvent::StalePeer { peer, reason }) => warn!(
                peer = self.name(*peer),
                id = %peer,
                %reason,
                "rejected a peer with a restored or cloned data directory; keep that \
                 directory, and see the message with which the peer has stopped"
            ),
            Event::Copies(_)
            | Event::KnownOwner { .. }
            | Event::LocalPeers(_)
            | Event::Cluster(
                ClusterEvent::NoQuorum(_)
                | ClusterEvent::QuorumRestored
                | ClusterEvent::Split { .. }
                | ClusterEvent::ConfigurationCurrent(_)
                | ClusterEvent::Impaired(_),
            ) => {}
            Event::Owner { log, term, takeover: Some((before, reason)), .. } => {
                let shard = self.last_config.as_ref().and_then(|config| config.shard_of(*log));
                let (database, shard) = shard.map(|it| (it.database_name, it.name)).unzip();
                let (from, term) = (self.name(*before), term.0);
                info!(database, shard, term, from, %reason, "this node has taken a shard over");
            }
            Event::Owner { log, node, term, takeover: None } => {
                debug!(log = log.0, owner = self.name(*node), term = term.0, "shard owner changed")
            }
            Event::TransferStarted { database, shard, donor, reason } => info!(
                    %database, %shard, donor = self.name(*donor), %reason,
                "snapshot transfer started"
            ),
            Event::TransferCompleted { database, shard, donor, bytes, resumed_bytes, ms } => info!(
                %database, %shard, donor = self.name(*donor), bytes, reused_bytes = resumed_bytes, ms,
                "snapshot transfer completed"
            ),
            Event::CopiesCompared { database, shard, copies } => {
                self.log_comparison(database, shard, copies);
            }
            Event::TransferFailed { database, shard, donor: Some(donor), reason } => warn!(
                %database, %shard, donor = self.name(*donor), %reason,
                "snapshot transfer failed; resuming from another donor"
            ),
            Event::TransferFailed { database, shard, donor: None, reason } => warn!(
                %database, %shard, %reason,
                "cannot write the received snapshot; retrying. Check the data directory's disk"
            ),
            Event::Cluster(ClusterEvent::Damaged) => error!(
                "DAMAGED: records of the log are lost and this node no longer votes; it rejoins \
                 under a new identity once the other servers have a quorum in every log"
            ),
            Event::LogUnreadable { log, index } => error!(
                log = log.0,
                entry = index.0,
                "log entry is unreadable; a copy or backup that needs it gets a snapshot instead. \
                 Check the disk"
            ),
            Event::BackupLost { database, shard, loss } => warn!(
                database, shard, %loss,
                "the backup store has lost data; uploading it again. Earlier points may be gone"
            ),
            Event::BackupStoreHangs { seconds } => {
                warn!(seconds, "the backup store does not answer; waiting for it");
            }
            Event::BackupRecipientsDiffer => warn!(
                "--backup-recipient differs from the keys of the cluster's backup; see `quorate \
                 status`"
            ),
            Event::Cluster(ClusterEvent::Paused { ms }) => warn!(
                ms,
                "process was paused (suspended, stopped or starved of CPU); discounting the pause \
                 in failure detection"
            ),
        }
    }

    fn auth_failure(&mut self, peer: SocketAddr) {
        if let Some(not_logged) = self.auth_failure.should_log(peer.ip(), Instant::now()) {
            warn!(
                %peer,
                not_logged,
                "peer authentication failed: group name, password or encryption settings differ; \
                 make them equal on both nodes. Invisible characters, such as a byte order mark or \
                 a trailing space, are part of a password. To join nodes that were started without a \
                 password, pass a copy of their user's ~/.quorate/password with --password-file"
            );
        }
    }

    fn log_state(&mut self, state: State) {
        if self.state.replace(state) == Some(state) {
            return;
        }
        match state {
            State::Discovering => info!("looking for other nodes"),
            State::Founding => info!("no cluster found; creating a new one"),
            State::Joining => info!("cluster found; joining"),
            State::Returning => info!("rejoining the cluster"),
            State::Member => info!("this node is a cluster member"),
            State::Leaving => info!("handing over leadership before shutdown"),
            State::Left => info!("disconnected from the cluster"),
        }
    }

    fn log_comparison(&self, database: &str, shard: &str, copies: &[CopyHash]) {
        let with = |verdicts: &[Verdict]| {
            let selected = copies.iter().filter(|copy| verdicts.contains(&copy.verdict));
            selected.map(|copy| self.name(copy.node)).collect::<Vec<_>>().join(", ")
        };
        let entry = copies.iter().find_map(|copy| Some(copy.hashed.as_ref().ok()?.at.index.0));
        let confirmed = with(&[Verdict::Majority, Verdict::Confirmed]);
        let (outvoted, disputed) = (with(&[Verdict::Outvoted]), with(&[Verdict::Disputed]));
        if !disputed.is_empty() {
            error!(
                database,
                shard, entry, disputed, "copies differ without a majority; see `quorate status`"
            );
        } else if !outvoted.is_empty() {
            warn!(
                database,
                shard, entry, confirmed, outvoted, "copies differ; replacing the outvoted ones"
            );
        } else {
            info!(database, shard, entry, confirmed, "copies compared");
        }
    }

    fn log_coordinator(&self, node: Option<NodeId>, term: u64) {
        match node {
            Some(node) if node == self.me => info!(term, "this node is the coordinator"),
            Some(node) => info!(term, coordinator = self.name(node), "coordinator elected"),
            None => info!(term, "waiting for a coordinator to be elected"),
        }
    }

    fn log_configuration(&mut self, new: &Arc<Configuration>) {
        // A starting node replays its log. Those changes were logged when they happened.
        if self.stored.is_some_and(|stored| new.version < stored) {
            return;
        }
        self.stored = None;
        let old = self.last_config.replace(Arc::clone(new));
        // The first configuration after a start or join is logged as one line. Later changes get
        // one line each.
        let Some(old) = old.filter(|old| old.cluster == new.cluster) else {
            let servers: Vec<&str> = new.servers.values().map(|s| s.name.as_str()).collect();
            let (cluster, version) = (new.cluster, new.version.0);
            info!(%cluster, version, servers = servers.join(", "), "cluster configuration loaded");
            return;
        };
        let version = new.version.0;
        for (id, server) in &new.servers {
            match old.servers.get(id) {
                None => log_server_joined(version, *id, server, &old),
                Some(before) => log_server_changes(version, before, server),
            }
        }
        for (id, server) in old.servers.iter().filter(|(id, _)| !new.servers.contains_key(*id)) {
            let replaced = new.servers.values().any(|s| s.replaces.contains(id));
            if *id == self.me && self.state == Some(State::Leaving) {
                info!(version, "this node was removed from the cluster for graceful shutdown");
            } else if *id == self.me {
                warn!(version, "this node was removed from the cluster");
            } else if !replaced {
                warn!(version, server = server.name, %id, "server removed");
            }
        }
        log_databases_and_merges(&old, new);
    }

    fn name(&self, node: NodeId) -> String {
        self.last_config.as_ref().map_or_else(|| node.short(), |c| c.name_of(node))
    }
}

fn log_condition(report: &ConditionReport, count: usize) {
    let (code, similar) = (&report.code, (count > 1).then(|| count - 1));
    match report.severity {
        Severity::Critical => error!(code, similar, "{report}"),
        Severity::Warning | Severity::Info => warn!(code, similar, "{report}"),
    }
}

fn role_and_registration(server: &Server) -> (&'static str, &'static str) {
    let role = if server.role == Role::Master { "master" } else { "replica" };
    (role, if server.registration == Registration::Static { "static" } else { "dynamic" })
}

fn log_server_joined(version: u64, id: NodeId, joined: &Server, old: &Configuration) {
    let (server, addr) = (&joined.name, joined.addresses.node);
    let (role, registration) = role_and_registration(joined);
    match joined.replaces.first().copied().filter(|before| old.servers.contains_key(before)) {
        Some(previous_id) => {
            info!(version, server, %id, %previous_id, %addr, "server rejoined with a new id");
        }
        None => info!(version, server, %id, %addr, %role, %registration, "server joined"),
    }
}

fn log_server_changes(version: u64, before: &Server, after: &Server) {
    let (server, (role, registration)) = (&after.name, role_and_registration(after));
    match (before.status, after.status) {
        (ServerStatus::Online, ServerStatus::Away) => {
            warn!(version, server, "server is AWAY; it remains a member");
        }
        (ServerStatus::Away, ServerStatus::Online) => {
            info!(version, server, "server is back online")
        }
        _ => {}
    }
    match after.impairment {
        Some(Impairment { ailment, probation }) if before.impairment.is_none() => {
            let probation_s = probation.as_secs();
            warn!(version, server, reason = %ailment, probation_s, "server is UNHEALTHY");
        }
        None if before.impairment.is_some() => info!(version, server, "server is healthy again"),
        _ => {}
    }
    if before.name != after.name {
        info!(version, server, previous_name = before.name, "server renamed");
    }
    if before.role != after.role {
        info!(version, server, %role, "server role changed");
    }
    if before.registration != after.registration {
        info!(version, server, %registration, "server registration changed");
    }
    if before.addresses != after.addresses {
        info!(version, server, addr = %after.addresses.node, "server addresses changed");
    }
}

fn log_databases_and_merges(old: &Configuration, new: &Configuration) {
    let version = new.version.0;
    for change in new.databases.changes_since(&old.databases) {
        if change.before.is_none() {
            info!(version, database = change.name, "database created");
        } else if change.after.is_none() {
            info!(version, database = change.name, "database dropped");
        }
    }
    for (other, state) in &new.absorbed {
        match (old.absorbed.get(other), state) {
            (None, Absorption::Offered) => {
                info!(version, %other, "found another cluster of this group; offered to merge it into this one");
            }
            (Some(Absorption::Offered) | None, Absorption::Done) => {
                info!(version, %other, "another cluster merged into this one");
            }
            _ => {}
        }
    }
    if let (None, Some(dissolved)) = (&old.dissolved_into, &new.dissolved_into) {
        warn!(version, into = %dissolved.into, "this cluster dissolved into another cluster of its group");
    }
}
