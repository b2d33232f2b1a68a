//! A data directory with real files, and the engines and transfers of the process that uses it.

use std::cell::{OnceCell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::{Duration, SystemTime};

use quorate_copies::{CopyFiles, EvictionPolicy, SnapshotSource, UploadFile};
use quorate_node::DirectRead;
use quorate_node::engine::memory::MemoryEngine;
use quorate_node::engine::{Fault, Work};
use quorate_node::shard::{
    EngineCall, EngineCallKind, EngineResponse, RequestId, StageId, VerifyMark,
};
use quorate_node::sql::{Position, Response, Statement};
use quorate_node::transfer::{ChunkData, CopyCall, CopyResult};
use quorate_node::{Generation, Identity, LogId, NodeId, Recovered};
use quorate_runtime::SteppedCopies;
use quorate_sim::Violation;
use quorate_sim::outcome::CheckResult;
use quorate_sim::storage::{
    Context, CopyId, CopyImage, Damage, Ending, InjectedFault, LogStore, TaggedResponse, Volume,
};
use quorate_sqlite::task::{Step, take_steps};

use super::counts::count;
use super::disk::{Disk, Trouble, expect};
use super::inspection::{FILE, Inspector, Scratch, WAL};
use super::log_store::Log;
use super::{damage, os, sql};

/// A restore has timed out this long after its upload.
const UPLOAD_LIFETIME: Duration = Duration::from_secs(15);

/// One call in this many finds that the copies have been idle for [`IDLE_TIME`], and closes them.
const IDLE_ODDS: u64 = 2_000;
const IDLE_TIME: u64 = 61_000_000_000;

/// The state of a copy apart from its files.
#[derive(Clone, Default)]
struct CopyState {
    /// The last position that was reported as durable.
    synced: Position,
    /// The number of times that it was damaged, and how many of those a scrub has found to be gone.
    damaged: (u32, u32),
    is_misplaced: bool,

    /// Read on demand, and forgotten when the copy changes.
    content: OnceCell<Option<Rc<MemoryEngine>>>,
}

/// The engine of a shard, as far as its responses tell.
#[derive(Clone, Copy)]
struct OpenCopy {
    generation: Generation,
    epoch: u64,
    at: Position,
    has_new_statistics: bool,
}

/// A scrub in progress.
struct Scrub {
    mark: VerifyMark,
    copy: CopyId,
    /// The first half of the model's hash when it began.
    model_hash: [u8; 16],
    /// The number of times that the copy had been damaged by then.
    damaged: u32,
}

struct Process {
    copies: SteppedCopies,
    open: BTreeMap<LogId, OpenCopy>,
    steps: VecDeque<Step>,
    /// Responses that no call has returned.
    responses: Vec<TaggedResponse>,
    /// The steps and responses of which the world has not heard.
    started: usize,
    scrubs: Vec<Scrub>,
    uploads: Vec<(SystemTime, UploadFile)>,
}

pub(super) struct FileVolume {
    node: NodeId,
    disk: Rc<RefCell<Disk>>,
    files: CopyFiles,
    pub(super) log: Log,
    copies: BTreeMap<CopyId, CopyState>,
    process: Option<Process>,
    /// A violation that a call could not return.
    verdict: CheckResult,
}

impl fmt::Debug for FileVolume {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FileVolume").field("node", &self.node).finish_non_exhaustive()
    }
}

/// Draws how many system calls succeed before a fault. A commit makes a few, and an opening a hundred.
pub(super) fn draw_calls(context: &mut Context<'_>) -> usize {
    let bound = 2 << context.below(6);
    usize::try_from(context.below(bound)).unwrap_or_default()
}

fn trouble_of(fault: Option<Fault>, context: &mut Context<'_>) -> Trouble {
    match fault {
        None => Trouble::None,
        Some(Fault::Full(_)) => Trouble::Full,
        Some(_) if context.below(2) == 0 => Trouble::Error(draw_calls(context) / 2),
        Some(_) => Trouble::ChangeError(draw_calls(context) / 4),
    }
}

impl FileVolume {
    pub(super) fn create(disk: Disk, identity: &Identity) -> Self {
        let (files, disk) = (CopyFiles::new(disk.root()), Rc::new(RefCell::new(disk)));
        let log = Log::create(&disk, identity);
        Self {
            node: identity.node,
            disk,
            files,
            log,
            copies: BTreeMap::new(),
            process: None,
            verdict: Ok(()),
        }
    }

