//! Hosts the shards on a [`Cluster`]: shows it their replicas, and reacts to the lifecycle.
//!
//! A component owns private state and never sees the `ShardHost`: it borrows what it needs through
//! `context`, and returns whatever another component must act on. The `impl ShardHost` blocks connect
//! the components.

use std::collections::{BTreeMap, VecDeque};

use quorate_cluster::HostInput;
use quorate_cluster::{ArrivalProgress, Cluster, Notice, Replica, Replicas, Stall, StopReason};

use super::barrier::BarrierCheck;
use super::barrier::Barriers;
use super::context::Common;
use super::local_peers::LocalPeerExchange;
use super::shards::backups::Backups;
use super::shards::direct_reads::PermitPublisher;
use super::shards::duties::ShardDuties;
use super::shards::imports::Imports;
use super::shards::known_owners::KnownOwners;
use super::shards::loads::RunningLoads;
use super::shards::local_reads::LocalReads;
use super::shards::owner_commands::OwnerCommands;
use super::shards::pending::PendingLogs;
use super::shards::registry::ShardRegistry;
use super::shards::release::Releases;
use super::shards::sql_router::SqlRouter;
use super::shards::sqlite_versions::SqliteVersions;
use super::space_manager::SpaceManager;
use super::status::monitor::Monitor;
use super::status::process::ProcessReport;
use super::status::stats::StatsCollector;
use super::survivors::freezes::Freezes;
use super::survivors::invite_survivor;
use super::survivors::surveys::Surveys;
use super::sync::Copies;
use super::sync::restore::Restores;
use super::sync::verify::Verifications;
use super::{CommandReply, Event, LocalPeers, NodeConfig, Output};
use crate::ids::{LinkId, LogId, NodeId, ServerProcess};
use crate::raft::Message;
use crate::shard::Obstacle;
use crate::space::{Disk, SpaceLevel};
use crate::time::Time;
use crate::transfer::{CopyCall, CopyReport, CopyState};
use crate::wire::fragments::Reassembly;

/// Everything on a node but its lifecycle.
#[derive(Debug)]
pub(super) struct ShardHost {
    pub(super) id: NodeId,
    pub(super) common: Common,
    pub(super) now: Time,
    /// The stop reason, held back so that [`Output::Stop`] is the last output of the current input.
    stopping: Option<StopReason>,
    pub(super) fragments: BTreeMap<LinkId, Reassembly>,

    pub(super) pending: PendingLogs,
    pub(super) imports: Imports,
    pub(super) freezes: Freezes,
    pub(super) surveys: Surveys,
    pub(super) releases: Releases,
    pub(super) permits: PermitPublisher,
    local_reads: LocalReads,
    pub(super) local_peers: LocalPeerExchange,
    pub(super) known_owners: KnownOwners,
    pub(super) duties: ShardDuties,
    pub(super) sql: SqlRouter,
    pub(super) sqlite_versions: SqliteVersions,
    pub(super) space: SpaceManager,
    pub(super) copies: Copies,
    pub(super) verifications: Verifications,
    pub(super) restores: Restores,
    pub(super) loads: RunningLoads,
    pub(super) backups: Backups,
    pub(super) owner_commands: OwnerCommands,
    pub(super) barriers: Barriers,
    pub(super) monitor: Monitor,
    pub(super) process: ProcessReport,
    pub(super) stats: StatsCollector,
}

