//! Invariants of storage operations: durable state never regresses, and logs never disagree about
//! an entry.

use quorate_node::raft::{Entry, Membership, Payload};
use quorate_node::{ClusterId, HardState, Index, LogId, StorageOp, Term};

use super::Checks;
use super::quorum::find_disjoint_quorums;
use crate::disk::{Directory, ShadowLog};
use crate::outcome::{CheckResult, Violation, ensure};

impl Checks {
    /// Checks a storage operation that a node submits. `directory` is the state before the
    /// operation, `commit` is the node's commit index, and `cluster` is its cluster after the whole
    /// batch.
    /// Reports `term-regressed`, `vote-changed`, `commit-regressed`, `committed-entry-truncated`,
    /// `cluster-changed`, `incarnation-forgotten`, `log-gap`, `log-without-cluster`,
    /// `log-matching`, `quorums-disjoint`, `membership-version-regressed`, `snapshot-regressed`,
    /// `log-dropped`, `leftover-log-adopted` or `identity-changed`.
    pub fn check_storage_op(
        &mut self,
        directory: &Directory,
        commit: Index,
        cluster: Option<ClusterId>,
        op: &StorageOp,
    ) -> CheckResult {
        let log = &directory.written_log;
        match op {
            StorageOp::Identity(identity) => {
                ensure(identity.node == directory.node, "identity-changed", || {
                    format!("{:?} changes its node id to {:?}", directory.node, identity.node)
                })?;
                if log.cluster.is_some() && identity.cluster != log.cluster {
                    let detail = format!(
                        "{:?} moves from cluster {:?} to {:?} without a new node id",
                        directory.node, log.cluster, identity.cluster
                    );
                    return Err(Violation::new("cluster-changed", detail));
                }
                if log.cluster.is_none() && identity.cluster.is_some() && log.has_leftover() {
                    let detail = format!(
                        "{:?} reuses the log of an interrupted bootstrap ({:?}, last index {}) \
                         for cluster {:?}",
                        directory.node,
                        log.hard,
                        log.last_index(),
                        identity.cluster
                    );
                    return Err(Violation::new("leftover-log-adopted", detail));
                }
                let stored = &directory.durable.identity.incarnations;
                let forgotten =
                    stored.iter().find(|incarnation| !identity.knows_incarnation(**incarnation));
                if let Some(incarnation) = forgotten {
                    let detail =
                        format!("{:?} forgets its incarnation {incarnation:?}", directory.node);
                    return Err(Violation::new("incarnation-forgotten", detail));
                }
                Ok(())
            }
            StorageOp::HardState { log: log_id, state } => {
                let Some(shadow) = directory.written(*log_id) else { return Ok(()) };
                // Without a cluster, any stored state is left over from an interrupted bootstrap
                // and may be overwritten.
                log.cluster.map_or(Ok(()), |_| check_hard_state(directory, shadow, state))
            }
            StorageOp::Append { log: log_id, entries } => {
                let empty = ShadowLog::empty(*log_id, log.cluster);
                let shadow = directory.written(*log_id).unwrap_or(&empty);
                if *log_id != LogId::CONFIGURATION {
                    self.check_not_reinitialized(directory, shadow)?;
                }
                self.check_append(directory, shadow, commit, cluster, entries)
            }
            StorageOp::Repair { log: log_id, entry } => {
                let term_at = |index| directory.written(*log_id)?.term_at(index);
                let previous = term_at(entry.index.previous());
                match cluster.zip(previous) {
                    Some((cluster, previous)) if term_at(entry.index) == Some(entry.term) => {
                        self.ledger_mut(cluster, *log_id).record_entry(previous, entry).map(drop)
                    }
                    _ => {
                        let detail = format!("{:?} does not hold {entry:?}", directory.node);
                        Err(Violation::new("repaired-with-another-entry", detail))
                    }
                }
            }
            StorageOp::Truncate { log: log_id, from } => {
                let Some(shadow) = directory.written(*log_id) else { return Ok(()) };
                check_truncation(directory, shadow, *from, commit.max(shadow.hard.commit))
            }
            StorageOp::Snapshot { log: log_id, snapshot, .. } => {
                let Some(shadow) = directory.written(*log_id) else { return Ok(()) };
                check_snapshot_advances(directory, shadow, snapshot.index)
            }
            // The configuration log must never be dropped. `check_log_drop` checks shard logs.
            StorageOp::DropLog { log: LogId::CONFIGURATION } if log.cluster.is_some() => {
                let detail = format!(
                    "{:?} deletes its configuration log of {:?}",
                    directory.node, log.cluster
                );
                Err(Violation::new("log-dropped", detail))
            }
            _ => Ok(()),
        }
    }

