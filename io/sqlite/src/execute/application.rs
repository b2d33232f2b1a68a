//! Compiles and runs one statement with the [additions](quorate_sql::application) of its
//! application. They reach neither other clients nor the engine's own statements.

use std::cell::{Cell, OnceCell, RefCell, RefMut};
use std::hash::{BuildHasher as _, RandomState};
use std::sync::{Arc, LazyLock};

use quorate_engine::{InputSource, SqlLimits};
use quorate_sql::application::{
    Action, Answers, Application, Callbacks, Definitions, Function, MissingCalls, Operand, Pass,
    Stop,
};
use quorate_sql::{ConnectionState, Inputs, SqlError, SqlErrorKind, Statement, Value};
use rusqlite::{Connection, ffi};

use super::settings::{Setting, Settings};
use crate::errors::ExecError;
use crate::ffi::application::within;
use crate::ffi::inputs::with_inputs;

/// The most definitions of each kind. Each name in a statement is compared with all of them.
const DEFINITIONS_MAX: usize = 2_000;
/// The limit on the size of the actions in a description, in bytes.
const ACTION_BYTES_MAX: usize = 4 << 20;
/// The size of the largest additions that [`CacheKeys`] keeps in memory between requests, in bytes.
const RETAINED_BYTES_MAX: usize = 16 << 10;

/// More than any time zone is ahead of UTC, in seconds. SQLite adds an offset without checking for an overflow.
const UTC_OFFSET_MAX: i64 = 2 * 86_400;

/// Keeps a statement apart in the statement cache from the same text with other additions. Its key is the
/// text behind a comment, which has a hash of the additions that clients cannot guess.
#[derive(Default)]
pub(super) struct CacheKeys {
    /// The additions last seen, and their comment. A framework sends the same dozens of definitions with every
    /// statement, and comparing them is much faster than hashing them.
    last: Option<(Additions, String)>,
}

/// The application, the actions that it has authorized, and whether it trusts the schema.
type Additions = (Option<Arc<Application>>, Option<Vec<[u8; 8]>>, bool);

impl CacheKeys {
    pub(super) fn key(&mut self, scope: &ApplicationScope, sql: &str) -> String {
        static SECRET: LazyLock<RandomState> = LazyLock::new(RandomState::new);
        let additions: Additions =
            (scope.application.clone(), scope.authorized().map(<[_]>::to_vec), scope.trusts_schema);
        if let Some((_, comment)) = self.last.as_ref().filter(|(last, _)| *last == additions) {
            return [comment, sql].concat();
        }
        let comment = format!("/*{:x}*/", SECRET.hash_one(&additions));
        let key = [&comment, sql].concat();
        let is_small = quorate_codec::encoded_len(&additions) <= RETAINED_BYTES_MAX;
        self.last = is_small.then_some((additions, comment));
        key
    }
}

/// An object that a statement uses, and that an application cannot supply.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Use {
    /// The application's function in an index, a generated column or a `CHECK`.
    SchemaFunction,
    Collation,
    Module,
}

/// The state of one statement. SQLite's callbacks share it.
#[derive(Default)]
pub(crate) struct ApplicationScope {
    application: Option<Arc<Application>>,
    callbacks: Option<Arc<Callbacks>>,
    trusts_schema: bool,
    is_described: bool,
    definitions: OnceCell<Definitions>,
    /// The first reason for which the statement must fail.
    refusal: RefCell<Option<SqlError>>,
    /// The actions of a statement that is described, and their size.
    actions: RefCell<(Vec<Action>, usize)>,
    /// Set once the actions have been checked in another way.
    is_authorized: Cell<bool>,
    /// Created by the first call of a function. Most statements make none.
    pass: RefCell<Option<Box<Pass>>>,
}

impl ApplicationScope {
    /// Returns `None` if the client has added nothing.
    pub(super) fn of(state: &ConnectionState, statement: &Statement) -> Option<Box<Self>> {
        (state.application.is_some() || statement.callbacks.is_some()).then(|| {
            Box::new(Self {
                application: state.application.clone(),
                callbacks: statement.callbacks.clone(),
                trusts_schema: Settings(state.settings).is_on(Setting::TrustedSchema),
                is_described: statement.describe,
                ..Self::default()
            })
        })
    }

