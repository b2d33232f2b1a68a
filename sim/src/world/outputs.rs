//! Executes a node's outputs in order and checks each of them.

use std::sync::Arc;

use bytes::Bytes;
use quorate_node::ClusterEvent;
use quorate_node::ClusterInput;
use quorate_node::configuration::{ConfigCommand, Configuration, CopyStatus, Server};
use quorate_node::engine::SqlLimits;
use quorate_node::raft::{Body, Entry, LogRead, Membership, Message, Payload, Snapshot};
use quorate_node::shard::{CopyHash, StageId};
use quorate_node::sql::{IdempotencyKey, Op, SessionId};
use quorate_node::stats::Traffic;
use quorate_node::transfer::CopyMessage;
use quorate_node::wire::ClusterPacket;
use quorate_node::wire::{
    CoordinatorRequest, CoordinatorResponse, PACKET_BYTES_MAX, Packet, PacketKind,
};
use quorate_node::{
    ClusterId, Command, CommandReply, ConfigVersion, Event, Generation, Index, Input, LinkId,
    LogId, NodeId, Output, PersistId, State, StorageOp, Term, wire,
};
use quorate_node::{PermitUpdate, TakeoverReason};

use super::clients::AckKind;
use super::failover::is_failover_request;
use super::fault_record::Trouble;
use super::fresh_reads::FreshRead;
use super::owner_commands::{is_owner_command, restore_as_write};
use super::{ProcessId, SimEvent, World};
use crate::checks::copies::OnlineGrant;
use crate::checks::transactions::{Ending, Transcript};
use crate::checks::workloads::RequestRecord;
use crate::checks::{DIALS_MAX, PENDING_MAX, RequestKey, check_bound};
use crate::checks::{OperationIntent, ShardKey};
use crate::checks::{votes, write_counts};
use crate::counts::Count;
use crate::disk::{Batch, DirId, Directory, LogChange};
use crate::network::{LinkRef, Side, StreamPacket};
use crate::outcome::{CheckResult, Violation, ensure};
use crate::plan::addresses::host_at;
use crate::plan::clock::MS;
use crate::plan::{CrashPoint, SwapStep};
use crate::trace::{trace_event, trace_host};
use crate::view::{Lane, MessageId, TraceEvent};

/// A check that is deferred until all outputs of the current input have been executed.
#[derive(Clone, Debug)]
pub(super) enum DeferredCheck {
    /// The permit for direct reads of this shard has changed.
    Permit(LogId),
    ReportedConfig(Arc<Configuration>),
    ResponseVersion(ClusterId, ConfigVersion),
    CommandAck(Box<Command>, ConfigVersion, ConfigVersion),
    SnapshotWritten(LogId, Index, Term),
    MembershipReverted,
    Comparison(Box<RequestRecord>, Vec<CopyHash>),
    FirstEntry(LogId, Membership, Term),
    /// A node starts a shard's log from a snapshot, which may be an import.
    Import(LogId, Box<Snapshot>),
    /// The previous and the new membership of a shard.
    MembershipChange(LogId, Arc<Membership>, Arc<Membership>),
    /// A leader of this term has created a membership entry.
    MembershipProposed(LogId, Term),
    /// An owner starts a batch or an interactive transaction with these limits.
    Execution(LogId, SqlLimits),
    LogDropped(LogId),
    WriteQuorum(LogId, AckKind, quorate_node::sql::Reply),
    /// A request that was issued at this time and needs a quorum's confirmation has succeeded.
    Confirmed(LogId, u64),
    ClientReply(Box<RequestRecord>, quorate_node::sql::Reply),
    /// An interactive transaction of a direct client has ended.
    Transaction(ShardKey, Box<Transcript>, Ending),
    /// A session request received a final reply.
    SessionReply(ShardKey, RequestKey, quorate_node::sql::Reply),
    /// A session request that was sent only once is reported as not executed.
    NotExecuted(ShardKey, RequestKey),
    /// A session is reported as expired although its time to live cannot have passed.
    SessionExpired(ShardKey, SessionId),
    OnlineRequested(OnlineGrant, Index),
    /// A default read was served from this index.
    FreshRead(FreshRead, Index),
    /// The consumer of a change feed with this index has received a reply.
    FeedReply(usize, quorate_node::sql::Reply),
    /// The node has sent a keepalive.
    Keepalive,
    /// The node has confirmed that it holds the file of a restore.
    Staged(LogId, StageId),
}

/// The time that the transport takes to report its traffic counters.
const TRAFFIC_REPORT_DELAY: u64 = MS / 10;

fn decode_sent(host: usize, bytes: &[u8]) -> Result<Packet, Violation> {
    wire::decode_packet(bytes).map_err(|error| {
        let detail = format!("host {host} sends a packet that cannot be decoded: {error}");
        Violation::new("sent-undecodable", detail)
    })
}

