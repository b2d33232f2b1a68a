//! The on-disk format of a segment: a header followed by *frames*, all aligned to 4 KiB blocks.
//!
//! A frame is the data that one write and one sync make durable. It starts on a block boundary, so
//! writing it never touches a block that was already synced, and recovery can find the frames that
//! follow a corrupt one. Its header records its own position (segment number, the segment's random
//! salt, and offset), so a stale block or a copy inside user data is never mistaken for a frame.
//!
//! After the header come three parts, each with its own checksum: the *payload* with the bodies of
//! the entries, the *manifest* with everything else, and the *mirror*, which repeats the manifest
//! of the previous frame. A manifest and its mirror never share a block.
//!
//! ```text
//! segment header (blocks 0 and 1)    frame
//!   0 magic   "QRTSEG\0\1"             0 magic   "QFR1"
//!   8 crc32c  of the rest              4 crc32c  of the rest of the header
//!  12 flags   1 = checkpoint           8 crc32c and size of the payload
//!  16 segment number                  16 crc32c and size of the manifest
//!  24 salt                            24 crc32c and size of the mirror
//!  32 number of the first frame       32 flags   1 trailer, 2 continues
//!  40 count of initial frames         40 segment number
//!  48 salt of the previous segment    48 offset in the segment
//!  56 initial file size               56 frame number
//!  64 node id, 16 bytes               64 salt of the segment
//! ```
//!
//! All numbers are little-endian.

use quorate_raft::ids::NodeId;

/// The alignment of segment headers and frames.
pub(super) const BLOCK: u64 = 4096;
const BLOCK_BYTES: usize = 4096;
/// The offset of a segment's first frame, which follows the two copies of the header.
pub(super) const FIRST_FRAME: u64 = 2 * BLOCK;

const SEGMENT_MAGIC: [u8; 8] = *b"QRTSEG\0\x01";
const SEGMENT_HEADER_BYTES: usize = 80;
const FRAME_MAGIC: [u8; 4] = *b"QFR1";
const FRAME_HEADER_BYTES: usize = 72;

const FLAG_CHECKPOINT: u32 = 1;
const FLAG_TRAILER: u64 = 1;
const FLAG_CONTINUES: u64 = 2;

/// The header of a segment, which is stored in each of its first two blocks.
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
        FramePosition { segment: self.number, salt: self.salt, offset, number }
    }

    /// Returns the first two blocks of a segment, each of which holds a copy of this header.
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
        quorate_system::dev_assert!(out.len() == SEGMENT_HEADER_BYTES);
        let crc = crc32c::crc32c(&out[12..]);
        out[8..12].copy_from_slice(&crc.to_le_bytes());
        pad_to_block(&mut out);
        out.repeat(2)
    }

    /// Returns `None` if the block is not an intact segment header.
    pub(super) fn decode(block: &[u8]) -> Option<Self> {
        let bytes = block.get(..SEGMENT_HEADER_BYTES)?;
        // The header starts with 8 bytes of magic and a 4-byte checksum of everything after that.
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
    /// A frame with only a mirror, written at the position of the next one. It proves that all
    /// earlier frames were synced. If `continues` is set, a later segment exists durably.
    Seal { continues: bool },
}

/// A separately checksummed part of a frame.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Part {
    /// The offset in the segment.
    offset: u64,
    len: u32,
    crc: u32,
}

impl Part {
    /// Returns the part's bytes within `segment` if they are complete and their checksum matches.
    pub(super) fn read(self, segment: &[u8]) -> Option<&[u8]> {
        let range = usize::try_from(self.offset).ok()?..usize::try_from(self.end()).ok()?;
        segment.get(range).filter(|bytes| crc32c::crc32c(bytes) == self.crc)
    }

    fn end(self) -> u64 {
        self.offset + u64::from(self.len)
    }
}

/// The header of a frame.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct FrameHeader {
    pub(super) kind: FrameKind,
    /// The frame's offset in the segment in bytes.
    pub(super) offset: u64,
    /// The frame's sequence number, which continues across segments. All frames with a lower number
    /// had been synced when this one was written.
    pub(super) number: u64,
    pub(super) payload: Part,
    pub(super) manifest: Part,
    pub(super) mirror: Part,
}

impl FrameHeader {
    /// The offset of the next frame.
    pub(super) fn next_offset(&self) -> u64 {
        self.mirror.end().next_multiple_of(BLOCK)
    }

