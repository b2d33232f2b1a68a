//! Detects a *split*: another cluster of the group that has databases and will not merge with this
//! one automatically.
//!
//! Both clusters keep serving, and their data diverges until an operator merges them. So every
//! member of both reports the split, with its cause where one is known. Nothing here influences
//! whether or how clusters merge.
//! Test: `two_clusters_with_databases_report_a_split_and_keep_serving`.

use std::collections::BTreeMap;

use super::LifecycleContext;
use super::dissolution::is_live_with_databases;
use super::import::ImportSource;
use super::remote::{RemoteCluster, absorption_of, clusters_on_links, version_conflict};
use crate::Event;
use crate::configuration::{Absorption, Rejection};
use crate::ids::ClusterId;
use crate::marks::sometimes;

/// The cause of the split with each other cluster. `None` means only that neither is a single
/// server that has looked for the other.
pub(super) type Splits = BTreeMap<ClusterId, Option<Rejection>>;

/// Brings `splits` up to date, and emits an event for each that is new or has a new cause.
pub(super) fn update(splits: &mut Splits, cx: &mut LifecycleContext, import: &ImportSource) {
    let previous = std::mem::take(splits);
    let config = cx.cluster_config.clone();
    let Some(config) = config.filter(|it| it.database_count_with_reserved() > 0) else { return };
    // If only a reservation makes this cluster count as having databases, the operator needs to
    // know which import it waits for.
    // Test: `split_that_only_a_reservation_causes_names_the_import`.
    let awaited_import = if config.databases.is_empty() { config.pending_import() } else { None };
    for other in clusters_on_links(cx).values() {
        // Only the source of an import learns of its rejection, and passes that on to the target.
        // Test: `name_conflict_prevents_the_merge_and_is_reported_on_both_sides`.
        let mut members = cx.links.infos().filter(|info| info.cluster == Some(other.cluster));
        let reported = move || members.find_map(|info| info.import_conflict.as_ref());
        let rejection = import.rejection_from(other.cluster).or_else(reported);
        let conflict = version_conflict(cx, other)
            .or(if other.databases > 0 { rejection.cloned() } else { None })
            .or_else(|| contradicts_dissolution(cx, other));
        if conflict.is_some() || other.survivor.is_none() {
            let conflict = conflict.or_else(|| awaited_import.clone());
            if previous.get(&other.cluster) != Some(&conflict) {
                sometimes!(SplitSeen);
                cx.emit(Event::Split { other: other.cluster, conflict: conflict.clone() });
            }
            splits.insert(other.cluster, conflict);
        }
    }
}

/// Detects that one of the two clusters is still running although the other has recorded it as
/// dissolved. See [`is_live_with_databases`] for how that can happen.
fn contradicts_dissolution(cx: &LifecycleContext, other: &RemoteCluster) -> Option<Rejection> {
    let ended = Some(Absorption::Done);
    let local_alive = other.our_status == ended && is_live_with_databases(cx);
    let is_running = other.coordinator.is_some() && other.servers > 1 && other.databases > 0;
    let remote_alive = absorption_of(cx, other.cluster) == ended && is_running;
    (local_alive || remote_alive).then_some(Rejection::RecordedAsDissolved)
}
