//! Messages between the donor and the receiver of a snapshot transfer, and the file operations that
//! each side performs.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use quorate_configuration::ImportOrigin;
use quorate_engine::{Fault, MetadataRecord};
use quorate_raft::Snapshot;
use quorate_raft::ids::{Generation, Index, LinkId, LogId, NodeId, Term};
use quorate_shard::{StageId, Upload};
use quorate_sql::Position;
pub use quorate_sql::copy_report::{CopyProgress, CopyReport, CopyState};

/// BLAKE3 hash of an uncompressed chunk.
pub type ChunkHash = [u8; 32];

/// The size of a file and of the chunks in which it is transferred.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ChunkLayout {
    /// File size in bytes.
    pub bytes: u64,
    /// Size of every chunk except the last, from 1 to [`ChunkLayout::CHUNK_MAX`] bytes.
    pub chunk: u32,
}

impl ChunkLayout {
    /// Maximum chunk size. Small enough that a few queued chunks do not delay Raft messages on the
    /// same link for long.
    pub const CHUNK_MAX: u32 = 1024 * 1024;

    /// Whether the file is not empty, the chunk size is in range and the chunk count fits in a
    /// `u32`.
    #[must_use]
    pub fn is_valid(self) -> bool {
        let in_range = self.bytes > 0 && (1..=Self::CHUNK_MAX).contains(&self.chunk);
        in_range && self.bytes.div_ceil(u64::from(self.chunk)) < u64::from(u32::MAX)
    }

    /// The number of chunks.
    #[must_use]
    pub fn chunks(self) -> u32 {
        u32::try_from(self.bytes.div_ceil(u64::from(self.chunk.max(1)))).unwrap_or(u32::MAX)
    }

    /// The offset and length of chunk number `chunk`.
    #[must_use]
    pub fn chunk_range(self, chunk: u32) -> (u64, u32) {
        let offset = u64::from(chunk) * u64::from(self.chunk);
        let left = self.bytes.saturating_sub(offset);
        (offset, u32::try_from(left).unwrap_or(u32::MAX).min(self.chunk))
    }
}

/// The payload of a chunk.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ChunkData {
    /// Omitted, because the receiver already has a chunk with the same hash.
    Unchanged,
    /// The bytes of the file as they are.
    Plain(Bytes),
    /// The bytes of the file, compressed with zstd.
    Compressed(Bytes),
}

/// Why a donor refuses or aborts a transfer.
#[derive(Clone, PartialEq, Eq, Debug, Error, Serialize, Deserialize)]
pub enum CopyRefusal {
    /// The donor has no usable copy of the shard.
    #[error("the donor has no usable copy")]
    NoCopy,
    /// The donor's copy is too old.
    #[error("the donor's copy is at entry {applied}, but entry {needed} is required")]
    Behind {
        /// The index that the donor has applied.
        applied: Index,
        /// The index that the receiver requires.
        needed: Index,
    },
    /// The donor has reached its limit of concurrent transfers.
    #[error("the donor has too many transfers in progress")]
    Busy,
    /// The transfer is unknown to the donor, or has expired.
    #[error("the transfer is unknown to the donor")]
    Unknown,
    /// A file operation failed on the donor.
    #[error("{0}")]
    Failed(String),
}

