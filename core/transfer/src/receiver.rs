//! The receiving side of one snapshot transfer from one donor.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use super::api::{
    ChunkData, ChunkHash, ChunkLayout, CopyCall, CopyMessage, CopyProgress, CopyRefusal,
    CopyResult, SnapshotSource,
};
use quorate_engine::Fault;
use quorate_raft::Snapshot;
use quorate_raft::ids::{Generation, Index, NodeId};
use quorate_raft::marks::sometimes;
use quorate_raft::time::Time;
use quorate_shard::ShardLimits;
use quorate_shard::StageId;
use quorate_sql::Position;

/// Initial number of chunks that are requested or being written at a time. Enough to keep both
/// sides busy without delaying other traffic on the link for long.
const WINDOW_INITIAL: usize = 12;
/// The adaptive window shrinks no further than this.
const WINDOW_MIN: usize = 4;
/// The window is sized to the number of chunks that arrive in a round trip plus this time. Other
/// traffic on the link therefore waits about this long, and longer while the window grows.
const WINDOW_SPAN: Duration = Duration::from_millis(50);
/// A donor that sends nothing for this long is replaced.
const DONOR_TIMEOUT: Duration = Duration::from_secs(5);
const RATE_INTERVAL: Duration = Duration::from_millis(500);
/// Below this throughput, in bytes per second, compression is faster than the link.
const COMPRESS_BELOW_RATE: u64 = 60_000_000;

/// The purpose of the transferred file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TransferGoal {
    /// Replace the live copy.
    Copy {
        /// The generation to install the file as.
        generation: Generation,
        /// The lowest acceptable snapshot index.
        at_least: Index,
    },
    /// Stage an uploaded file for a restore.
    Stage {
        /// The ID to stage the file under.
        stage: StageId,
        /// The donor's ID for the upload.
        upload: u64,
    },
}

/// An action or result that the receiver hands to the node.
#[derive(Debug, PartialEq, Eq)]
pub enum ReceiverAction {
    /// Send a message to the donor.
    Send(CopyMessage),
    /// Perform a file operation.
    Call(CopyCall),
    /// The donor failed. Chunks already received are kept for the next attempt.
    DonorFailed {
        /// Why it failed.
        reason: String,
        /// The donor declined for now, rather than failing.
        refused: bool,
    },
    /// A local file operation failed.
    Failed(Fault),
    /// The new copy is complete and durably installed.
    Ready {
        /// The log position and membership of the snapshot.
        base: Box<Snapshot>,
        /// The generation of the new copy.
        generation: Generation,
    },
    /// The file is durably staged.
    Staged(StageId),
}

#[derive(Debug)]
enum Phase {
    Requesting,
    /// The destination file is being prepared.
    Opening {
        base: Box<Snapshot>,
        shape: ChunkLayout,
    },
    Fetching(Fetching),
    /// The file is being synced and installed.
    Finishing {
        base: Box<Snapshot>,
    },
    Ended,
}

#[derive(Debug)]
struct Fetching {
    base: Box<Snapshot>,
    shape: ChunkLayout,
    known: Vec<ChunkHash>,
    /// The next chunk to request.
    next: u32,
    requested: BTreeSet<u32>,
    /// Lengths of the chunks being written, by offset.
    writing: BTreeMap<u64, u32>,
    /// Uncompressed bytes received from the donor.
    received_bytes: u64,
    began: Time,
    /// The current limit on chunks in flight. `arrived` chunks have arrived since it was set at
    /// `since`.
    window: usize,
    arrived: usize,
    since: Time,
    /// How long the first chunk took, which no other delayed.
    round_trip: Option<Duration>,
}

impl Fetching {
    /// Counts an arrived chunk and adapts the window to the arrival rate.
    fn adapt_window(&mut self, now: Time, window_max: usize) {
        self.arrived += 1;
        let (elapsed, full) = (now.since(self.since), self.arrived >= self.window);
        let span = WINDOW_SPAN + *self.round_trip.get_or_insert(now.since(self.began));
        if elapsed < span && !full {
            return;
        }
        // Allow 1.5 times the chunks that arrive in one span, so that the window grows until the
        // link is saturated.
        let nanos = elapsed.as_nanos().max(1);
        let in_span = span.as_nanos().saturating_mul(self.arrived as u128) / nanos;
        let in_span = usize::try_from(in_span).unwrap_or(usize::MAX).min(window_max);
        self.window = (in_span + in_span / 2).max(WINDOW_MIN).min(window_max);
        (self.arrived, self.since) = (0, now);
    }
}