impl ShardHost {
    pub(super) fn new(node_config: NodeConfig, process: ServerProcess, now: Time) -> Self {
        let id = process.node;
        let local_peers = LocalPeers::new(id, process.incarnation, node_config.local_access);
        let shards = ShardRegistry::new(&node_config, now);
        Self {
            id,
            local_peers: LocalPeerExchange::new(local_peers),
            local_reads: LocalReads::new(&node_config.local_reads),
            common: Common { node_config, out: VecDeque::new(), shards },
            now,
            stopping: None,
            fragments: BTreeMap::new(),
            pending: PendingLogs::default(),
            imports: Imports::default(),
            freezes: Freezes::default(),
            surveys: Surveys::default(),
            releases: Releases::default(),
            permits: PermitPublisher::default(),
            known_owners: KnownOwners::default(),
            duties: ShardDuties::default(),
            sql: SqlRouter::default(),
            sqlite_versions: SqliteVersions::default(),
            space: SpaceManager::default(),
            copies: Copies::default(),
            verifications: Verifications::default(),
            restores: Restores::default(),
            loads: RunningLoads::default(),
            backups: Backups::default(),
            owner_commands: OwnerCommands::default(),
            barriers: Barriers::default(),
            monitor: Monitor::default(),
            process: ProcessReport::default(),
            stats: StatsCollector::default(),
        }
    }

    pub(super) fn begin_input(&mut self, now: Time) {
        debug_assert!(self.common.out.is_empty(), "drain all outputs before the next input");
        self.now = self.now.max(now);
        let wall = self.backups.begin_input(self.now, self.common.node_config.backup.as_ref());
        self.common.shards.begin_input(self.now, wall);
    }

    /// Does the work that follows from an input, in the order that the cluster's contract gives.
    pub(super) fn complete_turn(&mut self, cluster: &mut Cluster) {
        self.drain(cluster);
        while cluster.advance(self) {
            self.drain(cluster);
        }
        if !cluster.is_stopped() {
            self.advance(cluster);
        }
        let mut batches = Vec::new();
        self.common.shards.shard_batches(self.now, &mut batches);
        cluster.flush(batches);
        self.drain(cluster);
        self.flush(cluster);
        cluster.end_turn(self.next_timeout(cluster));
        self.drain(cluster);

        let is_serving = !cluster.is_stopped() && self.common.view(cluster).accepts_requests();
        let serving = if is_serving { cluster.view().cluster_config } else { None };
        self.update_local_permits(cluster);
        self.permits.publish(serving, &mut self.common.out);
        if let Some(reason) = self.stopping.take() {
            if matches!(reason, StopReason::Left | StopReason::LeftUnacknowledged) {
                self.backups.finish_all(&mut self.common.context(cluster));
            }
            self.common.out.push_back(Output::Stop(reason));
        }
    }

    fn update_local_permits(&mut self, cluster: &Cluster) {
        if self.common.node_config.local_reads.is_empty() {
            return;
        }
        // A recovery commits entries without a quorum.
        let is_excluded = |log| cluster.is_stopped() || self.freezes.closed().contains(&log);
        let copies = (&self.common.view(cluster), &self.common.shards);
        self.local_reads.update(copies, is_excluded, &mut self.sql, &mut self.permits);
    }

    /// Passes the outputs of the cluster on to the driver, and reacts to its notices, in their
    /// order.
    #[inline]
    pub(super) fn drain(&mut self, cluster: &mut Cluster) {
        while let Some(output) = cluster.poll_output() {
            self.forward(cluster, output);
        }
    }

    fn forward(&mut self, cluster: &mut Cluster, output: quorate_cluster::Output) {
        use quorate_cluster::Output::*;
        let output = match output {
            Notice(notice) => return self.notify(cluster, notice),
            Persist { id, ops } => Output::Persist { id, ops },
            ProbeStorage => Output::ProbeStorage,
            Datagram(bytes) => Output::Datagram { bytes },
            Dial(addr) => Output::Dial { addr },
            Close(link) => Output::Close { link },
            Packet(link, bytes) => Output::Packet { link, bytes },
            Reply(id, Ok(version)) => Output::Reply { id, reply: CommandReply::Done { version } },
            Reply(id, Err(error)) => {
                Output::Reply { id, reply: CommandReply::Failed(error.into()) }
            }
            CheckSpace(copies) => {
                Output::Copy { log: copies[0].0, call: CopyCall::CheckSpace { copies } }
            }
            Outline { log, live } => Output::Copy { log, call: CopyCall::Outline { live } },
            Compare { link, log, live, digest } => {
                Output::Copy { log, call: CopyCall::Compare { link, live, digest } }
            }
            Event(event) => {
                self.sql.contact.on_event(self.now, &event);
                Output::Event(self::Event::Cluster(event))
            }
            Stop(reason) => return self.stopping = Some(reason),
        };
        self.common.out.push_back(output);
    }
}

