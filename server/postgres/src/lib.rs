//! PostgreSQL's wire protocol, with SQLite's SQL.
//!
//! It translates no dialect and imitates no catalog. It knows neither users, sockets nor nodes: its host
//! reads the [`Opening`] of a connection, authenticates the [`Login`], and lets that serve a [`Backend`].
//!
//! The protocol announces types, whereas SQLite has them only on values. A type is therefore taken from
//! the statement, and **a value that does not fit is an error**. Nothing is guessed.
//!
//! | Module | Its job |
//! |---|---|
//! | `wire`, `startup`, `cancel` | Messages, the start of a connection, and requests to cancel |
//! | `sql` | The meaning of a statement's text, and the types that follow from it |
//! | `values` | The types, and their text and binary formats |
//! | `session` | Statements, portals, transactions and `COPY` |
//!
//! The protocol is specified at <https://www.postgresql.org/docs/current/protocol.html>.
#![forbid(unsafe_code)]

mod cancel;
mod error;
mod link;
mod session;
mod settings;
mod sql;
mod startup;
mod values;
mod wire;

use futures_util::future::BoxFuture;
use quorate_sql::{Op, RequestError, Response, Statements};
use tokio::io::{AsyncRead, AsyncWrite};

pub use self::cancel::{Cancellation, Cancellations};
pub use self::error::{Code, Error};
pub use self::startup::{Login, Opening, is_opening, turn_away};

/// The byte stream of a connection, with or without TLS.
pub trait Socket: AsyncRead + AsyncWrite + Unpin + Send {
    /// Reports that a message is complete, and that `leftover` bytes of later ones have been read.
    fn end_message(&mut self, leftover: usize);
}

/// The shard that a connection uses, with the rights of its client.
pub trait Backend: Send + Sync {
    /// Runs a request. A write may be stopped once `cancellation` is requested, but only if the response
    /// then says whether it was applied.
    fn send(
        &self,
        op: Op,
        statements: Statements,
        cancellation: Cancellation,
    ) -> BoxFuture<'_, Response>;

    /// The message for an error.
    fn describe_error(&self, error: &RequestError) -> String;
}
