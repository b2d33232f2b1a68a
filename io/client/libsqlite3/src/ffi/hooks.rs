//! The exported functions that install a callback.

use std::ffi::{c_int, c_uint};

use super::Opaque;
use super::callbacks::{
    Authorizer, BusyHandler, LegacyProfiler, LegacyTracer, ProgressHandler, Tracer,
};
use super::process::with_db;
use super::system::DbPtr;
use crate::error::code;
use crate::handles::Handles;
use crate::transport::BusyPolicy;

macro_rules! write_observers {
    ($($name:ident)*) => {$(replace! {
        fn $name(db: DbPtr, call: Opaque, data: usize) -> usize {
            with_db(db, |Handles { hooks, .. }| match call.is_null() {
                true => hooks.write_observers.remove(stringify!($name)),
                false => hooks.write_observers.insert(stringify!($name), data),
            }.unwrap_or(0))
        }
    })*};
}
write_observers! {
    sqlite3_commit_hook sqlite3_rollback_hook sqlite3_update_hook sqlite3_preupdate_hook sqlite3_wal_hook
}

replace! {
    fn sqlite3_progress_handler(db: DbPtr, steps: c_int, call: Option<ProgressHandler>, data: usize) -> () {
        let progress = if steps > 0 { call.map(|call| ((call, data), steps)) } else { None };
        with_db(db, |it| it.hooks.progress = progress)
    }
    fn sqlite3_busy_timeout(db: DbPtr, milliseconds: c_int) -> c_int {
        with_db(db, |it| it.remote.link.busy = BusyPolicy::timeout(milliseconds.into())).and(Some(code::OK))
    }
    fn sqlite3_busy_handler(db: DbPtr, call: Option<BusyHandler>, data: usize) -> c_int {
        let policy = call.map_or(BusyPolicy::timeout(0), |call| BusyPolicy::Handler((call, data)));
        with_db(db, |it| it.remote.link.busy = policy).and(Some(code::OK))
    }
    fn sqlite3_set_authorizer(db: DbPtr, call: Option<Authorizer>, data: usize) -> c_int {
        with_db(db, |Handles { hooks, .. }| {
            hooks.authorizer = call.zip(Some(data));
            hooks.authorizers += 1;
            code::OK
        })
    }
    fn sqlite3_trace_v2(db: DbPtr, mask: c_uint, call: Option<Tracer>, data: usize) -> c_int {
        with_db(db, |Handles { hooks, .. }| {
            hooks.tracer = call.map(|call| ((call, data), mask));
            (hooks.legacy_tracer, hooks.legacy_profiler) = (None, None);
            code::OK
        })
    }
    fn sqlite3_trace(db: DbPtr, call: Option<LegacyTracer>, data: usize) -> usize {
        with_db(db, |Handles { hooks, .. }| {
            let current = hooks.tracer.take().map_or(0, |((_, data), _)| data);
            std::mem::replace(&mut hooks.legacy_tracer, call.zip(Some(data))).map_or(current, |it| it.1)
        })
    }
    fn sqlite3_profile(db: DbPtr, call: Option<LegacyProfiler>, data: usize) -> usize {
        with_db(db, |Handles { hooks, .. }| {
            std::mem::replace(&mut hooks.legacy_profiler, call.zip(Some(data))).map_or(0, |it| it.1)
        })
    }
    fn sqlite3_wal_autocheckpoint(db: DbPtr, pages: c_int) -> c_int {
        // In SQLite, this replaces the hook by one of its own.
        with_db(db, |it| it.hooks.write_observers.remove("sqlite3_wal_hook")).and(Some(code::OK))
    }
}