    pub(super) fn start_process(&mut self) {
        let (_entered, root) = (os::enter(&self.disk), self.disk.borrow().root().to_owned());
        self.process = Some(Process {
            copies: SteppedCopies::new(self.node, &root),
            open: BTreeMap::new(),
            steps: VecDeque::new(),
            responses: Vec::new(),
            started: 0,
            scrubs: Vec::new(),
            uploads: Vec::new(),
        });
    }

    pub(super) fn evict_archives(&mut self, spare_bytes: u64) {
        self.run(Trouble::None, |process| process.copies.evict_archives(spare_bytes));
    }

    /// Runs code of the process while the disk has `trouble`.
    fn run<T>(&mut self, trouble: Trouble, work: impl FnOnce(&mut Process) -> T) -> T {
        let _entered = os::enter(&self.disk);
        let process = self.process.as_mut().expect("a process is running");
        self.disk.borrow_mut().trouble = trouble;
        let result = work(process);
        if std::mem::take(&mut self.disk.borrow_mut().trouble) == Trouble::Death(0) {
            count("calls-interrupted");
        }
        let steps = take_steps();
        process.started += steps.len();
        process.steps.extend(steps);
        result
    }

    /// Makes a call, and returns its own response.
    fn call(&mut self, log: LogId, call: EngineCall, trouble: Trouble) -> Option<EngineResponse> {
        self.run(trouble, |process| {
            process.copies.call_engine(log, call);
            let mut responses = Vec::from_iter(process.copies.responses());
            let is_own = |(other, _, response): &TaggedResponse| {
                *other == log && !matches!(response, EngineResponse::Hashed(..))
            };
            let own = responses.iter().rposition(|it| is_own(it) && !is_failure(&it.2));
            let own = own.or_else(|| responses.iter().position(is_own));
            let own = own.map(|index| responses.remove(index).2);
            process.started += responses.len();
            process.responses.extend(responses);
            own
        })
    }

    fn exists(&self, (log, generation): CopyId) -> bool {
        self.disk.borrow().read(&self.files.copy(log, generation)).is_some()
    }

    fn open_copy(&self, log: LogId) -> Option<OpenCopy> {
        self.process.as_ref()?.open.get(&log).copied()
    }

    fn directory(&self, (log, generation): CopyId) -> PathBuf {
        self.files.shard(log).join(generation.to_string())
    }

    fn stage_directory(&self, log: LogId, stage: StageId) -> PathBuf {
        self.files.shard(log).join(format!("staged-{stage}"))
    }

    /// Inspects a copy. One that is not open is duplicated first, because opening changes files.
    fn inspect<T>(
        &self,
        copy: CopyId,
        read: impl FnOnce(&Inspector) -> rusqlite::Result<T>,
    ) -> rusqlite::Result<T> {
        let dir = self.directory(copy);
        if self.open_copy(copy.0).is_none_or(|open| open.generation != copy.1) {
            return self.inspect_duplicate(&dir, read);
        }
        let _entered = os::enter(&self.disk);
        let capacity = self.disk.borrow_mut().capacity.take();
        let result = Inspector::open(&dir.join(FILE)).and_then(|inspector| read(&inspector));
        self.disk.borrow_mut().capacity = capacity;
        result
    }

    fn inspect_duplicate<T>(
        &self,
        dir: &Path,
        read: impl FnOnce(&Inspector) -> rusqlite::Result<T>,
    ) -> rusqlite::Result<T> {
        let files = [FILE, WAL].map(|name| Some((name, self.disk.borrow().read(&dir.join(name))?)));
        let scratch =
            Scratch::with(files.iter().flatten().map(|(name, bytes)| (*name, &bytes[..])));
        read(&Inspector::open(&scratch.database())?)
    }

    /// Records that a copy has been replaced, and is durable at `at`.
    fn on_installed(&mut self, copy: CopyId, at: Position) {
        self.copies.insert(copy, CopyState { synced: at, ..CopyState::default() });
        self.expect_durable(&self.directory(copy));
    }

    /// Makes the next engine call report `file-not-durable` unless the database in `dir` is.
    fn expect_durable(&mut self, dir: &Path) {
        let (disk, path) = (self.disk.borrow(), dir.join(FILE));
        if !disk.is_durable(&path) {
            let path = path.strip_prefix(disk.root()).unwrap_or(&path).display();
            let detail =
                format!("{:?} reports {path} as durable, but a power loss can take it", self.node);
            self.verdict = Err(Violation::new("file-not-durable", detail));
        }
    }

