//! The rule that decides whether a cluster gives way to another with databases of the same names.
//!
//! Giving way archives databases, so without an operator it is allowed in only two situations:
//!
//! - Nothing is set aside, because the conflicting databases were never written. That is typical of
//!   nodes that start apart and each create the same configured database.
//!   Test: `a_never_written_database_gives_way_on_either_side`.
//! - A single server starts with an old directory and at once meets a cluster whose databases have
//!   all content of its own: see `outline`.
//!   Test: `a_starting_server_archives_conflicts_and_imports_the_rest`.
//!
//! The rule is a pure function, and both clusters evaluate it. Both give way only if each has all content
//! of the other, and the reservation then lets only one proceed.
//! Test: `written_data_gives_way_only_to_a_database_that_includes_it`.

use std::collections::BTreeMap;

use super::outline::Superseded;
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
pub(super) fn decide(
    local: &ClusterSummary,
    remote: &ClusterSummary,
    superseded: &Superseded,
) -> Decision {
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
    } else if !remote_written && remote.servers.len() == 1 && remote.mode != MergeMode::Disabled {
        // The other side can give way at no loss. If this one can too, the larger id does.
        let is_known = !conflicts.iter().any(|(_, db)| unknown(db));
        is_known && !local_written && local.cluster > remote.cluster
    } else {
        let is_starting = matches!(local.mode, MergeMode::Starting { .. });
        let may_archive = |db: &DatabaseSummary| match db.content {
            Content::NeverWritten => Some(true),
            // A database that was created after the start is in use, and not left over.
            _ if is_starting && db.predates_start => superseded.get(&db.id).copied(),
            _ => Some(false),
        };
        let verdicts = Vec::from_iter(conflicts.iter().map(|(db, _)| may_archive(db)));
        if verdicts.contains(&None) && !verdicts.contains(&Some(false)) {
            return Decision::Undecided;
        }
        !verdicts.contains(&Some(false))
    };
    if gives_way {
        give_way
    } else if conflicts.iter().any(|(_, db)| unknown(db)) {
        Decision::Undecided
    } else {
        Decision::Stay
    }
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
        let starting = MergeMode::Starting { targeted: true };
        let server = (NodeId(id), String::new(), ([127, 0, 0, 1], 1).into());
        let mut all = Vec::new();
        for mode in [MergeMode::Disabled, MergeMode::Established, starting] {
            for content in [Content::NeverWritten, Content::Written, Content::Unknown] {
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
                        comparisons: Vec::new(),
                    });
                }
            }
        }
        all
    }

    #[test]
    fn written_data_gives_way_only_to_a_database_that_includes_it() {
        let gives_way = |local: &ClusterSummary, remote, is_included: Option<bool>| {
            let superseded =
                is_included.map(|it| (local.databases[0].id, it)).into_iter().collect();
            matches!(decide(local, remote, &superseded), Decision::GiveWay(_))
        };
        let (first, second) = (summaries(1), summaries(2));
        let pairs = first.iter().flat_map(|a| second.iter().flat_map(move |b| [(a, b), (b, a)]));
        let mut written = 0;
        for (local, remote) in pairs {
            if gives_way(local, remote, None) || gives_way(local, remote, Some(false)) {
                assert_eq!(local.databases[0].content, Content::NeverWritten);
                assert_ne!(local.mode, MergeMode::Disabled);
                assert!(!gives_way(remote, local, Some(false)), "{local:?} {remote:?}");
            } else if gives_way(local, remote, Some(true)) {
                written += 1;
                assert!(matches!(local.mode, MergeMode::Starting { .. }), "{local:?}");
                assert!(local.servers.len() == 1 && local.databases[0].predates_start);
            }
        }
        assert!(written > 0);
    }
}
