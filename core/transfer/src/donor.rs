//! The sending side of a snapshot transfer: one snapshot, shared by all receivers that fetch it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use super::api::{ChunkLayout, CopyCall, CopyMessage, CopyRefusal, CopyResult, SnapshotSource};
use quorate_raft::Snapshot;
use quorate_raft::ids::{Generation, Index, NodeId};
use quorate_raft::time::Time;
use quorate_sql::Position;

/// Maximum number of outstanding chunk requests per receiver. A correct receiver stays within it.
const WINDOW_MAX: usize = 32;
/// Interval between keepalives while the snapshot is being created.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// A snapshot is deleted after this long without a fetch or keepalive. Until then, a receiver that
/// was disconnected can resume from it.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Snapshot creation counts as stalled after this long without progress. Matches the stall timeout
/// of the engine.
const STALL_TIMEOUT: Duration = Duration::from_secs(20);

/// An action that the donor hands to the node.
#[derive(Debug, PartialEq, Eq)]
pub enum DonorAction {
    /// Send a message to a receiver.
    Send(NodeId, CopyMessage),
    /// Perform a file operation.
    Call(CopyCall),
    /// Retain the entries after this index for a while, locally and on the owner. The snapshot will
    /// be at or after this index: the local log must still know that position, and the owner's log
    /// must be able to catch the receiver up.
    RetainLog(Index),
}

/// A receiver's node ID and transfer ID.
type ReceiverId = (NodeId, u64);

/// The donor's state machine for one snapshot or uploaded file.
#[derive(Debug)]
pub struct SnapshotDonor {
    export: u64,
    /// The uploaded file being sent; `None` for a snapshot of the local copy.
    upload: Option<u64>,
    /// The generation of the local copy, for a snapshot.
    source: Option<SnapshotSource>,
    /// The copy's applied index when the snapshot was requested.
    after: Index,
    /// The snapshot's position and size; `None` while it is being created.
    snapshot: Option<(Box<Snapshot>, ChunkLayout)>,
    /// When snapshot creation last made progress.
    last_progress: Time,
    stalled: bool,
    chunk: u32,
    /// The last activity of each receiver.
    receivers: BTreeMap<ReceiverId, Time>,
    /// Outstanding chunk reads and their receivers, in request order.
    reading: VecDeque<(ReceiverId, u32)>,
    next_timeout: Time,
    last_used: Time,
    closed: bool,
    actions: VecDeque<DonorAction>,
}

impl SnapshotDonor {
    /// Starts a snapshot of the live copy, which has applied entry `after`. `chunk` is the chunk
    /// size in bytes.
    pub fn new(
        export: u64,
        (source, after): (SnapshotSource, Index),
        chunk: u32,
        now: Time,
    ) -> Self {
        let call = CopyCall::Export { export, live: source.generation };
        let mut donor = Self::begin(export, None, call, chunk, now);
        (donor.source, donor.after) = (Some(source), after);
        donor.actions.push_front(DonorAction::RetainLog(after));
        donor
    }

    /// Starts serving a file that was uploaded to this node.
    pub fn for_upload(export: u64, upload: u64, chunk: u32, now: Time) -> Self {
        let open = CopyCall::ExportUpload { export, upload };
        Self::begin(export, Some(upload), open, chunk, now)
    }

    fn begin(export: u64, upload: Option<u64>, call: CopyCall, chunk: u32, now: Time) -> Self {
        Self {
            export,
            upload,
            source: None,
            after: Index::ZERO,
            snapshot: None,
            last_progress: now,
            stalled: false,
            chunk,
            receivers: BTreeMap::new(),
            reading: VecDeque::new(),
            next_timeout: now + KEEPALIVE_INTERVAL,
            last_used: now,
            closed: false,
            actions: VecDeque::from([DonorAction::Call(call)]),
        }
    }

    /// Whether the donor is closed and has no action left.
    pub fn is_finished(&self) -> bool {
        self.closed && self.actions.is_empty()
    }

