//! The memory tier: copies are [`MemoryEngine`]s, and the world's model is the only log.

use std::collections::BTreeMap;

use quorate_node::DirectRead;
use quorate_node::configuration::RecoveredContent;
use quorate_node::engine::memory::MemoryEngine;
use quorate_node::engine::{Engine as _, Fault, Reader as _, SqlLimits, Work};
use quorate_node::shard::{EngineCall, EngineCallKind, EngineResponse, StageId};
use quorate_node::sql::{Position, Response};
use quorate_node::transfer::{CopyCall, CopyResult};
use quorate_node::{Generation, Identity, LogId, NodeId, Recovered};

use super::shard_files::ShardFiles;
use super::{Context, CopyId, CopyImage, Damage, Edit, Ending, InjectedFault, Tier, Volume};
use crate::counts::Count;
use crate::outcome::Violation;

/// The tier that keeps everything in memory.
#[derive(Clone, Copy, Debug)]
pub struct MemoryTier;

impl Tier for MemoryTier {
    fn has_files(&self) -> bool {
        false
    }

    fn create_volume(&self, _: &Identity) -> Box<dyn Volume> {
        Box::<MemoryVolume>::default()
    }

    fn read_file(&self, file: &[u8]) -> Option<MemoryEngine> {
        MemoryEngine::from_file(file)
    }

    fn edit_file(&self, file: Option<&[u8]>, edit: Edit<'_>) -> Result<Vec<u8>, Fault> {
        let copy = file.map_or_else(|| Some(MemoryEngine::default()), MemoryEngine::from_file);
        let mut copy = copy.ok_or_else(malformed)?;
        edit(&mut copy).map(|()| copy.to_file())
    }
}

#[derive(Clone, Debug, Default)]
struct MemoryVolume {
    shards: BTreeMap<LogId, ShardFiles>,
    /// The live copies of the directory's former nodes. `None` if one is not intact.
    former: BTreeMap<(NodeId, LogId), Option<MemoryEngine>>,
}

fn malformed() -> Fault {
    Fault::Corrupt("database disk image is malformed".to_owned())
}

impl MemoryVolume {
    fn files(&mut self, log: LogId) -> &mut ShardFiles {
        self.shards.entry(log).or_default()
    }

    fn perform_file_call(
        &mut self,
        log: LogId,
        call: CopyCall,
        fault: Option<Fault>,
    ) -> Option<CopyResult> {
        let source = match &call {
            CopyCall::Import { origin, live: Some(live), .. } => {
                let copy = (origin.log, *live);
                Some(if self.is_intact(copy) { self.content(copy).cloned() } else { None })
            }
            CopyCall::Import { origin, .. }
                if let Some(RecoveredContent::Upload(number)) = origin.recovered =>
            {
                self.files(log).store.uploads.get(&number).map(|file| MemoryEngine::from_file(file))
            }
            CopyCall::Import { origin, .. } => self.former.get(&(origin.node, origin.log)).cloned(),
            _ => None,
        };
        let files = self.shards.entry(log).or_default();
        match (&call, fault) {
            (CopyCall::Import { .. }, Some(fault)) => {
                Some(CopyResult::Imported { result: Err(fault) })
            }
            (CopyCall::Import { origin, at, metadata, generation, .. }, None) => {
                let result = match &source {
                    Some(Some(source)) => {
                        files.clear_faults(*generation);
                        files.store.import(source, (*at, metadata), *generation);
                        Ok(())
                    }
                    Some(None) => Err(malformed()),
                    None => Err(Fault::Missing(format!(
                        "no copy to import from former node {:?}",
                        origin.node
                    ))),
                };

                Some(CopyResult::Imported { result })
            }
            (CopyCall::StageUpload { stage, .. }, Some(fault)) => {
                Some(CopyResult::Staged { stage: *stage, result: Err(fault) })
            }
            (_, fault) => {
                if let CopyCall::Finish { generation, .. }
                | CopyCall::InstallStaged { generation, .. } = &call
                {
                    files.clear_faults(*generation);
                }
                files.store.fail = fault;
                let answer = files.execute(call);
                files.store.fail = None;
                answer
            }
        }
    }
}

