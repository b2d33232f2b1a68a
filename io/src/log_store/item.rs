//! Encodes batches of [`StorageOp`]s as a sequence of checksummed *items*.
//!
//! Each log entry is a separate item, so that it can be read back by its location. Every other
//! operation is one item. An item is `length u32 | crc32c u32 | postcard bytes`, little-endian,
//! where the length and checksum cover the postcard bytes.

use std::collections::BTreeSet;

use quorate_core::raft::{Entry, Index, Payload, Snapshot};
use quorate_core::{
    CopyTrust, Generation, HardState, Identity, Incarnation, LogId, NodeId, StorageOp, Term,
};
use serde::{Deserialize, Serialize};

use super::state::Damage;

/// The size of an item's length and checksum.
pub(super) const ITEM_HEADER_BYTES: usize = 8;

/// The borrowed form of [`Item`], used for encoding. Both must have the same variants in the same
/// order.
#[derive(Serialize)]
enum ItemRef<'a> {
    Op(&'a StorageOp),
    Entry(LogId, &'a Entry),
    Carried(LogId, &'a Entry),
    Checkpoint(&'a Checkpoint),
    Damaged(&'a Damage),
}

#[derive(Deserialize)]
enum Item {
    Op(StorageOp),
    Entry(LogId, Entry),
    Carried(LogId, Entry),
    Checkpoint(Checkpoint),
    Damaged(Damage),
}

/// An older segment that a checkpoint retains.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct RetainedSegment {
    pub(super) number: u64,
    pub(super) salt: u64,
    /// The frame number that follows its last frame.
    pub(super) end: u64,
}

/// The first item of a checkpoint. Everything that is neither in the checkpoint nor in a retained
/// segment is obsolete.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Checkpoint {
    /// The earlier segments whose live entries are not carried over, oldest first.
    #[serde(rename = "kept")]
    pub(super) retained: Vec<RetainedSegment>,
    /// Each existing log with its last index, or with its snapshot's index if it has no entries.
    pub(super) logs: Vec<(LogId, Index)>,
}

/// The position of an item within its batch or frame. `offset` is that of its header, and `len`
/// includes the header.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Span {
    pub(super) offset: u64,
    pub(super) len: u32,
}

/// The effect of an item on the in-memory state. Entries and snapshots are represented by their
/// position only.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Change {
    Identity(Box<Identity>),
    PeerIncarnation(NodeId, Incarnation),
    HardState(LogId, HardState),
    /// Appends one entry, truncating any entries at or after its index.
    Entry(LogId, EntryMeta, Span),
    /// Relocates one entry without affecting later ones.
    Carried(LogId, EntryMeta, Span),
    /// Discards all logs and entries that the checkpoint does not cover.
    Checkpoint(Checkpoint),
    /// Corruption that was found earlier. It stays known after the corrupt segment is removed.
    Damaged(Damage),
    /// An empty append, which only creates the log.
    Touch(LogId),
    Truncate(LogId, Index),
    Snapshot {
        log: LogId,
        index: Index,
        reset: bool,
        span: Span,
    },
    Copy(LogId, Generation, CopyTrust),
    DropLog(LogId),
}

/// An entry's metadata, without its payload.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct EntryMeta {
    pub(super) index: Index,
    pub(super) term: Term,
    /// Whether it is a membership entry.
    pub(super) membership: bool,
}

impl EntryMeta {
    pub(super) fn from_entry(entry: &Entry) -> Self {
        let membership = matches!(entry.payload, Payload::Membership(_));
        Self { index: entry.index, term: entry.term, membership }
    }
}

/// The parts of the state that a batch or frame modifies, and that are therefore affected if it is
/// lost.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub(super) struct WriteSet {
    /// Whether it modifies the node's identity.
    pub(super) identity: bool,
    /// Whether the affected logs are unknown or too many to list.
    pub(super) everything: bool,
    /// Whether it modifies the recorded incarnation of a peer.
    pub(super) peers: bool,
    /// The logs that it modifies.
    pub(super) logs: BTreeSet<LogId>,
}

impl WriteSet {
    /// A write set that covers all state.
    pub(super) fn unknown() -> Self {
        Self { identity: true, everything: true, peers: true, logs: BTreeSet::new() }
    }

