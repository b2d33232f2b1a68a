//! The work that an engine call leaves to the thread that has made it, once that has released the node.
//!
//! A statement of an open transaction usually takes a few microseconds. Waking a worker for it, and
//! being woken by its result, takes many times as long, and all that time the transaction keeps others
//! from the write lock. So a thread that may run SQL [attempts](quorate_sqlite::SqliteEngine::perform_briefly)
//! such a call itself. Only if that is cut short does the call go to the pool.
//!
//! Unlike direct reads, attempts do not back off. A transaction mixes short and slow statements, and one
//! that is cut short has held this thread no longer than one that completes may.

use std::sync::Arc;
use std::time::Instant;

use quorate_node::shard::EngineCall;

use super::super::pool::{Job, WorkerPool};
use super::super::readers::Query;
use super::super::workspaces::Connection;
use super::{CopyEngine, TaggedResponse, WriterJob};
use quorate_system::lock;
use quorate_system::metrics::DIRECT_CALLS;

/// Work on a copy. It must be passed to [`Self::submit`] or [`Self::run_directly`].
#[must_use]
pub(crate) enum EngineJob {
    /// Work that only the pool can do.
    Blocking(Job),
    /// The calls in the writer's queue. No other thread takes any until this job has emptied it.
    Writes(Arc<CopyEngine>),
    /// A statement in a workspace or on a snapshot.
    Step(Arc<CopyEngine>, Box<Query>),
    /// The rollback of a workspace that its transaction no longer needs.
    CloseWorkspace(Arc<CopyEngine>, Connection),
}

impl EngineJob {
    /// Leaves all of the work to the pool.
    pub(crate) fn submit(self, pool: &WorkerPool) {
        match self {
            Self::Blocking(job) => pool.submit(job),
            Self::Writes(engine) => pool.submit(Box::new(move || engine.drain_writes())),
            Self::Step(engine, query) => {
                let consumer = engine.serve_queries(engine.readers.enqueue(*query));
                consumer.into_iter().for_each(|job| pool.submit(job));
                engine.release();
            }
            Self::CloseWorkspace(engine, connection) => {
                pool.submit(Box::new(move || engine.readers.recycle(connection)));
            }
        }
    }

    /// Does as much of the work as is brief on this thread, and leaves the rest to the pool. Starts no call
    /// after `deadline`. `respond` gets the responses of the calls that ran here.
    pub(crate) fn run_directly(
        self,
        pool: &WorkerPool,
        deadline: Instant,
        respond: &mut dyn FnMut(TaggedResponse),
    ) {
        let mut respond = |response| {
            DIRECT_CALLS.inc();
            respond(response);
        };
        match self {
            Self::Writes(engine) => {
                // A response is delivered before the queue is given up. Otherwise the response to a later
                // call could overtake it.
                while let Some(job) = engine.next_write() {
                    match engine.write_directly(job, deadline) {
                        Ok(response) => respond(response),
                        Err(job) => {
                            lock(&engine.queue).jobs.push_front(*job);
                            return Self::Writes(engine).submit(pool);
                        }
                    }
                }
                engine.release();
            }
            Self::Step(engine, query) if Instant::now() < deadline => {
                let discard = |connection| engine.drop_on_pool(connection);
                match engine.readers.step_briefly(&query, &discard) {
                    Some(response) => {
                        respond(engine.conclude_query(*query, response));
                        engine.release();
                    }
                    None => Self::Step(engine, query).submit(pool),
                }
            }
            Self::CloseWorkspace(engine, connection) => {
                if let Some(surplus) = engine.readers.recycle_briefly(connection) {
                    engine.drop_on_pool(Box::new(surplus));
                }
                engine.release();
            }
            job => job.submit(pool),
        }
    }
}

impl CopyEngine {
    /// Attempts a job of the writer. Returns it if it has to run on the pool.
    fn write_directly(
        &self,
        job: WriterJob,
        deadline: Instant,
    ) -> Result<TaggedResponse, Box<WriterJob>> {
        // The writer is locked only while another copy closes its files, which waits for the disk.
        if let WriterJob::Call(EngineCall { epoch, kind }) = &job
            && quorate_sqlite::belongs_to_transaction(kind)
            && Instant::now() < deadline
            && let Ok(mut writer) = self.writer.try_lock()
            && let Some(response) = writer.call_briefly(*epoch, kind)
        {
            return Ok((self.log, *epoch, response));
        }
        Err(Box::new(job))
    }
}
