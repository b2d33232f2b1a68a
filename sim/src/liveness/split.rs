//! Liveness conditions for split clusters: if several clusters have a quorum, there must be a known
//! reason why they have not merged.

use std::collections::BTreeSet;

use quorate_core::ClusterId;
use quorate_core::configuration::{Absorption, Configuration};

use super::{Assessment, RunningNode};
use crate::world::World;

/// Checks that known reasons explain why the clusters in `alive` have not merged.
pub(super) fn check(
    world: &World,
    alive: &[ClusterId],
    running: &[RunningNode<'_>],
    assessment: &mut Assessment,
) {
    let config_of = |cluster: &ClusterId| world.checks.config(*cluster);
    let configs: Vec<&Configuration> = alive.iter().filter_map(config_of).collect();
    // A cluster that has only import reservations does not dissolve until the importing server
    // arrives. If it never does, an operator has to drop them.
    let awaits =
        |config: &&Configuration| config.databases.is_empty() && !config.reservations.is_empty();
    let (awaiting, configs): (Vec<_>, Vec<_>) = configs.into_iter().partition(awaits);
    let with_data = configs.iter().filter(|config| !config.databases.is_empty());
    let with_data: BTreeSet<ClusterId> = with_data.map(|config| config.cluster).collect();
    // A stale directory may have reported a live cluster as dissolved. An empty cluster that
    // recorded this never merges into it. The live cluster reports the split.
    let records_dissolution = |config: &&Configuration| {
        let dissolved = |other| config.absorbed.get(other) == Some(&Absorption::Done);
        config.databases.is_empty() && with_data.iter().any(dissolved)
    };
    let (records_dissolution, configs): (Vec<_>, Vec<_>) =
        configs.into_iter().partition(records_dissolution);
    if with_data.len() + awaiting.len() + records_dissolution.len() < alive.len() {
        assessment.fail(format!("clusters {alive:?} have not merged"));
        return;
    }
    for config in awaiting.iter().chain(&configs) {
        let in_cluster = || running.iter().filter(|l| l.status.cluster == Some(config.cluster));
        if in_cluster().all(|member| member.status.split_with.is_empty()) {
            assessment.fail(format!("no member of {:?} reports the split", config.cluster));
        }
    }
    if !awaiting.is_empty() {
        assessment.excuse("split-awaits-import");
    }
    if !records_dissolution.is_empty() {
        assessment.excuse("split-recorded-as-dissolved");
    }
    if configs.len() < 2 {
        return;
    }
    assessment.excuse("split-with-databases");
    let lone: Vec<&&Configuration> = configs.iter().filter(|d| d.servers.len() == 1).collect();
    for source in lone {
        let others = configs.iter().filter(|other| other.cluster != source.cluster);
        if !others.into_iter().any(|other| import_is_blocked(source, other, running, assessment)) {
            let source = source.cluster;
            assessment.fail(format!(
                "{source:?} has a single server but has not imported its databases into another \
                 cluster"
            ));
        }
    }
}

/// Whether a known reason prevents a single-server cluster from importing its databases into
/// `other`.
fn import_is_blocked(
    source: &Configuration,
    other: &Configuration,
    running: &[RunningNode<'_>],
    assessment: &mut Assessment,
) -> bool {
    let names = |config: &Configuration| -> BTreeSet<String> {
        config.databases.keys().map(|name| name.to_ascii_lowercase()).collect()
    };
    if !names(source).is_disjoint(&names(other)) {
        assessment.excuse("split-same-name");
        return true;
    }
    let in_cluster = |l: &&RunningNode<'_>| l.status.cluster == Some(source.cluster);
    let damaged = running.iter().filter(in_cluster).any(|holder| {
        let is_intact = |log| holder.directory.has_intact_copy(log) == Some(true);
        source.shards().any(|shard| !is_intact(shard.shard.log))
    });
    if damaged {
        assessment.excuse("split-damaged-copy");
        return true;
    }
    // Rely on the nodes' own reports for other conflicts, such as a name reserved for a third
    // cluster or a server mistaken for a member.
    let has_clash = running.iter().any(|l| {
        let pair = [Some(source.cluster), Some(other.cluster)];
        let clash = l.status.clashes.iter().any(|(with, _)| pair.contains(&Some(*with)));
        pair.contains(&l.status.cluster) && clash
    });
    if has_clash {
        assessment.excuse("split-refused");
    }
    has_clash
}
