//! Raft safety invariants for elections and commits, checked against the durable state on the
//! disks.

use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_core::raft::Membership;
use quorate_core::{Index, NodeId, Term};

use super::quorum::{Sway, decides};
use super::{Checks, Ledger};
use crate::disk::{Directory, Disks, Shadow};
use crate::outcome::{Verdict, Violation};

/// A node's view of its Raft log when it wins an election or commits. The in-memory log may be
/// ahead of the writes submitted to the disk.
#[derive(Clone, Copy)]
pub struct Mind<'a> {
    /// The log including all submitted writes.
    pub log: &'a Shadow,
    /// Looks up the term of an entry in the in-memory log.
    pub term_at: &'a dyn Fn(Index) -> Option<Term>,
    /// The in-memory membership.
    pub membership: Option<&'a Membership>,
}

impl<'a> Mind<'a> {
    fn term(&self, index: Index) -> Option<Term> {
        (self.term_at)(index).or_else(|| self.log.term_at(index))
    }

    fn covers(&self, index: Index, term: Term) -> bool {
        match (self.term_at)(index) {
            Some(at) => at == term,
            None => self.log.covers(index, term),
        }
    }

    /// The memberships under which the node may have decided: the one before the current event and
    /// those that took effect during it.
    fn memberships(&self) -> impl Iterator<Item = &'a Membership> {
        let log = self.log;
        let written = [log.previous_membership(), log.membership()].into_iter().flatten();
        written.map(AsRef::as_ref).chain(self.membership)
    }
}

impl Checks {
    /// Checks that the node on `directory` may become leader in `term`.
    ///
    /// # Errors
    /// - `two-leaders`: the term already has another leader.
    /// - `leader-without-quorum`: the durable votes do not form a quorum.
    /// - `leader-incomplete`: its log lacks a committed entry.
    pub fn leads(
        &mut self,
        disks: &Disks,
        directory: &Directory,
        mind: Mind<'_>,
        term: Term,
    ) -> Result<Sway, Violation> {
        let node = directory.node;
        let Some(cluster) = mind.log.cluster else {
            let detail = format!("{node:?} is leader in term {term} but belongs to no cluster");
            return Err(Violation::new("leader-without-cluster", detail));
        };
        let log = mind.log.log;
        let ledger = self.ledger_of(cluster, log);
        let known = *ledger.leaders.entry(term).or_insert(node);
        if known != node {
            let detail = format!(
                "{known:?} and {node:?} are both leader in term {term} of {log:?} of {cluster:?}"
            );
            return Err(Violation::new("two-leaders", detail));
        }
        complete(ledger, node, mind, term)?;
        let voted = |id: NodeId| disks.voted(id, log, term, node);
        let governed = governing(mind, &voted);
        let Some((_, sway)) = governed else {
            let detail = format!(
                "{node:?} is leader of {log:?} in term {term}, but its durable votes {:?} are not \
                 a quorum of {:?}",
                who(mind, &voted),
                mind.membership
            );
            return Err(Violation::new("leader-without-quorum", detail));
        };
        Ok(sway)
    }

    /// Checks that the node on `directory` may advance its commit index to `to`. `led` is the term
    /// in which it is leader, or `None` for a follower.
    ///
    /// # Errors
    /// - `commit-by-old-term`: a leader commits an entry of an earlier term by counting replicas.
    /// - `commit-without-quorum`: the entry is not durable on a quorum.
    /// - `commit-ahead-of-leader`: a follower's commit index is beyond that of every leader.
    /// - `commit-diverged`: the node's entry at that index is not the committed one.
    pub fn commits(
        &mut self,
        disks: &Disks,
        directory: &Directory,
        mind: Mind<'_>,
        to: Index,
        led: Option<Term>,
    ) -> Result<Option<Sway>, Violation> {
        let node = directory.node;
        let Some(cluster) = mind.log.cluster else {
            let detail = format!("{node:?} commits index {to} but belongs to no cluster");
            return Err(Violation::new("commit-without-cluster", detail));
        };
        let now = self.now;
        let of = (cluster, mind.log.log);
        let ledger = self.ledger_of(of.0, of.1);
        let began = ledger.content.began(Index(u64::MAX));
        let mut decided = None;
        if to > ledger.commit() {
            let Some(term) = led.or_else(|| founds(ledger, node, mind, to)) else {
                let detail = format!(
                    "follower {node:?} has commit index {to}, but leaders have only committed up \
                     to {}",
                    ledger.commit()
                );
                return Err(Violation::new("commit-ahead-of-leader", detail));
            };
            decided = Some(decide(ledger, disks, node, mind, (to, term), now)?);
        }
        diverged(ledger, node, mind, to)?;
        if ledger.content.began(Index(u64::MAX)) > began {
            self.restored(of)?;
        }
        Ok(decided)
    }
}

