//! Spooled results: rows that do not fit in a response.
//!
//! The engine that runs a statement writes such rows to a temporary file on its server, the
//! *holder*, and returns a [`SpooledRows`] handle in their place. The statement therefore finishes,
//! and releases its locks, however slowly the client reads. The client then pulls the file page by
//! page through any node with [`SpoolRequest`]s, and decodes it with a [`CellDecoder`].
//!
//! A request opts in with [`Statements::inline_bytes`]. Without it, a large result is an error.
//!
//! [`SpooledRows`]: crate::SpooledRows
//! [`SpoolRequest`]: crate::SpoolRequest
//! [`Statements::inline_bytes`]: crate::Statements::inline_bytes

mod cells;
pub(crate) mod handle;

use std::time::Duration;

pub use self::cells::{Cell, CellDecoder, MalformedCell};

/// The usual limit on the bytes of rows in a response.
pub const INLINE_BYTES: u32 = 4 * 1024 * 1024;
/// Maximum size of a page in bytes. Pages share a link with heartbeats and must not delay them.
pub const PAGE_BYTES: usize = 512 * 1024;
/// The holder deletes a spool that has not been read or renewed for this long.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