/// The receiver's state machine for one transfer.
#[derive(Debug)]
pub struct SnapshotReceiver {
    transfer: u64,
    goal: TransferGoal,
    source: Option<SnapshotSource>,
    rate_max: Option<u64>,
    window_max: usize,
    phase: Phase,
    progress: CopyProgress,
    /// The last message from the donor or completed file operation.
    last_activity: Time,
    last_sample: (Time, u64),
    compress: bool,
    actions: VecDeque<ReceiverAction>,
}

impl SnapshotReceiver {
    /// Starts a transfer from `donor`.
    pub fn new(
        (transfer, donor): (u64, NodeId),
        goal: TransferGoal,
        limits: &ShardLimits,
        now: Time,
    ) -> Self {
        let request = ReceiverAction::Send(match goal {
            TransferGoal::Copy { at_least, .. } => CopyMessage::Request { transfer, at_least },
            TransferGoal::Stage { upload, .. } => CopyMessage::RequestUpload { transfer, upload },
        });
        Self {
            transfer,
            goal,
            source: None,
            rate_max: limits.copy_rate_max,
            window_max: limits.transfer_window_max,
            phase: Phase::Requesting,
            progress: CopyProgress::from(donor),
            last_activity: now,
            last_sample: (now, 0),
            compress: false,
            actions: VecDeque::from([request]),
        }
    }

    /// The node that serves the snapshot.
    pub fn donor(&self) -> NodeId {
        self.progress.donor
    }

    /// The donor's copy from which the snapshot was taken, once it is offered.
    pub fn source(&self) -> Option<SnapshotSource> {
        self.source
    }

    /// Whether more data is expected from the donor.
    pub fn needs_donor(&self) -> bool {
        !matches!(self.phase, Phase::Finishing { .. } | Phase::Ended)
    }

    /// How far the transfer has come.
    pub fn progress(&self) -> CopyProgress {
        self.progress
    }

    /// The snapshot's position, once it is offered. The log must be retained from there on.
    pub fn base(&self) -> Option<&Snapshot> {
        match &self.phase {
            Phase::Opening { base, .. } | Phase::Finishing { base } => Some(base),
            Phase::Fetching(fetching) => Some(&fetching.base),
            Phase::Requesting | Phase::Ended => None,
        }
    }

    /// Takes the next action for the caller to execute.
    pub fn next_action(&mut self) -> Option<ReceiverAction> {
        self.actions.pop_front()
    }

    /// When `tick` is next due.
    pub fn next_timeout(&self) -> Time {
        match &self.phase {
            Phase::Fetching(fetching) => {
                let paced =
                    self.paced_until(fetching).unwrap_or(self.last_sample.0 + RATE_INTERVAL);
                paced.min(self.last_sample.0 + RATE_INTERVAL)
            }
            Phase::Ended => Time(u64::MAX),
            _ => self.last_activity + DONOR_TIMEOUT,
        }
    }

    /// Ends the transfer and notifies the donor.
    pub fn end(&mut self) {
        self.actions.push_back(ReceiverAction::Send(CopyMessage::End { transfer: self.transfer }));
        self.phase = Phase::Ended;
    }

    /// Handles the timeouts that are due.
    pub fn tick(&mut self, now: Time) {
        // The donor timeout does not run while the transfer waits only for local file operations.
        let waiting = match &self.phase {
            Phase::Requesting => true,
            Phase::Fetching(fetching) => !fetching.requested.is_empty(),
            Phase::Opening { .. } | Phase::Finishing { .. } | Phase::Ended => false,
        };
        if !waiting {
            self.last_activity = now;
        } else if now.since(self.last_activity) >= DONOR_TIMEOUT {
            sometimes!(DonorTimedOut);
            self.give_up("the donor stopped responding", false);
            return;
        }
        self.update_rate(now);
        self.fetch(now);
    }