    /// Follows a writer's response. Reports `synced-commit-lost` if an undamaged copy has gone back
    /// before a position that was reported as durable.
    fn on_response(
        &mut self,
        log: LogId,
        call: &EngineCall,
        response: &EngineResponse,
    ) -> CheckResult {
        let open = &mut self.process.as_mut().expect("a process is running").open;
        match (&call.kind, response) {
            (EngineCallKind::Open { generation, create }, EngineResponse::Opened(at, ..)) => {
                open.insert(
                    log,
                    OpenCopy {
                        generation: *generation,
                        epoch: call.epoch,
                        at: *at,
                        has_new_statistics: false,
                    },
                );
                if *create {
                    self.on_installed((log, *generation), *at);
                }
                let state = self.copies.entry((log, *generation)).or_default();
                let synced = std::mem::replace(&mut state.synced, *at);
                if at.index < synced.index && state.damaged.0 == 0 && !state.is_misplaced {
                    let detail = format!("{log:?} was synced at {synced:?}, and opens at {at:?}");
                    return Err(Violation::new("synced-commit-lost", detail));
                }
            }
            (_, EngineResponse::Failed(_)) => _ = open.remove(&log),
            (EngineCallKind::Commit(at, _), _) => {
                open.get_mut(&log).into_iter().for_each(|it| it.at = *at)
            }
            (EngineCallKind::Apply(entries, _), _) => {
                if let (Some(open), Some(last)) = (open.get_mut(&log), entries.last()) {
                    open.at = if last.at.index > open.at.index { last.at } else { open.at };
                }
            }
            (_, EngineResponse::Synced(at, _)) => {
                let state =
                    open.get(&log).and_then(|it| self.copies.get_mut(&(log, it.generation)));
                state.into_iter().for_each(|state| state.synced = *at);
                return Ok(());
            }
            _ => return Ok(()),
        }
        self.forget_contents(log);
        Ok(())
    }

    fn forget_contents(&mut self, log: LogId) {
        let copies = self.copies.range_mut((log, Generation(0))..=(log, Generation(u64::MAX)));
        copies.for_each(|(_, state)| _ = state.content.take());
    }

    /// Reports `engine-panics`, or `intact-copy-reported-corrupt` if no damage explains that fault.
    fn check_fault(&self, copy: Option<CopyId>, response: &EngineResponse) -> CheckResult {
        let (EngineResponse::Failed(fault)
        | EngineResponse::Queried(_, Err(fault))
        | EngineResponse::PrivateStepped(_, Err(fault))) = response
        else {
            return Ok(());
        };
        let state = copy.and_then(|copy| self.copies.get(&copy));
        let is_explained = state.is_none_or(|it| it.damaged.0 > 0);
        let invariant = match fault {
            Fault::Corrupt(_) if !is_explained => "intact-copy-reported-corrupt",
            Fault::Io(text) if text.contains("panicked") => "engine-panics",
            _ => return Ok(()),
        };
        Err(Violation::new(invariant, format!("{:?} {copy:?}: {fault}", self.node)))
    }

    fn begin_scrub(&mut self, copy: CopyId, mark: VerifyMark) {
        let hash = match self.content(copy) {
            Some(content) => Some(content.hash()),
            None => self.inspect(copy, Inspector::content).ok().map(|content| content.hash()),
        };
        let model_hash = hash.and_then(|it| it.hash.first_chunk().copied()).unwrap_or([0xff; 16]);
        let damaged = self.copies.get(&copy).map_or(0, |state| state.damaged.0);
        let scrub = Scrub { mark, copy, model_hash, damaged };
        self.process
            .iter_mut()
            .zip([scrub])
            .for_each(|(process, scrub)| process.scrubs.push(scrub));
    }

    /// Checks the query plan after each commit that may have changed the statistics.
    fn follow_statistics(
        &mut self,
        copy: CopyId,
        call: &EngineCall,
        response: &EngineResponse,
    ) -> CheckResult {
        let open = self.process.as_mut().and_then(|process| process.open.get_mut(&copy.0));
        let Some(open) = open else { return Ok(()) };
        open.has_new_statistics |= match (&call.kind, response) {
            (EngineCallKind::Apply(entries, _), _) => {
                entries.iter().any(|it| sql::may_change_plan(&it.effects))
            }
            (_, EngineResponse::Executed(executed)) => sql::may_change_plan(&executed.effects),
            _ => false,
        };
        let commits = matches!(call.kind, EngineCallKind::Apply(..) | EngineCallKind::Commit(..));
        if commits && std::mem::take(&mut open.has_new_statistics) && self.is_intact(copy) {
            self.check_plan(copy)?;
        }
        Ok(())
    }

