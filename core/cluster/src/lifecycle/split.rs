//! Detects a *split*: another cluster of the group that has databases and will not merge with this
//! one automatically.

use std::collections::BTreeMap;

use super::context::LifecycleContext;
use super::dissolution::is_live_with_databases;
use super::import::ImportSource;
use super::remote::{RemoteCluster, absorption_of, clusters_on_links, survives, version_conflict};
use crate::configuration::{Absorption, Rejection};
use crate::ids::ClusterId;
use crate::marks::sometimes;
use crate::{Event, View};

/// The splits that this node has reported.
#[derive(Default, Debug)]
pub(crate) struct Splits {
    split_with: BTreeMap<ClusterId, Option<Rejection>>,
}

impl Splits {
    pub(crate) fn all(&self) -> &BTreeMap<ClusterId, Option<Rejection>> {
        &self.split_with
    }

    /// Emits an event for each newly detected split. Runs on every member.
    pub(super) fn watch(&mut self, cx: &mut LifecycleContext, import: &ImportSource) {
        let others = clusters_on_links(&cx.view(), |_| true);
        let split = others.values().filter_map(|other| {
            let conflict = merge_conflict_with(&cx.view(), import, other.cluster)
                .filter(|_| other.databases > 0);
            let conflict = version_conflict(&cx.view(), other).or(conflict);
            let conflict = conflict.or_else(|| contradicts_dissolution(cx, other));
            let split = conflict.is_some() || survives(&cx.view(), other).is_none();
            split.then(|| (other.cluster, conflict.or_else(|| awaited_import(&cx.view()))))
        });
        let split: BTreeMap<ClusterId, Option<Rejection>> = match &cx.cluster_config {
            Some(config) if config.database_count_with_reserved() > 0 => split.collect(),
            _ => BTreeMap::new(),
        };
        for (other, conflict) in &split {
            if self.split_with.get(other) != Some(conflict) {
                sometimes!(SplitSeen);
                let event = Event::Split { other: *other, conflict: conflict.clone() };
                cx.node.emit(event);
            }
        }
        self.split_with = split;
    }
}

/// The pending import, if only its reservation makes this cluster count as having databases.
fn awaited_import(cx: &View) -> Option<Rejection> {
    cx.cluster_config.filter(|config| config.databases.is_empty())?.pending_import()
}

/// Detects that one of the two clusters is still running although the other has recorded it as
/// dissolved.
fn contradicts_dissolution(cx: &LifecycleContext, other: &RemoteCluster) -> Option<Rejection> {
    let ended = Some(Absorption::Done);
    let local_alive = other.our_status == ended && is_live_with_databases(cx);
    let is_running = other.coordinator.is_some() && other.servers > 1 && other.databases > 0;
    let remote_alive = absorption_of(&cx.view(), other.cluster) == ended && is_running;
    (local_alive || remote_alive).then_some(Rejection::RecordedAsDissolved)
}

/// Why this cluster and `cluster` cannot merge, as reported by either side.
fn merge_conflict_with(cx: &View, import: &ImportSource, cluster: ClusterId) -> Option<Rejection> {
    let members = || cx.links.infos().filter(|info| info.cluster == Some(cluster));
    let own = import.rejection_from(cluster).cloned();
    own.or_else(|| members().find_map(|info| info.import_conflict.clone()))
}
