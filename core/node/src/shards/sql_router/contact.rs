//! Keeps a node that is cut off from serving data to users whose access may have ended.
//!
//! Such a node learns of no revocation. A default read fails there anyway, because it needs the owner.
//! The other reads need *contact*: the node has heard from the coordinator within [`CONTACT_MAX`], or
//! reaches the shard's owner. A node that has just started has no contact.
//! Test: `cut_off_node_serves_users_no_data_after_ten_seconds`.

use std::time::Duration;

use quorate_cluster::{Cluster, Event};

use crate::configuration::{ShardQueries as _, ShardRef};
use crate::context::Context;
use crate::engine::Work;
use crate::sql::{Failover, Op, RequestError};
use crate::time::Time;

/// How long a node serves data after it has last heard from the coordinator.
const CONTACT_MAX: Duration = Duration::from_secs(10);
/// How long a node takes at most to notice that its peers have fallen silent.
const NOTICE_MAX: Duration = Duration::from_secs(2);

/// A node's contact with the coordinator.
#[derive(Default, Debug)]
pub(crate) struct Contact {
    end: Time,
    /// Whether the node has a coordinator, and has caught up with it.
    is_current: bool,
    /// A pause does not count as silence of the peers, so until this time they only seem to be there.
    doubted_until: Time,
}

/// Whether a request needs contact: it reads without asking the owner, and not with a node's admin token,
/// whose holder can read the files anyway. Consumers share the reads of a feed, so those name no user.
pub(crate) fn is_required(shard: ShardRef<'_>, op: &Op, work: &Work) -> bool {
    let bypasses_owner = match op {
        Op::Step(..) | Op::Spool(_) => op.holder().is_some(),
        _ => op.can_use_any_copy() && !super::follows_owner(op),
    };
    bypasses_owner
        && (work.caller.is_some() || matches!(op, Op::ReadFeed(..)))
        && !shard.has_stale_reads()
}

impl Contact {
    pub(crate) fn on_event(&mut self, now: Time, event: &Event) {
        match *event {
            Event::ConfigurationCurrent(is_current) => self.is_current = is_current,
            Event::Paused { ms } if Duration::from_millis(ms) >= NOTICE_MAX => {
                self.doubted_until = now + NOTICE_MAX;
            }
            _ => {}
        }
    }

    /// Extends the contact if the node has a coordinator. Returns its end.
    pub(crate) fn renew(&mut self, cluster: &Cluster) -> Time {
        let cx = cluster.view();
        if self.is_current
            && cx.now >= self.doubted_until
            && cx.raft.and_then(|raft| raft.leader()).is_some_and(|it| cx.peer(it).is_reachable)
        {
            self.end = cx.now + (CONTACT_MAX - NOTICE_MAX);
        }
        self.end
    }

    /// Admits a request of a local client.
    ///
    /// # Errors
    /// It [needs](is_required) contact, and the node has none.
    pub(super) fn check(
        &self,
        cx: &Context,
        shard: ShardRef<'_>,
        op: &Op,
        work: &Work,
    ) -> Result<(), RequestError> {
        let (reports, log) = (&cx.shards.reports, shard.shard.log);
        let reaches_owner =
            || reports.owner(cx, log).is_some() || reports.are_behind_relay(cx, log);
        if cx.now < self.end
            || !is_required(shard, op, work)
            || cx.now >= self.doubted_until && (self.is_current || reaches_owner())
        {
            return Ok(());
        }
        Err(match op {
            // A failover client replays the transaction on another copy.
            Op::Step(..) => RequestError::lost(Failover::HolderUnreachable),
            _ => RequestError::Unavailable(
                "this node hears neither the coordinator nor the shard's owner, so it cannot tell who \
                 may read; use another node, or see `quorate status`"
                    .to_owned(),
            ),
        })
    }
}
