//! Encodes batches of [`StorageOp`]s as the payload and the manifest of a frame.
//!
//! The manifest is the encoded list of a frame's [`Change`]s. In the payload, each
//! log entry is a separate *item*, so that it can be read back by its location. An item is
//! `length u32 | crc32c u32 | encoded bytes`, little-endian, where the length and checksum cover
//! the encoded bytes.

use quorate_raft::history::PeerRecord;
use quorate_raft::ids::{Generation, LogId, NodeId, Term};
use quorate_raft::storage::{CopyTrust, HardState, Identity, StorageOp};
use quorate_raft::{Entry, Index, Payload, Snapshot};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The size of an item's length and checksum.
pub(super) const ITEM_HEADER_BYTES: usize = 8;

/// An older segment that a checkpoint retains.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct RetainedSegment {
    pub(super) number: u64,
    pub(super) salt: u64,
    /// The frame number that follows its last frame.
    pub(super) end: u64,
}

/// The first change of a checkpoint. Everything that is neither in the checkpoint nor in a retained
/// segment is obsolete.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Checkpoint {
    /// The earlier segments whose live entries are not carried over, oldest first.
    pub(super) retained: Vec<RetainedSegment>,
    /// Each existing log with its last index, or with its snapshot's index if it has no entries.
    pub(super) logs: Vec<(LogId, Index)>,
}

/// The position of an item within its batch or frame. `offset` is that of its header, and `len`
/// includes the header. It is empty for an entry that was unreadable when it was carried over.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Span {
    pub(super) offset: u64,
    pub(super) len: u32,
}

/// One record of a manifest: a change to the in-memory state.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) enum Change {
    Identity(Box<Identity>),
    Peer(NodeId, Box<PeerRecord>),
    HardState(LogId, HardState),
    /// Appends one entry, truncating any entries at or after its index.
    Entry(LogId, EntryMeta, Span),
    /// Relocates one entry without affecting later ones.
    Carried(LogId, EntryMeta, Span),
    /// Discards all logs and entries that the checkpoint does not cover.
    Checkpoint(Checkpoint),
    /// Sets whether records were lost, which stays known after the corrupt segment is removed.
    Damaged(bool),
    /// An empty append, which only creates the log.
    Touch(LogId),
    Truncate(LogId, Index),
    Snapshot {
        log: LogId,
        snapshot: Box<Snapshot>,
        reset: bool,
    },
    Copy(LogId, Generation, CopyTrust),
    DropLog(LogId),
    WriteCount(u64),
}

/// The description of an entry in a manifest.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct EntryMeta {
    pub(super) index: Index,
    pub(super) term: Term,
    /// The entry's content, unless it is a shard's data. A node cannot start without its
    /// memberships and its configuration log, so they are protected like the metadata.
    pub(super) restated: Option<Box<Payload>>,
}

impl EntryMeta {
    fn of(log: LogId, entry: &Entry) -> Self {
        let is_shard_data =
            log != LogId::CONFIGURATION && matches!(entry.payload, Payload::Data(_));
        let restated = (!is_shard_data).then(|| Box::new(entry.payload.clone()));
        Self { index: entry.index, term: entry.term, restated }
    }
}

/// Encoded operations, ready to be written.
#[derive(Default, Debug)]
pub(super) struct Batch {
    /// The encoded items, one after the other.
    pub(super) bytes: Vec<u8>,
    pub(super) changes: Vec<Change>,
}

impl Batch {
    /// Maximum size of a batch: 1 GiB, far more than the core ever submits.
    pub(super) const BYTES_MAX: usize = 1 << 30;