impl World {
    pub(super) fn execute_output(
        &mut self,
        host: usize,
        output: Output,
        pre_vote: bool,
    ) -> CheckResult {
        self.check_format(host, &output)?;
        match output {
            Output::Persist { id, ops } => self.persist(host, id, ops, pre_vote)?,
            Output::Datagram { bytes } => self.multicast(host, &bytes)?,
            Output::Dial { addr } => {
                trace_host!(self, host, Links, "host {host} dials {addr}");
                self.hosts[host].dials += 1;
                let dials = self.hosts[host].dials;
                self.check_bound(host, "dials in progress", dials, DIALS_MAX)?;
                let process = self.process_of(host);
                let ends = (Lane::Host(host), host_at(addr).map(Lane::Host));
                let trace_id = self.trace.record_dial(self.now, ends, addr);
                self.network.dial(&mut self.queue, self.now, process, addr, trace_id);
            }
            Output::Close { link } => {
                self.hosts[host].links.retain(|open| *open != link);
                trace_host!(self, host, Links, "host {host} closes {link:?}");
                self.clients.forget_link(link);
                let (link, side) = LinkRef::from_id(link);
                self.network.close(&mut self.queue, self.now, link, side, false);
            }
            Output::Packet { link, bytes } => self.send_packet(host, link, bytes)?,
            Output::Reply { id, reply } if is_owner_command(id) => {
                self.on_owner_command_reply(host, id, &reply)?
            }
            Output::Reply { id, reply } => self.on_command_reply(host, id, &reply)?,
            Output::Event(Event::Cluster(ClusterEvent::State(State::Founding)))
                if self.hosts[host].provider_failing =>
            {
                let detail = format!("host {host} bootstraps while its discovery provider fails");
                return Err(Violation::new("bootstrap-without-discovery", detail));
            }
            Output::Event(event) => {
                if let Event::TransferStarted { database, shard, .. } = &event {
                    self.check_full_sync(host, database, shard)?;
                }
                self.check_votes(host, &event)?;
                self.on_node_event(host, event);
            }
            Output::SqlProgress { id } if is_failover_request(id) => {
                self.on_failover_progress(host, id);
            }
            Output::SqlProgress { id } => {
                let Some(pending) = self.clients.requests.get_mut(&id.0) else { return Ok(()) };
                pending.has_progressed = true;
                if let Some(attempt) = &mut pending.attempt {
                    let grace = quorate_node::shard::PROGRESS_GRACE.as_secs() + 1;
                    attempt.deadline = attempt.deadline.max(self.now + grace * 1_000_000_000);
                }
            }
            Output::SqlReply { id, mut response } => {
                self.note_damaged_read(&mut response.reply);
                match is_failover_request(id) {
                    true => self.on_failover_reply(host, id, response)?,
                    false => self.on_sql_reply(host, id, &response)?,
                }
            }
            Output::Permit(PermitUpdate::Local(database, permit)) => {
                self.hosts[host].applications.set_permit(database, permit)
            }
            Output::Permit(update) => {
                if let PermitUpdate::Copy(log, Some(_)) = update {
                    self.defer(DeferredCheck::Permit(log));
                }
                self.hosts[host].permits.apply(update);
            }
            Output::Engine { log, call } if self.plan.databases.is_some() => {
                self.call_engine(host, log, call)?;
            }
            Output::CloseEngine { log } if self.plan.databases.is_some() => {
                self.close_engine(host, log)
            }
            Output::Copy { log, call } if self.plan.databases.is_some() => {
                self.call_files(host, log, call)?;
            }
            Output::Engine { .. } | Output::CloseEngine { .. } | Output::Copy { .. } => {
                let detail = format!("host {host} calls an engine, but this run has no databases");
                return Err(Violation::new("unexpected-engine-call", detail));
            }
            Output::ReadLog { log, read } => {
                if let Some(dir) = self.hosts[host].dir {
                    let wait =
                        self.rng.disk.between(10, 1_000) * 1_000 + self.hosts[host].disk_delay;
                    let wait = wait + self.begin_read(host);
                    let (at, process) = (self.now + wait, self.process_of(host));
                    self.queue.push(at, SimEvent::LogRead { dir, process, log, read });
                }
            }
            Output::Spool { .. } => {
                let detail = format!("host {host} reads a spool, but no client allows spooling");
                return Err(Violation::new("unexpected-engine-call", detail));
            }
            Output::Backup(call) => {
                self.observe_final_segment(host, &call.op)?;
                self.check_upload_keys(host, &call)?;
                self.call_store(host, call);
            }
            Output::ReclaimSpace { spare_bytes } => self.start_reclaiming(host, spare_bytes),
            Output::ProbeStorage => {
                let wait = self.draw_engine_latency(host) + self.hosts[host].disk_delay;
                self.schedule_in(wait, SimEvent::StorageProbed(self.process_of(host)));
            }
            Output::CountTraffic => {
                let process = self.process_of(host);
                self.schedule_in(TRAFFIC_REPORT_DELAY, SimEvent::Traffic(process));
            }
            Output::Stop(reason) => {
                self.trace.narrate(self.now, |narrator| narrator.on_stop(host, &reason));
                trace_event!(self, TraceEvent::Stopped(host), "host {host} stops: {reason}");
                self.stopped[host] = Some(reason);
            }
        }
        Ok(())
    }

