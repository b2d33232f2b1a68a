//! Metrics for the size and lag of databases, and for the disk.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use quorate_runtime::{CopyUsage, Usage};

use super::{Metrics, Samples};

/// Each metric names only the databases with the highest values, to bound its cardinality.
const DATABASES_MAX: usize = 50;
/// The label of the sum over all other databases. It is not a valid database name.
const OTHERS: &str = "(other)";

pub(super) fn storage_metrics(metrics: &mut Metrics, usage: &Usage) {
    let help = "Size of this node's SQLite files and their WALs, by `database`.";
    metrics.family("database_size_bytes", help, by_database(usage, |copy| Some(copy.bytes)));
    let help = "Committed entries that this node's copies have not applied, by `database`.";
    let lag = by_database(usage, |copy| Some(copy.apply_lag));
    metrics.family("database_apply_lag_entries", help, lag);
    let help = "Committed entries that the slowest copy lacks, at the owner, by `database`.";
    let lag = by_database(usage, |copy| copy.replication_lag);
    metrics.family("database_replication_lag_entries", help, lag);
    let help = "Free space on the data directory's file system.";
    metrics.family(
        "disk_free_bytes",
        help,
        Vec::from_iter(usage.disk.map(|(free, _)| (vec![], free))),
    );
    let help = "Size of the data directory's file system.";
    metrics.family(
        "disk_size_bytes",
        help,
        Vec::from_iter(usage.disk.map(|(_, total)| (vec![], total))),
    );
}

/// Sums `value` over the shards of each database.
pub(super) fn by_database(
    usage: &Usage,
    value: impl Fn(&CopyUsage) -> Option<u64>,
) -> Samples<u64> {
    let mut sums = BTreeMap::<&str, u64>::new();
    for copy in &usage.copies {
        if let Some(value) = value(copy) {
            *sums.entry(&copy.database).or_default() += value;
        }
    }
    let mut sums = Vec::from_iter(sums);
    sums.sort_by_key(|(_, sum)| Reverse(*sum));
    if sums.len() > DATABASES_MAX {
        let others = sums.drain(DATABASES_MAX..).map(|(_, sum)| sum).sum();
        sums.push((OTHERS, others));
    }
    sums.into_iter().map(|(name, sum)| (vec![("database", name.to_owned())], sum)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_largest_databases_are_named_and_the_total_is_preserved() {
        let copy = |number: u64| CopyUsage {
            database: format!("db{}", number / 2),
            shard: format!("s{number}"),
            bytes: number,
            apply_lag: 0,
            replication_lag: None,
            transactions: Default::default(),
        };
        let usage = Usage { copies: (0..2000).map(copy).collect(), disk: None };
        let samples = by_database(&usage, |copy| Some(copy.bytes));
        assert_eq!(samples.len(), DATABASES_MAX + 1);
        assert_eq!(samples[0], (vec![("database", "db999".to_owned())], 1998 + 1999));
        assert_eq!(samples.iter().map(|(_, bytes)| bytes).sum::<u64>(), (0..2000).sum::<u64>());
        assert!(by_database(&usage, |copy| copy.replication_lag).is_empty());
    }
}
