//! Admits client requests within the process's limits on request size and memory.
//!
//! Memory is reserved as a request arrives, so a client holds only what it has sent. An HTTP body
//! that does not fit is discarded. A message on a WebSocket or native connection must be read to
//! the end before it can be refused, so [`MeteredReader`] lets one such message at a time exceed
//! the budget, and pauses the others.

use std::io;
use std::pin::Pin;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use clap::Args;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use quorate_node::budget::{
    MemoryBudget, Overloaded, Reservation, SMALL_BYTES_MAX, TINY_BYTES_MAX,
};
use tokio::io::{AsyncRead, ReadBuf};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, Sleep};

use crate::Error;

/// The value of `Retry-After` in the response to a refused request.
pub(crate) const RETRY_AFTER_SECONDS: u64 = 1;
/// While memory is short, a request must arrive within this time, plus that for its size at
/// [`SLOW_BYTES_PER_MS`].
const SLOW_AFTER: Duration = Duration::from_secs(5);
const SLOW_BYTES_PER_MS: u64 = 10_000;
/// The interval at which a request that is paused or stalled is checked.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// A connection may buffer this much of a message without a reservation, so that it can always
/// receive a `COMMIT`.
const UNMETERED_BYTES_MAX: usize = 4 * TINY_BYTES_MAX;
/// Limits one read, because its bytes are counted only afterwards.
const READ_BYTES_MAX: usize = 32 * 1024;
const DEFAULT_SIZE_MEGABYTES: u16 = 256;
const SIZE_MEGABYTES_MAX: u16 = 480;

static BYTES_MAX: AtomicUsize = AtomicUsize::new(DEFAULT_SIZE_MEGABYTES as usize * 1_000_000);
static BUDGET: OnceLock<MemoryBudget> = OnceLock::new();
/// The right to receive one message beyond the budget.
static OVERDRAFT: Semaphore = Semaphore::const_new(1);

/// The flags that limit the size and memory of requests.
#[derive(Args, Clone, Copy, PartialEq, Eq, Default, Debug)]
#[command(next_help_heading = "Size limits")]
#[non_exhaustive]
pub struct RequestSizeArgs {
    /// Maximum size of one SQL request with its parameters, in megabytes
    /// [default: 256, or 1/32 of the available memory if that is less]
    #[arg(long, env = "QUORATE_MAX_REQUEST_SIZE", value_name = "MB",
        value_parser = clap::value_parser!(u16).range(1..=i64::from(SIZE_MEGABYTES_MAX)))]
    pub max_request_size: Option<u16>,
    /// Memory for all SQL requests in progress, in megabytes; further ones get a retryable error
    /// [default: 256, or a sixteenth of the available memory if that is less]
    #[arg(long, env = "QUORATE_REQUEST_MEMORY", value_name = "MB",
          value_parser = clap::value_parser!(u16).range(1..))]
    pub request_memory: Option<u16>,
}

impl RequestSizeArgs {
    pub(crate) fn check(&self) -> Result<(), Error> {
        Error::unless_within("--max-request-size", self.max_request_size, 1..=SIZE_MEGABYTES_MAX)?;
        Error::unless_within("--request-memory", self.request_memory, 1..=u16::MAX)
    }

    /// Sets the limits for this process. Call before [`budget`] and before serving requests.
    pub fn apply(&self) {
        let bytes_in = |megabytes: u16| usize::from(megabytes).saturating_mul(1_000_000);
        let size = self
            .max_request_size
            .map_or_else(|| bytes_in(DEFAULT_SIZE_MEGABYTES).min(largest_affordable()), bytes_in);
        BYTES_MAX.store(size, Ordering::Relaxed);
        let default = || quorate_system::memory::fit(bytes_in(MemoryBudget::DEFAULT_MEGABYTES));
        let bytes = self.request_memory.map_or_else(default, bytes_in);
        BUDGET.get_or_init(|| MemoryBudget::new(bytes));
    }
}

/// One request may exceed the budget, and a node may hold copies of several: its own, forwarded ones
/// and replicated ones. With twice this size, nodes of 128 and 256 MiB ran out of memory.
fn largest_affordable() -> usize {
    let bytes =
        quorate_system::memory::available().and_then(|bytes| usize::try_from(bytes / 32).ok());
    bytes.unwrap_or(usize::MAX)
}

