//! One node of a cluster: routes each input to the component that handles it.
//!
//! A component owns private state and never sees the `Node`: it borrows what it needs through
//! `context`, and returns whatever another component must act on. The `impl Node` blocks connect
//! the components, and hold the logic that spans several of them, such as the link handshake.

mod actions;
mod advance;
mod api;
mod context;
mod control;
mod identity;
mod lifecycle;
mod peers;
mod persist;
mod schedule;
mod shards;
mod space;
mod status;
mod sync;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use rand_chacha::ChaCha8Rng;
use rand_core::{Rng as _, SeedableRng as _};

use self::context::{context, view};
use self::control::barrier::barrier_check;
use self::identity::LocalIdentity;
use self::lifecycle::{CurrentState, Lifecycle, lifecycle_context};
use self::persist::AfterPersist;
use self::shards::owner_commands::{Assignment, Requester};
use self::shards::sql_router::sql_context;
use crate::backup::{BackupReport, Stamp};
use crate::configuration::Configuration;
use crate::history::LOST_WRITES_GAP;
use crate::ids::{ClusterId, CommandId, Index, LinkId, LogId, NodeId, PersistId};
use crate::layout::Layout;
use crate::raft::{Message, Raft, RaftSettings, SnapshotData};
use crate::shard::Shard;
use crate::storage::{Recovered, RecoveredLog};
use crate::time::{Time, WallTime};
use crate::wire::{self, Packet, PeerInfo};

pub use self::api::*;
pub use self::control::config_log::decode_command;
pub use self::lifecycle::{MergeError, State, Transition};
pub use self::peers::seeds::{BootstrapBlocker, SeedSource, SeedSourceKind, SeedSourceState};
pub use self::shards::direct_reads::{DirectRead, PermitUpdate, ReadPermits};
pub use self::shards::stuck::{StuckCopy, StuckShard};
pub use self::status::advice::RecoveryAdvice;
pub use self::status::cause::{Cause, MissingVoters};
pub use self::status::condition::{
    Blocked, Condition, ConditionKind, ConditionReport, Severity, ShardName, Subject,
};
pub use self::status::departure::{Departure, QuorumLoss};
pub use self::status::readiness::{NotReady, ReadyFor};
pub use self::sync::resync::{LocalCopyStatus, ResyncStatus};
pub use crate::local_peers::{LocalAccess, LocalPeers};

/// One node of a cluster. See the crate's documentation for the contract.
#[derive(Debug)]
pub struct Node {
    config: NodeConfig,
    rng: ChaCha8Rng,
    now: Time,
    out: VecDeque<Output>,
    stopped: bool,
    /// The stop reason, held back so that [`Output::Stop`] is the last output of the current input.
    stopping: Option<StopReason>,

    identity: LocalIdentity,
    state: CurrentState,
    persist: persist::PersistQueue,

    raft: Option<Raft>,
    cluster_config: Option<Arc<Configuration>>,
    /// The configuration that peers relayed after this node's removal: see [`Node::latest_config`].
    relayed_config: Option<Arc<Configuration>>,
    shard_index: shards::index::ShardIndex,

    reported: status::report::Reported,
    monitor: status::monitor::Monitor,
    links: peers::links::Links,
    witness: peers::witness::Witness,
    duplicates: peers::duplicate_id::DuplicateLinks,
    local_peers: LocalPeers,
    space: space::SpaceManager,
    sqlite_versions: peers::sqlite_versions::SqliteVersions,
    dialer: peers::dialer::Dialer,
    detector: peers::failure_detector::FailureDetector,
    lifecycle: Lifecycle,
    coordinator: control::coordinator::CoordinatorState,
    requests: control::requests::Requests,
    barriers: control::barrier::Barriers,
    shards: shards::registry::ShardRegistry,
    duties: shards::duties::ShardDuties,
    sql: shards::sql_router::SqlRouter,
    owner_commands: shards::owner_commands::OwnerCommands,
    verifications: sync::verify::Verifications,
    restores: sync::restore::Restores,
    copies: sync::Copies,
    backups: shards::backups::Backups,
    stats: status::stats::StatsCollector,
    counters: Counters,
    schedule: schedule::Schedule,
}