/// A message of the snapshot transfer protocol. The receiver chooses `transfer`, an ID that is
/// unique on that receiver.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum CopyMessage {
    /// Receiver to donor: requests a snapshot of the donor's copy.
    Request {
        /// The ID that the receiver has chosen for the new transfer.
        transfer: u64,
        /// The lowest acceptable snapshot index.
        at_least: Index,
    },
    /// Donor to receiver: the snapshot is being created or checked. Repeated as a keepalive.
    Preparing {
        /// The ID of the transfer, from the receiver's request.
        transfer: u64,
    },
    /// Donor to receiver: the snapshot is ready to fetch.
    Offer {
        /// The ID of the transfer, from the receiver's request.
        transfer: u64,
        /// The snapshot's log position and the membership at that position.
        base: Box<Snapshot>,
        /// File size and chunk size.
        shape: ChunkLayout,
        /// The donor's copy, unless the file is an upload.
        source: Option<SnapshotSource>,
    },
    /// Donor to receiver: the transfer is refused or aborted.
    Refused {
        /// The ID of the transfer, from the receiver's request.
        transfer: u64,
        /// Why the donor does not serve the transfer.
        reason: CopyRefusal,
    },
    /// Receiver to donor: requests one chunk.
    Fetch {
        /// The ID of the transfer, from the receiver's request.
        transfer: u64,
        /// The number of the chunk within the file.
        chunk: u32,
        /// Hash of the data that the receiver already has at that offset.
        known: Option<ChunkHash>,
        /// Whether the donor may compress the chunk. Set when the link is slower than compression.
        compress: bool,
    },
    /// Donor to receiver: one chunk.
    Chunk {
        /// The ID of the transfer, from the receiver's request.
        transfer: u64,
        /// The number of the chunk within the file.
        chunk: u32,
        /// Hash of the uncompressed chunk.
        hash: ChunkHash,
        /// The content of the chunk, which may be compressed.
        data: ChunkData,
    },
    /// Receiver to donor: the transfer is complete or cancelled.
    End {
        /// The ID of the transfer, from the receiver's request.
        transfer: u64,
    },
    /// Delays log compaction. The receiver, and the donor while it creates the snapshot, send this
    /// to the leader so that it keeps the entries after `after` for a while. The receiver also
    /// sends it to the donor to keep the snapshot at that position alive between fetches.
    RetainLog {
        /// The last entry that may be compacted.
        after: Index,
    },
    /// Receiver to donor: requests a file that was uploaded to the donor for a restore.
    RequestUpload {
        /// The ID that the receiver has chosen for the new transfer.
        transfer: u64,
        /// The donor's ID for the upload.
        upload: u64,
    },
    /// Leader to member: fetch an uploaded file and stage it next to the live copy.
    Stage {
        /// The ID to stage the file under.
        stage: StageId,
        /// Where to fetch the file.
        upload: Upload,
    },
    /// Member to leader: the result of [`CopyMessage::Stage`].
    Staged {
        /// The file that the member was asked to stage.
        stage: StageId,
        /// The error; `None` if the file is durably staged.
        failed: Option<String>,
    },
    /// Leader to member: delete a staged file, because no log entry will ever refer to it.
    Unstage {
        /// The staged file to delete.
        stage: StageId,
    },
    /// Former member to the shard's masters: asks whether it may delete its copy.
    AskRelease,
    /// Leader to former member: the shard needs neither its vote nor its data.
    Release {
        /// The term in which the sender leads the shard.
        term: Term,
        /// The last index of the leader's log.
        last: Index,
    },
}

/// The copy from which a snapshot was taken, as it was at that time.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SnapshotSource {
    /// The generation of the copy.
    pub generation: Generation,
    /// The server whose vote it shared in a comparison, unless it had its own. The fetched copy
    /// shares the same vote. Only the donor can tell, because a comparison may confirm its copy
    /// between its last report and the snapshot.
    pub donor: Option<NodeId>,
}

/// Selects staged files to delete.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StageSelector {
    /// Only the staged file with this ID.
    One(StageId),
    /// All files staged in earlier terms.
    Before(Term),
}

impl StageSelector {
    /// Whether `stage` is selected.
    #[must_use]
    pub fn covers(self, stage: StageId) -> bool {
        match self {
            Self::One(id) => stage == id,
            Self::Before(term) => stage.term < term,
        }
    }
}

