//! Liveness checks: once faults stop, the nodes must converge unless a known reason prevents it.
//!
//! Nodes that can talk to each other (same group, password and encryption settings) must form one
//! cluster with one coordinator, a configuration that lists exactly its members, the masters as
//! voters, and no change left in progress. Whether convergence is impossible is decided from the
//! disks, not from the status that nodes report.

mod health;
pub(crate) mod quorate;
mod shards;
mod split;

use std::collections::{BTreeMap, BTreeSet};

use quorate_core::configuration::{Absorption, Rejection};
use quorate_core::{ClusterId, NodeId, Status};

use crate::disk::Directory;
use crate::hash::mix;
use crate::plan::Credentials;
use crate::world::{Probe, World};

/// Known, acceptable reasons for a degraded final state, with the number of occurrences of each.
#[derive(Clone, Debug, Default)]
pub struct Tally {
    reasons: BTreeMap<String, u32>,
}

impl Tally {
    pub(crate) fn add(&mut self, reason: &str) {
        *self.reasons.entry(reason.to_owned()).or_insert(0) += 1;
    }

    /// The number of occurrences by reason name.
    #[must_use]
    pub fn into_reasons(self) -> BTreeMap<String, u32> {
        self.reasons
    }
}

/// The result of checking all liveness conditions at one moment.
#[derive(Debug, Default)]
pub struct Assessment {
    /// Unmet conditions that no known reason explains.
    pub unnamed: Vec<String>,
    /// Known reasons for a degraded state.
    pub tally: Tally,
    /// Unmet conditions that count only after the probe writes have completed.
    pub after_writes: Vec<String>,
    /// The probe writes that must succeed.
    pub probes: Vec<Probe>,
    /// Removed servers that a shard still needs for its quorum.
    pub(crate) needed: BTreeSet<NodeId>,
    /// A hash of the leaders, terms and configuration versions. It stays constant once the run has
    /// converged.
    pub hash: u64,
}

/// A running node with its status and data directory.
#[derive(Debug)]
pub(crate) struct Living<'a> {
    pub(crate) host: usize,
    pub(crate) id: NodeId,
    pub(crate) status: Status,
    pub(crate) leads: bool,
    pub(crate) directory: &'a Directory,
}

/// Checks all liveness conditions.
#[must_use]
pub fn assess(world: &World) -> Assessment {
    let mut all = Assessment::default();
    let mut classes: BTreeMap<Credentials, Vec<Living<'_>>> = BTreeMap::new();
    for (host, node) in world.running() {
        let held = &world.hosts[host];
        let Some(dir) = held.dir else { continue };
        let status = node.status(held.clock.local(world.now));
        let leads = node.configuration_log().is_some_and(|raft| raft.is_leader());
        let directory = world.disks.get(dir);
        let living = Living { host, id: node.id(), status, leads, directory };
        classes.entry(held.plan.credentials).or_default().push(living);
    }
    for host in &world.hosts {
        if let Some(reason) = host.ended {
            all.tally.add(reason);
        }
        let waits = host.ended.is_none() && !host.is_up();
        if waits && (host.plan.start_at.is_some() || host.dir.is_some()) {
            all.unnamed.push(format!("host {} is down", host.plan.place));
        }
    }
    if classes.len() > 1 {
        all.tally.add("different-credentials");
    }
    let strangers = classes.len() > 1;
    for living in classes.into_values() {
        let (stale, living): (Vec<_>, Vec<_>) =
            living.into_iter().partition(|l| l.directory.gone.is_some());
        // A stale node that has not been detected looks like a member, so nodes without a cluster
        // wait for its cluster instead of bootstrapping. It also masks the node it was cloned from
        // for peers that met the stale one first.
        let hides = |old: &Living<'_>| living.iter().any(|l| l.leads && l.id == old.id);
        let alone = living.iter().all(|l| l.status.cluster.is_none());
        let awaits_old =
            stale.iter().any(|old| old.status.cluster.is_some() && (alone || hides(old)));
        old_copies(stale, &living, &mut all);
        class(world, &living, strangers, awaits_old, &mut all);
    }
    all
}

/// Checks that nodes on stale directories are rejected by the peers able to detect them. Two nodes
/// with the same id cannot detect each other.
fn old_copies(stale: Vec<Living<'_>>, living: &[Living<'_>], all: &mut Assessment) {
    for old in stale {
        let knows = &old.directory.durable.identity;
        let peer = |l: &Living<'_>| {
            let remembered = l.directory.remembers(old.id);
            // A node that is waiting for its own cluster's quorum does not contact other clusters.
            let waits = old.status.cluster.is_some() && old.status.no_quorum.is_some();
            let meets = !waits || old.status.cluster == l.status.cluster;
            meets && l.id != old.id && remembered.is_some_and(|start| !knows.knows_start(start))
        };
        if living.iter().any(peer) {
            all.unnamed.push(format!(
                "host {} runs on a stale directory and no peer has rejected it",
                old.host
            ));
        } else {
            all.tally.add("stale-disk-undetected");
        }
    }
}