impl Node {
    /// Creates a node from the `recovered` storage state. All its randomness derives from `seed`.
    /// The first outputs are available immediately.
    #[must_use]
    pub fn new(config: NodeConfig, recovered: Recovered, seed: [u8; 32], now: Time) -> Self {
        let mut rng = ChaCha8Rng::from_seed(seed);
        let Recovered { identity, write_count, peers: records, mut logs } = recovered;
        let is_damaged = logs.values().any(|log| log.damaged);
        let began_at = identity.incarnations.last().map_or(0, |last| last.writes_before);
        let gap = if is_damaged { LOST_WRITES_GAP } else { 0 };
        let writes = write_count.max(began_at).saturating_add(gap);
        let identity = LocalIdentity::new(identity, &config, rng.next_u64(), writes);
        let (member, number) = (identity.cluster.is_some(), identity.incarnation().number);
        let local_peers = LocalPeers::new(identity.node, number, config.local_access);
        let mut node = Self {
            config,
            rng,
            now,
            out: VecDeque::new(),
            stopped: false,
            stopping: None,
            identity,

            state: CurrentState::at_start(member),
            persist: persist::PersistQueue::new(writes),
            raft: None,

            cluster_config: None,
            relayed_config: None,
            shard_index: shards::index::ShardIndex::default(),
            reported: status::report::Reported::default(),
            monitor: status::monitor::Monitor::default(),
            links: peers::links::Links::default(),
            witness: peers::witness::Witness::new(records),
            local_peers,
            duplicates: peers::duplicate_id::DuplicateLinks::default(),
            space: space::SpaceManager::default(),
            sqlite_versions: peers::sqlite_versions::SqliteVersions::default(),
            dialer: peers::dialer::Dialer::default(),
            detector: peers::failure_detector::FailureDetector::default(),
            lifecycle: Lifecycle::new(now, logs.keys().copied().collect()),
            coordinator: control::coordinator::CoordinatorState::default(),
            requests: control::requests::Requests::default(),
            barriers: control::barrier::Barriers::default(),
            shards: shards::registry::ShardRegistry::default(),
            duties: shards::duties::ShardDuties::default(),
            sql: shards::sql_router::SqlRouter::default(),
            owner_commands: shards::owner_commands::OwnerCommands::default(),
            verifications: sync::verify::Verifications::default(),
            restores: sync::restore::Restores::default(),
            copies: sync::Copies::default(),
            backups: shards::backups::Backups::default(),
            stats: status::stats::StatsCollector::default(),
            counters: Counters::default(),
            schedule: schedule::Schedule::new(now),
        };
        node.shards.now = now;
        node.out.push_back(Output::Event(Event::State(node.state())));
        node.persist.push(node.identity.storage_op(), Some(AfterPersist::IncarnationDurable));
        if member {
            let mut configuration = logs.remove(&LogId::CONFIGURATION).unwrap_or_default();
            // A node abstains in all logs or in none, so that replacing it changes no quorum.
            if is_damaged {
                logs.values_mut().chain([&mut configuration]).for_each(|log| log.damaged = true);
                // Apply nothing more: a lost record may have overwritten entries that remain.
                logs.values_mut().for_each(|log| log.hard_state.commit = Index::ZERO);
                node.out.push_back(Output::Event(Event::Damaged));
            }
            node.shards.recovered = logs;
            node.persist.commit = configuration.hard_state.commit.max(configuration.snapshot.index);
            node.open_log(configuration);
        }
        node.advance();
        node
    }