/// Performs a call of the writer. Returns `None` if the copy is not open.
fn write(
    files: &mut ShardFiles,
    open: Option<Generation>,
    (kind, fault): (&EngineCallKind, Option<InjectedFault>),
    context: &mut Context<'_>,
) -> Option<Result<EngineResponse, Fault>> {
    if let Some(InjectedFault { fault, is_late: false }) = fault {
        return Some(Err(fault));
    }
    if let EngineCallKind::Open { generation, create } = *kind {
        if files.meets_bad_page(Some(generation), context.rng) && !create {
            return Some(Err(Fault::Corrupt("file is not a database".to_owned())));
        }
        if create {
            files.clear_faults(generation);
        }
        return Some(files.store.open(generation, create).and_then(|copy| {
            Ok(EngineResponse::Opened(copy.position(), copy.metadata()?, copy.file_bytes()))
        }));
    }
    let meets_bad_page = files.meets_bad_page(open, context.rng);
    let is_corrupt = files.corrupt.contains(&open?);
    let copy = files.copy(open?)?;
    let answer = match kind {
        // A scrub reads every page, and its failure leaves the engine running.
        EngineCallKind::Hash(mark, _) if is_corrupt => {
            let fault = Fault::Corrupt("a page fails its checksum".to_owned());
            return Some(Ok(EngineResponse::Hashed(*mark, Err(fault))));
        }
        EngineCallKind::Hash(mark, _) => Ok(EngineResponse::Hashed(*mark, Ok(copy.hash()))),
        _ if meets_bad_page && *kind != EngineCallKind::Rollback => return Some(Err(malformed())),
        // Occasionally the first transaction uses up the batch's time limit, leaving the rest for
        // the next call.
        EngineCallKind::Execute(batch, limits) if batch.len() > 1 && context.rng.one_in(8) => {
            copy.execute(batch, &SqlLimits { batch_ms: 0, ..*limits }).map(EngineResponse::Executed)
        }
        _ => kind.perform(copy),
    };
    Some(answer.and_then(|answer| fault.map_or(Ok(answer), |late| Err(late.fault))))
}

/// Performs a call of the readers.
fn read(
    files: &mut ShardFiles,
    open: Option<Generation>,
    (kind, fault): (&EngineCallKind, Option<InjectedFault>),
    context: &mut Context<'_>,
) -> Option<EngineResponse> {
    let key = match kind {
        EngineCallKind::CloseSnapshot(key) => {
            files.copy(open?)?.close_snapshot(*key);
            return None;
        }
        EngineCallKind::QuerySnapshot(_, key, ..) | EngineCallKind::PrivateStep(_, key, ..) => {
            Some(*key)
        }
        _ => None,
    };
    let meets_bad_page = files.meets_bad_page(open, context.rng);
    let copy = match (open.and_then(|open| files.copy(open)), fault) {
        (None, _) => Err(Fault::Io("the database is closed".to_owned())),
        _ if meets_bad_page => Err(Fault::Corrupt("malformed".to_owned())),
        (_, Some(injected)) => Err(injected.fault),
        (Some(copy), None) => {
            // The real engine releases snapshots when the WAL grows too large.
            if let Some(key) = key
                && context.rng.one_in(8)
            {
                copy.close_snapshot(key);
            }
            Ok(copy)
        }
    };
    let limits = SqlLimits::default();
    Some(match kind {
        EngineCallKind::Query(id, work, _) => {
            EngineResponse::Queried(*id, copy.and_then(|copy| copy.query(work, &limits)))
        }
        EngineCallKind::QuerySnapshot(id, key, work, _) => {
            let result = copy.and_then(|copy| copy.snapshot(*key).query(work, &limits));
            EngineResponse::Queried(*id, result)
        }
        EngineCallKind::PrivateStep(id, key, step, options) => {
            let result = copy.map(|copy| copy.step_privately(*key, step, options));
            EngineResponse::PrivateStepped(*id, result)
        }
        _ => unreachable!("{kind:?} is not for the readers"),
    })
}