    fn persist(
        &mut self,
        host: usize,
        id: PersistId,
        ops: Vec<StorageOp>,
        pre_vote: bool,
    ) -> CheckResult {
        let Some(dir) = self.hosts[host].dir else { return Ok(()) };
        let commit = self.hosts[host].seen.commit;
        trace_host!(self, host, Disk, "host {host} writes {} {}", id.0, describe_ops(&ops));
        let new_cluster = ops.iter().rev().find_map(|op| match op {
            StorageOp::Identity(identity) => Some(identity.cluster),
            _ => None,
        });
        let cluster = new_cluster.unwrap_or(self.disks.get(dir).written_log.cluster);
        write_counts::check_batch(self.disks.get(dir), &ops)?;
        let mut released = std::collections::BTreeSet::new();
        for op in &ops {
            let directory = self.disks.get(dir);
            if pre_vote {
                check_pre_vote_is_stateless(directory, op)?;
            }
            let shard_log = shard_of(op);
            let known = shard_log.and_then(|log| self.hosts[host].seen_shards.get(&log));
            let known = shard_log.map_or(commit, |_| known.map_or(Index::ZERO, |s| s.commit));
            let proposed = cluster.and_then(|cluster| self.proposed_membership(cluster, op));
            self.checks.check_storage_op(directory, known, cluster, op)?;
            self.deferred_checks.extend(proposed);
            if let Some(cluster) = cluster {
                self.queue_membership_checks(host, dir, cluster, op);
            }
            if let (StorageOp::DropLog { log }, Some(_)) = (op, shard_log) {
                self.check_files_archived(host, dir, *log)?;
                self.hosts[host].live_generations.remove(log);
                self.defer(DeferredCheck::LogDropped(*log));
            }
            if let StorageOp::Copy { log, generation, trust } = op {
                self.check_copy_record((host, dir), (*log, *generation), *trust)?;
                self.hosts[host].live_generations.insert(*log, *generation);
                if trust.soundness == quorate_node::Soundness::Released {
                    released.insert(*log);
                    self.hosts[host].live_generations.remove(log);
                }
            }
            if let StorageOp::Snapshot { log, snapshot, reset } = op {
                let shadow = shard_log.and_then(|log| self.disks.get(dir).written(log));
                let is_empty = shadow.is_none_or(|shadow| shadow.last_index() == Index::ZERO);
                if shard_log.is_some() && is_empty && *reset {
                    self.defer(DeferredCheck::Import(*log, Box::new(snapshot.clone())));
                }
                self.defer(DeferredCheck::SnapshotWritten(*log, snapshot.index, snapshot.term));
                if shard_log.is_some() && !released.contains(log) {
                    self.check_compaction(host, dir, *log, snapshot.index, *reset)?;
                }
            }
            let change = self.disks.get_mut(dir).write(op);
            if shard_log.is_some() {
                if change.truncated.is_some() {
                    self.counts.add(Count::ShardTruncations);
                }
                continue;
            }
            if change.reverted {
                self.defer(DeferredCheck::MembershipReverted);
            }
            self.count_op(op, change);
        }
        self.fingerprint.word(ops.len() as u64);
        let switches_copy = ops.iter().any(records_live_copy);
        let directory = self.disks.get_mut(dir);
        directory.enqueue(Batch { id, ops });
        check_bound(directory.node, "pending write batches", directory.pending.len(), PENDING_MAX)?;
        self.reach_crash_point(host, CrashPoint::Write);
        if switches_copy {
            self.reach_swap_step(host, SwapStep::Recording);
        }
        if !self.hosts[host].disk_failed {
            self.schedule_sync(host, dir);
        }
        Ok(())
    }

    /// The last index that is durable in a copy, if the copy exists.
    fn synced_index(&self, dir: DirId, log: LogId, copy: Option<Generation>) -> Option<Index> {
        Some(self.disks.get(dir).volume.synced_at((log, copy?))?.index)
    }

    /// Checks that a shard's log is compacted only up to entries that are durable in the live copy,
    /// or in the copy that is about to become live.
    fn check_compaction(
        &mut self,
        host: usize,
        dir: DirId,
        log: LogId,
        index: Index,
        reset: bool,
    ) -> CheckResult {
        if reset {
            self.counts.add(Count::CopiesInstalled);
            return Ok(());
        }
        self.counts.add(Count::ShardCompactions);
        let ledger = self.shard_ledger(dir, log);
        let min_index = ledger.map_or(Index::ZERO, |ledger| ledger.content.position_at(index));
        let open = self.open_generation(host, log);
        let live = self.hosts[host].live_generations.get(&log).copied().or(open);
        let Some(synced) = self.synced_index(dir, log, live) else { return Ok(()) };
        ensure(synced >= min_index, "unsynced-entries-compacted", || {
            format!(
                "host {host} compacts {log:?} up to index {index}, which includes content at \
                 {min_index}, but its copy is only synced up to {synced}"
            )
        })
    }

    fn count_op(&mut self, op: &StorageOp, change: LogChange) {
        if change.truncated.is_some() {
            self.counts.add(Count::Truncations);
        }
        if change.reverted && !matches!(op, StorageOp::Snapshot { .. }) {
            self.counts.add(Count::MembershipsReverted);
        }
        match op {
            StorageOp::Snapshot { reset: true, .. } => self.counts.add(Count::SnapshotsInstalled),
            StorageOp::Snapshot { reset: false, .. } => self.counts.add(Count::Compactions),
            _ => {}
        }
    }

    fn schedule_sync(&mut self, host: usize, dir: DirId) {
        let disks = &self.plan.disks;
        let (low, high, hiccup) = (disks.sync_min_us, disks.sync_max_us, disks.hiccup_ppm);
        let mut wait = self.rng.disk.between(low, high) * 1_000 + self.hosts[host].disk_delay;
        if self.fault_free.is_none() && self.rng.disk.chance(hiccup) {
            wait += self.rng.disk.below(1_000 * MS);
            self.faults.note(host, Trouble::SlowDisk, self.now + wait);
        }
        let at = (self.now + wait).max(self.hosts[host].disk_busy_until);
        self.hosts[host].disk_busy_until = at;
        let process = self.process_of(host);
        self.queue.push(at, SimEvent::Synced { dir, process });
    }

