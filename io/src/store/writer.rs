//! The writer thread, which group-commits all queued batches with one write and one sync.

use std::collections::VecDeque;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::Instant;

use quorate_core::{PersistId, StorageOp};

use super::Options;
use super::error::StoreError;
use super::item::Batch;
use super::log::Log;
use crate::lull::Lull;

/// The outcome of a submitted batch: it is durable, or it has failed.
#[derive(Debug, Clone)]
pub struct Completion {
    /// The batch's id.
    pub id: PersistId,
    /// The result. After the first error, all later batches fail too.
    pub result: Result<(), StoreError>,
}

/// A queued batch. One that failed to encode is queued too, so that no later batch becomes durable.
struct Waiting {
    id: PersistId,
    batch: Result<Batch, StoreError>,
}

impl Waiting {
    fn bytes(&self) -> usize {
        self.batch.as_ref().map_or(0, |batch| batch.bytes.len())
    }
}

#[derive(Default)]
struct Queue {
    waiting: VecDeque<Waiting>,
    /// No further batches are accepted, and the thread exits once the queue is empty.
    closing: bool,
    /// The thread has exited.
    ended: bool,
}

/// The handle to the writer thread and its queue.
pub(super) struct Writer {
    gate: Arc<Gate>,
    thread: Option<JoinHandle<()>>,
}

struct Gate {
    queue: Mutex<Queue>,
    work: Condvar,
    options: Options,
}

impl Writer {
    /// Starts the thread. It calls `complete` for every batch, in order, so `complete` must not
    /// block.
    pub(super) fn start(
        log: Log,
        options: Options,
        complete: impl FnMut(Completion) + Send + 'static,
    ) -> std::io::Result<Self> {
        let (queue, work) = Default::default();
        let gate = Arc::new(Gate { queue, work, options });
        let theirs = Arc::clone(&gate);
        let thread = thread::Builder::new()
            .name("quorate-store".to_owned())
            .spawn(move || run(&theirs, log, complete))?;
        Ok(Self { gate, thread: Some(thread) })
    }

    /// Encodes and queues a batch.
    pub(super) fn submit(&self, id: PersistId, ops: &[StorageOp]) -> Result<(), StoreError> {
        let batch = Batch::encode(ops).map_err(|why| StoreError::BadBatch { id, why });
        let waiting = Waiting { id, batch };
        let mut queue = self.gate.lock();
        if queue.ended || queue.closing {
            return Err(StoreError::Closed);
        }
        queue.waiting.push_back(waiting);
        drop(queue);
        self.gate.work.notify_one();
        Ok(())
    }

    /// Returns the number of batches that the thread has not taken yet.
    pub(super) fn waiting(&self) -> usize {
        self.gate.lock().waiting.len()
    }

    /// Writes the queued batches, seals the log, and joins the thread.
    pub(super) fn close(&mut self) {
        self.gate.lock().closing = true;
        self.gate.work.notify_one();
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
    fn take_group(&mut self, options: &Options) -> Vec<Waiting> {
        let mut group: Vec<Waiting> = Vec::new();
        let mut bytes = 0;
        while let Some(next) = self.waiting.front() {
            if !group.is_empty() && bytes + next.bytes() > options.group_bytes_max {
                break;
            }
            bytes += next.bytes();
            group.extend(self.waiting.pop_front());
        }
        group
    }
}

impl Gate {
    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits for batches. Returns `None` if the log has been idle long enough to be sealed, and an
    /// empty group when closing.
    fn next(&self, sealed: bool, lull: &mut Lull) -> Option<Vec<Waiting>> {
        let began = Instant::now();
        lull.look(began, || (!self.lock().waiting.is_empty()).then_some(()));
        let mut queue = self.lock();
        while queue.waiting.is_empty() && !queue.closing {
            if sealed {
                queue = self.work.wait(queue).unwrap_or_else(PoisonError::into_inner);
                continue;
            }
            let waited = self.work.wait_timeout(queue, self.options.seal_after);
            let (held, timeout) = waited.unwrap_or_else(PoisonError::into_inner);
            queue = held;
            if timeout.timed_out() && queue.waiting.is_empty() && !queue.closing {
                return None;
            }
        }
        let group = queue.take_group(&self.options);
        drop(queue);
        lull.ended(began);
        Some(group)
    }
}

/// Marks the queue as ended when the thread exits, even by a panic, so that later submissions fail.
struct Ended<'a>(&'a Gate);

impl Drop for Ended<'_> {
    fn drop(&mut self) {
        self.0.lock().ended = true;
    }
}

fn run(gate: &Gate, mut log: Log, mut complete: impl FnMut(Completion)) {
    let _ended = Ended(gate);
    let mut sealed = true;
    let mut lull = Lull::default();
    let mut whole = Batch::default();
    loop {
        let Some(group) = gate.next(sealed, &mut lull) else {
            // A failure poisons the log and is reported to the next batch.
            let _ = log.seal(false);
            sealed = true;
            continue;
        };
        if group.is_empty() {
            break;
        }
        write_group(&mut log, group, &mut whole, &mut complete);
        sealed = false;
    }
    if let Err(error) = log.seal(true) {
        tracing::error!(%error, "cannot close the log store cleanly");
    }
}

/// Writes a group's batches up to the first invalid one, and completes all of them.
fn write_group(
    log: &mut Log,
    group: Vec<Waiting>,
    whole: &mut Batch,
    complete: &mut impl FnMut(Completion),
) {
    whole.clear();
    let mut good = Vec::with_capacity(group.len());
    let mut rest = group.into_iter().peekable();
    while let Some(Ok(batch)) = rest.peek().map(|waiting| &waiting.batch) {
        whole.extend(batch);
        good.extend(rest.next().map(|waiting| waiting.id));
    }
    if !good.is_empty() {
        let result = log.append(whole);
        for id in good {
            complete(Completion { id, result: result.clone() });
        }
    }
    for Waiting { id, batch } in rest {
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
