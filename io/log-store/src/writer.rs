//! The writer thread, which group-commits all queued batches with one write and one sync.

use std::collections::VecDeque;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::Instant;

use quorate_raft::ids::PersistId;
use quorate_raft::storage::StorageOp;

use super::Options;
use super::error::StoreError;
use super::item::Batch;
use super::log::SegmentedLog;
use quorate_system::lock;
use quorate_system::spin_wait::SpinWait;

/// The outcome of a submitted batch: it is durable, or it has failed.
#[derive(Debug, Clone)]
pub struct Completion {
    /// The id with which the batch was submitted.
    pub id: PersistId,
    /// The result. After the first error, all later batches fail too.
    pub result: Result<(), StoreError>,
}

/// A queued batch. One that failed to encode is queued too, so that no later batch becomes durable.
struct QueuedBatch {
    id: PersistId,
    batch: Result<Batch, StoreError>,
}

impl QueuedBatch {
    fn bytes(&self) -> usize {
        self.batch.as_ref().map_or(0, |batch| batch.bytes.len())
    }
}

/// A request to reclaim space: how many bytes that may take meanwhile, and what to call afterwards.
type ReclaimRequest = (Box<dyn FnOnce() -> u64 + Send>, Box<dyn FnOnce() + Send>);

#[derive(Default)]
struct Queue {
    batches: VecDeque<QueuedBatch>,
    reclaims: Vec<ReclaimRequest>,
    /// No further batches are accepted, and the thread exits once the queue is empty.
    closing: bool,
    /// The thread has exited.
    exited: bool,
}

/// The handle to the writer thread and its queue.
pub(super) struct Writer {
    shared: Arc<WriterQueue>,
    thread: Option<JoinHandle<()>>,
}

/// Wakes the writer thread after batches have been queued.
pub struct StoreWaker(Arc<WriterQueue>);

impl StoreWaker {
    /// Wakes the writer thread.
    pub fn wake(&self) {
        self.0.work_available.notify_one();
    }
}

struct WriterQueue {
    queue: Mutex<Queue>,
    work_available: Condvar,
    options: Options,
}

impl Writer {
    /// Starts the thread. It calls `complete` for every batch, in order, so `complete` must
    /// return promptly.
    pub(super) fn start(
        log: SegmentedLog,
        options: Options,
        complete: impl FnMut(Completion) + Send + 'static,
    ) -> std::io::Result<Self> {
        let (queue, work_available) = Default::default();
        let shared = Arc::new(WriterQueue { queue, work_available, options });
        let for_thread = Arc::clone(&shared);
        let thread = thread::Builder::new()
            .name("quorate-store".to_owned())
            .spawn(move || run(&for_thread, log, complete))?;
        Ok(Self { shared, thread: Some(thread) })
    }

    /// Encodes and queues a batch, and wakes the thread.
    pub(super) fn submit(&self, id: PersistId, ops: &[StorageOp]) -> Result<(), StoreError> {
        self.enqueue(id, ops).inspect(|()| self.shared.work_available.notify_one())
    }

    /// Encodes and queues a batch, without waking the thread.
    pub(super) fn enqueue(&self, id: PersistId, ops: &[StorageOp]) -> Result<(), StoreError> {
        let batch = Batch::encode(ops).map_err(|reason| StoreError::BadBatch { id, reason });
        let queued = QueuedBatch { id, batch };
        let mut queue = self.shared.lock();
        if queue.exited || queue.closing {
            return Err(StoreError::Closed);
        }
        queue.batches.push_back(queued);
        Ok(())
    }

    pub(super) fn reclaim(&self, request: ReclaimRequest) {
        self.shared.lock().reclaims.push(request);
        self.shared.work_available.notify_one();
    }

    pub(super) fn waker(&self) -> StoreWaker {
        StoreWaker(Arc::clone(&self.shared))
    }