    /// Calls `work`, which compiles or runs the statement.
    ///
    /// # Errors
    /// As for `work`, or the statement lacks answers. The caller must undo it in either case.
    pub(super) fn run<T>(
        &self,
        conn: &Connection,
        work: impl FnOnce() -> Result<T, ExecError>,
    ) -> Result<T, ExecError> {
        let result = within(conn, self, || match self.answers() {
            Some(answers) => with_inputs(inputs_of(answers), work).0,
            None => work(),
        });
        match (result, self.pass.take().and_then(|it| it.into_missing()), self.refusal.take()) {
            (Err(ExecError::Fault(fault)), ..) => Err(fault.into()),
            // A limit may have ended the whole transaction. Any other error may be due to a placeholder.
            (Err(ExecError::Sql(error)), ..) if error.is_transient() => Err(ExecError::Sql(error)),
            (_, Some(missing), _) => Err(ExecError::Sql(SqlError::unanswered(missing))),
            (_, _, Some(refusal)) => Err(ExecError::Sql(refusal)),
            (result, None, None) => result,
        }
    }

    fn pass(&self) -> RefMut<'_, Box<Pass>> {
        RefMut::map(self.pass.borrow_mut(), Option::get_or_insert_default)
    }

    fn answers(&self) -> Option<&Answers> {
        self.callbacks.as_ref()?.answers.as_ref()
    }

    pub(super) fn authorized(&self) -> Option<&[[u8; 8]]> {
        self.callbacks.as_ref()?.authorized.as_deref()
    }

    /// Stops comparing the statement's actions with the authorized ones.
    pub(super) fn set_authorized(&self) {
        self.is_authorized.set(true);
    }

    pub(super) fn take_actions(&self) -> Vec<Action> {
        self.actions.take().0
    }

    pub(crate) fn disabled(&self) -> u8 {
        self.application.as_ref().map_or(0, |it| it.disabled)
    }

    pub(crate) fn is_refused(&self) -> bool {
        self.refusal.borrow().is_some()
    }

    pub(crate) fn has_placeholders(&self) -> bool {
        self.pass.borrow().as_deref().is_some_and(Pass::has_placeholders)
    }

    fn refuse(&self, kind: SqlErrorKind, code: i32, message: impl Into<String>) {
        self.refusal.borrow_mut().get_or_insert_with(|| SqlError::new(kind, code, message));
    }

    fn definitions(&self) -> &Definitions {
        self.definitions.get_or_init(|| {
            let Some(application) = &self.application else { return Definitions::default() };
            let count = |it: &Definitions| {
                it.functions.len().max(it.collations.len()).max(it.modules.len())
            };
            application.definitions().filter(|it| count(it) <= DEFINITIONS_MAX).unwrap_or_else(
                || {
                    let message = format!(
                        "the program's definitions are malformed, or more than {DEFINITIONS_MAX}"
                    );
                    self.refuse(SqlErrorKind::Unsupported, 0, message);
                    Definitions::default()
                },
            )
        })
    }

    /// The application's function for a call, with its index. `has_own` says that the server has one too.
    pub(crate) fn find(
        &self,
        name: &[u8],
        arguments: Option<u16>,
        has_own: bool,
    ) -> Option<(usize, &Function)> {
        let index = self.definitions().find(name, arguments)?;
        Some((index, &self.definitions().functions[index]))
            .filter(|(_, it)| !(has_own && it.is_fallback))
    }

    /// The values to which the application has lowered SQLite's limits, by their numbers.
    pub(crate) fn limits<const COUNT: usize>(&self) -> [i32; COUNT] {
        /// The least length that SQLite itself accepts.
        const LENGTH_MIN: i32 = 30;
        let mut limits = [i32::MAX; COUNT];
        for (number, value) in self.application.iter().flat_map(|it| &it.limits) {
            let place = usize::try_from(*number).ok().and_then(|at| limits.get_mut(at));
            let least = if *number == ffi::SQLITE_LIMIT_LENGTH { LENGTH_MIN } else { 0 };
            place.into_iter().for_each(|it| *it = least.max(*value));
        }
        limits
    }

    /// The flags that give `function` the restrictions of the client's `trusted_schema`.
    pub(crate) fn flags_of(&self, function: &Function) -> u32 {
        match self.trusts_schema || function.flags & ffi::SQLITE_INNOCUOUS.cast_unsigned() != 0 {
            true => function.flags,
            false => function.flags | ffi::SQLITE_DIRECTONLY.cast_unsigned(),
        }
    }

    /// Refuses the statement if `name` means something of the application's.
    pub(crate) fn check_use(&self, kind: Use, name: &str) {
        let is_in = |names: &[String]| names.iter().any(|it| it.eq_ignore_ascii_case(name));
        let (what, place) = match kind {
            Use::SchemaFunction => ("function", "in an index, a generated column or a CHECK of"),
            Use::Collation if is_in(&self.definitions().collations) => ("collation", "on"),
            Use::Module if is_in(&self.definitions().modules) => ("virtual table module", "on"),
            Use::Collation | Use::Module => return,
        };
        let message = format!(
            "the program's {what} {name} cannot be used {place} a Quorate database. If the server has one of \
             that name, `prefer-server = {name}` in the pointer file chooses it"
        );
        self.refuse(SqlErrorKind::Unsupported, 0, message);
    }

    /// If the application has an authorizer, records an action for it or checks that it was allowed.
    pub(crate) fn check_action(&self, action: impl FnOnce() -> Action) {
        if self.is_authorized.get() {
            return;
        }
        let Some(authorized) = self.authorized() else { return };
        let action = action();
        if self.is_described {
            let (actions, bytes) = &mut *self.actions.borrow_mut();
            *bytes += size_of::<Action>() + quorate_codec::encoded_len(&action);
            match *bytes <= ACTION_BYTES_MAX {
                true => actions.push(action),
                false => self.refuse(
                    SqlErrorKind::TooLarge,
                    0,
                    "the statement is too large for an authorizer",
                ),
            }
        } else if authorized.binary_search(&action.key()).is_err() {
            self.refuse(SqlErrorKind::Statement, ffi::SQLITE_SCHEMA, "database schema has changed");
        }
    }

    fn function(&self, index: usize) -> Result<&Function, Stop> {
        self.definitions().functions.get(index).ok_or(Stop::Enough)
    }

    /// Refuses the statement if a call of `function` has ended the run for good.
    fn explain(&self, function: &Function, stop: Stop) {
        let name = &function.name;
        let message = match stop {
            Stop::Enough => return,
            Stop::TooLarge => format!(
                "the arguments of the program's function {name} exceed {} bytes",
                Pass::ARGUMENT_BYTES_MAX
            ),
            Stop::Interleaved(aggregate) => format!(
                "the program's function {name} cannot be called between the steps of its aggregate {} on a \
                 Quorate database. Declare those that have no effects deterministic, in the program or with \
                 `deterministic = NAME` in the pointer file",
                self.function(aggregate).map_or("", |it| &it.name)
            ),
        };
        self.refuse(SqlErrorKind::Unsupported, 0, message);
    }

    /// Adds a row of arguments to the call `id` of the function at `index` with [`Pass::add_row`].
    pub(crate) fn add_row(
        &self,
        id: usize,
        index: usize,
        row: Result<Vec<Operand>, Stop>,
    ) -> Result<(), Stop> {
        let function = self.function(index)?;
        let added = row.and_then(|row| self.pass().add_row(id, (index, function), &row));
        added.inspect_err(|stop| self.explain(function, *stop))
    }

    /// Closes the call `id` of the function at `index` with [`Pass::finish`]. Returns its result,
    /// or `None` for a placeholder.
    pub(crate) fn finish(
        &self,
        id: usize,
        index: usize,
        width: u16,
    ) -> Result<Option<&Operand>, Stop> {
        let function = self.function(index)?;
        let finished = self.pass().finish(id, function, width, self.answers());
        finished.inspect_err(|stop| self.explain(function, *stop))
    }

    /// Calls [`Function::UTC_OFFSET`] as `id`, if the application has it. Its placeholder is 0.
    pub(crate) fn utc_offset(&self, id: usize, time: i64) -> Option<Result<i64, Stop>> {
        let index = self.definitions().find(Function::UTC_OFFSET.as_bytes(), Some(1))?;
        let row = vec![Operand { value: Value::Integer(time), subtype: 0 }];
        let answer = self.add_row(id, index, Ok(row)).and_then(|()| self.finish(id, index, 1));
        Some(answer.map(|answer| match answer.map(|it| &it.value) {
            Some(Value::Integer(offset)) => (*offset).clamp(-UTC_OFFSET_MAX, UTC_OFFSET_MAX),
            _ => 0,
        }))
    }

    /// The number of rows to leave out, if the application takes [partial results](Answers::rows_seen).
    pub(super) fn rows_seen(&self) -> Option<u64> {
        self.answers()?.rows_seen
    }

    /// Takes the call at which a partial result ends, if the run has ended at one.
    pub(super) fn take_pause(&self) -> Option<MissingCalls> {
        self.rows_seen()?;
        self.pass.borrow_mut().take_if(|pass| pass.is_paused())?.into_missing()
    }

    /// Closes the call `id`, whose result is not needed.
    pub(crate) fn discard(&self, id: usize) {
        self.pass().discard(id);
    }
}

/// The client chooses these inputs, as it could by defining `random` itself. The cluster's secret has no part
/// in them, so they reveal nothing about the random numbers of others.
fn inputs_of(answers: &Answers) -> InputSource {
    let mut inputs = Inputs::default();
    (inputs.times, inputs.nonce) = (vec![answers.time], Some(answers.seed));
    InputSource::new(Some(Arc::new(inputs)), &SqlLimits::default())
}