/// A file operation for the I/O layer. Operations on one log run in order, except that sending and
/// receiving proceed concurrently.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CopyCall {
    /// Creates a snapshot of the live copy at a single position. Answered by
    /// [`CopyResult::Exported`].
    Export {
        /// Export ID, unique within this process.
        export: u64,
        /// Generation of the live copy.
        live: Generation,
    },
    /// Opens an uploaded file for reading. Answered by [`CopyResult::Exported`] with position zero.
    ExportUpload {
        /// Export ID, unique within this process and shared with snapshots.
        export: u64,
        /// The ID under which the file was uploaded to this node.
        upload: u64,
    },
    /// Reads one chunk of an export. Answered by [`CopyResult::Read`].
    Read {
        /// The ID of the export to read from.
        export: u64,
        /// The offset of the chunk in the file, in bytes.
        at: u64,
        /// The length of the chunk, in bytes.
        len: u32,
        /// The data is omitted if it has this hash.
        known: Option<ChunkHash>,
        /// Whether to compress the chunk, if that makes it smaller.
        compress: bool,
    },
    /// Deletes an export. Not answered.
    EndExport {
        /// The ID of the export to delete.
        export: u64,
    },
    /// Prepares to receive a file, keeping data from earlier attempts. Answered by
    /// [`CopyResult::Receiving`].
    Receive {
        /// Transfer ID, echoed in the answers.
        transfer: u64,
        /// File size and chunk size.
        shape: ChunkLayout,
        /// The ID to stage the file under; `None` if it is to become the live copy.
        stage: Option<StageId>,
    },
    /// Verifies a chunk against its hash and writes it. Answered by [`CopyResult::Written`].
    Write {
        /// The ID of the transfer that the chunk belongs to.
        transfer: u64,
        /// Byte offset, echoed in the answer.
        at: u64,
        /// The length in bytes that the chunk must have once it is decompressed.
        len: u32,
        /// The hash that the chunk must have.
        hash: ChunkHash,
        /// The payload; never [`ChunkData::Unchanged`].
        data: ChunkData,
    },
    /// Syncs the complete file, checks that it is a copy at the expected position, and durably
    /// installs it as `generation`. Answered by [`CopyResult::Finished`].
    ///
    /// Existing data is left untouched, except for a leftover directory of the same generation,
    /// which the log store never recorded.
    Finish {
        /// The ID of the transfer that has received the file.
        transfer: u64,
        /// The size that the file must have, in bytes.
        bytes: u64,
        /// The log position that the copy in the file must be at.
        at: Position,
        /// The generation to install the file as.
        generation: Generation,
    },
    /// Syncs the complete file, checks that it can become a copy, and stages it. Answered by
    /// [`CopyResult::Finished`].
    FinishStage {
        /// The ID of the transfer that has received the file.
        transfer: u64,
        /// The size that the file must have, in bytes.
        bytes: u64,
        /// The ID to stage the file under.
        stage: StageId,
    },
    /// Durably stages a file that was uploaded to this node. Answered by [`CopyResult::Staged`].
    StageUpload {
        /// The ID to stage the file under.
        stage: StageId,
        /// The ID under which the file was uploaded to this node.
        upload: u64,
    },
    /// Stamps a staged file with a log position and durably installs it as `generation`. Answered
    /// by [`CopyResult::Installed`]. The staged file is kept, in case the node restarts before it
    /// records the new generation.
    InstallStaged {
        /// The staged file to install.
        stage: StageId,
        /// The log position to record in the copy.
        at: Position,
        /// The copy's complete metadata.
        metadata: Vec<MetadataRecord>,
        /// The generation to install the file as.
        generation: Generation,
    },
    /// Checks whether there is disk space for a duplicate of these copies. Answered by
    /// [`CopyResult::SpaceChecked`].
    CheckSpace {
        /// The live copy of each log.
        copies: Vec<(LogId, Generation)>,
    },
    /// Durably installs the copy of another log. Leaves the source unchanged and is idempotent.
    /// Answered by [`CopyResult::Imported`].
    Import {
        /// Identifies the source copy.
        origin: ImportOrigin,
        /// Its generation, if it is one of this node's. Otherwise this machine held it under its
        /// previous node ID, before its cluster was dissolved.
        live: Option<Generation>,
        /// The log position to record in the copy.
        at: Position,
        /// The copy's complete metadata.
        metadata: Vec<MetadataRecord>,
        /// The generation to install the file as.
        generation: Generation,
    },
    /// Describes the tables and rows of a copy: [`CopyResult::Outlined`].
    Outline {
        /// The generation of the live copy.
        live: Generation,
    },
    /// Checks whether a copy has every table of an outlined one, beginning with the same rows:
    /// [`CopyResult::Compared`].
    Compare {
        /// The link that the request came from; repeated in the answer.
        link: LinkId,
        /// The generation of the live copy, which is checked.
        live: Generation,
        /// The description of the other copy.
        digest: Bytes,
    },
    /// Deletes staged files. Not answered.
    Unstage(StageSelector),
    /// Deletes all files of a shard that has moved away. Not answered.
    Discard,
    /// Durably removes everything except the live copy. Other generations are archived, or deleted
    /// if they were never complete. Partially received data is deleted unless a transfer is in
    /// progress. Idempotent. Answered by [`CopyResult::CleanedUp`].
    Cleanup {
        /// The live copy; `None` if the shard was removed.
        live: Option<Generation>,
        /// Whether a transfer is in progress.
        receiving: bool,
        /// The database and shard names, which name the archive.
        name: (String, String),
    },
}

