//! The node's budget for all the memory that SQLite allocates.
//!
//! Everything counts, but only a client's statement is refused memory, and only beyond its
//! allowance. Small statements and the application of the log therefore never fail for lack of it.

use std::cell::Cell;

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use super::{Call, Refusal, add, with_call};

/// The bytes that a call may always allocate.
const ALLOWANCE: i64 = 2 << 20;
/// Filling an allocation of this size takes so long that the query counts as a long one. SQLite
/// calls the progress handler by the number of instructions, which can be very small.
const LARGE_BYTES: i64 = 4 << 20;
/// The default limit, unless that is more than half of the available memory.
const DEFAULT_LIMIT_MAX: u64 = 4_000_000_000;
/// Keeps [`HELD`] below the allowance.
const NO_CALL: i64 = i64::MIN / 2;
/// By default, SQLite may use at most this fraction (1/n) of the available memory.
const DEFAULT_LIMIT_DIVISOR: u64 = 2;

static USED: AtomicU64 = AtomicU64::new(0);
/// The part of [`USED`] that running calls hold beyond their allowances.
static CHARGED: AtomicU64 = AtomicU64::new(0);
static LIMIT: OnceLock<u64> = OnceLock::new();

thread_local! {
    /// The net allocation of this thread's call.
    static HELD: Cell<i64> = const { Cell::new(NO_CALL) };
}

/// Sets the budget of this process, in bytes. Has no effect once a database has been opened.
pub fn set_sql_memory_limit(bytes: u64) {
    LIMIT.get_or_init(|| bytes);
}

/// The budget for SQLite's memory, in bytes.
#[must_use]
pub fn sql_memory_limit() -> u64 {
    *LIMIT.get_or_init(|| {
        quorate_system::memory::available()
            .map_or(DEFAULT_LIMIT_MAX, |bytes| DEFAULT_LIMIT_MAX.min(bytes / DEFAULT_LIMIT_DIVISOR))
    })
}

/// The memory that SQLite has allocated in this process, in bytes.
#[must_use]
pub fn sql_memory_used() -> u64 {
    USED.load(Ordering::Relaxed)
}

/// Counts an allocation of `bytes`, or a release if that is negative. Returns false, and counts
/// nothing, if it `may_fail` and does not fit.
pub(crate) fn account_memory(bytes: i64, may_fail: bool) -> bool {
    let (used, held) = (add(&USED, bytes), HELD.get());
    let excess = (held + bytes - ALLOWANCE).max(0) - (held - ALLOWANCE).max(0);
    if excess != 0 && with_call(|call| charge(call, excess, used, may_fail)) == Some(false) {
        add(&USED, -bytes);
        return false;
    }
    HELD.set(held + bytes);
    true
}

fn charge(call: &mut Call, bytes: i64, used: u64, may_fail: bool) -> bool {
    let (held, by_all) = add_charge(call, bytes);
    if bytes < 0 || !may_fail {
        return true;
    }
    let limit = sql_memory_limit();
    if !call.tenant().may_hold(held, used, limit) {
        // A retry can help only if the call would fit once the others have ended.
        let own = ((HELD.get() - ALLOWANCE).max(0) + bytes).cast_unsigned();
        let used_alone = used.saturating_sub(by_all.saturating_sub(own));
        call.refusal = Some(match call.tenant().may_hold(own, used_alone, limit) {
            true => Refusal::Busy(
                "its memory for SQL (--sql-memory), or this user's share of it, is used up",
            ),
            false => Refusal::NeverFits,
        });
    } else if bytes < LARGE_BYTES || call.pace(true) {
        return true;
    }
    add_charge(call, -bytes);
    false
}

/// Returns what the calls of this user, and those of all users, then hold beyond their allowances.
fn add_charge(call: &Call, bytes: i64) -> (u64, u64) {
    (add(&call.tenant().memory, bytes), add(&CHARGED, bytes))
}

pub(super) fn begin_call() {
    HELD.set(0);
}

/// Stops charging the user for memory that outlives the call, such as the page cache.
pub(super) fn end_call() {
    let excess = HELD.replace(NO_CALL) - ALLOWANCE;
    if excess > 0 {
        with_call(|call| add_charge(call, -excess));
    }
}
