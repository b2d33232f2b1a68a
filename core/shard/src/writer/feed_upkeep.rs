//! Makes the owner's engine follow the configuration of the change feed, and prune an idle one.
//!
//! The owner does this with a write of its own, which takes the ordinary path through the queue.

use std::sync::Arc;
use std::time::Duration;

use super::{Writer, WriterContext};
use crate::api::{RequestId, ShardRequest};
use crate::batch::WriteLock;
use quorate_engine::Work;
use quorate_engine::feed::FeedOrder;
use quorate_raft::ids::Term;
use quorate_raft::time::Time;
use quorate_sql::{Op, Reply};

/// The id of that write. A node numbers its requests from 1.
pub(crate) const UPKEEP_REQUEST: RequestId = RequestId(0);
const TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// A feed without writes is pruned at an eighth of its age limit, but at least this often.
const PRUNE_INTERVAL_MAX: Duration = Duration::from_secs(600);

/// The inputs that trigger another write: the term, the copy's epoch, the order, and whether space
/// is short.
type Conditions = (Term, u64, Arc<FeedOrder>, bool);

#[derive(Debug, Default)]
pub(super) struct FeedUpkeep {
    /// The conditions of the last write.
    last: Option<Conditions>,
    is_pending: bool,
    /// When to write again under the same conditions. No timer is set, so this may be late: an idle
    /// shard waits until its node revisits it.
    due: Option<Time>,
}

impl Writer {
    /// Queues the write if it is due.
    pub(super) fn keep_up_feed(&mut self, cx: &mut WriterContext) {
        let Some(order) = &cx.env.policy.feed else { return };
        let is_free = self.lock(cx.transactions) == WriteLock::Free;
        if self.feed.is_pending || !is_free || !cx.raft.is_established_leader() || cx.env.sealed {
            return;
        }
        let is_short = self.room_for_feed(cx.raft, cx.env, true) == 0;
        let conditions = Some((cx.raft.term(), cx.copy.epoch(), Arc::clone(order), is_short));
        let is_repeated = self.feed.last == conditions;
        if is_repeated && self.feed.due.is_none_or(|due| cx.env.now < due) {
            return;
        }
        let due = order.settings.as_ref().map(|settings| {
            let interval = Duration::from_secs(settings.max_age_seconds.into()) / 8;
            cx.env.now + interval.clamp(RETRY_INTERVAL, PRUNE_INTERVAL_MAX)
        });
        self.feed = FeedUpkeep { last: conditions, is_pending: true, due };
        let transaction = Work::following(Arc::clone(order));
        let (arrived, deadline) = (cx.env.now, cx.env.now + TIMEOUT);
        let write =
            ShardRequest { id: UPKEEP_REQUEST, op: Op::Write, transaction, deadline, arrived };
        match is_repeated {
            true => self.queue.push_back(write),
            // So that a client's write which follows the change of configuration is captured.
            false => self.queue.push_front(write),
        }
    }

    /// Whether the time has come to repeat the write.
    pub(crate) fn is_feed_upkeep_due(&self, now: Time) -> bool {
        self.feed.due.is_some_and(|due| now >= due)
    }

    /// Takes the outcome of [`UPKEEP_REQUEST`].
    pub(crate) fn on_feed_upkeep(&mut self, now: Time, reply: &Reply) {
        self.feed.is_pending = false;
        if reply.error().is_some() {
            self.feed.due = Some(now + RETRY_INTERVAL);
        } else if !reply.rows().is_empty() {
            self.feed.due = Some(now);
        }
    }
}