    /// Makes a directory's oldest pending batch durable and notifies the node.
    pub(super) fn complete_sync(&mut self, dir: DirId, process: ProcessId) -> CheckResult {
        if self.hosts[process.host].disk_failed {
            return Ok(());
        }
        self.store_oldest_batch(dir)?;
        let batch = self.disks.get(dir).pending.front();
        let switches_copy = batch.is_some_and(|batch| batch.ops.iter().any(records_live_copy));
        let appends = self.disks.get(dir).appends;
        let Some((id, grown)) = self.disks.get_mut(dir).sync() else { return Ok(()) };
        let (host, directory) = (&mut self.hosts[process.host], self.disks.get(dir));
        if !host.paused {
            host.write_counts.synced = directory.durable.write_count;
            if directory.appends > appends {
                host.appends_synced = directory.appends;
            }
        }
        if !grown.is_empty() {
            let directory = self.disks.get(dir);
            self.checks.record_durable_logs(directory);
            for log in grown {
                self.checks.record_caught_up(directory, log);
            }
        }
        self.counts.add(Count::Syncs);
        self.fingerprint.word(id.0);
        self.reach_crash_point(process.host, CrashPoint::Durable);
        if switches_copy {
            self.reach_swap_step(process.host, SwapStep::Recorded);
        }
        if self.crashing == Some(process.host) {
            return self.crash_if_due(process.host);
        }
        trace_host!(self, process.host, Disk, "host {} batch {} is durable", process.host, id.0);
        self.deliver(process.host, Input::Cluster(ClusterInput::Persisted { id }), false)?;
        self.report_space(process.host)
    }

    /// Delivers traffic counters to a node. They cover the node of every host, as a transport that
    /// had connected to all of them would report.
    pub(super) fn report_traffic(&mut self, process: ProcessId) -> CheckResult {
        let nodes: Vec<NodeId> =
            self.hosts.iter().filter_map(|host| Some(self.disks.get(host.dir?).node)).collect();
        let traffic = nodes.into_iter().map(|node| (node, Traffic::default())).collect();
        self.fingerprint.word(0x700 + process.host as u64);
        self.deliver(process.host, Input::Traffic { traffic, load: Default::default() }, false)
    }

    /// Reads log entries from the current durable state and delivers them.
    pub(super) fn complete_log_read(
        &mut self,
        dir: DirId,
        process: ProcessId,
        log: LogId,
        read: LogRead,
    ) -> CheckResult {
        let result = self.read_entries(dir, log, read)?;
        self.counts.add(Count::LogReads);
        self.fingerprint.word(0x600 + process.host as u64);
        self.deliver(process.host, Input::LogRead { log, id: read.id, result }, false)
    }

    fn multicast(&mut self, host: usize, bytes: &Bytes) -> CheckResult {
        let Some(dir) = self.hosts[host].dir else { return Ok(()) };
        ensure(self.hosts[host].plan.multicast, "multicast-while-disabled", || {
            format!("host {host} sends a multicast although multicast is disabled")
        })?;
        match wire::decode_announce(bytes) {
            Ok(announce) => {
                self.checks.check_advertised_cluster(self.disks.get(dir), announce.cluster)?
            }
            Err(error) => {
                let detail = format!(
                    "host {host} multicasts an announcement that cannot be decoded: {error}"
                );
                return Err(Violation::new("sent-undecodable", detail));
            }
        }
        self.fingerprint.bytes(bytes);
        let hosts = self.hosts.len();
        let blocked = self.network.partitions.datagrams_blocked_from(host);
        let trace_id = self.trace.record_announcement(self.now, host, blocked, bytes);
        let damaged =
            self.network.multicast(&mut self.queue, self.now, host, hosts, (trace_id, bytes));
        self.counts.add_many(Count::DatagramsDamaged, damaged);
        Ok(())
    }

    fn send_packet(&mut self, host: usize, id: LinkId, bytes: Bytes) -> CheckResult {
        self.fingerprint.bytes(&bytes);
        let (link, side) = LinkRef::from_id(id);
        let (mut pre_vote, mut trace_id) = (false, None);
        let kind = PacketKind::of(&bytes);
        // No check inspects these, so decoding them can be skipped.
        let is_checked = !matches!(kind, PacketKind::Alive | PacketKind::Comparisons);
        if is_checked || self.trace.is_on() {
            (pre_vote, trace_id) = self.inspect_packet(host, link, side, &bytes)?;
        }
        self.reach_crash_point(host, CrashPoint::Send);
        ensure(self.hosts[host].links.contains(&id), "sent-on-closed-link", || {
            format!("host {host} sends on {id:?}, which is closed or never was open")
        })?;
        ensure(bytes.len() <= PACKET_BYTES_MAX, "sent-too-long", || {
            format!(
                "host {host} sends a packet of {} bytes, which exceeds the limit and would close \
                 the link",
                bytes.len()
            )
        })?;
        let mut appends = 0;
        if kind == PacketKind::Alive {
            appends = self.hosts[host].appends_synced;
            self.defer(DeferredCheck::Keepalive);
        }
        let packet = StreamPacket { pre_vote, appends, trace_id, bytes };
        self.network.send(&mut self.queue, self.now, id, packet);
        Ok(())
    }

