//! Shares a node's SQL memory, cores and spools among its users.
//!
//! The runtime wraps each engine call for a client in `run_for`. SQLite's allocator, its progress
//! handler and the spooler all run on the thread of that call, and charge its user from there.
//! Every limit is divided by [`is_within_share`]. Calls with a node's admin token have no user, and
//! may use all of a limit.
//!
//! This is scheduling, like that of the operating system: to the core, a refusal is an ordinary
//! error of the statement.

mod memory;
mod slices;
#[cfg(test)]
mod tests;

use std::cell::{OnceCell, RefCell};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};

use quorate_capacity::budget::is_within_share;
use quorate_configuration::Caller;
use quorate_sql::{SqlError, SqlErrorKind, UserId};
use rusqlite::ffi::{SQLITE_BUSY, SQLITE_INTERRUPT, SQLITE_NOMEM};

pub(crate) use self::memory::account_memory;
pub use self::memory::{set_sql_memory_limit, sql_memory_limit, sql_memory_used};
use self::slices::Query;
pub use self::slices::long_queries;
pub use self::slices::{must_yield, note_work};
use crate::StatementWatch;
use quorate_system::lock;

/// The users that hold anything.
static TENANTS: Mutex<BTreeMap<Option<UserId>, Weak<Tenant>>> = Mutex::new(BTreeMap::new());

thread_local! {
    static CALL: RefCell<Option<Call>> = const { RefCell::new(None) };
}

/// The resources that one user holds on this node.
#[derive(Debug, Default)]
pub(crate) struct Tenant {
    name: Option<String>,
    id: Option<UserId>,
    /// The memory of its running statements beyond their allowances, in bytes.
    memory: AtomicU64,
    /// The number of its long queries.
    long_queries: AtomicU64,
    /// The number of the last slice that one of them has had.
    last_slice: AtomicU64,
    /// The number of its spools.
    pub(crate) spools: AtomicU64,
    /// Their size in bytes.
    pub(crate) spool_bytes: AtomicU64,
}

impl Tenant {
    fn of(caller: Option<&Caller>) -> Arc<Self> {
        let (id, mut tenants) = (caller.map(Caller::id), lock(&TENANTS));
        tenants.get(&id).and_then(Weak::upgrade).unwrap_or_else(|| {
            tenants.retain(|_, tenant| tenant.strong_count() > 0);
            let name = caller.map(|it| it.name().to_owned());
            let tenant = Arc::new(Self { name, id, ..Self::default() });
            tenants.insert(id, Arc::downgrade(&tenant));
            tenant
        })
    }

    /// The user of this thread's call. Outside a call, that of the admin token.
    pub(crate) fn current() -> Arc<Self> {
        with_call(|call| Arc::clone(call.tenant())).unwrap_or_else(|| Self::of(None))
    }

    pub(crate) fn id(&self) -> UserId {
        self.id.unwrap_or(UserId::ADMIN_TOKEN)
    }

    /// Whether it may hold `held` of a resource, of which `used` out of `limit` are then in use.
    pub(crate) fn may_hold(&self, held: u64, used: u64, limit: u64) -> bool {
        is_within_share(self.name.as_ref().map_or(0, |_| held), used, limit)
    }
}

/// An engine call that runs a client's statements.
struct Call {
    caller: Option<Arc<Caller>>,
    /// Most calls are over before they need this.
    tenant: OnceCell<Arc<Tenant>>,
    /// `None` for the writer, which never waits for a slice because others wait for it.
    query: Option<Query>,
    /// Why the running statement was refused something.
    refusal: Option<Refusal>,
}

#[derive(Clone, Copy, Debug)]
enum Refusal {
    Busy(&'static str),
    /// The statement needs more memory than it would get if no other were running.
    NeverFits,
    /// The query was cancelled or timed out while it waited for its slice.
    Interrupted,
}

impl Call {
    fn tenant(&self) -> &Arc<Tenant> {
        self.tenant.get_or_init(|| Tenant::of(self.caller.as_deref()))
    }

    /// Waits while other long queries have the time slices. Returns false if the query must stop.
    fn pace(&mut self, is_known_long: bool) -> bool {
        let Self { caller, tenant, query: Some(query), refusal } = self else { return true };
        let tenant = || Arc::clone(tenant.get_or_init(|| Tenant::of(caller.as_deref())));
        query.pace(is_known_long, tenant).map_err(|reason| *refusal = Some(reason)).is_ok()
    }
}

fn with_call<T>(work: impl FnOnce(&mut Call) -> T) -> Option<T> {
    // SQLite may free memory while the thread exits.
    CALL.try_with(|call| call.try_borrow_mut().ok()?.as_mut().map(work)).ok().flatten()
}

/// Runs the statements of `caller`. `query` is the watch of their connection, unless that is the
/// writer's.
pub fn run_for<T>(
    caller: Option<Arc<Caller>>,
    query: Option<Arc<StatementWatch>>,
    work: impl FnOnce() -> T,
) -> T {
    struct End;
    impl Drop for End {
        fn drop(&mut self) {
            memory::end_call();
            CALL.take();
        }
    }
    note_work(caller.as_deref());
    let query = query.map(Query::new);
    CALL.set(Some(Call { caller, tenant: OnceCell::new(), query, refusal: None }));
    memory::begin_call();
    let _end = End;
    work()
}

/// Called before each statement, which waits while too many queries of its user are computing.
///
/// # Errors
/// It must not run: it was interrupted meanwhile, or too many of them are waiting.
pub(crate) fn await_start() -> Result<(), SqlError> {
    let may_run = with_call(|call| match (&call.caller, &mut call.query) {
        (Some(caller), Some(query)) => query.try_start(caller) || call.pace(true),
        _ => true,
    });
    if may_run == Some(false) { take_refusal().map_or(Ok(()), Err) } else { Ok(()) }
}

/// Called regularly by a running statement, which may have to wait. Returns false if it must stop.
pub(crate) fn pace() -> bool {
    with_call(|call| call.pace(false)).unwrap_or(true)
}

/// The error for the running statement, if it has been refused something since the last call.
pub(crate) fn take_refusal() -> Option<SqlError> {
    let (kind, code, message) = match with_call(|call| call.refusal.take())?? {
        Refusal::Busy(reason) => {
            (SqlErrorKind::Busy, SQLITE_BUSY, format!("the server is busy: {reason}; retry later"))
        }
        Refusal::NeverFits => {
            let message = "the statement needs more memory than one user may have on this server; \
                           use smaller values, or raise --sql-memory";
            (SqlErrorKind::Memory, SQLITE_NOMEM, message.to_owned())
        }
        Refusal::Interrupted => (SqlErrorKind::Timeout, SQLITE_INTERRUPT, "interrupted".to_owned()),
    };
    Some(SqlError::new(kind, code, message))
}

/// Adds `change` to a counter, and returns the result.
fn add(counter: &AtomicU64, change: i64) -> u64 {
    counter.fetch_add(change.cast_unsigned(), Ordering::Relaxed).wrapping_add_signed(change)
}
