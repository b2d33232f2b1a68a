//! A copy whose calls fail: how long it is left alone, and when another one is to take its place.
//!
//! A disk that is full has room again some day. A file of which something can never be read or written does
//! not get better by being opened again: nothing more comes into the copy, and the log keeps all that the copy
//! lacks until the disk is full. So another copy is fetched, as for one that is damaged. Until that is whole
//! this one is still opened again and again, for it may be the last.

use std::time::Duration;

use super::{CopyState, Shard};
use crate::engine::Fault;
use crate::time::Time;

/// A copy that could not go on for so long because of I/O errors is to be replaced.
const REPLACED_AFTER: Duration = Duration::from_secs(30);

/// A call has failed, and the copy has not gone on since.
#[derive(Debug)]
struct Failing {
    /// Since when it fails for this kind of reason.
    since: Time,
    /// Why it failed last.
    fault: Fault,
    /// How long it was left alone after that.
    wait: Duration,
    /// It could not be made durable. That it takes entries says nothing of that.
    syncing: bool,
    /// It is to be replaced when it has failed for so long: twice as long after each copy that fails like the
    /// one before, for then it may be the disk.
    patience: Duration,
}

/// Tracks consecutive engine failures, and the delay before the next attempt.
#[derive(Default, Debug)]
pub(super) struct FailureBackoff {
    failing: Option<Failing>,
}

impl FailureBackoff {
    /// A call of the engine has failed. Answers how long the copy is left alone: twice as long each time, also
    /// where it can be opened and only what comes then fails.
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

    /// The copy has taken an entry, or was made durable.
    pub(super) fn goes_on(&mut self, synced: bool) {
        self.failing.take_if(|failing| failing.syncing == synced);
    }

    /// Another copy takes its place, of which nothing is known yet.
    pub(super) fn fails_anew(&mut self, now: Time) {
        self.failing.take_if(|failing| !is_io(&failing.fault));
        if let Some(failing) = &mut self.failing {
            (failing.since, failing.wait, failing.syncing) = (now, Duration::ZERO, false);
            failing.patience *= 2;
        }
    }

    /// Why another copy is to take the place of this one, though it is opened again and again.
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
    /// It is open, and there is nothing that it still has to take: nothing fails any more.
    pub(super) fn is_at_rest(&self) -> bool {
        self.follow.orders.is_empty() && self.follow.next > self.raft.commit()
    }

    /// Whether its calls fail, so that it may not be open when somebody looks.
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
