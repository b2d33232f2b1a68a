//! Liveness conditions for split clusters: if several clusters have a quorum, there must be a known
//! reason why they have not merged.

use std::collections::BTreeSet;

use quorate_core::ClusterId;
use quorate_core::configuration::{Absorption, Configuration};

use super::{Assessment, Living};
use crate::world::World;

/// Checks that known reasons explain why the clusters in `alive` have not merged.
pub(super) fn check(
    world: &World,
    alive: &[ClusterId],
    living: &[Living<'_>],
    all: &mut Assessment,
) {
    let document = |cluster: &ClusterId| world.checks.known(*cluster).and_then(|l| l.document());
    let documents: Vec<&Configuration> = alive.iter().filter_map(document).collect();
    // A cluster that has only import reservations does not dissolve until the importing server
    // arrives. If it never does, an operator has to drop them.
    let awaits = |held: &&Configuration| held.databases.is_empty() && !held.bringing.is_empty();
    let (awaiting, documents): (Vec<_>, Vec<_>) = documents.into_iter().partition(awaits);
    let holding = documents.iter().filter(|held| !held.databases.is_empty());
    let holding: BTreeSet<ClusterId> = holding.map(|held| held.cluster).collect();
    // A stale directory may have reported a live cluster as dissolved. An empty cluster that
    // recorded this never merges into it. The live cluster reports the split.
    let belied = |held: &&Configuration| {
        let ended = |other| held.absorbed.get(other) == Some(&Absorption::Done);
        held.databases.is_empty() && holding.iter().any(ended)
    };
    let (belied, documents): (Vec<_>, Vec<_>) = documents.into_iter().partition(belied);
    if holding.len() + awaiting.len() + belied.len() < alive.len() {
        all.unnamed.push(format!("clusters {alive:?} have not merged"));
        return;
    }
    for held in awaiting.iter().chain(&documents) {
        let of_it = || living.iter().filter(|l| l.status.cluster == Some(held.cluster));
        if of_it().all(|member| member.status.split_with.is_empty()) {
            all.unnamed.push(format!("no member of {:?} reports the split", held.cluster));
        }
    }
    if !awaiting.is_empty() {
        all.tally.add("split-awaits-import");
    }
    if !belied.is_empty() {
        all.tally.add("split-recorded-as-dissolved");
    }
    if documents.len() < 2 {
        return;
    }
    all.tally.add("split-with-databases");
    let lone: Vec<&&Configuration> = documents.iter().filter(|d| d.servers.len() == 1).collect();
    for brings in lone {
        let others = documents.iter().filter(|other| other.cluster != brings.cluster);
        if !others.into_iter().any(|other| keeps_apart(brings, other, living, all)) {
            let brings = brings.cluster;
            all.unnamed.push(format!(
                "{brings:?} has a single server but has not imported its databases into another \
                 cluster"
            ));
        }
    }
}

/// Whether a known reason prevents a single-server cluster from importing its databases into
/// `other`.
fn keeps_apart(
    brings: &Configuration,
    other: &Configuration,
    living: &[Living<'_>],
    all: &mut Assessment,
) -> bool {
    let names = |held: &Configuration| -> BTreeSet<String> {
        held.databases.keys().map(|name| name.to_ascii_lowercase()).collect()
    };
    if !names(brings).is_disjoint(&names(other)) {
        all.tally.add("split-same-name");
        return true;
    }
    let of_it = |l: &&Living<'_>| l.status.cluster == Some(brings.cluster);
    let damaged = living.iter().filter(of_it).any(|holder| {
        let sound = |log| holder.directory.has_sound_copy(log) == Some(true);
        brings.shards().any(|shard| !sound(shard.shard.log))
    });
    if damaged {
        all.tally.add("split-damaged-copy");
        return true;
    }
    // Rely on the nodes' own reports for other conflicts, such as a name reserved for a third
    // cluster or a server mistaken for a member.
    let said = living.iter().any(|l| {
        let pair = [Some(brings.cluster), Some(other.cluster)];
        let clash = l.status.clashes.iter().any(|(with, _)| pair.contains(&Some(*with)));
        pair.contains(&l.status.cluster) && clash
    });
    if said {
        all.tally.add("split-refused");
    }
    said
}