/// The result of a [`CopyCall`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CopyResult {
    /// A download of the copy by a client has met damage. This answers no call.
    Damaged {
        /// The generation that was being read.
        live: Generation,
        /// The damage that was found, which is always a [`Fault::Corrupt`].
        fault: Fault,
    },
    /// The snapshot is still being created or checked, with progress. Reported about once a second.
    Exporting {
        /// The ID of the export, repeated from the call.
        export: u64,
    },
    /// The export is ready to read.
    Exported {
        /// The ID of the export, repeated from the call.
        export: u64,
        /// The snapshot's log position.
        at: Position,
        /// The size of the exported file, in bytes.
        bytes: u64,
    },
    /// One chunk of an export.
    Read {
        /// The ID of the export, repeated from the call.
        export: u64,
        /// Hash of the uncompressed chunk.
        hash: ChunkHash,
        /// The content of the chunk, which may be compressed.
        data: ChunkData,
    },
    /// The export could not be created or read, and has been deleted.
    ExportFailed {
        /// The ID of the export, repeated from the call.
        export: u64,
        /// Why creating or reading the export failed.
        fault: Fault,
    },
    /// The file is ready to be written.
    Receiving {
        /// The ID of the transfer, repeated from the call.
        transfer: u64,
        /// Hashes of the chunks left by earlier attempts, in order. May cover only a prefix of the
        /// file.
        known: Vec<ChunkHash>,
    },
    /// A chunk was written.
    Written {
        /// The ID of the transfer, repeated from the call.
        transfer: u64,
        /// The offset in the file at which the chunk was written, in bytes.
        at: u64,
    },
    /// The received file is durably installed or staged.
    Finished {
        /// The ID of the transfer, repeated from the call.
        transfer: u64,
    },
    /// The result of [`CopyCall::StageUpload`].
    Staged {
        /// The file that was to be staged.
        stage: StageId,
        /// Whether the file is now staged, or else why not.
        result: Result<(), Fault>,
    },
    /// The result of [`CopyCall::InstallStaged`].
    Installed {
        /// The staged file that was to be installed.
        stage: StageId,
        /// [`Fault::Missing`] if no such file is staged; [`Fault::Corrupt`] if it is unusable.
        result: Result<(), Fault>,
    },
    /// The answer to [`CopyCall::Outline`].
    Outlined {
        /// The description of the committed content.
        result: Result<quorate_cluster::wire::Outline, Fault>,
    },
    /// The answer to [`CopyCall::Compare`].
    Compared {
        /// The link that the request came from, repeated from the call.
        link: LinkId,
        /// Whether the copy has all of the outlined content.
        result: Result<bool, Fault>,
    },
    /// The result of [`CopyCall::CheckSpace`].
    SpaceChecked {
        /// [`Fault::Full`] describes the shortfall.
        result: Result<(), Fault>,
    },
    /// The result of [`CopyCall::Import`].
    Imported {
        /// [`Fault::Missing`] if the source is not in the archive; [`Fault::Corrupt`] if it is
        /// incomplete.
        result: Result<(), Fault>,
    },
    /// The result of [`CopyCall::Cleanup`].
    CleanedUp {
        /// The live copy, as given in the call.
        live: Option<Generation>,
        /// After an error, some of the files may remain.
        result: Result<(), Fault>,
    },
    /// Receiving failed. Chunks written earlier may remain on disk.
    ReceiveFailed {
        /// The ID of the transfer, repeated from the call.
        transfer: u64,
        /// The cause. After [`Fault::Corrupt`], the received data has been deleted.
        fault: Fault,
    },
}
