//! Lets default reads at any copy see the writes that the owner has acknowledged.
//!
//! A write is acknowledged when it commits, before other copies have applied it. A default read at
//! a follower therefore waits until the owner has reported how far it has acknowledged, and until
//! the copy has applied that much. One query serves all reads that arrived before it was sent.
//!
//! The owner answers by its lease, or else once a quorum has confirmed it. A read waits for at most
//! [`WAIT_MAX`] and then goes to the owner.

use std::time::Duration;

use quorate_raft::ids::{Index, NodeId};
use quorate_raft::time::Time;

/// The longest that a read waits for the owner and the copy together. Once the owner has been
/// silent or unknown for this long, reads no longer wait for it.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(1);
/// An unanswered query is repeated after this time, if a read needs it.
const RESEND_INTERVAL: Duration = Duration::from_millis(200);

/// A follower's queries to its owner. They are numbered, and a read is served by the answer to any
/// query that was sent after it arrived.
#[derive(Debug, Default)]
pub(super) struct OwnerPoll {
    /// The number of the last query.
    sent: u64,
    /// When it was sent, unless it has been answered.
    in_flight: Option<Time>,
    /// Whether a read has arrived since.
    is_wanted: bool,
    /// Since when there has been no owner, or no answer from it.
    silent_since: Option<Time>,
    /// The leader and the commit index, as last observed.
    observed: (Option<NodeId>, Index),
    outgoing: Option<(NodeId, u64)>,
}

impl OwnerPoll {
    /// Registers a read. Returns the number of the first query whose answer serves it, and the time
    /// until which it should wait for that.
    pub(super) fn register(&mut self, now: Time) -> (u64, Time) {
        self.is_wanted = true;
        (self.sent + 1, self.silent_since.unwrap_or(now) + WAIT_MAX)
    }

    /// Follows the log. News from a leader shows that it is worth waiting for again.
    pub(super) fn observe(&mut self, now: Time, leader: Option<NodeId>, commit: Index) {
        let before = std::mem::replace(&mut self.observed, (leader, commit));
        if before.0 != leader {
            self.in_flight = None;
        }
        if leader.is_none() {
            self.silent_since.get_or_insert(now);
        } else if before != self.observed {
            self.silent_since = None;
        }
    }

    /// Sends a query to `owner` if one is due. `has_waiters` says whether reads await an answer.
    pub(super) fn poll(&mut self, now: Time, owner: NodeId, has_waiters: bool) {
        let is_due = self.in_flight.is_none_or(|at| now.since(at) >= RESEND_INTERVAL);
        if is_due && (has_waiters || self.is_wanted) {
            self.sent += 1;
            (self.in_flight, self.is_wanted) = (Some(now), false);
            self.silent_since.get_or_insert(now);
            self.outgoing = Some((owner, self.sent));
        }
    }

    /// The query to send: its recipient and its number.
    pub(super) fn take_query(&mut self) -> Option<(NodeId, u64)> {
        self.outgoing.take()
    }

    /// Handles the answer to the query with this `number`. Returns false if there was no such query.
    pub(super) fn on_answer(&mut self, number: u64) -> bool {
        if number == self.sent {
            self.in_flight = None;
        }
        if number <= self.sent {
            self.silent_since = None;
        }
        number <= self.sent
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWNER: NodeId = NodeId(1);

    #[test]
    fn reads_that_arrive_during_a_query_share_the_next_one() {
        let (mut poll, now) = (OwnerPoll::default(), Time::ZERO);
        assert_eq!(poll.register(now).0, 1);
        poll.poll(now, OWNER, true);
        assert_eq!(poll.take_query(), Some((OWNER, 1)));
        assert_eq!([poll.register(now).0, poll.register(now).0], [2, 2]);
        poll.poll(now, OWNER, true);
        assert_eq!(poll.take_query(), None);
        assert!(poll.on_answer(1));
        poll.poll(now, OWNER, true);
        assert_eq!(poll.take_query(), Some((OWNER, 2)));
    }

    #[test]
    fn reads_stop_waiting_for_a_silent_owner_until_there_is_news() {
        let (mut poll, later) = (OwnerPoll::default(), Time::ZERO + WAIT_MAX * 5);
        poll.observe(Time::ZERO, Some(OWNER), Index(1));
        poll.poll(Time::ZERO, OWNER, true);
        assert!(poll.register(later).1 < later);
        poll.observe(later, Some(OWNER), Index(2));
        assert_eq!(poll.register(later).1, later + WAIT_MAX);
    }
}