    /// Reports `stale-query-plan` unless the engine's readers plan a query as a new connection does.
    fn check_plan(&mut self, copy @ (log, _): CopyId) -> CheckResult {
        let Some(OpenCopy { epoch, .. }) = self.open_copy(log) else { return Ok(()) };
        // The table may not exist.
        let Ok(expected) = self.inspect(copy, |copy| copy.rows(sql::PLAN)) else { return Ok(()) };
        count("plans-compared");
        let kind =
            EngineCallKind::Query(RequestId(0), Work::new(vec![Statement::new(sql::PLAN)]), 1_000);
        let response = self.call(log, EngineCall { epoch, kind }, Trouble::None);
        let Some(EngineResponse::Queried(_, Ok((at, outcome)))) = response else { return Ok(()) };
        let plan =
            |rows: &[Vec<_>]| Vec::from_iter(rows.iter().filter_map(|row| row.last().cloned()));
        match outcome.result {
            Ok(results) if plan(&results[0].rows) == plan(&expected) => Ok(()),
            actual => {
                let detail = format!("{log:?} at {at:?} plans {actual:?}, not {expected:?}");
                Err(Violation::new("stale-query-plan", detail))
            }
        }
    }

    fn kill_process(&mut self, ending: Ending) {
        let _entered = os::enter(&self.disk);
        self.disk.borrow_mut().trouble =
            if ending == Ending::Exit { Trouble::None } else { Trouble::Death(0) };
        self.log.kill(ending);
        if let Some(mut process) = self.process.take() {
            // A step keeps its engine's connections open.
            process.steps.drain(..).for_each(|step| step.run());
        }
        take_steps().iter().for_each(Step::run);
        self.disk.borrow_mut().trouble = Trouble::None;
    }
}

fn is_failure(response: &EngineResponse) -> bool {
    matches!(response, EngineResponse::Failed(_))
}

impl Drop for FileVolume {
    fn drop(&mut self) {
        if self.process.is_some() {
            self.kill_process(Ending::Kill);
        }
    }
}

impl Volume for FileVolume {
    fn duplicate(&self) -> Box<dyn Volume> {
        let disk = self.disk.borrow().duplicate();
        let (files, disk) = (CopyFiles::new(disk.root()), Rc::new(RefCell::new(disk)));
        let (log, copies) = (self.log.duplicate(&disk), self.copies.clone());
        Box::new(Self { node: self.node, disk, files, log, copies, process: None, verdict: Ok(()) })
    }

    fn successor(&self, _: &Recovered, identity: &Identity) -> Box<dyn Volume> {
        let disk = self.disk.borrow().duplicate();
        Box::new(Self::create(disk, identity))
    }

    fn log_store(&mut self) -> Option<&mut dyn LogStore> {
        Some(self)
    }

    fn call_engine(
        &mut self,
        (log, open): (LogId, Option<Generation>),
        call: &EngineCall,
        fault: Option<InjectedFault>,
        context: &mut Context<'_>,
    ) -> Result<Option<EngineResponse>, Violation> {
        os::set_time(context.now);
        if context.below(IDLE_ODDS) == 0 {
            count("idle-periods");
            os::sleep(IDLE_TIME);
            self.run(Trouble::None, |process| process.copies.suspend_idle());
        }
        let generation = match call.kind {
            EngineCallKind::Open { generation, .. } => Some(generation),
            _ => open,
        };
        let copy = generation.map(|generation| (log, generation));
        if let (EngineCallKind::Hash(mark, _), Some(copy)) = (&call.kind, copy) {
            self.begin_scrub(copy, *mark);
        }
        let trouble = trouble_of(fault.map(|injected| injected.fault), context);
        let Some(response) = self.call(log, call.clone(), trouble) else { return Ok(None) };
        self.check_fault(copy, &response)?;
        self.on_response(log, call, &response)?;
        self.verdict.clone()?;
        if let Some(copy) = copy {
            self.follow_statistics(copy, call, &response)?;
        }
        Ok(Some(response))
    }

