//! Checks that a fetched copy is no more evidence than its donor.
//!
//! A wrong count does harm only if the donor has a damaged value, which is rare. These checks apply
//! to every transfer and comparison.

use std::collections::{BTreeMap, BTreeSet};

use quorate_node::shard::{CopyHash, HashUnavailable, Verdict};
use quorate_node::{Event, LogId, NodeId};

use super::World;
use crate::outcome::{CheckResult, ensure};

/// The descent of each server's copy of each shard.
#[derive(Debug, Default)]
pub(super) struct Votes(BTreeMap<(NodeId, LogId), Descent>);

#[derive(Debug, Default)]
struct Descent {
    /// Every server whose vote the copy has ever shared.
    origins: BTreeSet<NodeId>,
    /// The server whose vote it had when it was last hashed, unless a transfer has begun since.
    voted_as: Option<NodeId>,
}

impl World {
    /// The server whose vote the copy on `host` shares.
    fn origin(&self, host: usize, log: LogId) -> Option<NodeId> {
        self.node(host)?.shard(log)?.trust_report(self.hosts[host].clock.local(self.now)).donor
    }

    /// Notes that the copy on `host` is being hashed for a comparison.
    pub(super) fn record_ballot(&mut self, host: usize, log: LogId) {
        let Some(node) = self.node(host).map(quorate_node::Node::id) else { return };
        let origin = self.origin(host, log).unwrap_or(node);
        let descent = self.votes.0.entry((node, log)).or_default();
        descent.origins.insert(origin);
        descent.voted_as = Some(origin);
    }

    /// Follows transfers and comparisons. Reports `vote-without-comparison` if a fetched copy gets a
    /// vote of its own, although the one that it replaces was not hashed during the transfer.
    pub(super) fn check_votes(&mut self, host: usize, event: &Event) -> CheckResult {
        let (Event::TransferStarted { database, shard, .. }
        | Event::TransferCompleted { database, shard, .. }
        | Event::CopiesCompared { database, shard, .. }) = event
        else {
            return Ok(());
        };
        let found = self.shard_at(host, database, shard).zip(self.node(host));
        let Some(((_, log), node)) = found else { return Ok(()) };
        let (node, origin) = (node.id(), self.origin(host, log));
        let descent = self.votes.0.entry((node, log)).or_default();
        match event {
            Event::CopiesCompared { copies, .. } => self.votes.check_tally(log, copies),
            Event::TransferStarted { .. } => {
                descent.voted_as = None;
                Ok(())
            }
            _ => {
                descent.origins.extend(origin);
                ensure(origin.or(descent.voted_as).is_some(), "vote-without-comparison", || {
                    format!("host {host} gives its fetched copy of {log:?} a vote of its own")
                })
            }
        }
    }
}

impl Votes {
    /// Reports `copy-confirmed-by-its-donor` if copies of one origin confirm each other, although an
    /// independent copy has not agreed with them.
    fn check_tally(&self, log: LogId, copies: &[CopyHash]) -> CheckResult {
        let descent = |copy: &CopyHash| self.0.get(&(copy.node, log));
        let (confirmed, others): (Vec<_>, Vec<_>) = copies
            .iter()
            .partition(|it| matches!(it.verdict, Verdict::Majority | Verdict::Confirmed));
        let origins = BTreeSet::from_iter(confirmed.into_iter().map(|it| descent(it)?.voted_as));
        let [Some(origin)] = Vec::from_iter(origins)[..] else { return Ok(()) };
        // The leader may know only an earlier origin of a copy that does not answer.
        let is_independent = |copy: &CopyHash| {
            !matches!(copy.hashed, Err(HashUnavailable::NoContent(_) | HashUnavailable::Damaged(_)))
                && copy.node != origin
                && descent(copy).is_none_or(|it| !it.origins.contains(&origin))
        };
        ensure(!others.into_iter().any(is_independent), "copy-confirmed-by-its-donor", || {
            format!("only copies of {log:?} that descend from {origin:?} agree: {copies:?}")
        })
    }
}