    /// Checks an outgoing packet. Returns whether it is a pre-vote request, and its id in the
    /// recording.
    fn inspect_packet(
        &mut self,
        host: usize,
        link: LinkRef,
        side: Side,
        bytes: &Bytes,
    ) -> Result<(bool, Option<MessageId>), Violation> {
        let packet = decode_sent(host, bytes)?;
        let Some(link_state) = self.network.links.get(link) else { return Ok((false, None)) };
        let to = link_state.nodes[1 - side];
        let other = link_state.ends[1 - side];
        let mut trace_id = None;
        if self.trace.is_on() {
            let blocked = !self.network.partitions.stream_open(host, other.host);
            trace_id = self.trace.record_packet(
                self.now,
                (host, other.host),
                blocked,
                (&packet, bytes.len()),
            );
        }
        let Some(dir) = self.hosts[host].dir else { return Ok((false, trace_id)) };
        if let Packet::Cluster(ClusterPacket::Response {
            response: CoordinatorResponse::Done { cluster, version },
            ..
        }) = &packet
        {
            self.defer(DeferredCheck::ResponseVersion(*cluster, *version));
        } else {
            self.checks.check_packet(self.disks.get(dir), to, &packet)?;
        }
        self.track_raft_messages((host, self.disks.get(dir).node), (other.host, to), &packet)?;
        self.track_forwarded_packet(host, link, side, &packet)?;
        self.check_sent_safeguards(host, (link.id(side), to), &packet)?;
        let pre_vote = matches!(
            packet,
            Packet::Cluster(ClusterPacket::Raft {
                log: LogId::CONFIGURATION,
                message: Message { body: Body::PreVote { .. }, .. },
                ..
            })
        );
        Ok((pre_vote, trace_id))
    }

    fn on_node_event(&mut self, host: usize, event: Event) {
        if let Some(node) = &self.hosts[host].node {
            self.trace.narrate(self.now, |narrator| narrator.on_node_event(host, node, &event));
        }
        match event {
            Event::Cluster(ClusterEvent::Configuration(config)) => {
                trace_host!(
                    self,
                    host,
                    Configurations,
                    "host {host} reports configuration version {} of {:?}: {}",
                    config.version,
                    config.cluster,
                    servers(&config)
                );
                self.mark_layout_stale(host);
                let listed =
                    config.servers.iter().filter_map(|(id, it)| Some((self.host_of(*id)?, it)));
                let listed = Vec::from_iter(listed);
                if let Some(service) = &mut self.service {
                    service.record_servers(config.version, &listed, self.now);
                }
                // A node that replays its log reports configurations that are long gone.
                let committed = self.checks.config(config.cluster);
                if committed.is_none_or(|it| it.version <= config.version) {
                    self.charge_damage_to_sole_copies(&config);
                }
                self.defer(DeferredCheck::ReportedConfig(config));
            }
            other => {
                if matches!(
                    other,
                    Event::KnownOwner { .. } | Event::Cluster(ClusterEvent::Impaired(_))
                ) {
                    self.mark_layout_stale(host);
                }
                if let Event::Copies(copies) = &other {
                    self.push_copies(host, copies);
                }
                trace_host!(self, host, NodeEvents, "host {host} emits {other:?}");
                match other {
                    Event::Cluster(ClusterEvent::State(state)) => {
                        let before = self.hosts[host].state.replace(state);
                        let mut rows =
                            quorate_node::State::TABLE.iter().filter(|(.., to)| *to == state);
                        if let Some(before) = before
                            && let Some(&(_, transition, _)) =
                                rows.find(|row| row.0.contains(&before))
                        {
                            self.counts.add(transition.into());
                        }
                    }
                    Event::Cluster(ClusterEvent::Paused { .. }) => {
                        self.counts.add(Count::PausesNoticed)
                    }
                    Event::Owner { takeover: Some((former, TakeoverReason::Silent)), .. } => {
                        if let Some((host, service)) =
                            self.host_of(former).zip(self.service.as_mut())
                        {
                            service.record_outage(host, self.now);
                        }
                    }
                    Event::Condition { report, .. } => {
                        if report.code == "backup_of_other_cluster" {
                            self.counts.add(Count::BackupsOfOthersReported);
                        }
                        self.hosts[host].logged_conditions.insert(report.code);
                    }
                    Event::Cluster(ClusterEvent::NoQuorum(_)) => self.counts.add(Count::NoQuorums),
                    Event::Cluster(ClusterEvent::Split { .. }) => self.counts.add(Count::Splits),
                    _ => {}
                }
            }
        }
    }

    /// Queues the check of an acknowledged operator command.
    pub(super) fn acknowledge(
        &mut self,
        command: Command,
        since: ConfigVersion,
        reply: &CommandReply,
    ) {
        if let CommandReply::Done { version } = reply {
            self.counts.add(Count::Acknowledged);
            // A node that stops without ever having been a member has no version to report.
            if !matches!(command, Command::Stop | Command::Cancel { .. } | Command::EndLoad { .. })
            {
                self.defer(DeferredCheck::CommandAck(Box::new(command), *version, since));
            }
        }
    }

    pub(super) fn defer(&mut self, check: DeferredCheck) {
        self.deferred_checks.push(check);
    }

