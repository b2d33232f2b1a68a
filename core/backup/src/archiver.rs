//! Decides what the owner of one shard uploads and deletes, for the duration of one term.
//!
//! Two operations can be in flight: an *upload* (the initial listing, then segments) and a
//! *maintenance* operation (a snapshot or pruning). A slow snapshot therefore delays no segment.

mod rekeying;
mod repair;

use std::collections::{BTreeSet, VecDeque};

use self::rekeying::Rekeying;
use self::repair::Losses;
use super::catalog::is_restore;
use super::{
    AuditCycle, AuditFailure, BackupOp, BackupOutput, BackupReport, BackupSettings, Lane, Retry,
    Segment, SnapshotFailure, SnapshotName, Stamp, Timeline, Uptime, Verdict, Watermark, shortened,
};
use quorate_raft::ids::{ConfigVersion, Index, Term};
use quorate_raft::marks::sometimes;
use quorate_raft::time::{Time, WallTime};
use quorate_raft::{Entry, Raft, UnreadableEntry, size_of_entry};
use quorate_shard::Shard;
use quorate_sql::Position;

const DIVERGED_MESSAGE: &str = "the backup has entries that this shard's log lacks, probably \
    because data directories were cloned or restored from a machine snapshot; give this cluster \
    another backup location";

/// The end of the entries that can be replayed from a snapshot in the store.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Chain {
    /// The store has not been listed yet.
    Unknown,
    /// The next segment starts after this position.
    Open(Position),
    /// Segments can continue only from a snapshot at this index or later.
    NeedsSnapshot(Index),
}

/// The archiver's next action for a free upload slot.
#[derive(Debug)]
pub enum UploadStep {
    /// There is nothing to upload at the moment.
    Idle,
    /// Entries are being read from disk.
    Reading,
    /// Run this operation, and pass the outcome to [`Archiver::on_upload`].
    Call(BackupOp),
}

/// Identifies a request for a snapshot. A snapshot serves all requests made before it started.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct SnapshotTicket(u64);

/// The snapshots that operators have requested.
#[derive(Default, Debug)]
struct Requested {
    last: SnapshotTicket,
    /// The commit index at the last request.
    commit: Index,
    /// The heartbeat round that proves that no successor had acknowledged a write by then.
    round: Option<u64>,
    /// The last request that the snapshot in flight serves.
    serving: SnapshotTicket,
    /// The last request that has an outcome, and that outcome.
    answered: Option<(SnapshotTicket, Result<SnapshotName, String>)>,
}

impl Requested {
    fn is_pending(&self) -> bool {
        self.last > self.answered.as_ref().map(|(ticket, _)| *ticket).unwrap_or_default()
    }

    fn fail(&mut self, error: &str) {
        self.answered = Some((self.last, Err(shortened(error.to_owned()))));
    }
}

/// The backup state of a shard that this node owns.
#[derive(Debug)]
pub struct Archiver {
    timeline: Timeline,
    term: Term,
    settings: BackupSettings,
    chain: Chain,
    /// The chain once the segment in flight is stored.
    chain_after_upload: Chain,
    /// Whether the chain last ended because the log was compacted.
    was_compacted: bool,
    /// The snapshots in the store. Retention bounds their number.
    snapshots: BTreeSet<SnapshotName>,
    /// When the comparison for the next snapshot was requested.
    comparison: Option<Time>,
    /// The last restore entry that the local copy has applied.
    restored: Index,
    rekeying: Rekeying,
    /// The snapshot before which objects are being deleted.
    pruning: Option<SnapshotName>,
    upload: Retry,
    maintenance: Retry,
    /// Pruning takes the place of a snapshot while it runs, but its failures delay none.
    prunes: Retry,
    next_segment: Time,
    /// Future watermarks, oldest first, each with the heartbeat round that confirms it.
    candidates: VecDeque<(Index, Stamp, u64)>,
    watermark: Option<(Index, Stamp)>,
    /// The timeline's uptime at one moment.
    uptime: (Uptime, Time),
    requested: Requested,
    /// The audit cycle of each kind, indexed by [`Lane`].
    audits: [AuditCycle; 2],
    losses: Losses,
}

