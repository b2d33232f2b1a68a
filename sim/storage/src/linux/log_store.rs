//! The log store of a data directory.

use std::cell::RefCell;
use std::io::ErrorKind;
use std::rc::Rc;

use quorate_log_store::{
    self as log_store, BlockingStore, DataDir, OfflineView, Options, StoreError,
};
use quorate_node::raft::{Entry, LogRead, UnreadableEntry};
use quorate_node::{Identity, Index, LogId, Recovered, StorageOp, Window};
use quorate_sim::Violation;
use quorate_sim::outcome::CheckResult;
use quorate_sim::storage::{Context, Ending, LogStore};

use super::counts::count;
use super::disk::{BLOCK, Disk, Trouble};
use super::os::{self, random_below};
use super::volume::{FileVolume, draw_calls};

/// The two headers of a segment.
const HEADER_BYTES: u64 = 2 * BLOCK;

pub(super) struct Log {
    disk: Rc<RefCell<Disk>>,
    options: Options,
    /// Present while a process runs.
    store: Option<BlockingStore>,
    /// At least the size of the last frame.
    frame_bytes: u64,
    /// Whether the last frame may lack its seal, so that the next start has to rewrite it.
    may_be_unproven: bool,
    has_lost_records: bool,
    /// The state before the last append of a process, unless that has succeeded.
    before_last: Option<Recovered>,
}

fn failure(error: StoreError) -> Violation {
    let is_full =
        matches!(&error, StoreError::Io { source, .. } if source.kind() == ErrorKind::StorageFull);
    Violation::new(if is_full { "disk-filled" } else { "log-store-fails" }, error.to_string())
}

impl Log {
    /// Creates the store of a new node, after archiving whatever the disk holds.
    pub(super) fn create(disk: &Rc<RefCell<Disk>>, identity: &Identity) -> Self {
        // Small enough that a run rolls over and writes checkpoints.
        let options = Options {
            segment_bytes: [128 << 10, 512 << 10][random_below(2)],
            allocation_bytes: [BLOCK, 4 * BLOCK, 16 * BLOCK][random_below(3)],
            checkpoint_bytes_min: [16 << 10, 256 << 10][random_below(2)],
            ..Options::default()
        };
        let log = Self::on(disk, options);
        let _entered = os::enter(disk);
        let created = log.lock().and_then(|dir| {
            dir.archive_contents()?;
            // The store draws the node's id, upper half first.
            let id = identity.node.0.to_be_bytes();
            let halves = id.as_chunks().0.iter();
            os::script_random(halves.flat_map(|half| u64::from_be_bytes(*half).to_ne_bytes()));
            let (mut store, recovered) = dir.open_blocking(log.options.clone())?;
            assert_eq!(recovered.identity.node, identity.node, "getrandom is not replaced");
            store.append(&[StorageOp::Identity(identity.clone())])?;
            store.close()
        });
        created.unwrap_or_else(|error| panic!("cannot create a log store: {error}"));
        log
    }

    fn on(disk: &Rc<RefCell<Disk>>, options: Options) -> Self {
        Self {
            disk: Rc::clone(disk),
            options,
            store: None,
            frame_bytes: 0,
            may_be_unproven: false,
            has_lost_records: false,
            before_last: None,
        }
    }

    /// This store in a duplicate of its disk.
    pub(super) fn duplicate(&self, disk: &Rc<RefCell<Disk>>) -> Self {
        let &Self { frame_bytes, may_be_unproven, has_lost_records, .. } = self;
        Self {
            frame_bytes,
            may_be_unproven,
            has_lost_records,
            ..Self::on(disk, self.options.clone())
        }
    }

    /// Drops the store without closing it.
    pub(super) fn kill(&mut self, ending: Ending) {
        self.store = None;
        self.may_be_unproven |= ending == Ending::PowerLoss;
    }

    fn lock(&self) -> Result<DataDir, StoreError> {
        let root = self.disk.borrow().root().to_owned();
        DataDir::lock(&root)
    }

    fn view(&self) -> Option<OfflineView> {
        let (_entered, root) = (os::enter(&self.disk), self.disk.borrow().root().to_owned());
        log_store::read_only(&root, Window::default()).ok()
    }

    fn open(&self) -> Result<(BlockingStore, Recovered), StoreError> {
        let _entered = os::enter(&self.disk);
        self.lock()?.open_blocking(self.options.clone())
    }

    /// Erases the frames of the oldest segment, once a later one proves that they were synced.
    fn lose_records(&mut self) -> CheckResult {
        let (store, _) = self.open().map_err(failure)?;
        let closed = (os::enter(&self.disk), store.close()).1;
        closed.map_err(failure)?;
        let mut disk = self.disk.borrow_mut();
        disk.write_back();
        let dir = disk.root().join("log");
        let oldest = dir.join(disk.list(&dir).first().expect("a store has a segment"));
        let length = disk.read(&oldest).map_or(0, |bytes| bytes.len());
        disk.corrupt(&oldest, usize::try_from(HEADER_BYTES).unwrap_or_default()..length, |_| 0);
        count("segments-erased");
        (self.has_lost_records, self.may_be_unproven) = (true, false);
        Ok(())
    }

    /// The space that a start needs: a segment with a seal, and the frames that it must repeat.
    fn bytes_to_start(&self) -> u64 {
        let repeated = if self.may_be_unproven { 2 * self.frame_bytes + BLOCK } else { 0 };
        let bytes = HEADER_BYTES + BLOCK + repeated + u64::from(self.has_lost_records) * BLOCK;
        bytes.next_multiple_of(self.options.allocation_bytes)
    }

