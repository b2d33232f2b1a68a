//! Sends the requests of one connection, and blocks until each is answered.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;

use quorate_client::ReadConsistency;
use quorate_sql::connection::Transport;
use quorate_sql::spool::INLINE_BYTES;
use quorate_sql::{
    Consistency, Loss, Observation, Op, RequestError, Response, SqlError, SqlErrorKind, Statement,
    Statements, TransactionKey, TransactionMode,
};

use crate::cluster::Database;
use crate::error::{READONLY_MESSAGE, Result, code};
use crate::ffi::callbacks::{BusyHandler, Hook};
use crate::snapshot::{Intent, Snapshot};

/// How long a request stays queued for the lock between two calls of a busy handler. One that never did would
/// get the lock only at a moment when no other is queued for it.
const HANDLER_WAIT: Duration = Duration::from_millis(10);

/// A connection's behavior while another holds the write lock.
#[derive(Clone, Copy)]
pub(crate) enum BusyPolicy {
    /// It waits until the request times out.
    Wait,
    /// It waits for at most this long, as set by `sqlite3_busy_timeout`.
    Timeout(Duration),
    /// The program's callback, set by `sqlite3_busy_handler`, decides whether it keeps waiting.
    Handler(Hook<BusyHandler>),
}

impl BusyPolicy {
    pub(crate) fn timeout(milliseconds: i64) -> Self {
        Self::Timeout(Duration::from_millis(milliseconds.try_into().unwrap_or(0)))
    }

    /// The value of `PRAGMA busy_timeout`.
    pub(crate) fn milliseconds(self) -> i64 {
        match self {
            Self::Timeout(timeout) => timeout.as_millis().try_into().unwrap_or(0),
            Self::Wait | Self::Handler(_) => 0,
        }
    }
}

/// A connection's way to its database.
#[derive(Clone)]
pub(crate) struct Link {
    database: Arc<Database>,
    is_read_only: bool,
    /// Whether the open transaction, if any, began before a `fork`.
    has_inherited_transaction: bool,
    /// Set by `sqlite3_interrupt`, on any thread.
    pub(crate) interrupt: Arc<AtomicBool>,
    pub(crate) busy: BusyPolicy,
    /// The time since the busy handler was first called for the next request, if it has been.
    pub(crate) waited: Option<Duration>,
    /// If present, a request's future is pending now and then, so that the progress handler can be called.
    /// Setting the flag interrupts the request.
    pub(crate) pause: Option<Arc<AtomicBool>>,
    pub(crate) snapshot: Snapshot,
}

impl Link {
    pub(crate) fn new(database: Arc<Database>, is_read_only: bool) -> Self {
        let (interrupt, waited, pause, snapshot) = Default::default();
        Self {
            database,
            is_read_only,
            has_inherited_transaction: false,
            interrupt,
            busy: BusyPolicy::Wait,
            waited,
            pause,
            snapshot,
        }
    }

    /// The calling process's client of the database.
    pub(crate) fn database(&mut self) -> Result<&Arc<Database>> {
        if self.database.is_inherited() {
            self.database = Database::open(self.database.target.clone())?;
            self.has_inherited_transaction = true;
            self.snapshot.disown();
        }
        Ok(&self.database)
    }

    /// The client that has carried the last request.
    pub(crate) fn last_database(&self) -> &Arc<Database> {
        &self.database
    }

    /// Whether all servers can return the [rows before a call](quorate_sql::application::Answers::rows_seen).
    pub(crate) fn has_partial_results(&self) -> bool {
        self.database.client.layout().cluster_version.is_some()
    }

    pub(crate) fn is_read_only(&self) -> bool {
        self.is_read_only
    }