impl Archiver {
    /// `uptime` is the last one that a former owner has reported, and the current time.
    pub fn new(
        timeline: Timeline,
        term: Term,
        settings: BackupSettings,
        uptime: (Uptime, Time),
    ) -> Self {
        let (now, turn) = (uptime.1, usize::try_from(timeline.log.0).unwrap_or_default());
        Self {
            uptime,
            requested: Requested::default(),
            audits: [
                AuditCycle::new(Lane::Presence, now, turn),
                AuditCycle::new(Lane::Content, now + settings.audit_interval, turn),
            ],
            losses: Losses::default(),
            timeline,
            term,
            settings,
            chain: Chain::Unknown,
            chain_after_upload: Chain::Unknown,
            was_compacted: false,
            snapshots: BTreeSet::new(),
            comparison: None,
            restored: Index::ZERO,
            rekeying: Rekeying::default(),
            pruning: None,
            upload: Retry::default(),
            maintenance: Retry::default(),
            prunes: Retry::default(),
            next_segment: Time::ZERO,
            candidates: VecDeque::new(),
            watermark: None,
        }
    }

    /// The term of the owner that runs this archiver.
    pub fn term(&self) -> Term {
        self.term
    }

    /// How far the backup has come.
    pub fn watermark(&self) -> Option<Watermark> {
        let log = self.timeline.log;
        self.watermark.map(|(index, stamp)| Watermark { log, index, time: stamp.earliest })
    }

    /// Why old objects cannot be deleted.
    pub fn pruning_error(&self) -> Option<&String> {
        self.prunes.error()
    }

    fn uptime(&self, now: Time) -> Uptime {
        self.uptime.0 + now.since(self.uptime.1)
    }

    /// Requests a snapshot with every write acknowledged so far, even if nothing has changed.
    pub fn request_snapshot(&mut self, raft: &Raft) -> SnapshotTicket {
        self.requested.last.0 += 1;
        (self.requested.commit, self.requested.round) = (raft.commit(), raft.next_round());
        self.requested.last
    }

    /// The outcome of [`Archiver::request_snapshot`], once there is one.
    pub fn requested_snapshot(
        &self,
        ticket: SnapshotTicket,
    ) -> Option<Result<SnapshotName, SnapshotFailure>> {
        let (_, outcome) = self.requested.answered.as_ref().filter(|(last, _)| *last >= ticket)?;
        Some(outcome.clone().map_err(SnapshotFailure::Failed))
    }

    /// Updates the shard's report, keeping the previous owner's values until this one has its own.
    pub fn update_report(&self, now: Time, report: &mut BackupReport) {
        (report.term, report.uptime) = (self.term, self.uptime(now));
        if let Chain::Open(end) = self.chain {
            report.archived = end.index;
        }
        report.is_interrupted = self.was_compacted;
        report.audit = self.audit_failure().cloned();
        report.current_until = match report.audit {
            Some(AuditFailure::Lost(_)) => None,
            _ => self.watermark.map(|(_, stamp)| stamp.time).or(report.current_until),
        };
        report.snapshot = self.snapshots.last().map(|newest| newest.taken.time).or(report.snapshot);
        report.first_snapshot =
            self.snapshots.first().map(|oldest| oldest.taken.time).or(report.first_snapshot);
        report.error = self.upload.error().or(self.maintenance.error()).cloned();
    }

    /// Records the commit index at `wall`, and promotes the records whose entries are in the store.
    /// Returns whether there were any.
    ///
    /// As in a linearizable read, a later heartbeat round must confirm that this node still led.
    /// Otherwise a deposed owner would declare an outdated backup to be current.
    pub fn track_commit(&mut self, wall: Stamp, raft: &Raft, candidates_max: usize) -> bool {
        let Some(round) = raft.next_round() else { return false };
        if raft.term() != self.term {
            return false;
        }
        if self.candidates.len() >= candidates_max {
            self.candidates.pop_back();
        }
        self.candidates.push_back((raft.commit(), wall, round));
        let Chain::Open(end) = self.chain else { return false };
        let is_valid = |(index, _, round): &mut (Index, Stamp, u64)| {
            *index <= end.index && raft.is_round_confirmed(*round)
        };
        let count = self.candidates.len();
        while let Some((index, stamp, _)) = self.candidates.pop_front_if(is_valid) {
            self.watermark = Some((index, stamp));
        }
        self.candidates.len() < count
    }

    /// Whether nothing is due before `then`, at which the clock will show `wall`, unless the shard wakes.
    /// If so, drops the future watermarks, which would be old by then.
    pub fn rest_until(&mut self, then: Time, wall: Stamp, shard: &Shard) -> bool {
        let rests = shard.is_idle()
            && self.watermark.is_some_and(|(index, _)| index == shard.log().commit())
            && self.is_up_to_date(then, wall, shard)
            && self.audit_due(then, Lane::Presence).is_none()
            && self.audit_due(then, Lane::Content).is_none();
        self.candidates.retain(|_| !rests);
        rests
    }