    /// Processes one input at time `now`. The caller must drain [`Node::poll_output`] afterwards.
    pub fn handle(&mut self, now: Time, input: Input) {
        if self.stopped {
            return;
        }
        debug_assert!(self.out.is_empty(), "drain all outputs before the next input");
        self.now = self.now.max(now);
        self.shards.now = self.now;
        self.shards.wall = self.backups.begin_input(self.now, self.config.backup.as_ref());
        let slack = match &input {
            Input::Timer => self.config.timings.heartbeat / 4,
            _ => Duration::ZERO,
        };
        self.schedule.begin_input(self.now, slack);
        self.detect_pause();
        self.route(input);
        self.advance();
    }

    /// Sets the wall-clock time of the next input. It labels log entries and backups, and is
    /// ignored unless [`NodeConfig::backup`] is set.
    pub fn set_wall_clock(&mut self, wall: WallTime) {
        self.backups.set_wall_clock(wall);
    }

    /// The time of day with which the latest input labelled entries, if this node backs up.
    #[must_use]
    pub fn time_of_day(&self) -> Option<Stamp> {
        self.shards.wall
    }

    /// The latest report about the continuous backup of the shard with this log.
    #[must_use]
    pub fn backup_report(&self, log: LogId) -> Option<&BackupReport> {
        self.backups.report(log)
    }

    /// Whether the keys of the continuous backup allow this node to upload to it.
    #[must_use]
    pub fn may_upload_backups(&self) -> bool {
        self.backups.may_upload(view!(self))
    }

