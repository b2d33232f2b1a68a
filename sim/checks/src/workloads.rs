//! Invariants of client requests and replies: no acknowledged write is lost, no rejected write is
//! applied, and every read sees a consistent state that is as fresh as its consistency level
//! requires.
//!
//! Linearizability is checked with a witness. Each reply contains the log position at which it took
//! effect. The reply must match the content at that position, and the position must not precede any
//! write acknowledged before the request was sent.

use std::collections::{BTreeMap, BTreeSet};

use quorate_node::engine::memory::MemoryEngine;
use quorate_node::shard::{CopyHash, StageId};
use quorate_node::sql::{
    Consistency, IdempotencyKey, Position, Reply, RequestError, Rows, SessionId, SqlErrorKind,
    Value,
};
use quorate_node::{ClusterId, Index, LogId};

use super::ShardKey;
use super::{Checks, Ledger, OperationIntent, RequestKey, sum_integers};
use crate::outcome::{CheckResult, Violation, ensure};
pub use crate::plan::tables::*;

/// An operation of a client workload.
#[derive(Clone, PartialEq, Debug)]
pub enum Operation {
    /// Creates a table with its initial rows.
    CreateTable(&'static str),
    /// Inserts a unique key.
    Append(i64),
    /// Transfers money between two accounts.
    Transfer,
    /// Inserts a row with a generated key.
    Generate,
    /// Reads a key whose insertion has just been acknowledged.
    ReadKey(i64),
    /// Reads the balances of all accounts.
    ReadBank(Consistency),
    /// Sets a register to a unique value.
    Set(i64, i64),
    /// Replaces the value `old` of a register with `new`, which is unique.
    Swap {
        /// The register's key.
        key: i64,
        /// The value that it must have.
        old: i64,
        /// The value that it gets.
        new: i64,
    },
    /// Reads the register with this key.
    Read(i64, Consistency),
    /// Increments the counter with this key.
    Increment(i64),
    /// Runs SQL that only the run's tier supports, on tables of its own.
    TierSql,
    /// Opens a session for exactly-once writes.
    OpenSession,
    /// Compares the hashes of all copies at one position.
    Compare,
    /// Restores the shard from the uploaded file with this number.
    Restore(u64),
    /// Begins an interactive transaction or runs statements in one.
    Step,
    /// Commits an interactive transaction.
    Finish {
        /// The key that the transaction inserted, if any.
        key: Option<i64>,
        /// Whether the transaction is far past its time limit, so that the commit must fail.
        late: bool,
    },
    /// One of several attempts to commit an interactive transaction, with the key that it inserted,
    /// if any.
    RepeatedFinish(Option<i64>),
    /// Commits an interactive transaction that has not written.
    FinishRead,
    /// Rolls back an interactive transaction, with the key that it inserted, if any.
    Abandon(Option<i64>),
}

impl Operation {
    /// The counter that the operation increments, if any.
    pub fn counter(&self) -> Option<i64> {
        if let Self::Increment(row) = self { Some(*row) } else { None }
    }