    /// Starts the listing or the next segment, if one is due.
    pub fn next_upload(&mut self, now: Time, wall: WallTime, shard: &mut Shard) -> UploadStep {
        let fetched = shard.log_mut().take_backup_entries();
        if !self.upload.is_ready(now) {
            return UploadStep::Idle;
        }
        if self.losses.take_needs_listing() {
            self.chain = Chain::Unknown;
        }
        self.check_chain(now, shard.log());
        let after = match self.chain {
            Chain::Unknown if self.upload.is_ready(now) => {
                self.upload.begin();
                return UploadStep::Call(BackupOp::List(self.timeline.clone()));
            }
            Chain::Open(end) if end.index < shard.log().commit() && now >= self.next_segment => end,
            _ => return UploadStep::Idle,
        };
        let first = after.index.next();
        let fetched = match fetched {
            Some(Ok(entries)) if entries.first().is_some_and(|entry| entry.index == first) => {
                entries
            }
            Some(Err(UnreadableEntry { index })) if index >= first => {
                self.chain = Chain::NeedsSnapshot(index);
                return UploadStep::Idle;
            }
            _ => Vec::new(),
        };
        let Some(segment) = self.assemble_segment((now, wall), after, fetched, shard.log()) else {
            shard.log_mut().fetch_for_backup(first, self.settings.segment_bytes);
            return UploadStep::Reading;
        };
        let name = segment.name();
        if name.last.index >= shard.log().commit() {
            // A tenth early, so that timer jitter does not postpone it by a whole tick.
            self.next_segment = now + self.settings.interval * 9 / 10;
        }
        self.chain_after_upload = Self::chain_at(name.last, name.ends_with_restore);
        self.upload.begin();
        UploadStep::Call(BackupOp::PutSegment(self.timeline.clone(), segment))
    }

    /// A last segment with the remaining committed entries. Sent when the term ends or the shard is
    /// dropped, because there may be no next owner.
    pub fn finish(self, now: Time, wall: WallTime, raft: &Raft) -> Option<BackupOp> {
        let Chain::Open(after) = self.chain else { return None };
        let continues = raft.term_at(after.index) == Some(after.term);
        let segment = self.assemble_segment((now, wall), after, Vec::new(), raft)?;
        if !continues || self.upload.error().is_some() {
            return None;
        }
        Some(BackupOp::PutSegment(self.timeline, segment))
    }

    fn chain_at(end: Position, is_restore: bool) -> Chain {
        sometimes!(is_restore, BackupAfterRestore);
        if is_restore { Chain::NeedsSnapshot(end.index) } else { Chain::Open(end) }
    }

    /// Checks that the log can continue the chain, and otherwise moves on to a later snapshot.
    fn check_chain(&mut self, now: Time, raft: &Raft) {
        let base = raft.snapshot().index;
        if matches!(self.chain, Chain::Open(end) if end.index < base) {
            sometimes!(BackupAfterCompaction);
            (self.chain, self.was_compacted) = (Chain::NeedsSnapshot(base), true);
        }
        if let Chain::NeedsSnapshot(index) = self.chain {
            let index = index.max(base);
            let snapshot = self.snapshots.iter().find(|snapshot| snapshot.at.index >= index);
            self.chain =
                snapshot.map_or(Chain::NeedsSnapshot(index), |found| Chain::Open(found.at));
        }
        self.was_compacted &= !matches!(self.chain, Chain::Open(_));
        // An owner that does not know yet that it was deposed also gets here.
        if let Chain::Open(end) = self.chain
            && (end.index > raft.commit() || raft.term_at(end.index) != Some(end.term))
        {
            self.chain = Chain::Unknown;
            self.requested.fail(DIVERGED_MESSAGE);
            self.upload.fail(now, self.settings.interval, DIVERGED_MESSAGE.to_owned());
        }
    }

    /// Assembles a segment from `fetched` and the committed entries in memory that follow it.
    fn assemble_segment(
        &self,
        (now, wall): (Time, WallTime),
        after: Position,
        fetched: Vec<Entry>,
        raft: &Raft,
    ) -> Option<Segment> {
        let last = raft.commit();
        let from = fetched.last().map_or(after.index, |entry| entry.index).next();
        let in_memory = (from.0..=last.0).map_while(|index| raft.entry(Index(index)).cloned());
        let (mut entries, mut bytes) = (Vec::new(), 0);
        for entry in fetched.into_iter().chain(in_memory) {
            bytes += size_of_entry(&entry);
            let is_last = bytes >= self.settings.segment_bytes || is_restore(&entry);
            entries.push(entry);
            if is_last {
                break;
            }
        }
        let uptime = self.uptime(now);
        (!entries.is_empty()).then_some(Segment { after, closed: wall, uptime, entries })
    }

