//! The sending side of a snapshot transfer: one snapshot, shared by all receivers that fetch it.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use super::api::{CopyAnswer, CopyCall, CopyMessage, CopyRefusal, FileShape};
use crate::engine::Position;
use crate::ids::{Generation, Index, NodeId};
use crate::raft::Snapshot;
use crate::time::Time;

/// Maximum number of outstanding chunk requests per receiver. A correct receiver stays within it.
const WINDOW_MAX: usize = 32;
/// Interval between keepalives while the snapshot is being created.
const BEAT: Duration = Duration::from_secs(1);
/// A snapshot is deleted after this long without a fetch or keepalive. Until then, a receiver that
/// was disconnected can resume from it.
const IDLE: Duration = Duration::from_secs(30);
/// Snapshot creation counts as stalled after this long without progress. Matches the stall timeout
/// of the engine.
const HANGS: Duration = Duration::from_secs(20);

/// An action that the donor hands to the node.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Send a message to a receiver.
    Send(NodeId, CopyMessage),
    /// Perform a file operation.
    Call(CopyCall),
    /// Retain the entries after this index for a while, locally and on the owner. The snapshot will
    /// be at or after this index: the local log must still know that position, and the owner's log
    /// must be able to catch the receiver up.
    Hold(Index),
}

/// A receiver's node ID and transfer ID.
type User = (NodeId, u64);

/// The donor's state machine for one snapshot or uploaded file.
#[derive(Debug)]
pub(crate) struct Outgoing {
    export: u64,
    /// The uploaded file being sent; `None` for a snapshot of the local copy.
    upload: Option<u64>,
    /// The generation of the local copy, for a snapshot.
    live: Option<Generation>,
    /// The copy's applied index when the snapshot was requested.
    after: Index,
    /// The snapshot's position and size; `None` while it is being created.
    made: Option<(Box<Snapshot>, FileShape)>,
    /// When snapshot creation last made progress.
    grown: Time,
    hangs: bool,
    chunk: u32,
    /// The last activity of each receiver.
    users: BTreeMap<User, Time>,
    /// Outstanding chunk reads and their receivers, in request order.
    reading: VecDeque<(User, u32)>,
    next: Time,
    used: Time,
    over: bool,
    steps: VecDeque<Step>,
}

impl Outgoing {
    /// Starts a snapshot of the live copy, which has applied entry `after`. `chunk` is the chunk
    /// size in bytes.
    pub(crate) fn new(
        export: u64,
        (live, after): (Generation, Index),
        chunk: u32,
        now: Time,
    ) -> Self {
        let mut begun = Self::begin(export, None, CopyCall::Export { export, live }, chunk, now);
        (begun.live, begun.after) = (Some(live), after);
        begun.steps.push_front(Step::Hold(after));
        begun
    }

    /// Starts serving a file that was uploaded to this node.
    pub(crate) fn of_upload(export: u64, upload: u64, chunk: u32, now: Time) -> Self {
        let open = CopyCall::ExportUpload { export, upload };
        Self::begin(export, Some(upload), open, chunk, now)
    }

    fn begin(export: u64, upload: Option<u64>, make: CopyCall, chunk: u32, now: Time) -> Self {
        Self {
            export,
            upload,
            live: None,
            after: Index::ZERO,
            made: None,
            grown: now,
            hangs: false,
            chunk,
            users: BTreeMap::new(),
            reading: VecDeque::new(),
            next: now + BEAT,
            used: now,
            over: false,
            steps: VecDeque::from([Step::Call(make)]),
        }
    }

    pub(crate) fn is_over(&self) -> bool {
        self.over && self.steps.is_empty()
    }

    pub(crate) fn next(&self) -> Time {
        self.next
    }

    pub(crate) fn next_step(&mut self) -> Option<Step> {
        self.steps.pop_front()
    }

    pub(crate) fn serves(&self, user: User) -> bool {
        self.users.contains_key(&user)
    }

    /// Whether this snapshot can serve a receiver that needs index `at_least`. True while it is
    /// still being created.
    pub(crate) fn suits(&self, at_least: Index) -> bool {
        self.upload.is_none()
            && !self.over
            && self.made.as_ref().is_none_or(|(base, _)| base.index >= at_least)
    }

    /// Whether this donor serves the given upload.
    pub(crate) fn gives(&self, upload: u64) -> bool {
        self.upload == Some(upload) && !self.over
    }

    /// The generation that the snapshot was taken from.
    pub(crate) fn live(&self) -> Option<Generation> {
        self.live
    }

    /// Whether the file is an upload, which has no log position.
    pub(crate) fn is_upload(&self) -> bool {
        self.upload.is_some()
    }

