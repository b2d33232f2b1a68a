//! The types in which SQL travels from a client to SQLite and back.

mod error;
mod ids;
mod request;
mod response;
mod state;
mod value;

pub use error::{RequestError, SqlError, SqlErrorKind};
pub use ids::{IdempotencyKey, Position, SessionId, ShardId, TransactionId};
pub use request::{Consistency, ConsistencyToken, Op, SqlRequest};
pub use response::{Outcome, Reply};
pub use state::ConnectionState;
pub use value::{Column, Rows, Statement, Transaction, Value};
