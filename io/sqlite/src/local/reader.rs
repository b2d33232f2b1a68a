//! Runs an application's short reads in its own process.

use std::io::ErrorKind;
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_engine::Work;
use quorate_raft::time::Time;
use quorate_shard::LocalPermit;
use quorate_sql::{Consistency, Observation, Outcome, Position, Response, ShardId, Statement};

use super::offer::SharedCopy;
use super::view::{Miss, PageView};
use super::watermark::WatermarkFile;
use super::{SOCKET, system};
use crate::SqliteReader;
use crate::ffi::view_vfs;
use quorate_system::lock;

/// The time between requests for a copy.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// How long a read waits for the copy to apply what this machine has seen, and how often it looks.
const CATCH_UP_TIME: Duration = Duration::from_millis(2);
const CATCH_UP_INTERVAL: Duration = Duration::from_micros(20);
/// The most connections that are kept between reads.
const IDLE_MAX: usize = 16;

/// One process's access to a database that a node has granted for local reads. It starts no thread,
/// and never waits for an answer from the node. A forked child needs a new one.
pub struct LocalReader {
    directory: PathBuf,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The shard that has last answered over the network. The node may belong to another cluster.
    shard: Option<ShardId>,
    watermark: Option<Arc<WatermarkFile>>,
    attached: Option<Arc<Attachment>>,
    /// The connection on which the node is about to send its copy.
    request: Option<OwnedFd>,
    next_request: Time,
}

struct Attachment {
    copy: Arc<SharedCopy>,
    watermark: Arc<WatermarkFile>,
    idle: Mutex<Vec<ViewReader>>,
}

impl LocalReader {
    /// Creates a reader for the directory of a granted database, which need not exist yet.
    #[must_use]
    pub fn new(directory: PathBuf) -> Self {
        let watermark = WatermarkFile::open(&directory).ok().map(Arc::new);
        Self { directory, state: Mutex::new(State { watermark, ..State::default() }) }
    }

    /// Records a response from the network. Call before the application sees it.
    pub fn observe(&self, seen: Observation) {
        let state = &mut *lock(&self.state);
        if let Observation::At(shard, _) = seen {
            state.shard = Some(shard);
        }
        // If there is no file yet, the first permit will cover this response.
        if let Some(watermark) = self.watermark(state) {
            watermark.record(seen);
        }
    }

    /// Answers a read outside a transaction, unless it has to go to the network. So does any read that fails.
    #[must_use]
    pub fn read(&self, level: Consistency, work: &Work) -> Option<Response> {
        if !SqliteReader::may_be_brief(work) || work.statements().iter().any(asks_about_the_file) {
            return None;
        }
        if !crate::ffi::stack::has_room() {
            return None;
        }
        let attachment = self.attachment()?;
        match attachment.read(level, work) {
            Ok(response) => return response,
            Err(Miss::Overtaken) => {}
            Err(Miss::Unverified) => lock(&self.state).attached = None,
        }
        None
    }

    fn watermark(&self, state: &mut State) -> Option<Arc<WatermarkFile>> {
        if state.watermark.as_ref().is_none_or(|file| file.is_deleted())
            && let Ok(file) = WatermarkFile::open(&self.directory)
        {
            (state.watermark, state.attached) = (Some(Arc::new(file)), None);
        }
        state.watermark.clone()
    }

    /// The node's copy, if it has arrived. Otherwise asks for it, on behalf of a later read.
    fn attachment(&self) -> Option<Arc<Attachment>> {
        let (state, now) = (&mut *lock(&self.state), system::now());
        // The node of an expired permit may have been restarted.
        let has_expired =
            |permit: LocalPermit| now.since(permit.confirmed) >= LocalPermit::LIFETIME;
        state.attached.take_if(|it| it.copy.permit().is_none_or(has_expired));
        if let Some(socket) = state.request.take() {
            match SharedCopy::receive(socket.as_fd()) {
                Ok(copy) => {
                    let (copy, idle) = (Arc::new(copy), Mutex::default());
                    let watermark = self.watermark(state).filter(|file| !file.is_deleted())?;
                    state.attached = Some(Arc::new(Attachment { copy, watermark, idle }));
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => state.request = Some(socket),
                Err(_) => {}
            }
        } else if state.attached.is_none() && now >= state.next_request {
            state.next_request = now + RETRY_INTERVAL;
            state.request = system::connect(&self.directory.join(SOCKET)).ok();
        }
        state
            .attached
            .clone()
            .filter(|it| it.copy.permit().is_some_and(|it| Some(it.shard) == state.shard))
    }
}

impl Attachment {
    fn read(&self, level: Consistency, work: &Work) -> Result<Option<Response>, Miss> {
        let permit = self.copy.permit().ok_or(Miss::Overtaken)?;
        let (mark, began) = (self.watermark.get(), system::now());
        let Some(read) = permit.admit(began, mark, level) else { return Ok(None) };
        loop {
            let end = self.copy.board.end();
            let (at, outcome) = self.query(work)?;
            if mark.allows(permit.shard, at) {
                self.watermark.record(Observation::At(permit.shard, at));
                // Only the log can verify a token of another term.
                let has_token = level.at_least().is_none_or(|token| token.term == at.term);
                if !has_token || self.copy.board.is_retired() {
                    return Ok(None);
                }
                return Ok(read.finish(at, outcome));
            }
            // A write is acknowledged just before the copies commit it.
            loop {
                if system::now().since(began) >= CATCH_UP_TIME {
                    return Ok(None);
                } else if self.copy.board.end() != end {
                    break;
                }
                std::thread::sleep(CATCH_UP_INTERVAL);
            }
        }
    }

    fn query(&self, work: &Work) -> Result<(Position, Outcome), Miss> {
        let idle = lock(&self.idle).pop();
        let mut reader = idle.map_or_else(|| ViewReader::open(&self.copy), Ok)?;
        let result = reader.query(work)?;
        let mut idle = lock(&self.idle);
        if idle.len() < IDLE_MAX {
            idle.push(reader);
        }
        Ok(result)
    }
}

/// A connection to a [`PageView`]. It must be dropped after an error.
struct ViewReader {
    view: Arc<Mutex<PageView>>,
    reader: SqliteReader,
}

impl ViewReader {
    fn open(copy: &Arc<SharedCopy>) -> Result<Self, Miss> {
        let view = Arc::new(Mutex::new(PageView::new(Arc::clone(copy))));
        lock(&view).advance()?;
        let reader = view_vfs::connect(Arc::clone(&view)).map(SqliteReader::without_watchdog);
        lock(&view).check()?;
        let Ok(Ok(reader)) = reader else { return Err(Miss::Unverified) };
        lock(&view).enforce(reader.watch());
        Ok(Self { view, reader })
    }

    fn query(&mut self, work: &Work) -> Result<(Position, Outcome), Miss> {
        let has_changed = lock(&self.view).advance()?;
        let result = self.reader.query_locally(work, has_changed);
        lock(&self.view).check()?;
        result.map_err(|_| Miss::Unverified)
    }
}

/// Whether a statement may use a pragma for which a view has another answer than the node.
fn asks_about_the_file(statement: &Statement) -> bool {
    let sql = statement.sql.as_bytes();
    memchr::memchr_iter(b'_', sql).any(|at| {
        [("journal_mode", "journal".len()), ("data_version", "data".len())].iter().any(
            |(name, before)| {
                let text = sql[at.saturating_sub(*before)..].get(..name.len());
                text.is_some_and(|text| text.eq_ignore_ascii_case(name.as_bytes()))
            },
        )
    })
}