/// Maximum size of an SQL request, in bytes.
pub(crate) fn request_bytes_max() -> usize {
    BYTES_MAX.load(Ordering::Relaxed)
}

/// This process's memory budget for requests.
pub(crate) fn budget() -> &'static MemoryBudget {
    BUDGET.get_or_init(MemoryBudget::default)
}

/// The memory of a request that is still arriving.
pub(crate) struct PartialRequest {
    budget: &'static MemoryBudget,
    memory: Reservation,
    /// The size that determined the class of `memory`.
    expected: usize,
    received: usize,
    started: Instant,
    refusals_before: u64,
}

impl PartialRequest {
    /// Starts a request that will have at least `expected` bytes.
    pub(crate) fn new(budget: &'static MemoryBudget, expected: usize) -> Self {
        let (memory, refusals_before) = (budget.reservation_for(expected), budget.refusals());
        Self { budget, memory, expected, received: 0, started: Instant::now(), refusals_before }
    }

    /// Covers the first `bytes` bytes of the request.
    pub(crate) fn grow_to(&mut self, bytes: usize) -> Result<(), Overloaded> {
        self.received = bytes;
        if self.expected <= SMALL_BYTES_MAX && bytes > SMALL_BYTES_MAX {
            (self.memory, self.expected) = (self.budget.admit(bytes, false)?, bytes);
        }
        self.memory.grow_to(bytes)
    }

    /// Whether the request arrives so slowly that it must give up its memory, which has been short
    /// since it began.
    pub(crate) fn is_too_slow(&self) -> bool {
        let transfer = Duration::from_millis(self.received as u64 / SLOW_BYTES_PER_MS);
        self.budget.refusals() > self.refusals_before
            && self.started.elapsed() > SLOW_AFTER + transfer
    }

    /// The reservation to keep until the request is answered.
    pub(crate) fn into_reservation(self) -> Reservation {
        self.memory
    }
}

/// Counts the bytes of an incomplete message against a budget. Reads fail with
/// [`io::ErrorKind::OutOfMemory`] if the message [is too slow](PartialRequest::is_too_slow).
pub(crate) struct MeteredReader<R> {
    inner: R,
    /// Returns how many more bytes of the current message are known to follow.
    bytes_to_come: fn(&R) -> usize,
    budget: &'static MemoryBudget,
    /// Bytes that have been read and not reported as consumed.
    buffered: usize,
    message: Option<MeteredMessage>,
}

/// An incomplete message of more than [`UNMETERED_BYTES_MAX`] bytes.
struct MeteredMessage {
    request: PartialRequest,
    overdraft: Overdraft,
    next_check: Pin<Box<Sleep>>,
}

enum Overdraft {
    NotNeeded,
    /// Reading is paused until the permit or the budget is available.
    Waiting(BoxFuture<'static, Option<SemaphorePermit<'static>>>),
    Granted {
        _permit: Option<SemaphorePermit<'static>>,
    },
}

impl<R> MeteredReader<R> {
    /// Creates a reader that estimates a message's size from the buffer that it is read into.
    pub(crate) fn new(inner: R, budget: &'static MemoryBudget) -> Self {
        Self { inner, bytes_to_come: |_| 0, budget, buffered: 0, message: None }
    }

    /// The stream, for writing.
    pub(crate) fn stream_mut(&mut self) -> &mut R {
        &mut self.inner
    }

    /// Also uses `bytes_to_come` for that estimate.
    pub(crate) fn with_size_hint(self, bytes_to_come: fn(&R) -> usize) -> Self {
        Self { bytes_to_come, ..self }
    }

    /// The bytes that have been read since the last message, including those that it left over.
    pub(crate) fn buffered_bytes(&self) -> usize {
        self.buffered
    }

    /// Records that `bytes` bytes were discarded without ending the current message.
    pub(crate) fn discard(&mut self, bytes: usize) {
        self.buffered = self.buffered.saturating_sub(bytes);
    }

    /// Releases the memory of a complete message, which the caller must now admit or drop.
    /// `leftover` bytes of later messages have been read already.
    pub(crate) fn end_message(&mut self, leftover: usize) {
        (self.buffered, self.message) = (leftover, None);
    }
}

impl MeteredMessage {
    fn new(budget: &'static MemoryBudget, expected: usize) -> Self {
        let next_check = Box::pin(tokio::time::sleep(CHECK_INTERVAL));
        let request = PartialRequest::new(budget, expected);
        Self { request, overdraft: Overdraft::NotNeeded, next_check }
    }

