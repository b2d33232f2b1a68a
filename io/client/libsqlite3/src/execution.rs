//! One execution of a statement, from its first step until the last part of its result has arrived.
//!
//! It is a state machine, because it pauses for each of the program's [callbacks](crate::ffi::callbacks).
//! Only the progress handler is called while a request is in flight. Before any other, the statement has
//! failed without an effect, and it is sent again afterwards.

use std::sync::Arc;
use std::time::Instant;

use quorate_sql::application::{Callbacks, MissingCalls};
use quorate_sql::connection::ConnectionError;
use quorate_sql::{RequestError, Rows, SqlError, Statement, Value};

use crate::authorization::Authorization;
use crate::connection::{Attempt, RemoteConnection, Use};
use crate::cursor::Cursor;
use crate::error::{Error, Result, code};
use crate::ffi::callbacks::{Callback, Step};
use crate::ffi::system::{Db, StmtPtr};
use crate::functions::Evaluation;
use crate::hooks::Hooks;
use crate::nesting::{self, Nesting};
use crate::prepared::Prepared;
use crate::transaction::Access;
use crate::transport::BusyPolicy;

/// Every statement takes this many instructions, so a progress handler with no longer a period sees each.
const INSTRUCTIONS_MIN: i32 = 5;
/// The number of times that a statement is authorized again because the schema keeps changing.
const SCHEMA_RETRIES_MAX: u8 = 10;

/// The parts of a statement and its connection that an execution uses.
pub(crate) struct Context<'a> {
    pub(crate) id: StmtPtr,
    pub(crate) db: &'a Db,
    pub(crate) remote: &'a mut RemoteConnection,
    pub(crate) hooks: &'a Hooks,
    pub(crate) prepared: &'a mut Prepared,
    pub(crate) authorization: &'a mut Authorization,
}

/// The next thing to do, in the order of a first attempt.
#[derive(Clone, Copy, Default)]
enum Phase {
    #[default]
    Authorize,
    Trace,
    Traced,
    /// The progress handler has been called before the first request.
    Progressed,
    Send,
    /// The progress handler has been called during a request.
    InFlight,
    /// The busy handler has been called.
    Busy,
    /// The program's functions are called.
    Evaluate,
}

#[derive(Default)]
pub(crate) struct Execution {
    args: Vec<Value>,
    phase: Phase,
    /// The number of calls of the busy handler, and the time of the first.
    busy: Option<(i32, Instant)>,
    schema_retries: u8,
    evaluation: Option<Box<Evaluation>>,
    pub(crate) nesting: Nesting,
}

impl Execution {
    pub(crate) fn new(args: Vec<Value>) -> Self {
        Self { args, ..Self::default() }
    }

    /// Whether it needs the results of the program's functions, and another pass is to come.
    pub(crate) fn has_passes_left(&self) -> bool {
        self.evaluation.is_some()
    }

    /// Notes that the program has got a row.
    pub(crate) fn count_row(&mut self) {
        self.evaluation.iter_mut().for_each(|it| it.count_row());
    }

    /// Continues with the `reply` to the last callback, if there was one.
    pub(crate) fn advance(
        &mut self,
        cx: &mut Context<'_>,
        mut reply: Option<i32>,
    ) -> Result<Step<Cursor>> {
        loop {
            let reply = reply.take();
            let is_set = reply.is_some_and(|it| it != 0);
            let callback;
            (self.phase, callback) = match self.phase {
                Phase::Authorize => {
                    match cx.authorization.advance((cx.remote, cx.hooks), cx.prepared, reply)? {
                        None if self.schema_retries > 0 => (Phase::Send, None),
                        None => (Phase::Trace, None),
                        call => (Phase::Authorize, call),
                    }
                }
                Phase::Trace => (Phase::Traced, cx.hooks.trace_start(cx.id, &cx.prepared.sql)),
                Phase::Traced => {
                    let due = cx.hooks.progress.filter(|(_, period)| *period <= INSTRUCTIONS_MIN);
                    (Phase::Progressed, due.map(|(hook, _)| Callback::Progress(hook)))
                }
                Phase::Progressed if is_set => return Err(Error::interrupted()),
                Phase::Busy if !is_set => return Err(RequestError::Busy.into()),
                Phase::Progressed | Phase::Busy => (Phase::Send, None),
                Phase::Evaluate => match self.evaluate(cx)? {
                    None => (Phase::Send, None),
                    call => (self.phase, call),
                },
                Phase::Send | Phase::InFlight => {
                    let attempt = match self.phase {
                        Phase::Send => self.send(cx)?,
                        _ => cx.remote.resume(cx.id, is_set)?,
                    };
                    match attempt.map(|attempt| self.on_attempt(cx, attempt)).transpose()? {
                        None => (
                            Phase::InFlight,
                            cx.hooks.progress.map(|(hook, _)| Callback::Progress(hook)),
                        ),
                        Some(Err(next)) => next,
                        Some(Ok(cursor)) => return Ok(Step::Done(cursor)),
                    }
                }
            };
            if let Some(callback) = callback {
                return Ok(Step::Call(callback));
            }
        }
    }

