//! The reasons of [`RequestError::TransactionLost`] that mean a failover: the transaction lost its
//! server or its owner, as opposed to being ended on purpose or by SQLite.
//!
//! Clients replay only such transactions. The error's encoding is frozen and carries only text, so
//! these strings are part of the protocol: a client does not recognize a reworded one.
//!
//! [`RequestError::TransactionLost`]: crate::sql::RequestError::TransactionLost

pub(crate) const OWNER_CHANGED: &str = "the shard's owner changed after the transaction began";
pub(crate) const OWNER_CHANGED_AT_COMMIT: &str =
    "the shard's owner changed before the transaction committed";
pub(crate) const OWNER_TRANSFERRING: &str =
    "ownership of the shard is being transferred to another server";
pub(crate) const OWNER_DISCONNECTED: &str =
    "the connection to the server that runs the transaction was lost";
pub(crate) const OWNER_SILENT: &str = "the server that holds the transaction did not respond";
pub(crate) const SERVER_DISCONNECTED: &str =
    "the connection to the server was lost while a statement was running";
pub(crate) const COPY_FAILED: &str = "the copy on which the transaction ran has failed";
pub(crate) const HOLDER_UNREACHABLE: &str =
    "the server that holds its read snapshot is unreachable";
pub(crate) const HOLDER_REMOVED: &str = "the copy that held its read snapshot was removed";
pub(crate) const SNAPSHOT_UNKNOWN: &str = "its read snapshot no longer exists (it expired, its \
    server restarted or the database was dropped)";

/// Whether `reason` is one of the above.
pub(crate) fn is_failover(reason: &str) -> bool {
    [
        OWNER_CHANGED,
        OWNER_CHANGED_AT_COMMIT,
        OWNER_TRANSFERRING,
        OWNER_DISCONNECTED,
        OWNER_SILENT,
        SERVER_DISCONNECTED,
        COPY_FAILED,
        HOLDER_UNREACHABLE,
        HOLDER_REMOVED,
        SNAPSHOT_UNKNOWN,
    ]
    .contains(&reason)
}
