//! The interface between the simulated world and the storage of its nodes.
//!
//! A [`Tier`] gives each data directory a [`Volume`], which performs the node's calls on its copies.
//! [`MemoryTier`] keeps them in memory. The `quorate-sim-storage` binary has the other tier, with
//! SQLite and the log store on files.
//!
//! The checks are the same for both. They see a copy as a [`MemoryEngine`] with the rows of the
//! workloads' tables, and a log as the world's own model of it. A real [`LogStore`] must agree with
//! that model.

mod memory;
mod shard_files;

use std::fmt::Debug;

use quorate_node::DirectRead;
use quorate_node::engine::memory::MemoryEngine;
use quorate_node::engine::{Effect, Engine, Fault, Work};
use quorate_node::raft::{Entry, LogRead, UnreadableEntry};
use quorate_node::shard::{EngineCall, EngineResponse, StageId};
use quorate_node::sql::{Position, Response, Statement, Value};
use quorate_node::transfer::{CopyCall, CopyResult};
use quorate_node::{Generation, Identity, Index, LogId, Recovered, StorageOp, Window};

use crate::counts::Counts;
use crate::outcome::{CheckResult, Violation};
use crate::plan::random::SimRng;
use crate::plan::{Action, Plan};

pub use memory::MemoryTier;

/// The prefix of the tables of [`Tier::draw_sql`], which the checks do not model.
pub const UNMODELLED: &str = "x_";

/// One copy of a shard in a volume.
pub type CopyId = (LogId, Generation);

/// An engine's response, with its shard's log and the epoch of its call.
pub type TaggedResponse = (LogId, u64, EngineResponse);

/// Something to do with an open copy.
pub type Edit<'a> = &'a mut dyn FnMut(&mut dyn Engine) -> Result<(), Fault>;

/// A kind of storage.
pub trait Tier: Debug + Sync {
    /// Whether it has files, which fill a disk by themselves and take time to inspect.
    fn has_files(&self) -> bool;

    /// Scales the sizes and rates of a plan, before its run starts.
    fn adapt(&self, _plan: &mut Plan) {}

    /// Whether it can carry out a scheduled action. A run skips the others.
    fn supports(&self, _action: &Action) -> bool {
        true
    }

    /// Creates the volume of a new node.
    fn create_volume(&self, identity: &Identity) -> Box<dyn Volume>;

    /// Returns the effects with which `model` makes the same changes to the workloads' tables as the
    /// tier's engine does with `effect`. Leaves `model` as it was.
    ///
    /// # Errors
    /// The effects are malformed, or do not apply to `model`.
    fn model_effect(&self, effect: Effect, _model: &mut MemoryEngine) -> Result<Effect, Fault> {
        Ok(effect)
    }

    /// The content of a file from [`Volume::export`] or [`Tier::edit_file`], if it is readable.
    fn read_file(&self, file: &[u8]) -> Option<MemoryEngine>;

    /// Opens such a file, or else an empty copy, and returns the file after `edit`.
    ///
    /// # Errors
    /// The file cannot be opened, or `edit` has failed.
    fn edit_file(&self, file: Option<&[u8]>, edit: Edit<'_>) -> Result<Vec<u8>, Fault>;

    /// Makes a statement recognizable without changing what it does.
    fn tag(&self, statement: &mut Statement, tag: Value) {
        // The memory engine ignores unused arguments.
        statement.args.push(tag);
    }

    /// Whether this is the last tag of a statement.
    fn has_tag(&self, statement: &Statement, tag: &Value) -> bool {
        statement.args.last() == Some(tag)
    }

    /// Draws a write with SQL that only this tier can run, or `None` to leave a client's turn to
    /// its workload. It may change only tables whose names begin with [`UNMODELLED`].
    fn draw_sql(&self, _context: &mut Context<'_>) -> Option<Vec<Statement>> {
        None
    }
}

impl Default for &dyn Tier {
    fn default() -> Self {
        &MemoryTier
    }
}

/// The parts of the world that a call to the storage may use.
#[derive(Debug)]
pub struct Context<'a> {
    /// The simulated time in nanoseconds.
    pub now: u64,
    /// Whether faults may still be injected.
    pub has_faults: bool,
    /// The source of the tier's random choices.
    pub rng: &'a mut SimRng,
    /// The run's counters.
    pub counts: &'a mut Counts,
}

