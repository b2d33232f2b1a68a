//! The donor side of snapshot transfers: serves local copies and uploaded files to peers.

use std::collections::BTreeMap;

use super::HOLD_INTERVAL;
use crate::Output;
use crate::context::Context;
use crate::engine::Fault;
use crate::ids::{Index, LogId, NodeId};
use crate::raft::Snapshot;
use crate::shard::Shard;
use crate::time::Time;
use crate::transfer::{
    CopyMessage, CopyRefusal, CopyResult, DonorAction, SnapshotDonor, SnapshotSource,
};

/// A hold on the log lasts for this many times [`HOLD_INTERVAL`], so that it survives a few
/// renewals that are lost or late.
const HOLD_INTERVALS: u32 = 5;

/// The files that peers are fetching from this node.
#[derive(Default, Debug)]
pub(crate) struct Exports {
    outgoing: BTreeMap<u64, (LogId, SnapshotDonor)>,
    last_export: u64,
}

/// The local shard, unless a recovery has frozen it. Its copy may then hold entries that were committed by
/// force, which a server that still follows this log must not receive.
fn donor_of<'a>(cx: &'a Context, log: LogId) -> Option<&'a Shard> {
    cx.shards.shard(log).filter(|local| !local.log().is_frozen())
}

impl Exports {
    pub(super) fn next(&self) -> Option<Time> {
        self.outgoing.values().map(|(_, donor)| donor.next_timeout()).min()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.outgoing.is_empty()
    }

    /// Handles a message from a peer that fetches, or wants to fetch, a file from this node.
    pub(super) fn on_message(
        &mut self,
        cx: &mut Context,
        from: NodeId,
        log: LogId,
        message: &CopyMessage,
    ) {
        let now = cx.now;
        let mut donors = self.outgoing.values_mut().map(|(_, donor)| donor);
        match *message {
            CopyMessage::Request { transfer, at_least } => {
                self.serve_copy(cx, log, (from, transfer), at_least)
            }
            CopyMessage::RequestUpload { transfer, upload } => {
                let reusable = |_, donor: &SnapshotDonor| donor.serves_upload(upload);
                let new_donor =
                    |export, chunk| SnapshotDonor::for_upload(export, upload, chunk, now);
                self.serve_transfer(cx, log, (from, transfer), reusable, new_donor);
            }
            CopyMessage::Fetch { transfer, chunk, known, compress } => {
                match donors.find(|donor| donor.serves((from, transfer))) {
                    Some(donor) => donor.fetch(now, (from, transfer), (chunk, known, compress)),
                    None => refuse_copy(cx, log, (from, transfer), CopyRefusal::Unknown),
                }
            }
            CopyMessage::End { transfer } => {
                let serving = donors.filter(|donor| donor.serves((from, transfer)));
                serving.for_each(|donor| donor.remove_receiver((from, transfer)));
            }
            CopyMessage::RetainLog { after } => self.on_hold(cx, from, log, after),
            _ => {}
        }
    }

    pub(super) fn run_exports(&mut self, cx: &mut Context) {
        for export in Vec::from_iter(self.outgoing.keys().copied()) {
            if let Some((_, donor)) = self.outgoing.get_mut(&export) {
                donor.tick(cx.now);
            }
            self.drain_outgoing(cx, export);
        }
    }

    fn serve_copy(&mut self, cx: &mut Context, log: LogId, to: (NodeId, u64), at_least: Index) {
        let now = cx.now;
        let local = donor_of(cx, log);
        let Some((local, position)) = local.and_then(|s| Some((s, s.servable_index()?))) else {
            refuse_copy(cx, log, to, CopyRefusal::NoCopy);
            return;
        };
        let live = if position >= at_least { local.generation() } else { None };
        let Some(generation) = live else {
            let refusal = CopyRefusal::Behind { applied: position, needed: at_least };
            refuse_copy(cx, log, to, refusal);
            if let Some(local) = cx.shards.touch(log) {
                local.advance_copy_position(now, at_least);
            }
            return;
        };
        let reusable = |id: LogId, donor: &SnapshotDonor| id == log && donor.satisfies(at_least);
        let source = SnapshotSource { generation, donor: local.trust_report(now).donor };
        let new_donor = |export, chunk| SnapshotDonor::new(export, (source, position), chunk, now);
        self.serve_transfer(cx, log, to, reusable, new_donor);
    }