    pub(crate) fn should_stop(&self) -> bool {
        self.interrupt.load(Ordering::Relaxed)
            || self.pause.as_ref().is_some_and(|it| it.load(Ordering::Relaxed))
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

    async fn send_once(&self, op: &Op, statements: Statements) -> Response {
        let Database { client, target, .. } = &*self.database;
        // Time spent waiting for the lock must not be missing for a failover.
        let lock_wait = statements.busy_timeout.unwrap_or_default();
        let client = client.timeout(target.options.timeout + lock_wait);
        let may_stop = !matches!(op, Op::Commit(..) | Op::Rollback(_));
        let mut sent = pin!(client.send(op.clone(), statements));
        let mut has_waited = false;
        let response = std::future::poll_fn(|_| {
            loop {
                if std::mem::replace(&mut has_waited, true) && self.should_stop() {
                    return Poll::Ready(None);
                }
                match self.database.wait_for(&mut sent, || may_stop) {
                    None if self.pause.is_some() => return Poll::Pending,
                    None => {}
                    response => return Poll::Ready(response),
                }
            }
        })
        .await;
        response.unwrap_or_else(|| {
            Response::from(match op {
                Op::Write => RequestError::Unconfirmed("the write was interrupted".to_owned()),
                Op::Step(..) => RequestError::lost(Loss::aborted("a statement was interrupted")),
                _ => interrupted(),
            })
        })
    }

    /// Sends a request to a server.
    pub(crate) async fn request(&self, op: &Op, mut statements: Statements) -> Response {
        // A local read does without this, because it leaves a query with `localtime` to the servers.
        if let Some(state) = statements.state.as_mut().filter(|it| it.application.is_none()) {
            state.application.clone_from(&self.database.plain_application);
        }
        let mut response = self.send_once(op, statements.clone()).await;
        // Only the shared client has seen the dropped database, and it has now forgotten that.
        if op.consistency() == Some(Consistency::AsConfigured)
            && let Some(RequestError::StaleToken { .. }) = response.reply.error()
        {
            response = Box::pin(self.send_once(op, statements)).await;
        }
        if let Some(local) = &self.database.local
            && let Some(seen) = Observation::of(op, &response)
        {
            local.observe(seen);
        }
        response
    }
}

pub(crate) fn interrupted() -> RequestError {
    SqlError::new(SqlErrorKind::Timeout, code::INTERRUPT, "interrupted").into()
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
        statements.refuses_stale = op.consistency().is_some();
        statements.unchanged_since = self.snapshot.required_by(&op).map(|at| at.index);
        statements.inline_bytes = Some(INLINE_BYTES);
        // PHP binds binary data as text.
        statements.raw_text = true;
        statements.busy_timeout = match self.busy {
            _ if op.is_read_only() || matches!(op, Op::Commit(..) | Op::Rollback(_)) => None,
            BusyPolicy::Wait => None,
            BusyPolicy::Timeout(timeout) => Some(timeout),
            BusyPolicy::Handler(_) => Some(self.waited.map_or(Duration::ZERO, |_| HANDLER_WAIT)),
        };
        statements.waited_ms =
            self.waited.unwrap_or_default().as_millis().try_into().unwrap_or(u32::MAX);
        let intent = self.snapshot.intent;
        if intent == Intent::Held && matches!(op, Op::Read(_)) {
            statements.refuses_stale = false;
            return Box::pin(self.read_held(statements)).await;
        }
        // A local read uses this machine's clock, instead of the time that all passes must share.
        let has_answers =
            |it: &Statement| it.callbacks.as_ref().is_some_and(|it| it.answers.is_some());
        if let (Some(local), Op::Read(level)) = (&self.database.local, &op)
            && intent != Intent::Keep
            && !statements.statements().iter().any(has_answers)
            && let Some(response) = local.read(*level, &statements)
        {
            self.snapshot.observe(&op, &response.reply);
            return response;
        }
        // A program cannot tell which way a read has gone, so this one must keep the bounds of a local read too.
        // An owner that has been replaced without knowing it would break them.
        if self.database.local.is_some()
            && let Some(level) = op.consistency_mut().filter(|it| it.follows_owner())
        {
            *level = Consistency::Linearizable;
        }
        let held = match (&op, intent) {
            (Op::Read(level), Intent::Keep) => {
                Box::pin(self.read_and_hold(*level, statements.clone())).await
            }
            _ => None,
        };
        let response = match held {
            Some(response) => response,
            // Boxed, because the futures of a connection would otherwise each hold and copy this large one.
            None => Box::pin(self.request(&op, statements)).await,
        };
        self.snapshot.observe(&op, &response.reply);
        response
    }

    fn transaction_key(&mut self) -> TransactionKey {
        // A counter would give all children of a `fork` the same keys.
        TransactionKey(getrandom::u64().expect("the client has already used this source"))
    }
}
