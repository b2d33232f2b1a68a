//! Backoff for a copy whose engine calls fail, and the decision to replace it.
//!
//! A full disk eventually recovers, but reopening does not fix a file with permanent I/O errors.
//! Such a copy stops applying entries, and the log grows until the disk is full. So after a while
//! it is replaced by a full sync, like a corrupt copy. Until that completes it is still reopened,
//! because it may be the last copy.

use std::time::Duration;

use super::{CopyState, Shard};
use crate::engine::Fault;
use crate::time::Time;

/// A copy that makes no progress for this long because of I/O errors is replaced.
const REPLACED_AFTER: Duration = Duration::from_secs(30);

/// The state of a copy that has made no progress since an engine call failed.
#[derive(Debug)]
struct Failing {
    /// When this class of failure (I/O error or other) began.
    since: Time,
    /// The most recent failure.
    fault: Fault,
    /// The most recent backoff delay.
    wait: Duration,
    /// A sync failed. Only a successful sync clears this state; applying entries does not.
    syncing: bool,
    /// How long the copy may fail before it is replaced. Doubles with each replacement that also
    /// fails, since the disk itself may be at fault.
    patience: Duration,
}

/// Tracks consecutive engine failures, and the delay before the next attempt.
#[derive(Default, Debug)]
pub(super) struct FailureBackoff {
    failing: Option<Failing>,
}

impl FailureBackoff {
    /// Records a failed engine call and returns the backoff delay. The delay doubles each time,
    /// even if the copy opens successfully in between.
    pub(super) fn note_failure(
        &mut self,
        now: Time,
        fault: &Fault,
        syncing: bool,
        first: Duration,
    ) -> Duration {
        let longest = first * 64;
        let failing = self.failing.get_or_insert_with(|| Failing {
            since: now,
            fault: fault.clone(),
            wait: Duration::ZERO,
            syncing,
            patience: REPLACED_AFTER,
        });
        if is_io(fault) != is_io(&failing.fault) {
            failing.since = now;
        }
        failing.fault = fault.clone();
        failing.syncing |= syncing;
        failing.wait = (failing.wait * 2).clamp(first, longest);
        failing.wait
    }

    /// Ends the backoff if the operation that succeeded (a sync or an apply) is the kind that
    /// failed.
    pub(super) fn goes_on(&mut self, synced: bool) {
        self.failing.take_if(|failing| failing.syncing == synced);
    }

    /// Restarts the backoff for a replacement copy.
    pub(super) fn fails_anew(&mut self, now: Time) {
        self.failing.take_if(|failing| !is_io(&failing.fault));
        if let Some(failing) = &mut self.failing {
            (failing.since, failing.wait, failing.syncing) = (now, Duration::ZERO, false);
            failing.patience *= 2;
        }
    }

    /// The I/O error that has persisted long enough for the copy to be replaced, if any.
    pub(super) fn given_up(&self, now: Time) -> Option<&Fault> {
        let failing = self.failing.as_ref().filter(|failing| is_io(&failing.fault))?;
        (now.since(failing.since) >= failing.patience).then_some(&failing.fault)
    }

    pub(super) fn is_active(&self) -> bool {
        self.failing.is_some()
    }

    /// Whether a sync has failed and none has succeeded since.
    pub(super) fn sync_failed(&self) -> bool {
        self.failing.as_ref().is_some_and(|failing| failing.syncing)
    }

    pub(super) fn reset(&mut self) {
        self.failing = None;
    }
}

impl Shard {
    /// Whether no engine call is in flight and every committed entry has been submitted.
    pub(super) fn is_at_rest(&self) -> bool {
        self.follow.orders.is_empty() && self.follow.next > self.raft.commit()
    }

    /// Whether the copy's engine calls are failing, so that it may be closed at any moment.
    #[must_use]
    pub fn is_failing(&self) -> bool {
        self.failing.is_active()
            && !matches!(self.copy, CopyState::Swapping(_) | CopyState::Placing(_))
    }
}

fn is_io(fault: &Fault) -> bool {
    matches!(fault, Fault::Io(_))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_delay_doubles_and_lasting_io_errors_give_the_copy_up() {
        let (mut backoff, first) = (FailureBackoff::default(), Duration::from_millis(10));
        let fault = Fault::Io("read error".to_owned());
        assert_eq!(backoff.note_failure(Time::ZERO, &fault, false, first), first);
        assert_eq!(backoff.note_failure(Time::ZERO, &fault, false, first), first * 2);
        assert_eq!(backoff.given_up(Time::ZERO), None);
        assert_eq!(backoff.given_up(Time::ZERO + REPLACED_AFTER), Some(&fault));
        backoff.goes_on(false);
        assert!(!backoff.is_active());
    }
}