    /// Runs the checks that were deferred until all outputs of an input were executed.
    pub(super) fn run_deferred_checks(
        &mut self,
        host: usize,
        all_outputs_done: bool,
    ) -> CheckResult {
        if self.deferred_checks.is_empty() {
            return Ok(());
        }
        let Some(dir) = self.hosts[host].dir else { return Ok(()) };
        let (node, cluster) = (self.disks.get(dir).node, self.disks.get(dir).written_log.cluster);
        let mut deferred = std::mem::take(&mut self.deferred_checks);
        for check in deferred.drain(..) {
            match check {
                DeferredCheck::ReportedConfig(config) => {
                    let reported = &mut self.hosts[host].reported_config;
                    self.checks.check_configuration(node, reported, &config)?;
                }
                DeferredCheck::Permit(log) => self.check_permit(host, log)?,
                // A node that crashes between two outputs may not have submitted its writes.
                DeferredCheck::Keepalive if !all_outputs_done => {}
                DeferredCheck::Keepalive => self.check_marks_stored(host)?,
                DeferredCheck::Staged(log, stage) => {
                    self.check_stage_is_durable(host, log, stage)?
                }
                DeferredCheck::Import(log, base) => {
                    let Some(cluster) = cluster else { continue };
                    self.checks.check_import(node, (cluster, log), &base)?;
                    self.check_shard_recovery((host, dir), log, &base)?;
                }
                DeferredCheck::FirstEntry(log, first, term) => {
                    let Some(cluster) = cluster else { continue };
                    self.checks.check_first_entry(node, (cluster, log), &first, term)?;
                }
                DeferredCheck::MembershipChange(log, old, new) => {
                    let Some(cluster) = cluster else { continue };
                    self.checks.check_shard_membership(node, (cluster, log), &old, &new)?;
                }
                DeferredCheck::MembershipProposed(log, term) => {
                    let ledger = cluster.and_then(|cluster| self.checks.ledger(cluster, log));
                    let committed = ledger.and_then(|it| it.committed_term(it.commit()));
                    ensure(committed >= Some(term), "membership-changed-before-own-term", || {
                        format!(
                            "{node:?} changes the members of {log:?} in term {term}, but the last committed entry has term {committed:?}"
                        )
                    })?;
                    let proposed = self.disks.get(dir).written(log).and_then(|it| it.membership());
                    if let Some((ledger, membership)) = ledger.zip(proposed) {
                        votes::check_acknowledged(&self.disks, ledger, (node, term), membership)?;
                    }
                }
                DeferredCheck::LogDropped(log) => {
                    let Some(cluster) = cluster else { continue };
                    self.checks.check_log_drop(node, cluster, log)?;
                }
                DeferredCheck::Execution(log, limits) => {
                    self.check_committed_in_own_term(host, log)?;
                    self.check_may_execute(host, log, limits)?;
                }
                DeferredCheck::WriteQuorum(log, ack_kind, reply) => {
                    if let Some(ack) = self.write_ack(host, log, ack_kind, &reply) {
                        self.checks.check_write_ack(&self.disks, self.disks.get(dir), ack)?;
                    }
                }
                DeferredCheck::Confirmed(log, issued_at) => {
                    if let Some(leadership) = self.hosts[host].leaderships.get(&log) {
                        leadership.check_confirmed(issued_at)?;
                        if leadership.covers(issued_at) {
                            self.check_committed_in_own_term(host, log)?;
                        }
                    }
                }
                DeferredCheck::Comparison(request, copies) => {
                    self.checks.check_comparison(&request, &copies)?
                }
                DeferredCheck::ClientReply(request, reply) => {
                    self.checks.check_reply(&request, &reply)?;
                    self.check_rival_permits((request.cluster, request.log))?
                }
                DeferredCheck::Transaction(shard, transcript, ending) => {
                    self.checks.check_transcript(shard, &transcript, ending)?
                }
                DeferredCheck::SessionReply(shard, key, reply) => {
                    self.checks.check_session_reply(shard, key, &reply)?
                }
                DeferredCheck::FreshRead(read, at) => self.check_freshness(&read, at)?,
                DeferredCheck::FeedReply(consumer, reply) => self.consume(consumer, reply)?,
                DeferredCheck::NotExecuted(shard, key) => {
                    self.checks.check_not_executed(shard, key)?
                }
                DeferredCheck::SessionExpired(shard, session) => {
                    self.checks.check_session_expired(shard, session)?
                }
                DeferredCheck::OnlineRequested(grant, commit) => {
                    self.counts.add(Count::Grants);
                    self.checks.check_online_grant(&self.disks, node, grant, commit)?;
                }
                DeferredCheck::MembershipReverted => {
                    self.check_membership_matches_log(host, dir)?
                }
                DeferredCheck::SnapshotWritten(log, index, term) => {
                    self.checks.check_snapshot(self.disks.get(dir), log, index, term)?;
                }
                DeferredCheck::ResponseVersion(cluster, version) => {
                    self.checks.check_response_version(node, cluster, version)?
                }
                DeferredCheck::CommandAck(command, version, since) => {
                    let Some(cluster) = cluster else { continue };
                    self.checks.check_command_ack(node, cluster, version, &command, since)?;
                }
            }
        }
        self.deferred_checks = deferred;
        Ok(())
    }

    /// Checks that a node uses the last membership in its log. Skipped while it has entries that
    /// are not yet submitted to the disk.
    fn check_membership_matches_log(&self, host: usize, dir: DirId) -> CheckResult {
        let Some(node) = &self.hosts[host].node else { return Ok(()) };
        let Some(raft) = node.configuration_log() else { return Ok(()) };
        let log = &self.disks.get(dir).written_log;
        let is_fully_written = raft.last_index() == log.last_index();
        let (Some(logged), true) = (log.membership(), is_fully_written) else { return Ok(()) };
        ensure(**logged == *raft.membership(), "membership-not-in-log", || {
            format!(
                "{:?} uses membership {:?}, but the last one in its log is {logged:?}",
                node.id(),
                raft.membership()
            )
        })
    }

    /// The check of a change of membership that no disk has had before.
    fn proposed_membership(&self, cluster: ClusterId, op: &StorageOp) -> Option<DeferredCheck> {
        let StorageOp::Append { log, entries } = op else { return None };
        let entry =
            entries.iter().rfind(|entry| matches!(entry.payload, Payload::Membership(_)))?;
        let ledger = self.checks.ledger(cluster, *log)?;
        let is_new = !ledger.entries.contains_key(&(entry.index, entry.term));
        (is_new && entry.index > ledger.base().next())
            .then_some(DeferredCheck::MembershipProposed(*log, entry.term))
    }

