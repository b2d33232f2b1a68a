//! Calls the program's callbacks.
//!
//! A callback may call SQLite again, or leave by `longjmp` or an exception. It therefore runs while this
//! library holds no lock, and while no frame on the stack owns anything. Code that needs a callback keeps its
//! state in the statement and returns [`Step::Call`], and [`drive`] resumes it with the reply.

use std::ffi::{c_int, c_uint};

use super::process::with_db;
use super::statements::sqlite3_expanded_sql;
use super::system::{DbPtr, StmtPtr};
use crate::error::code;

type Utf8 = *const u8;

pub(crate) type BusyHandler = unsafe extern "C-unwind" fn(usize, c_int) -> c_int;
pub(crate) type ProgressHandler = unsafe extern "C-unwind" fn(usize) -> c_int;
pub(crate) type Authorizer =
    unsafe extern "C-unwind" fn(usize, c_int, Utf8, Utf8, Utf8, Utf8) -> c_int;
pub(crate) type Tracer = unsafe extern "C-unwind" fn(c_uint, usize, usize, *const u8) -> c_int;
pub(crate) type LegacyTracer = unsafe extern "C-unwind" fn(usize, Utf8);
pub(crate) type LegacyProfiler = unsafe extern "C-unwind" fn(usize, Utf8, u64);

/// A function of the program, and the pointer that it was registered with.
pub(crate) type Hook<F> = (F, usize);

/// The events of `sqlite3_trace_v2`.
pub(crate) mod event {
    pub(crate) const STATEMENT: u32 = 1;
    pub(crate) const PROFILE: u32 = 2;
    pub(crate) const ROW: u32 = 4;
    pub(crate) const CLOSE: u32 = 8;
}

/// One call. Its texts belong to the statement.
#[derive(Clone, Copy)]
pub(crate) enum Callback {
    /// With the number of its earlier calls.
    Busy(Hook<BusyHandler>, c_int),
    Progress(Hook<ProgressHandler>),
    Authorize(Hook<Authorizer>, c_int, [Utf8; 4]),
    /// Runs a statement of the stand-in, which calls one of the program's functions.
    Function(StmtPtr),
    /// With the event, the address of its statement or connection, and the SQL.
    Trace(Hook<Tracer>, u32, usize, Utf8),
    /// With the statement's time in nanoseconds.
    Profile(Hook<Tracer>, StmtPtr, u64),
    LegacyTrace(Hook<LegacyTracer>, StmtPtr),
    LegacyProfile(Hook<LegacyProfiler>, Utf8, u64),
}

/// The progress of an operation that may need callbacks.
#[derive(Clone, Copy)]
pub(crate) enum Step<T> {
    Done(T),
    Call(Callback),
}

impl Callback {
    /// # Safety
    /// The statement must not have been finalized, and the caller must not be inside [`with_db`].
    pub(super) unsafe fn invoke(self) -> c_int {
        // SAFETY: each function gets the arguments that SQLite documents for it.
        unsafe {
            match self {
                Self::Busy((call, data), count) => call(data, count),
                Self::Progress((call, data)) => call(data),
                Self::Authorize((call, data), action, [a, b, c, d]) => {
                    call(data, action, a, b, c, d)
                }
                Self::Function(stmt) => loop {
                    match system!(sqlite3_step(stmt => StmtPtr) -> c_int) {
                        code::ROW => {}
                        code => break code,
                    }
                },
                Self::Trace((call, data), event, subject, sql) => call(event, data, subject, sql),
                Self::Profile((call, data), stmt, time) => {
                    call(event::PROFILE, data, stmt.address(), (&raw const time).cast())
                }
                Self::LegacyTrace((call, data), stmt) => {
                    let sql = sqlite3_expanded_sql(stmt);
                    call(data, sql);
                    system!(sqlite3_free(sql => *mut u8));
                    code::OK
                }
                Self::LegacyProfile((call, data), sql, time) => {
                    call(data, sql, time);
                    code::OK
                }
            }
        }
    }
}

/// Runs an operation on a statement to its end. `advance` gets the reply to the callback that it has asked
/// for. Returns `None` if it does, or if the connection is unusable.
///
/// The bounds of `Copy` ensure that nothing here has a destructor.
///
/// # Safety
/// `db` must be null or open.
pub(super) unsafe fn drive<T: Copy>(
    db: DbPtr,
    advance: impl Fn(&mut crate::handles::Handles, Option<c_int>) -> Option<Step<T>> + Copy,
) -> Option<T> {
    let mut reply = None;
    loop {
        // SAFETY: guaranteed by the caller. A connection that a callback has closed is not found.
        match unsafe { with_db(db, |it| advance(it, reply)) }?? {
            Step::Done(result) => return Some(result),
            // SAFETY: the statement has just asked for the call.
            Step::Call(callback) => reply = Some(unsafe { callback.invoke() }),
        }
    }
}