    /// Serves a transfer from a suitable existing export, or creates a new export.
    fn serve_transfer(
        &mut self,
        cx: &mut Context,
        log: LogId,
        to: (NodeId, u64),
        reusable: impl Fn(LogId, &SnapshotDonor) -> bool,
        new: impl FnOnce(u64, u32) -> SnapshotDonor,
    ) {
        let mut exports = self.outgoing.values_mut();
        if let Some((_, donor)) = exports.find(|(id, donor)| reusable(*id, donor)) {
            donor.add_receiver(cx.now, to);
            return;
        }
        let chunk = cx.node_config.shards.map_or(1, |limits| limits.chunk_bytes);
        let mut donor = new(self.last_export + 1, chunk);
        let limits = &cx.node_config.node_limits;
        let limit = match donor.is_upload() {
            true => limits.outgoing_uploads_max,
            false => limits.outgoing_transfers_max,
        };
        if !self.make_room(cx, donor.is_upload(), limit) {
            refuse_copy(cx, log, to, CopyRefusal::Busy);
            return;
        }
        self.last_export += 1;
        donor.add_receiver(cx.now, to);
        self.outgoing.insert(self.last_export, (log, donor));
    }

    /// Returns whether there are fewer than `limit` exports of one kind. An export is kept for a
    /// while in case its receivers reconnect, but not at the cost of a server that is connected.
    fn make_room(&mut self, cx: &mut Context, is_upload: bool, limit: usize) -> bool {
        let is_alike = |donor: &SnapshotDonor| donor.is_upload() == is_upload;
        if self.outgoing.values().filter(|(_, donor)| is_alike(donor)).count() < limit {
            return true;
        }
        let abandoned = self.outgoing.iter_mut().find(|(_, (_, donor))| {
            is_alike(donor) && donor.is_abandoned(|node| cx.peer(node).is_connected)
        });
        let Some((&export, (_, donor))) = abandoned else { return false };
        donor.close();
        self.drain_outgoing(cx, export);
        true
    }

    /// Retains the log after `after`, and the export that `from` is fetching. The peer renews the
    /// hold well before it expires. If the data is already gone, the peer notices and restarts the
    /// transfer.
    pub(super) fn on_hold(&mut self, cx: &mut Context, from: NodeId, log: LogId, after: Index) {
        let now = cx.now;
        for (id, donor) in self.outgoing.values_mut() {
            if *id == log {
                donor.keep_alive(now, from, after);
            }
        }
        if let Some(shard) = cx.shards.touch(log) {
            shard.hold_log(now, from, after, now + HOLD_INTERVAL * HOLD_INTERVALS);
        }
    }

    pub(crate) fn is_donor_for(&self, log: LogId) -> bool {
        self.outgoing.values().any(|(id, donor)| *id == log && !donor.is_finished())
    }