    /// Queues checks of the membership entries in an append. They are deferred because they need
    /// the configuration that the same input may commit.
    fn queue_membership_checks(
        &mut self,
        host: usize,
        dir: DirId,
        cluster: ClusterId,
        op: &StorageOp,
    ) {
        let StorageOp::Append { log, entries } = op else { return };
        if *log == LogId::CONFIGURATION {
            self.queue_grant_checks(host, cluster, entries);
            return;
        }
        let first = entries.first().map_or(Index::ZERO, |entry| entry.index);
        let previous = self.disks.get(dir).written(*log);
        let mut before = previous.and_then(|log| log.membership_at(first.previous())).cloned();
        let base = self.checks.shard(cluster, *log).map_or(Index::ZERO, |ledger| ledger.base());
        for entry in entries {
            let Payload::Membership(membership) = &entry.payload else { continue };
            let current = Arc::new(membership.clone());
            let previous = before.replace(current.clone());
            if entry.index <= base {
                // An unsafe recovery makes the survivor the only voter, regardless of the previous
                // membership.
                continue;
            }
            self.counts.add(Count::ShardMemberships);
            self.defer(match previous {
                None => DeferredCheck::FirstEntry(*log, membership.clone(), entry.term),
                Some(previous) => DeferredCheck::MembershipChange(*log, previous, current),
            });
        }
    }

    /// Queues checks of the `ONLINE` grants that a coordinator proposes for shards that it owns
    /// itself. Followers that append the same entry are ignored, even if they own the shard by
    /// then.
    fn queue_grant_checks(&mut self, host: usize, cluster: ClusterId, entries: &[Entry]) {
        let node = self.hosts[host].node.as_ref();
        let log = node.and_then(|node| node.configuration_log());
        let Some(term) = log.filter(|log| log.is_leader()).map(|log| log.term()) else { return };
        for entry in entries.iter().filter(|entry| entry.term == term) {
            if let Payload::Data(bytes) = &entry.payload
                && let Ok(command) = quorate_codec::decode::<ConfigCommand>(bytes)
            {
                for grant in grants(cluster, &command) {
                    self.queue_grant_check(host, grant);
                }
            }
        }
    }

    /// Queues the check of an `ONLINE` grant if the host leads the shard, and returns whether it
    /// does.
    fn queue_grant_check(&mut self, host: usize, grant: OnlineGrant) -> bool {
        let host_state = &self.hosts[host];
        let shard = host_state.node.as_ref().and_then(|node| node.shard(grant.log));
        // The same input may have deposed the leader after it made the request.
        let seen = host_state.seen_shards.get(&grant.log);
        let leads = shard.is_some_and(|shard| shard.log().is_leader())
            || seen.is_some_and(|seen| seen.is_leader);
        let already_checked = self.checks.is_grant_checked(&grant);
        // A retried request has already been checked.
        if leads && !already_checked {
            let commit = seen.map_or(Index::ZERO, |seen| seen.commit);
            self.defer(DeferredCheck::OnlineRequested(grant, commit));
        }
        leads
    }

    /// Records the key that a node has given to a plain write of one of its clients. The node's id
    /// for the request names the operation, so that a write which runs in two sessions is detected.
    fn record_send_by_node(&mut self, host: usize, id: u64, key: &IdempotencyKey) {
        let process = self.process_of(host);
        let mut pending = self.clients.requests.values();
        if !self.checks.is_sent(key)
            && pending.any(|it| {
                (it.process, it.record.log, &it.op) == (process, key.log, &Some(Op::Write))
            })
        {
            // Clients number their operations from zero.
            let operation = 1 << 63 | (host as u64) << 56 | u64::from(process.boot) << 40 | id;
            self.checks.record_send(key, OperationIntent { operation, counter: None });
        }
    }

