//! Describes a copy's content, so that another copy can be checked for all of it.

use std::collections::BTreeMap;

use super::{FEED_TABLE, MemoryEngine, checksum_of};
use quorate_cluster::wire::Outline;

/// The number of rows in each table, and the checksum of those rows.
type Digest = (BTreeMap<String, usize>, u128);

impl MemoryEngine {
    /// The outline of the committed tables.
    pub fn outline(&self) -> Outline {
        let mut tables = self.committed_tables();
        tables.remove(FEED_TABLE);
        let counts = tables.iter().map(|(name, rows)| (name.clone(), rows.len()));
        let digest: Digest = (counts.collect(), checksum_of(&tables));
        Outline { at: self.at.index, digest: quorate_codec::encode(&digest).into() }
    }

    /// Whether this copy has every outlined table, beginning with the same rows.
    pub fn includes(&self, digest: &[u8]) -> bool {
        let Ok((counts, checksum)) = quorate_codec::decode::<Digest>(digest) else { return false };
        let beginnings = self.committed_tables().into_iter().filter_map(|(name, rows)| {
            let count = *counts.get(&name)?;
            Some((name, rows.into_iter().take(count).collect()))
        });
        checksum_of(&beginnings.collect()) == checksum
    }
}
