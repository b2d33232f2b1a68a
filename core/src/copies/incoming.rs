//! The receiving side of one snapshot transfer from one donor.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use super::api::{
    ChunkData, ChunkHash, CopyAnswer, CopyCall, CopyMessage, CopyProgress, CopyRefusal, FileShape,
};
use crate::engine::{Fault, Position};
use crate::ids::{Generation, Index, NodeId};
use crate::marks::sometimes;
use crate::raft::Snapshot;
use crate::shard::StageId;
use crate::time::Time;

/// Initial number of chunks that are requested or being written at a time. Enough to keep both
/// sides busy without delaying other traffic on the link for long.
const WINDOW: usize = 12;
/// Bounds of the adaptive window. The maximum is the donor's limit, and keeps about 8 MiB in
/// memory.
const WINDOW_MIN: usize = 4;
const WINDOW_MAX: usize = 32;
/// The window is sized to the number of chunks that arrive in this time. Other traffic on the link
/// therefore waits about this long, or 1.5 times as long while the window grows.
const SPAN: Duration = Duration::from_millis(50);
/// A donor that sends nothing for this long is replaced.
const SILENCE: Duration = Duration::from_secs(5);
const MEASURE: Duration = Duration::from_millis(500);
/// Below this throughput, in bytes per second, compression is faster than the link.
const SLOW: u64 = 60_000_000;

/// The purpose of the transferred file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Goal {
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
pub(crate) enum Step {
    /// Send a message to the donor.
    Send(CopyMessage),
    /// Perform a file operation.
    Call(CopyCall),
    /// The donor failed. Chunks already received are kept for the next attempt.
    DonorFailed {
        reason: String,
        /// The donor declined for now, rather than failing.
        refused: bool,
    },
    /// A local file operation failed.
    Failed(Fault),
    /// The new copy is complete and durably installed.
    Ready { base: Box<Snapshot>, generation: Generation },
    /// The file is durably staged.
    Staged(StageId),
}

#[derive(Debug)]
enum Phase {
    Asking,
    /// The destination file is being prepared.
    Opening {
        base: Box<Snapshot>,
        shape: FileShape,
    },
    Fetching(Fetching),
    /// The file is being synced and installed.
    Finishing {
        base: Box<Snapshot>,
    },
    Over,
}

#[derive(Debug)]
struct Fetching {
    base: Box<Snapshot>,
    shape: FileShape,
    known: Vec<ChunkHash>,
    /// The next chunk to request.
    next: u32,
    asked: BTreeSet<u32>,
    /// Lengths of the chunks being written, by offset.
    writing: BTreeMap<u64, u32>,
    /// Uncompressed bytes received from the donor.
    moved: u64,
    began: Time,
    /// The current limit on chunks in flight. `come` chunks have arrived since it was set at
    /// `since`.
    window: usize,
    come: usize,
    since: Time,
}

impl Fetching {
    /// Counts an arrived chunk and adapts the window to the arrival rate.
    fn fit_window(&mut self, now: Time) {
        self.come += 1;
        let (elapsed, full) = (now.since(self.since), self.come >= self.window);
        if elapsed < SPAN && !full {
            return;
        }
        // Allow 1.5 times the chunks that arrive in one span, so that the window grows until the
        // link is saturated.
        let nanos = elapsed.as_nanos().max(1);
        let in_span = SPAN.as_nanos().saturating_mul(self.come as u128) / nanos;
        let in_span = usize::try_from(in_span).unwrap_or(usize::MAX).min(WINDOW_MAX);
        self.window = (in_span + in_span / 2).clamp(WINDOW_MIN, WINDOW_MAX);
        (self.come, self.since) = (0, now);
    }
}

/// The receiver's state machine for one transfer.
#[derive(Debug)]
pub(crate) struct Incoming {
    transfer: u64,
    goal: Goal,
    rate_max: Option<u64>,
    phase: Phase,
    progress: CopyProgress,
    /// The last message from the donor or completed file operation.
    heard: Time,
    measured: (Time, u64),
    pack: bool,
    steps: VecDeque<Step>,
}

impl Incoming {
    /// Starts a transfer from `donor`, limited to `rate_max` bytes per second.
    pub(crate) fn new(
        (transfer, donor): (u64, NodeId),
        goal: Goal,
        rate_max: Option<u64>,
        now: Time,
    ) -> Self {
        let ask = Step::Send(match goal {
            Goal::Copy { at_least, .. } => CopyMessage::Ask { transfer, at_least },
            Goal::Stage { upload, .. } => CopyMessage::AskUpload { transfer, upload },
        });
        Self {
            transfer,
            goal,
            rate_max,
            phase: Phase::Asking,
            progress: CopyProgress::from(donor),
            heard: now,
            measured: (now, 0),
            pack: false,
            steps: VecDeque::from([ask]),
        }
    }