    fn read_directly(
        &mut self,
        _: Option<Generation>,
        (read, transaction): (DirectRead, &Work),
        context: &mut Context<'_>,
    ) -> Option<Response> {
        os::set_time(context.now);
        self.run(Trouble::None, |process| process.copies.read_directly(read, transaction))
    }

    fn close_engine(&mut self, (log, _): (LogId, Option<Generation>)) {
        self.run(Trouble::None, |process| {
            process.open.remove(&log);
            process.copies.close_engine(log);
        });
    }

    fn call_files(
        &mut self,
        log: LogId,
        call: CopyCall,
        fault: Option<Fault>,
        context: &mut Context<'_>,
    ) -> Option<CopyResult> {
        os::set_time(context.now);
        let trouble = trouble_of(fault, context);
        let result = self.run(trouble, |process| process.copies.call_files(log, &call))?;
        if let CopyResult::Staged { stage, result: Ok(()) } = result {
            self.expect_durable(&self.stage_directory(log, stage));
        }
        if let CopyCall::Finish { at, generation, .. }
        | CopyCall::InstallStaged { at, generation, .. }
        | CopyCall::Import { at, generation, .. } = call
            && let CopyResult::Finished { .. }
            | CopyResult::Installed { result: Ok(()), .. }
            | CopyResult::Imported { result: Ok(()) } = result
        {
            self.on_installed((log, generation), at);
        }
        Some(result)
    }

    fn take_started_tasks(&mut self) -> usize {
        self.process.as_mut().map_or(0, |process| std::mem::take(&mut process.started))
    }

    fn run_task(&mut self, context: &mut Context<'_>) -> Vec<TaggedResponse> {
        os::set_time(context.now);
        let mut responses = self.run(Trouble::None, |process| {
            process.steps.pop_front().iter().for_each(Step::run);
            process.responses.extend(process.copies.responses());
            std::mem::take(&mut process.responses)
        });
        let scrubs = &mut self.process.as_mut().expect("a process is running").scrubs;
        for (log, _, response) in &mut responses {
            let EngineResponse::Hashed(mark, result) = response else { continue };
            let index = scrubs.iter().position(|it| (it.copy.0, it.mark) == (*log, *mark));
            let (Some(scrub), Ok(hashed)) = (index.map(|it| scrubs.remove(it)), result) else {
                continue;
            };
            // The checks know the model's hash. The other half still covers everything.
            hashed.hash[..16].copy_from_slice(&scrub.model_hash);
            // A checkpoint or a recovery can replace a damaged page before anything reads it.
            self.copies.entry(scrub.copy).and_modify(|state| state.damaged.1 = scrub.damaged);
        }
        responses
    }

    fn interrupt_engine(
        &mut self,
        (log, _): (LogId, Option<Generation>),
        call: &EngineCall,
        context: &mut Context<'_>,
    ) {
        self.call(log, call.clone(), Trouble::Death(draw_calls(context)));
    }

    fn interrupt_files(&mut self, log: LogId, call: CopyCall, context: &mut Context<'_>) {
        self.run(Trouble::Death(draw_calls(context)), |process| {
            process.copies.call_files(log, &call)
        });
    }

    fn end_process(&mut self, ending: Ending, context: &mut Context<'_>) {
        os::set_time(context.now);
        self.kill_process(ending);
        self.copies.values_mut().for_each(|state| _ = state.content.take());
        if ending == Ending::PowerLoss {
            count("power-losses");
            self.disk.borrow_mut().lose_power();
        }
    }

    fn generations(&self, log: LogId) -> Vec<Generation> {
        let disk = self.disk.borrow();
        let numbers =
            disk.list(&self.files.shard(log)).into_iter().filter_map(|name| name.parse().ok());
        let has_file = |it: &Generation| disk.read(&self.files.copy(log, *it)).is_some();
        let mut generations = Vec::from_iter(numbers.map(Generation).filter(has_file));
        generations.sort();
        generations
    }

    fn has_held(&self, log: LogId) -> bool {
        self.copies.keys().any(|copy| copy.0 == log)
    }

    fn content(&self, copy: CopyId) -> Option<&MemoryEngine> {
        let state = self.copies.get(&copy).filter(|state| state.damaged.0 == state.damaged.1)?;
        self.disk.borrow().read(&self.files.copy(copy.0, copy.1))?;
        state
            .content
            .get_or_init(|| self.inspect(copy, Inspector::content).ok().map(Rc::new))
            .as_deref()
    }

