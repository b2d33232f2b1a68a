//! Records how much of a WAL the database file depends on.
//!
//! SQLite's recovery silently drops a WAL from its first invalid frame on. That is right for a tail
//! that a power loss has torn. But if a dropped frame was already checkpointed, the result mixes
//! valid pages of different commits. The WAL alone cannot tell these cases apart, because unsynced
//! frames reach the disk in any order.
//!
//! Each checkpoint therefore writes a mark into a file next to the WAL, after it has synced the WAL
//! and before it changes the database file. The mark needs no sync, because an older one is still
//! true.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use crate::files::open::with_suffix;

/// The claim that the first `frames` frames of the WAL with this salt are durable.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct WalMark {
    /// SQLite draws a new salt whenever the WAL restarts.
    pub(crate) salt: [u8; 8],
    pub(crate) page_bytes: u32,
    pub(crate) frames: u32,
}

impl WalMark {
    /// Stores the mark of the WAL at `wal`. Best effort: a full disk must not stop the checkpoint
    /// that frees the WAL's space.
    pub(crate) fn write(self, wal: &Path) {
        let mut bytes = self.salt.to_vec();
        bytes.extend(self.page_bytes.to_le_bytes());
        bytes.extend(self.frames.to_le_bytes());
        bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
        let file = File::options().write(true).create(true).truncate(false).open(path(wal));
        let _ = file.and_then(|file| file.write_all_at(&bytes, 0));
    }

    /// The stored mark of the WAL at `wal`, if there is an intact one.
    pub(crate) fn read(wal: &Path) -> std::io::Result<Option<Self>> {
        match std::fs::read(path(wal)) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            bytes => Ok(Self::decode(&bytes?)),
        }
    }

    /// Removes the mark of a WAL that no longer exists. One that remains is harmless.
    pub(crate) fn remove(wal: &Path) {
        let _ = std::fs::remove_file(path(wal));
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (content, sum) = bytes.split_last_chunk()?;
        let (salt, rest) = content.split_first_chunk()?;
        let (page_bytes, frames) = rest.split_first_chunk()?;
        let page_bytes = u32::from_le_bytes(*page_bytes);
        let frames = u32::from_le_bytes(frames.try_into().ok()?);
        let mark = Self { salt: *salt, page_bytes, frames };
        (*sum == crc32c::crc32c(content).to_le_bytes() && frames > 0).then_some(mark)
    }
}

fn path(wal: &Path) -> PathBuf {
    with_suffix(wal, "-mark")
}
