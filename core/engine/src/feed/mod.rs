//! The change feed: a shard's committed changes, in order, for consumers that resume at any node.
//!
//! The feed is stored in the shard itself, in the table [`TABLE`]. The owner writes a transaction's
//! events there as part of that transaction, so they are replicated, backed up and verified like any
//! other rows, and nothing that is rolled back appears. Consumers read them with
//! [`Op::ReadFeed`](quorate_sql::Op::ReadFeed), which is routed and authorized like any read.
//!
//! | Part | Runs in | Purpose |
//! |---|---|---|
//! | [`Recorder`] | The owner's engine | Encodes the events of the running transaction |
//! | [`FeedWriter`] | The owner's engine | Begins and ends the feed, appends to it and prunes it |
//! | [`read_page`], [`read_chunk`], [`skip_missing`] | Any copy's engine | Answer a [`FeedQuery`] |
//! | [`Cursor`] | The consumer | Chooses the reads, and verifies that they continue its position |
//! | [`SnapshotCursor`] | The consumer | Merges the chunks of a snapshot with the events between them |
//!
//! The table alone decides whether changes are captured. The configuration only reaches it through
//! a [`FeedOrder`], so an owner whose configuration lags cannot leave a gap.

mod chunk;
mod pruned;
mod recorder;
mod table;
#[cfg(test)]
mod tests;

use serde::Serialize;

pub use self::chunk::{ListedTable, read_chunk};
pub use self::recorder::{Buffer, Recorder, RecorderMark};
pub use self::table::{
    Definition, FeedRows, FeedRowsMut, FeedWriter, StoredRow, read_head, read_page, skip_missing,
};
pub use quorate_configuration::FeedSettings;
use quorate_raft::ids::{ClusterId, ConfigVersion};
use quorate_sql::ShardId;
pub use quorate_sql::feed::*;

/// The name of the table that stores a shard's feed. It exists only while the feed is on.
pub const TABLE: &str = "_quorate_changes";

/// Tells the owner's engine what the configuration says about a shard's feed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FeedOrder {
    /// The shard. A feed that was begun for another one, before an import or a recovery, ends.
    pub shard: ShardId,
    /// The cluster that this one has replaced. A shard that kept its log then also keeps its feed.
    pub predecessor: Option<ClusterId>,
    /// The configuration version that last changed the settings. An older order is ignored.
    pub version: ConfigVersion,
    /// `None` if the feed is off.
    pub settings: Option<FeedSettings>,
}

/// The value that answers a [`FeedQuery`]. `answer` is `None` if the copy has no feed.
#[must_use]
pub fn encode_answer(answer: Option<impl Serialize>) -> Vec<u8> {
    encode(&answer, Vec::new())
}

fn encode(value: &impl Serialize, out: Vec<u8>) -> Vec<u8> {
    quorate_codec::append(value, out)
}

#[cfg(test)]
mod encoding_tests {
    use super::{pruned, table};
    use quorate_sql::feed::*;

    #[test]
    fn encodings_match_the_recorded_schemas() {
        quorate_codec::schema::Roots::default()
            .with::<table::Definition>("definition")
            .with::<table::StoredHeader>("header")
            .with::<pruned::PrunedTables>("pruned")
            .with::<Item<Table, RowImage, Box<SchemaChange>>>("item")
            .with::<Option<Page>>("page")
            .with::<FeedHead>("head")
            .with::<Option<Chunk>>("chunk")
            .assert_recorded("feed", quorate_raft::version::ClusterVersion::READABLE);
    }
}
