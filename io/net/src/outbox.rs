//! The sending side of a link.
//!
//! The thread that queued a few small packets encrypts and writes them itself, which is faster than
//! waking the link's task. The task writes large packets, and continues when the socket was full.

use std::io;
use std::sync::{Arc, Mutex};

use tokio::net::tcp::OwnedWriteHalf;
use tokio::sync::Notify;

use super::frame::FrameWriter;
use super::link::CloseReason;
use super::links::WriteQueue;
use super::traffic::BatchTally;
use quorate_system::lock;

/// Queued packets are coalesced into one write until it reaches this size.
const BATCH_BYTES: usize = 256 * 1024;
/// Write buffer capacity retained while more packets are queued: enough for a batch followed by a
/// large packet.
const WRITE_BUSY_BYTES: usize = 4 * BATCH_BYTES;
/// Write buffer capacity retained while the link is idle.
const WRITE_IDLE_BYTES: usize = 16 * 1024;
/// A longer queue is left to the link's task.
const DIRECT_BYTES_MAX: usize = 64 * 1024;

/// A handle that gets a link's queued packets written. Handles of the same link are equal.
#[derive(Clone, Default)]
pub struct Outbox(Arc<Shared>);

#[derive(Default)]
struct Shared {
    /// Set while the link's task is running.
    writer: Mutex<Option<LinkWriter>>,
    wake_task: Notify,
}

impl PartialEq for Outbox {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

struct LinkWriter {
    socket: Arc<OwnedWriteHalf>,
    frames: FrameWriter,
    queue: WriteQueue,
    /// The batch that is encrypted in `frames`.
    batch: Option<Batch>,
    /// An error of a direct write, for the task to report.
    error: Option<CloseReason>,
}

#[derive(Default)]
struct Batch {
    packets: usize,
    bytes: usize,
    tally: BatchTally,
    /// The number of encrypted bytes that the socket has accepted.
    written: usize,
}

/// The state of a writer after one write.
#[derive(PartialEq, Eq)]
enum Progress {
    /// Nothing is left to write.
    Idle,
    /// More data is waiting.
    Pending,
    /// The link was closed, and all its packets are written.
    Closed,
}

impl Outbox {
    /// Writes the queued packets now, or has the link's task write them. Never blocks.
    pub fn flush(&self) {
        if let Ok(mut writer) = self.0.writer.try_lock()
            && let Some(writer) = writer.as_mut().filter(|writer| writer.error.is_none())
            && writer.queue.bytes() <= DIRECT_BYTES_MAX
        {
            match writer.write() {
                Ok(Progress::Idle) => return,
                Ok(Progress::Pending | Progress::Closed) => {}
                Err(error) => writer.error = Some(error),
            }
        }
        self.wake_task();
    }

    pub(super) fn wake_task(&self) {
        self.0.wake_task.notify_one();
    }

    /// The link's write task. Runs until the queue is closed and empty, and then shuts down the
    /// socket's sending side.
    pub(super) async fn write(
        self,
        socket: OwnedWriteHalf,
        frames: FrameWriter,
        queue: WriteQueue,
    ) -> Result<(), CloseReason> {
        struct RemoveWriter(Outbox);
        impl Drop for RemoveWriter {
            fn drop(&mut self) {
                *lock(&self.0.0.writer) = None;
            }
        }
        let (socket, _guard) = (Arc::new(socket), RemoveWriter(self.clone()));
        *lock(&self.0.writer) =
            Some(LinkWriter { socket: socket.clone(), frames, queue, batch: None, error: None });
        loop {
            let progress = lock(&self.0.writer).as_mut().map(LinkWriter::write);
            match progress.unwrap_or(Ok(Progress::Closed))? {
                Progress::Idle => self.0.wake_task.notified().await,
                Progress::Pending => {
                    tokio::task::yield_now().await;
                    socket.writable().await?;
                }
                Progress::Closed => return Ok(()),
            }
        }
    }
}

impl LinkWriter {
    /// Makes one attempt to write the current batch, or a new one.
    fn write(&mut self) -> Result<Progress, CloseReason> {
        if let Some(error) = self.error.take() {
            return Err(error);
        }
        if self.batch.is_none() {
            self.batch = self.encrypt_batch()?;
        }
        if let Some(batch) = &mut self.batch {
            match self.socket.try_write(&self.frames.encrypted()[batch.written..]) {
                Ok(0) => return Err(io::Error::from(io::ErrorKind::WriteZero).into()),
                Ok(written) => batch.written += written,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    return Ok(Progress::Pending);
                }
                Err(error) => return Err(error.into()),
            }
            self.queue.record_progress();
            if batch.written < self.frames.encrypted().len() {
                return Ok(Progress::Pending);
            }
            self.queue.record_written(batch.packets, batch.bytes, &batch.tally);
            self.batch = None;
            let retained = if self.queue.is_empty() { WRITE_IDLE_BYTES } else { WRITE_BUSY_BYTES };
            self.frames.clear_output(retained);
        }
        // Packets are queued before the link is closed, so check in the opposite order.
        let is_closed = self.queue.is_closed();
        Ok(match self.queue.is_empty() {
            false => Progress::Pending,
            true if is_closed => Progress::Closed,
            true => Progress::Idle,
        })
    }

    fn encrypt_batch(&mut self) -> Result<Option<Batch>, CloseReason> {
        let mut batch = Batch::default();
        while self.frames.encrypted().len() < BATCH_BYTES
            && let Some(packet) = self.queue.try_next()
        {
            if batch.packets == 0 {
                self.frames.reserve(packet.len());
            }
            batch.packets += 1;
            batch.bytes += packet.len();
            batch.tally.add(&packet);
            self.frames.push(&packet)?;
        }
        if batch.packets == 0 {
            return Ok(None);
        }
        self.frames.flush()?;
        Ok(Some(batch))
    }
}
