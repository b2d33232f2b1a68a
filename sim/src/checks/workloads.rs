//! Invariants of client requests and replies: no acknowledged write is lost, no rejected write is
//! applied, and every read sees a consistent state that is as fresh as its consistency level
//! requires.
//!
//! Linearizability is checked with a witness. Each reply contains the log position at which it took
//! effect. The reply must match the content at that position, and the position must not precede any
//! write acknowledged before the request was sent.

use std::collections::{BTreeMap, BTreeSet};

use quorate_core::engine::memory::Memory;
use quorate_core::engine::{Position, Rows, SqlErrorKind, Value};
use quorate_core::shard::{Consistency, Reply, SessionId, ShardError, StageId};
use quorate_core::{ClusterId, Index, LogId};

use super::{Checks, Ledger, Sent, total};
use crate::outcome::{Verdict, Violation};

/// The table into which clients insert unique keys.
pub const APPENDS: &str = "a";
/// The table of bank accounts, whose total balance is constant.
pub const BANK: &str = "b";
/// The table of registers.
pub const REGISTERS: &str = "r";
/// The table of counters, which clients increment in sessions.
pub const COUNTERS: &str = "n";

/// An operation of a client workload.
#[derive(Clone, PartialEq, Debug)]
pub enum Operation {
    /// Creates a table with its initial rows.
    Make(&'static str),
    /// Inserts a unique key.
    Append(i64),
    /// Transfers money between two accounts.
    Transfer,
    /// Reads all accounts.
    ReadBank(Consistency),
    /// Sets a register to a unique value.
    Set(i64, i64),
    /// Compare-and-swap on a register.
    Swap {
        /// The register.
        key: i64,
        /// The expected value.
        old: i64,
        /// The new value, which is unique.
        new: i64,
    },
    /// Reads a register.
    Read(i64, Consistency),
    /// Increments a counter.
    Count(i64),
    /// Opens a session.
    Open,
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
    /// Rolls back an interactive transaction, with the key that it inserted, if any.
    Abandon(Option<i64>),
}

impl Operation {
    /// Whether the operation is part of an interactive transaction.
    #[must_use]
    pub fn is_in_steps(&self) -> bool {
        matches!(self, Self::Step | Self::Finish { .. } | Self::Abandon(_))
    }
}

/// A client request, with the context needed to check its reply.
#[derive(Clone, Debug)]
pub struct Asked {
    /// The cluster.
    pub cluster: ClusterId,
    /// The shard's log.
    pub log: LogId,
    /// The requested operation.
    pub operation: Operation,
    /// The shard's progress when the request was sent.
    pub before: Before,
}

/// The progress of a shard at one moment.
#[derive(Clone, Copy, Default, Debug)]
pub struct Before {
    /// The highest index of any acknowledged write.
    pub answered: Index,
    /// The commit index.
    pub committed: Index,
}

/// The replies that clients of one shard have received.
#[derive(Clone, Debug, Default)]
struct Clients {
    /// The highest index of any acknowledged write.
    floor: Index,
    /// Keys whose insertion was acknowledged, with the index of the entry.
    added: BTreeMap<i64, Index>,
    /// Keys whose insertion definitely failed.
    refused: BTreeSet<i64>,
    /// Values replaced by a swap, as (index of the last restore, register, value).
    swapped: BTreeSet<(Index, i64, i64)>,
    /// The numbers of the files uploaded for a restore, by content hash.
    files: BTreeMap<[u8; 32], u64>,
    /// Files whose restore definitely failed.
    given_up: BTreeSet<u64>,
}

/// The client history of all shards.
#[derive(Debug, Default)]
pub struct Workloads {
    shards: BTreeMap<(ClusterId, LogId), Clients>,
}

impl Workloads {
    /// The highest index of any acknowledged write to a shard.
    #[must_use]
    pub fn floor(&self, cluster: ClusterId, log: LogId) -> Index {
        self.shards.get(&(cluster, log)).map_or(Index::ZERO, |clients| clients.floor)
    }
}

fn wrong(invariant: &str, asked: &Asked, reply: &Reply) -> Violation {
    Violation::new(invariant, format!("{asked:?} received the reply {reply:?}"))
}

impl Checks {
    /// The current progress of a shard.
    #[must_use]
    pub fn before(&self, cluster: ClusterId, log: LogId) -> Before {
        let committed = self.shard(cluster, log).map_or(Index::ZERO, Ledger::commit);
        Before { answered: self.workloads.floor(cluster, log), committed }
    }