    pub(super) fn on_export_answer(&mut self, cx: &mut Context, log: LogId, answer: CopyResult) {
        match answer {
            CopyResult::Damaged { live, fault } => {
                if let Some(local) = cx.shards.touch(log) {
                    local.record_corruption(live, fault);
                }
            }
            CopyResult::Exporting { export } => {
                if let Some((_, donor)) = self.outgoing.get_mut(&export) {
                    donor.on_progress(cx.now);
                }
            }
            CopyResult::Exported { export, at, bytes } => {
                let base = donor_of(cx, log).and_then(|local| local.snapshot_at(at));
                if let Some((_, donor)) = self.outgoing.get_mut(&export) {
                    // An uploaded file has no log position yet.
                    let base = if donor.is_upload() { Some(Snapshot::default()) } else { base };
                    donor.on_snapshot_ready(base, at, bytes);
                }
            }
            CopyResult::Read { export, .. } | CopyResult::ExportFailed { export, .. } => {
                let Some((_, donor)) = self.outgoing.get_mut(&export) else { return };
                if let CopyResult::ExportFailed { fault: fault @ Fault::Corrupt(_), .. } = &answer
                    && let Some(live) = donor.live()
                    && let Some(local) = cx.shards.touch(log)
                {
                    // Mark the copy now, or it looks healthy until a query hits the bad page.
                    local.record_corruption(live, fault.clone());
                }
                donor.on_answer(answer);
            }
            _ => unreachable!("not the result of an export"),
        }
    }

    pub(super) fn close_exports(&mut self, cx: &mut Context, log: LogId) {
        for export in Vec::from_iter(self.outgoing.keys().copied()) {
            if let Some((_, donor)) = self.outgoing.get_mut(&export).filter(|(id, _)| *id == log) {
                donor.close();
                self.drain_outgoing(cx, export);
            }
        }
    }

    fn drain_outgoing(&mut self, cx: &mut Context, export: u64) {
        while let Some((log, donor)) = self.outgoing.get_mut(&export) {
            let log = *log;
            match donor.next_action() {
                Some(DonorAction::Send(to, message)) => cx.send_copy_message(log, to, message),
                Some(DonorAction::Call(call)) => cx.out.push_back(Output::Copy { log, call }),
                Some(DonorAction::RetainLog(after)) => {
                    self.on_hold(cx, cx.id(), log, after);
                    if let Some(owner) = cx.shards.leader(log).filter(|owner| *owner != cx.id()) {
                        cx.send_copy_message(log, owner, CopyMessage::RetainLog { after });
                    }
                }
                None => {
                    if donor.is_finished() {
                        self.outgoing.remove(&export);
                    }
                    return;
                }
            }
        }
    }
}

pub(super) fn refuse_copy(cx: &mut Context, log: LogId, to: (NodeId, u64), reason: CopyRefusal) {
    let (node, transfer) = to;
    cx.send_copy_message(log, node, CopyMessage::Refused { transfer, reason });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::Fixture;

    #[test]
    fn peers_share_the_export_of_an_upload_and_exports_are_bounded() {
        let (mut node, mut exports) = (Fixture::new(), Exports::default());
        let cx = &mut node.context();
        let request = |transfer, upload| CopyMessage::RequestUpload { transfer, upload };
        exports.on_message(cx, NodeId(2), LogId(1), &request(1, 0));
        exports.on_message(cx, NodeId(3), LogId(1), &request(2, 0));
        assert_eq!(exports.outgoing.len(), 1);
        for upload in 1..200 {
            exports.on_message(cx, NodeId(4), LogId(1), &request(upload, upload));
        }
        assert_eq!(exports.outgoing.len(), cx.node_config.node_limits.outgoing_uploads_max);
    }

    /// An export that is kept for a crashed server must not make the donor refuse a voter that
    /// needs a snapshot, because the shard may be unable to commit without that voter.
    #[test]
    fn only_the_export_of_a_disconnected_receiver_gives_way() {
        // The node has no links, so only its own id counts as connected.
        for (holder, gives_way) in [(NodeId(1), false), (NodeId(2), true)] {
            let (mut node, mut exports) = (Fixture::new(), Exports::default());
            node.config.node_limits.outgoing_uploads_max = 1;
            for (from, upload) in [(holder, 1), (NodeId(1), 2)] {
                let request = CopyMessage::RequestUpload { transfer: upload, upload };
                exports.on_message(&mut node.context(), from, LogId(1), &request);
            }
            let served = exports.outgoing.values().map(|(_, donor)| donor.serves_upload(2));
            assert_eq!(Vec::from_iter(served), [gives_way]);
        }
    }
}
