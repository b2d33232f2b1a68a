//! Raft safety invariants for elections and commits, checked against the durable state on the
//! disks.

use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_node::raft::Membership;
use quorate_node::{Index, NodeId, Term};

use super::quorum::{QuorumResult, evaluate_quorum};
use super::{Checks, Ledger};
use crate::disk::{Directory, Disks, ShadowLog};
use crate::outcome::{CheckResult, Violation, ensure};

/// A node's view of its Raft log when it wins an election or commits. The in-memory log may be
/// ahead of the writes submitted to the disk.
#[derive(Clone, Copy)]
pub struct RaftView<'a> {
    /// The log including all submitted writes.
    pub log: &'a ShadowLog,
    /// Looks up the term of an entry in the in-memory log.
    pub term_at: &'a dyn Fn(Index) -> Option<Term>,
    /// The membership according to the in-memory log.
    pub membership: Option<&'a Membership>,
}

impl<'a> RaftView<'a> {
    fn term(&self, index: Index) -> Option<Term> {
        (self.term_at)(index).or_else(|| self.log.term_at(index))
    }

    fn covers(&self, index: Index, term: Term) -> bool {
        match (self.term_at)(index) {
            Some(actual) => actual == term,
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
    /// Checks that the node on `directory` may become leader in `term`. Reports:
    /// - `two-leaders`: the term already has another leader.
    /// - `leader-without-quorum`: the durable votes do not form a quorum.
    /// - `leader-incomplete`: its log lacks a committed entry.
    pub fn check_election(
        &mut self,
        disks: &Disks,
        directory: &Directory,
        view: RaftView<'_>,
        term: Term,
    ) -> Result<QuorumResult, Violation> {
        let node = directory.node;
        let Some(cluster) = view.log.cluster else {
            let detail = format!("{node:?} is leader in term {term} but belongs to no cluster");
            return Err(Violation::new("leader-without-cluster", detail));
        };
        let log = view.log.log;
        let ledger = self.ledger_mut(cluster, log);
        let known = *ledger.leaders.entry(term).or_insert(node);
        ensure(known == node, "two-leaders", || {
            format!(
                "{known:?} and {node:?} are both leader in term {term} of {log:?} of {cluster:?}"
            )
        })?;
        check_leader_completeness(ledger, node, view, term)?;
        let voted = |id: NodeId| disks.voted(id, log, term, node);
        let deciding = deciding_membership(view, &voted);
        let Some((_, quorum)) = deciding else {
            let detail = format!(
                "{node:?} is leader of {log:?} in term {term}, but its durable votes {:?} are not \
                 a quorum of {:?}",
                agreeing_voters(view, &voted),
                view.membership
            );
            return Err(Violation::new("leader-without-quorum", detail));
        };
        Ok(quorum)
    }

    /// Checks that the node on `directory` may advance its commit index to `to`. `leader_term` is
    /// the term in which it is leader, or `None` for a follower. Reports:
    /// - `commit-by-old-term`: a leader commits an entry of an earlier term by counting replicas.
    /// - `commit-without-quorum`: the entry is not durable on a quorum.
    /// - `commit-ahead-of-leader`: a follower's commit index is beyond that of every leader.
    /// - `commit-diverged`: the node's entry at that index is not the committed one.
    pub fn check_commit(
        &mut self,
        disks: &Disks,
        directory: &Directory,
        view: RaftView<'_>,
        to: Index,
        leader_term: Option<Term>,
    ) -> Result<Option<QuorumResult>, Violation> {
        let node = directory.node;
        let Some(cluster) = view.log.cluster else {
            let detail = format!("{node:?} commits index {to} but belongs to no cluster");
            return Err(Violation::new("commit-without-cluster", detail));
        };
        let now = self.now;
        let shard = (cluster, view.log.log);
        let ledger = self.ledger_mut(shard.0, shard.1);
        let last_restore = ledger.content.last_restore_at(Index(u64::MAX));
        let mut quorum = None;
        if to > ledger.commit() {
            let Some(term) = leader_term.or_else(|| bootstrap_term(ledger, node, view, to)) else {
                let detail = format!(
                    "follower {node:?} has commit index {to}, but leaders have only committed up \
                     to {}",
                    ledger.commit()
                );
                return Err(Violation::new("commit-ahead-of-leader", detail));
            };
            quorum = Some(check_leader_commit(ledger, disks, node, view, (to, term), now)?);
        }
        check_not_diverged(ledger, node, view, to)?;
        if ledger.content.last_restore_at(Index(u64::MAX)) > last_restore {
            self.check_restore_not_rejected(shard)?;
        }
        Ok(quorum)
    }
}

/// The term of the entries with which `node` bootstraps its cluster, if it is doing so. As the only
/// voter, it commits them with its own disk alone.
fn bootstrap_term(ledger: &Ledger, node: NodeId, view: RaftView<'_>, to: Index) -> Option<Term> {
    let alone = view.log.membership_at(to).is_some_and(|m| m.voters().into_iter().eq([node]));
    if ledger.commit() == Index::ZERO && alone { view.term(to) } else { None }
}

/// Checks that the entry a leader commits is from its own term and durable on a quorum, then
/// extends the ledger up to it.
fn check_leader_commit(
    ledger: &mut Ledger,
    disks: &Disks,
    node: NodeId,
    view: RaftView<'_>,
    (to, term): (Index, Term),
    now: u64,
) -> Result<QuorumResult, Violation> {
    let entry_term = view.term(to);
    ensure(entry_term == Some(term), "commit-by-old-term", || {
        format!("{node:?}, leader in term {term}, commits index {to}, whose term is {entry_term:?}")
    })?;
    let holds = |id: NodeId| disks.holds(id, view.log.log, to, term);
    let Some((membership, quorum)) = deciding_membership(view, &holds) else {
        let detail = format!(
            "{node:?} commits index {to} of term {term}, which is durable only on {:?}, not a \
             quorum of {:?}",
            agreeing_voters(view, &holds),
            view.membership
        );
        return Err(Violation::new("commit-without-quorum", detail));
    };
    ledger.record_holders(to, membership.voters().into_iter().filter(|id| holds(*id)).collect());
    ledger.commit_membership = Some(membership);
    while ledger.commit() < to {
        let next = ledger.commit().next();
        let Some(entry_term) = view.term(next) else {
            let detail = format!("{node:?} commits index {to} but does not have entry {next}");
            return Err(Violation::new("commit-of-unknown-entry", detail));
        };
        ledger.commit_next(entry_term, term, now)?;
    }
    Ok(quorum)
}

/// Finds a membership in which the nodes that satisfy `agrees` form a quorum.
fn deciding_membership(
    view: RaftView<'_>,
    agrees: &dyn Fn(NodeId) -> bool,
) -> Option<(Arc<Membership>, QuorumResult)> {
    view.memberships().find_map(|membership| {
        let quorum = evaluate_quorum(membership, agrees);
        (quorum != QuorumResult::NoQuorum).then(|| (Arc::new(membership.clone()), quorum))
    })
}

fn agreeing_voters(view: RaftView<'_>, agrees: &dyn Fn(NodeId) -> bool) -> Vec<NodeId> {
    let voters: BTreeSet<NodeId> = view.memberships().flat_map(|m| m.voters()).collect();
    voters.into_iter().filter(|id| agrees(*id)).collect()
}

/// Leader Completeness: the leader's log contains every entry committed in an earlier term.
///
/// By Log Matching it is enough to check the last such entry. Entries committed in later terms are
/// exempt, because a node may learn of its election only after a newer leader has committed them.
fn check_leader_completeness(
    ledger: &Ledger,
    node: NodeId,
    view: RaftView<'_>,
    leader_term: Term,
) -> CheckResult {
    let Some((commit, term)) = ledger.committed_before(leader_term) else { return Ok(()) };
    if view.covers(commit, term) {
        return Ok(());
    }
    let log = view.log;
    let detail = format!(
        "{node:?} is a leader in {:?}, but its log (last index {}, term {}) lacks committed entry \
         {commit} of term {term}",
        ledger.cluster,
        log.last_index(),
        log.last_term()
    );
    Err(Violation::new("leader-incomplete", detail))
}

fn check_not_diverged(ledger: &Ledger, node: NodeId, view: RaftView<'_>, to: Index) -> CheckResult {
    let Some(term) = ledger.committed_term(to) else { return Ok(()) };
    ensure(view.covers(to, term), "commit-diverged", || {
        format!(
            "{node:?} commits its entry {to} of term {:?}, but the committed entry has term {term}",
            view.term(to)
        )
    })
}