    /// Handles the outcome of the operation from [`Archiver::next_upload`].
    pub fn on_upload(&mut self, now: Time, outcome: Result<BackupOutput, String>, raft: &Raft) {
        match outcome {
            Err(error) => {
                if self.chain == Chain::Unknown {
                    self.requested.fail(&error);
                }
                return self.upload.fail(now, self.settings.interval, error);
            }
            Ok(BackupOutput::Listed(mut catalog)) => {
                let snapshots = catalog.snapshots.iter().map(|snapshot| snapshot.uptime);
                let uptimes = snapshots.chain(catalog.segments.iter().map(|name| name.uptime));
                self.uptime = (uptimes.fold(self.uptime(now), Ord::max), now);
                self.losses.apply_to(&mut catalog);
                let resume = catalog.resume_point();
                sometimes!(resume.is_some_and(|(end, _)| end.index < raft.commit()), BackupResumed);
                self.chain = match resume {
                    Some((end, is_restore)) => Self::chain_at(end, is_restore),
                    None => Chain::NeedsSnapshot(Index::ZERO),
                };
                self.snapshots = catalog.snapshots;
            }
            Ok(_) => self.chain = self.chain_after_upload,
        }
        self.check_chain(now, raft);
        if self.chain != Chain::Unknown {
            self.upload.succeed();
        }
    }

    /// Records that the local copy has applied the restore entry at `index`. Returns whether that is
    /// new, in which case a snapshot is due: no later point can be restored without one.
    pub fn note_restore(&mut self, index: Index) -> bool {
        std::mem::replace(&mut self.restored, index) < index
    }

    /// Records the keys to which uploads are encrypted, and the current commit index.
    pub fn note_keys(&mut self, keys: Option<ConfigVersion>, commit: Index) {
        self.rekeying.observe(keys, self.snapshots.last(), commit);
    }

    /// Starts a snapshot or pruning, if either is due.
    pub fn next_maintenance(
        &mut self,
        now: Time,
        wall: Stamp,
        shard: &mut Shard,
    ) -> Option<BackupOp> {
        if !self.maintenance.is_ready(now) || self.losses.needs_listing() {
            return None;
        }
        let (position, newest) = (shard.position().index, self.snapshots.last());
        if let Some(index) = self.rekeying.needs_snapshot(newest).filter(|it| position < *it) {
            shard.advance_copy_position(now, index);
        }
        let snapshot_due = match self.chain {
            Chain::Unknown => return None,
            Chain::NeedsSnapshot(index) if position < index => {
                shard.advance_copy_position(now, index);
                false
            }
            Chain::NeedsSnapshot(index) => newest.is_none_or(|newest| newest.at.index < index),
            Chain::Open(end) => self.is_snapshot_outdated(now, end, position),
        };
        let is_requested = self.requested.is_pending()
            && shard.applied() >= self.requested.commit
            && self.requested.round.is_some_and(|round| shard.log().is_round_confirmed(round));
        let snapshot_due = snapshot_due || is_requested;
        let is_ready = snapshot_due && shard.is_open() && !shard.copy().is_disputed();
        if !is_ready {
            self.comparison = None;
        }
        let live = if is_ready { shard.generation() } else { None };
        let live = live.and_then(|live| Some((live, self.confirmation(now, shard)?)));
        // Pruning goes first, so that continuous snapshots cannot starve it.
        let op = match self.pruning_due(now, wall) {
            Some(keep) if live.is_none() || !is_requested && self.maintenance.error().is_none() => {
                self.pruning = Some(keep);
                self.prunes.begin();
                BackupOp::Prune(self.timeline.clone(), keep)
            }
            _ => {
                let (live, is_confirmed) = live?;
                self.comparison = None;
                if is_requested {
                    self.requested.serving = self.requested.last;
                }
                BackupOp::PutSnapshot(
                    self.timeline.clone(),
                    live,
                    wall,
                    self.uptime(now),
                    is_confirmed,
                )
            }
        };
        self.maintenance.begin();
        Some(op)
    }

