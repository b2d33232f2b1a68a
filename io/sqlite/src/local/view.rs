//! One commit of a copy, read without a lock and presented as a database that has no WAL.
//!
//! The node overwrites pages whenever it likes, but announces that first: a frame only after a
//! restart of the WAL, and a page of the database file only after committing a frame for it. Each
//! page is read and then checked against the board, so SQLite never sees a mixture of two commits.

use std::collections::HashMap;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

use super::board::{TableState, WalEnd};
use super::offer::SharedCopy;
use crate::StatementWatch;
use crate::checksum::is_intact;
use crate::checksum::table::{locate, page_entry};
use crate::checksum::table_file::{BLOCK_PAGES, UNKNOWN};
use crate::files::wal;

// Offsets in the header of a database: <https://www.sqlite.org/fileformat2.html>.
const FORMAT_VERSIONS: usize = 18;
const CHANGE_COUNTER: usize = 24;
const PAGE_COUNT: usize = 28;
const VERSION_VALID_FOR: usize = 92;
/// The most blocks of the checksum table that are kept: 4 MiB.
const BLOCKS_MAX: usize = 1024;

/// Why a page could not be read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Miss {
    /// The node may have overwritten it. A later commit can be read.
    Overtaken,
    /// It is damaged, or these are no longer the files of the copy.
    Unverified,
}

pub(crate) struct PageView {
    copy: Arc<SharedCopy>,
    end: WalEnd,
    /// The last frame and the checksum of each page in the WAL.
    frames: HashMap<u32, (u32, u32)>,
    /// Blocks of the checksum table. Until a restart, only the entries of pages in the WAL change.
    blocks: HashMap<u32, Box<[u32; BLOCK_PAGES]>>,
    /// Page 1 as SQLite sees it. Empty until a commit has been chosen.
    first_page: Vec<u8>,
    /// The change counter in that page, which makes SQLite discard its cache.
    changes: u32,
    miss: Option<Miss>,
    watch: Option<Arc<StatementWatch>>,
}

impl PageView {
    pub(crate) fn new(copy: Arc<SharedCopy>) -> Self {
        let (end, frames, blocks, first_page, changes, miss, watch) = Default::default();
        Self { copy, end, frames, blocks, first_page, changes, miss, watch }
    }

    /// Enforces the deadline of `watch` at each page, in place of the watchdog thread.
    pub(super) fn enforce(&mut self, watch: Arc<StatementWatch>) {
        self.watch = Some(watch);
    }

    /// Moves to the last commit, and returns whether that is another one. Call between transactions.
    pub(crate) fn advance(&mut self) -> Result<bool, Miss> {
        let end = self.copy.board.end().ok_or(Miss::Overtaken)?;
        if end == self.end && !self.first_page.is_empty() {
            return Ok(false);
        }
        if end.restarts != self.end.restarts {
            self.frames.clear();
            self.blocks.clear();
            self.end.frames = 0;
        }
        for frame in self.end.frames + 1..=end.frames {
            let (number, sum) = self.copy.board.frame(frame);
            self.frames.insert(number, (frame, sum));
        }
        (self.end, self.changes) = (end, self.changes.wrapping_add(1));
        let mut page = std::mem::take(&mut self.first_page);
        page.resize(usize::try_from(self.copy.page_size.bytes()).unwrap_or_default(), 0);
        self.read_page(1, &mut page)?;
        // Version 1 means a rollback journal.
        page[FORMAT_VERSIONS..][..2].fill(1);
        for field in [CHANGE_COUNTER, VERSION_VALID_FOR] {
            page[field..][..4].copy_from_slice(&self.changes.to_be_bytes());
        }
        self.first_page = page;
        Ok(true)
    }

    /// Fails if any read has. SQLite does not always report that, and may keep wrong conclusions.
    pub(super) fn check(&self) -> Result<(), Miss> {
        self.miss.map_or(Ok(()), Err)
    }

    /// The size of the database.
    pub(crate) fn bytes(&self) -> u64 {
        let pages = self.first_page.get(PAGE_COUNT..).and_then(<[u8]>::first_chunk);
        pages.map_or(0, |pages| u64::from(u32::from_be_bytes(*pages))) * self.copy.page_size.bytes()
    }

    /// Reads a page, or a part of the first one.
    pub(crate) fn read(&mut self, offset: u64, into: &mut [u8]) -> Result<(), Miss> {
        let start = usize::try_from(offset).ok().and_then(|at| self.first_page.get(at..));
        if let Some(part) = start.and_then(|rest| rest.get(..into.len())) {
            into.copy_from_slice(part);
            return Ok(());
        }
        if let Some(watch) = &self.watch {
            watch.interrupt_if_late();
        }
        let number = u32::try_from(offset / self.copy.page_size.bytes() + 1).unwrap_or(u32::MAX);
        self.read_page(number, into).inspect_err(|miss| self.miss = Some(*miss))
    }

    fn read_page(&mut self, number: u32, page: &mut [u8]) -> Result<(), Miss> {
        let (bytes, in_wal) = (self.copy.page_size.bytes(), self.frames.get(&number).copied());
        let is_from_wal = in_wal.is_some_and(|(frame, _)| {
            self.copy.wal.read_exact_at(page, wal::page_offset(frame, bytes)).is_ok()
        });
        // A WAL that has been checkpointed may be truncated long before it restarts.
        let is_read = is_from_wal
            || self.copy.database.read_exact_at(page, u64::from(number - 1) * bytes).is_ok();
        let expected = in_wal.map(|(_, sum)| sum).or_else(|| self.saved_sum(number));

        let board = &self.copy.board;
        let current =
            || board.end().filter(|end| end.restarts == self.end.restarts).ok_or(Miss::Overtaken);
        let mut later = self.end.frames + 1..=current()?.frames;
        if !is_from_wal && later.any(|frame| board.frame(frame).0 == number) {
            return Err(Miss::Overtaken);
        }
        current()?;
        let is_expected = expected.is_some_and(|sum| sum == UNKNOWN || sum == page_entry(page));
        if is_read && is_expected && is_intact(number, page) {
            Ok(())
        } else {
            Err(Miss::Unverified)
        }
    }

    /// The table's entry for a page of the database file, or `None` if only the node has it.
    fn saved_sum(&mut self, number: u32) -> Option<u32> {
        let (board, (block, offset)) = (&self.copy.board, locate(number));
        let Some(table) = &self.copy.table else {
            return board.has_table_state(TableState::Absent).then_some(UNKNOWN);
        };
        if self.blocks.len() >= BLOCKS_MAX {
            self.blocks.clear();
        }
        let sum = self.blocks.entry(block).or_insert_with(|| Box::new(table.read(block)))[offset];
        (!board.has_table_state(TableState::Unsaved)).then_some(sum)
    }
}