    /// When [`Self::tick`] is next due.
    pub fn next_timeout(&self) -> Time {
        self.next_timeout
    }

    /// Takes the next action for the caller to execute.
    pub fn next_action(&mut self) -> Option<DonorAction> {
        self.actions.pop_front()
    }

    /// Whether `receiver` is fetching this snapshot.
    pub fn serves(&self, receiver: ReceiverId) -> bool {
        self.receivers.contains_key(&receiver)
    }

    /// Whether this snapshot can serve a receiver that needs index `at_least`. True while it is
    /// still being created.
    pub fn satisfies(&self, at_least: Index) -> bool {
        self.upload.is_none()
            && !self.closed
            && self.snapshot.as_ref().is_none_or(|(base, _)| base.index >= at_least)
    }

    /// Whether this donor serves the given upload.
    pub fn serves_upload(&self, upload: u64) -> bool {
        self.upload == Some(upload) && !self.closed
    }

    /// The generation that the snapshot was taken from.
    pub fn live(&self) -> Option<Generation> {
        self.source.map(|source| source.generation)
    }

    /// Whether the file is an upload, which has no log position.
    pub fn is_upload(&self) -> bool {
        self.upload.is_some()
    }

    /// Whether it has receivers, and `is_connected` holds for none of them.
    pub fn is_abandoned(&self, is_connected: impl Fn(NodeId) -> bool) -> bool {
        !self.receivers.is_empty() && !self.receivers.keys().any(|(node, _)| is_connected(*node))
    }

    /// Registers a receiver, and sends it the offer or a keepalive.
    pub fn add_receiver(&mut self, now: Time, receiver: ReceiverId) {
        if self.stalled {
            self.refuse(receiver, &stall_refusal());
            return;
        }
        self.receivers.insert(receiver, now);
        self.last_used = now;
        match &self.snapshot {
            Some((base, shape)) => {
                let (base, shape) = (base.clone(), *shape);
                self.send(
                    receiver.0,
                    CopyMessage::Offer { transfer: receiver.1, base, shape, source: self.source },
                );
            }
            None => self.send(receiver.0, CopyMessage::Preparing { transfer: receiver.1 }),
        }
    }

    /// Handles a receiver's request for chunks.
    pub fn fetch(
        &mut self,
        now: Time,
        receiver: ReceiverId,
        (chunk, known, compress): (u32, Option<super::ChunkHash>, bool),
    ) {
        let waiting = self.reading.iter().filter(|(id, _)| *id == receiver).count();
        let Some((_, shape)) = &self.snapshot else { return };
        if waiting >= WINDOW_MAX || chunk >= shape.chunks() {
            return;
        }
        let (at, len) = shape.chunk_range(chunk);
        self.receivers.insert(receiver, now);
        self.last_used = now;
        self.reading.push_back((receiver, chunk));
        let read = CopyCall::Read { export: self.export, at, len, known, compress };
        self.actions.push_back(DonorAction::Call(read));
    }

    /// Keeps the snapshot at index `at` alive for `node`, which is still receiving but may not be
    /// fetching right now.
    pub fn keep_alive(&mut self, now: Time, node: NodeId, at: Index) {
        if self.snapshot.as_ref().is_none_or(|(base, _)| base.index != at) {
            return;
        }
        for (_, heard) in self.receivers.iter_mut().filter(|((receiver, _), _)| *receiver == node) {
            *heard = now;
            self.last_used = now;
        }
    }

    /// Removes a receiver, and closes the snapshot after the last one. A stalled snapshot stays, so
    /// that later requests are refused immediately.
    pub fn remove_receiver(&mut self, receiver: ReceiverId) {
        self.receivers.remove(&receiver);
        if self.receivers.is_empty() && !self.stalled {
            self.close();
        }
    }

