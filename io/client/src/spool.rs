//! Reads spooled results from their holder. See [`quorate_sql::spool`] for the protocol.
//!
//! This low-level module is shared by the client and the server's gateways. Applications use
//! [`super::RowStream`].

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;

use quorate_sql::spool::{Cell, CellDecoder, IDLE_TIMEOUT, MalformedCell};
use quorate_sql::{Op, Reply, Response, SpoolId, SpoolOperation, SpoolRequest, SpooledRows};
use thiserror::Error;
use tokio::sync::{mpsc, oneshot};

pub use super::row_stream::RowAssembler;

/// A lease is renewed this many times per idle timeout, so that one failure does not end it.
const RENEWALS_PER_TIMEOUT: u32 = 6;

/// The rows of a spooled result could not be read to the end.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
#[error("the result is incomplete: {0}")]
pub struct IncompleteResult(String);

impl From<MalformedCell> for IncompleteResult {
    fn from(error: MalformedCell) -> Self {
        Self(error.to_string())
    }
}

type Page = Result<Vec<u8>, IncompleteResult>;
type Transport = dyn Fn(SpoolOperation) -> Pin<Box<dyn Future<Output = Page> + Send>> + Send + Sync;

/// Keeps a spool from expiring, and releases it when the last clone is dropped.
#[derive(Clone)]
pub struct SpoolLease {
    transport: Arc<Transport>,
    /// Dropping it ends the task that renews the lease.
    _alive: Arc<oneshot::Sender<()>>,
}

impl fmt::Debug for SpoolLease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SpoolLease").finish_non_exhaustive()
    }
}

impl SpoolLease {
    /// Takes responsibility for a spool. `send` sends a request to the database that produced it.
    ///
    /// # Panics
    /// If called outside a Tokio runtime.
    pub fn new<F>(id: SpoolId, send: impl Fn(Op) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Response> + Send + 'static,
    {
        let transport: Arc<Transport> = Arc::new(move |operation| {
            let response = send(Op::Spool(SpoolRequest { id, operation }));
            Box::pin(async move {
                match response.await.reply {
                    Reply::Page(page) => Ok(page),
                    Reply::Failed(error) => Err(IncompleteResult(error.to_string())),
                    _ => Err(MalformedCell.into()),
                }
            })
        });
        let (alive, mut dropped) = oneshot::channel();
        let send = Arc::clone(&transport);
        tokio::spawn(async move {
            let interval = IDLE_TIMEOUT / RENEWALS_PER_TIMEOUT;
            while tokio::time::timeout(interval, &mut dropped).await.is_err() {
                let _ = send(SpoolOperation::Renew).await;
            }
            // If this request is lost, the spool expires.
            let _ = send(SpoolOperation::Release).await;
        });
        Self { transport, _alive: Arc::new(alive) }
    }

    /// Checks that the spool can still be read.
    ///
    /// # Errors
    /// It has expired, or its holder is unreachable.
    pub async fn check(&self) -> Result<(), IncompleteResult> {
        (self.transport)(SpoolOperation::Renew).await.map(|_| ())
    }

    /// Starts reading one statement's rows from this spool. The reader stays one page ahead of its
    /// caller.
    ///
    /// # Panics
    /// If called outside a Tokio runtime.
    #[must_use]
    pub fn read(&self, rows: SpooledRows) -> SpoolReader {
        let SpooledRows { mut start, end, .. } = rows;
        let (sender, pages) = mpsc::channel(1);
        let (send, remaining) = (Arc::clone(&self.transport), end.saturating_sub(start));
        tokio::spawn(async move {
            while start < end
                && let Ok(slot) = sender.reserve().await
            {
                let page = send(SpoolOperation::Read { start, end }).await;
                let length = page.as_ref().map_or(0, Vec::len);
                slot.send(page);
                start = if length == 0 { end } else { start + length as u64 };
            }
        });
        SpoolReader { pages, remaining, decoder: CellDecoder::default(), _lease: self.clone() }
    }
}

/// Reads the cells of one statement's spooled rows.
#[derive(Debug)]
pub struct SpoolReader {
    pages: mpsc::Receiver<Page>,
    /// The bytes that have not been received yet.
    remaining: u64,
    decoder: CellDecoder,
    _lease: SpoolLease,
}

impl SpoolReader {
    /// Returns the next cell, or `None` if [`Self::next_page`] must be called first.
    ///
    /// # Errors
    /// The data is invalid.
    pub fn next_cell(&mut self) -> Result<Option<Cell<'_>>, IncompleteResult> {
        Ok(self.decoder.next_cell()?)
    }

    /// Waits for the next page. Returns false if all cells have been read. Safe to cancel.
    ///
    /// # Errors
    /// The spool or its holder was lost. All later calls fail too.
    pub async fn next_page(&mut self) -> Result<bool, IncompleteResult> {
        if self.remaining == 0 {
            return if self.decoder.is_empty() { Ok(false) } else { Err(MalformedCell.into()) };
        }
        let ended = || IncompleteResult("the remaining rows could not be fetched".to_owned());
        let page = self.pages.recv().await.ok_or_else(ended)??;
        self.remaining = self.remaining.saturating_sub(page.len() as u64);
        self.decoder.push(&page);
        Ok(true)
    }
}