    pub(crate) fn donor(&self) -> NodeId {
        self.progress.donor
    }

    /// Whether more data is expected from the donor.
    pub(crate) fn needs_donor(&self) -> bool {
        !matches!(self.phase, Phase::Finishing { .. } | Phase::Over)
    }

    pub(crate) fn progress(&self) -> CopyProgress {
        self.progress
    }

    /// The snapshot's position, once it is offered. The log must be retained from there on.
    pub(crate) fn base(&self) -> Option<&Snapshot> {
        match &self.phase {
            Phase::Opening { base, .. } | Phase::Finishing { base } => Some(base),
            Phase::Fetching(fetching) => Some(&fetching.base),
            Phase::Asking | Phase::Over => None,
        }
    }

    pub(crate) fn next_step(&mut self) -> Option<Step> {
        self.steps.pop_front()
    }

    /// When `tick` is next due.
    pub(crate) fn next(&self) -> Time {
        match &self.phase {
            Phase::Fetching(fetching) => {
                let paced = self.paced_until(fetching).unwrap_or(self.measured.0 + MEASURE);
                paced.min(self.measured.0 + MEASURE)
            }
            Phase::Over => Time(u64::MAX),
            _ => self.heard + SILENCE,
        }
    }

    /// Ends the transfer and notifies the donor.
    pub(crate) fn end(&mut self) {
        self.steps.push_back(Step::Send(CopyMessage::End { transfer: self.transfer }));
        self.phase = Phase::Over;
    }

    pub(crate) fn tick(&mut self, now: Time) {
        // The donor timeout does not run while the transfer waits only for local file operations.
        let expected = match &self.phase {
            Phase::Asking => true,
            Phase::Fetching(fetching) => !fetching.asked.is_empty(),
            Phase::Opening { .. } | Phase::Finishing { .. } | Phase::Over => false,
        };
        if !expected {
            self.heard = now;
        } else if now.since(self.heard) >= SILENCE {
            sometimes!(DonorSilent);
            self.give_up("the donor stopped responding", false);
            return;
        }
        self.measure(now);
        self.fetch(now);
    }