    fn evaluate(&mut self, cx: &mut Context<'_>) -> Result<Option<Callback>> {
        let Some(evaluation) = &mut self.evaluation else { return Ok(None) };
        let next = match self.nesting.is_disturbed {
            true => Err(nesting::refusal()),
            false => evaluation.advance(cx.db, cx.remote),
        };
        next.inspect_err(|_| cx.remote.count_failure(cx.prepared))
    }

    /// Returns `None` if the request is still in flight.
    fn send(&self, cx: &mut Context<'_>) -> Result<Option<Attempt>> {
        let Some(sql) = cx.prepared.remote_sql() else {
            cx.remote.sql.set_last_insert_rowid(cx.db.last_insert_rowid());
            return Ok(Some(Ok(Rows::default())));
        };
        if !cx.prepared.is_read_only() {
            cx.hooks.check_write()?;
            if cx.hooks.traces_statements() && self.evaluation.is_none() {
                cx.remote.check_no_triggers(cx.prepared)?;
            }
        }
        // The hook may have been set after the writes.
        if cx.remote.transaction.access >= Access::Write && cx.remote.sql.is_commit(sql) {
            cx.hooks.check_write()?;
        }
        let answers = self.evaluation.as_ref().map(|it| it.answers().clone());
        let authorized = cx.authorization.keys();
        let callbacks = (answers.is_some() || authorized.is_some())
            .then(|| Arc::new(Callbacks { answers, authorized }));
        let request = Statement { callbacks, ..Statement::with(sql, self.args.clone()) };
        cx.remote.link.waited = self.busy.map(|(_, since)| since.elapsed());
        if self.evaluation.is_some()
            && cx.prepared.usage() == Use::Write
            && let Err(error) = cx.remote.keep_lock(cx.id.address())
        {
            return Ok(Some(Err(error)));
        }
        let pauses = cx.hooks.progress.is_some();
        cx.remote.start((cx.id, cx.prepared), request, cx.db.last_insert_rowid(), pauses)
    }

    /// Takes the calls that a pass has lacked.
    fn add_calls(&mut self, cx: &mut Context<'_>, calls: MissingCalls) -> Result<()> {
        self.phase = Phase::Evaluate;
        if let Some(evaluation) = &mut self.evaluation {
            return evaluation.add(calls);
        }
        let usage = cx.prepared.usage();
        if usage == Use::Query {
            cx.remote.hold_snapshot_for(cx.id.address(), cx.prepared)?;
        }
        let is_by_rows =
            matches!(usage, Use::Query | Use::Constant) && cx.remote.link.has_partial_results();
        self.evaluation = Some(Box::new(Evaluation::new(calls, is_by_rows)));
        Ok(())
    }

    /// Returns the statement's rows, or else the way to another attempt.
    fn on_attempt(
        &mut self,
        cx: &mut Context<'_>,
        attempt: Attempt,
    ) -> Result<std::result::Result<Cursor, Retry>> {
        use ConnectionError::Request;
        Ok(Err(match (attempt, cx.remote.link.busy) {
            (Err(Request(RequestError::Sql(SqlError { missing: Some(calls), .. }))), _) => {
                self.add_calls(cx, *calls)?;
                (Phase::Evaluate, None)
            }
            (Err(Request(RequestError::Sql(SqlError { code: code::SCHEMA, .. }))), _)
                if self.schema_retries < SCHEMA_RETRIES_MAX =>
            {
                self.schema_retries += 1;
                *cx.authorization = Authorization::default();
                cx.remote.describe_again(cx.prepared, true)?;
                (Phase::Authorize, None)
            }
            (Err(Request(RequestError::Busy)), BusyPolicy::Handler(hook))
                if cx.remote.is_intact() =>
            {
                let (calls, since) = self.busy.unwrap_or_else(|| (0, Instant::now()));
                self.busy = Some((calls.saturating_add(1), since));
                (Phase::Busy, Some(Callback::Busy(hook, calls)))
            }
            (mut attempt, _) => {
                if let (Ok(rows), None, false) =
                    (&attempt, &self.evaluation, cx.remote.is_autocommit())
                {
                    cx.remote.batch.observe(cx.prepared, rows);
                }
                match attempt.as_mut().ok().and_then(|rows| rows.missing.take()) {
                    Some(calls) => self.add_calls(cx, *calls)?,
                    None => self.evaluation = None,
                }
                cx.db.set_last_insert_rowid(cx.remote.sql.state().last_insert_rowid);
                let cursor = cx.remote.conclude((cx.id, cx.prepared), attempt);
                // The commit of a failed statement keeps what `OR FAIL` keeps.
                let committed = cx.remote.release_lock(cx.id.address());
                if committed.is_err() && cursor.is_ok() {
                    let state = cx.remote.sql.state();
                    cx.remote.sql.set_changes(0, state.total_changes - state.changes);
                }
                return cursor.and_then(|cursor| committed.and(Ok(Ok(cursor))));
            }
        }))
    }
}

/// The next phase, and the callback that precedes it.
type Retry = (Phase, Option<Callback>);