    /// Whether the operation is part of an interactive transaction.
    pub fn is_interactive(&self) -> bool {
        matches!(
            self,
            Self::Step
                | Self::Finish { .. }
                | Self::RepeatedFinish(_)
                | Self::FinishRead
                | Self::Abandon(_)
        )
    }
}

/// A client request, with the context needed to check its reply.
#[derive(Clone, Debug)]
pub struct RequestRecord {
    /// The cluster that received the request.
    pub cluster: ClusterId,
    /// The log of the shard that it names.
    pub log: LogId,
    /// The workload operation that the request carries.
    pub operation: Operation,
    /// The shard's progress when the request was sent.
    pub before: ShardProgress,
}

/// The progress of a shard at one moment.
#[derive(Clone, Copy, Default, Debug)]
pub struct ShardProgress {
    /// The highest index of any acknowledged write.
    pub acknowledged: Index,
    /// The highest index that is committed in the shard's log.
    pub committed: Index,
}

/// The replies that clients of one shard have received.
#[derive(Clone, Debug, Default)]
pub(super) struct ClientHistory {
    /// The highest index of any acknowledged write.
    acknowledged_index: Index,
    /// The number of acknowledged writes.
    writes: u64,
    /// Keys whose insertion was acknowledged, with the index of the entry.
    added: BTreeMap<i64, Index>,
    /// Keys whose insertion definitely failed.
    rejected_keys: BTreeSet<i64>,
    /// Values replaced by a swap, as (index of the last restore, register, value).
    swapped: BTreeSet<(Index, i64, i64)>,
    /// The numbers of the files uploaded for a restore, by content hash.
    files: BTreeMap<[u8; 32], u64>,
    /// Files whose restore definitely failed.
    rejected_files: BTreeSet<u64>,
}

fn bad_reply(invariant: &str, request: &RequestRecord, reply: &Reply) -> Violation {
    Violation::new(invariant, format!("{request:?} received the reply {reply:?}"))
}

impl Checks {
    /// The current progress of a shard.
    pub fn shard_progress(&self, cluster: ClusterId, log: LogId) -> ShardProgress {
        let committed = self.shard(cluster, log).map_or(Index::ZERO, Ledger::commit);
        let clients = self.clients.get(&(cluster, log));
        ShardProgress {
            acknowledged: clients.map_or(Index::ZERO, |c| c.acknowledged_index),
            committed,
        }
    }

    /// The current progress of every shard.
    pub fn all_shard_progress(&self) -> BTreeMap<ShardKey, ShardProgress> {
        self.shards.keys().map(|&key| (key, self.shard_progress(key.0, key.1))).collect()
    }

    /// Checks a default read that was served from index `at`, and began after the write at index
    /// `acknowledged` was acknowledged.
    /// Reports `acknowledged-write-not-read` if an entry between the two has content.
    pub fn check_fresh_read(&self, key: ShardKey, at: Index, acknowledged: Index) -> CheckResult {
        let Some(ledger) = self.shards.get(&key) else { return Ok(()) };
        ensure(
            ledger.content.position_at(acknowledged) <= at,
            "acknowledged-write-not-read",
            || {
                format!(
                    "{key:?}: a default read was served from index {at}, but index {acknowledged} was \
                 acknowledged before it began"
                )
            },
        )
    }

    /// Records the hash that a copy gives to a comparison.
    pub fn record_scrub(&mut self, copy: &MemoryEngine) {
        self.damaged_hashes.extend(super::damage::affects(copy).then(|| copy.hash().hash));
    }

    /// The number of writes whose acknowledgement has been checked.
    pub fn acknowledged_writes(&self) -> u64 {
        self.clients.values().map(|clients| clients.writes).sum()
    }

    /// Checks that the copies in a comparison had the committed content at one position.
    pub fn check_comparison(
        &mut self,
        request: &RequestRecord,
        copies: &[CopyHash],
    ) -> CheckResult {
        let violation =
            |invariant: &str| Violation::new(invariant, format!("{request:?} received {copies:?}"));
        let ledger = self.shards.get_mut(&(request.cluster, request.log));
        let ledger = ledger.ok_or_else(|| violation("replied-before-commit"))?;
        let hashes = copies.iter().filter_map(|copy| Some((copy.node, copy.hashed.as_ref().ok()?)));
        for (node, hash) in hashes.filter(|(_, it)| !self.damaged_hashes.contains(&it.hash)) {
            ledger.content.check_scrub(&format!("the copy of {node:?}"), *hash)?;
        }
        let mut positions = copies.iter().filter_map(|copy| Some(copy.hashed.as_ref().ok()?.at));
        let first = positions.next();
        if positions.any(|at| Some(at) != first) {
            return Err(violation("compared-at-different-positions"));
        }
        Ok(())
    }