    pub(super) fn record(&mut self, change: &Change) {
        match change {
            Change::Identity(_) => self.identity = true,
            Change::PeerIncarnation(..) => self.peers = true,
            // Nothing that follows a checkpoint can be interpreted without it.
            Change::Checkpoint(_) => *self = Self::unknown(),
            // `Batch::damaged` sets the write set of a corruption record.
            Change::Damaged(_) => {}
            Change::HardState(log, _)
            | Change::Entry(log, ..)
            | Change::Carried(log, ..)
            | Change::Touch(log)
            | Change::Truncate(log, _)
            | Change::Snapshot { log, .. }
            | Change::Copy(log, ..)
            | Change::DropLog(log) => {
                self.logs.insert(*log);
            }
        }
    }

    pub(super) fn merge(&mut self, other: &Self) {
        self.identity |= other.identity;
        self.everything |= other.everything;
        self.peers |= other.peers;
        self.logs.extend(other.logs.iter().copied());
    }
}

/// Encoded operations, ready to be written.
#[derive(Default, Debug)]
pub(super) struct Batch {
    pub(super) bytes: Vec<u8>,
    pub(super) changes: Vec<Change>,
    pub(super) write_set: WriteSet,
}

impl Batch {
    /// Maximum size of a batch: 1 GiB, far more than the core ever submits.
    pub(super) const BYTES_MAX: usize = 1 << 30;

    /// Encodes operations. The error names the rule of [`StorageOp`] that they violate.
    pub(super) fn encode(ops: &[StorageOp]) -> Result<Self, &'static str> {
        let mut batch = Self::default();
        for op in ops {
            match op {
                StorageOp::Append { log, entries } if !entries.is_empty() => {
                    if entries.windows(2).any(|pair| pair[1].index != pair[0].index.next()) {
                        return Err("appended entries are not consecutive");
                    }
                    for entry in entries {
                        let span = batch.push(&ItemRef::Entry(*log, entry))?;
                        batch.record(Change::Entry(*log, EntryMeta::from_entry(entry), span));
                    }
                }
                _ => {
                    let span = batch.push(&ItemRef::Op(op))?;
                    batch.record(change_of(op.clone(), span));
                }
            }
        }
        Ok(batch)
    }

    /// Appends the first item of a checkpoint.
    pub(super) fn push_checkpoint(&mut self, checkpoint: Checkpoint) -> Result<(), &'static str> {
        self.push(&ItemRef::Checkpoint(&checkpoint))?;
        self.record(Change::Checkpoint(checkpoint));
        Ok(())
    }

    /// Builds a record of known corruption that affects `logs`. It must be alone in its frame: an
    /// older release cannot decode it, and then treats the logs in the frame's header as corrupt,
    /// at worst including some that were repaired since.
    pub(super) fn damaged(damage: &Damage, logs: BTreeSet<LogId>) -> Result<Self, &'static str> {
        let mut batch = Self::default();
        batch.push(&ItemRef::Damaged(damage))?;
        batch.record(Change::Damaged(damage.clone()));
        batch.write_set = WriteSet { peers: damage.peers, logs, ..WriteSet::default() };
        Ok(batch)
    }

    /// Appends an entry that is carried over from an older segment.
    pub(super) fn push_carried(&mut self, log: LogId, entry: &Entry) -> Result<(), &'static str> {
        let span = self.push(&ItemRef::Carried(log, entry))?;
        self.record(Change::Carried(log, EntryMeta::from_entry(entry), span));
        Ok(())
    }

    /// Empties the batch but keeps its allocation.
    pub(super) fn clear(&mut self) {
        self.bytes.clear();
        self.changes.clear();
        self.write_set = WriteSet::default();
    }

    /// Appends another batch.
    pub(super) fn extend(&mut self, other: &Self) {
        let base = self.bytes.len() as u64;
        self.bytes.extend_from_slice(&other.bytes);
        self.changes.extend(other.changes.iter().map(|change| change.shifted(base)));
        self.write_set.merge(&other.write_set);
    }

    fn record(&mut self, change: Change) {
        self.write_set.record(&change);
        self.changes.push(change);
    }

    fn push(&mut self, item: &ItemRef<'_>) -> Result<Span, &'static str> {
        let offset = self.bytes.len();
        let mut bytes = std::mem::take(&mut self.bytes);
        bytes.extend_from_slice(&[0; ITEM_HEADER_BYTES]);
        bytes = postcard::to_extend(item, bytes).map_err(|_| "an operation cannot be encoded")?;
        let body = &bytes[offset + ITEM_HEADER_BYTES..];
        let crc = crc32c::crc32c(body);
        let length = u32::try_from(body.len()).map_err(|_| "the batch is too large")?;
        bytes[offset..offset + 4].copy_from_slice(&length.to_le_bytes());
        bytes[offset + 4..offset + 8].copy_from_slice(&crc.to_le_bytes());
        self.bytes = bytes;
        if self.bytes.len() > Self::BYTES_MAX {
            return Err("the batch is too large");
        }
        let len = u32::try_from(self.bytes.len() - offset).map_err(|_| "the batch is too large")?;
        Ok(Span { offset: offset as u64, len })
    }
}