/// Draws how many of a copy's unsynced commits survive.
fn draw_surviving_commits(copy: &MemoryEngine, context: &mut Context<'_>) -> usize {
    let kept = context.rng.index(copy.unsynced() + 1);
    context.counts.add_many(Count::CommitsLost, u64::from(kept < copy.unsynced()));
    kept
}

/// Undoes a random suffix of the archive renames since the last directory sync.
fn lose_unsynced_renames(files: &mut ShardFiles, context: &mut Context<'_>) {
    let kept = context.rng.index(files.unsynced() + 1);
    context.counts.add_many(Count::RenamesLost, u64::from(kept < files.unsynced()));
    files.undo_renames_after(kept);
}

impl Volume for MemoryVolume {
    fn duplicate(&self) -> Box<dyn Volume> {
        Box::new(self.clone())
    }

    fn successor(&self, state: &Recovered, _: &Identity) -> Box<dyn Volume> {
        let mut former = self.former.clone();
        for copy in state.logs.iter().filter_map(|(log, stored)| Some((*log, stored.live_copy()?)))
        {
            let content = if self.is_intact(copy) { self.content(copy) } else { None };
            former.insert((state.identity.node, copy.0), content.cloned());
        }
        Box::new(Self { shards: BTreeMap::new(), former })
    }

    fn call_engine(
        &mut self,
        (log, open): (LogId, Option<Generation>),
        EngineCall { kind, .. }: &EngineCall,
        fault: Option<InjectedFault>,
        context: &mut Context<'_>,
    ) -> Result<Option<EngineResponse>, Violation> {
        let files = self.files(log);
        if kind.is_for_readers() {
            return Ok(read(files, open, (kind, fault), context));
        }
        let Some(answer) = write(files, open, (kind, fault), context) else {
            let detail = format!("{kind:?} is called on {log:?} before the copy is opened");
            return Err(Violation::new("engine-not-open", detail));
        };
        // After a failed sync, the operating system may drop any of the unsynced commits.
        if let (EngineCallKind::Sync, Err(_), Some(open)) = (kind, &answer, open)
            && let Some(copy) = files.copy(open).filter(|copy| copy.unsynced() > 0)
        {
            copy.lose_after(draw_surviving_commits(copy, context));
        }
        Ok(Some(answer.unwrap_or_else(EngineResponse::Failed)))
    }

    fn read_directly(
        &mut self,
        open: Option<Generation>,
        (read, transaction): (DirectRead, &Work),
        context: &mut Context<'_>,
    ) -> Option<Response> {
        let files = self.files(read.log());
        let open = open?;
        if files.meets_bad_page(Some(open), context.rng) {
            return None;
        }
        let (at, outcome) = files.copy(open)?.query(transaction, &SqlLimits::default()).ok()?;
        read.finish(at, outcome)
    }

    fn abandon_engine(&mut self, copy: CopyId) {
        self.in_memory(copy).into_iter().for_each(MemoryEngine::kill);
    }

    fn close_engine(&mut self, (log, open): (LogId, Option<Generation>)) {
        open.into_iter().for_each(|open| self.abandon_engine((log, open)));
    }

    fn call_files(
        &mut self,
        log: LogId,
        call: CopyCall,
        fault: Option<Fault>,
        _: &mut Context<'_>,
    ) -> Option<CopyResult> {
        let fault = match &call {
            CopyCall::Export { live, .. } if self.files(log).corrupt.contains(live) => {
                Some(malformed())
            }
            _ => fault,
        };
        let answer = self.perform_file_call(log, call, fault);
        if let Some(CopyResult::CleanedUp { result: Ok(()), .. }) = &answer {
            self.files(log).sync_directory();
        }
        answer
    }

