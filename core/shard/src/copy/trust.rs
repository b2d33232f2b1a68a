//! The integrity state of the local copy, and the operations that it allows.
//!
//! * A copy that differs from others without being outvoted is *disputed*. It keeps applying the
//!   log, so that a later comparison can decide, but it is neither served, donated nor replaced.
//! * An *outvoted* copy is replaced, but only by one that has applied all of its entries. If the
//!   others reject one of those, the outvoted file is still there for the operator to choose.
//! * A fetched copy shares its donor's vote until a comparison confirms it, unless it replaces a copy
//!   that has just been found equal to the donor.
//!
//! All three survive a restart, because they are stored with the copy's generation.

use std::time::Duration;

use super::{CopyContext, LocalCopy};
use crate::environment::Environment;
use crate::types::{ComparisonCause, EqualCopies, Obstacle, TrustReport, Verdict};
use quorate_engine::{ContentHash, Fault};
use quorate_raft::Raft;
use quorate_raft::ids::{Generation, NodeId};
use quorate_raft::marks::sometimes;
use quorate_raft::storage::{CopyTrust, Soundness};
use quorate_raft::time::Time;
use quorate_sql::RequestError;

/// A copy that existed before this process started is scrubbed after at most this time, because its
/// file may have been changed while the node was stopped.
const FIRST_SCRUB_DELAY: Duration = Duration::from_secs(30);

pub(crate) const DISPUTED_MESSAGE: &str =
    "the copies of this shard differ, and no majority has applied the log";

/// The integrity of the live copy.
#[derive(Debug)]
pub(super) struct Trust {
    record: CopyTrust,
    /// The damage that the last scrub found. The copy stays in use until an intact one is known.
    damage: Option<Fault>,
    /// When the copy was last checked and compared.
    scrubbed: Option<Time>,
    next_scrub: Time,
    /// When a comparison was last requested, until one that began later has ended.
    requested: Option<Time>,
    /// When the last comparison began, and whether it confirmed this copy.
    compared: Option<(Time, bool)>,
    /// The copies that equalled this one in that comparison.
    equals: EqualCopies,
    /// This owner starts no write, because as many copies have rejected an entry as applied it.
    holds_writes: bool,
}

impl Trust {
    /// The state of a copy at startup. `record` is `None` if the copy does not exist yet.
    pub(super) fn new(record: Option<CopyTrust>, now: Time, scrub_interval: Duration) -> Self {
        let delay = record.map_or(scrub_interval, |_| scrub_interval.min(FIRST_SCRUB_DELAY));
        Self {
            record: record.unwrap_or_default(),
            damage: None,
            scrubbed: None,
            next_scrub: now + delay,
            requested: None,
            compared: None,
            equals: Vec::new(),
            holds_writes: false,
        }
    }

    pub(super) fn record(&self) -> CopyTrust {
        self.record
    }

    pub(super) fn is_disputed(&self) -> bool {
        self.record.soundness == Soundness::Disputed
    }

    pub(super) fn is_outvoted(&self) -> bool {
        self.record.soundness == Soundness::Outvoted
    }

    /// Makes a scrub due at `at` or earlier.
    pub(super) fn scrub_at(&mut self, at: Time) {
        self.next_scrub = self.next_scrub.min(at);
    }

    /// Records the result of the copy's own checks.
    pub(super) fn record_check(&mut self, result: &Result<ContentHash, Fault>) {
        match result {
            Ok(_) => self.damage = None,
            Err(fault @ Fault::Corrupt(_)) => self.damage = Some(fault.clone()),
            Err(_) => {}
        }
    }

    /// Starts over with a new file, which shares the vote of `donor` or has its own.
    pub(super) fn on_replacement(&mut self, donor: Option<NodeId>) {
        self.record = CopyTrust { donor, soundness: Soundness::Sound };
        (self.damage, self.compared) = (None, None);
    }

    fn wanted_comparison(&self, now: Time, has_rejected: bool) -> Option<ComparisonCause> {
        let is_suspect = has_rejected || self.is_disputed() || self.damage.is_some();
        [
            (self.requested.is_some(), ComparisonCause::Requested),
            (is_suspect, ComparisonCause::Suspect),
            (now >= self.next_scrub, ComparisonCause::ScrubDue),
            (self.record.donor.is_some(), ComparisonCause::Unconfirmed),
        ]
        .into_iter()
        .find_map(|(applies, cause)| applies.then_some(cause))
    }
}

impl LocalCopy {
    /// This copy's integrity state, as reported to peers.
    pub(crate) fn trust_report(&self, raft: &Raft, env: &Environment, now: Time) -> TrustReport {
        let needs_full_sync = || self.needs_full_sync(raft, env).is_some();
        let rejected = match self.rejected_entry() {
            Some(entry) if !needs_full_sync() => Some(entry),
            _ => None,
        };
        let obstacle = match (rejected, self.broken()) {
            (Some(entry), _) => Some(Obstacle::Rejected(entry)),
            (None, Some(Fault::Conflict { .. } | Fault::Unreadable { .. })) => Some(Obstacle::Log),
            (None, Some(Fault::Outvoted)) => Some(Obstacle::Outvoted),
            (None, None) if self.is_disputed() => Some(Obstacle::Disputed),
            (None, _) => None,
        };
        let has_content = self.generation.is_some()
            && !needs_full_sync()
            && !self.awaits_full_sync
            && !raft.abstains();
        let wants =
            if has_content { self.trust.wanted_comparison(now, rejected.is_some()) } else { None };
        TrustReport { donor: self.trust.record.donor, obstacle, wants }
    }

