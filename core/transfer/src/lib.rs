//! The protocol by which a copy gets a snapshot from another, which does not know how the files are
//! stored or who should donate.
//!
//! A copy normally applies its shard's log, and catches up from it after downtime. It needs a
//! snapshot if the leader has compacted the entries that it lacks, or if its file is corrupt or
//! missing. Another copy, the *donor*, then takes a snapshot at one log position. The *receiver*
//! fetches it in chunks, installs it next to its old copy, records the new generation in its log
//! store, and resumes from the log.
//!
//! # Invariants
//!
//! * The old copy stays in place, and is the one opened after a crash, until the new one is
//!   complete, durable and recorded. The order is [`CopyCall::Finish`], the log store record, then
//!   [`CopyCall::Cleanup`].
//! * A chunk is accepted only if its hash matches. Chunks from an earlier attempt are reused when
//!   their hash equals the donor's, even if the donor has changed.
//! * A donor that fails or stops responding is replaced, and the chunks received from it are kept.
//! * Transfers never affect what is committed: a snapshot is always of a committed position.
//!
//! A restore distributes its uploaded file to every copy with the same protocol. The file is
//! *staged* next to the live copy until a log entry installs it.
#![forbid(unsafe_code)]

mod api;
mod donor;
#[cfg(any(test, feature = "memory-engine"))]
pub mod memory;
mod plan;
mod receiver;

pub use api::{
    ChunkData, ChunkHash, ChunkLayout, CopyCall, CopyMessage, CopyProgress, CopyRefusal,
    CopyReport, CopyResult, CopyState, SnapshotSource, StageSelector,
};
pub use donor::{DonorAction, SnapshotDonor};
pub use plan::{DonorCandidate, choose_donor};
pub use receiver::{ReceiverAction, SnapshotReceiver, TransferGoal};