    /// Checks the reply that a client received. In a session this is the final reply of the
    /// operation, however often it was retried.
    /// Reports, among others, `replied-before-commit`, `stale-reply`, `acknowledged-lost`,
    /// `operation-applied-twice`, `rejected-but-applied`, `read-value-mismatch`,
    /// `balance-not-conserved` and `own-token-refused`.
    pub fn check_reply(&mut self, request: &RequestRecord, reply: &Reply) -> CheckResult {
        let key = (request.cluster, request.log);
        let clients = self.clients.entry(key).or_default();
        let Some(ledger) = self.shards.get_mut(&key) else {
            return match reply {
                Reply::Failed(_) => Ok(()),
                _ => Err(bad_reply("replied-before-commit", request, reply)),
            };
        };
        match (&request.operation, reply) {
            (Operation::Read(..) | Operation::ReadBank(_), Reply::Done { at, rows }) => {
                check_read(ledger, request, (*at, rows), reply)
            }
            (
                Operation::Read(..) | Operation::ReadBank(_),
                Reply::Failed(RequestError::TokenOfAnotherHistory { at }),
            ) if at.index <= request.before.committed
                // Rejecting is valid if the entry was committed only after the request was sent: a
                // token from another cluster can have the same index and term.
                && ledger.committed_term(at.index) == Some(at.term) =>
            {
                Err(bad_reply("own-token-refused", request, reply))
            }
            (
                Operation::Read(..) | Operation::ReadBank(_) | Operation::ReadKey(_),
                Reply::Failed(_),
            ) => Ok(()),
            (Operation::ReadKey(key), Reply::Done { at, rows }) => {
                let history = &ledger.content.rows;
                let expected = history.row(history.state_at(at.index), APPENDS, *key);
                if rows.first().and_then(|rows| rows.rows.first()?.first()) != expected {
                    return Err(bad_reply("read-value-mismatch", request, reply));
                }
                check_committed(ledger, request, *at, reply)
            }
            (Operation::OpenSession, Reply::Session { session }) => {
                check_successful_write(clients, ledger, request, session.at, reply)?;
                ledger.content.sessions.check_new_session(*session)
            }
            // The only constraint that a step can violate is that of its own unique key.
            (Operation::Step, Reply::Failed(error))
                if error.sql_kind() == Some(SqlErrorKind::Constraint) =>
            {
                Err(bad_reply("step-ran-twice", request, reply))
            }
            (Operation::Step, Reply::Began { .. } | Reply::Stepped { .. } | Reply::Failed(_)) => {
                Ok(())
            }
            (Operation::Abandon(key), Reply::Done { .. } | Reply::Failed(_)) => {
                check_failed_write(clients, ledger, *key, request, reply)
            }
            (Operation::FinishRead, Reply::Done { at, .. }) => {
                check_committed(ledger, request, *at, reply)
            }
            (Operation::Finish { late: true, .. }, Reply::Done { .. }) => {
                Err(bad_reply("committed-after-timeout", request, reply))
            }
            (Operation::Compare | Operation::OpenSession | Operation::Step, Reply::Done { .. })
            | (
                _,
                Reply::Session { .. }
                | Reply::Began { .. }
                | Reply::Stepped { .. }
                | Reply::Page(_),
            ) => Err(bad_reply("wrong-reply-type", request, reply)),
            (_, Reply::Done { at, rows }) => {
                check_successful_write(clients, ledger, request, *at, reply)?;
                let last_restore = ledger.content.last_restore_at(at.index);
                check_write_result(clients, last_restore, request, rows, reply)
            }
            (_, Reply::Failed(RequestError::CommittedBelowQuorum { at })) => {
                check_successful_write(clients, ledger, request, *at, reply)
            }
            (
                Operation::RepeatedFinish(Some(key)),
                Reply::Failed(RequestError::AlreadyDone { at }),
            ) if !ledger.content.retains_key(*key, at.index) => {
                Err(bad_reply("acknowledged-lost", request, reply))
            }
            // This error only says that the request was executed, not whether it succeeded.
            (_, Reply::Failed(RequestError::AlreadyDone { at })) => {
                check_committed(ledger, request, *at, reply)
            }
            (_, Reply::Failed(RequestError::OutcomeUnknown)) => Ok(()),
            (Operation::Append(key), Reply::Failed(error)) => {
                if let RequestError::Sql(sql) = error
                    && sql.kind == SqlErrorKind::Constraint
                {
                    return Err(bad_reply("operation-applied-twice", request, reply));
                }
                check_failed_write(clients, ledger, Some(*key), request, reply)
            }
            // Other errors say nothing about the other attempts.
            (
                Operation::RepeatedFinish(key),
                Reply::Failed(RequestError::TransactionLost { .. }),
            )
            | (Operation::Finish { key, .. }, Reply::Failed(_)) => {
                check_failed_write(clients, ledger, *key, request, reply)
            }
            (Operation::Restore(file), Reply::Failed(_)) => {
                clients.rejected_files.insert(*file);
                if ledger.has_restored(|hash| clients.files.get(&hash) == Some(file)) {
                    return Err(bad_reply("rejected-but-applied", request, reply));
                }
                Ok(())
            }
            (_, Reply::Failed(_)) => Ok(()),
        }
    }

