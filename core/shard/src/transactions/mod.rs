//! The scheduler of a copy's interactive transactions, whose statements arrive in several requests.
//!
//! A transaction of the owner runs in a *workspace* on a committed state, and keeps a journal. Its
//! commit joins a batch, in which the engine's writer repeats the journal. A statement that a workspace
//! cannot run *escalates* the transaction: it moves to the writer, and is a batch of its own.
//!
//! ```text
//! Begin --> Workspace --------+
//!              | escalation   +--> committing --> ended
//!              +--> Writer ---+
//!
//! Begin --> Snapshot -----------------------------> ended
//! ```
//!
//! The mode says only when a transaction takes the write lock: at `BEGIN`, at its first write, or never.
//! It releases the lock when its commit is queued. A step of the next holder that depends on such a
//! pending commit waits for it, and runs again.
//!
//! | Module | Its job |
//! |---|---|
//! | [`locks`] | Who holds which key, and the queue of all requests that wait for one |
//! | [`waits`] | How long they wait, and when a holder loses its keys |
//! | [`commits`] | What the latest commits change, which a snapshot may lack |
//! | [`steps`], [`escalation`], [`commit`] | The way of a request through the workspace or the writer |
//! | [`direct`] | Steps that a client's thread runs while the node does not use the table |
//! | [`profiles`] | Predictions, which affect only when keys are taken |
//! | [`grace`] | The time in which a new owner admits only former holders of the lock |
//!
//! Invariants:
//!
//! * A result comes from a committed state and the transaction's own changes. Only a generated rowid
//!   follows those of pending commits.
//! * Only the engine's writer changes the copy, and it accepts a journal only if every step has the
//!   same result again. What commits is therefore a serial execution, in which the engine chooses all
//!   rowids. Keys and dependencies only prevent conflicts.
//! * No write reaches the writer's queue while a transaction holds the lock.
//! * A transaction of the owner never outlives its Raft term or a reopening of the copy. An abort
//!   rolls it back entirely, and its next request receives the reason.
//! * A transaction runs one request at a time, and only the step that follows those that its client
//!   has seen. One that has ended is never run again.
//!
//! A commit that reaches the engine always ends the transaction: if a deferred foreign key fails,
//! everything is rolled back. This differs from SQLite, where a failed `COMMIT` leaves the
//! transaction open. Here a commit may be delivered twice, and the duplicate could commit while the
//! client is still repairing the violation.

mod activity;
mod begin;
mod commit;
mod commits;
mod deadlines;
mod direct;
mod escalation;
mod grace;
mod history;
mod locks;
mod profiles;
mod shares;
mod snapshots;
mod steps;
mod table;
mod waits;

pub use activity::OpenTransaction;
pub(super) use deadlines::Conditions;
pub(super) use grace::Grace;
pub use shares::SnapshotShares;
pub use snapshots::too_many_snapshots;
pub use table::TransactionCounters;
pub(super) use table::{Action, TransactionContext, Transactions};
pub(super) use waits::Gate;
