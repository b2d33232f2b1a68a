//! The memory in which a node publishes the state of one copy. Readers cannot change it.

use std::fs::File;
use std::io::Result;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};

use quorate_raft::ids::Index;
use quorate_raft::time::Time;

use super::system;
use crate::ffi::shared_words::SharedWords;

// The indexes of the words.
const RETIRED: usize = 0;
const CONFIRMED: usize = 1;
const AT_LEAST: usize = 2;
const TABLE_FILE: usize = 3;
const WAL_END: usize = 4;
/// The entries of the frames follow. A WAL with more of them is not read. Unused ones take no memory.
const FRAMES_MAX: u32 = 1 << 20;
const WORDS: usize = WAL_END + 1 + FRAMES_MAX as usize;

/// The end of the committed frames in the WAL, which identifies a commit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct WalEnd {
    /// Increases before a committed frame or its entry is overwritten.
    pub(crate) restarts: u32,
    /// The number of committed frames. Increases before a checkpoint can copy them.
    pub(crate) frames: u32,
}

/// Whether the file of the checksum table covers the pages that checkpoints have written.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum TableState {
    /// There is no file, because there has been no checkpoint.
    #[default]
    Absent,
    Saved,
    /// It could not be written, so only the node can recognize an old version of a page.
    Unsaved,
}

pub(crate) struct Board(SharedWords);

impl Board {
    /// Creates a board without a permit, and the descriptor with which readers open it.
    pub(crate) fn create() -> Result<(Self, File)> {
        let memory = system::create_memory()?;
        memory.set_len(WORDS as u64 * 8)?;
        let words = SharedWords::map(&memory, WORDS, true)?;
        system::seal(&memory)?;
        Ok((Self(words), memory))
    }

    pub(crate) fn open(memory: &File) -> Result<Self> {
        SharedWords::map(memory, WORDS, false).map(Self)
    }

    /// Withdraws the permit for good. The next one gets a new board.
    pub(crate) fn retire(&self) {
        self.0.word(RETIRED).store(1, SeqCst);
    }

    pub(crate) fn is_retired(&self) -> bool {
        self.0.load(RETIRED) != 0
    }

    /// Renews the permit. A reader may pair the old time with the new index, which only demands more.
    pub(crate) fn renew(&self, confirmed: Time, at_least: Index) {
        self.0.word(AT_LEAST).store(at_least.0, SeqCst);
        self.0.word(CONFIRMED).store(confirmed.0, SeqCst);
    }

    pub(crate) fn renewal(&self) -> (Time, Index) {
        (Time(self.0.load(CONFIRMED)), Index(self.0.load(AT_LEAST)))
    }

    pub(crate) fn set_table_state(&self, state: TableState) {
        self.0.word(TABLE_FILE).store(state as u64, SeqCst);
    }

    pub(crate) fn has_table_state(&self, state: TableState) -> bool {
        self.0.load(TABLE_FILE) == state as u64
    }

    /// Publishes that the WAL now has this many committed `frames`. Fewer than before mean a restart.
    /// Calls must not overlap.
    pub(crate) fn set_frames(&self, frames: u32, entry: impl Fn(u32) -> u64) {
        let store = |WalEnd { restarts, frames }| {
            self.0.word(WAL_END).store(u64::from(restarts) << 32 | u64::from(frames), SeqCst);
            std::sync::atomic::fence(SeqCst);
        };
        let mut end = self.raw_end();
        if frames < end.frames {
            end = WalEnd { restarts: end.restarts.wrapping_add(1), frames: 0 };
            // No reader may use the entries while they are replaced.
            store(WalEnd { frames: u32::MAX, ..end });
        }
        for frame in end.frames + 1..=frames.min(FRAMES_MAX) {
            self.0.word(WAL_END + frame as usize).store(entry(frame), Relaxed);
        }
        store(WalEnd { frames, ..end });
    }

    /// The last commit, if the copy may be read.
    pub(crate) fn end(&self) -> Option<WalEnd> {
        Some(self.raw_end()).filter(|end| end.frames <= FRAMES_MAX && !self.is_retired())
    }

    /// The page number and checksum of a committed frame. Valid if no restart is seen afterwards.
    pub(crate) fn frame(&self, frame: u32) -> (u32, u32) {
        self.halves(WAL_END + frame as usize)
    }

    fn raw_end(&self) -> WalEnd {
        let (restarts, frames) = self.halves(WAL_END);
        WalEnd { restarts, frames }
    }

    fn halves(&self, index: usize) -> (u32, u32) {
        let [a, b, c, d, low @ ..] = self.0.load(index).to_be_bytes();
        (u32::from_be_bytes([a, b, c, d]), u32::from_be_bytes(low))
    }
}