    /// The next output, or `None` when all are drained.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.out.pop_front()
    }

    /// When [`Input::Timer`] is due; `None` once stopped.
    #[must_use]
    pub fn next_timeout(&self) -> Option<Time> {
        self.schedule.due()
    }

    /// The node id.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.identity.node
    }

    /// This run of the node.
    #[must_use]
    pub fn process(&self) -> crate::sql::ServerProcess {
        self.identity.process()
    }

    /// The lifecycle state.
    #[must_use]
    pub fn state(&self) -> State {
        self.state.into()
    }

    /// The local Raft instance of the configuration log, once the node has a cluster.
    #[must_use]
    pub fn configuration_log(&self) -> Option<&Raft> {
        self.raft.as_ref()
    }

    /// The local copy of the shard with this log, if any.
    #[must_use]
    pub fn shard(&self, log: LogId) -> Option<&Shard> {
        self.shards.shard(log)
    }

    /// The cluster layout for clients; `None` until the node has a configuration.
    #[must_use]
    pub fn layout(&self) -> Option<Layout> {
        let config = self.cluster_config.as_deref()?;
        Some(Layout::from_config(config, &self.shards.owners))
    }

    /// The applied cluster configuration.
    #[must_use]
    pub fn configuration(&self) -> Option<&Arc<Configuration>> {
        self.cluster_config.as_ref()
    }

    /// The cluster id, once it is durable.
    #[must_use]
    pub fn cluster(&self) -> Option<ClusterId> {
        self.identity.known_cluster()
    }

    fn route(&mut self, input: Input) {
        // These inputs usually affect only shards. Their handlers set the flag when needed.
        let shard_level = matches!(
            input,
            Input::Timer
                | Input::Packet { .. }
                | Input::Persisted { .. }
                | Input::Sql { .. }
                | Input::CancelSql { .. }
                | Input::Engine { .. }
                | Input::LogRead { .. }
                | Input::Copy { .. }
                | Input::Spool { .. }
                | Input::DiskSpace(_)
                | Input::SpaceReclaimed(_)
                | Input::Traffic { .. }
                | Input::Backup(_)
        );
        if !shard_level {
            self.schedule.mark_dirty();
        }
        match input {
            Input::Timer => {}
            Input::Datagram { from, bytes } => {
                if self.lifecycle.on_datagram(context!(self), &self.dialer, from, &bytes) {
                    self.schedule.dial_at(self.now);
                }
            }
            Input::LinkUp { link, peer, dialed, same_host } => {
                self.on_link_up(link, peer, dialed, same_host)
            }
            Input::LinkDown { link } => self.on_link_down(link),
            Input::DialFailed { addr, error } => {
                self.dialer.on_dial_failed(context!(self), addr, error)
            }
            Input::PeerRefused { from } => self.dialer.on_peer_refused(context!(self), from),
            Input::Packet { link, bytes } => self.on_packet(link, &bytes),
            Input::Persisted { id } => self.on_persisted(id),
            Input::StorageFailed { reason } => self.stop(StopReason::StorageFailed(reason)),
            Input::AddressesChanged { addresses } => self.on_addresses_changed(addresses),
            Input::Seeds { addrs, sources, join_targets } => {
                self.config.join.targets = join_targets;
                self.config.seed_sources = sources;
                self.config.seeds = addrs;
                self.schedule.dial_at(self.now);
            }
            Input::Command { id, command } => self.on_command(id, command),
            Input::Sql { id, request } => self.sql.on_sql(sql_context!(self), id, request),
            Input::CancelSql { id } => self.sql.on_cancel(context!(self), id),
            Input::Engine { log, epoch, answer } => {
                if let Some(shard) = self.shards.touch(log) {
                    shard.on_engine_response(self.now, epoch, answer);
                }
            }
            Input::LogRead { log, id, result } => {
                if let Some(shard) = self.shards.touch(log) {
                    shard.log_read(self.now, id, result);
                }
                self.backups.on_log_read(log);
            }
            Input::Copy { log, answer } => self.on_copy_answer(log, answer),
            Input::Spool { id, reply } => {
                self.sql.on_shard_response(sql_context!(self), id, reply.into())
            }
            Input::DiskSpace(space) => self.on_disk_space(space, false),
            Input::SpaceReclaimed(space) => self.on_disk_space(space, true),
            Input::Backup(result) => self.backups.on_result(context!(self), result),
            Input::Traffic { traffic } => {
                let mut stats = self.stats(self.now, traffic);
                if self.stats.needs_activity() {
                    stats.activity = self.activity(self.now);
                }
                self.stats.on_traffic(context!(self), &stats);
            }
        }
    }

    fn on_packet(&mut self, link: LinkId, bytes: &[u8]) {
        if self.duplicates.contains(link) {
            let writes = self.persist.synced();
            if let Some(reason) = self.duplicates.on_packet(context!(self), writes, link, bytes) {
                self.stop(reason);
            }
            return;
        }
        let Some(link_state) = self.links.all.get_mut(&link) else { return };
        let Ok(packet) = wire::decode_packet(bytes) else {
            self.counters.packets_bad += 1;
            // Keep an accepted link, so that its other packets are not lost.
            if !link_state.accepted {
                self.close(link);
            }
            return;
        };
        link_state.last_heard = self.now;
        let (peer, accepted) = (link_state.peer, link_state.accepted);
        let peer_cluster = link_state.info.as_ref().and_then(|info| info.cluster);
        // A peer that has moved to another cluster does not count as alive in this one.
        let foreign =
            peer_cluster.is_some() && self.raft.is_some() && peer_cluster != self.identity.cluster;
        if accepted && !foreign {
            self.detector.record_heard(peer, self.now);
        }
        let packet = match packet {
            Packet::Fragment { last, bytes } => match link_state.fragments.add(&bytes, last) {
                Ok(Some(message)) => message,
                Ok(None) => return,
                Err(_) => {
                    self.counters.packets_bad += 1;
                    return self.close(link);
                }
            },
            whole => whole,
        };
        if let Packet::Raft { writes, .. }
        | Packet::Logs { writes, .. }
        | Packet::Witnessed { writes, .. } = packet
        {
            link_state.writes = link_state.writes.max(writes);
        }
        // Routine packets are most of the traffic. They change nothing that the coordinator must
        // react to before its next timer.
        let routine = match &packet {
            Packet::Alive { .. }
            | Packet::Witnessed { .. }
            | Packet::DiskSpace { .. }
            | Packet::ReclaimSpace { .. }
            | Packet::Conditions(_) => true,
            Packet::Raft { .. } => {
                self.raft.as_ref().is_some_and(|raft| raft.membership().is_voter(peer))
            }
            Packet::Logs { .. }
            | Packet::Sql { .. }
            | Packet::SqlReply { .. }
            | Packet::SqlProgress { .. }
            | Packet::SqlCancel { .. }
            | Packet::OwnerQuery { .. }
            | Packet::OwnerAnswer { .. }
            | Packet::Copy { .. }
            | Packet::Copies { .. }
            | Packet::Backups { .. }
            | Packet::OwnerTask { .. }
            | Packet::OwnerOutcome { .. }
            | Packet::Verify { .. }
            | Packet::Verified { .. }
            | Packet::Barrier { .. }
            | Packet::BarrierReached { .. }
            | Packet::StatsRequest { .. }
            | Packet::StatsResponse { .. } => true,
            _ => false,
        };
        if !routine {
            self.coordinator.schedule_now();
        }
        // An idle node skips the coordinator's tasks, so mark the cluster state dirty.
        let is_config_log =
            matches!(&packet, Packet::Raft { log, .. } if *log == LogId::CONFIGURATION);
        if is_config_log || !routine {
            self.schedule.mark_dirty();
        }
        let own_cluster = self.identity.cluster;
        match packet {
            Packet::Hello(hello) => self.on_hello(link, hello),
            Packet::Welcome { incarnation } => self.on_welcome(link, incarnation),
            Packet::Stale(reason) => self.on_stale(link, reason),
            Packet::Witnessed { reports, .. } => self.on_witnessed(link, &reports),
            Packet::Challenge => self.on_challenge(),
            Packet::Conflict { log, index } => self.on_conflict(link, log, index),
            Packet::SqliteVersions(reports) => {
                if self.sqlite_versions.on_reports(view!(self), peer, &reports) {
                    self.refresh_all_policies();
                }
            }
            // All other packets require that the peer's incarnation is durably recorded.
            _ if !accepted => self.counters.messages_dropped += 1,
            Packet::PeerInfo(info) => self.on_peer_info(link, peer, &info),
            Packet::DiskSpace { space, level, answered } => {
                self.on_peer_disk_space(peer, (space, level), answered)
            }
            Packet::ReclaimSpace { number } => self.space.on_request(peer, number),
            Packet::Conditions(conditions) => self.monitor.on_conditions(link, conditions),
            Packet::LocalPeers(peers) => self.on_local_peers(link, peers),
            Packet::Merge(message) => {
                self.lifecycle.on_merge_message(lifecycle_context!(self), link, peer, message)
            }
            Packet::RelayedConfig(config) => self.on_relayed_config(*config),
            Packet::Raft { cluster, log, message, .. } => match &mut self.raft {
                Some(raft) if Some(cluster) == own_cluster => match log {
                    LogId::CONFIGURATION => raft.receive(self.now, peer, message),
                    _ => self.on_shard_message(log, peer, message),
                },
                _ => self.counters.messages_dropped += 1,
            },
            Packet::Logs { cluster, .. }
            | Packet::Copy { cluster, .. }
            | Packet::Copies { cluster, .. }
            | Packet::Backups { cluster, .. }
                if Some(cluster) != own_cluster => {}
            Packet::Logs { messages, .. } => {
                for (log, message) in messages {
                    self.on_shard_message(log, peer, message);
                }
            }
            Packet::Copy { log, message, .. } => {
                self.copies.on_message(context!(self), &mut self.restores, peer, log, message)
            }
            Packet::Copies { copies, .. } => {
                let busy_flips = self.copies.on_reports(context!(self), peer, copies);
                self.refresh_policies(&busy_flips);
            }
            Packet::Backups { message, .. } => {
                self.backups.on_message(context!(self), (link, peer), message)
            }
            Packet::Sql { id, log, op, mut transaction, timeout_ms, caller } => {
                transaction.caller = caller;
                let request = (log, op, transaction, Duration::from_millis(timeout_ms.into()));
                self.sql.on_peer_sql(sql_context!(self), (link, peer, id), request);
            }
            Packet::Fragment { .. } => unreachable!("fragments were reassembled above"),
            Packet::SqlProgress { id } => self.sql.on_peer_progress(context!(self), link, id),
            Packet::SqlCancel { id } => self.sql.on_peer_cancel(context!(self), link, id),
            Packet::SqlReply { id, response } => {
                self.sql.on_peer_response(sql_context!(self), (link, id), response)
            }
            Packet::OwnerQuery { log, number } => {
                if let Some(index) = self.shards.shard(log).and_then(Shard::acknowledged_index) {
                    context!(self).send_packet(link, &Packet::OwnerAnswer { log, number, index });
                }
            }
            Packet::OwnerAnswer { log, number, index } => {
                if let Some(shard) = self.shards.touch(log) {
                    shard.on_owner_answer(self.now, number, index);
                }
            }
            Packet::OwnerTask { id, log, task, timeout_ms } => {
                let requester = Requester { link: Some(link), id };
                let deadline = self.now + Duration::from_millis(timeout_ms.into());
                self.start_owner_task(peer, Assignment { requester, log, task, deadline });
            }
            Packet::OwnerOutcome { id, outcome } => {
                self.on_owner_outcome((Requester { link: Some(link), id }, outcome));
            }
            Packet::Verify { log, mark, step } => {
                self.verifications.on_verify(context!(self), (link, peer), (log, mark), step);
            }
            Packet::Verified { log, mark, ballot } => {
                self.verifications.on_ballot(self.now, (peer, Some(link)), (log, mark), ballot);
            }
            Packet::Barrier { id, version, scope } => {
                if barrier_check!(self).holds(version, &scope) {
                    self.send_packet(link, &Packet::BarrierReached { id });
                }
            }
            Packet::BarrierReached { id } => {
                self.barriers.confirm(self.now, CommandId(id), peer);
            }
            Packet::StatsRequest { id, with_activity } => {
                self.stats.on_request(context!(self), (link, peer), id, with_activity)
            }
            Packet::Cancel(id) if view!(self).is_server(peer) => {
                self.sql.cancel_activity(context!(self), id)
            }
            Packet::Cancel(_) => self.counters.messages_dropped += 1,
            Packet::StatsResponse { id, stats } => {
                self.stats.on_response(context!(self), Some(link), peer, id, *stats);
            }
            Packet::Alive { heard } => self.detector.record_report(peer, &heard, self.now),
            Packet::Request { id, request } => self.on_peer_request(link, peer, id, request),
            Packet::Response { id, response } => self.on_response(link, peer, id, response),
        }
    }

    fn on_peer_info(&mut self, link: LinkId, peer: NodeId, info: &PeerInfo) {
        if let Some(link_state) = self.links.all.get_mut(&link) {
            link_state.info = Some(info.clone());
        }
        if info.leaving {
            self.on_peer_leaving();
        }
        self.schedule.dial_at(self.now);
        peers::admission::report_untrusted(context!(self), link);
        let action = self.lifecycle.on_peer_info(view!(self), info);
        self.carry_out(action);
        if !self.stopped {
            let cx = lifecycle_context!(self);
            let action = lifecycle::follow_dissolution(cx, peer);
            self.carry_out(action);
            self.send_info(link);
            // Compare clocks and keys before this node can come to own a shard.
            self.backups.greet(context!(self), link);
        }
    }

    fn on_shard_message(&mut self, log: LogId, from: NodeId, message: Message) {
        let Some(message) = self.shards.receive_if_idle(log, from, message) else { return };
        if let Some(shard) = self.shards.touch(log) {
            shard.set_unwritten_bytes(self.persist.unwritten_bytes());
            shard.receive(self.now, from, message);
        } else if !(self.expects_log(log)
            && self.shards.early.hold(
                log,
                from,
                message,
                self.config.node_limits.early_messages_max,
            ))
        {
            self.counters.messages_dropped += 1;
        }
    }

    fn on_persisted(&mut self, id: PersistId) {
        let (tickets, actions) = self.persist.complete(id);
        self.advance_dropped_shards();
        if !actions.is_empty() {
            self.schedule.mark_dirty();
        }
        for (log, ticket) in tickets {
            if log == LogId::CONFIGURATION {
                self.schedule.mark_dirty();
                if let Some(raft) = &mut self.raft {
                    raft.persisted(self.now, ticket);
                }
            } else if let Some(shard) = self.shards.touch(log) {
                shard.persisted(self.now, ticket);
            }
        }
        for action in actions {
            match action {
                AfterPersist::IncarnationDurable => {
                    self.identity.mark_incarnation_durable();
                    self.lifecycle.begin_discovery(self.now);
                    self.schedule.dial_at(self.now);
                    self.send_hellos();
                    self.review_links();
                }
                AfterPersist::PeerIncarnationDurable(peer) => self.on_incarnation_persisted(peer),
                AfterPersist::MarksSaved => self.witness.on_saved(),
                AfterPersist::ChallengeAnswered => self.send_hellos(),
                AfterPersist::Bootstrapped => self.on_bootstrapped(),
                AfterPersist::Joined => self.identity.mark_cluster_durable(),
                AfterPersist::ShardLogInitialized(log) => self.on_shard_log_initialized(log),
            }
        }
    }

    /// Detects a pause of the process from a late input, and keeps it from counting as silence of
    /// the peers.
    fn detect_pause(&mut self) {
        let now = self.now;
        let late = self.schedule.due().map_or(Duration::ZERO, |due| now.since(due));
        if late <= self.config.timings.pause {
            return;
        }
        self.schedule.mark_dirty();
        let ms = u64::try_from(late.as_millis()).unwrap_or(u64::MAX);
        self.out.push_back(Output::Event(Event::Paused { ms }));
        self.detector.discount_pause(now, late);
        self.coordinator.discount_pause(now, late);
        for link in self.links.all.values_mut() {
            link.last_heard = now;
        }
        if let Some(raft) = &mut self.raft {
            raft.paused(now);
        }
        self.shards.each_shard(self.now, |shard, now| shard.paused(now));
        if self.state() == State::Discovering {
            self.lifecycle.begin_discovery(now);
        }
    }

    fn open_log(&mut self, recovered: RecoveredLog) {
        assert!(self.raft.is_none(), "the configuration log is already open");
        assert!(self.identity.cluster.is_some(), "a configuration log needs a cluster");
        self.raft = Some(self.new_raft(LogId::CONFIGURATION, recovered));
    }

    fn new_raft(&mut self, log: LogId, recovered: RecoveredLog) -> Raft {
        let timings = &self.config.timings;
        let settings = RaftSettings {
            node: self.id(),
            log,
            snapshot_data: match log {
                LogId::CONFIGURATION => SnapshotData::Inline,
                _ => SnapshotData::External,
            },
            heartbeat: timings.heartbeat,
            election_min: timings.election_min,
            election_max: timings.election_max,
            limits: self.config.limits,
        };
        let mut seed = [0; 32];
        self.rng.fill_bytes(&mut seed);
        Raft::new(settings, recovered, ChaCha8Rng::from_seed(seed), self.now)
    }

    fn transition(&mut self, transition: Transition) {
        let state = self.state.take(transition);
        assert!(state != State::Member || self.raft.is_some(), "a member needs a log");
        self.schedule.mark_dirty();
        self.shards.wake_all();
        self.out.push_back(Output::Event(Event::State(state)));
    }

    fn stop(&mut self, reason: StopReason) {
        if self.stopped {
            return;
        }
        if let StopReason::CommittedEntryLost { log, index } = reason {
            for link in self.links.matching(|link| link.usable()) {
                self.send_packet(link, &Packet::Conflict { log, index });
            }
        }
        self.transition(Transition::Stop);
        self.stopped = true;
        self.stopping = Some(reason);
    }
}
