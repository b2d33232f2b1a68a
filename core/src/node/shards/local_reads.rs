//! Reads that an application runs in its own process, on the copy of a node on its machine.
//!
//! A node that is dead or cut off withdraws nothing, so a [`LocalPermit`] expires. The node renews it
//! with an empty linearizable read, once its copy has applied what that read saw. The copy then has
//! everything that was committed before the read began.
//!
//! Applications cover the time since then themselves, with a [`Watermark`] that they share.

use std::collections::BTreeMap;
use std::time::Duration;

use super::direct_reads::{DirectRead, PermitPublisher};
use super::registry::ShardRegistry;
use super::sql_router::{SqlContext, SqlRouter, shard_named};
use crate::configuration::ShardQueries as _;
use crate::ids::{Index, LogId};
use crate::node::LocalPermit;
use crate::node::context::View;
use crate::shard::{Shard, shard_id};
use crate::sql::{Consistency, Observation, Position, ShardId};
use crate::time::Time;
use crate::wire::Packet;

/// How often a permit is renewed. After a [fence](Watermark::fence), reads are remote until then.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(100);

impl LocalPermit {
    /// How long after [`Self::confirmed`] a read may begin, and thus how stale it can be.
    pub const LIFETIME: Duration = Duration::from_secs(1);

    /// Admits a read that begins at `now`. Its position must then pass [`Watermark::allows`].
    #[must_use]
    pub fn admit(&self, now: Time, mark: Watermark, level: Consistency) -> Option<DirectRead> {
        let is_valid = (self.confirmed..self.confirmed + Self::LIFETIME).contains(&now);
        let is_for_this_copy = match level {
            Consistency::AsConfigured | Consistency::Local => true,
            Consistency::Since(token) => {
                (token.database, token.log) == (self.shard.database, self.shard.log)
            }
            _ => false,
        };
        let at_least = level.at_least().map_or(self.at_least, |at| at.index.max(self.at_least));
        (is_valid && is_for_this_copy && self.confirmed > mark.fence).then_some(DirectRead {
            shard: self.shard,
            epoch: self.epoch,
            at_least,
        })
    }
}

/// A bound on what the applications of one machine have seen of a database. Each field is one word,
/// so that processes share it without a lock: they write `fence` first, and read it last.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Watermark {
    /// The newest position: the low half of its index, under a hash of the rest and of its shard.
    /// Only positions with the same hash are compared, so it does not matter how a drop, a merge or a
    /// recovery has changed the history.
    pub newest: u64,
    /// Whatever `newest` does not cover was seen before this time, so a later permit covers it.
    pub fence: Time,
}

impl Watermark {
    /// The watermark after an observation. `now` must have been read after `self`.
    #[must_use]
    pub fn after(self, seen: Observation, now: Time) -> Self {
        let fence = self.fence.max(now);
        match seen {
            Observation::At(shard, at) => match pack(shard, at) {
                seen if self.is_comparable(seen) => Self { newest: self.newest.max(seen), ..self },
                newest => Self { newest, fence },
            },
            Observation::Unknown => Self { fence, ..self },
        }
    }

    /// Whether a local read may return the state at this position.
    #[must_use]
    pub fn allows(self, shard: ShardId, at: Position) -> bool {
        let read = pack(shard, at);
        self.is_comparable(read) && read >= self.newest
    }

    fn is_comparable(self, position: u64) -> bool {
        position >> 32 == self.newest >> 32
    }
}

/// The value of [`Watermark::newest`] for a position. Each local read computes two, so the hash must be cheap.
fn pack(shard: ShardId, at: Position) -> u64 {
    let ShardId { cluster, database, log } = shard;
    let words = [cluster.0, database.0, log.0.into(), at.term.0.into(), (at.index.0 >> 32).into()];
    let hash = crc32c::crc32c(words.map(u128::to_le_bytes).as_flattened());
    u64::from(hash) << 32 | at.index.0 & u64::from(u32::MAX)
}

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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{ClusterId, DatabaseId, Term};

    #[test]
    fn late_response_of_a_dropped_database_does_not_hide_a_write_to_its_successor() {
        let [old, new] = [1, 2].map(|id| ShardId {
            cluster: ClusterId(1),
            database: DatabaseId(1),
            log: LogId(id),
        });
        let at = |index| Position { index: Index(index), term: Term(1) };
        let mark = Watermark::default().after(Observation::At(new, at(9)), Time(1));
        assert!(mark.allows(new, at(9)) && !mark.allows(new, at(8)) && !mark.allows(old, at(99)));

        let mark = mark.after(Observation::At(old, at(99)), Time(5));
        let mark = mark.after(Observation::At(new, at(8)), Time(6));
        let admits = |confirmed| {
            let (generation, at_least) = (crate::ids::Generation::ZERO, Index(8));
            let permit = LocalPermit { shard: new, generation, epoch: 1, at_least, confirmed };
            permit.admit(Time(9), mark, Consistency::AsConfigured).is_some()
        };
        assert!(!admits(Time(4)) && admits(Time(7)));
    }
}