    /// Registers a receiver, and sends it the offer or a keepalive.
    pub(crate) fn ask(&mut self, now: Time, user: User) {
        if self.hangs {
            self.refuse(user, &hanging());
            return;
        }
        self.users.insert(user, now);
        self.used = now;
        match &self.made {
            Some((base, shape)) => {
                let (base, shape) = (base.clone(), *shape);
                self.send(user.0, CopyMessage::Offer { transfer: user.1, base, shape });
            }
            None => self.send(user.0, CopyMessage::Preparing { transfer: user.1 }),
        }
    }

    pub(crate) fn fetch(
        &mut self,
        now: Time,
        user: User,
        (chunk, known, pack): (u32, Option<super::ChunkHash>, bool),
    ) {
        let waiting = self.reading.iter().filter(|(of, _)| *of == user).count();
        let Some((_, shape)) = &self.made else { return };
        if waiting >= WINDOW_MAX || chunk >= shape.chunks() {
            return;
        }
        let (at, len) = shape.place(chunk);
        self.users.insert(user, now);
        self.used = now;
        self.reading.push_back((user, chunk));
        let export = self.export;
        self.steps.push_back(Step::Call(CopyCall::Read { export, at, len, known, pack }));
    }

    /// Keeps the snapshot at index `at` alive for `node`, which is still receiving but may not be
    /// fetching right now.
    pub(crate) fn needed(&mut self, now: Time, node: NodeId, at: Index) {
        if self.made.as_ref().is_none_or(|(base, _)| base.index != at) {
            return;
        }
        for (_, heard) in self.users.iter_mut().filter(|((user, _), _)| *user == node) {
            *heard = now;
            self.used = now;
        }
    }

    /// Removes a receiver, and closes the snapshot after the last one. A stalled snapshot stays, so
    /// that later requests are refused immediately.
    pub(crate) fn end(&mut self, user: User) {
        self.users.remove(&user);
        if self.users.is_empty() && !self.hangs {
            self.close();
        }
    }

    /// Records progress in creating the snapshot.
    pub(crate) fn on_growth(&mut self, now: Time) {
        self.grown = now;
        self.hangs = false;
    }

    /// Offers the finished snapshot to all receivers. `base` is the log's metadata for its
    /// position, if the log still has it.
    pub(crate) fn on_made(&mut self, base: Option<Snapshot>, at: Position, bytes: u64) {
        self.hangs = false;
        let Some(base) = base else {
            let reason = format!("the donor's log does not contain entry {}", at.index);
            self.fail(&CopyRefusal::Failed(reason));
            return;
        };
        let shape = FileShape { bytes, chunk: self.chunk };
        self.made = Some((Box::new(base.clone()), shape));
        let users: Vec<User> = self.users.keys().copied().collect();
        for (node, transfer) in users {
            let base = Box::new(base.clone());
            self.send(node, CopyMessage::Offer { transfer, base, shape });
        }
    }

    pub(crate) fn on_answer(&mut self, answer: CopyAnswer) {
        match answer {
            CopyAnswer::Read { hash, data, .. } => {
                // Reads complete in request order.
                let Some(((node, transfer), chunk)) = self.reading.pop_front() else { return };
                if self.users.contains_key(&(node, transfer)) {
                    self.send(node, CopyMessage::Chunk { transfer, chunk, hash, data });
                }
            }
            CopyAnswer::ExportFailed { fault, .. } => {
                self.fail(&CopyRefusal::Failed(fault.to_string()));
            }
            _ => {}
        }
    }

    pub(crate) fn tick(&mut self, now: Time) {
        if now < self.next {
            return;
        }
        self.next = now + BEAT;
        if self.made.is_none() {
            if !self.hangs && now.since(self.grown) >= HANGS {
                self.hangs = true;
                self.refuse_all(&hanging());
            }
            if self.hangs {
                return;
            }
            if !self.is_upload() {
                self.steps.push_back(Step::Hold(self.after));
            }
            let users: Vec<User> = self.users.keys().copied().collect();
            for (node, transfer) in users {
                self.send(node, CopyMessage::Preparing { transfer });
            }
            return;
        }
        self.users.retain(|_, heard| now.since(*heard) < IDLE);
        if now.since(self.used) >= IDLE {
            self.close();
        }
    }

    fn fail(&mut self, reason: &CopyRefusal) {
        self.refuse_all(reason);
        self.close();
    }

    fn refuse_all(&mut self, reason: &CopyRefusal) {
        for user in std::mem::take(&mut self.users).into_keys() {
            self.refuse(user, reason);
        }
    }

    fn refuse(&mut self, (node, transfer): User, reason: &CopyRefusal) {
        self.send(node, CopyMessage::Refused { transfer, reason: reason.clone() });
    }

    pub(crate) fn close(&mut self) {
        if !self.over {
            self.over = true;
            self.steps.push_back(Step::Call(CopyCall::EndExport { export: self.export }));
        }
    }

    fn send(&mut self, to: NodeId, message: CopyMessage) {
        self.steps.push_back(Step::Send(to, message));
    }
}

fn hanging() -> CopyRefusal {
    CopyRefusal::Failed(format!("the donor's disk has not responded for {} s", HANGS.as_secs()))
}
