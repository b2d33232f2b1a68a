//! Routes the inputs and packets that do not concern the lifecycle to their components.

use std::time::Duration;

use quorate_cluster::Cluster;
use quorate_cluster::HostInput;

use super::Input;
use super::barrier::BarrierCheck;
use super::host::ShardHost;
use super::shards::owner_commands::{Assignment, Requester};
use crate::engine::Work;
use crate::ids::{CommandId, LinkId, NodeId};
use crate::transfer::CopyMessage;
use crate::wire::{self, Packet};

impl ShardHost {
    pub(super) fn route(&mut self, cluster: &mut Cluster, input: Input) {
        match input {
            Input::Cluster(input) => cluster.handle(self.now, input, self),
            Input::Command { id, command } => self.on_command(cluster, id, command),
            Input::Sql { id, request } => {
                self.sql.on_sql(&mut self.common.context(cluster).with(&self.copies), id, request)
            }
            Input::DirectStep { id, step } => {
                self.sql.adopt(&mut self.common.context(cluster), id, *step)
            }
            Input::CancelSql { id } => self.sql.on_cancel(&mut self.common.context(cluster), id),
            Input::Engine { log, epoch, answer } => {
                if let Some(shard) = self.common.shards.touch(log) {
                    shard.on_engine_response(self.now, epoch, answer);
                }
            }
            Input::LogRead { log, id, result } => {
                if let Some(shard) = self.common.shards.touch(log) {
                    shard.log_read(self.now, id, result);
                }
                self.backups.on_log_read(log);
            }
            Input::Copy { log, answer } => self.on_copy_answer(cluster, log, answer),
            Input::Spool { id, reply } => self.sql.on_shard_response(
                &mut self.common.context(cluster).with(&self.copies),
                id,
                reply.into(),
            ),
            Input::DiskSpace(space) => self.on_disk_space(cluster, space, false),
            Input::SpaceReclaimed(space) => self.on_disk_space(cluster, space, true),
            Input::Backup(result) => {
                self.backups.on_result(&mut self.common.context(cluster), result)
            }
            Input::Process { info, wall } => self.process.update(*info, wall),
            Input::Traffic { traffic, load } => {
                let mut stats = self.inspector(cluster).stats(self.now, traffic);
                (stats.disk, stats.process) = (self.space.measured(), self.process.info().clone());
                if self.stats.needs_activity() {
                    stats.activity = self.sql.activity(self.now, &self.common.shards);
                }
                self.stats.on_traffic(&mut self.common.context(cluster), &stats, &load);
            }
        }
    }

    pub(super) fn decode_packet(&mut self, cluster: &mut Cluster, link: LinkId, bytes: &[u8]) {
        let Ok(packet) = wire::decode_packet(bytes) else {
            return cluster.handle_host(HostInput::InvalidPacket(link), self);
        };
        let Some(link_state) = cluster.record_packet(link) else { return };
        let sender = (link, link_state.peer, link_state.accepted);
        let Packet::Fragment { last, bytes } = packet else {
            return self.route_packet(cluster, sender, packet);
        };
        match self.fragments.entry(link).or_default().add(&bytes, last) {
            Ok(Some(message)) => self.route_packet(cluster, sender, message),
            Ok(None) => {}
            Err(_) => {
                cluster.share().counters.packets_bad += 1;
                cluster.handle_host(HostInput::Close(link), self);
            }
        }
    }

