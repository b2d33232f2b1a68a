//! The engines and transfers of a node without their threads, for a simulator.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::mpsc;
use std::time::Instant;

use quorate_node::DirectRead;
use quorate_node::engine::Work;
use quorate_node::shard::{EngineCall, EngineCallKind, EngineResponse};
use quorate_node::sql::Response;
use quorate_node::transfer::{CopyCall, CopyResult};
use quorate_node::{LogId, NodeId};

use super::engines::{Engines, TaggedResponse};
use super::transfers::{Export, ExportSource, Receiver, ShardTransfers};
use quorate_copies::CopyFiles;
use quorate_sqlite::spool::{RESULT_BYTES_DEFAULT, Spooler};
use quorate_sqlite::{BRIEF_TIME, ensure_temp_dir};

/// Performs the calls of a node on its copies with the code of [`Runtime`](super::Runtime), but on
/// the calling thread and one at a time. Background work becomes [steps](quorate_sqlite::task::take_steps).
pub struct SteppedCopies {
    files: CopyFiles,
    exports: BTreeMap<u64, Export>,
    receiver: Receiver,
    incoming: BTreeMap<LogId, ShardTransfers>,
    engines: Engines,
    sender: mpsc::Sender<TaggedResponse>,
    responses: mpsc::Receiver<TaggedResponse>,
}

impl SteppedCopies {
    /// Prepares the data directory `dir` of `node` as a starting node does, and makes this thread
    /// [use steps](quorate_sqlite::task::use_steps).
    #[must_use]
    pub fn new(node: NodeId, dir: &Path) -> Self {
        quorate_sqlite::task::use_steps();
        ensure_temp_dir(dir);
        let (files, (sender, responses)) = (CopyFiles::new(dir), mpsc::channel());
        // The next start tries again.
        let _ = files.remove_temporary_files();
        files.reserve_log_space();
        let spooler = Spooler::new(node, dir, RESULT_BYTES_DEFAULT);
        let for_pool = sender.clone();
        let engines = Engines::new(dir, spooler, move |response| _ = for_pool.send(response));
        Self {
            exports: BTreeMap::new(),
            receiver: Receiver::new(files.clone()),
            incoming: BTreeMap::new(),
            engines: engines.unwrap_or_else(|error| unreachable!("no thread is spawned: {error}")),
            files,
            sender,
            responses,
        }
    }

    /// Carries out [`quorate_node::Output::Engine`]. See [`Self::responses`].
    pub fn call_engine(&mut self, log: LogId, call: EngineCall) {
        // No call is ever running when another is made, so supervision has nothing to report.
        if !matches!(call.kind, EngineCallKind::Supervise(_))
            && let Some(job) = self.engines.call(log, call)
        {
            let deadline = Instant::now() + BRIEF_TIME;
            job.run_directly(&self.engines.pool(), deadline, &mut |it| _ = self.sender.send(it));
        }
    }

    /// Takes the responses that calls and steps have given, each with its log and epoch.
    pub fn responses(&mut self) -> impl Iterator<Item = (LogId, u64, EngineResponse)> {
        self.responses.try_iter()
    }

    /// Answers a read that the node's permits have admitted, unless it has to go to the node.
    #[must_use]
    pub fn read_directly(&self, read: DirectRead, transaction: &Work) -> Option<Response> {
        self.engines.engine(read.log()).upgrade()?.read_directly(read, transaction)
    }

    /// Closes the engine of a copy whose shard was dropped, for
    /// [`quorate_node::Output::CloseEngine`].
    pub fn close_engine(&mut self, log: LogId) {
        self.engines.close(log);
    }

    /// Closes the files of the copies that have been idle for long enough.
    pub fn suspend_idle(&mut self) {
        let pool = self.engines.pool();
        self.engines.suspend_idle(Instant::now()).into_iter().for_each(|job| job.submit(&pool));
    }

    /// Carries out [`quorate_node::Output::Copy`], and returns the result, if the call has one.
    pub fn call_files(&mut self, log: LogId, call: &CopyCall) -> Option<CopyResult> {
        let (export, result) = match *call {
            CopyCall::Export { export, live } => {
                return Some(self.export(log, export, ExportSource::Live(live)));
            }
            CopyCall::ExportUpload { export, upload } => {
                return Some(self.export(log, export, ExportSource::Upload(upload)));
            }
            CopyCall::Read { export, at, len, known, compress } => {
                let open = self.exports.get_mut(&export)?;
                let limited = open.source.limit_wal_growth();
                (export, limited.and_then(|_| open.read(at, len, known, compress)))
            }
            CopyCall::EndExport { export } => {
                self.exports.remove(&export);
                return None;
            }
            _ => {
                return self.receiver.handle_call(log, self.incoming.entry(log).or_default(), call);
            }
        };
        Some(match result {
            Ok((hash, data)) => CopyResult::Read { export, hash, data },
            Err(fault) => {
                self.exports.remove(&export);
                CopyResult::ExportFailed { export, fault }
            }
        })
    }

    fn export(&mut self, log: LogId, export: u64, source: ExportSource) -> CopyResult {
        match Export::open(&self.files, (log, export, source), || true) {
            Ok(open) => {
                let (at, bytes) = (open.source.position(), open.source.bytes());
                self.exports.insert(export, open);
                CopyResult::Exported { export, at, bytes }
            }
            Err(fault) => CopyResult::ExportFailed { export, fault },
        }
    }

    /// Evicts archived copies, as [`quorate_node::Output::ReclaimSpace`] asks.
    pub fn evict_archives(&self, spare_bytes: u64) {
        self.files.evict_archives(spare_bytes);
    }
}
