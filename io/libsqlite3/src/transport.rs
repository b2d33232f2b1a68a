//! Sends the requests of one connection, and blocks until each is answered.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use quorate_client::ReadConsistency;
use quorate_sql::connection::Transport;
use quorate_sql::spool::INLINE_BYTES;
use quorate_sql::{
    Consistency, Loss, Observation, Op, RequestError, Response, SqlError, SqlErrorKind, Statements,
    TransactionKey, TransactionMode,
};

use crate::cluster::Database;
use crate::error::{READONLY_MESSAGE, Result, code};

/// A connection's behavior while another holds the write lock.
pub(crate) enum BusyPolicy {
    /// It waits until the request times out.
    Wait,
    /// See `sqlite3_busy_timeout`.
    Timeout(Duration),
    /// Gets the number of its earlier calls, and returns whether to try again.
    Handler(Box<dyn Fn(i32) -> bool + Send>),
}

/// A connection's way to its database.
pub(crate) struct Link {
    database: Arc<Database>,
    is_read_only: bool,
    /// Whether the open transaction, if any, began before a `fork`.
    has_inherited_transaction: bool,
    /// Set by `sqlite3_interrupt`, on any thread.
    pub(crate) interrupt: Arc<AtomicBool>,
    pub(crate) busy: BusyPolicy,
    /// Called while a request runs. Returns whether to interrupt it.
    pub(crate) progress: Option<Box<dyn Fn() -> bool + Send>>,
}

impl Link {
    pub(crate) fn new(database: Arc<Database>, is_read_only: bool) -> Self {
        let (interrupt, busy, progress) = (Arc::default(), BusyPolicy::Wait, None);
        Self { database, is_read_only, has_inherited_transaction: false, interrupt, busy, progress }
    }

    /// The calling process's client of the database.
    pub(crate) fn database(&mut self) -> Result<&Arc<Database>> {
        if self.database.is_inherited() {
            self.database = Database::open(self.database.target.clone())?;
            self.has_inherited_transaction = true;
        }
        Ok(&self.database)
    }

    pub(crate) fn should_stop(&self) -> bool {
        self.interrupt.load(Ordering::Relaxed) || self.progress.as_ref().is_some_and(|stop| stop())
    }

    /// Why `op` must not be sent, if it must not.
    fn refusal(&self, op: &Op) -> Option<RequestError> {
        let is_inherited = self.has_inherited_transaction || self.database.is_inherited();
        match op {
            _ if is_inherited && op.transaction().is_some() => {
                Some(RequestError::lost(Loss::aborted("it belongs to the parent process")))
            }
            _ if !self.is_read_only || op.is_read_only() => None,
            // The connection then begins a read-only transaction.
            Op::Begin(_, TransactionMode::Deferred) => Some(RequestError::Denied(String::new())),
            _ => {
                Some(SqlError::new(SqlErrorKind::ReadOnly, code::READONLY, READONLY_MESSAGE).into())
            }
        }
    }

    fn send_once(&self, op: &Op, statements: Statements) -> Response {
        let Database { client, target, .. } = &*self.database;
        // Time spent waiting for the lock must not be missing for a failover.
        let lock_wait = statements.busy_timeout.unwrap_or_default();
        let client = client.timeout(target.options.timeout + lock_wait);
        let should_stop = || !matches!(op, Op::Commit(..) | Op::Rollback(_)) && self.should_stop();
        let response = self.database.wait_for(client.send(op.clone(), statements), should_stop);
        response.unwrap_or_else(|| {
            let interrupted = SqlError::new(SqlErrorKind::Timeout, code::INTERRUPT, "interrupted");
            Response::from(match op {
                Op::Write => RequestError::Unconfirmed("the write was interrupted".to_owned()),
                Op::Step(..) => RequestError::lost(Loss::aborted("a statement was interrupted")),
                _ => interrupted.into(),
            })
        })
    }
}

impl Transport for Link {
    async fn send(&mut self, mut op: Op, mut statements: Statements) -> Response {
        if let Some(error) = self.refusal(&op) {
            return error.into();
        }
        self.has_inherited_transaction &= op.begins().is_none();
        let level = self.database.target.options.read_consistency;
        if let Some(consistency) = op.consistency_mut().filter(|it| it.can_use_any_copy())
            && level != ReadConsistency::Session
        {
            *consistency = level.into();
        }
        statements.inline_bytes = Some(INLINE_BYTES);
        // PHP binds binary data as text.
        statements.raw_text = true;
        statements.busy_timeout = match self.busy {
            _ if op.is_read_only() || matches!(op, Op::Commit(..) | Op::Rollback(_)) => None,
            BusyPolicy::Wait => None,
            BusyPolicy::Timeout(timeout) => Some(timeout),
            BusyPolicy::Handler(_) => Some(Duration::ZERO),
        };
        if let (Some(local), Op::Read(level)) = (&self.database.local, &op)
            && let Some(response) = local.read(*level, &statements)
        {
            return response;
        }
        let mut calls = 0;
        loop {
            let mut response = self.send_once(&op, statements.clone());
            // Only the shared client has seen the dropped database, and it has now forgotten that.
            if op.consistency() == Some(Consistency::AsConfigured)
                && let Some(RequestError::StaleToken { .. }) = response.reply.error()
            {
                response = self.send_once(&op, statements.clone());
            }
            let is_locked = response.reply.error() == Some(&RequestError::Busy)
                && !matches!(op, Op::Commit(..));
            if !(is_locked && matches!(&self.busy, BusyPolicy::Handler(retry) if retry(calls))) {
                if let Some(local) = &self.database.local
                    && let Some(seen) = Observation::of(&op, &response)
                {
                    local.observe(seen);
                }
                return response;
            }
            calls += 1;
            // The client has abandoned the key of a failed `BEGIN`.
            if let Op::Begin(key, _) = &mut op {
                *key = self.transaction_key();
            }
        }
    }

    fn transaction_key(&mut self) -> TransactionKey {
        // A counter would give all children of a `fork` the same keys.
        TransactionKey(getrandom::u64().expect("the client has already used this source"))
    }
}