impl Context<'_> {
    /// Draws a number below `bound`.
    pub fn below(&mut self, bound: u64) -> u64 {
        self.rng.below(bound)
    }
}

/// A failure of the disk during one call. A call that does not use the disk may not notice it.
#[derive(Clone, Debug)]
pub struct InjectedFault {
    /// The error that the call meets: [`Fault::Full`] or [`Fault::Io`].
    pub fault: Fault,
    /// Whether it comes so late that the call takes effect nevertheless.
    pub is_late: bool,
}

impl From<Fault> for InjectedFault {
    fn from(fault: Fault) -> Self {
        Self { fault, is_late: false }
    }
}

/// Damage to a copy that its checksums reveal.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Damage {
    /// One page, which most calls do not read.
    Page,
    /// The whole file, rather than a single page.
    File,
}

/// How a process ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Ending {
    /// It completes its writes to the log and exits.
    Exit,
    /// It is killed. The operating system keeps what it has written.
    Kill,
    /// Its host loses power, and any part of what is not synced.
    PowerLoss,
}

/// The files of one data directory, and the engines that its process has open on them.
///
/// `open` is the generation that a shard's engine has open. A [`Violation`] reports that the
/// storage has broken its own contract.
pub trait Volume: Debug {
    /// A file-system backup, as it would be after a kill.
    fn duplicate(&self) -> Box<dyn Volume>;

    /// The volume of the node that replaces this one, whose log store has the `state`. The new node
    /// can import the old one's copies.
    fn successor(&self, state: &Recovered, identity: &Identity) -> Box<dyn Volume>;

    /// The real log store, if there is one.
    fn log_store(&mut self) -> Option<&mut dyn LogStore> {
        None
    }

    /// Performs a call of a shard's writer or readers. Returns `None` if it has no response, or a
    /// [task](Volume::run_task) will give it.
    fn call_engine(
        &mut self,
        shard: (LogId, Option<Generation>),
        call: &EngineCall,
        fault: Option<InjectedFault>,
        context: &mut Context<'_>,
    ) -> Result<Option<EngineResponse>, Violation>;

    /// Answers a read on the thread of its client, unless it has to go to the node.
    fn read_directly(
        &mut self,
        open: Option<Generation>,
        read: (DirectRead, &Work),
        context: &mut Context<'_>,
    ) -> Option<Response>;

    /// Notes that a call has failed, so that the copy is not used until it is reopened.
    fn abandon_engine(&mut self, _copy: CopyId) {}

    /// Closes a shard's engine, which discards any open transaction.
    fn close_engine(&mut self, shard: (LogId, Option<Generation>));

    /// Performs a file operation, and returns its result if it has one.
    fn call_files(
        &mut self,
        log: LogId,
        call: CopyCall,
        fault: Option<Fault>,
        context: &mut Context<'_>,
    ) -> Option<CopyResult>;

    /// The number of background tasks that have been started since the last call.
    fn take_started_tasks(&mut self) -> usize {
        0
    }

    /// Runs the oldest background task, and returns the responses that it gives.
    fn run_task(&mut self, _context: &mut Context<'_>) -> Vec<TaggedResponse> {
        Vec::new()
    }

    /// Performs all or part of a writer's call, for a process that is about to end.
    fn interrupt_engine(
        &mut self,
        shard: (LogId, Option<Generation>),
        call: &EngineCall,
        context: &mut Context<'_>,
    );

