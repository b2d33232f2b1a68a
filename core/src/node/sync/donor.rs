//! The donor side of snapshot transfers: serves local copies and uploaded files to peers.

use std::collections::BTreeMap;

use super::HOLD_INTERVAL;
use crate::engine::Fault;
use crate::ids::{Index, LogId, NodeId};
use crate::node::Output;
use crate::node::context::Context;
use crate::node::shards::registry::ShardRegistry;
use crate::raft::Snapshot;
use crate::time::Time;
use crate::transfer::{
    ChunkHash, CopyMessage, CopyRefusal, CopyResult, DonorAction, SnapshotDonor,
};

/// The maximum number of concurrent snapshot exports.
const OUTGOING_MAX: usize = 4;

/// The files that peers are fetching from this node.
#[derive(Default, Debug)]
pub(in crate::node) struct Exports {
    outgoing: BTreeMap<u64, (LogId, SnapshotDonor)>,
    exports: u64,
}

impl Exports {
    pub(super) fn next(&self) -> Option<Time> {
        self.outgoing.values().map(|(_, machine)| machine.next_timeout()).min()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.outgoing.is_empty()
    }

    /// A peer no longer needs a transfer.
    pub(super) fn on_end(&mut self, user: (NodeId, u64)) {
        for (_, machine) in self.outgoing.values_mut() {
            if machine.serves(user) {
                machine.remove_receiver(user);
            }
        }
    }

    /// Advances every export.
    pub(super) fn run_exports(&mut self, cx: &mut Context<'_>, shards: &mut ShardRegistry) {
        let now = cx.now;
        let exports: Vec<u64> = self.outgoing.keys().copied().collect();
        for export in exports {
            if let Some((_, machine)) = self.outgoing.get_mut(&export) {
                machine.tick(now);
            }
            self.drain_outgoing(cx, shards, export);
        }
    }

    pub(super) fn on_snapshot_request(
        &mut self,
        cx: &mut Context<'_>,
        shards: &mut ShardRegistry,
        log: LogId,
        user: (NodeId, u64),
        at_least: Index,
    ) {
        let now = cx.now;
        let local = shards.all.get(&log);
        let Some((local, position)) = local.and_then(|h| Some((h, h.servable_index()?))) else {
            refuse_copy(cx, log, user, CopyRefusal::NoCopy);
            return;
        };
        let live = local.generation();
        let Some(live) = live.filter(|_| position >= at_least) else {
            let refusal = CopyRefusal::Behind { applied: position, needed: at_least };
            refuse_copy(cx, log, user, refusal);
            if let Some(local) = shards.touch(log) {
                local.advance_copy_position(now, at_least);
            }
            return;
        };
        let suits = |of: LogId, machine: &SnapshotDonor| of == log && machine.satisfies(at_least);
        let of_copy = |export, chunk| SnapshotDonor::new(export, (live, position), chunk, now);
        self.serve_transfer(cx, log, user, suits, of_copy);
    }

    /// Handles a peer's request for a file that was uploaded to this node for a restore.
    pub(super) fn on_upload_request(
        &mut self,
        cx: &mut Context<'_>,
        log: LogId,
        user: (NodeId, u64),
        upload: u64,
    ) {
        let now = cx.now;
        let suits = |_, machine: &SnapshotDonor| machine.serves_upload(upload);
        let of_upload = |export, chunk| SnapshotDonor::for_upload(export, upload, chunk, now);
        self.serve_transfer(cx, log, user, suits, of_upload);
    }

    /// Serves a transfer from a suitable existing export, or creates a new export.
    fn serve_transfer(
        &mut self,
        cx: &mut Context<'_>,
        log: LogId,
        user: (NodeId, u64),
        suits: impl Fn(LogId, &SnapshotDonor) -> bool,
        new: impl FnOnce(u64, u32) -> SnapshotDonor,
    ) {
        let now = cx.now;
        let mut given = self.outgoing.values_mut();
        if let Some((_, machine)) = given.find(|(of, machine)| suits(*of, machine)) {
            machine.add_receiver(now, user);
            return;
        }
        if self.outgoing.len() >= OUTGOING_MAX {
            refuse_copy(cx, log, user, CopyRefusal::Busy);
            return;
        }
        self.exports += 1;
        let chunk = cx.config.shards.map_or(1, |limits| limits.chunk_bytes);
        let mut machine = new(self.exports, chunk);
        machine.add_receiver(now, user);
        self.outgoing.insert(self.exports, (log, machine));
    }

    /// A peer requests a chunk.
    pub(super) fn on_fetch(
        &mut self,
        cx: &mut Context<'_>,
        log: LogId,
        user: (NodeId, u64),
        request: (u32, Option<ChunkHash>, bool),
    ) {
        match self.outgoing.values_mut().find(|(_, m)| m.serves(user)) {
            Some((_, machine)) => machine.fetch(cx.now, user, request),
            None => refuse_copy(cx, log, user, CopyRefusal::Unknown),
        }
    }