    /// Records a request that a client sends in a session.
    pub fn record_send(&mut self, key: &IdempotencyKey, intent: OperationIntent) {
        let sessions = &mut self.ledger_mut(key.cluster, key.log).content.sessions;
        sessions.record_send((key.session.key(), key.sequence), intent, key.acknowledged);
    }

    /// Whether a request has been sent with `key`.
    pub fn is_sent(&self, key: &IdempotencyKey) -> bool {
        let ledger = self.shards.get(&(key.cluster, key.log));
        ledger.is_some_and(|it| it.content.sessions.is_sent((key.session.key(), key.sequence)))
    }

    /// Records the key of an interactive transaction that the client will never commit.
    pub fn record_uncommitted_key(&mut self, shard_key: ShardKey, key: i64) {
        self.clients.entry(shard_key).or_default().rejected_keys.insert(key);
    }

    /// Checks a final reply to a request in a session. It may answer a retry of an operation that
    /// has already completed.
    /// Reports `retry-reply-mismatch`, `superseded-before-acknowledged` or `replied-before-commit`.
    pub fn check_session_reply(
        &self,
        shard_key: ShardKey,
        request: RequestKey,
        reply: &Reply,
    ) -> CheckResult {
        match self.shards.get(&shard_key) {
            Some(ledger) => ledger.content.sessions.check_final_reply(request, reply),
            None => Err(Violation::new(
                "replied-before-commit",
                format!("request {request:?} received {reply:?} from a shard with no history"),
            )),
        }
    }

    /// Checks a request that was sent only once and was reported as not executed.
    /// Reports `rejected-but-applied` if it was executed.
    pub fn check_not_executed(&self, shard_key: ShardKey, request: RequestKey) -> CheckResult {
        let ledger = self.shards.get(&shard_key);
        match ledger.and_then(|ledger| ledger.content.sessions.executed_at(request)) {
            None => Ok(()),
            Some(at) => {
                let detail = format!(
                    "request {request:?} to {shard_key:?} was reported as not executed, but was \
                     executed at index {}",
                    at.index
                );
                Err(Violation::new("rejected-but-applied", detail))
            }
        }
    }

    /// Checks a session that is reported as expired although its time to live cannot have passed.
    /// Reports `session-lost` if the session still exists.
    pub fn check_session_expired(&self, shard_key: ShardKey, session: SessionId) -> CheckResult {
        let ledger = self.shards.get(&shard_key);
        if !ledger.is_some_and(|ledger| ledger.content.sessions.is_live(session)) {
            return Ok(());
        }
        let detail =
            format!("{session:?} of {shard_key:?} is reported as expired but still exists");
        Err(Violation::new("session-lost", detail))
    }

    /// Copies the client history of a shard since its last restore to the shard that it was
    /// imported as.
    pub(super) fn carry_over_replies(&mut self, from: ShardKey, to: ShardKey) {
        let Some(clients) = self.clients.get(&from).cloned() else { return };
        let source = self.shards.get(&from);
        let last_restore =
            source.map_or(Index::ZERO, |l| l.content.last_restore_at(Index(u64::MAX)));
        let base = self.shards.get(&to).map_or(Index::ZERO, Ledger::base);
        let added = clients.added.into_iter().filter(|(_, at)| *at >= last_restore);
        let swapped = clients.swapped.into_iter().filter(|(restore, ..)| *restore == last_restore);
        // The target may already have received requests and uploads before the import.
        let target = self.clients.entry(to).or_default();
        target.acknowledged_index = Index::ZERO;
        target.added.extend(added.map(|(key, _)| (key, base)));
        target.rejected_keys.extend(clients.rejected_keys);
        target.swapped.extend(swapped.map(|(_, key, old)| (Index::ZERO, key, old)));
    }