    /// Has the copy compared for a snapshot. Returns whether that confirmed it, or `None` until the
    /// comparison has ended. The snapshot after a restore does not wait: every copy has just
    /// installed the same file, and no later point is restorable without it.
    fn confirmation(&mut self, now: Time, shard: &mut Shard) -> Option<bool> {
        let newest = self.snapshots.last().map_or(Index::ZERO, |newest| newest.at.index);
        if newest < self.restored {
            return Some(false);
        }
        let since = *self.comparison.get_or_insert(now);
        shard.request_comparison(since);
        shard.copy().confirmed_since(since)
    }

    /// Whether the store has every committed entry, and neither a snapshot nor pruning is due.
    pub fn is_up_to_date(&self, now: Time, wall: Stamp, shard: &Shard) -> bool {
        let Chain::Open(end) = self.chain else { return false };
        end.index == shard.log().commit()
            && !self.is_snapshot_outdated(now, end, shard.position().index)
            && self.pruning_due(now, wall).is_none()
            && !self.requested.is_pending()
            && self.rekeying.needs_snapshot(self.snapshots.last()).is_none()
            && !self.losses.needs_listing()
    }

    /// Forgets a failed upload, snapshot or pruning once the backup is up to date without it.
    pub fn cancel_retries(&mut self, now: Time, wall: Stamp) {
        self.upload.cancel_retry();
        self.maintenance.cancel_retry();
        if self.prunable(now, wall).is_none() {
            self.prunes.cancel_retry();
        }
    }

    /// Whether a new snapshot is due for a chain that ends at `end` and a copy at `position`.
    fn is_snapshot_outdated(&self, now: Time, end: Position, position: Index) -> bool {
        // Wait until the segments have reached the newest snapshot; `Catalog::resume_point` looks
        // no further back.
        self.snapshots.last().is_some_and(|newest| {
            let is_outdated = newest.at.index < self.restored
                || self.uptime(now).since(newest.uptime) >= self.settings.snapshot_interval;
            let rekeys =
                self.rekeying.needs_snapshot(Some(newest)).is_some_and(|it| it <= position);
            let is_due = newest.at.index <= end.index
                && (newest.at.index < position && is_outdated || rekeys);
            is_due || self.losses.has(newest) && newest.at.index <= position
        })
    }

    fn pruning_due(&self, now: Time, wall: Stamp) -> Option<SnapshotName> {
        if self.prunes.is_ready(now) { self.prunable(now, wall) } else { None }
    }

    /// The snapshot from which the start of the retention period is restored, if there are older
    /// ones. The wall clocks and the monotonic clocks must both find it old enough.
    fn prunable(&self, now: Time, wall: Stamp) -> Option<SnapshotName> {
        let is_old = |snapshot: &&SnapshotName| {
            let by_wall = wall.earliest.since(snapshot.taken.latest);
            let age = by_wall.min(self.uptime(now).since(snapshot.uptime));
            age >= self.settings.retention && snapshot.is_confirmed && !self.losses.has(snapshot)
        };
        let keep = self.snapshots.iter().rfind(is_old)?;
        (self.snapshots.first()? < keep).then_some(*keep)
    }

    /// Handles the outcome of the operation from [`Archiver::next_maintenance`].
    pub fn on_maintenance(&mut self, now: Time, outcome: Result<BackupOutput, String>) {
        let serving = std::mem::take(&mut self.requested.serving);
        let is_requested = serving > SnapshotTicket::default();
        match outcome {
            Err(error) if self.prunes.in_flight => self.prunes.postpone(now, &self.settings, error),
            Err(error) => {
                if is_requested {
                    self.requested.fail(&error);
                }
                return self.maintenance.fail(now, self.settings.interval, error);
            }
            Ok(BackupOutput::Snapshot(snapshot)) => {
                self.snapshots.insert(snapshot);
                if is_requested && self.requested.is_pending() {
                    self.requested.answered = Some((serving, Ok(snapshot)));
                }
                if self.audit_failure().is_some() {
                    self.audits.iter_mut().for_each(|cycle| cycle.expedite(now));
                }
                let soon = now + self.settings.audit_interval;
                self.cycle_mut(Lane::Content).expedite(soon);
            }
            Ok(BackupOutput::Audited(Verdict::Lost(loss))) => {
                self.pruning = None;
                self.prunes.succeed();
                self.losses.record(loss);
            }
            Ok(_) => {
                sometimes!(BackupPruned);
                self.prunes.succeed();
                self.snapshots.retain(|snapshot| Some(*snapshot) >= self.pruning);
            }
        }
        self.maintenance.succeed();
    }
}