impl Replicas for ShardHost {
    fn logs(&self) -> Vec<LogId> {
        self.common.shards.logs().collect()
    }

    fn replica(&self, log: LogId) -> Option<Replica<'_>> {
        let shard = self.common.shards.shard(log)?;
        Some(Replica {
            log: shard.log(),
            generation: shard.generation(),
            applied: shard.applied(),
            written: shard.position().index,
            is_open: shard.is_open(),
            is_usable: shard.is_open() && shard.blocked_reason().is_none(),
            is_online: shard.is_online(),
            awaits_full_sync: shard.copy().awaits_full_sync(),
            has_writer: shard.has_open_transaction(),
            has_readers: shard.snapshot_count() > 0,
            is_donor: self.copies.exports.is_donor_for(log),
        })
    }

    fn is_initializing(&self) -> bool {
        self.pending.is_any_initializing()
    }

    fn has_pending_requests(&self) -> bool {
        !self.sql.is_idle()
    }

    fn is_disk_full(&self) -> bool {
        self.common.shards.space_level(self.id) == SpaceLevel::Exhausted
    }

    fn room(&self, node: NodeId) -> Option<u64> {
        self.common.shards.disks().get(&node).map_or(Some(u64::MAX), Disk::room_for_copies)
    }

    fn copy_bytes(&self, log: LogId) -> u64 {
        let others = self.copies.reports.reports_for(log).map(|(_, report)| report.bytes);
        others.chain(self.common.shards.shard(log).map(|it| it.copy().bytes())).max().unwrap_or(0)
    }

    fn has_copy(&self, log: LogId, node: NodeId) -> bool {
        let applied = match node == self.id {
            true => self.common.shards.shard(log).map(|local| local.applied()),
            false => self.copies.reports.report(log, node).map(|report| report.applied),
        };
        applied.is_some_and(|index| index.0 > 0)
    }

    fn arrival(&self, log: LogId, node: NodeId) -> Option<ArrivalProgress> {
        let report = match node == self.id {
            true => self.copies.receiver.own_report(self.now, &self.common.shards, log),
            false => self.copies.reports.report(log, node).cloned(),
        };
        let CopyReport { applied, state, trust, .. } = report.unwrap_or_else(CopyReport::absent);
        let (received, is_checking) = match state {
            CopyState::Receiving(transfer) => (transfer.done, transfer.done == transfer.total),
            CopyState::Healthy | CopyState::Opening | CopyState::NeedsSnapshot(_) => (0, false),
        };
        // A copy that contradicts another may be the intact one, and is kept until that is decided.
        let is_evidence =
            matches!(trust.obstacle, Some(Obstacle::Rejected(_) | Obstacle::Disputed));
        (!is_evidence).then_some(ArrivalProgress { applied, received, is_checking })
    }

    fn stall(&self) -> Stall {
        // A node that starts opens its copies faster than its workers can.
        let open = self.common.shards.awake_shards().filter(|(_, shard)| shard.is_open());
        let stalls = open.map(|(_, shard)| shard.copy().stall(self.now));
        stalls.max_by_key(|stall| (stall.unexplained, stall.total)).unwrap_or_default()
    }

    fn hand_over(&mut self, log: LogId, transferee: NodeId) {
        if let Some(shard) = self.common.shards.touch(log) {
            shard.transfer_ownership(self.now, transferee);
        }
    }

    fn seal(&mut self, log: LogId) -> bool {
        self.common.shards.touch(log).is_none_or(|shard| {
            shard.seal(self.now, true);
            shard.is_sealed()
        })
    }

    fn unseal(&mut self) {
        for log in self.common.shards.matching(|shard| shard.is_seal_requested()) {
            if let Some(shard) = self.common.shards.touch(log) {
                shard.seal(self.now, false);
            }
        }
    }
}