    fn position(&self, copy: CopyId) -> Option<Position> {
        let open = self.open_copy(copy.0).filter(|open| open.generation == copy.1);
        open.map(|open| open.at).or_else(|| self.content(copy).map(|content| content.hash().at))
    }

    fn synced_at(&self, copy: CopyId) -> Option<Position> {
        self.copies.get(&copy).map(|state| state.synced)
    }

    fn staged(&self, log: LogId, stage: StageId) -> Option<MemoryEngine> {
        self.inspect_duplicate(&self.stage_directory(log, stage), Inspector::content).ok()
    }

    fn audit(&mut self, copy: CopyId) -> Result<Option<u64>, Violation> {
        count("audits");
        let audited = self.inspect(copy, |copy| {
            let mut broken = None;
            if copy.tables()?.iter().any(|table| table == sql::LAST_TABLE) {
                for query in sql::INVARIANTS {
                    let rows = copy.rows(query)?;
                    broken =
                        broken.or((!rows.is_empty()).then(|| format!("{query} returns {rows:?}")));
                }
            }
            Ok((broken, copy.hash_unmodelled()?))
        });
        match audited {
            Ok((None, hash)) => Ok(Some(hash)),
            Ok((Some(broken), _)) => Err(Violation::new("sql-invariant-broken", broken)),
            Err(error) => Err(Violation::new("copy-unreadable", format!("{copy:?}: {error}"))),
        }
    }

    fn export(&mut self, (log, generation): CopyId) -> Result<Vec<u8>, Fault> {
        let _entered = os::enter(&self.disk);
        let keep = EvictionPolicy::Keep;
        let source = SnapshotSource::pin(&self.files, log, generation, u64::MAX, keep, || true)?;
        match source.read(0, u32::try_from(source.bytes()).unwrap_or(u32::MAX), None, false)? {
            (_, ChunkData::Plain(bytes)) => Ok(bytes.into()),
            (_, other) => unreachable!("no compression was requested: {other:?}"),
        }
    }

    fn upload(&mut self, log: LogId, number: u64, file: Vec<u8>) -> bool {
        let files = self.files.clone();
        self.run(Trouble::None, |process| {
            process
                .uploads
                .retain(|(since, _)| since.elapsed().is_ok_and(|age| age < UPLOAD_LIFETIME));
            let Ok(mut upload) = UploadFile::begin(&files, log, number) else { return false };
            let is_accepted = upload.write(&file).is_ok() && upload.check().is_ok();
            process.uploads.extend(is_accepted.then(|| (SystemTime::now(), upload)));
            is_accepted
        })
    }

    fn is_intact(&self, copy: CopyId) -> bool {
        let is_faulty = |state: &CopyState| state.is_misplaced || state.damaged.0 > state.damaged.1;
        !self.copies.get(&copy).is_some_and(is_faulty) && self.exists(copy)
    }

    fn is_misplaced(&self, copy: CopyId) -> bool {
        self.copies.get(&copy).is_some_and(|state| state.is_misplaced)
    }

    fn damage(&mut self, copy: CopyId, damage: Damage, context: &mut Context<'_>) {
        damage::flip_bits(&mut self.disk.borrow_mut(), &self.directory(copy), damage, context);
        let state = self.copies.entry(copy).or_default();
        state.damaged.0 += 1;
        state.content.take();
    }

    fn take_image(&self, copy: CopyId) -> Option<CopyImage> {
        let (content, dir) = (self.content(copy)?.clone(), self.directory(copy));
        let disk = self.disk.borrow();
        let read = |name: String| disk.read(&dir.join(&name)).map(|bytes| (name, bytes.to_vec()));
        Some(CopyImage { content, files: disk.list(&dir).into_iter().filter_map(read).collect() })
    }

    fn misplace(&mut self, copy: CopyId, other: CopyImage) {
        let (_entered, dir) = (os::enter(&self.disk), self.directory(copy));
        self.disk.borrow_mut().capacity = None;
        expect(std::fs::remove_dir_all(&dir).and_then(|()| std::fs::create_dir(&dir)));
        other.files.iter().for_each(|(name, bytes)| expect(std::fs::write(dir.join(name), bytes)));
        self.disk.borrow_mut().write_back();
        let synced = other.content.hash().at;
        self.copies.insert(copy, CopyState { synced, is_misplaced: true, ..CopyState::default() });
    }

    fn copy_bytes(&self) -> u64 {
        let disk = self.disk.borrow();
        disk.used_bytes(disk.root()) - disk.used_bytes(&disk.root().join("log"))
    }
}