    /// Records a file uploaded to a node for a restore.
    pub fn record_upload(&mut self, shard_key: ShardKey, file_number: u64, content: &MemoryEngine) {
        let clients = self.clients.entry(shard_key).or_default();
        clients.files.insert(content.hash().hash, file_number);
    }

    /// Checks a file that a node has staged for a restore.
    /// Reports `staged-file-mismatch` if no such file was uploaded, or another node staged
    /// different content under the same id.
    pub fn check_staged_file(
        &mut self,
        shard_key: ShardKey,
        stage: StageId,
        staged: &MemoryEngine,
    ) -> CheckResult {
        let hash = staged.hash().hash;
        let uploaded = self.clients.get(&shard_key).is_some_and(|c| c.files.contains_key(&hash));
        let ledger = self.ledger_mut(shard_key.0, shard_key.1);
        let known = ledger.stages.entry(stage).or_insert_with(|| staged.clone());
        ensure(uploaded && known.hash().hash == hash, "staged-file-mismatch", || {
            format!(
                "staged file {stage} of {shard_key:?} has unexpected content (matches an upload: \
                 {uploaded})"
            )
        })
    }

    /// Checks a shard after a restore entry was committed.
    /// Reports `rejected-but-applied` if that restore was reported as failed.
    pub(super) fn check_restore_not_rejected(&self, shard_key: ShardKey) -> CheckResult {
        let (Some(clients), Some(ledger)) =
            (self.clients.get(&shard_key), self.shards.get(&shard_key))
        else {
            return Ok(());
        };
        let was_rejected = |hash: [u8; 32]| {
            clients.files.get(&hash).is_some_and(|file| clients.rejected_files.contains(file))
        };
        if ledger.has_restored(was_rejected) {
            let detail = format!(
                "{shard_key:?} was restored from a file whose restore was reported as failed"
            );
            return Err(Violation::new("rejected-but-applied", detail));
        }
        Ok(())
    }

