//! Passes a copy from its node to a reader.

use std::fs::{self, File, Permissions};
use std::io::{ErrorKind, Result};
use std::os::fd::{AsFd as _, AsRawFd as _, BorrowedFd};
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use quorate_shard::LocalPermit;

use super::board::Board;
use super::system;
use crate::checksum::table::ChecksumTable;
use crate::checksum::table_file::{self, TableFile};
use crate::files::open::with_suffix;
use crate::{PageSize, sqlite_version};

/// The version of the message, the board and the watermark.
const FORMAT: u32 = 1;

/// The properties that a node and a reader must share: the engine, the formats and the clock.
fn compatibility() -> String {
    let clock = fs::read_to_string("/proc/self/timens_offsets").unwrap_or_default();
    format!("{} {FORMAT} {} {clock}", env!("CARGO_PKG_VERSION"), sqlite_version().0)
}

/// Gives a file to `group`, with this `mode`.
pub fn share(path: &Path, group: u32, mode: u32) -> Result<()> {
    chown(path, None, Some(group))?;
    fs::set_permissions(path, Permissions::from_mode(mode))
}

/// A copy that has a permit, in its node. Times are on the machine's clock.
pub struct Offer {
    path: PathBuf,
    first: LocalPermit,
    board: Arc<Board>,
    memory: File,
    /// Feeds the board, from the first reader on. Kept so that it outlives the closing of an idle copy.
    table: OnceLock<Arc<ChecksumTable>>,
}

impl Offer {
    /// Offers the copy at `path`. Does not use the disk.
    pub fn new(path: PathBuf, first: LocalPermit) -> Result<Self> {
        let (board, memory) = Board::create()?;
        board.renew(first.confirmed, first.at_least);
        Ok(Self { path, first, board: Arc::new(board), memory, table: OnceLock::new() })
    }

    /// Extends the offer with a newer permit for the same copy.
    pub fn renew(&self, permit: LocalPermit) {
        let copy = |it: LocalPermit| (it.shard, it.epoch);
        assert_eq!(copy(permit), copy(self.first), "a copy has changed under its permit");
        self.board.renew(permit.confirmed, permit.at_least);
    }

    /// Ends the offer.
    pub fn withdraw(&self) {
        self.board.retire();
    }

    /// Sends the copy to a member of `group`.
    pub fn send(&self, socket: BorrowedFd, group: u32) -> Result<()> {
        let table = ChecksumTable::of(&self.path)?;
        self.table.get_or_init(|| table).publish_to(&self.board);
        // The directories above it stay closed, so only the descriptor leads to it.
        share(&self.path, group, 0o640)?;
        let database = system::open_name(&self.path)?;
        let wal = File::open(with_suffix(&self.path, "-wal"))?;
        let table = File::open(table_file::path(&self.path)).ok();
        let files = [&self.memory, &database, &wal].into_iter().chain(&table).map(File::as_fd);
        let LocalPermit { shard, generation, epoch, .. } = self.first;
        let message = quorate_codec::encode(&(compatibility(), shard, generation, epoch));
        system::send(socket, &message, &Vec::from_iter(files)).map(drop)
    }
}

/// An [`Offer`] that a reader has received.
pub(crate) struct SharedCopy {
    first: LocalPermit,
    pub(super) board: Board,
    pub(super) database: File,
    pub(super) wal: File,
    pub(super) table: Option<TableFile>,
    pub(super) page_size: PageSize,
}

impl SharedCopy {
    /// Fails with [`ErrorKind::WouldBlock`] until the node has answered.
    pub(crate) fn receive(socket: BorrowedFd) -> Result<Self> {
        let mut message = [0; 512];
        let (length, files) = system::receive(socket, &mut message)?;
        Self::decode(&message[..length], files.into_iter()).ok_or(ErrorKind::InvalidData.into())
    }

    fn decode(message: &[u8], mut files: impl Iterator<Item = File>) -> Option<Self> {
        let (theirs, rest) = quorate_codec::take::<&str>(message).ok()?;
        if theirs != compatibility() {
            return None;
        }
        let (shard, generation, epoch) = quorate_codec::decode(rest).ok()?;
        let (board, name) = (Board::open(&files.next()?).ok()?, files.next()?);
        let path = PathBuf::from(format!("/proc/self/fd/{}", name.as_raw_fd()));
        let database = File::open(&path).ok()?;
        let (confirmed, at_least) = board.renewal();
        Some(Self {
            first: LocalPermit { shard, generation, epoch, at_least, confirmed },
            page_size: PageSize::of(&database, &path).ok()?,
            board,
            database,
            wal: files.next()?,
            table: files.next().map(TableFile::from),
        })
    }

    /// The latest permit, unless it has been withdrawn.
    pub(super) fn permit(&self) -> Option<LocalPermit> {
        let (confirmed, at_least) = self.board.renewal();
        (!self.board.is_retired()).then_some(LocalPermit { confirmed, at_least, ..self.first })
    }
}
