//! The requests, responses and pure state machines of an SQL client, which do not know how a server
//! executes or replicates SQL.
//!
//! A request is an [`Op`] and [`Statements`]. Every hop passes both on unchanged, with its own
//! id and deadline, and the [`Response`] returns the same way.
//!
//! This crate uses no sockets, files, clocks, threads or OS randomness. It executes no SQL, and knows
//! a cluster only by its [`Layout`](client::Layout).
#![forbid(unsafe_code)]

pub mod application;
pub mod client;
pub mod connection;
pub mod copy_report;
pub mod feed;
pub mod lexer;
pub mod limits;
pub mod packed;
pub mod spool;
pub mod temp;

mod classify;
mod error;
mod ids;
mod inputs;
mod journal;
mod layout;
mod observation;
mod request;
mod response;
mod state;
mod suspects;
mod value;

pub use classify::{BeginMode, SavepointCommand, StatementKind, resized_table};
pub use error::{Applied, Failover, Loss, RequestError, SqlError, SqlErrorKind};
pub use ids::{
    ClientConnection, ConsistencyToken, Grant, Home, IdempotencyKey, Position, SessionId, ShardId,
    TransactionId, TransactionKey, UserId,
};
pub use inputs::{Inputs, random_stream};
pub use journal::{Digest, Journal, JournalStep};
pub use observation::Observation;
pub use request::{Consistency, IsShared, Op, Origin, Request, Resume, StepCount, TransactionMode};
pub use response::{Outcome, PendingReads, Predecessors, Reply, Response};
pub use spool::handle::{SpoolId, SpoolOperation, SpoolRequest, SpooledRows};
pub use state::{ConnectionState, StateChange};
pub use suspects::{ServerProcess, Suspects};
pub use value::{Column, ColumnOrigin, Description, Rows, Statement, Statements, Value};
