//! Reads that an application runs in its own process, on the copy of a node on its machine.
//!
//! A node that is dead or cut off withdraws nothing, so a [`LocalPermit`] expires. The node renews it
//! with an empty linearizable read, once its copy has applied what that read saw. The copy then has
//! everything that was committed before the read began.
//!
//! Applications cover the time since then themselves, with a [`Watermark`](crate::Watermark) that they share.

use std::collections::BTreeMap;
use std::time::Duration;

use super::direct_reads::PermitPublisher;
use super::registry::ShardRegistry;
use super::sql_router::{SqlContext, SqlRouter, shard_named};
use crate::LocalPermit;
use crate::configuration::ShardQueries as _;
use crate::context::View;
use crate::ids::{Index, LogId};
use crate::shard::{Shard, shard_id};
use crate::sql::ShardId;
use crate::time::Time;
use crate::wire::Packet;

/// How often a permit is renewed. After a [fence](crate::Watermark::fence), reads are remote until then.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(100);

/// Renews and withdraws the permits of the databases that the operator has granted.
#[derive(Debug)]
pub(crate) struct LocalReads {
    grants: BTreeMap<String, Option<Lease>>,
}

/// The state of a granted database, while one copy of it stays readable.
#[derive(Debug)]
struct Lease {
    /// The shard, and the epoch of its copy.
    copy: (ShardId, u64),
    renewal: Renewal,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Renewal {
    /// The next one begins at this time.
    Due(Time),
    /// A linearizable read began at this time.
    Confirming(Time),
    /// It saw this index, which the copy has yet to apply.
    Applying(Time, Index),
}

impl LocalReads {
    pub(crate) fn new<'a>(databases: impl IntoIterator<Item = &'a String>) -> Self {
        Self { grants: databases.into_iter().map(|name| (name.clone(), None)).collect() }
    }

    pub(crate) fn next(&self) -> Option<Time> {
        let due = |lease: &Lease| match lease.renewal {
            Renewal::Due(at) => Some(at),
            Renewal::Confirming(_) | Renewal::Applying(..) => None,
        };
        self.grants.values().flatten().filter_map(due).min()
    }

    /// Begins the renewals that are due.
    pub(crate) fn drive(&mut self, cx: &mut SqlContext, sql: &mut SqlRouter) {
        for lease in self.grants.values_mut().flatten() {
            if matches!(lease.renewal, Renewal::Due(at) if at <= cx.now) {
                lease.renewal = Renewal::Confirming(cx.now);
                sql.confirm(cx, lease.copy.0.log, LocalPermit::LIFETIME);
                hasten_commits(cx, lease.copy.0.log);
            }
        }
    }

    /// Brings the permits up to date with the copies and the finished renewals. No copy for which
    /// `is_excluded` holds gets one.
    pub(crate) fn update(
        &mut self,
        (cx, shards): (&View, &ShardRegistry),
        is_excluded: impl Fn(LogId) -> bool,
        sql: &mut SqlRouter,
        permits: &mut PermitPublisher,
    ) {
        let confirmations = sql.take_confirmations();
        for (name, lease) in &mut self.grants {
            let readable = readable_copy(cx, shards, name).filter(|(id, _)| !is_excluded(id.log));
            let copy = readable.map(|(id, local)| (id, local.copy().epoch()));
            if lease.as_ref().map(|lease| lease.copy) != copy {
                let renewal = Renewal::Due(cx.now + RENEWAL_INTERVAL);
                *lease = copy.map(|copy| Lease { copy, renewal });
                permits.set_local(name, None);
            }
            let (Some(lease), Some((shard, local))) = (lease, readable) else { continue };
            for &(log, began, index) in &confirmations {
                if log == shard.log && lease.renewal == Renewal::Confirming(began) {
                    let retry = Renewal::Due(cx.now + RENEWAL_INTERVAL);
                    lease.renewal = index.map_or(retry, |index| Renewal::Applying(began, index));
                }
            }
            if let Renewal::Applying(confirmed, index) = lease.renewal
                && local.applied() >= index
                && let Some(generation) = local.generation()
            {
                lease.renewal = Renewal::Due(cx.now + RENEWAL_INTERVAL);
                let (epoch, at_least) = (lease.copy.1, local.position().index);
                let permit = LocalPermit { shard, generation, epoch, at_least, confirmed };
                permits.set_local(name, Some(permit));
            }
        }
    }
}

/// After each write, the applications wait until it reaches the copy. A follower would take milliseconds.
fn hasten_commits(cx: &mut SqlContext, log: LogId) {
    let until = cx.now + LocalPermit::LIFETIME;
    let Some(local) = cx.shards.touch(log).filter(|it| !it.log().is_leader()) else { return };
    local.expect_local_reads(until);
    if let Some(link) = local.log().leader().and_then(|owner| cx.links.usable(owner)) {
        cx.send_packet(link, &Packet::LocalReaders(log));
    }
}

fn readable_copy<'a>(
    cx: &View,
    shards: &'a ShardRegistry,
    database: &str,
) -> Option<(ShardId, &'a Shard)> {
    let listed = shard_named(cx, database, None, false).ok()?;
    let local = shards.shard(listed.shard.log)?;
    let is_usable = local.is_open() && local.is_online() && !local.copy().is_disputed();
    (is_usable && !listed.reads_are_linearizable()).then(|| (shard_id(listed), local))
}