    /// Checks every acknowledged and every rejected insertion against the shards' content.
    /// Reports `acknowledged-lost` or `rejected-but-applied`.
    pub fn check_all_replies(&self) -> CheckResult {
        for (key, clients) in &self.clients {
            let Some(ledger) = self.shards.get(key) else { continue };
            let lost =
                clients.added.iter().find(|(key, at)| !ledger.content.retains_key(**key, **at));
            if let Some((lost, _)) = lost {
                let detail = format!(
                    "{key:?}: the insertion of key {lost} was acknowledged, but the key is missing"
                );
                return Err(Violation::new("acknowledged-lost", detail));
            }
            if let Some(present) =
                clients.rejected_keys.iter().find(|key| ledger.content.ever_had_key(**key))
            {
                let detail = format!(
                    "{key:?}: the insertion of key {present} was reported as failed, but the \
                         key exists"
                );
                return Err(Violation::new("rejected-but-applied", detail));
            }
        }
        Ok(())
    }
}

/// Checks and records a write that was acknowledged at position `at`.
fn check_successful_write(
    clients: &mut ClientHistory,
    ledger: &Ledger,
    request: &RequestRecord,
    at: Position,
    reply: &Reply,
) -> CheckResult {
    check_committed(ledger, request, at, reply)?;
    if at.index < request.before.acknowledged {
        return Err(bad_reply("stale-reply", request, reply));
    }
    clients.acknowledged_index = clients.acknowledged_index.max(at.index);
    clients.writes += u64::from(request.operation != Operation::OpenSession);
    match request.operation {
        Operation::Append(key)
        | Operation::Finish { key: Some(key), .. }
        | Operation::RepeatedFinish(Some(key)) => {
            clients.added.insert(key, at.index);
            if !ledger.content.retains_key(key, at.index) {
                return Err(bad_reply("acknowledged-lost", request, reply));
            }
        }
        Operation::Restore(file) => {
            let stage = ledger.restored_at(at).and_then(|stage| ledger.stages.get(&stage));
            let restored = stage.and_then(|staged| clients.files.get(&staged.hash().hash));
            if restored != Some(&file) {
                return Err(bad_reply("restored-wrong-file", request, reply));
            }
        }
        _ => {}
    }
    Ok(())
}

/// Records that the insertion of `key` definitely failed, and checks that the key is absent.
fn check_failed_write(
    clients: &mut ClientHistory,
    ledger: &Ledger,
    key: Option<i64>,
    request: &RequestRecord,
    reply: &Reply,
) -> CheckResult {
    clients.rejected_keys.extend(key);
    match key.is_some_and(|key| ledger.content.ever_had_key(key)) {
        true => Err(bad_reply("rejected-but-applied", request, reply)),
        false => Ok(()),
    }
}

fn check_committed(
    ledger: &Ledger,
    request: &RequestRecord,
    at: Position,
    reply: &Reply,
) -> CheckResult {
    let is_initial = at == Position::default();
    if is_initial || ledger.base() >= at.index || ledger.committed_term(at.index) == Some(at.term) {
        return Ok(());
    }
    Err(bad_reply("replied-before-commit", request, reply))
}

fn check_write_result(
    clients: &mut ClientHistory,
    last_restore: Index,
    request: &RequestRecord,
    rows: &[Rows],
    reply: &Reply,
) -> CheckResult {
    let affected: u64 = rows.iter().map(|rows| rows.affected).sum();
    let is_valid = match &request.operation {
        Operation::Append(_)
        | Operation::Generate
        | Operation::Set(..)
        | Operation::Increment(_) => affected == 1,
        Operation::Transfer => affected == 2,
        // Values are unique, so two swaps cannot replace the same one unless a restore brought it
        // back.
        Operation::Swap { key, old, .. } => {
            affected == 0 || clients.swapped.insert((last_restore, *key, *old))
        }
        _ => true,
    };
    if is_valid { Ok(()) } else { Err(bad_reply("write-result-mismatch", request, reply)) }
}

/// Checks the freshness and the result of a read.
fn check_read(
    ledger: &Ledger,
    request: &RequestRecord,
    (at, rows): (Position, &Vec<Rows>),
    reply: &Reply,
) -> CheckResult {
    check_committed(ledger, request, at, reply)?;
    let consistency = match &request.operation {
        Operation::Read(_, consistency) | Operation::ReadBank(consistency) => *consistency,
        _ => return Ok(()),
    };
    let min_index = match consistency {
        Consistency::Local | Consistency::AsConfigured | Consistency::After(_) => Index::ZERO,
        Consistency::Since(token) => token.at.index.min(ledger.content.position().index),
        Consistency::AtLeast(position) => position.index.min(ledger.content.position().index),
        Consistency::LinearizableAtLeast(position) => {
            position.index.min(ledger.content.position().index).max(request.before.committed)
        }
        // A read index is never below an index that was committed before the read began.
        Consistency::Linearizable => request.before.committed,
    };
    // A copy's position is its last entry with content, so ignore trailing entries without any.
    if at.index < min_index && ledger.content.position_at(min_index) > at.index {
        return Err(bad_reply("stale-reply", request, reply));
    }
    let first = rows.first().map(|rows| rows.rows.as_slice()).unwrap_or_default();
    match &request.operation {
        Operation::Read(key, _) => {
            let value = first.first().and_then(|row| row.first());
            if value != ledger.content.register_at(*key, at.index) {
                return Err(bad_reply("read-value-mismatch", request, reply));
            }
        }
        _ => {
            let values = first.iter().filter_map(|row| row.get(1));
            let sum = sum_integers(values);
            if !first.is_empty() && ledger.content.sum_at(at.index) != Some(sum) {
                return Err(bad_reply("balance-not-conserved", request, reply));
            }
        }
    }
    Ok(())
}

/// The first column of the first row, if it is an integer.
pub fn first_integer(rows: &Rows) -> Option<i64> {
    match rows.rows.first()?.first()? {
        Value::Integer(number) => Some(*number),
        _ => None,
    }
}