/// The term of the entries with which `node` bootstraps its cluster, if it is doing so. As the only
/// voter, it commits them with its own disk alone.
fn founds(ledger: &Ledger, node: NodeId, mind: Mind<'_>, to: Index) -> Option<Term> {
    let alone = mind.log.membership_at(to).is_some_and(|m| m.voters().into_iter().eq([node]));
    if ledger.commit() == Index::ZERO && alone { mind.term(to) } else { None }
}

/// Checks that the entry a leader commits is from its own term and durable on a quorum, then
/// extends the ledger up to it.
fn decide(
    ledger: &mut Ledger,
    disks: &Disks,
    node: NodeId,
    mind: Mind<'_>,
    (to, term): (Index, Term),
    now: u64,
) -> Result<Sway, Violation> {
    let at = mind.term(to);
    if at != Some(term) {
        let detail =
            format!("{node:?}, leader in term {term}, commits index {to}, whose term is {at:?}");
        return Err(Violation::new("commit-by-old-term", detail));
    }
    let holds = |id: NodeId| disks.holds(id, mind.log.log, to, term);
    let Some((membership, sway)) = governing(mind, &holds) else {
        let detail = format!(
            "{node:?} commits index {to} of term {term}, which is durable only on {:?}, not a \
             quorum of {:?}",
            who(mind, &holds),
            mind.membership
        );
        return Err(Violation::new("commit-without-quorum", detail));
    };
    ledger.held_by(to, membership.voters().into_iter().filter(|id| holds(*id)).collect());
    ledger.governing = Some(membership);
    while ledger.commit() < to {
        let next = ledger.commit().next();
        let Some(at) = mind.term(next) else {
            let detail = format!("{node:?} commits index {to} but does not have entry {next}");
            return Err(Violation::new("commit-of-unknown-entry", detail));
        };
        ledger.extend(at, term, now)?;
    }
    Ok(sway)
}

/// Finds a membership in which the nodes that satisfy `agrees` form a quorum.
fn governing(mind: Mind<'_>, agrees: &dyn Fn(NodeId) -> bool) -> Option<(Arc<Membership>, Sway)> {
    mind.memberships().find_map(|membership| {
        let sway = decides(membership, agrees);
        (sway != Sway::No).then(|| (Arc::new(membership.clone()), sway))
    })
}

fn who(mind: Mind<'_>, agrees: &dyn Fn(NodeId) -> bool) -> Vec<NodeId> {
    let voters: BTreeSet<NodeId> = mind.memberships().flat_map(|m| m.voters()).collect();
    voters.into_iter().filter(|id| agrees(*id)).collect()
}

/// Leader Completeness: the leader's log contains every entry committed in an earlier term.
///
/// By Log Matching it is enough to check the last such entry. Entries committed in later terms are
/// exempt, because a node may learn of its election only after a newer leader has committed them.
fn complete(ledger: &Ledger, node: NodeId, mind: Mind<'_>, led: Term) -> Verdict {
    let Some((commit, term)) = ledger.committed_before(led) else { return Ok(()) };
    if mind.covers(commit, term) {
        return Ok(());
    }
    let log = mind.log;
    let detail = format!(
        "{node:?} is a leader in {:?}, but its log (last index {}, term {}) lacks committed entry \
         {commit} of term {term}",
        ledger.cluster,
        log.last_index(),
        log.last_term()
    );
    Err(Violation::new("leader-incomplete", detail))
}

fn diverged(ledger: &Ledger, node: NodeId, mind: Mind<'_>, to: Index) -> Verdict {
    let Some(term) = ledger.committed_term(to) else { return Ok(()) };
    if mind.covers(to, term) {
        return Ok(());
    }
    let detail = format!(
        "{node:?} commits its entry {to} of term {:?}, but the committed entry has term {term}",
        mind.term(to)
    );
    Err(Violation::new("commit-diverged", detail))
}
