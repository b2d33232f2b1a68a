//! An in-memory implementation of the transfer file operations, for tests and the simulator.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::api::{ChunkData, ChunkHash, ChunkLayout, CopyCall, CopyResult};
use quorate_engine::memory::MemoryEngine;
use quorate_engine::{Engine as _, Fault, MetadataRecord};
use quorate_raft::ids::Generation;
use quorate_shard::StageId;
use quorate_sql::Position;

/// All files of one shard on one node.
#[derive(Clone, Debug, Default)]
pub struct MemoryFiles {
    /// Installed copies. The log store records which generation is live.
    pub generations: BTreeMap<Generation, MemoryEngine>,
    /// A partially received snapshot.
    pub incoming: Option<Vec<u8>>,
    /// Files uploaded to this node, by upload ID.
    pub uploads: BTreeMap<u64, Vec<u8>>,
    /// The transfer ID and partial content of a file being staged.
    pub staging: Option<(u64, Vec<u8>)>,
    /// Staged files that await their restore entry.
    pub staged: BTreeMap<StageId, MemoryEngine>,
    /// Snapshots being sent to other nodes, by export ID.
    pub exports: BTreeMap<u64, Vec<u8>>,
    /// Archived copies, oldest first.
    pub backups: Vec<((String, String), MemoryEngine)>,
    /// A fault to inject into the next call, other than [`CopyCall::Unstage`] and
    /// [`CopyCall::EndExport`].
    pub fail: Option<Fault>,
    shape: Option<ChunkLayout>,
}

impl MemoryFiles {
    /// Simulates a process crash. Exports and uploads do not survive it.
    pub fn kill(&mut self) {
        self.exports.clear();
        self.uploads.clear();
        self.fail = None;
        self.generations.values_mut().for_each(MemoryEngine::kill);
    }

    /// The disk space of all files except the archived copies.
    #[must_use]
    pub fn disk_bytes(&self) -> u64 {
        let copies = self.generations.values().chain(self.staged.values());
        let partial = self.incoming.iter().chain(self.staging.iter().map(|(_, bytes)| bytes));
        let files = partial.chain(self.uploads.values()).map(|bytes| bytes.len() as u64);
        copies.map(MemoryEngine::disk_bytes).chain(files).sum()
    }

    /// Creates or opens a copy, as specified by [`quorate_shard::EngineCallKind::Open`].
    ///
    /// # Errors
    /// [`Fault::Missing`] if the generation does not exist and `create` is false.
    pub fn open(
        &mut self,
        generation: Generation,
        create: bool,
    ) -> Result<&mut MemoryEngine, Fault> {
        if create {
            self.generations.insert(generation, MemoryEngine::default());
        }
        let engine_slot = self.generations.get_mut(&generation);
        let engine =
            engine_slot.ok_or_else(|| Fault::Missing(format!("generation {generation}")))?;
        engine.kill();
        Ok(engine)
    }