    fn interrupt_engine(
        &mut self,
        (log, open): (LogId, Option<Generation>),
        EngineCall { kind, .. }: &EngineCall,
        _: &mut Context<'_>,
    ) {
        let files = self.files(log);
        match (kind, open) {
            (EngineCallKind::Open { generation, create: true }, _) => {
                files.clear_faults(*generation);
                let _created = files.store.open(*generation, true);
            }
            (
                EngineCallKind::Commit(..) | EngineCallKind::Apply(..) | EngineCallKind::Sync,
                Some(open),
            ) if files.is_intact(open) => {
                let _unreported = files.copy(open).map(|copy| kind.perform(copy));
            }
            _ => {}
        }
    }

    fn interrupt_files(&mut self, log: LogId, call: CopyCall, context: &mut Context<'_>) {
        let archives = matches!(call, CopyCall::Cleanup { .. });
        let _unreported = self.perform_file_call(log, call, None);
        if archives {
            // Files are archived one by one, so the crash may interrupt the sequence.
            lose_unsynced_renames(self.files(log), context);
        }
    }

    fn end_process(&mut self, ending: Ending, context: &mut Context<'_>) {
        for files in self.shards.values_mut() {
            files.store.kill();
            if ending != Ending::PowerLoss {
                continue;
            }
            lose_unsynced_renames(files, context);
            // A partially received file has never been synced.
            if let Some(incoming) = &mut files.store.incoming {
                incoming.truncate(context.rng.index(incoming.len() + 1));
            }
            for copy in files.store.generations.values_mut() {
                copy.lose_power_after(draw_surviving_commits(copy, context));
            }
        }
    }

    fn generations(&self, log: LogId) -> Vec<Generation> {
        let files = self.shards.get(&log).into_iter();
        files.flat_map(|files| files.store.generations.keys().copied()).collect()
    }

    fn content(&self, (log, generation): CopyId) -> Option<&MemoryEngine> {
        self.shards.get(&log)?.store.generations.get(&generation)
    }

    fn in_memory(&mut self, (log, generation): CopyId) -> Option<&mut MemoryEngine> {
        self.files(log).copy(generation)
    }

    fn archived(&self, log: LogId) -> usize {
        self.shards.get(&log).map_or(0, |files| files.store.backups.len())
    }

    fn has_held(&self, log: LogId) -> bool {
        self.shards.contains_key(&log)
    }

    fn position(&self, copy: CopyId) -> Option<Position> {
        self.content(copy).map(MemoryEngine::position)
    }

    fn synced_at(&self, copy: CopyId) -> Option<Position> {
        self.content(copy).map(MemoryEngine::synced_at)
    }

    fn staged(&self, log: LogId, stage: StageId) -> Option<MemoryEngine> {
        self.shards.get(&log)?.store.staged.get(&stage).cloned()
    }

    fn export(&mut self, (log, generation): CopyId) -> Result<Vec<u8>, Fault> {
        let files = self.files(log);
        if files.corrupt.contains(&generation) {
            return Err(malformed());
        }
        let missing = || Fault::Missing(format!("generation {generation}"));
        files.copy(generation).map(|copy| copy.to_file()).ok_or_else(missing)
    }

    fn upload(&mut self, log: LogId, number: u64, file: Vec<u8>) -> bool {
        self.files(log).store.uploads.insert(number, file);
        true
    }

    fn is_intact(&self, (log, generation): CopyId) -> bool {
        self.shards.get(&log).is_some_and(|files| files.is_intact(generation))
    }

    fn is_misplaced(&self, (log, generation): CopyId) -> bool {
        self.shards.get(&log).is_some_and(|files| files.misplaced.contains(&generation))
    }

    fn damage(&mut self, (log, generation): CopyId, damage: Damage, _: &mut Context<'_>) {
        let files = self.files(log);
        files.corrupt.insert(generation);
        files.partly_readable.extend((damage == Damage::Page).then_some(generation));
    }

    fn take_image(&self, copy: CopyId) -> Option<CopyImage> {
        Some(CopyImage { content: self.content(copy)?.clone(), files: Vec::new() })
    }

    fn misplace(&mut self, (log, generation): CopyId, other: CopyImage) {
        self.files(log).misplace(generation, other.content);
    }

    fn copy_bytes(&self) -> u64 {
        self.shards.values().map(|files| files.store.disk_bytes()).sum()
    }
}
