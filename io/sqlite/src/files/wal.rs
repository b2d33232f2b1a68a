//! Verifies and rewrites a copy's WAL when the copy is opened.
//!
//! The WAL's content may exist only in the page cache, because the process was killed before
//! syncing it or because a sync failed. After a failed sync the kernel marks the pages clean, later
//! syncs succeed, and the data is lost on eviction. The WAL is therefore rewritten and synced
//! before anything depends on it: log compaction relies on the copy being durable, and a checkpoint
//! overwrites database pages with WAL frames.
//!
//! Some frames may already be lost while a reader has the copy open. SQLite then trusts its WAL
//! index and does not verify checksums, so they are verified here. Once no connection is open,
//! SQLite's own recovery finds the intact prefix, and the shard's log supplies the rest.
//!
//! The format: <https://www.sqlite.org/fileformat2.html#walformat>.

use std::fs::{File, OpenOptions};
use std::io::{Error, ErrorKind};
use std::ops::Range;
use std::path::Path;

use quorate_engine::Fault;
use rusqlite::Connection;

use super::open::{self, ConnectionRole, io_fault, with_suffix};
use crate::checksum::wal_mark::WalMark;
use crate::errors::fault;
use crate::fault_path;
use crate::ffi::file;
use quorate_system::storage_meter::MeteredFile as _;

const HEADER_BYTES: usize = 32;
/// The size of the header that precedes each page.
const FRAME_HEADER_BYTES: usize = 24;
/// Bytes rewritten at a time.
const CHUNK_BYTES: usize = 1 << 20;
/// The header magic for checksums over little-endian words.
const LITTLE_ENDIAN: u32 = 0x377f_0682;
/// The header magic for checksums over big-endian words.
const BIG_ENDIAN: u32 = 0x377f_0683;
/// Where the WAL's header has its two salt values, which change when the WAL is restarted.
const HEADER_SALT: Range<usize> = 16..24;
/// Where a frame's header repeats them.
const FRAME_SALT: Range<usize> = 8..16;

/// Rewrites and syncs the valid frames of the WAL of the copy at `path`, which must have no writer.
/// `conn` must be a fresh, unconfigured connection, since the database pages may be unreadable.
///
/// # Errors
/// The WAL cannot be written or fails verification. In the latter case the copy can be opened once
/// all other connections are closed.
pub(crate) fn rewrite(conn: &Connection, path: &Path) -> Result<(), Fault> {
    // The first read makes SQLite open the WAL. Errors are reported later, when the content is
    // read.
    let _ignored = conn.query_row("SELECT count(*) FROM sqlite_schema", [], |_| Ok(()));
    // An error here will also be reported by later reads.
    let (frames, _) = file::wal_frames(conn).unwrap_or_default();
    if frames == 0 {
        return Ok(());
    }
    let wal = with_suffix(path, "-wal");
    let to_fault = |error| io_fault(&wal, &error);
    let file = OpenOptions::new().read(true).write(true).open(&wal).map_err(to_fault)?;
    let verified = verify_frames(&file, frames).map_err(to_fault)?;
    let bytes = verified.map_err(|part| to_fault(lost_data_error(&part)))?;
    conn.execute_batch("BEGIN IMMEDIATE").map_err(fault)?;
    let written = rewrite_in_place(&file, bytes).and_then(|()| file.sync_data());
    conn.execute_batch("ROLLBACK").map_err(fault)?;
    written.map_err(to_fault)
}

/// Checks that recovery will find every frame that the database file depends on; see `WalMark`.
/// Call before a copy that has no writer is opened. Changes nothing, so the fault persists.
///
/// # Errors
/// [`Fault::Corrupt`] if such a frame is damaged, or another fault if the WAL cannot be read.
pub fn check_recoverable(path: &Path) -> Result<(), Fault> {
    let wal = with_suffix(path, "-wal");
    let find_damage = || {
        let Some(mark) = WalMark::read(&wal)? else { return Ok(None) };
        let file = File::open(&wal)?;
        let damage = match is_marked_wal(&file, mark)?.then(|| verify_frames(&file, mark.frames)) {
            Some(Ok(Err(part))) => part,
            Some(Err(error)) => return Err(error),
            None | Some(Ok(Ok(_))) => return Ok(None),
        };
        // Another connection may have truncated the WAL meanwhile.
        Ok(is_marked_wal(&file, mark)?.then_some(damage))
    };
    match find_damage() {
        Ok(None) => Ok(()),
        Ok(Some(part)) => Err(Fault::Corrupt(format!(
            "{part} in {} is damaged, and the database file depends on it",
            fault_path(&wal)
        ))),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Err(error) => Err(io_fault(&wal, &error)),
    }
}

/// Calls `visit` with the frame number, page number and page of each valid frame of a WAL. Returns
/// the number of frames that SQLite's recovery keeps, which are those up to the last commit.
pub(crate) fn scan(file: &File, mut visit: impl FnMut(u32, u32, &[u8])) -> std::io::Result<u32> {
    let mut committed = 0;
    let _first_invalid = visit_frames(file, u32::MAX, |number, frame| {
        visit(number, word(frame, 0), &frame[FRAME_HEADER_BYTES..]);
        // The second word is the size of the database in a commit frame, and zero in any other.
        if word(frame, 4) != 0 {
            committed = number;
        }
    })?;
    Ok(committed)
}

/// The offset in a WAL of the page of `frame`.
pub(crate) fn page_offset(frame: u32, page_bytes: u64) -> u64 {
    HEADER_BYTES as u64 + u64::from(frame) * (FRAME_HEADER_BYTES as u64 + page_bytes) - page_bytes
}