    /// Performs a file operation and returns its result, if it has one.
    pub fn perform(&mut self, call: CopyCall) -> Option<CopyResult> {
        match call {
            CopyCall::Export { export, live } => {
                let copy =
                    self.generations.get(&live).map(|copy| (copy.position(), copy.to_file()));
                Some(self.export(export, copy.ok_or(format!("generation {live}"))))
            }
            CopyCall::ExportUpload { export, upload } => {
                let file =
                    self.uploads.get(&upload).map(|file| (Position::default(), file.clone()));
                Some(self.export(export, file.ok_or(format!("upload {upload}"))))
            }
            CopyCall::Read { export, at, len, known, compress: _ } => {
                Some(self.read(export, (at, len), known))
            }
            CopyCall::EndExport { export } => {
                self.exports.remove(&export);
                None
            }
            CopyCall::Receive { transfer, shape, stage } => {
                if let Some(fault) = self.fail.take() {
                    return Some(CopyResult::ReceiveFailed { transfer, fault });
                }
                if stage.is_some() {
                    self.staging = Some((transfer, Vec::new()));
                    return Some(CopyResult::Receiving { transfer, known: Vec::new() });
                }
                self.shape = Some(shape);
                let file = self.incoming.get_or_insert_default();
                file.truncate(usize::try_from(shape.bytes).unwrap_or(usize::MAX));
                let known = file.chunks_exact(shape.chunk as usize).map(hash).collect();
                Some(CopyResult::Receiving { transfer, known })
            }
            CopyCall::Write { transfer, at, len, hash, data } => {
                let written = self.write(transfer, (at, len), hash, data);
                received(transfer, written.map(|()| CopyResult::Written { transfer, at }))
            }
            CopyCall::Finish { transfer, bytes, at, generation } => {
                let finished = self.finish(bytes, at, generation);
                received(transfer, finished.map(|()| CopyResult::Finished { transfer }))
            }
            CopyCall::FinishStage { transfer, bytes, stage } => {
                let finished = self.finish_stage(transfer, bytes, stage);
                received(transfer, finished.map(|()| CopyResult::Finished { transfer }))
            }
            CopyCall::StageUpload { stage, upload } => {
                let file = self.uploads.get(&upload).cloned();
                let file = file.ok_or_else(|| Fault::Missing(format!("upload {upload}")));
                let result = file.and_then(|file| self.stage(stage, &file));
                Some(CopyResult::Staged { stage, result })
            }
            CopyCall::InstallStaged { stage, at, metadata, generation } => {
                let result = self.install_staged(stage, (at, &metadata), generation);
                Some(CopyResult::Installed { stage, result })
            }
            CopyCall::Outline { live } => {
                let outline = self.generations.get(&live).map(MemoryEngine::outline);
                let outline = outline.ok_or_else(|| Fault::Missing(format!("generation {live}")));
                Some(CopyResult::Outlined { result: self.take_fault().and(outline) })
            }
            CopyCall::Compare { link, live, digest } => {
                let is_included =
                    self.generations.get(&live).is_some_and(|it| it.includes(&digest));
                Some(CopyResult::Compared { link, result: self.take_fault().map(|()| is_included) })
            }
            CopyCall::CheckSpace { .. } => {
                Some(CopyResult::SpaceChecked { result: self.take_fault() })
            }
            // Only the test harness can reach another node's files, so it handles imports itself.
            CopyCall::Import { origin, .. } => {
                let result =
                    Err(Fault::Missing(format!("the copy of former node {}", origin.node.short())));
                Some(CopyResult::Imported { result })
            }
            CopyCall::Unstage(selector) => {
                self.staged.retain(|stage, _| !selector.covers(*stage));
                None
            }
            CopyCall::Discard => {
                self.generations.clear();
                self.staged.clear();
                self.incoming = None;
                None
            }
            CopyCall::Cleanup { live, receiving, name } => {
                let result = self.cleanup(live, receiving, &name);
                Some(CopyResult::CleanedUp { live, result })
            }
        }
    }

    /// Installs a former node's copy as generation `to`, with the given position and metadata.
    pub fn import(
        &mut self,
        source: &MemoryEngine,
        (at, metadata): (Position, &[MetadataRecord]),
        to: Generation,
    ) {
        self.generations.insert(to, source.with_position(at, metadata));
    }

    fn take_fault(&mut self) -> Result<(), Fault> {
        self.fail.take().map_or(Ok(()), Err)
    }

    /// Exports `source`: a position and a file, or the name of the file if it is missing.
    fn export(&mut self, export: u64, source: Result<(Position, Vec<u8>), String>) -> CopyResult {
        match self.take_fault().and(source.map_err(Fault::Missing)) {
            Ok((at, file)) => {
                let bytes = file.len() as u64;
                self.exports.insert(export, file);
                CopyResult::Exported { export, at, bytes }
            }
            Err(fault) => CopyResult::ExportFailed { export, fault },
        }
    }

    fn finish_stage(&mut self, transfer: u64, bytes: u64, stage: StageId) -> Result<(), Fault> {
        self.take_fault()?;
        let file =
            self.staging.take().filter(|(id, file)| *id == transfer && file.len() as u64 == bytes);
        let (_, file) =
            file.ok_or_else(|| Fault::Corrupt("the staged file is incomplete".to_owned()))?;
        self.stage(stage, &file)
    }

    fn stage(&mut self, stage: StageId, file: &[u8]) -> Result<(), Fault> {
        let engine = MemoryEngine::from_file(file);
        let engine =
            engine.ok_or_else(|| Fault::Corrupt("the file is not a database".to_owned()))?;
        self.staged.insert(stage, engine);
        Ok(())
    }

