//! The on-disk format of a segment: a header followed by *frames*, all aligned to 4 KiB blocks.
//!
//! A frame is the data that one write and one sync make durable. It starts on a block boundary, so
//! writing it never touches a block that was already synced, and recovery can find the frames that
//! follow a corrupt one. Its header records its own position (segment number, the segment's random
//! salt, and offset), so a stale block or a copy inside user data is never mistaken for a frame.
//!
//! ```text
//! segment header (block 0)           frame
//!   0 magic   "QRTSEG\0\1"             0 magic   "QFR1"
//!   8 crc32c  of the rest              4 crc32c  of the rest of the header
//!  12 flags   1 = checkpoint           8 crc32c  of the payload
//!  16 segment number                  12 payload size
//!  24 salt                            16 header size
//!  32 number of the first frame       20 flags   1 seal, 2 continues, 4 identity,
//!  40 count of initial frames                    8 everything, 16 peers
//!  48 salt of the previous segment    24 segment number
//!  56 initial file size               32 offset in the segment
//!  64 node id, 16 bytes               40 frame number
//!                                     48 all frames below this number were synced
//!                                     56 salt of the segment
//!                                     64 ids of the affected logs, 8 bytes each
//! ```
//!
//! All numbers are little-endian.

use quorate_core::{LogId, NodeId};

use super::item::WriteSet;

/// The alignment of segment headers and frames.
pub(super) const BLOCK: u64 = 4096;
const BLOCK_BYTES: usize = 4096;

const SEGMENT_MAGIC: [u8; 8] = *b"QRTSEG\0\x01";
const SEGMENT_HEADER_BYTES: usize = 80;
const FRAME_MAGIC: [u8; 4] = *b"QFR1";
const FRAME_HEADER_BYTES: usize = 64;
/// A frame that affects more logs than this is flagged as affecting everything.
const LOG_IDS_MAX: usize = 128;

const FLAG_CHECKPOINT: u32 = 1;
const FLAG_SEAL: u32 = 1;
const FLAG_CONTINUES: u32 = 2;
const FLAG_IDENTITY: u32 = 4;
const FLAG_EVERYTHING: u32 = 8;
const FLAG_PEERS: u32 = 16;

/// The header in the first block of a segment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct SegmentHeader {
    /// The segment's sequence number, which is also its file name.
    pub(super) number: u64,
    /// A random value that distinguishes this segment's frames from those of any other segment.
    pub(super) salt: u64,
    /// The number of its first frame. All lower frames were durable in earlier segments.
    pub(super) first_frame: u64,
    /// The number of frames that were synced before the segment was renamed to its final name.
    pub(super) initial_frames: u64,
    /// The salt of the previous segment, or 0 for the first.
    pub(super) previous_salt: u64,
    /// The file's size in bytes when it got its final name. The file never shrinks.
    pub(super) size: u64,
    /// Whether its initial frames are a checkpoint, which makes all earlier segments obsolete
    /// except those it lists.
    pub(super) checkpoint: bool,
    /// The node that owns the log.
    pub(super) node: NodeId,
}

impl SegmentHeader {
    /// The header of a node's first segment, before any frame is written.
    pub(super) fn first(node: NodeId, salt: u64) -> Self {
        let [first_frame, initial_frames, previous_salt, size] = [0; 4];
        let checkpoint = true;
        Self { number: 1, salt, first_frame, initial_frames, previous_salt, size, checkpoint, node }
    }

    /// The position of frame `number` at `offset`, written after all earlier frames were synced.
    pub(super) fn position(&self, offset: u64, number: u64) -> FramePosition {
        FramePosition { segment: self.number, salt: self.salt, offset, number, synced: number }
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(BLOCK_BYTES);
        out.extend_from_slice(&SEGMENT_MAGIC);
        out.extend_from_slice(&[0; 4]);
        let flags = if self.checkpoint { FLAG_CHECKPOINT } else { 0 };
        out.extend_from_slice(&flags.to_le_bytes());
        let Self { number, salt, first_frame, initial_frames, previous_salt, size, .. } = *self;
        for field in [number, salt, first_frame, initial_frames, previous_salt, size] {
            out.extend_from_slice(&field.to_le_bytes());
        }
        out.extend_from_slice(&self.node.0.to_le_bytes());
        debug_assert_eq!(out.len(), SEGMENT_HEADER_BYTES);
        let crc = crc32c::crc32c(&out[12..]);
        out[8..12].copy_from_slice(&crc.to_le_bytes());
        out.resize(BLOCK_BYTES, 0);
        out
    }