    fn route_packet(
        &mut self,
        cluster: &mut Cluster,
        (link, peer, accepted): (LinkId, NodeId, bool),
        packet: Packet,
    ) {
        if matches!(packet, Packet::SqliteVersions(_) | Packet::Cancel(_)) {
            cluster.handle_host(HostInput::Wake, self);
        }
        match packet {
            Packet::SqliteVersions(reports) => {
                if self.sqlite_versions.on_reports(&self.common.view(cluster), peer, &reports) {
                    self.refresh_all_policies(cluster);
                }
            }
            // All other packets require that the peer's incarnation is durably recorded.
            _ if !accepted => cluster.share().counters.messages_dropped += 1,
            Packet::DiskSpace { space, level, answered } => {
                self.on_peer_disk_space(cluster, peer, (space, level), answered)
            }
            Packet::LocalPeers(table) => {
                self.local_peers.on_table(&mut self.common.context(cluster), link, table)
            }
            Packet::ReclaimSpace { number } => self.space.on_request(peer, number),
            Packet::Recovery(message) => self.on_recovery_message(cluster, (link, peer), message),
            Packet::Shards(reports) => {
                let logs = Vec::from_iter(reports.iter().map(|(log, _)| *log));
                let cx = &mut self.common.context(cluster);
                self.sql.on_reports(cx, link, reports);
                logs.into_iter().for_each(|log| self.known_owners.refresh(cx, log));
            }
            Packet::Conditions(conditions) => self.monitor.on_conditions(link, conditions),
            Packet::Copy { cluster: theirs, .. }
            | Packet::Copies { cluster: theirs, .. }
            | Packet::Backups { cluster: theirs, .. }
            | Packet::Sleep { cluster: theirs, .. }
                if Some(theirs) != cluster.view().identity.cluster => {}
            Packet::Sleep { cluster: id, message } => {
                if let Some(message) = self.common.shards.on_sleep_message((link, peer), message) {
                    self.common
                        .context(cluster)
                        .send_packet(link, &Packet::Sleep { cluster: id, message });
                }
            }
            Packet::Copy { log, message: CopyMessage::AskRelease, .. } => {
                self.on_release_asked(cluster, log, peer)
            }
            Packet::Copy { log, message: CopyMessage::Release { term, last }, .. } => {
                self.on_released(cluster, log, (term, last))
            }
            Packet::Copy { log, message, .. } => self.copies.on_message(
                &mut self.common.context(cluster),
                &mut self.restores,
                peer,
                log,
                message,
            ),
            Packet::Copies { copies, .. } => {
                let busy_flips =
                    self.copies.on_reports(&mut self.common.context(cluster), peer, copies);
                self.refresh_policies(cluster, &busy_flips);
            }
            Packet::Backups { message, .. } => {
                self.backups.on_message(&mut self.common.context(cluster), (link, peer), message)
            }
            Packet::Sql {
                id,
                log,
                op,
                transaction,
                timeout_ms,
                caller,
                client,
                may_relay,
                connection,
            } => {
                let mut work = Work::of(&op, transaction, caller);
                (work.client, work.connection) = (client, connection);
                let request = (log, op, work, Duration::from_millis(timeout_ms.into()));
                self.sql.on_peer_sql(
                    &mut self.common.context(cluster).with(&self.copies),
                    (link, peer, id),
                    request,
                    may_relay,
                );
            }
            Packet::Cluster(_) | Packet::Fragment { .. } => unreachable!("handled before"),
            Packet::SqlProgress { id } => {
                self.sql.on_peer_progress(&mut self.common.context(cluster), link, id)
            }
            Packet::SqlCancel { id } => {
                self.sql.on_peer_cancel(&mut self.common.context(cluster), link, id)
            }
            Packet::SqlReply { id, response } => self.sql.on_peer_response(
                &mut self.common.context(cluster).with(&self.copies),
                (link, id),
                response,
            ),
            Packet::OwnerQuery { log, number } => {
                let shard = self.common.shards.bookkeeping(log).filter(|it| it.log().is_leader());
                let Some(acknowledged) = shard.map(|it| it.acknowledged_index(self.now)) else {
                    return;
                };
                if let Some(index) = acknowledged {
                    self.common
                        .context(cluster)
                        .send_packet(link, &Packet::OwnerAnswer { log, number, index });
                } else if let Some(shard) = self.common.shards.touch(log) {
                    shard.confirm_owner_query(self.now, link, number);
                }
                if self.common.shards.shard(log).is_some_and(|it| it.log().has_unannounced_commit())
                    && let Some(shard) = self.common.shards.touch(log)
                {
                    shard.log_mut().announce_commit();
                }
            }
            Packet::LocalReaders(log) => {
                if let Some(shard) = self.common.shards.touch(log) {
                    shard.expect_local_reads(self.now + super::LocalPermit::LIFETIME);
                }
            }
            Packet::OwnerAnswer { log, number, index } => {
                if let Some(shard) = self.common.shards.touch(log) {
                    shard.on_owner_answer(self.now, number, index);
                }
            }
            Packet::OwnerTask { id, log, task, timeout_ms } => {
                let requester = Requester { link: Some(link), id };
                let deadline = self.now + Duration::from_millis(timeout_ms.into());
                self.start_owner_task(cluster, peer, Assignment { requester, log, task, deadline });
            }
            Packet::OwnerOutcome { id, outcome } => {
                self.on_owner_outcome(cluster, (Requester { link: Some(link), id }, outcome));
            }
            Packet::Verify { log, mark, step } => {
                self.verifications.on_verify(
                    &mut self.common.context(cluster),
                    (link, peer),
                    (log, mark),
                    step,
                );
            }
            Packet::Verified { log, mark, ballot } => {
                self.verifications.on_ballot(self.now, (peer, Some(link)), (log, mark), ballot);
            }
            Packet::Barrier { id, version, scope } => {
                let check = BarrierCheck::new(
                    cluster,
                    &self.common.node_config,
                    &self.common.shards,
                    &self.copies,
                );
                if check.holds(version, &scope) {
                    self.common.context(cluster).send_packet(link, &Packet::BarrierReached { id });
                }
            }
            Packet::BarrierReached { id } => {
                self.barriers.confirm(self.now, CommandId(id), peer);
            }
            Packet::StatsRequest { id, detail } => {
                self.stats.on_request(&mut self.common.context(cluster), (link, peer), id, detail)
            }
            Packet::Cancel(id) if self.common.view(cluster).is_server(peer) => {
                self.sql.cancel_activity(&mut self.common.context(cluster), id)
            }
            Packet::Cancel(_) => cluster.share().counters.messages_dropped += 1,
            Packet::StatsResponse { id, stats } => {
                self.stats.on_response(
                    &mut self.common.context(cluster),
                    Some(link),
                    peer,
                    id,
                    *stats,
                );
            }
        }
    }
}