    /// Whether the copy differs from another one, and no majority has decided between them.
    #[must_use]
    pub fn is_disputed(&self) -> bool {
        self.trust.is_disputed()
    }

    /// Whether the copy's file has been deleted on purpose, and not replaced yet.
    #[must_use]
    pub fn is_released(&self) -> bool {
        self.trust.record().soundness == Soundness::Released
    }

    /// Records that corruption was found in the live copy.
    pub(crate) fn record_corruption(&mut self, env: &Environment, fault: Fault) {
        self.corruption.get_or_insert((env.now, fault));
    }

    /// When corruption was first found in the copy, and the fault. The copy keeps serving its
    /// intact data. Call [`crate::Shard::mark_untrusted`] once another server is known to
    /// have a healthy copy.
    #[must_use]
    pub fn corruption(&self) -> Option<&(Time, Fault)> {
        if self.broken().is_some() { None } else { self.corruption.as_ref() }
    }

    /// The damage that a read or a scrub has found in a copy that is still in use.
    #[must_use]
    pub fn damage(&self) -> Option<&Fault> {
        if self.broken().is_some() {
            return None;
        }
        self.corruption().map(|(_, fault)| fault).or(self.trust.damage.as_ref())
    }

    /// When this process last checked the whole copy and had it compared.
    #[must_use]
    pub fn last_scrub(&self) -> Option<Time> {
        self.trust.scrubbed
    }

    /// Whether a comparison that began at `since` or later confirmed this copy. `None` if no such
    /// comparison has ended.
    #[must_use]
    pub fn confirmed_since(&self, since: Time) -> Option<bool> {
        self.trust.compared.filter(|(began, _)| *began >= since).map(|(_, confirmed)| confirmed)
    }

    /// Whether a comparison that began at `since` or later found this copy equal to `other`.
    /// `None` if no such comparison has ended.
    pub fn equalled_since(&self, since: Time, other: (NodeId, Generation)) -> Option<bool> {
        self.confirmed_since(since).map(|_| self.trust.equals.contains(&other))
    }

    /// Asks the leader for a comparison that begins at `since` or later.
    pub(crate) fn request_comparison(&mut self, since: Time) {
        if self.confirmed_since(since).is_none() {
            self.trust.requested = self.trust.requested.max(Some(since));
        }
    }

    /// Whether this owner starts no write until a comparison has decided which copies are right.
    pub(crate) fn holds_writes(&self, raft: &Raft) -> bool {
        self.trust.holds_writes && raft.is_leader()
    }

    pub(crate) fn hold_writes(&mut self, hold: bool) {
        self.trust.holds_writes = hold;
    }

    /// The error for a request that this copy must not run, because its content may be wrong.
    pub(crate) fn dispute_error(&self) -> Option<RequestError> {
        self.is_disputed().then(|| RequestError::CopyUnusable(DISPUTED_MESSAGE.to_owned()))
    }

    /// Acts on the end of the comparison that began at `since`. `verdict` is `None` if this copy
    /// was not checked. Returns true if the copy has become disputed.
    pub(super) fn apply_verdict(
        &mut self,
        cx: &mut CopyContext,
        since: Time,
        verdict: Option<Verdict>,
        equals: EqualCopies,
    ) -> bool {
        let trust = &mut self.trust;
        trust.requested = trust.requested.filter(|requested| *requested > since);
        let confirmed = matches!(verdict, Some(Verdict::Majority | Verdict::Confirmed));
        (trust.compared, trust.equals) = (Some((since, confirmed)), equals);
        let Some(verdict) = verdict else { return false };
        (trust.scrubbed, trust.next_scrub) =
            (Some(cx.env.now), cx.env.now + cx.env.limits.scrub_interval);
        let before = trust.record;
        trust.record = match verdict {
            // The other copies may have changed since, but this file has not.
            _ if trust.is_outvoted() => before,
            Verdict::Majority => CopyTrust::default(),
            Verdict::Confirmed => CopyTrust { donor: None, ..before },
            Verdict::Unconfirmed => before,
            Verdict::Disputed => CopyTrust { soundness: Soundness::Disputed, ..before },
            Verdict::Outvoted => CopyTrust { soundness: Soundness::Outvoted, ..before },
        };
        let record = trust.record;
        let Some(generation) = self.generation else { return false };
        if record == before {
            return false;
        }
        cx.raft.record_copy(generation, record);
        match record.soundness {
            Soundness::Sound | Soundness::Released => {}
            Soundness::Disputed => {
                sometimes!(CopyDisputed);
            }
            Soundness::Outvoted => {
                sometimes!(CopyOutvoted);
                self.yield_to_majority(cx);
            }
        }
        self.is_disputed()
    }

    /// Takes an outvoted copy out of use, so that a full sync replaces it.
    pub(super) fn yield_to_majority(&mut self, cx: &mut CopyContext) {
        let needed = self.rejected_entry().unwrap_or(self.apply_state.position.index);
        self.restore.min_replacement_index = self.restore.min_replacement_index.max(needed);
        let damage = self.damage().cloned();
        self.mark_untrusted(cx, damage.unwrap_or(Fault::Outvoted));
    }
}