/// Reactions to the cluster.
impl ShardHost {
    fn notify(&mut self, cluster: &mut Cluster, notice: Notice) {
        match notice {
            Notice::Recovered(logs) => self.pending.set_recovered(logs),
            Notice::StateChanged => self.common.shards.wake_all(),
            Notice::Paused => self.common.shards.on_paused(),
            Notice::Keepalive(paces) => {
                self.common.shards.set_paces(&paces);
                self.permits.set_contact(self.sql.contact.renew(cluster));
                // The voucher for a damaged peer needs a confirmed round of every log.
                let mut infos = cluster.view().links.all.values().filter_map(|it| it.info.as_ref());
                if infos.any(|info| info.damaged) {
                    self.common.shards.advance_rounds();
                }
                if cluster.health(self.id).impairment.is_some() {
                    self.sql
                        .redirect_stuck_reads(&mut self.common.context(cluster).with(&self.copies));
                }
                let own = self.inspector(cluster).own_conditions(&[]);
                let listed = self.inspector(cluster).listed_conditions(own.clone());
                self.monitor.log(&mut self.common.context(cluster), &listed);
                self.monitor.update(&mut self.common.context(cluster), own);
            }
            Notice::FitnessChanged => self.refresh_all_policies(cluster),
            Notice::ConfigChanged { before, was_relayed } => {
                self.known_owners
                    .on_config_changed(&mut self.common.context(cluster), before.as_deref());
                // The shards follow a relayed configuration if there is one, and not `before`.
                self.reconcile_shards(cluster, if was_relayed { None } else { before.as_deref() });
                if let Some(before) = &before {
                    self.sql.end_revoked(&mut self.common.context(cluster), before);
                }
            }
            Notice::ConfigRelayed(config) => {
                // The removed node may be an initial voter of a shard that it has not heard of yet.
                self.open_placed_shards(cluster, &config);
                self.common.shards.schedule_leader_tasks(self.now);
            }
            Notice::ServerLeaving => {
                self.refresh_all_policies(cluster);
                self.common.shards.wake_all();
                // Move the tie-breaker too: the server waits until its shards have a quorum without
                // it.
                self.common.shards.schedule_leader_tasks(self.now);
            }
            Notice::LinkAccepted(link) => {
                self.sqlite_versions.send(&mut self.common.context(cluster), link)
            }
            Notice::LinkUsable(link, peer) => {
                self.space.send_report(&mut self.common.context(cluster), link, 0);
                self.common.shards.each_awake_shard(|shard, now| shard.link_open(now, peer));
                self.copies.receiver.on_peer_connected(self.now);
                self.copies.reports.send_all(&mut self.common.context(cluster), peer);
            }
            // Compare clocks and keys before this node can come to own a shard.
            Notice::PeerInfo(link) => {
                self.backups.greet(&mut self.common.context(cluster), link);
                self.common.context(cluster).send_shard_reports();
                invite_survivor(&mut self.common.context(cluster), link);
            }
            Notice::InfoSent(link) => {
                self.local_peers.send(&mut self.common.context(cluster), link)
            }
            Notice::LinkClosed { link, peer, suspect } => {
                self.local_peers.link_down(link);
                self.fragments.remove(&link);
                self.verifications.link_down(&mut self.common.context(cluster), link);
                self.sql.link_down(
                    &mut self.common.context(cluster).with(&self.copies),
                    link,
                    suspect,
                );
                self.stats.link_down(link);
                self.on_disk_link_down(cluster, peer);
            }
            Notice::PeerLost(peer) => {
                self.common.shards.on_peer_lost(peer);
                self.pending.forget_peer(peer);
                self.copies.receiver.link_lost(&mut self.common.context(cluster), peer);
                self.restores.link_lost(peer);
                if !cluster.view().is_server(peer) {
                    // A removed server continues to report for as long as it votes.
                    self.copies.retain_servers(|node| *node != peer);
                }
            }
            Notice::PeerRestarted(peer) => {
                self.common.shards.on_peer_restarted(peer);
                self.pending.forget_peer(peer);
            }
            Notice::Persisted(tickets) => {
                for (log, ticket) in &tickets {
                    if let Some(shard) = self.common.shards.touch(*log) {
                        shard.persisted(self.now, *ticket);
                    }
                }
            }
            Notice::Message { log, peer, message } => self.receive(cluster, log, peer, message),
            Notice::Packet(link, bytes) => self.decode_packet(cluster, link, &bytes),
            Notice::LogInitialized(log) => self.on_shard_log_initialized(cluster, log),
        }
    }