/// Checks a group of nodes that share credentials and can therefore talk to each other.
fn class(
    world: &World,
    living: &[Living<'_>],
    strangers: bool,
    awaits_old: bool,
    all: &mut Assessment,
) {
    let clusters: BTreeSet<ClusterId> = living.iter().filter_map(|l| l.status.cluster).collect();
    let of = |cluster| living.iter().filter(move |l| l.status.cluster == Some(cluster));
    let (alive, lost): (Vec<ClusterId>, Vec<ClusterId>) = clusters
        .iter()
        .partition(|cluster| quorate::can_decide(&of(**cluster).collect::<Vec<_>>()));
    for cluster in &lost {
        let members: Vec<&Living<'_>> = of(*cluster).collect();
        let ended = quorate::has_dissolved(world, *cluster);
        for member in &members {
            match ended {
                Some(into) if alive.contains(&into) => {
                    straggler(world, member, into, &alive, all);
                }
                _ => all.tally.add("quorum-lost"),
            }
        }
        // A node that was admitted but has received no entries does not know the voters yet.
        let knows = |m: &&&Living<'_>| m.directory.written_log.membership().is_some();
        let silent = members.iter().filter(knows).all(|m| m.status.no_quorum.is_none());
        if ended.is_none() && silent && members.iter().any(|m| knows(&m)) {
            all.unnamed.push(format!("{cluster:?} has no quorum, but no member reports that"));
        }
    }
    if alive.len() > 1 {
        split::check(world, &alive, living, all);
    }
    for cluster in &alive {
        let members: Vec<&Living<'_>> = of(*cluster).collect();
        health::check(world, *cluster, &members, living, all);
    }
    for seeker in living.iter().filter(|l| l.status.cluster.is_none()) {
        // A node that all others refuse keeps retrying and does not bootstrap its own cluster.
        if strangers && clusters.is_empty() && !seeker.status.refused.is_empty() {
            all.tally.add("wrong-password");
            continue;
        }
        if awaits_old {
            all.tally.add("stale-disk-undetected");
            continue;
        }
        homeless(seeker, living, !lost.is_empty() && alive.is_empty(), all);
    }
    for member in living {
        all.hash = mix(all.hash, u64::from(member.leads) + 2 * member.status.term.0);
        let version = member.status.configuration.as_ref().map_or(0, |c| c.version.0);
        all.hash = mix(all.hash, version);
    }
}

/// Checks a leftover member of a dissolved cluster. It must join the new cluster as soon as it can
/// learn of the dissolution, unless it might hold databases.
fn straggler(
    world: &World,
    member: &Living<'_>,
    into: ClusterId,
    alive: &[ClusterId],
    all: &mut Assessment,
) {
    let Some(cluster) = member.status.cluster else { return };
    // If no former member has joined another cluster, no running node knows of the dissolution.
    let told = alive.iter().any(|other| {
        let document = world.checks.known(*other).and_then(|l| l.document());
        document.is_some_and(|held| held.absorbed.get(&cluster) == Some(&Absorption::Done))
    });
    let holds = member.status.configuration.as_ref().is_some_and(|held| !held.databases.is_empty());
    if !told {
        all.tally.add("dissolution-unknown");
    } else if holds {
        all.tally.add("keeps-its-databases");
    } else {
        all.unnamed.push(format!(
            "host {} is still in {cluster:?}, which has dissolved into {into:?}",
            member.host
        ));
    }
}

/// Checks that there is a known reason why a node belongs to no cluster.
fn homeless(seeker: &Living<'_>, living: &[Living<'_>], all_lost: bool, all: &mut Assessment) {
    let brings = seeker.directory.durable.identity.brings.is_some();
    let unknown = matches!(seeker.status.join_refused, Some(Rejection::NotReserved { .. }));
    if is_namesake(seeker, living) {
        all.tally.add("duplicate-name");
    } else if brings && (unknown || living.iter().all(|l| l.status.cluster.is_none())) {
        // No cluster has reserved the database names for this import. An operator has to resolve
        // it.
        all.tally.add("import-target-gone");
    } else if all_lost {
        all.tally.add("quorum-lost");
    } else {
        let (state, refused) = (seeker.status.state, &seeker.status.join_refused);
        let host = seeker.host;
        all.unnamed.push(format!(
            "host {host} is in no cluster: state {state}, join rejection {refused:?}"
        ));
    }
}

/// Whether a node reports that it was refused because another running node has its name.
pub(crate) fn is_namesake(seeker: &Living<'_>, living: &[Living<'_>]) -> bool {
    let refused = matches!(seeker.status.join_refused, Some(Rejection::DuplicateName { .. }));
    refused && living.iter().any(|l| l.id != seeker.id && l.status.name == seeker.status.name)
}
