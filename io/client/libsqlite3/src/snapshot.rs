//! The state that a connection's [open queries](crate::open_queries) have read, and the requests that keep it.
//!
//! Queries read it in a read-only transaction of the library's own. Writes carry its position as
//! [`unchanged_since`](quorate_sql::Statements::unchanged_since), and advance it over their own commits.

use std::time::Duration;

use quorate_sql::connection::Transport as _;
use quorate_sql::{
    Consistency, Op, Position, Reply, RequestError, Response, SqlError, Statement, Statements,
    StepCount, TransactionId, TransactionMode,
};

use crate::connection::finish;
use crate::error::code;
use crate::transport::Link;

/// How long to wait for a server to release a snapshot. It does so by itself when that has been idle for long.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);

/// The way in which a statement uses the snapshot.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Intent {
    /// Not at all.
    #[default]
    Other,
    /// It reads the newest state, which becomes the snapshot.
    Read,
    /// The same, and the server holds that open if it can.
    Keep,
    /// It reads the snapshot.
    Held,
    /// It fails as a write would, but changes nothing.
    Check,
    Write,
}

#[derive(Clone, Default)]
pub(crate) struct Snapshot {
    pub(crate) intent: Intent,
    /// Unknown while the queries are those of an open transaction, which checks its reads itself.
    at: Option<Position>,
    /// The transaction that holds it open, and the position of that.
    held: Option<(TransactionId, StepCount, Position)>,
    /// A state that the last transaction has seen, or an earlier one.
    began_at: Position,
    transaction_has_written: bool,
}

impl Snapshot {
    pub(crate) fn is_known(&self) -> bool {
        self.at.is_some()
    }

    pub(crate) fn position(&self) -> Option<Position> {
        self.at
    }

    /// Forgets the transaction of the parent of a `fork`.
    pub(crate) fn disown(&mut self) {
        self.held = None;
    }

    /// The position after which a change must make `op` fail. A query becomes a write if its copy refuses it.
    pub(crate) fn required_by(&self, op: &Op) -> Option<Position> {
        let is_checked = match self.intent {
            Intent::Check | Intent::Write => matches!(op, Op::Write | Op::Step(..)),
            Intent::Held => *op == Op::Write,
            Intent::Other | Intent::Read | Intent::Keep => false,
        };
        if is_checked { self.at } else { None }
    }

    /// Takes the position of a query, or that of an own commit, which has passed the check.
    pub(crate) fn observe(&mut self, op: &Op, reply: &Reply) {
        let is_refused = reply.error().and_then(RequestError::conflict).is_some();
        let has_written = self.intent == Intent::Write && !is_refused;
        let is_seen = match (op, reply) {
            (Op::Begin(..), Reply::Began { at, .. }) => {
                (self.began_at, self.transaction_has_written) = (self.began_at.max(*at), false);
                false
            }
            (Op::Step(..), _) => {
                self.transaction_has_written |= has_written && reply.completes_step();
                false
            }
            (Op::Write, _) if has_written => true,
            (Op::Read(_) | Op::Write, _) => matches!(self.intent, Intent::Read | Intent::Keep),
            (Op::Commit(..), _) => self.transaction_has_written,
            _ => false,
        };
        if is_seen && let Some(at) = reply.applied_at() {
            // The owner's copy may not have applied an acknowledged write when the next transaction begins.
            (self.at, self.began_at) = (Some(at), at);
        }
    }
}

fn check_request() -> Statements {
    Statements::new(vec![Statement::new("SELECT 1")])
}

impl Link {
    pub(crate) fn forget_snapshot(&mut self) {
        self.release_snapshot();
        self.snapshot.at = None;
    }

    pub(crate) fn release_snapshot(&mut self) {
        if let Some((id, ..)) = self.snapshot.held.take() {
            let database = self.last_database();
            if !database.is_inherited() {
                let client = database.client.timeout(RELEASE_TIMEOUT);
                database.wait_for(client.send(Op::Rollback(id), Statements::default()), || false);
            }
        }
    }

    /// Holds the snapshot open at its present position, if that is still possible.
    pub(crate) fn renew_snapshot(&mut self) {
        let at = *self.snapshot.at.get_or_insert(self.snapshot.began_at);
        if self.snapshot.held.is_none_or(|(.., held)| held != at) {
            self.release_snapshot();
            let _ = finish(self.open_snapshot());
        }
    }

    /// Runs a query on the newest state, and holds that open. Returns `None` if the server has too many open.
    pub(crate) async fn read_and_hold(
        &mut self,
        level: Consistency,
        statements: Statements,
    ) -> Option<Response> {
        let begin = Op::Begin(self.transaction_key(), TransactionMode::ReadOnly(level));
        let mut response = self.request(&begin, statements).await;
        response.reply = match response.reply {
            Reply::Began { transaction, at, rows } => {
                self.snapshot.held = Some((transaction, 0, at));
                Reply::Done { at, rows }
            }
            Reply::Failed(RequestError::Sql(SqlError { code: code::BUSY, .. })) => return None,
            reply => reply,
        };
        Some(response)
    }

    /// Runs a query on the snapshot.
    pub(crate) async fn read_held(&mut self, statements: Statements) -> Response {
        let mut may_reopen = true;
        loop {
            let (id, steps, at) = match self.snapshot.held {
                Some(held) if Some(held.2) == self.snapshot.at => held,
                _ => match self.open_snapshot().await {
                    Ok(held) => held,
                    Err(error) => return error.into(),
                },
            };
            let mut response = self.request(&Op::Step(id, steps), statements.clone()).await;
            if response.reply.completes_step() {
                self.snapshot.held = Some((id, steps + 1, at));
                if let Reply::Stepped { rows } = response.reply {
                    response.reply = Reply::Done { at, rows };
                }
                return response;
            }
            if self.should_stop() {
                return crate::transport::interrupted().into();
            }
            self.release_snapshot();
            let is_lost =
                matches!(response.reply.error(), Some(RequestError::TransactionLost { .. }));
            if !is_lost || !std::mem::take(&mut may_reopen) {
                return response;
            }
        }
    }

    /// Opens the newest state in place of the snapshot, provided that it has the same data.
    async fn open_snapshot(
        &mut self,
    ) -> Result<(TransactionId, StepCount, Position), RequestError> {
        self.release_snapshot();
        let wanted = self.snapshot.at.unwrap_or_default();
        let mode = TransactionMode::ReadOnly(match wanted {
            Position::ZERO => Consistency::AsConfigured,
            _ => Consistency::AtLeast(wanted),
        });
        let begin = Op::Begin(self.transaction_key(), mode);
        let held = match self.request(&begin, check_request()).await.reply {
            Reply::Began { transaction, at, .. } => (transaction, 0, at),
            reply => return Err(reply.into_rows().err().unwrap_or(RequestError::TimedOut)),
        };
        self.snapshot.held = Some(held);
        // Entries that change no data advance the position too. Only the owner's writer can tell.
        if held.2 != wanted {
            let mut check = check_request();
            check.unchanged_since = Some(wanted.index);
            if self.is_read_only() || self.request(&Op::Write, check).await.reply.error().is_some()
            {
                self.release_snapshot();
                return Err(SqlError::outdated_query().into());
            }
        }
        self.snapshot.at = Some(held.2);
        Ok(held)
    }
}