    /// The current progress of every shard.
    #[must_use]
    pub fn before_all(&self) -> BTreeMap<(ClusterId, LogId), Before> {
        self.shards.keys().map(|of| (*of, self.before(of.0, of.1))).collect()
    }

    /// Checks a read that a node served from index `at` without waiting, although it had already
    /// replied from the later index `shown`.
    ///
    /// # Errors
    /// `read-watermark-regressed` if an entry between the two has content.
    pub fn answered_behind(&self, key: (ClusterId, LogId), at: Index, shown: Index) -> Verdict {
        let Some(ledger) = self.shards.get(&key) else { return Ok(()) };
        if ledger.content.position_at(shown) <= at {
            return Ok(());
        }
        let detail = format!(
            "{key:?}: a read was served from index {at} without waiting, after the same node had \
             replied from index {shown}"
        );
        Err(Violation::new("read-watermark-regressed", detail))
    }

    /// Checks the reply that a client received. In a session this is the final reply of the
    /// operation, however often it was retried.
    ///
    /// # Errors
    /// Among others: `replied-before-commit`, `stale-reply`, `acknowledged-lost`,
    /// `operation-applied-twice`, `rejected-but-applied`, `read-value-mismatch`, `balance-not-conserved` and
    /// `own-token-refused`.
    pub fn answered(&mut self, asked: &Asked, reply: &Reply) -> Verdict {
        let key = (asked.cluster, asked.log);
        let clients = self.workloads.shards.entry(key).or_default();
        let Some(ledger) = self.shards.get_mut(&key) else {
            return match reply {
                Reply::Done { .. }
                | Reply::Compared { .. }
                | Reply::Session { .. }
                | Reply::Began { .. }
                | Reply::Stepped { .. } => Err(wrong("replied-before-commit", asked, reply)),
                Reply::Failed(_) => Ok(()),
            };
        };
        match (&asked.operation, reply) {
            (Operation::Read(..) | Operation::ReadBank(_), Reply::Done { at, rows }) => {
                saw(ledger, asked, (*at, rows), reply)
            }
            (
                Operation::Read(..) | Operation::ReadBank(_),
                Reply::Failed(ShardError::TokenOfAnotherHistory { at }),
            ) if at.index <= asked.before.committed
                // Rejecting is valid if the entry was committed only after the request was sent: a
                // token from another cluster can have the same index and term.
                && ledger.committed_term(at.index) == Some(at.term) =>
            {
                Err(wrong("own-token-refused", asked, reply))
            }
            (Operation::Read(..) | Operation::ReadBank(_), Reply::Failed(_)) => Ok(()),
            (Operation::Compare, Reply::Compared { copies }) => {
                let hashes =
                    copies.iter().filter_map(|copy| Some((copy.node, copy.hashed.as_ref().ok()?)));
                for (node, hash) in hashes {
                    ledger.content.agrees(&format!("the copy of {node:?}"), hash)?;
                }
                let mut places =
                    copies.iter().filter_map(|copy| Some(copy.hashed.as_ref().ok()?.at));
                let first = places.next();
                if places.any(|at| Some(at) != first) {
                    return Err(wrong("compared-at-different-positions", asked, reply));
                }
                Ok(())
            }
            (Operation::Open, Reply::Session { session }) => {
                done(clients, ledger, asked, session.at, reply)?;
                ledger.content.sessions.opened(*session)
            }
            (Operation::Step, Reply::Began { .. } | Reply::Stepped { .. } | Reply::Failed(_)) => {
                Ok(())
            }
            (Operation::Abandon(key), Reply::Done { .. } | Reply::Failed(_)) => {
                refused(clients, ledger, *key, asked, reply)
            }
            (Operation::Finish { late: true, .. }, Reply::Done { .. }) => {
                Err(wrong("committed-after-timeout", asked, reply))
            }
            (Operation::Compare | Operation::Open | Operation::Step, Reply::Done { .. })
            | (
                _,
                Reply::Compared { .. }
                | Reply::Session { .. }
                | Reply::Began { .. }
                | Reply::Stepped { .. },
            ) => Err(wrong("wrong-reply-type", asked, reply)),
            (_, Reply::Done { at, rows }) => {
                done(clients, ledger, asked, *at, reply)?;
                has_effect(clients, ledger.content.began(at.index), asked, rows, reply)
            }
            (_, Reply::Failed(ShardError::CommittedBelowQuorum { at })) => {
                done(clients, ledger, asked, *at, reply)
            }
            // This error only says that the request was executed, not whether it succeeded.
            (_, Reply::Failed(ShardError::AlreadyDone { at })) => {
                is_committed(ledger, asked, *at, reply)
            }
            (_, Reply::Failed(ShardError::OutcomeUnknown)) => Ok(()),
            (Operation::Append(key), Reply::Failed(error)) => {
                if let ShardError::Sql(sql) = error
                    && sql.kind == SqlErrorKind::Constraint
                {
                    return Err(wrong("operation-applied-twice", asked, reply));
                }
                clients.refused.insert(*key);
                if ledger.content.had(*key) {
                    return Err(wrong("rejected-but-applied", asked, reply));
                }
                Ok(())
            }
            (Operation::Finish { key, .. }, Reply::Failed(_)) => {
                refused(clients, ledger, *key, asked, reply)
            }
            (Operation::Restore(file), Reply::Failed(_)) => {
                clients.given_up.insert(*file);
                if ledger.has_restored(|hash| clients.files.get(&hash) == Some(file)) {
                    return Err(wrong("rejected-but-applied", asked, reply));
                }
                Ok(())
            }
            (_, Reply::Failed(_)) => Ok(()),
        }
    }