    /// Returns the number of batches that the thread has not taken yet.
    #[cfg(test)]
    pub(super) fn queued_batches(&self) -> usize {
        self.shared.lock().batches.len()
    }

    /// Writes the queued batches, syncs the last trailer, and joins the thread.
    pub(super) fn close(&mut self) {
        self.shared.lock().closing = true;
        self.shared.work_available.notify_one();
        if let Some(thread) = self.thread.take() {
            // If the callback panicked, the thread has already printed the panic.
            let _ = thread.join();
        }
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.close();
    }
}

impl Queue {
    /// Dequeues as many batches as fit in one frame, and at least one if there is any.
    fn take_group(&mut self, options: &Options) -> Vec<QueuedBatch> {
        let mut group: Vec<QueuedBatch> = Vec::new();
        let mut bytes = 0;
        while let Some(next) = self.batches.front() {
            if !group.is_empty() && bytes + next.bytes() > options.group_bytes_max {
                break;
            }
            bytes += next.bytes();
            group.extend(self.batches.pop_front());
        }
        group
    }
}

impl WriterQueue {
    fn lock(&self) -> MutexGuard<'_, Queue> {
        lock(&self.queue)
    }

    /// Waits for batches or a request to reclaim space. Returns `None` once closed and drained.
    fn next_group(&self, spin_wait: &mut SpinWait) -> Option<Vec<QueuedBatch>> {
        let start = Instant::now();
        spin_wait.spin(start, || (!self.lock().batches.is_empty()).then_some(()));
        let mut queue = self.lock();
        while queue.batches.is_empty() && queue.reclaims.is_empty() && !queue.closing {
            queue = self.work_available.wait(queue).unwrap_or_else(PoisonError::into_inner);
        }
        let group = queue.take_group(&self.options);
        let is_drained = queue.closing && group.is_empty();
        drop(queue);
        spin_wait.finish_wait(start);
        (!is_drained).then_some(group)
    }
}

/// Marks the thread as exited, even after a panic, so that later submissions fail.
struct ExitGuard<'a>(&'a WriterQueue);

impl Drop for ExitGuard<'_> {
    fn drop(&mut self) {
        self.0.lock().exited = true;
    }
}

fn run(shared: &WriterQueue, mut log: SegmentedLog, mut complete: impl FnMut(Completion)) {
    let _exit_guard = ExitGuard(shared);
    let mut spin_wait = SpinWait::default();
    let mut merged = Batch::default();
    loop {
        let reclaims = std::mem::take(&mut shared.lock().reclaims);
        for (bytes_max, done) in reclaims {
            log.reclaim(bytes_max());
            done();
        }
        let Some(group) = shared.next_group(&mut spin_wait) else { break };
        write_group(&mut log, group, &mut merged, &mut complete);
    }
    if let Err(error) = log.sync_trailer() {
        tracing::error!(%error, "cannot close the log store cleanly");
    }
}

/// Writes a group's batches up to the first invalid one, and completes all of them.
fn write_group(
    log: &mut SegmentedLog,
    group: Vec<QueuedBatch>,
    merged: &mut Batch,
    complete: &mut impl FnMut(Completion),
) {
    merged.clear();
    let mut valid_ids = Vec::with_capacity(group.len());
    let mut rest = group.into_iter().peekable();
    while let Some(Ok(batch)) = rest.peek().map(|queued| &queued.batch) {
        merged.extend(batch);
        valid_ids.extend(rest.next().map(|queued| queued.id));
    }
    if !valid_ids.is_empty() {
        let result = log.append(merged);
        for id in valid_ids {
            complete(Completion { id, result: result.clone() });
        }
    }
    for QueuedBatch { id, batch } in rest {
        let error = match batch {
            Err(error) => error,
            Ok(batch) => match log.append(&batch) {
                Err(error) => error,
                // Unreachable: the invalid batch before this one has poisoned the log.
                Ok(()) => StoreError::Closed,
            },
        };
        log.poison(&error);
        complete(Completion { id, result: Err(error) });
    }
}