    /// Tracks SQL requests forwarded to owners and their replies, and checks sync requests and
    /// `ONLINE` grants.
    fn track_forwarded_packet(
        &mut self,
        host: usize,
        link: LinkRef,
        side: Side,
        packet: &Packet,
    ) -> CheckResult {
        match packet {
            Packet::Fragment { last, bytes } => {
                let fragments = &mut self.clients.fragments;
                fragments.entry(link.id(side)).or_default().extend_from_slice(bytes);
                if *last && let Some(message) = fragments.remove(&link.id(side)) {
                    self.track_forwarded_packet(host, link, side, &decode_sent(host, &message)?)?;
                }
            }
            Packet::Sql { id, log, op, .. } => {
                self.clients.record_forward(link.id(side), *id, (*log, op.clone(), self.now));
                if let Op::IdempotentWrite(key) = op {
                    self.record_send_by_node(host, *id, key);
                }
            }
            Packet::OwnerOutcome { outcome: wire::OwnerOutcome::Restored(log, at), .. } => {
                self.defer(DeferredCheck::WriteQuorum(*log, AckKind::Write, restore_as_write(*at)));
            }
            Packet::SqlReply { id, response: quorate_node::sql::Response { reply, .. } } => {
                let request = self.clients.take_forwarded(link.id(1 - side), *id);
                if let Some((log, op, at)) = request {
                    let ack_kind = self.clients.transactions.ack_kind(&op);
                    self.defer(DeferredCheck::WriteQuorum(log, ack_kind, reply.clone()));
                    self.expect_confirmation((log, op, at), reply);
                }
            }
            Packet::Copy { log, message: CopyMessage::Request { at_least, .. }, .. } => {
                self.check_sync_request(host, *log, *at_least)?;
            }
            Packet::Cluster(ClusterPacket::Request {
                request: CoordinatorRequest::Change(command),
                ..
            }) => {
                let cluster = self.hosts[host].node.as_ref().and_then(|node| node.cluster());
                let mut grants = cluster.into_iter().flat_map(|cluster| grants(cluster, command));
                if !grants.all(|grant| self.queue_grant_check(host, grant)) {
                    let detail =
                        format!("host {host} is not the shard's leader but requests {command:?}");
                    return Err(Violation::new("online-requested-by-non-owner", detail));
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Checks that a node with a healthy copy only requests a replacement that is at least as
    /// recent as its own durable state.
    fn check_sync_request(&mut self, host: usize, log: LogId, at_least: Index) -> CheckResult {
        let Some(node) = &self.hosts[host].node else { return Ok(()) };
        let id = node.id();
        let open = node.shard(log).filter(|shard| shard.is_open()).and_then(|s| s.generation());
        let Some(dir) = self.hosts[host].dir else { return Ok(()) };
        let Some(durable) = self.synced_index(dir, log, open) else { return Ok(()) };
        ensure(at_least >= durable, "copy-regressed", || {
            format!(
                "{id:?} would accept a copy of {log:?} at index {at_least}, but its own copy is \
                 durable up to {durable}"
            )
        })
    }

    /// Checks that a leader runs transactions and reads only after committing an entry of its own term.
    fn check_committed_in_own_term(&self, host: usize, log: LogId) -> CheckResult {
        let Some(node) = &self.hosts[host].node else { return Ok(()) };
        let Some(raft) = node.shard(log).map(|shard| shard.log()) else { return Ok(()) };
        let term = raft.term_at(raft.commit());
        ensure(!raft.is_leader() || term == Some(raft.term()), "executed-before-own-term", || {
            format!(
                "{:?} executes transactions of {log:?} in term {}, but its last committed entry \
                 {} has term {term:?}",
                node.id(),
                raft.term(),
                raft.commit()
            )
        })
    }
}

/// Whether an operation records which generation is a shard's live copy.
fn records_live_copy(op: &StorageOp) -> bool {
    matches!(op, StorageOp::Copy { .. })
}

/// The shard log that an operation targets, if any.
fn shard_of(op: &StorageOp) -> Option<LogId> {
    op.log().filter(|log| *log != LogId::CONFIGURATION)
}

fn grants(cluster: ClusterId, command: &ConfigCommand) -> Vec<OnlineGrant> {
    let ConfigCommand::SetCopies(updates) = command else { return Vec::new() };
    let online = updates.iter().filter(|it| it.status == CopyStatus::Online);
    online
        .map(|it| OnlineGrant {
            cluster,
            log: it.log,
            node: it.node,
            judged_at: it.observed_version,
        })
        .collect()
}

fn check_pre_vote_is_stateless(directory: &Directory, op: &StorageOp) -> CheckResult {
    let StorageOp::HardState { log: LogId::CONFIGURATION, state } = op else { return Ok(()) };
    let before = directory.written_log.hard;
    // The node's election timeout may expire in the same step, in which case it votes for itself.
    let campaigns = state.term > before.term && state.vote == Some(directory.node);
    if (before.term, before.vote) == (state.term, state.vote) || campaigns {
        return Ok(());
    }
    let detail = format!(
        "{:?} writes {state:?} over {before:?} in response to a pre-vote request",
        directory.node
    );
    Err(Violation::new("pre-vote-changed-vote", detail))
}

fn servers(config: &Configuration) -> String {
    let line = |(id, s): (&NodeId, &Server)| {
        format!("{id:?} '{}' {:?} {:?} {:?}", s.name, s.role, s.registration, s.status)
    };
    let servers: Vec<String> = config.servers.iter().map(line).collect();
    format!("{} databases {}", servers.join(", "), config.databases.len())
}

fn describe_ops(ops: &[StorageOp]) -> String {
    let words: Vec<String> = ops.iter().map(describe_op).collect();
    words.join("; ")
}

fn describe_op(op: &StorageOp) -> String {
    match op {
        StorageOp::Identity(identity) => format!(
            "identity cluster {:?} name {:?} incarnation {:?}",
            identity.cluster,
            identity.name,
            identity.incarnations.last()
        ),
        StorageOp::Append { log, entries } => {
            let entry = |e: &Entry| {
                let payload_text = match &e.payload {
                    Payload::Empty => "empty".to_owned(),
                    Payload::Membership(m) => format!("{m:?}"),
                    Payload::Data(bytes) => describe_payload(*log, bytes),
                };
                format!("{}/{} {payload_text}", e.index, e.term)
            };
            let prefix =
                if *log == LogId::CONFIGURATION { String::new() } else { format!("{log:?} ") };
            format!("append {prefix}{}", entries.iter().map(entry).collect::<Vec<_>>().join(", "))
        }
        StorageOp::Snapshot { snapshot, reset, .. } => {
            format!("snapshot {}/{} reset {reset}", snapshot.index, snapshot.term)
        }
        other => format!("{other:?}"),
    }
}

/// Describes an entry's payload: the decoded command for the configuration log, or the length for a
/// shard.
fn describe_payload(log: LogId, bytes: &Bytes) -> String {
    match quorate_codec::decode::<ConfigCommand>(bytes) {
        Ok(command) if log == LogId::CONFIGURATION => format!("{command:?}"),
        _ => format!("{} bytes", bytes.len()),
    }
}