    /// Records the key of an interactive transaction that the client will never commit.
    pub fn never_done(&mut self, of: (ClusterId, LogId), key: i64) {
        self.workloads.shards.entry(of).or_default().refused.insert(key);
    }

    /// Checks a final reply to a request in a session. It may answer a retry of an operation that
    /// has already completed.
    ///
    /// # Errors
    /// `retry-reply-mismatch`, `superseded-before-acknowledged` or `replied-before-commit`.
    pub fn answered_once(&self, of: (ClusterId, LogId), sent: Sent, reply: &Reply) -> Verdict {
        match self.shards.get(&of) {
            Some(ledger) => ledger.content.sessions.answered(sent, reply),
            None => Err(Violation::new(
                "replied-before-commit",
                format!("request {sent:?} received {reply:?} from a shard with no history"),
            )),
        }
    }

    /// Checks a request that was sent only once and was reported as not executed.
    ///
    /// # Errors
    /// `rejected-but-applied` if it was executed.
    pub fn nothing_ran(&self, of: (ClusterId, LogId), sent: Sent) -> Verdict {
        match self.shards.get(&of).and_then(|ledger| ledger.content.sessions.ran_at(sent)) {
            None => Ok(()),
            Some(at) => {
                let detail = format!(
                    "request {sent:?} to {of:?} was reported as not executed, but was executed at \
                     index {}",
                    at.index
                );
                Err(Violation::new("rejected-but-applied", detail))
            }
        }
    }

    /// Checks a session that is reported as expired in a run where sessions never time out.
    ///
    /// # Errors
    /// `session-lost` if the session still exists.
    pub fn expired(&self, of: (ClusterId, LogId), session: SessionId) -> Verdict {
        let ledger = self.shards.get(&of);
        if !ledger.is_some_and(|ledger| ledger.content.sessions.knows(session)) {
            return Ok(());
        }
        let detail = format!("{session:?} of {of:?} is reported as expired but still exists");
        Err(Violation::new("session-lost", detail))
    }