impl Change {
    fn shifted(&self, base: u64) -> Self {
        let shift = |span: &Span| Span { offset: span.offset + base, len: span.len };
        match self {
            Self::Entry(log, meta, span) => Self::Entry(*log, *meta, shift(span)),
            Self::Carried(log, meta, span) => Self::Carried(*log, *meta, shift(span)),
            Self::Snapshot { log, index, reset, span } => {
                Self::Snapshot { log: *log, index: *index, reset: *reset, span: shift(span) }
            }
            other => other.clone(),
        }
    }
}

fn change_of(op: StorageOp, span: Span) -> Change {
    match op {
        StorageOp::Identity(identity) => Change::Identity(Box::new(identity)),
        StorageOp::PeerIncarnation { peer, incarnation } => {
            Change::PeerIncarnation(peer, incarnation)
        }
        StorageOp::HardState { log, state } => Change::HardState(log, state),
        StorageOp::Append { log, .. } => Change::Touch(log),
        StorageOp::Truncate { log, from } => Change::Truncate(log, from),
        StorageOp::Snapshot { log, snapshot, reset } => {
            Change::Snapshot { log, index: snapshot.index, reset, span }
        }
        StorageOp::Copy { log, generation, trust } => Change::Copy(log, generation, trust),
        StorageOp::DropLog { log } => Change::DropLog(log),
    }
}

/// Returns the item at the start of `bytes` and its size, or `None` if it is corrupt or unknown.
fn decode_item(bytes: &[u8]) -> Option<(Item, usize)> {
    let length = u32::from_le_bytes(bytes.get(0..4)?.try_into().ok()?);
    let crc = u32::from_le_bytes(bytes.get(4..8)?.try_into().ok()?);
    let end = ITEM_HEADER_BYTES.checked_add(usize::try_from(length).ok()?)?;
    let body = bytes.get(ITEM_HEADER_BYTES..end).filter(|body| crc32c::crc32c(body) == crc)?;
    let (item, rest) = postcard::take_from_bytes(body).ok()?;
    rest.is_empty().then_some((item, end))
}

/// Decodes all items of a frame's payload. Returns `None` if any is corrupt or unknown.
pub(super) fn decode_changes(payload: &[u8]) -> Option<Vec<Change>> {
    let mut changes = Vec::new();
    let mut offset = 0;
    while offset < payload.len() {
        let (item, len) = decode_item(&payload[offset..])?;
        let span = Span { offset: offset as u64, len: u32::try_from(len).ok()? };
        changes.push(match item {
            // Invalid: a non-empty append is always written as one item per entry.
            Item::Op(StorageOp::Append { entries, .. }) if !entries.is_empty() => return None,
            Item::Op(op) => change_of(op, span),
            Item::Entry(log, entry) => Change::Entry(log, EntryMeta::from_entry(&entry), span),
            Item::Carried(log, entry) => Change::Carried(log, EntryMeta::from_entry(&entry), span),
            Item::Checkpoint(checkpoint) => Change::Checkpoint(checkpoint),
            Item::Damaged(damage) => Change::Damaged(damage),
        });
        offset += len;
    }
    Some(changes)
}

/// Decodes an item that holds an entry.
pub(super) fn decode_entry(item: &[u8]) -> Option<(LogId, Entry)> {
    match decode_item(item).filter(|(_, len)| *len == item.len())?.0 {
        Item::Entry(log, entry) | Item::Carried(log, entry) => Some((log, entry)),
        _ => None,
    }
}

/// Decodes an item that holds a snapshot.
pub(super) fn decode_snapshot(item: &[u8]) -> Option<(LogId, Snapshot)> {
    match decode_item(item).filter(|(_, len)| *len == item.len())?.0 {
        Item::Op(StorageOp::Snapshot { log, snapshot, .. }) => Some((log, snapshot)),
        _ => None,
    }
}