    /// Opens the store with `trouble`, and with a nearly full disk if `is_tight`.
    fn open_with(
        &self,
        trouble: Trouble,
        is_tight: bool,
    ) -> Result<(BlockingStore, Recovered), StoreError> {
        let _entered = os::enter(&self.disk);
        let dir = self.lock()?;
        let mut disk = self.disk.borrow_mut();
        let (capacity, needed) =
            (disk.capacity, disk.used_bytes(disk.root()) + self.bytes_to_start());
        disk.capacity = if is_tight { Some(needed) } else { capacity.map(|it| it.max(needed)) };
        disk.trouble = trouble;
        drop(disk);
        let opened = dir.open_blocking(self.options.clone());
        let mut disk = self.disk.borrow_mut();
        (disk.capacity, disk.trouble) = (capacity, Trouble::None);
        drop(disk);
        opened
    }

    fn write(&mut self, ops: &[StorageOp]) -> Result<(), StoreError> {
        let _entered = os::enter(&self.disk);
        let Some(store) = &mut self.store else {
            self.may_be_unproven = false;
            let (mut store, _) = self.open_with(Trouble::None, false)?;
            return store.append(ops).and_then(|()| store.close());
        };
        let before = self.disk.borrow().written_bytes;
        let appended = store.append(ops);
        self.frame_bytes = self.frame_bytes.max(self.disk.borrow().written_bytes - before);
        appended
    }
}

impl LogStore for FileVolume {
    fn start(
        &mut self,
        window: Window,
        loses_records: bool,
        context: &mut Context<'_>,
    ) -> Result<Recovered, Violation> {
        os::set_time(context.now);
        self.start_process();
        let log = &mut self.log;
        log.options.window = window;
        if loses_records {
            log.lose_records()?;
        }
        if context.has_faults && context.below(4) == 0 {
            count("starts-interrupted");
            let _entered = os::enter(&log.disk);
            drop(log.open_with(Trouble::Death(draw_calls(context)), false));
        }
        let is_tight = context.has_faults && context.below(3) == 0;
        let (store, recovered) = log.open_with(Trouble::None, is_tight).map_err(failure)?;
        (log.store, log.may_be_unproven) = (Some(store), false);
        Ok(recovered)
    }

    fn append(&mut self, ops: &[StorageOp]) -> CheckResult {
        self.log.write(ops).map_err(failure)
    }

    fn append_last(&mut self, ops: &[StorageOp], ending: Ending, context: &mut Context<'_>) {
        let log = &mut self.log;
        if !ops.is_empty() {
            let before = log.view().map(|view| view.recovered);
            // A node also stops because a write or a sync has failed.
            log.disk.borrow_mut().trouble = match (ending, context.below(4)) {
                (Ending::Exit, _) => Trouble::None,
                (_, 0) => Trouble::ChangeError(random_below(3)),
                _ => Trouble::Death(draw_calls(context)),
            };
            let is_interrupted = log.write(ops).is_err();
            log.disk.borrow_mut().trouble = Trouble::None;
            log.before_last = if is_interrupted { before } else { None };
            log.may_be_unproven |= is_interrupted;
        }
        if let Some(store) = log.store.take_if(|_| ending == Ending::Exit) {
            let _entered = os::enter(&log.disk);
            log.may_be_unproven |= store.close().is_err();
        }
    }

    fn has_kept_last(&mut self) -> bool {
        // The next start compares the whole state with the model.
        let Some(before) = self.log.before_last.take() else { return true };
        count("appends-interrupted");
        self.log.view().is_some_and(|after| after.recovered != before)
    }

    fn read(&mut self, log: LogId, read: LogRead) -> Result<Vec<Entry>, UnreadableEntry> {
        let _entered = os::enter(&self.log.disk);
        let store = self.log.store.as_ref().expect("only a running process reads");
        quorate_runtime::read_entries(&store.reader(), log, read)
    }

    fn corrupt(&mut self, log: LogId, entries: &[Index], context: &mut Context<'_>) -> bool {
        let this = &self.log;
        if this.may_be_unproven {
            return false;
        }
        let entered = os::enter(&this.disk);
        let reader = this.store.as_ref().map(BlockingStore::reader);
        let Some(reader) = reader.or_else(|| Some(this.view()?.reader)) else { return false };
        // A second flip could undo the first.
        let is_intact = |index: &&Index| reader.read(log, **index..index.next(), 0).is_ok();
        let intact = entries.iter().filter(is_intact).collect::<std::collections::BTreeSet<_>>();
        let places = Vec::from_iter(intact.into_iter().filter_map(|it| reader.locate(log, *it)));
        drop((reader, entered));
        let mut disk = this.disk.borrow_mut();
        // Without its seal, a corrupt last frame cannot be told from a torn one.
        disk.write_back();
        for (path, bytes) in places.into_iter().filter(|(_, bytes)| !bytes.is_empty()) {
            let at = bytes.start + context.below(bytes.end - bytes.start);
            let (at, bit) = (usize::try_from(at).unwrap_or_default(), 1 << context.below(8));
            disk.corrupt(&path, at..at + 1, |byte| byte ^ bit);
            count("log-bits-flipped");
        }
        true
    }

    fn reclaim(&mut self, spare_bytes: u64) {
        let _entered = os::enter(&self.log.disk);
        let bytes_max = self.log.disk.borrow().free_bytes() / 2;
        self.log.store.iter_mut().for_each(|store| store.reclaim(bytes_max));
        self.evict_archives(spare_bytes);
    }

    fn measure(&mut self, total_bytes: u64, foreign_bytes: u64) -> u64 {
        let mut disk = self.log.disk.borrow_mut();
        (disk.total_bytes, disk.capacity) =
            (total_bytes, Some(total_bytes.saturating_sub(foreign_bytes)));
        disk.used_bytes(&disk.root().join("log"))
    }
}
