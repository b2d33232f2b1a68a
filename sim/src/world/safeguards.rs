//! Checks safeguards where they apply. Each of them matters only after a second rare event, such as a
//! crash at one moment, so the outcomes of a run would seldom show that one is missing.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_node::engine::Fault;
use quorate_node::shard::StageId;
use quorate_node::space::SpaceLevel;
use quorate_node::transfer::{CopyCall, CopyMessage};
use quorate_node::wire::{self, ClusterPacket, Packet, PacketKind, SleepMessage, WitnessReport};
use quorate_node::{LinkId, LogId, NodeId, Soundness, StorageOp, Term};

use super::World;
use super::outputs::DeferredCheck;
use crate::checks::write_counts::{self, HeardCounts};
use crate::disk::Directory;
use crate::outcome::{CheckResult, ensure};

/// The knowledge of one process about write counts.
#[derive(Default, Debug)]
pub(crate) struct WriteCounts {
    /// The process has been told that its own count is durable up to here.
    pub synced: u64,
    /// The links that it has accepted, with their peers.
    accepted: BTreeMap<LinkId, NodeId>,
    heard: HeardCounts,
}

/// The sleeping shards for which a process answers shared heartbeats on each link, with the terms of
/// their leaders.
pub(crate) type AnsweredSleepers = BTreeMap<LinkId, BTreeMap<LogId, Term>>;

impl World {
    /// Notes what the safeguards of a host must take from a packet that it receives.
    pub(super) fn note_received(&mut self, host: usize, link: LinkId, bytes: &Bytes) {
        if !matches!(PacketKind::of(bytes), PacketKind::Links | PacketKind::Heartbeats)
            || !self.hosts[host].links.contains(&link)
        {
            return;
        }
        match wire::decode_packet(bytes) {
            Ok(Packet::Cluster(ClusterPacket::Witnessed { writes, reports })) => {
                self.hear_write_counts(host, link, writes, &reports)
            }
            Ok(Packet::Sleep {
                message: SleepMessage::Heartbeat { is_complete, changes, .. },
                ..
            }) => {
                let answered = self.hosts[host].answered_sleepers.entry(link).or_default();
                if is_complete {
                    answered.clear();
                }
                for (log, point) in changes {
                    answered.remove(&log);
                    answered.extend(point.map(|point| (log, point.term)));
                }
            }
            _ => {}
        }
    }

    /// Checks a packet that a host sends to the node `to`.
    pub(super) fn check_sent_safeguards(
        &mut self,
        host: usize,
        (link, to): (LinkId, NodeId),
        packet: &Packet,
    ) -> CheckResult {
        let host = &mut self.hosts[host];
        let (Some(node), counts) = (&host.node, &mut host.write_counts) else { return Ok(()) };
        match packet {
            Packet::Cluster(ClusterPacket::Welcome { .. }) => {
                counts.accepted.retain(|link, _| host.links.contains(link));
                counts.accepted.insert(link, to);
            }
            Packet::Copy { log, message: CopyMessage::Staged { stage, failed: None }, .. } => {
                self.deferred_checks.push(DeferredCheck::Staged(*log, *stage));
            }
            Packet::Sleep { message: SleepMessage::OutOfSequence { .. }, .. } => {
                host.answered_sleepers.remove(&link);
            }
            // The reply extends the lease of each shard that it does not refuse.
            Packet::Sleep { message: SleepMessage::Reply { refused, .. }, .. } => {
                let answered = host.answered_sleepers.entry(link).or_default();
                refused.iter().for_each(|log| _ = answered.remove(log));
                let is_deposed = |(log, term): &(&LogId, &Term)| {
                    host.seen_shards.get(log).is_some_and(|seen| seen.term > **term)
                };
                let deposed = answered.iter().find(is_deposed);
                ensure(deposed.is_none(), "deposed-sleeper-answered", || {
                    format!("{:?} has a later term than {deposed:?}, but answers {to:?}", node.id())
                })?;
            }
            _ => write_counts::check_packet(node.id(), counts.synced, packet)?,
        }
        Ok(())
    }