    pub(crate) fn on_message(&mut self, now: Time, message: CopyMessage) {
        self.heard = now;
        if !self.needs_donor() {
            return; // All chunks have arrived, so a late refusal is irrelevant.
        }
        match message {
            CopyMessage::Offer { transfer, base, shape } if transfer == self.transfer => {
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

    fn on_offer(&mut self, base: Box<Snapshot>, shape: FileShape) {
        if !matches!(self.phase, Phase::Asking) {
            return;
        }
        let at_least = match self.goal {
            Goal::Copy { at_least, .. } => at_least,
            Goal::Stage { .. } => Index::ZERO,
        };
        if base.index < at_least || !shape.is_sound() {
            self.give_up("the donor offered an outdated or invalid snapshot", false);
            return;
        }
        self.progress.total = shape.bytes;
        let stage = match self.goal {
            Goal::Copy { .. } => None,
            Goal::Stage { stage, .. } => Some(stage),
        };
        let receive = CopyCall::Receive { transfer: self.transfer, shape, stage };
        self.steps.push_back(Step::Call(receive));
        self.phase = Phase::Opening { base, shape };
    }

    pub(crate) fn on_answer(&mut self, now: Time, answer: CopyAnswer) {
        let of = match &answer {
            CopyAnswer::Receiving { transfer, .. }
            | CopyAnswer::Written { transfer, .. }
            | CopyAnswer::Finished { transfer }
            | CopyAnswer::ReceiveFailed { transfer, .. } => *transfer,
            _ => return,
        };
        if of != self.transfer || matches!(self.phase, Phase::Over) {
            return;
        }
        self.heard = now;
        match answer {
            CopyAnswer::Receiving { known, .. } => self.begin(now, known),
            CopyAnswer::Written { at, .. } => self.on_written(now, at),
            CopyAnswer::Finished { .. } => self.on_finished(),
            CopyAnswer::ReceiveFailed { fault, .. } => {
                self.end();
                self.steps.push_back(Step::Failed(fault));
            }
            _ => {}
        }
    }

    fn begin(&mut self, now: Time, known: Vec<ChunkHash>) {
        match std::mem::replace(&mut self.phase, Phase::Over) {
            Phase::Opening { base, shape } => {
                self.measured = (now, 0);
                self.phase = Phase::Fetching(Fetching {
                    base,
                    shape,
                    known,
                    next: 0,
                    asked: BTreeSet::new(),
                    writing: BTreeMap::new(),
                    moved: 0,
                    began: now,
                    window: WINDOW,
                    come: 0,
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
        let (transfer, pack, rate_max) = (self.transfer, self.pack, self.rate_max);
        let Phase::Fetching(fetching) = &mut self.phase else { return };
        let chunks = fetching.shape.chunks();
        while fetching.next < chunks
            && fetching.asked.len() + fetching.writing.len() < fetching.window
            && rate_max.is_none_or(|rate| fetching.moved <= allowed(rate, now, fetching.began))
        {
            let chunk = fetching.next;
            fetching.next += 1;
            fetching.asked.insert(chunk);
            let known = fetching.known.get(chunk as usize).copied();
            let fetch = CopyMessage::Fetch { transfer, chunk, known, pack };
            self.steps.push_back(Step::Send(fetch));
        }
        let all = fetching.next == chunks;
        if all && fetching.asked.is_empty() && fetching.writing.is_empty() {
            let (base, bytes) = (fetching.base.clone(), fetching.shape.bytes);
            let finish = match self.goal {
                Goal::Copy { generation, .. } => {
                    let at = Position { index: base.index, term: base.term };
                    CopyCall::Finish { transfer, bytes, at, generation }
                }
                Goal::Stage { stage, .. } => CopyCall::FinishStage { transfer, bytes, stage },
            };
            self.steps.push_back(Step::Call(finish));
            self.phase = Phase::Finishing { base };
        }
    }

    fn paced_until(&self, fetching: &Fetching) -> Option<Time> {
        let rate = self.rate_max?;
        let open = fetching.next < fetching.shape.chunks()
            && fetching.asked.len() + fetching.writing.len() < fetching.window;
        let nanos = u128::from(fetching.moved) * 1_000_000_000 / u128::from(rate.max(1));
        let nanos = u64::try_from(nanos).unwrap_or(u64::MAX);
        open.then(|| fetching.began + Duration::from_nanos(nanos))
    }

    fn on_chunk(&mut self, now: Time, chunk: u32, hash: ChunkHash, data: ChunkData) {
        let transfer = self.transfer;
        let Phase::Fetching(fetching) = &mut self.phase else { return };
        if !fetching.asked.remove(&chunk) {
            return;
        }
        fetching.fit_window(now);
        let (at, len) = fetching.shape.place(chunk);
        match data {
            ChunkData::Same if fetching.known.get(chunk as usize) == Some(&hash) => {
                self.progress.done += u64::from(len);
                self.progress.kept += u64::from(len);
            }
            ChunkData::Same => {
                self.give_up("the donor omitted a chunk that the receiver does not have", false);
                return;
            }
            data => {
                fetching.moved += u64::from(len);
                fetching.writing.insert(at, len);
                let write = CopyCall::Write { transfer, at, len, hash, data };
                self.steps.push_back(Step::Call(write));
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
        if let Phase::Finishing { base } = std::mem::replace(&mut self.phase, Phase::Over) {
            sometimes!(self.progress.kept > 0, CopyResumed);
            self.end();
            self.steps.push_back(match self.goal {
                Goal::Copy { generation, .. } => Step::Ready { base, generation },
                Goal::Stage { stage, .. } => Step::Staged(stage),
            });
        }
    }

    fn measure(&mut self, now: Time) {
        let (since, done) = self.measured;
        let elapsed = now.since(since);
        if elapsed < MEASURE || !matches!(self.phase, Phase::Fetching(_)) {
            return;
        }
        let millis = u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX).max(1);
        let moved = self.progress.done.saturating_sub(done);
        let latest = moved.saturating_mul(1000) / millis;
        let before = self.progress.rate;
        self.progress.rate = if before == 0 { latest } else { (before + latest) / 2 };
        self.measured = (now, self.progress.done);
        // Compression stays on once enabled. It raises the measured rate, so the choice would
        // otherwise oscillate.
        self.pack |= self.progress.rate < SLOW && self.rate_max.is_none_or(|max| max > SLOW);
    }

    fn give_up(&mut self, reason: &str, refused: bool) {
        self.end();
        self.steps.push_back(Step::DonorFailed { reason: reason.to_owned(), refused });
    }
}

/// The bytes that the rate limit permits between `began` and `now`.
fn allowed(rate: u64, now: Time, began: Time) -> u64 {
    let millis = u64::try_from(now.since(began).as_millis()).unwrap_or(u64::MAX);
    u64::try_from(u128::from(rate) * u128::from(millis) / 1000).unwrap_or(u64::MAX)
}
