//! Watches this node's disk, reclaims space on it, and exchanges its state with the peers. See
//! [`crate::space`].
//!
//! Space is reclaimed in *passes*. Each shard trims its copy and compacts its log. When that is
//! durable, the driver removes the obsolete log segments and archives, and measures the disk.

use std::collections::BTreeMap;

use quorate_cluster::Cluster;

use super::context::Context;
use super::host::ShardHost;
use super::{Event, Output};
use crate::ids::{LinkId, NodeId, PersistId};
use crate::shard::Shard;
use crate::space::{Disk, DiskSpace, SpaceLevel, Urgency};
use crate::time::Time;
use crate::wire::Packet;

/// A change of the spare bytes is reported to peers if it exceeds this fraction (1/n) of them.
const REPORT_DIVISOR: u64 = 32;
/// A disk that is short of space gets a pass whenever it has lost this fraction (1/n) of a reserve.
const PASS_DIVISOR: u64 = 4;
/// A pass waits for busy shards for this many [`crate::shard::ShardLimits::reclaim_interval`]s.
const SHARD_WAIT_INTERVALS: u32 = 2;

/// The event that a pass is waiting for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    /// The shards, at most until this time.
    Shards(Time),
    /// The records of their compactions, which end with this batch once it is known.
    Log(Option<PersistId>),
    /// The answer to [`Output::ReclaimSpace`].
    Driver,
}

#[derive(Debug)]
struct Pass {
    urgency: Urgency,
    stage: Stage,
    /// The requests that it answers.
    requests: BTreeMap<NodeId, u64>,
    /// The disk was above [`SpaceLevel::Exhausted`] at some time during the pass.
    had_room: bool,
}

/// The state of this node's disk. [`super::shards::registry::ShardRegistry::disks`] publishes it.
#[derive(Default, Debug)]
pub(crate) struct SpaceManager {
    /// `None` until the driver has measured the disk.
    measured: Option<DiskSpace>,
    level: SpaceLevel,
    /// The level that the disk will have unless a pass frees space.
    indicated: SpaceLevel,
    /// The spare bytes and the level that the peers know.
    reported: Option<(u64, SpaceLevel)>,
    pass: Option<Pass>,
    /// The latest request of each node, including this one, that awaits the next pass.
    requests: BTreeMap<NodeId, u64>,
    /// The number of this node's last request.
    last_request: u64,
    next_pass: Time,
    /// The most free bytes since the last pass.
    free_peak: u64,
}

impl SpaceManager {
    pub(super) fn measured(&self) -> Option<DiskSpace> {
        self.measured
    }

    /// When [`SpaceManager::drive`] has work without any other input.
    pub(super) fn next(&self) -> Option<Time> {
        match self.pass.as_ref().map(|pass| pass.stage) {
            Some(Stage::Shards(until)) => Some(until),
            Some(Stage::Log(None)) => Some(Time::ZERO),
            Some(Stage::Log(Some(_)) | Stage::Driver) => None,
            None if !self.requests.is_empty() => Some(Time::ZERO),
            None => (self.indicated > SpaceLevel::Ample).then_some(self.next_pass),
        }
    }

    /// Starts or advances a pass.
    pub(super) fn drive(&mut self, cx: &mut Context) {
        let Some(space) = self.measured else { return };
        let Some(pass) = &mut self.pass else { return self.start_pass_if_due(cx, space) };
        match pass.stage {
            Stage::Shards(until) => {
                let busy = cx.shards.awake_shards().filter(|(_, s)| s.is_reclaiming_space());
                let busy = Vec::from_iter(busy.map(|(log, _)| log));
                if cx.now >= until || busy.is_empty() {
                    for log in busy {
                        cx.shards.touch(log).into_iter().for_each(Shard::finish_reclaiming_space);
                    }
                    // The last compaction may be written at the end of the current input.
                    pass.stage = Stage::Log(None);
                }
            }
            Stage::Log(batch) => {
                let batch = batch.unwrap_or(cx.persist.last_id());
                pass.stage = Stage::Log(Some(batch));
                if cx.persist.is_durable(batch) {
                    pass.stage = Stage::Driver;
                    cx.out
                        .push_back(Output::ReclaimSpace { spare_bytes: space.spare_to_recover() });
                }
            }
            Stage::Driver => {}
        }
    }