    /// Copies the client history of a shard since its last restore to the shard that it was
    /// imported as.
    pub(super) fn carry_answers(&mut self, from: (ClusterId, LogId), to: (ClusterId, LogId)) {
        let Some(clients) = self.workloads.shards.get(&from).cloned() else { return };
        let began =
            self.shards.get(&from).map_or(Index::ZERO, |l| l.content.began(Index(u64::MAX)));
        let base = self.shards.get(&to).map_or(Index::ZERO, Ledger::base);
        let added = clients.added.into_iter().filter(|(_, at)| *at >= began);
        let swapped = clients.swapped.into_iter().filter(|(of, ..)| *of == began);
        // The target may already have received requests and uploads before the import.
        let there = self.workloads.shards.entry(to).or_default();
        there.floor = Index::ZERO;
        there.added.extend(added.map(|(key, _)| (key, base)));
        there.refused.extend(clients.refused);
        there.swapped.extend(swapped.map(|(_, key, old)| (Index::ZERO, key, old)));
    }

    /// Records a file uploaded to a node for a restore.
    pub fn gives_file(&mut self, of: (ClusterId, LogId), number: u64, holds: &Memory) {
        let clients = self.workloads.shards.entry(of).or_default();
        clients.files.insert(holds.hash().hash, number);
    }

    /// Checks a file that a node has staged for a restore.
    ///
    /// # Errors
    /// `staged-file-mismatch` if no such file was uploaded, or another node staged different content
    /// under the same id.
    pub fn stages(&mut self, of: (ClusterId, LogId), stage: StageId, held: &Memory) -> Verdict {
        let hash = held.hash().hash;
        let given = self.workloads.shards.get(&of).is_some_and(|c| c.files.contains_key(&hash));
        let ledger = self.ledger_of(of.0, of.1);
        let known = ledger.stages.entry(stage).or_insert_with(|| held.clone());
        if given && known.hash().hash == hash {
            return Ok(());
        }
        let detail = format!(
            "staged file {stage} of {of:?} has unexpected content (matches an upload: {given})"
        );
        Err(Violation::new("staged-file-mismatch", detail))
    }

    /// Checks a shard after a restore entry was committed.
    ///
    /// # Errors
    /// `rejected-but-applied` if that restore was reported as failed.
    pub(super) fn restored(&self, of: (ClusterId, LogId)) -> Verdict {
        let (Some(clients), Some(ledger)) = (self.workloads.shards.get(&of), self.shards.get(&of))
        else {
            return Ok(());
        };
        let given_up = |hash: [u8; 32]| {
            clients.files.get(&hash).is_some_and(|file| clients.given_up.contains(file))
        };
        if ledger.has_restored(given_up) {
            let detail =
                format!("{of:?} was restored from a file whose restore was reported as failed");
            return Err(Violation::new("rejected-but-applied", detail));
        }
        Ok(())
    }