    /// Waits until the message may grow beyond `bytes` bytes.
    fn poll_room(&mut self, context: &mut Context<'_>, bytes: usize) -> Poll<io::Result<()>> {
        while self.next_check.as_mut().poll(context).is_ready() {
            if self.request.is_too_slow() {
                return Poll::Ready(Err(io::Error::new(io::ErrorKind::OutOfMemory, Overloaded)));
            }
            if matches!(self.overdraft, Overdraft::Waiting(_))
                && self.request.grow_to(bytes).is_ok()
            {
                self.overdraft = Overdraft::NotNeeded;
            }
            self.next_check.as_mut().reset(Instant::now() + CHECK_INTERVAL);
        }
        if matches!(self.overdraft, Overdraft::NotNeeded) && self.request.grow_to(bytes).is_err() {
            self.overdraft = Overdraft::Waiting(OVERDRAFT.acquire().map(Result::ok).boxed());
        }
        if let Overdraft::Waiting(permit) = &mut self.overdraft {
            self.overdraft = Overdraft::Granted { _permit: ready!(permit.poll_unpin(context)) };
        }
        self.request.received = bytes;
        Poll::Ready(Ok(()))
    }
}

impl<R: AsyncRead + Unpin> AsyncRead for MeteredReader<R> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self { inner, bytes_to_come, budget, buffered, message } = self.get_mut();
        if *buffered > UNMETERED_BYTES_MAX {
            let expected = buffered.saturating_add(bytes_to_come(inner).max(buffer.remaining()));
            let metered = message.get_or_insert_with(|| MeteredMessage::new(budget, expected));
            if let Err(error) = ready!(metered.poll_room(context, *buffered)) {
                *message = None;
                return Poll::Ready(Err(error));
            }
        }
        let before = buffer.filled().len();
        if buffer.remaining() <= READ_BYTES_MAX {
            ready!(Pin::new(inner).poll_read(context, buffer))?;
        } else {
            // A part of the buffer has to be zeroed first, which takes longer than a short read.
            let mut part = ReadBuf::new(buffer.initialize_unfilled_to(READ_BYTES_MAX));
            ready!(Pin::new(inner).poll_read(context, &mut part))?;
            let read = part.filled().len();
            buffer.advance(read);
        }
        *buffered += buffer.filled().len() - before;
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};

    use super::*;

    const SENT: usize = 4 * UNMETERED_BYTES_MAX;

    /// A connection on which part of a message has been sent, and its other end.
    async fn sending(budget: &'static MemoryBudget) -> (MeteredReader<DuplexStream>, DuplexStream) {
        let (server, mut client) = tokio::io::duplex(SENT);
        client.write_all(&vec![0; SENT]).await.unwrap();
        (MeteredReader::new(server, budget), client)
    }

    /// Reads as much as possible without waiting, and returns the number of buffered bytes.
    async fn read_available(reader: &mut MeteredReader<DuplexStream>) -> usize {
        let mut chunk = [0; 1024];
        while let Some(read) = tokio::task::unconstrained(reader.read(&mut chunk)).now_or_never() {
            read.unwrap();
        }
        reader.buffered_bytes()
    }

    #[tokio::test]
    async fn one_message_at_a_time_exceeds_the_budget_and_slow_ones_give_way() {
        let budget: &MemoryBudget = Box::leak(Box::new(MemoryBudget::new(0)));
        let (mut slow, _client) = sending(budget).await;
        assert_eq!((read_available(&mut slow).await, budget.used()), (SENT, SENT));
        let request = &mut slow.message.as_mut().unwrap().request;
        request.started -= SLOW_AFTER * 2;
        assert!(!request.is_too_slow(), "memory is not short");

        let (mut overdrawn, _client) = sending(budget).await;
        let (mut paused, _client) = sending(budget).await;
        assert_eq!(read_available(&mut overdrawn).await, SENT);
        assert!(read_available(&mut paused).await < SENT / 2);
        overdrawn.end_message(0);
        assert_eq!(read_available(&mut paused).await, SENT);

        let error = slow.read_u8().await.unwrap_err();
        assert_eq!((error.kind(), budget.used()), (io::ErrorKind::OutOfMemory, 0));
    }
}