    fn start_pass_if_due(&mut self, cx: &mut Context, space: DiskSpace) {
        let (now, indicated) = (cx.now, self.indicated);
        let has_shrunk = self.free_peak - space.free_bytes > space.reserve() / PASS_DIVISOR;
        let is_due = indicated > self.level || has_shrunk || now >= self.next_pass;
        if self.requests.is_empty() && !(indicated > SpaceLevel::Ample && is_due) {
            return;
        }
        let is_urgent = !self.requests.is_empty() || indicated >= SpaceLevel::Full;
        let urgency = if is_urgent { Urgency::Urgent } else { Urgency::Routine };
        for log in cx.shards.matching(|shard| shard.has_reclaimable_space(now, urgency)) {
            if let Some(shard) = cx.shards.touch(log) {
                shard.reclaim_space(now, urgency);
            }
        }
        let interval = cx.node_config.shards.unwrap_or_default().reclaim_interval;
        let any_busy = cx.shards.awake_shards().any(|(_, shard)| shard.is_reclaiming_space());
        let stage = match any_busy {
            true => Stage::Shards(now + interval * SHARD_WAIT_INTERVALS),
            false => Stage::Log(None),
        };
        let (requests, had_room) =
            (std::mem::take(&mut self.requests), indicated < SpaceLevel::Exhausted);
        self.pass = Some(Pass { urgency, stage, requests, had_room });
    }

    /// Records a measurement, which may end the pass. Returns whether the level has changed.
    fn on_measured(&mut self, cx: &mut Context, space: DiskSpace, ends_pass: bool) -> bool {
        let pass = self.pass.take_if(|_| ends_pass);
        assert_eq!(ends_pass, pass.as_ref().is_some_and(|pass| pass.stage == Stage::Driver));
        // Until a pass has failed to help, retention may be the only problem.
        let worst = match &pass {
            None if self.measured.is_some() => SpaceLevel::Ample,
            Some(Pass { urgency: Urgency::Routine, .. }) => SpaceLevel::Low,
            // New entries have taken the room, and the next pass may return it. Owners discard
            // the entries that an exhausted server lacks, and it has no room for a full sync.
            Some(Pass { had_room: true, .. }) => SpaceLevel::Full,
            None | Some(_) => SpaceLevel::Exhausted,
        };
        let (before, level) = (self.level, space.level(self.level).min(worst.max(self.level)));
        (self.measured, self.level, self.indicated) = (Some(space), level, space.level(level));
        self.free_peak = self.free_peak.max(space.free_bytes);
        if let Some(pass) = &mut self.pass {
            pass.had_room |= self.indicated < SpaceLevel::Exhausted;
        }
        if ends_pass {
            self.free_peak = space.free_bytes;
            self.next_pass = cx.now + cx.node_config.shards.unwrap_or_default().reclaim_interval;
        }
        if level != before {
            cx.out.push_back(Output::Event(Event::DiskLevel { level, space }));
        }
        let answers = pass.map(|pass| pass.requests).unwrap_or_default();
        let answered = |node: NodeId| answers.get(&node).copied().unwrap_or_default();
        let me = cx.id();
        let disk = Disk { server: cx.name(), space, level, answered: answered(me) };
        self.record(cx, me, disk);
        let is_news = self.reported.is_none_or(|(spare, reported)| {
            reported != level || spare.abs_diff(space.spare()) > spare / REPORT_DIVISOR
        });
        if is_news {
            self.reported = Some((space.spare(), level));
        }
        let links = cx.links;
        for (id, link) in links.all.iter().filter(|(_, link)| link.usable()) {
            if is_news || answered(link.peer) > 0 {
                self.send_report(cx, *id, answered(link.peer));
            }
        }
        level != before
    }

    /// Sends the state of this node's disk over `link`.
    pub(super) fn send_report(&self, cx: &mut Context, link: LinkId, answered: u64) {
        if let Some(space) = self.measured
            && cx.links.all.contains_key(&link)
        {
            cx.send_packet(link, &Packet::DiskSpace { space, level: self.level, answered });
        }
    }

