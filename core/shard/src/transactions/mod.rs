//! The table of a copy's interactive transactions, whose statements arrive in several requests.
//!
//! An open transaction is in one of three states:
//!
//! ```text
//! Begin --> Private ---------+
//!   |          | escalation  +--> Committing --> Ended
//!   +-----> Locked ----------+
//!
//! Begin --> ReadOnly --------------------------> Ended
//! ```
//!
//! A *locked* transaction is a batch of its own. It stays open in the owner's engine, and its
//! changes become one log entry when it commits. A *private* one runs in a workspace and keeps a
//! journal. If it is concurrent it may write there, and its commit repeats the journal in an
//! ordinary batch. Otherwise its first write *escalates* it: it takes the lock, repeats the journal
//! and continues as a locked transaction. While transactions wait for the lock, its holder stays
//! private if it can, so that the [next one](successors) need not wait until the commit is durable.
//! Invariants:
//!
//! * No other write runs while a transaction holds the lock, apart from the commits of earlier
//!   holders. Other writers wait in order of arrival, and while one waits the transaction may be
//!   idle only briefly.
//! * A transaction of the owner never outlives its Raft term or a reopening of the copy. An abort
//!   rolls it back entirely, and its next request receives the reason.
//! * A transaction runs one request at a time, and only the step that follows those that its client
//!   has seen. One that has ended is never run again.
//! * Only the engine's writer changes the copy, and it accepts a journal only if every step has the
//!   same result again. What commits is therefore a serial execution, in which the engine chooses
//!   all rowids. [`claims`], [`ends`] and [`profiles`] only make conflicts rare; safety depends on
//!   none of them.
//! * A leadership transfer to the preferred owner and a restore wait for the locked transaction, and
//!   block new ones. Sealing and a change of the owner's rights abort all transactions.
//!
//! A commit that reaches the engine always ends the transaction: if a deferred foreign key fails,
//! everything is rolled back. This differs from SQLite, where a failed `COMMIT` leaves the
//! transaction open. Here a commit may be delivered twice, and the duplicate could commit while the
//! client is still repairing the violation.

mod activity;
mod begin;
mod claims;
mod commit;
mod deadlines;
mod ends;
mod history;
mod locked;
mod pipeline;
mod private;
mod profiles;
mod shares;
mod snapshots;
mod successors;
mod table;
mod waits;

pub use activity::OpenTransaction;
pub(super) use ends::EndGate;
pub use shares::SnapshotShares;
pub use snapshots::too_many_snapshots;
pub use table::TransactionCounters;
pub(super) use table::{Action, TransactionContext, Transactions};