    /// Handles a message from the donor.
    pub fn on_message(&mut self, now: Time, message: CopyMessage) {
        self.last_activity = now;
        if !self.needs_donor() {
            return; // All chunks have arrived, so a late refusal is irrelevant.
        }
        match message {
            CopyMessage::Offer { transfer, base, shape, source } if transfer == self.transfer => {
                self.source = self.source.or(source);
                self.on_offer(base, shape);
            }
            CopyMessage::Chunk { transfer, chunk, hash, data } if transfer == self.transfer => {
                self.on_chunk(now, chunk, hash, data);
            }
            CopyMessage::Refused { transfer, reason } if transfer == self.transfer => {
                sometimes!(DonorRefused);
                self.give_up(&reason.to_string(), !matches!(reason, CopyRefusal::Failed(_)));
            }
            _ => {}
        }
    }

    fn on_offer(&mut self, base: Box<Snapshot>, shape: ChunkLayout) {
        if !matches!(self.phase, Phase::Requesting) {
            return;
        }
        let (at_least, stage) = match self.goal {
            TransferGoal::Copy { at_least, .. } => (at_least, None),
            TransferGoal::Stage { stage, .. } => (Index::ZERO, Some(stage)),
        };
        if base.index < at_least || !shape.is_valid() {
            self.give_up("the donor offered an outdated or invalid snapshot", false);
            return;
        }
        self.progress.total = shape.bytes;
        let receive = CopyCall::Receive { transfer: self.transfer, shape, stage };
        self.actions.push_back(ReceiverAction::Call(receive));
        self.phase = Phase::Opening { base, shape };
    }

    /// Handles the result of a file operation.
    pub fn on_answer(&mut self, now: Time, answer: CopyResult) {
        let id = match &answer {
            CopyResult::Receiving { transfer, .. }
            | CopyResult::Written { transfer, .. }
            | CopyResult::Finished { transfer }
            | CopyResult::ReceiveFailed { transfer, .. } => *transfer,
            _ => return,
        };
        if id != self.transfer || matches!(self.phase, Phase::Ended) {
            return;
        }
        self.last_activity = now;
        match answer {
            CopyResult::Receiving { known, .. } => self.begin(now, known),
            CopyResult::Written { at, .. } => self.on_written(now, at),
            CopyResult::Finished { .. } => self.on_finished(),
            CopyResult::ReceiveFailed { fault, .. } => {
                self.end();
                self.actions.push_back(ReceiverAction::Failed(fault));
            }
            _ => {}
        }
    }

    fn begin(&mut self, now: Time, known: Vec<ChunkHash>) {
        match std::mem::replace(&mut self.phase, Phase::Ended) {
            Phase::Opening { base, shape } => {
                self.last_sample = (now, 0);
                self.phase = Phase::Fetching(Fetching {
                    base,
                    shape,
                    known,
                    next: 0,
                    requested: BTreeSet::new(),
                    writing: BTreeMap::new(),
                    received_bytes: 0,
                    began: now,
                    window: WINDOW_INITIAL.min(self.window_max),
                    arrived: 0,
                    round_trip: None,
                    since: now,
                });
                self.fetch(now);
            }
            other => self.phase = other,
        }
    }

    /// Requests as many chunks as the window and the rate limit allow, and finishes the file once
    /// all are written.
    fn fetch(&mut self, now: Time) {
        let (transfer, compress, rate_max) = (self.transfer, self.compress, self.rate_max);
        let Phase::Fetching(fetching) = &mut self.phase else { return };
        let chunks = fetching.shape.chunks();
        while fetching.next < chunks
            && fetching.requested.len() + fetching.writing.len() < fetching.window
            && rate_max.is_none_or(|rate| {
                fetching.received_bytes <= allowed_bytes(rate, now, fetching.began)
            })
        {
            let chunk = fetching.next;
            fetching.next += 1;
            fetching.requested.insert(chunk);
            let known = fetching.known.get(chunk as usize).copied();
            let fetch = CopyMessage::Fetch { transfer, chunk, known, compress };
            self.actions.push_back(ReceiverAction::Send(fetch));
        }
        let all_requested = fetching.next == chunks;
        if all_requested && fetching.requested.is_empty() && fetching.writing.is_empty() {
            let (base, bytes) = (fetching.base.clone(), fetching.shape.bytes);
            let finish = match self.goal {
                TransferGoal::Copy { generation, .. } => {
                    let at = Position { index: base.index, term: base.term };
                    CopyCall::Finish { transfer, bytes, at, generation }
                }
                TransferGoal::Stage { stage, .. } => {
                    CopyCall::FinishStage { transfer, bytes, stage }
                }
            };
            self.actions.push_back(ReceiverAction::Call(finish));
            self.phase = Phase::Finishing { base };
        }
    }