    /// Records progress in creating the snapshot, or in checking it. The last chunk waits for that check,
    /// and its receivers must not give up meanwhile.
    pub fn on_progress(&mut self, now: Time) {
        self.last_progress = now;
        self.stalled = false;
        for receiver in BTreeSet::from_iter(self.reading.iter().map(|(receiver, _)| *receiver)) {
            if let Some(heard) = self.receivers.get_mut(&receiver) {
                (*heard, self.last_used) = (now, now);
                self.send(receiver.0, CopyMessage::Preparing { transfer: receiver.1 });
            }
        }
    }

    /// Offers the finished snapshot to all receivers. `base` is the log's metadata for its
    /// position, if the log still has it.
    pub fn on_snapshot_ready(&mut self, base: Option<Snapshot>, at: Position, bytes: u64) {
        self.stalled = false;
        let Some(base) = base else {
            let reason = format!("the donor's log does not contain entry {}", at.index);
            self.fail(&CopyRefusal::Failed(reason));
            return;
        };
        let shape = ChunkLayout { bytes, chunk: self.chunk };
        self.snapshot = Some((Box::new(base.clone()), shape));
        let receivers: Vec<ReceiverId> = self.receivers.keys().copied().collect();
        for (node, transfer) in receivers {
            let base = Box::new(base.clone());
            self.send(node, CopyMessage::Offer { transfer, base, shape, source: self.source });
        }
    }

    /// Handles the result of a file operation.
    pub fn on_answer(&mut self, answer: CopyResult) {
        match answer {
            CopyResult::Read { hash, data, .. } => {
                // Reads complete in request order.
                let Some(((node, transfer), chunk)) = self.reading.pop_front() else { return };
                if self.receivers.contains_key(&(node, transfer)) {
                    self.send(node, CopyMessage::Chunk { transfer, chunk, hash, data });
                }
            }
            CopyResult::ExportFailed { fault, .. } => {
                self.fail(&CopyRefusal::Failed(fault.to_string()));
            }
            _ => {}
        }
    }

    /// Handles the timeouts that are due.
    pub fn tick(&mut self, now: Time) {
        if now < self.next_timeout {
            return;
        }
        self.next_timeout = now + KEEPALIVE_INTERVAL;
        if self.snapshot.is_none() {
            if !self.stalled && now.since(self.last_progress) >= STALL_TIMEOUT {
                self.stalled = true;
                self.refuse_all(&stall_refusal());
            }
            if self.stalled {
                return;
            }
            // The receivers have nothing to fetch yet, so this time must not count as idle.
            self.last_used = now;
            self.receivers.values_mut().for_each(|heard| *heard = now);
            if !self.is_upload() {
                self.actions.push_back(DonorAction::RetainLog(self.after));
            }
            let receivers: Vec<ReceiverId> = self.receivers.keys().copied().collect();
            for (node, transfer) in receivers {
                self.send(node, CopyMessage::Preparing { transfer });
            }
            return;
        }
        self.receivers.retain(|_, heard| now.since(*heard) < IDLE_TIMEOUT);
        if now.since(self.last_used) >= IDLE_TIMEOUT {
            self.close();
        }
    }

    fn fail(&mut self, reason: &CopyRefusal) {
        self.refuse_all(reason);
        self.close();
    }

    fn refuse_all(&mut self, reason: &CopyRefusal) {
        for receiver in std::mem::take(&mut self.receivers).into_keys() {
            self.refuse(receiver, reason);
        }
    }

    fn refuse(&mut self, (node, transfer): ReceiverId, reason: &CopyRefusal) {
        self.send(node, CopyMessage::Refused { transfer, reason: reason.clone() });
    }

    /// Ends the export.
    pub fn close(&mut self) {
        if !self.closed {
            self.closed = true;
            self.actions.push_back(DonorAction::Call(CopyCall::EndExport { export: self.export }));
        }
    }

    fn send(&mut self, to: NodeId, message: CopyMessage) {
        self.actions.push_back(DonorAction::Send(to, message));
    }
}

fn stall_refusal() -> CopyRefusal {
    let seconds = STALL_TIMEOUT.as_secs();
    CopyRefusal::Failed(format!("the donor's disk has not responded for {seconds} s"))
}