    /// Publishes the state of a disk to the shards. Returns whether its level has changed.
    fn record(&self, cx: &mut Context, node: NodeId, mut disk: Disk) -> bool {
        let known = cx.shards.disks().get(&node);
        // Earlier requests were not sent to a node whose disk was unknown.
        let answered = known.map_or(self.last_request, |known| known.answered);
        disk.answered = disk.answered.clamp(answered, self.last_request);
        let has_changed = known.map_or(SpaceLevel::Ample, |known| known.level) != disk.level;
        if known != Some(&disk) {
            cx.shards.disks_mut().insert(node, disk);
        }
        has_changed
    }

    /// Brings the next pass forward, because an operator who drops a database on a full disk needs
    /// its space at once.
    pub(super) fn on_shard_archived(&mut self, now: Time) {
        self.next_pass = self.next_pass.min(now);
    }

    /// Records that `node` has asked this node to reclaim space.
    pub(super) fn on_request(&mut self, node: NodeId, number: u64) {
        if self.measured.is_some() {
            self.requests.insert(node, number);
        }
    }

    /// The number for the next call of [`SpaceManager::send_request`].
    pub(super) fn next_request(&self) -> u64 {
        self.last_request + 1
    }

    /// Asks `servers` to reclaim all the space that they can.
    pub(super) fn send_request(&mut self, cx: &mut Context, servers: &[NodeId]) {
        self.last_request += 1;
        for node in servers.iter().copied() {
            match cx.links.usable(node) {
                _ if node == cx.id() => self.on_request(node, self.last_request),
                Some(link) => {
                    cx.send_packet(link, &Packet::ReclaimSpace { number: self.last_request });
                }
                None => self.give_up_requests(cx, node),
            }
        }
    }

    fn give_up_requests(&self, cx: &mut Context, node: NodeId) {
        if let Some(disk) = cx.shards.disks_mut().get_mut(&node) {
            disk.answered = self.last_request;
        }
    }
}

impl ShardHost {
    pub(super) fn on_disk_space(
        &mut self,
        cluster: &mut Cluster,
        space: DiskSpace,
        ends_pass: bool,
    ) {
        let has_changed =
            self.space.on_measured(&mut self.common.context(cluster), space, ends_pass);
        self.on_disks_changed(cluster, has_changed, ends_pass);
    }

    pub(super) fn on_peer_disk_space(
        &mut self,
        cluster: &mut Cluster,
        peer: NodeId,
        (space, level): (DiskSpace, SpaceLevel),
        answered: u64,
    ) {
        let links = cluster.view().links;
        let hello = links.usable(peer).and_then(|link| links.all[&link].hello.as_ref());
        let Some(server) = hello.map(|hello| hello.name.clone()) else {
            return;
        };
        let disk = Disk { server, space, level, answered };
        let has_changed = self.space.record(&mut self.common.context(cluster), peer, disk);
        self.on_disks_changed(cluster, has_changed, answered > 0);
    }

    /// Handles a closed link to `peer`, with which a request or its answer may have been lost.
    pub(super) fn on_disk_link_down(&mut self, cluster: &mut Cluster, peer: NodeId) {
        if !self.common.shards.disks().contains_key(&peer) {
            return;
        }
        let was_short = self.common.shards.space_level(peer) > SpaceLevel::Ample;
        self.space.give_up_requests(&mut self.common.context(cluster), peer);
        if !cluster.view().links.all.values().any(|link| link.peer == peer) {
            self.common.shards.disks_mut().remove(&peer);
        }
        self.on_disks_changed(cluster, was_short, true);
    }

    fn on_disks_changed(&mut self, cluster: &mut Cluster, has_new_level: bool, has_answer: bool) {
        if has_new_level {
            self.refresh_all_policies(cluster);
        } else if has_answer {
            let waiting =
                self.common.shards.awake_shards().filter(|(_, s)| s.awaits_reclaimed_space());
            let waiting = Vec::from_iter(waiting.map(|(log, _)| log));
            self.refresh_policies(cluster, &waiting);
        }
    }
}