    fn install_staged(
        &mut self,
        stage: StageId,
        (at, metadata): (Position, &[MetadataRecord]),
        to: Generation,
    ) -> Result<(), Fault> {
        self.take_fault()?;
        let staged = self.staged.get(&stage);
        let staged = staged.ok_or_else(|| Fault::Missing(format!("stage {stage}")))?;
        self.generations.insert(to, staged.with_position(at, metadata).without_feed());
        Ok(())
    }

    fn read(&mut self, export: u64, span: (u64, u32), known: Option<ChunkHash>) -> CopyResult {
        let fault = self.fail.take();
        let chunk = self.exports.get(&export).and_then(|file| file.get(range(span)));
        match (fault, chunk) {
            (None, Some(chunk)) => {
                let hash = hash(chunk);
                let data = match known == Some(hash) {
                    true => ChunkData::Unchanged,
                    false => ChunkData::Plain(Bytes::copy_from_slice(chunk)),
                };
                CopyResult::Read { export, hash, data }
            }
            (fault, _) => {
                let fault = fault.unwrap_or_else(|| Fault::Missing("the snapshot".to_owned()));
                CopyResult::ExportFailed { export, fault }
            }
        }
    }

    fn write(
        &mut self,
        transfer: u64,
        span: (u64, u32),
        expected_hash: ChunkHash,
        data: ChunkData,
    ) -> Result<(), Fault> {
        self.take_fault()?;
        let (ChunkData::Plain(bytes) | ChunkData::Compressed(bytes)) = data else {
            return Err(Fault::Corrupt("the chunk has no data".to_owned()));
        };
        if hash(&bytes) != expected_hash || bytes.len() != span.1 as usize {
            return Err(Fault::Corrupt("chunk hash or length mismatch".to_owned()));
        }
        let file = match &mut self.staging {
            Some((id, file)) if *id == transfer => file,
            _ => self.incoming.get_or_insert_default(),
        };
        let end = range(span).end;
        if file.len() < end {
            file.resize(end, 0);
        }
        file[range(span)].copy_from_slice(&bytes);
        Ok(())
    }

    fn finish(&mut self, bytes: u64, at: Position, to: Generation) -> Result<(), Fault> {
        self.take_fault()?;
        let file = self.incoming.take().unwrap_or_default();
        let is_complete = file.len() as u64 == bytes;
        let engine = if is_complete { MemoryEngine::from_file(&file) } else { None };
        let engine = engine.filter(|engine| engine.position() == at);
        let engine = engine
            .ok_or_else(|| Fault::Corrupt("the received file is not a valid copy".to_owned()))?;
        self.generations.insert(to, engine);
        Ok(())
    }

    /// Archives generations one at a time. An injected fault leaves the last one behind.
    fn cleanup(
        &mut self,
        live: Option<Generation>,
        receiving: bool,
        name: &(String, String),
    ) -> Result<(), Fault> {
        let fault = self.fail.take();
        let keys = self.generations.keys().copied();
        let mut obsolete: Vec<Generation> =
            keys.filter(|generation| Some(*generation) != live).collect();
        if fault.is_some() {
            obsolete.pop();
        }
        for generation in obsolete {
            let removed = self.generations.remove(&generation);
            self.backups.extend(removed.map(|engine| (name.clone(), engine)));
        }
        if let Some(fault) = fault {
            return Err(fault);
        }
        if !receiving {
            self.incoming = None;
        }
        if live.is_none() {
            self.staged.clear();
        }
        Ok(())
    }
}

fn received(transfer: u64, result: Result<CopyResult, Fault>) -> Option<CopyResult> {
    Some(result.unwrap_or_else(|fault| CopyResult::ReceiveFailed { transfer, fault }))
}

fn range((at, len): (u64, u32)) -> std::ops::Range<usize> {
    let at = usize::try_from(at).unwrap_or(usize::MAX);
    at..at.saturating_add(len as usize)
}

/// A cheap stand-in for BLAKE3: four FNV-1a lanes with different offsets.
fn hash(chunk: &[u8]) -> ChunkHash {
    let mut digest = [0; 32];
    for (lane, part) in (0_u64..).zip(digest.as_chunks_mut::<8>().0) {
        let start = 0xcbf2_9ce4_8422_2325 ^ lane.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let word = chunk
            .iter()
            .fold(start, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3));
        part.copy_from_slice(&word.to_le_bytes());
    }
    digest
}
