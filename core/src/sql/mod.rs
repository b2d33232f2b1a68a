//! The types in which SQL travels from a client to SQLite and back.
//!
//! A request is an [`Op`] and a [`Transaction`]. Every hop passes both on unchanged, with its own
//! id and deadline, and the [`Response`] returns the same way. This module depends only on ids.

mod classify;
mod error;
mod ids;
mod inputs;
mod journal;
pub mod lexer;
mod request;
mod response;
mod spool;
mod state;
mod suspects;
mod value;

pub(crate) use classify::resized_table;
pub use classify::{BeginMode, SavepointCommand, StatementKind};
pub use error::{Applied, Failover, Loss, RequestError, SqlError, SqlErrorKind};
pub use ids::{
    ConsistencyToken, Home, IdempotencyKey, Position, SessionId, ShardId, TransactionId,
    TransactionKey, UserId,
};
pub use inputs::Inputs;
pub(crate) use inputs::random_stream;
pub use journal::{Digest, Journal, JournalStep};
pub use request::{Consistency, IsShared, Op, Origin, Request, Resume, StepCount, TransactionMode};
pub use response::{Outcome, Reply, Response};
pub use spool::{SpoolId, SpoolOperation, SpoolRequest, SpooledRows};
pub use state::{ConnectionState, StateChange};
pub use suspects::{ServerProcess, Suspects};
pub use value::{Column, Description, Rows, Statement, Transaction, Value};