    /// Encodes operations. The error names the rule of [`StorageOp`] that they violate.
    pub(super) fn encode(ops: &[StorageOp]) -> Result<Self, &'static str> {
        let mut batch = Self::default();
        ops.iter().try_for_each(|op| batch.push_op(op))?;
        Ok(batch)
    }

    fn push_op(&mut self, op: &StorageOp) -> Result<(), &'static str> {
        let change = match op {
            StorageOp::Append { log, entries } if !entries.is_empty() => {
                if entries.windows(2).any(|pair| pair[1].index != pair[0].index.next()) {
                    return Err("appended entries are not consecutive");
                }
                for entry in entries {
                    let span = self.push_item(*log, entry)?;
                    self.changes.push(Change::Entry(*log, EntryMeta::of(*log, entry), span));
                }
                return Ok(());
            }
            StorageOp::Repair { log, entry } => return self.push_carried(*log, entry),
            StorageOp::Append { log, .. } => Change::Touch(*log),
            StorageOp::Identity(identity) => Change::Identity(Box::new(identity.clone())),
            StorageOp::Peer { peer, record } => Change::Peer(*peer, Box::new(record.clone())),
            StorageOp::WriteCount(count) => Change::WriteCount(*count),
            StorageOp::HardState { log, state } => Change::HardState(*log, *state),
            StorageOp::Truncate { log, from } => Change::Truncate(*log, *from),
            StorageOp::Snapshot { log, snapshot, reset } => {
                Change::Snapshot { log: *log, snapshot: Box::new(snapshot.clone()), reset: *reset }
            }
            StorageOp::Copy { log, generation, trust } => Change::Copy(*log, *generation, *trust),
            StorageOp::DropLog { log } => Change::DropLog(*log),
            StorageOp::AcceptLoss => Change::Damaged(false),
        };
        self.changes.push(change);
        Ok(())
    }

    /// A batch of one change that has no item.
    pub(super) fn of(change: Change) -> Self {
        Self { bytes: Vec::new(), changes: vec![change] }
    }

    /// Appends an entry that is carried over from an older segment.
    pub(super) fn push_carried(&mut self, log: LogId, entry: &Entry) -> Result<(), &'static str> {
        let span = self.push_item(log, entry)?;
        self.changes.push(Change::Carried(log, EntryMeta::of(log, entry), span));
        Ok(())
    }

    /// Carries over an unreadable entry, which stays unreadable.
    pub(super) fn push_unreadable(&mut self, log: LogId, meta: EntryMeta) {
        let span = Span { offset: self.bytes.len() as u64, len: 0 };
        self.changes.push(Change::Carried(log, meta, span));
    }

    /// Empties the batch but keeps its allocation.
    pub(super) fn clear(&mut self) {
        self.bytes.clear();
        self.changes.clear();
    }

    /// Appends the items and changes of `other`, shifting its offsets to their new place.
    pub(super) fn extend(&mut self, other: &Self) {
        let base = self.bytes.len() as u64;
        self.bytes.extend_from_slice(&other.bytes);
        self.changes.extend(other.changes.iter().map(|change| change.shifted(base)));
    }

    /// Encodes the batch's changes as the manifest of its frame.
    pub(super) fn manifest(&self) -> Vec<u8> {
        quorate_codec::encode(&self.changes)
    }

    /// The last identity that the batch records.
    pub(super) fn identity(&self) -> Option<&Identity> {
        self.changes.iter().rev().find_map(|change| match change {
            Change::Identity(identity) => Some(&**identity),
            _ => None,
        })
    }

    fn push_item(&mut self, log: LogId, entry: &Entry) -> Result<Span, &'static str> {
        let offset = self.bytes.len();
        self.bytes = encode_item(std::mem::take(&mut self.bytes), &(log, entry));
        match u32::try_from(self.bytes.len() - offset) {
            Ok(len) if self.bytes.len() <= Self::BYTES_MAX => {
                Ok(Span { offset: offset as u64, len })
            }
            _ => Err("the batch is too large"),
        }
    }
}

impl Change {
    fn shifted(&self, base: u64) -> Self {
        let mut change = self.clone();
        if let Self::Entry(.., span) | Self::Carried(.., span) = &mut change {
            span.offset += base;
        }
        change
    }
}

/// Appends `value` to `bytes` as an item.
pub(super) fn encode_item(mut bytes: Vec<u8>, value: &impl Serialize) -> Vec<u8> {
    let offset = bytes.len();
    bytes.extend_from_slice(&[0; ITEM_HEADER_BYTES]);
    let mut bytes = quorate_codec::append(value, bytes);
    let body = &bytes[offset + ITEM_HEADER_BYTES..];
    let (length, crc) = (u32::try_from(body.len()).unwrap_or(u32::MAX), crc32c::crc32c(body));
    bytes[offset..offset + 4].copy_from_slice(&length.to_le_bytes());
    bytes[offset + 4..offset + 8].copy_from_slice(&crc.to_le_bytes());
    bytes
}

/// Decodes an item. Returns `None` if it is corrupt.
pub(super) fn decode_item<T: DeserializeOwned>(item: &[u8]) -> Option<T> {
    let length = u32::from_le_bytes(item.get(0..4)?.try_into().ok()?);
    let crc = u32::from_le_bytes(item.get(4..8)?.try_into().ok()?);
    let body = &item[ITEM_HEADER_BYTES..];
    let is_intact = usize::try_from(length) == Ok(body.len()) && crc32c::crc32c(body) == crc;
    is_intact.then(|| decode_exactly(body))?
}

/// Decodes an item that must hold entry `index` of `log`.
pub(super) fn decode_entry(item: &[u8], log: LogId, index: Index) -> Option<Entry> {
    let (item_log, entry): (LogId, Entry) = decode_item(item)?;
    (item_log == log && entry.index == index).then_some(entry)
}

/// Decodes a manifest. Returns `None` if this release does not know its format.
pub(super) fn decode_changes(manifest: &[u8]) -> Option<Vec<Change>> {
    decode_exactly(manifest)
}

fn decode_exactly<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    quorate_codec::decode(bytes).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encodings_match_the_recorded_schemas() {
        quorate_codec::schema::Roots::default()
            .with::<Vec<Change>>("manifest")
            .with::<(LogId, Entry)>("entry")
            .assert_recorded("log-store", quorate_raft::version::ClusterVersion::READABLE);
    }
}