    /// Checks every acknowledged and every rejected insertion against the shards' content.
    ///
    /// # Errors
    /// `acknowledged-lost` or `rejected-but-applied`.
    pub fn all_answers_hold(&self) -> Verdict {
        for (key, clients) in &self.workloads.shards {
            let Some(ledger) = self.shards.get(key) else { continue };
            let lost = clients.added.iter().find(|(key, at)| !ledger.content.kept(**key, **at));
            if let Some((lost, _)) = lost {
                let detail = format!(
                    "{key:?}: the insertion of key {lost} was acknowledged, but the key is missing"
                );
                return Err(Violation::new("acknowledged-lost", detail));
            }
            if let Some(there) = clients.refused.iter().find(|key| ledger.content.had(**key)) {
                let detail = format!(
                    "{key:?}: the insertion of key {there} was reported as failed, but the \
                         key exists"
                );
                return Err(Violation::new("rejected-but-applied", detail));
            }
        }
        Ok(())
    }
}

/// Checks and records a write that was acknowledged at position `at`.
fn done(
    clients: &mut Clients,
    ledger: &Ledger,
    asked: &Asked,
    at: Position,
    reply: &Reply,
) -> Verdict {
    is_committed(ledger, asked, at, reply)?;
    if at.index < asked.before.answered {
        return Err(wrong("stale-reply", asked, reply));
    }
    clients.floor = clients.floor.max(at.index);
    match asked.operation {
        Operation::Append(key) | Operation::Finish { key: Some(key), .. } => {
            clients.added.insert(key, at.index);
            if !ledger.content.kept(key, at.index) {
                return Err(wrong("acknowledged-lost", asked, reply));
            }
        }
        Operation::Restore(file) => {
            let stage = ledger.restored_at(at).and_then(|stage| ledger.stages.get(&stage));
            let holds = stage.and_then(|held| clients.files.get(&held.hash().hash));
            if holds != Some(&file) {
                return Err(wrong("restored-wrong-file", asked, reply));
            }
        }
        _ => {}
    }
    Ok(())
}

/// Records that the insertion of `key` definitely failed, and checks that the key is absent.
fn refused(
    clients: &mut Clients,
    ledger: &Ledger,
    key: Option<i64>,
    asked: &Asked,
    reply: &Reply,
) -> Verdict {
    clients.refused.extend(key);
    match key.is_some_and(|key| ledger.content.had(key)) {
        true => Err(wrong("rejected-but-applied", asked, reply)),
        false => Ok(()),
    }
}

fn is_committed(ledger: &Ledger, asked: &Asked, at: Position, reply: &Reply) -> Verdict {
    let nothing = at == Position::default();
    if nothing || ledger.base() >= at.index || ledger.committed_term(at.index) == Some(at.term) {
        return Ok(());
    }
    Err(wrong("replied-before-commit", asked, reply))
}

fn has_effect(
    clients: &mut Clients,
    began: Index,
    asked: &Asked,
    rows: &[Rows],
    reply: &Reply,
) -> Verdict {
    let affected: u64 = rows.iter().map(|rows| rows.affected).sum();
    let due = match &asked.operation {
        Operation::Append(_) | Operation::Set(..) | Operation::Count(_) => affected == 1,
        Operation::Transfer => affected == 2,
        // Values are unique, so two swaps cannot replace the same one unless a restore brought it
        // back.
        Operation::Swap { key, old, .. } => {
            affected == 0 || clients.swapped.insert((began, *key, *old))
        }
        Operation::Make(_)
        | Operation::Read(..)
        | Operation::ReadBank(_)
        | Operation::Open
        | Operation::Compare
        | Operation::Step
        | Operation::Finish { .. }
        | Operation::Abandon(_)
        | Operation::Restore(_) => true,
    };
    if due { Ok(()) } else { Err(wrong("write-result-mismatch", asked, reply)) }
}

/// Checks the freshness and the result of a read.
fn saw(
    ledger: &Ledger,
    asked: &Asked,
    (at, rows): (Position, &Vec<Rows>),
    reply: &Reply,
) -> Verdict {
    is_committed(ledger, asked, at, reply)?;
    let consistency = match &asked.operation {
        Operation::Read(_, consistency) | Operation::ReadBank(consistency) => *consistency,
        _ => return Ok(()),
    };
    let least = match consistency {
        Consistency::Local | Consistency::AsConfigured => Index::ZERO,
        Consistency::Since(token) => token.at.index.min(ledger.content.position().index),
        Consistency::AtLeast(position) | Consistency::Holding(position) => {
            position.index.min(ledger.content.position().index)
        }
        Consistency::Linearizable => asked.before.answered,
    };
    // A copy's position is its last entry with content, so ignore trailing entries without any.
    if at.index < least && ledger.content.position_at(least) > at.index {
        return Err(wrong("stale-reply", asked, reply));
    }
    let first = rows.first().map(|rows| rows.rows.as_slice()).unwrap_or_default();
    match &asked.operation {
        Operation::Read(key, _) => {
            let value = first.first().and_then(|row| row.first());
            if value != ledger.content.register_at(*key, at.index) {
                return Err(wrong("read-value-mismatch", asked, reply));
            }
        }
        _ => {
            let values = first.iter().filter_map(|row| row.get(1));
            let sum = total(values);
            if !first.is_empty() && ledger.content.sum_at(at.index) != Some(sum) {
                return Err(wrong("balance-not-conserved", asked, reply));
            }
        }
    }
    Ok(())
}

/// Returns the value if it is an integer.
#[must_use]
pub fn number(value: Option<&Value>) -> Option<i64> {
    match value {
        Some(Value::Integer(number)) => Some(*number),
        _ => None,
    }
}
