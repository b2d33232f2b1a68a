//! Effects that exceed one log entry: the owner hands them out in chunks, and other copies apply
//! the chunks in one open transaction. Memory use is bounded by a chunk plus the largest row.

use bytes::Bytes;
use quorate_engine::{Effect, ExecuteResult, Fault, SqlLimits};

use super::apply::{ApplyStream, entry_fault};
use super::spool::{CapturedEffects, Spool};
use crate::errors::fault;
use crate::execute::transaction::BatchOutput;
use crate::files::open::{BEGIN_IMMEDIATE, io_fault, run};
use crate::{EngineState, SqliteEngine};

/// The bytes of spooled effects that are returned with the outcomes.
const HEAD_BYTES: usize = 256 * 1024;

/// The spooled effects of the open transaction.
pub(crate) struct SpoolReader {
    spool: Spool,
    offset: u64,
}

impl SqliteEngine {
    /// Turns a finished batch into its result, and keeps the effects that do not fit in an entry.
    pub(crate) fn publish(
        &mut self,
        batch: BatchOutput,
        limits: &SqlLimits,
    ) -> Result<ExecuteResult, Fault> {
        let BatchOutput { outcomes, ends, effects } = batch;
        let CapturedEffects { spool, exceeds_entry } = effects;
        if exceeds_entry {
            let total = spool.len();
            self.spool = Some(SpoolReader { spool, offset: 0 });
            let effects = self.next_chunk(HEAD_BYTES.min(limits.effect_bytes))?;
            let spooled = total - effects.len() as u64;
            return Ok(ExecuteResult { outcomes, effects, ends, spooled, footprint: None });
        }
        let bytes = spool.into_vec().map_err(|error| io_fault(&self.path, &error))?;
        Ok(ExecuteResult { outcomes, effects: bytes.into(), ends, spooled: 0, footprint: None })
    }

    pub(crate) fn next_chunk(&mut self, bytes: usize) -> Result<Bytes, Fault> {
        let misuse = Fault::Misuse { call: "read_spool", state: "no effects are spooled" };
        let SpoolReader { spool, offset } = self.spool.as_mut().ok_or(misuse)?;
        let chunk = spool.read(*offset, bytes).map_err(|error| io_fault(&self.path, &error))?;
        *offset += chunk.len() as u64;
        Ok(chunk.into())
    }

    /// Applies a chunk, and begins the transaction if it is the first.
    pub(crate) fn apply_next_chunk(&mut self, chunk: &Effect) -> Result<(), Fault> {
        if self.state == EngineState::Idle {
            self.refresh_applier()?;
            self.syncer.note_wal_size();
            run(&self.applier.conn, BEGIN_IMMEDIATE).map_err(fault)?;
            self.state = EngineState::Applying;
        }
        let stream = self.staged.get_or_insert_with(|| ApplyStream::new(self.meta));
        let applied = self.applier.feed(stream, &chunk.effects);
        applied.map_err(|error| entry_fault(error, chunk.at))
    }
}