    /// Retains the log after `after`, and the export that `from` is fetching. The peer renews the
    /// hold well before it expires. If the data is already gone, the peer notices and restarts the
    /// transfer.
    pub(super) fn on_hold(
        &mut self,
        now: Time,
        shards: &mut ShardRegistry,
        from: NodeId,
        log: LogId,
        after: Index,
    ) {
        for (of, machine) in self.outgoing.values_mut() {
            if *of == log {
                machine.keep_alive(now, from, after);
            }
        }
        if let Some(shard) = shards.touch(log) {
            shard.hold_log(now, from, after, now + HOLD_INTERVAL * 5);
        }
    }

    /// Whether this node is sending a snapshot of the shard.
    pub(in crate::node) fn is_donor_for(&self, log: LogId) -> bool {
        self.outgoing.values().any(|(of, machine)| *of == log && !machine.is_finished())
    }

    /// Handles the result of a file operation of an export.
    pub(super) fn on_export_answer(
        &mut self,
        now: Time,
        shards: &mut ShardRegistry,
        log: LogId,
        answer: CopyResult,
    ) {
        match answer {
            CopyResult::Exporting { export } => {
                if let Some((_, machine)) = self.outgoing.get_mut(&export) {
                    machine.on_progress(now);
                }
            }
            CopyResult::Exported { export, at, bytes } => {
                let base = shards.all.get(&log).and_then(|local| local.snapshot_at(at));
                if let Some((_, machine)) = self.outgoing.get_mut(&export) {
                    // An uploaded file has no log position yet.
                    let base = if machine.is_upload() { Some(Snapshot::default()) } else { base };
                    machine.on_snapshot_ready(base, at, bytes);
                }
            }
            CopyResult::Read { export, .. } | CopyResult::ExportFailed { export, .. } => {
                if let CopyResult::ExportFailed { fault: fault @ Fault::Corrupt(_), .. } = &answer {
                    self.mark_exported_copy_corrupt(shards, log, export, fault.clone());
                }
                if let Some((_, machine)) = self.outgoing.get_mut(&export) {
                    machine.on_answer(answer);
                }
            }
            _ => unreachable!("not the result of an export"),
        }
    }

    /// Marks the live copy as corrupt after its export failed. Otherwise it would be reported as
    /// healthy until a query hits the corrupt page.
    fn mark_exported_copy_corrupt(
        &mut self,
        shards: &mut ShardRegistry,
        log: LogId,
        export: u64,
        fault: Fault,
    ) {
        let live = self.outgoing.get(&export).and_then(|(_, machine)| machine.live());
        if live.is_some()
            && let Some(local) = shards.touch(log)
            && local.generation() == live
        {
            local.record_corruption(fault);
        }
    }

    /// Ends all exports of a removed shard.
    pub(super) fn close_exports(
        &mut self,
        cx: &mut Context<'_>,
        shards: &mut ShardRegistry,
        log: LogId,
    ) {
        let exports = self.outgoing.iter_mut().filter(|(_, (of, _))| *of == log);
        let exports: Vec<u64> = exports
            .map(|(export, (_, machine))| {
                machine.close();
                *export
            })
            .collect();
        exports.into_iter().for_each(|export| self.drain_outgoing(cx, shards, export));
    }

    fn drain_outgoing(&mut self, cx: &mut Context<'_>, shards: &mut ShardRegistry, export: u64) {
        while let Some((log, machine)) = self.outgoing.get_mut(&export) {
            let log = *log;
            match machine.next_action() {
                Some(DonorAction::Send(to, message)) => cx.send_copy_message(log, to, message),
                Some(DonorAction::Call(call)) => cx.out.push_back(Output::Copy { log, call }),
                Some(DonorAction::RetainLog(after)) => {
                    self.on_hold(cx.now, shards, cx.id(), log, after);
                    hold_at_owner(cx, shards, log, after);
                }
                None => {
                    if machine.is_finished() {
                        self.outgoing.remove(&export);
                    }
                    return;
                }
            }
        }
    }
}

fn hold_at_owner(cx: &mut Context<'_>, shards: &ShardRegistry, log: LogId, after: Index) {
    let owner = shards.all.get(&log).and_then(|local| local.log().leader());
    if let Some(owner) = owner.filter(|owner| *owner != cx.id()) {
        cx.send_copy_message(log, owner, CopyMessage::RetainLog { after });
    }
}

fn refuse_copy(
    cx: &mut Context<'_>,
    log: LogId,
    (node, transfer): (NodeId, u64),
    reason: CopyRefusal,
) {
    cx.send_copy_message(log, node, CopyMessage::Refused { transfer, reason });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::tests::fixture::Fixture;

    #[test]
    fn peers_share_the_export_of_an_upload_and_exports_are_bounded() {
        let (mut node, mut exports) = (Fixture::new(), Exports::default());
        let cx = &mut node.context();
        exports.on_upload_request(cx, LogId(1), (NodeId(2), 1), 0);
        exports.on_upload_request(cx, LogId(1), (NodeId(3), 2), 0);
        assert_eq!(exports.outgoing.len(), 1);
        for upload in 1..10 {
            exports.on_upload_request(cx, LogId(1), (NodeId(4), upload), upload);
        }
        assert_eq!(exports.outgoing.len(), OUTGOING_MAX);
    }
}