    /// Returns `None` if the block is not an intact segment header.
    pub(super) fn decode(block: &[u8]) -> Option<Self> {
        let bytes = block.get(..SEGMENT_HEADER_BYTES)?;
        let intact =
            bytes[..8] == SEGMENT_MAGIC && crc32c::crc32c(&bytes[12..]) == u32_at(bytes, 8);
        let node = u128::from_le_bytes(bytes.get(64..80)?.try_into().ok()?);
        intact.then(|| Self {
            number: u64_at(bytes, 16),
            salt: u64_at(bytes, 24),
            first_frame: u64_at(bytes, 32),
            initial_frames: u64_at(bytes, 40),
            previous_salt: u64_at(bytes, 48),
            size: u64_at(bytes, 56),
            checkpoint: u32_at(bytes, 12) & FLAG_CHECKPOINT != 0,
            node: NodeId(node),
        })
    }
}

/// The type of a frame.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum FrameKind {
    /// A frame that contains batches.
    Data,
    /// An empty frame, written at the position of the next one, which proves that all earlier
    /// frames were synced. If `continues` is set, a later segment exists durably.
    Seal { continues: bool },
}

/// The header of a frame.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct FrameHeader {
    pub(super) kind: FrameKind,
    pub(super) segment: u64,
    pub(super) salt: u64,
    /// The frame's offset in the segment in bytes.
    pub(super) offset: u64,
    /// The frame's sequence number, which continues across segments.
    pub(super) number: u64,
    /// All frames with a lower number had been synced when this one was written.
    pub(super) synced: u64,
    /// The state that is affected if this frame is lost.
    pub(super) write_set: WriteSet,
    pub(super) payload_crc: u32,
    pub(super) payload_bytes: u32,
    /// The size of the header, which is also the offset of the payload within the frame.
    pub(super) header_bytes: u32,
}

impl FrameHeader {
    /// The distance to the next frame in bytes.
    pub(super) fn stride(&self) -> u64 {
        (u64::from(self.header_bytes) + u64::from(self.payload_bytes)).next_multiple_of(BLOCK)
    }

    /// Decodes the frame header at `offset`. Returns `None` if there is no intact header, or if it
    /// belongs to another segment or offset.
    pub(super) fn decode(segment: &SegmentHeader, bytes: &[u8], offset: u64) -> Option<Self> {
        let frame = bytes.get(usize::try_from(offset).ok()?..)?;
        let fixed = frame.get(..FRAME_HEADER_BYTES)?;
        if fixed[..4] != FRAME_MAGIC {
            return None;
        }
        let header_bytes = u32_at(fixed, 16);
        let header = frame.get(..usize::try_from(header_bytes).ok()?)?;
        let ids_len = header.len().checked_sub(FRAME_HEADER_BYTES)?;
        if ids_len > LOG_IDS_MAX * 8
            || ids_len % 8 != 0
            || crc32c::crc32c(&header[8..]) != u32_at(fixed, 4)
        {
            return None;
        }
        let flags = u32_at(fixed, 20);
        let logs = header[FRAME_HEADER_BYTES..].chunks_exact(8).map(|c| LogId(u64_at(c, 0)));
        let decoded = Self {
            kind: if flags & FLAG_SEAL == 0 {
                FrameKind::Data
            } else {
                FrameKind::Seal { continues: flags & FLAG_CONTINUES != 0 }
            },
            segment: u64_at(fixed, 24),
            salt: u64_at(fixed, 56),
            offset: u64_at(fixed, 32),
            number: u64_at(fixed, 40),
            synced: u64_at(fixed, 48),
            write_set: WriteSet {
                identity: flags & FLAG_IDENTITY != 0,
                everything: flags & FLAG_EVERYTHING != 0,
                peers: flags & FLAG_PEERS != 0,
                logs: logs.collect(),
            },
            payload_crc: u32_at(fixed, 8),
            payload_bytes: u32_at(fixed, 12),
            header_bytes,
        };
        let same_segment = decoded.segment == segment.number && decoded.salt == segment.salt;
        (same_segment && decoded.offset == offset).then_some(decoded)
    }

