//! The spare copy of a member's identity, in a file beside the log.
//!
//! With this file, a node can start whatever happened to the segments, and ask its peers whether it
//! may rejoin. The file is written before the batch that changes the identity completes, so no peer
//! knows a later incarnation. The file is read only if records were lost.

use std::path::Path;

use quorate_raft::storage::Identity;

use super::directory::write_small;
use super::error::StoreError;
use super::fs::{FileSystem, read_full};
use super::item::{decode_item, encode_item};

const NAME: &str = "IDENTITY";
/// Far more than [`Identity::INCARNATIONS_MAX`] incarnations take.
const BYTES_MAX: u64 = 1 << 20;

/// Replaces the spare copy beside the directory `log`, if the node has a cluster.
pub(super) fn write(
    fs: &dyn FileSystem,
    log: &Path,
    identity: &Identity,
) -> Result<(), StoreError> {
    match log.parent() {
        Some(dir) if identity.cluster.is_some() => {
            write_small(fs, dir, NAME, encode_item(Vec::new(), identity))
        }
        _ => Ok(()),
    }
}

/// Reads the spare copy beside the directory `log`, if there is an intact one.
pub(super) fn read(fs: &dyn FileSystem, log: &Path) -> Option<Identity> {
    let file = fs.open(&log.with_file_name(NAME), false).ok()?;
    let mut bytes = vec![0; usize::try_from(file.size().ok()?.min(BYTES_MAX)).ok()?];
    read_full(&*file, &mut bytes, 0).ok()?;
    decode_item(&bytes)
}