    /// Decodes the frame header at `offset`. Returns `None` if there is no intact header, or if it
    /// belongs to another segment or offset.
    pub(super) fn decode(segment: &SegmentHeader, bytes: &[u8], offset: u64) -> Option<Self> {
        let header = bytes.get(usize::try_from(offset).ok()?..)?.get(..FRAME_HEADER_BYTES)?;
        // The header starts with 4 bytes of magic and a 4-byte checksum of everything after that.
        if header[..4] != FRAME_MAGIC || crc32c::crc32c(&header[8..]) != u32_at(header, 4) {
            return None;
        }
        let [flags, segment_number, at, number, salt] =
            [32, 40, 48, 56, 64].map(|field| u64_at(header, field));
        if (segment_number, salt, at) != (segment.number, segment.salt, offset) {
            return None;
        }
        let part = |offset, field| Part {
            offset,
            crc: u32_at(header, field),
            len: u32_at(header, field + 4),
        };
        let payload = part(payload_offset(offset), 8);
        let manifest = part(payload.end(), 16);
        let mirror = part(manifest.end(), 24);
        let kind = match flags & FLAG_TRAILER {
            0 => FrameKind::Data,
            _ => FrameKind::Seal { continues: flags & FLAG_CONTINUES != 0 },
        };
        Some(Self { kind, offset, number, payload, manifest, mirror })
    }
}

/// The position and sequence number to record in a new frame's header.
#[derive(Clone, Copy, Debug)]
pub(super) struct FramePosition {
    pub(super) segment: u64,
    pub(super) salt: u64,
    pub(super) offset: u64,
    pub(super) number: u64,
}

/// The offset of the payload of the frame at `frame`, which is known even if its header is lost.
pub(super) fn payload_offset(frame: u64) -> u64 {
    frame + FRAME_HEADER_BYTES as u64
}

/// The size in bytes of a frame whose parts have this total size.
pub(super) fn frame_bytes(parts: usize) -> u64 {
    ((FRAME_HEADER_BYTES + parts) as u64).next_multiple_of(BLOCK)
}

/// Replaces the contents of `out` with a data frame, padded to whole blocks. `parts` are the
/// payload, the manifest and the mirror, each smaller than 4 GiB.
pub(super) fn encode_frame(out: &mut Vec<u8>, pos: FramePosition, parts: [&[u8]; 3]) {
    encode(out, pos, 0, parts);
    pad_to_block(out);
}

/// Appends zeros up to the end of a block. Unlike `resize`, this is fast in a development build too.
fn pad_to_block(out: &mut Vec<u8>) {
    static ZEROS: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];
    out.extend_from_slice(&ZEROS[..out.len().next_multiple_of(BLOCK_BYTES) - out.len()]);
}

/// Replaces the contents of `out` with a trailer.
pub(super) fn encode_trailer(
    out: &mut Vec<u8>,
    pos: FramePosition,
    continues: bool,
    mirror: &[u8],
) {
    let flags = FLAG_TRAILER | if continues { FLAG_CONTINUES } else { 0 };
    encode(out, pos, flags, [&[], &[], mirror]);
}

fn encode(out: &mut Vec<u8>, pos: FramePosition, flags: u64, parts: [&[u8]; 3]) {
    assert!(pos.offset.is_multiple_of(BLOCK), "a frame must not share a block with synced data");
    assert!(pos.offset >= FIRST_FRAME, "a frame must not overwrite the segment header");
    out.clear();
    out.extend_from_slice(&FRAME_MAGIC);
    out.extend_from_slice(&[0; 4]);
    for part in parts {
        out.extend_from_slice(&crc32c::crc32c(part).to_le_bytes());
        out.extend_from_slice(&u32::try_from(part.len()).unwrap_or(u32::MAX).to_le_bytes());
    }
    for field in [flags, pos.segment, pos.offset, pos.number, pos.salt] {
        out.extend_from_slice(&field.to_le_bytes());
    }
    quorate_system::dev_assert!(out.len() == FRAME_HEADER_BYTES);
    let crc = crc32c::crc32c(&out[8..]);
    out[4..8].copy_from_slice(&crc.to_le_bytes());
    parts.iter().for_each(|part| out.extend_from_slice(part));
}

/// The caller must have checked the length of `bytes`.
fn u32_at(bytes: &[u8], offset: usize) -> u32 {
    u32::from_le_bytes(std::array::from_fn(|i| bytes[offset + i]))
}

fn u64_at(bytes: &[u8], offset: usize) -> u64 {
    u64::from_le_bytes(std::array::from_fn(|i| bytes[offset + i]))
}