    /// Returns the frame's payload if it is complete and its checksum matches.
    pub(super) fn payload<'a>(&self, bytes: &'a [u8]) -> Option<&'a [u8]> {
        let start = usize::try_from(self.offset + u64::from(self.header_bytes)).ok()?;
        let end = start.checked_add(usize::try_from(self.payload_bytes).ok()?)?;
        let payload = bytes.get(start..end)?;
        (crc32c::crc32c(payload) == self.payload_crc).then_some(payload)
    }
}

/// The position and sequence numbers to record in a new frame's header.
#[derive(Clone, Copy, Debug)]
pub(super) struct FramePosition {
    pub(super) segment: u64,
    pub(super) salt: u64,
    pub(super) offset: u64,
    pub(super) number: u64,
    pub(super) synced: u64,
}

/// The maximum size in bytes of a frame with a payload of this size.
pub(super) fn frame_bytes_max(payload: usize) -> u64 {
    (payload as u64 + (FRAME_HEADER_BYTES + LOG_IDS_MAX * 8) as u64).next_multiple_of(BLOCK)
}

/// Replaces the contents of `out` with a frame, padded to whole blocks. Returns the offset of the
/// payload within it. The payload must be smaller than 4 GiB.
pub(super) fn encode_frame(
    out: &mut Vec<u8>,
    pos: FramePosition,
    kind: FrameKind,
    write_set: &WriteSet,
    payload: &[u8],
) -> u64 {
    debug_assert!(pos.offset.is_multiple_of(BLOCK) && pos.synced <= pos.number);
    let ids_fit = write_set.logs.len() <= LOG_IDS_MAX;
    let mut flags = match kind {
        FrameKind::Data => 0,
        FrameKind::Seal { continues: false } => FLAG_SEAL,
        FrameKind::Seal { continues: true } => FLAG_SEAL | FLAG_CONTINUES,
    };
    flags |= if write_set.identity { FLAG_IDENTITY } else { 0 };
    flags |= if write_set.everything || !ids_fit { FLAG_EVERYTHING } else { 0 };
    flags |= if write_set.peers { FLAG_PEERS } else { 0 };
    let logs = if ids_fit { write_set.logs.len() } else { 0 };
    let header_bytes = FRAME_HEADER_BYTES + 8 * logs;
    out.clear();
    out.extend_from_slice(&FRAME_MAGIC);
    out.extend_from_slice(&[0; 4]);
    out.extend_from_slice(&crc32c::crc32c(payload).to_le_bytes());
    for field in [payload.len(), header_bytes] {
        out.extend_from_slice(&u32::try_from(field).unwrap_or(u32::MAX).to_le_bytes());
    }
    out.extend_from_slice(&flags.to_le_bytes());
    for field in [pos.segment, pos.offset, pos.number, pos.synced, pos.salt] {
        out.extend_from_slice(&field.to_le_bytes());
    }
    for log in write_set.logs.iter().take(logs) {
        out.extend_from_slice(&log.0.to_le_bytes());
    }
    debug_assert_eq!(out.len(), header_bytes);
    let crc = crc32c::crc32c(&out[8..]);
    out[4..8].copy_from_slice(&crc.to_le_bytes());
    out.extend_from_slice(payload);
    out.resize(out.len().next_multiple_of(BLOCK_BYTES), 0);
    header_bytes as u64
}

/// The caller must have checked the length of `bytes`.
fn u32_at(bytes: &[u8], offset: usize) -> u32 {
    u32::from_le_bytes(std::array::from_fn(|i| bytes[offset + i]))
}

fn u64_at(bytes: &[u8], offset: usize) -> u64 {
    u64::from_le_bytes(std::array::from_fn(|i| bytes[offset + i]))
}