    /// Like [`Volume::interrupt_engine`], for a file operation.
    fn interrupt_files(&mut self, log: LogId, call: CopyCall, context: &mut Context<'_>);

    /// Ends the process that uses the volume.
    fn end_process(&mut self, ending: Ending, context: &mut Context<'_>);

    /// The generations of a shard that have a file, in order.
    fn generations(&self, log: LogId) -> Vec<Generation>;

    /// The committed content of a copy, if it exists and can be read.
    fn content(&self, copy: CopyId) -> Option<&MemoryEngine>;

    /// The copy itself, in a tier that keeps it in memory.
    fn in_memory(&mut self, _copy: CopyId) -> Option<&mut MemoryEngine> {
        None
    }

    /// The number of a shard's archived copies, as far as they are known.
    fn archived(&self, _log: LogId) -> usize {
        0
    }

    /// Whether the volume has ever had files of a shard.
    fn has_held(&self, log: LogId) -> bool;

    /// The position of a copy's last commit.
    fn position(&self, copy: CopyId) -> Option<Position>;

    /// The position that a copy is certain to keep in a power loss.
    fn synced_at(&self, copy: CopyId) -> Option<Position>;

    /// The content of a staged file.
    fn staged(&self, log: LogId, stage: StageId) -> Option<MemoryEngine>;

    /// Checks what [`Volume::content`] leaves out of an open copy, and returns a hash of it, if
    /// there is any. That must be the same for all copies at one position.
    fn audit(&mut self, _copy: CopyId) -> Result<Option<u64>, Violation> {
        Ok(None)
    }

    /// A self-contained file with the committed content of a copy, as for a backup.
    fn export(&mut self, copy: CopyId) -> Result<Vec<u8>, Fault>;

    /// Receives a file for a restore. Returns false if it is refused at once.
    fn upload(&mut self, log: LogId, number: u64, file: Vec<u8>) -> bool;

    /// Whether a copy exists and is neither damaged nor misplaced.
    fn is_intact(&self, copy: CopyId) -> bool;

    /// Whether a copy's file was replaced by that of another shard.
    fn is_misplaced(&self, copy: CopyId) -> bool;

    /// Inflicts `damage` on the file of `copy`.
    fn damage(&mut self, copy: CopyId, damage: Damage, context: &mut Context<'_>);

    /// The files of a copy, for [`Volume::misplace`] on any volume of the tier.
    fn take_image(&self, copy: CopyId) -> Option<CopyImage>;

    /// Replaces the files of a copy while no process is running.
    fn misplace(&mut self, copy: CopyId, other: CopyImage);

    /// The disk space of all copies, and of the files that are being transferred, in bytes.
    fn copy_bytes(&self) -> u64;
}

/// A copy apart from its volume.
#[derive(Clone, Debug)]
pub struct CopyImage {
    /// The content of the copy, in an in-memory engine.
    pub content: MemoryEngine,
    /// Its files by name, in a tier that has files.
    pub files: Vec<(String, Vec<u8>)>,
}

impl Clone for Box<dyn Volume> {
    fn clone(&self) -> Self {
        self.duplicate()
    }
}

/// A real log store. The world passes it every operation that becomes durable in its model.
pub trait LogStore {
    /// Starts a process, and returns what it recovers. With `loses_records`, some of the store's
    /// records are destroyed first.
    fn start(
        &mut self,
        window: Window,
        loses_records: bool,
        context: &mut Context<'_>,
    ) -> Result<Recovered, Violation>;

    /// Makes `ops` durable, also while no process is running.
    fn append(&mut self, ops: &[StorageOp]) -> CheckResult;

    /// Starts to append `ops` in a process that is about to end.
    fn append_last(&mut self, ops: &[StorageOp], ending: Ending, context: &mut Context<'_>);

    /// Whether those operations have taken effect. Call after [`Volume::end_process`].
    fn has_kept_last(&mut self) -> bool;

    /// Reads durable entries of `log` back from the store.
    fn read(&mut self, log: LogId, read: LogRead) -> Result<Vec<Entry>, UnreadableEntry>;

    /// Flips a bit in each of these entries. Returns false, and changes nothing, if that could look
    /// like a torn write.
    fn corrupt(&mut self, log: LogId, entries: &[Index], context: &mut Context<'_>) -> bool;

    /// Frees disk space, as [`quorate_node::Output::ReclaimSpace`] asks.
    fn reclaim(&mut self, spare_bytes: u64);

    /// Sets the size of the disk and the part that other programs take, and returns how much the
    /// data directory takes apart from [`Volume::copy_bytes`]. All are in bytes.
    fn measure(&mut self, total_bytes: u64, foreign_bytes: u64) -> u64;
}