    /// Notes the write counts that a packet reports to a host: its sender's and those of others.
    fn hear_write_counts(
        &mut self,
        host: usize,
        link: LinkId,
        writes: u64,
        reports: &[WitnessReport],
    ) {
        let state = &self.hosts[host];
        let (Some(sender), Some(dir)) = (state.write_counts.accepted.get(&link), state.dir) else {
            return;
        };
        let own = self.disks.get(dir);
        // Counts are comparable only while a node has one directory. A node keeps those of its cluster.
        let peer = |node: NodeId| {
            let found = self.disks.current_of(node)?;
            let is_peer = found.durable.identity.cluster? == own.durable.identity.cluster?;
            (is_peer && node != own.node && !self.disks.is_ambiguous(node)).then_some(found)
        };
        let (Some(directory), false) = (peer(*sender), self.disks.is_ambiguous(own.node)) else {
            return;
        };
        // An incarnation that has not written has no mark.
        let began_at = directory.durable.identity.incarnations.last().map(|it| it.writes_before);
        let direct = (Some(writes) > began_at).then_some((*sender, writes));
        let reports = reports.iter().filter(|report| peer(report.node).is_some());
        let relayed = reports.flat_map(|it| it.marks.iter().map(|mark| (it.node, mark.writes)));
        for (node, writes) in Vec::from_iter(direct.into_iter().chain(relayed)) {
            self.hosts[host].write_counts.heard.hear(node, writes);
        }
    }

    /// Checks that a node which has sent its keepalives has also stored the counts that it has heard.
    pub(super) fn check_marks_stored(&mut self, host: usize) -> CheckResult {
        let host = &mut self.hosts[host];
        let (Some(node), Some(dir)) = (&host.node, host.dir) else { return Ok(()) };
        // A node may forget a peer if its table is small, and stores no marks on a full disk. After a
        // pause, it has yet to learn that its last write of marks is durable.
        if self.plan.cluster_limits.peer_incarnations_max < 64
            || node.space_level(node.id()) == SpaceLevel::Exhausted
            || host.resumed_at == self.now
        {
            return Ok(());
        }
        host.write_counts.heard.check_stored(self.disks.get(dir))
    }

    /// Reports `staged-before-sync` if a node has confirmed the file of a restore while it is still
    /// finishing that file.
    pub(super) fn check_stage_is_durable(
        &self,
        host: usize,
        log: LogId,
        stage: StageId,
    ) -> CheckResult {
        let Some(dir) = self.hosts[host].dir else { return Ok(()) };
        let mut calls = self.hosts[host].file_calls.get(&log).into_iter().flatten();
        let is_finishing = calls
            .any(|call| matches!(call, CopyCall::FinishStage { stage: it, .. } if *it == stage));
        let is_durable = !is_finishing || self.disks.get(dir).volume.staged(log, stage).is_some();
        ensure(is_durable, "staged-before-sync", || {
            format!("host {host} confirms the file {stage} of {log:?}, which is not durable")
        })
    }

    /// Reports `verdict-not-stored` if a copy is disputed or outvoted, but a restart would trust it.
    pub(super) fn check_verdicts_stored(&self, host: usize) -> CheckResult {
        let (Some(node), Some(dir)) = (&self.hosts[host].node, self.hosts[host].dir) else {
            return Ok(());
        };
        let mut suspects = node.shards().filter(|(_, shard)| {
            shard.copy().is_disputed() || matches!(shard.broken(), Some(Fault::Outvoted))
        });
        suspects.try_for_each(|(log, _)| {
            let stored = written_soundness(self.disks.get(dir), log);
            ensure(stored != Some(Soundness::Sound), "verdict-not-stored", || {
                format!("host {host} distrusts its copy of {log:?}, but has stored it as sound")
            })
        })
    }
}

/// The soundness of a copy, including pending writes.
fn written_soundness(directory: &Directory, log: LogId) -> Option<Soundness> {
    let pending = directory.pending_ops().find_map(|op| match op {
        StorageOp::Copy { log: id, trust, .. } if *id == log => Some(trust.soundness),
        _ => None,
    });
    pending.or_else(|| Some(directory.durable.logs.get(&log)?.trust.soundness))
}
