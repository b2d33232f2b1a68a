//! Backoff for a copy whose engine calls fail, and the decision to replace it.
//!
//! A full disk eventually recovers, but reopening does not fix a file with permanent I/O errors.
//! Such a copy stops applying entries, and the log grows until the disk is full. So after a while
//! it is replaced by a full sync, like a corrupt copy. Until that completes it is still reopened,
//! because it may be the last copy.

use std::time::Duration;

use super::{CopyContext, CopyState, LocalCopy};
use quorate_engine::Fault;
use quorate_raft::Raft;
use quorate_raft::time::Time;

/// A copy that makes no progress for this long because of I/O errors is replaced.
const REPLACE_AFTER: Duration = Duration::from_secs(30);
/// The delay stops growing at this multiple of its initial value, after six doublings.
const DELAY_FACTOR_MAX: u32 = 64;

/// The state of a copy that has made no progress since an engine call failed.
#[derive(Debug)]
struct FailureStreak {
    /// When this class of failure (I/O error or other) began.
    since: Time,
    /// The most recent failure.
    fault: Fault,
    /// The most recent backoff delay.
    delay: Duration,
    /// A sync failed. Only a successful sync clears this state; applying entries does not.
    sync_failed: bool,
    /// How long the copy may fail before it is replaced. Doubles with each replacement that also
    /// fails, since the disk itself may be at fault.
    replace_after: Duration,
}

/// Tracks consecutive engine failures, and the delay before the next attempt.
#[derive(Default, Debug)]
pub(super) struct FailureBackoff {
    backoff: Option<FailureStreak>,
}

impl FailureBackoff {
    /// Records a failed engine call and returns the backoff delay. The delay doubles each time,
    /// even if the copy opens successfully in between.
    pub(super) fn record_failure(
        &mut self,
        now: Time,
        fault: &Fault,
        sync_failed: bool,
        initial: Duration,
    ) -> Duration {
        let max = initial * DELAY_FACTOR_MAX;
        let backoff = self.backoff.get_or_insert_with(|| FailureStreak {
            since: now,
            fault: fault.clone(),
            delay: Duration::ZERO,
            sync_failed,
            replace_after: REPLACE_AFTER,
        });
        if is_io(fault) != is_io(&backoff.fault) {
            backoff.since = now;
        }
        backoff.fault = fault.clone();
        backoff.sync_failed |= sync_failed;
        backoff.delay = (backoff.delay * 2).clamp(initial, max);
        backoff.delay
    }

    /// Ends the backoff if the operation that succeeded (a sync or an apply) is the kind that
    /// failed.
    pub(super) fn record_progress(&mut self, synced: bool) {
        self.backoff.take_if(|backoff| backoff.sync_failed == synced);
    }

    /// Restarts the backoff for a replacement copy.
    pub(super) fn restart_backoff(&mut self, now: Time) {
        self.backoff.take_if(|backoff| !is_io(&backoff.fault));
        if let Some(backoff) = &mut self.backoff {
            (backoff.since, backoff.delay, backoff.sync_failed) = (now, Duration::ZERO, false);
            backoff.replace_after *= 2;
        }
    }

    /// The I/O error that has persisted long enough for the copy to be replaced, if any.
    pub(super) fn persistent_io_fault(&self, now: Time) -> Option<&Fault> {
        let backoff = self.backoff.as_ref().filter(|backoff| is_io(&backoff.fault))?;
        (now.since(backoff.since) >= backoff.replace_after).then_some(&backoff.fault)
    }

    pub(super) fn is_active(&self) -> bool {
        self.backoff.is_some()
    }

    /// Whether a sync has failed and none has succeeded since.
    pub(super) fn sync_failed(&self) -> bool {
        self.backoff.as_ref().is_some_and(|backoff| backoff.sync_failed)
    }

    pub(super) fn reset(&mut self) {
        self.backoff = None;
    }
}

impl LocalCopy {
    /// Clears the write fault once the copy has stayed open for the grace period. Without this, an
    /// idle copy would never recover, since it has no write that could succeed.
    pub(crate) fn clear_stale_faults(&mut self, cx: &mut CopyContext) {
        let failing = self.write_fault.is_some() || self.backoff.is_active();
        if !failing || self.state != CopyState::Open {
            return;
        }
        if cx.env.now.since(self.open_since) >= cx.env.limits.grace_period {
            self.write_fault = None;
            if self.is_engine_idle(cx.raft) {
                self.backoff.reset();
            }
        }
    }

    /// Whether no engine call is in flight and every committed entry has been submitted.
    fn is_engine_idle(&self, raft: &Raft) -> bool {
        self.apply_state.pending_calls.is_empty() && self.apply_state.next > raft.commit()
    }

    /// Whether the copy's engine calls are failing, so that it may be closed at any moment.
    #[must_use]
    pub fn is_failing(&self) -> bool {
        self.backoff.is_active()
            && !matches!(self.state, CopyState::Swapping(_) | CopyState::Restoring(_))
    }
}

fn is_io(fault: &Fault) -> bool {
    matches!(fault, Fault::Io(_))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_doubles_and_persistent_io_errors_trigger_replacement() {
        let (mut backoff, initial) = (FailureBackoff::default(), Duration::from_millis(10));
        let fault = Fault::Io("read error".to_owned());
        assert_eq!(backoff.record_failure(Time::ZERO, &fault, false, initial), initial);
        assert_eq!(backoff.record_failure(Time::ZERO, &fault, false, initial), initial * 2);
        assert_eq!(backoff.persistent_io_fault(Time::ZERO), None);
        assert_eq!(backoff.persistent_io_fault(Time::ZERO + REPLACE_AFTER), Some(&fault));
        backoff.record_progress(false);
        assert!(!backoff.is_active());
    }
}
