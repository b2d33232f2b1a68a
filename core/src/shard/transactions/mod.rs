//! The table of a copy's interactive transactions, whose statements arrive in several requests.
//!
//! An open transaction is either *locked* or on a *snapshot*, and then *committing* or *ended*:
//!
//! ```text
//! Begin, Resume --> Locked --> Committing --> Ended
//!                    |  ^                       ^
//!           demotion v  | validation            |
//! read-only ------> Snapshot -------------------+
//! ```
//!
//! A locked transaction is a batch of its own. It stays open in the owner's engine, and its changes
//! become one log entry when it commits. Invariants:
//!
//! * No other write runs while a transaction is locked. Other writers wait in order of arrival, and
//!   while one waits the transaction may be idle only briefly.
//! * A transaction of the owner never outlives its Raft term, and a locked one not a reopening of
//!   the copy. An abort rolls it back entirely, and its next request receives the reason.
//! * A transaction runs one request at a time, and only the step that follows those that its client
//!   has seen. One that has ended is never run again.
//! * A transaction continues under the lock, after a demotion or in place of a lost one, only if its
//!   journal gives the same results again. It is therefore serializable.
//! * A leadership transfer to the preferred owner and a restore wait for the locked transaction, and
//!   block new ones. Sealing and a change of the owner's rights abort it.
//!
//! A commit that reaches the engine always ends the transaction: if a deferred foreign key fails,
//! everything is rolled back. This differs from SQLite, where a failed `COMMIT` leaves the
//! transaction open. Here a commit may be delivered twice, and the duplicate could commit while the
//! client is still repairing the violation.

mod deadlines;
mod history;
mod locked;
mod snapshots;
mod table;

pub(crate) use snapshots::too_many_snapshots;
pub(super) use table::{Action, TransactionContext, Transactions};