    fn check_append(
        &mut self,
        directory: &Directory,
        log: &ShadowLog,
        commit: Index,
        cluster: Option<ClusterId>,
        entries: &[Entry],
    ) -> CheckResult {
        let Some(cluster) = cluster else {
            let detail = format!("{:?} appends entries but belongs to no cluster", directory.node);
            return Err(Violation::new("log-without-cluster", detail));
        };
        let bootstraps = log.cluster.is_none();
        let ledger = self.ledger_mut(cluster, log.log);
        let Some(first) = entries.first() else { return Ok(()) };
        let Some(mut previous) = log.term_at(first.index.previous()) else {
            let detail = format!(
                "{:?} appends at index {}, but its log ends at {}",
                directory.node,
                first.index,
                log.last_index()
            );
            return Err(Violation::new("log-gap", detail));
        };
        let committed = if bootstraps { Index::ZERO } else { commit.max(log.hard.commit) };
        check_entry_sequence(directory, log, committed, entries)?;
        let mut membership = log.membership_at(first.index.previous()).cloned();
        for entry in entries {
            let is_new = ledger.record_entry(previous, entry)?;
            previous = entry.term;
            if let Payload::Membership(next) = &entry.payload {
                // An unsafe recovery makes the survivor the only voter, regardless of the previous
                // membership.
                if let Some(before) = &membership
                    && is_new
                    && entry.index > ledger.base()
                {
                    check_quorums_intersect(directory, entry.index, before, next)?;
                }
                membership = Some(std::sync::Arc::new(next.clone()));
            }
        }
        Ok(())
    }

    /// Checks that a snapshot covers only committed entries. Call it after all outputs of an input
    /// are processed, because a leader may commit and compact in one step.
    /// Reports `snapshot-of-uncommitted` otherwise.
    pub fn check_snapshot(
        &mut self,
        directory: &Directory,
        log: LogId,
        index: Index,
        term: Term,
    ) -> CheckResult {
        let Some(cluster) = directory.written_log.cluster else { return Ok(()) };
        let ledger = self.ledger_mut(cluster, log);
        // Entries before the base of a recovered log are unknown.
        let before_base = log != LogId::CONFIGURATION && index < ledger.base();
        let committed = ledger.committed_term(index);
        ensure(before_base || committed == Some(term), "snapshot-of-uncommitted", || {
            format!(
                "{:?} writes a snapshot of {log:?} at index {index} of term {term}, but the \
                 committed term at that index is {committed:?}",
                directory.node
            )
        })
    }
}

fn check_snapshot_advances(directory: &Directory, log: &ShadowLog, index: Index) -> CheckResult {
    let base = log.base;
    ensure(index >= base, "snapshot-regressed", || {
        format!(
            "{:?} replaces its snapshot at index {base} with an older one at {index}",
            directory.node
        )
    })
}

fn check_hard_state(directory: &Directory, log: &ShadowLog, after: &HardState) -> CheckResult {
    let (node, before) = (directory.node, &log.hard);
    ensure(after.term >= before.term, "term-regressed", || {
        format!("{node:?} writes term {} after term {}", after.term, before.term)
    })?;
    let vote = directory.votes.get(&(log.log, after.term)).copied();
    let vote = if after.term == before.term { vote.or(before.vote) } else { vote };
    if vote.is_some() && after.vote != vote {
        let detail = format!(
            "{node:?} voted for {vote:?} in term {} and overwrites the vote with {:?}",
            after.term, after.vote
        );
        return Err(Violation::new("vote-changed", detail));
    }
    ensure(after.commit >= before.commit, "commit-regressed", || {
        format!("{node:?} writes commit index {} after {}", after.commit, before.commit)
    })
}

fn check_truncation(
    directory: &Directory,
    log: &ShadowLog,
    from: Index,
    commit: Index,
) -> CheckResult {
    if from > commit {
        return Ok(());
    }
    let (node, log) = (directory.node, log.log);
    let detail =
        format!("{node:?} truncates {log:?} from index {from}, but the commit index is {commit}");
    Err(Violation::new("committed-entry-truncated", detail))
}

/// Checks that appended entries are consecutive, have non-decreasing terms, and overwrite no
/// committed entry.
fn check_entry_sequence(
    directory: &Directory,
    log: &ShadowLog,
    commit: Index,
    entries: &[Entry],
) -> CheckResult {
    let mut expected = entries.first().map_or(Index::ZERO, |e| e.index);
    let mut term = Term::ZERO;
    for entry in entries {
        if entry.index != expected || entry.term < term {
            let detail = format!(
                "{:?} appends entry {} of term {}, expected entry {expected} of term {term} or \
                 later",
                directory.node, entry.index, entry.term
            );
            return Err(Violation::new("log-gap", detail));
        }
        if entry.index <= commit && log.term_at(entry.index).is_some_and(|t| t != entry.term) {
            return check_truncation(directory, log, entry.index, commit);
        }
        expected = entry.index.next();
        term = entry.term;
    }
    let last = expected.previous();
    if last < commit && last < log.last_index() {
        return check_truncation(directory, log, expected, commit);
    }
    Ok(())
}

/// Checks that every quorum of a membership intersects every quorum of its successor.
fn check_quorums_intersect(
    directory: &Directory,
    index: Index,
    before: &Membership,
    after: &Membership,
) -> CheckResult {
    let node = directory.node;
    ensure(after.version >= before.version, "membership-version-regressed", || {
        format!(
            "{node:?} writes a membership of version {} at index {index} after one of version {}",
            after.version, before.version
        )
    })?;
    let same = before.incoming == after.incoming && before.outgoing == after.outgoing;
    if let Some((one, other)) = (!same).then(|| find_disjoint_quorums(before, after)).flatten() {
        let detail = format!(
            "{node:?} writes a membership at index {index} whose quorum {other:?} is disjoint \
             from the previous quorum {one:?}: {before:?} -> {after:?}"
        );
        return Err(Violation::new("quorums-disjoint", detail));
    }
    Ok(())
}