    fn paced_until(&self, fetching: &Fetching) -> Option<Time> {
        let rate = self.rate_max?;
        let can_fetch = fetching.next < fetching.shape.chunks()
            && fetching.requested.len() + fetching.writing.len() < fetching.window;
        let nanos = u128::from(fetching.received_bytes) * 1_000_000_000 / u128::from(rate.max(1));
        let nanos = u64::try_from(nanos).unwrap_or(u64::MAX);
        can_fetch.then(|| fetching.began + Duration::from_nanos(nanos))
    }

    fn on_chunk(&mut self, now: Time, chunk: u32, hash: ChunkHash, data: ChunkData) {
        let transfer = self.transfer;
        let Phase::Fetching(fetching) = &mut self.phase else { return };
        if !fetching.requested.remove(&chunk) {
            return;
        }
        fetching.adapt_window(now, self.window_max);
        let (at, len) = fetching.shape.chunk_range(chunk);
        match data {
            ChunkData::Unchanged if fetching.known.get(chunk as usize) == Some(&hash) => {
                self.progress.done += u64::from(len);
                self.progress.reused += u64::from(len);
            }
            ChunkData::Unchanged => {
                self.give_up("the donor omitted a chunk that the receiver does not have", false);
                return;
            }
            data => {
                fetching.received_bytes += u64::from(len);
                fetching.writing.insert(at, len);
                let write = CopyCall::Write { transfer, at, len, hash, data };
                self.actions.push_back(ReceiverAction::Call(write));
            }
        }
        self.fetch(now);
    }

    fn on_written(&mut self, now: Time, at: u64) {
        let Phase::Fetching(fetching) = &mut self.phase else { return };
        if let Some(len) = fetching.writing.remove(&at) {
            self.progress.done += u64::from(len);
        }
        self.fetch(now);
    }

    fn on_finished(&mut self) {
        if let Phase::Finishing { base } = std::mem::replace(&mut self.phase, Phase::Ended) {
            sometimes!(self.progress.reused > 0, CopyResumed);
            self.end();
            self.actions.push_back(match self.goal {
                TransferGoal::Copy { generation, .. } => ReceiverAction::Ready { base, generation },
                TransferGoal::Stage { stage, .. } => ReceiverAction::Staged(stage),
            });
        }
    }

    fn update_rate(&mut self, now: Time) {
        let (since, done) = self.last_sample;
        let elapsed = now.since(since);
        if elapsed < RATE_INTERVAL || !matches!(self.phase, Phase::Fetching(_)) {
            return;
        }
        let millis = u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX).max(1);
        let moved = self.progress.done.saturating_sub(done);
        let latest = moved.saturating_mul(1000) / millis;
        let before = self.progress.rate;
        self.progress.rate = if before == 0 { latest } else { (before + latest) / 2 };
        self.last_sample = (now, self.progress.done);
        // Compression stays on once enabled. It raises the measured rate, so the choice would
        // otherwise oscillate.
        self.compress |= self.progress.rate < COMPRESS_BELOW_RATE
            && self.rate_max.is_none_or(|max| max > COMPRESS_BELOW_RATE);
    }

    fn give_up(&mut self, reason: &str, refused: bool) {
        self.end();
        self.actions.push_back(ReceiverAction::DonorFailed { reason: reason.to_owned(), refused });
    }
}

/// The bytes that the rate limit permits between `began` and `now`.
fn allowed_bytes(rate: u64, now: Time, began: Time) -> u64 {
    let millis = u64::try_from(now.since(began).as_millis()).unwrap_or(u64::MAX);
    u64::try_from(u128::from(rate) * u128::from(millis) / 1000).unwrap_or(u64::MAX)
}