    fn receive(&mut self, cluster: &mut Cluster, log: LogId, from: NodeId, message: Message) {
        if self.common.shards.shard(log).is_some() {
            let Some(shard) = self.common.shards.recipient(log, from, &message) else { return };
            shard.set_unwritten_bytes(cluster.share().persist.unwritten_bytes());
            return shard.receive(self.now, from, message);
        }
        // This node may be about to initialize the log.
        let is_expected = cluster.view().cluster_config.is_some_and(|config| log > config.last_log)
            || self.pending.is_initializing(log);
        let held_max = self.common.node_config.node_limits.early_messages_max;
        if !(is_expected && self.pending.hold(log, from, message, held_max)) {
            cluster.share().counters.messages_dropped += 1;
        }
    }

    fn advance(&mut self, cluster: &mut Cluster) {
        self.run_recovery(cluster);
        self.run_shards(cluster);
        self.space.drive(&mut self.common.context(cluster));
        // A recovery commits the entries of a closed log without a quorum. Whatever still waited for that
        // log would take them for real commits, although the recovery may yet continue from another copy.
        for log in Vec::from_iter(self.freezes.closed().iter().copied()) {
            self.end_shard_work(cluster, log);
        }
        let cx = &mut self.common.context(cluster);
        self.imports.drive(cx);
        self.copies.dropped.advance_drops(cx, cx.persist.commit());
        self.run_copies(cluster);
        self.run_owner_tasks(cluster);
        self.local_reads.drive(&mut self.common.context(cluster).with(&self.copies), &mut self.sql);
        self.sql.drive(&mut self.common.context(cluster).with(&self.copies));
        if let Some(command) = self.backups.drive(&mut self.common.context(cluster)) {
            cluster.handle_host(HostInput::Change(command.into()), self);
        }
        for command in self.loads.drive(&self.common.view(cluster)) {
            cluster.handle_host(HostInput::Change(command.into()), self);
        }
        self.stats.drive(&mut self.common.context(cluster));
        let check =
            BarrierCheck::new(cluster, &self.common.node_config, &self.common.shards, &self.copies);
        self.barriers.drive(&check, &mut self.common.out);
    }

    fn flush(&mut self, cluster: &mut Cluster) {
        self.drain_shards(cluster);
        self.find_idle_shards(cluster);
        self.share_leases();
        // The next timeout, which the cluster is about to get, depends on this.
        self.update_local_permits(cluster);
    }

    fn next_timeout(&self, cluster: &Cluster) -> Option<Time> {
        let deadlines = [
            self.imports.next(&self.common.view(cluster)),
            self.copies.dropped.next_archive_retry(),
            self.freezes.next(),
            self.surveys.next(),
            self.common.shards.next(),
            self.sql.next(),
            self.local_reads.next(),
            self.owner_commands.next(),
            self.verifications.next(),
            self.restores.next(),
            self.loads.next(&self.common.view(cluster)),
            self.stats.next(),
            self.space.next(),
            self.backups.next(),
            self.barriers.next(),
            self.copies.next(!self.common.shards.is_empty()),
        ];
        deadlines.into_iter().flatten().min()
    }
}
