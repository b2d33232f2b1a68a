//! The bounds on a node's own tables and queues.

use crate::wire::{COPIES_MAX, LOGS_MAX, PACKET_BYTES_MAX};

/// Size and count limits of a node, apart from those of its cluster, logs and shards. They are
/// fields so that the simulator can make them small.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NodeLimits {
    /// Maximum number of logs that one packet reports on; from 1 to what the wire format allows.
    pub packet_logs_max: usize,
    /// A SQL request or reply is sent in fragments if it is larger; at most [`PACKET_BYTES_MAX`].
    pub unfragmented_bytes_max: usize,
    /// Payload of one fragment, in bytes; at least 1. Small enough not to delay heartbeats.
    pub fragment_bytes: usize,
    /// Maximum number of pending SQL requests. Beyond it, each shard may have one tiny request and one
    /// poll of its feed.
    pub sql_requests_max: usize,
    /// How many more SQL requests may be pending if they are
    /// [essential](crate::sql::Op::is_essential).
    pub essential_reserve: usize,
    /// Maximum number of read snapshots of all copies. Each holds a SQLite connection.
    pub snapshots_max: usize,
    /// Maximum number of messages held for logs that do not exist yet. Enough for the election of
    /// every shard of the largest database.
    pub early_messages_max: usize,
    /// Maximum number of concurrent snapshot exports.
    pub outgoing_transfers_max: usize,
    /// Maximum number of uploaded files that peers fetch at a time. These need no snapshot, and the
    /// restore of a cluster has many.
    pub outgoing_uploads_max: usize,
    /// Maximum number of concurrent inbound transfers.
    pub incoming_transfers_max: usize,
    /// After this many rounds a copy counts as caught up, even if it applies no faster than the
    /// leader writes.
    pub catch_up_rounds_max: u32,
    /// Maximum number of shards that are awake because of an event that concerns many, such as the loss
    /// of a server; at least 1. The others wait for their turn, unless a request or message needs them.
    pub woken_shards_max: usize,
    /// Maximum number of concurrent collections of the cluster's statistics.
    pub stats_collections_max: usize,
    /// Maximum number of requests that wait for this node's own statistics.
    pub stats_waiters_max: usize,
    /// Maximum number of listings and segments in flight to the backup store. Bounds their memory.
    pub backup_uploads_max: usize,
    /// Maximum number of backup snapshots and prunings in flight.
    pub backup_maintenance_max: usize,
    /// Maximum number of audits in this node's backup store. Further ones are declined.
    pub backup_audits_max: usize,
    /// Maximum number of a backup's watermarks that wait for their confirmation and their entries;
    /// at least 2.
    pub backup_watermarks_max: usize,
}

impl Default for NodeLimits {
    fn default() -> Self {
        Self {
            packet_logs_max: LOGS_MAX.min(COPIES_MAX),
            unfragmented_bytes_max: PACKET_BYTES_MAX,
            fragment_bytes: 256 * 1024,
            sql_requests_max: 16 * 1024,
            essential_reserve: 4096,
            snapshots_max: 256,
            early_messages_max: 1024,
            outgoing_transfers_max: 4,
            outgoing_uploads_max: 128,
            incoming_transfers_max: 4,
            catch_up_rounds_max: 10,
            woken_shards_max: 128,
            stats_collections_max: 16,
            stats_waiters_max: 64,
            backup_uploads_max: 16,
            backup_maintenance_max: 4,
            backup_audits_max: 256,
            backup_watermarks_max: 16,
        }
    }
}
