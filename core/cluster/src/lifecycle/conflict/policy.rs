//! The rule that decides whether a cluster gives way to another with databases of the same names.
//!
//! Giving way archives databases, so without an operator it is allowed in only two situations:
//!
//! - Nothing is set aside, because the conflicting databases were never written. That is typical of
//!   nodes that start apart and each create the same configured database.
//!   Test: `a_never_written_database_gives_way_on_either_side`.
//! - A single server starts with an old directory and at once meets the cluster that it was
//!   evidently meant to join. Either a join target is in that cluster, or it has several servers
//!   and rows in the database. Test: `a_starting_server_archives_conflicts_and_imports_the_rest`.
//!
//! The rule is a pure function of two summaries, and both clusters evaluate it. Given the same
//! summaries, at most one gives way automatically, and a written database is never replaced by one
//! without tables. Test: `at_most_one_side_gives_way_and_written_data_only_to_written_data`.

use std::collections::BTreeMap;

use crate::ids::DatabaseId;
use crate::wire::{ClusterSummary, Content, DatabaseSummary, MergeMode};

/// Maps each local database that is to be archived to the remote database that replaces it.
pub(super) type Replacements = BTreeMap<DatabaseId, DatabaseId>;

/// The outcome of comparing two clusters, for the local one.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Decision {
    /// Archive these databases and join the remote cluster.
    GiveWay(Replacements),
    /// This cluster keeps all of its databases, and does not give way.
    Stay,
    /// The content of a database is not known yet.
    Undecided,
}

/// Whether any remote summary could make `local` give way. If not, none is requested.
pub(super) fn could_give_way(local: &ClusterSummary) -> bool {
    let maybe_unwritten = |db: &DatabaseSummary| !is_written(db);
    match local.mode {
        MergeMode::Disabled => false,
        MergeMode::Requested => true,
        _ if local.servers.len() > 1 => local.databases.iter().all(maybe_unwritten),
        MergeMode::Established => local.databases.iter().any(maybe_unwritten),
        MergeMode::Starting { .. } => {
            local.databases.iter().any(|db| db.predates_start || maybe_unwritten(db))
        }
    }
}

/// Decides for all conflicting databases together. `local` must list all local databases.
pub(super) fn decide(local: &ClusterSummary, remote: &ClusterSummary) -> Decision {
    let conflicts: Vec<_> = conflicts(local, remote).collect();
    let give_way = Decision::GiveWay(conflicts.iter().map(|(l, r)| (l.id, r.id)).collect());
    if local.mode == MergeMode::Requested {
        return give_way;
    }
    // Without a conflict, a plain import is enough or only an operator can merge. If an operator
    // has told the other cluster to give way, this one must stay.
    if conflicts.is_empty() || remote.mode == MergeMode::Requested || !could_give_way(local) {
        return Decision::Stay;
    }
    let unknown = |db: &DatabaseSummary| db.content == Content::Unknown;
    let local_written = conflicts.iter().any(|(db, _)| is_written(db));
    let remote_written = conflicts.iter().any(|(_, db)| is_written(db));
    let gives_way = if local.servers.len() > 1 {
        // Several servers give way only if they hold nothing at all, as an empty cluster does.
        if local.databases.iter().any(unknown) {
            return Decision::Undecided;
        }
        remote_written
    } else if conflicts.iter().any(|(db, _)| unknown(db)) {
        return Decision::Undecided;
    } else if single_server_qualifies(remote, local) {
        // Two servers that point at each other give no hint about which data is wanted. So
        // only a side without writes gives way, and the larger id if neither has any.
        // Test: `two_servers_that_point_at_each_other_stay_split`.
        !local_written && (remote_written || local.cluster > remote.cluster)
    } else {
        single_server_qualifies(local, remote)
    };
    if gives_way {
        give_way
    } else if conflicts.iter().any(|(_, db)| unknown(db)) {
        Decision::Undecided
    } else {
        Decision::Stay
    }
}

/// Whether `joiner` is a single server that may archive every database it shares with `cluster`.
fn single_server_qualifies(joiner: &ClusterSummary, cluster: &ClusterSummary) -> bool {
    let may_archive = |(own, other): (&DatabaseSummary, &DatabaseSummary)| match joiner.mode {
        MergeMode::Disabled => false,
        _ if own.content == Content::NeverWritten => true,
        // A database that was created after the start is in use, and not left over.
        MergeMode::Starting { targeted } if own.predates_start => {
            (targeted && matches!(other.content, Content::Written | Content::Rows))
                || (cluster.servers.len() > 1 && other.content == Content::Rows)
        }
        _ => false,
    };
    joiner.servers.len() == 1 && conflicts(joiner, cluster).all(may_archive)
}

fn is_written(database: &DatabaseSummary) -> bool {
    matches!(database.content, Content::NoTables | Content::Written | Content::Rows)
}

/// The pairs of databases with the same name.
fn conflicts<'a>(
    left: &'a ClusterSummary,
    right: &'a ClusterSummary,
) -> impl Iterator<Item = (&'a DatabaseSummary, &'a DatabaseSummary)> {
    let key = |db: &DatabaseSummary| db.name.to_ascii_lowercase();
    let by_name: BTreeMap<_, _> = right.databases.iter().map(|db| (key(db), db)).collect();
    left.databases.iter().filter_map(move |db| Some((db, *by_name.get(&key(db))?)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{ClusterId, ConfigVersion, NodeId};

    /// Every summary of a cluster with one database, except for operator requests.
    fn summaries(id: u128) -> Vec<ClusterSummary> {
        let starting = |targeted| MergeMode::Starting { targeted };
        let server = (NodeId(id), String::new(), ([127, 0, 0, 1], 1).into());
        let mut all = Vec::new();
        for mode in [MergeMode::Disabled, MergeMode::Established, starting(false), starting(true)] {
            for content in [
                Content::NeverWritten,
                Content::NoTables,
                Content::Written,
                Content::Unknown,
                Content::Rows,
            ] {
                for (servers, predates_start) in [(1, false), (1, true), (3, true)] {
                    let name = "demo".to_owned();
                    let database =
                        DatabaseSummary { name, id: DatabaseId(id), content, predates_start };
                    all.push(ClusterSummary {
                        cluster: ClusterId(id),
                        version: ConfigVersion(1),
                        servers: vec![server.clone(); servers],
                        mode,
                        databases: vec![database],
                    });
                }
            }
        }
        all
    }

    #[test]
    fn at_most_one_side_gives_way_and_written_data_only_to_written_data() {
        let gives_way = |a, b| matches!(decide(a, b), Decision::GiveWay(_));
        let (first, second) = (summaries(1), summaries(2));
        let pairs = first.iter().flat_map(|a| second.iter().flat_map(move |b| [(a, b), (b, a)]));
        let mut written = 0;
        for (local, remote) in pairs.filter(|(a, b)| gives_way(a, b)) {
            assert!(!gives_way(remote, local), "{local:?} {remote:?}");
            assert_ne!(local.mode, MergeMode::Disabled);
            if local.databases[0].content != Content::NeverWritten {
                written += 1;
                assert_ne!(remote.databases[0].content, Content::NoTables);
                assert!(matches!(local.mode, MergeMode::Starting { .. }), "{local:?}");
                assert!(local.servers.len() == 1 && is_written(&remote.databases[0]));
            }
        }
        assert!(written > 0);
    }
}
