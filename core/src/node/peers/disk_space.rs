//! Tracks the free disk space of this node and its peers, so that a large transaction cannot fill
//! a disk. A node stops when it cannot write its log.

use crate::ids::{LinkId, LogId};
use crate::node::Node;
use crate::node::context::view;
use crate::protocol::Protocol;
use crate::raft::{Body, Message, Payload};
use crate::shard::{DiskSpace, is_chunk};
use crate::wire::Packet;

/// A change is reported to peers if it exceeds this fraction (1/n) of the last reported value.
const REPORT_DIVISOR: u64 = 32;

/// This node's free bytes beyond the reserve for its logs. `None` until the driver measures them.
#[derive(Default, Debug)]
pub(crate) struct SpareDisk {
    measured: Option<u64>,
    reported: Option<u64>,
}

impl SpareDisk {
    /// Whether to drop `message` because it carries committed chunks that the disk has no space
    /// for. The leader sends them again. Uncommitted chunks are accepted: their number is bounded,
    /// and the leader may need this node to commit them before it can abandon their run.
    pub(crate) fn refuses(&self, message: &Message) -> bool {
        let (Some(0), Body::Append { entries, commit, .. }) = (self.measured, &message.body) else {
            return false;
        };
        let mut committed = entries.iter().filter(|entry| entry.index <= *commit);
        committed.any(|entry| matches!(&entry.payload, Payload::Data(data) if is_chunk(data)))
    }
}

impl Node {
    pub(crate) fn on_disk_space(&mut self, spare_bytes: u64) {
        let disk = &mut self.spare_disk;
        disk.measured = Some(spare_bytes);
        if disk.reported.is_none_or(|last| last.abs_diff(spare_bytes) > last / REPORT_DIVISOR) {
            disk.reported = Some(spare_bytes);
            for link in self.links.matching(|link| link.usable()) {
                self.send_disk_space(link);
            }
        }
    }

    pub(crate) fn send_disk_space(&mut self, link: LinkId) {
        if let Some(spare_bytes) = self.spare_disk.reported
            && self.links.supports(link, Protocol::LARGE_TRANSACTIONS)
        {
            self.send_packet(link, &Packet::DiskSpace { spare_bytes });
        }
    }

    pub(crate) fn on_peer_disk_space(&mut self, link: LinkId, spare_bytes: u64) {
        if let Some(link) = self.links.all.get_mut(&link) {
            link.spare_disk_bytes = Some(spare_bytes);
        }
    }

    /// The known disk space of this node and the connected peers that hold a copy of the shard.
    pub(crate) fn disks_of(&self, log: LogId) -> Vec<DiskSpace> {
        let Some(shard) = view!(self).listed_shard(log) else { return Vec::new() };
        let disks = shard.shard.copies.keys().filter_map(|node| {
            let is_local = *node == self.id();
            let spare_bytes = match is_local {
                true => self.spare_disk.measured?,
                false => self.links.all.get(&self.links.usable(*node)?)?.spare_disk_bytes?,
            };
            Some(DiskSpace { server: shard.config.name_of(*node), is_local, spare_bytes })
        });
        disks.collect()
    }
}