/// Whether the WAL has not been restarted since `mark` was written. If its header is damaged, the
/// last marked frame tells.
fn is_marked_wal(file: &File, mark: WalMark) -> std::io::Result<bool> {
    let mut header = [0; HEADER_BYTES];
    if !read_fully(file, &mut header, 0)? {
        return Ok(false);
    }
    if header_checksum(&header).is_some() {
        return Ok(header[HEADER_SALT] == mark.salt);
    }
    let frame_bytes = FRAME_HEADER_BYTES as u64 + u64::from(mark.page_bytes);
    let offset = HEADER_BYTES as u64 + u64::from(mark.frames - 1) * frame_bytes;
    let mut frame = [0; FRAME_HEADER_BYTES];
    Ok(read_fully(file, &mut frame, offset)? && frame[FRAME_SALT] == mark.salt)
}

/// Fills `into`, or returns false if the file ends first.
fn read_fully(file: &File, into: &mut [u8], offset: u64) -> std::io::Result<bool> {
    match file.read_metered(into, offset) {
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => Ok(false),
        read => read.map(|()| true),
    }
}

/// Whether SQLite considers pages checkpointed that were never synced in the database file, because
/// readers cut the checkpoint short. Such pages may be lost after a failed sync. Once all
/// connections are closed, the next opening checkpoints them again.
///
/// # Errors
/// The file cannot be opened.
pub(crate) fn has_partial_checkpoint(path: &Path) -> Result<bool, Fault> {
    let conn = open::connect_unconfigured(path, ConnectionRole::Applier)?;
    let _ignored = conn.query_row("SELECT count(*) FROM sqlite_schema", [], |_| Ok(()));
    let (frames, checkpointed) = file::wal_frames(&conn).unwrap_or_default();
    Ok((1..frames).contains(&checkpointed))
}

/// Rewrites the first `bytes` of a file in place.
fn rewrite_in_place(file: &File, bytes: u64) -> std::io::Result<()> {
    let mut chunk = vec![0; CHUNK_BYTES];
    let mut offset = 0;
    while offset < bytes {
        let rest = usize::try_from(bytes - offset).unwrap_or(CHUNK_BYTES);
        let chunk = &mut chunk[..rest.min(CHUNK_BYTES)];
        file.read_metered(chunk, offset)?;
        file.write_metered(chunk, offset)?;
        offset += chunk.len() as u64;
    }
    Ok(())
}

/// The checksum with which the first frame continues, if the header is valid.
fn header_checksum(header: &[u8; HEADER_BYTES]) -> Option<WalChecksum> {
    let mut sums = WalChecksum { little_endian: word(header, 0) == LITTLE_ENDIAN, sums: (0, 0) };
    sums.add(&header[..24]);
    let known = [LITTLE_ENDIAN, BIG_ENDIAN].contains(&word(header, 0));
    (known && sums.matches_at(header, 24)).then_some(sums)
}

/// Verifies the checksums of the first `frames` frames. Returns their end offset, or else the name
/// of the first invalid part.
fn verify_frames(file: &File, frames: u32) -> std::io::Result<Result<u64, String>> {
    visit_frames(file, frames, |_, _| {})
}

/// Like [`verify_frames`], and calls `visit` with each valid frame and its number.
fn visit_frames(
    file: &File,
    frames: u32,
    mut visit: impl FnMut(u32, &[u8]),
) -> std::io::Result<Result<u64, String>> {
    let mut header = [0; HEADER_BYTES];
    let is_complete = read_fully(file, &mut header, 0)?;
    let mut sums = match header_checksum(&header) {
        Some(sums) if is_complete => sums,
        _ => return Ok(Err("the header".to_owned())),
    };
    let mut frame = vec![0; FRAME_HEADER_BYTES + word(&header, 8) as usize];
    let mut offset = HEADER_BYTES as u64;
    for number in 1..=frames {
        let is_complete = read_fully(file, &mut frame, offset)?;
        sums.add(&frame[..8]);
        sums.add(&frame[FRAME_HEADER_BYTES..]);
        if !is_complete || frame[FRAME_SALT] != header[HEADER_SALT] || !sums.matches_at(&frame, 16)
        {
            return Ok(Err(format!("frame {number} of {frames}")));
        }
        visit(number, &frame);
        offset += frame.len() as u64;
    }
    Ok(Ok(offset))
}

fn lost_data_error(part: &str) -> Error {
    let text = format!(
        "WAL data was lost on disk ({part}); the copy will be reopened once all readers have \
         closed it, and will recover from its log"
    );
    Error::new(ErrorKind::InvalidData, text)
}

/// Reads the big-endian word at offset `offset`.
fn word(header: &[u8], offset: usize) -> u32 {
    header[offset..offset + 4].iter().fold(0, |word, byte| word << 8 | u32::from(*byte))
}

/// The running WAL checksum, starting at the header.
struct WalChecksum {
    little_endian: bool,
    sums: (u32, u32),
}

impl WalChecksum {
    fn add(&mut self, bytes: &[u8]) {
        let (mut first, mut second) = self.sums;
        for &[a, b, c, d, e, f, g, h] in bytes.as_chunks().0 {
            let mut x0 = u32::from_be_bytes([a, b, c, d]);
            let mut x1 = u32::from_be_bytes([e, f, g, h]);
            if self.little_endian {
                (x0, x1) = (x0.swap_bytes(), x1.swap_bytes());
            }
            first = first.wrapping_add(x0).wrapping_add(second);
            second = second.wrapping_add(x1).wrapping_add(first);
        }
        self.sums = (first, second);
    }

    fn matches_at(&self, header: &[u8], offset: usize) -> bool {
        self.sums == (word(header, offset), word(header, offset + 4))
    }
}
