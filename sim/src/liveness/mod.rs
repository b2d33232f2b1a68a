//! Liveness checks: once faults stop, the nodes must converge unless a known reason prevents it.
//!
//! Nodes that can talk to each other (same group, password and encryption settings) must form one
//! cluster with one coordinator, a configuration that lists exactly its members, the masters as
//! voters, and no change left in progress. Whether convergence is impossible is decided from the
//! disks, not from the status that nodes report.

mod conditions;
pub(crate) mod electability;
mod health;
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
pub(crate) type DegradedReasons = BTreeMap<String, u32>;

/// The result of checking all liveness conditions at one moment.
#[derive(Debug, Default)]
pub(crate) struct Assessment {
    /// Unmet conditions that no known reason explains.
    pub problems: Vec<String>,
    /// Known reasons for a degraded state.
    pub degraded: DegradedReasons,
    /// Unmet conditions that count only after the probe writes have completed.
    pub problems_after_probes: Vec<String>,
    /// The probe writes that must succeed.
    pub probes: Vec<Probe>,
    /// Removed servers that a shard still needs for its quorum.
    pub(crate) needed: BTreeSet<NodeId>,
    /// A hash of the leaders, terms and configuration versions. It stays constant once the run has
    /// converged.
    pub hash: u64,
}

impl Assessment {
    fn fail(&mut self, problem: String) {
        self.problems.push(problem);
    }

    /// Records a known reason for a degraded state.
    pub(crate) fn excuse(&mut self, reason: &str) {
        *self.degraded.entry(reason.to_owned()).or_insert(0) += 1;
    }
}

/// A running node with its status and data directory.
#[derive(Debug)]
pub(crate) struct RunningNode<'a> {
    pub(crate) host: usize,
    pub(crate) id: NodeId,
    pub(crate) status: Status,
    pub(crate) is_leader: bool,
    pub(crate) directory: &'a Directory,
}

/// Checks all liveness conditions.
pub(crate) fn assess(world: &World) -> Assessment {
    let mut assessment = Assessment::default();
    let mut groups: BTreeMap<Credentials, Vec<RunningNode<'_>>> = BTreeMap::new();
    for (host, node) in world.running() {
        let host_state = &world.hosts[host];
        let Some(dir) = host_state.dir else { continue };
        let status = node.status(host_state.clock.local(world.now));
        let is_leader = node.configuration_log().is_some_and(|raft| raft.is_leader());
        let directory = world.disks.get(dir);
        let running = RunningNode { host, id: node.id(), status, is_leader, directory };
        groups.entry(host_state.plan.credentials).or_default().push(running);
    }
    for host in &world.hosts {
        if let Some(reason) = host.end_reason {
            assessment.excuse(reason);
        }
        let is_down = host.end_reason.is_none() && !host.is_up();
        if is_down && (host.plan.start_at.is_some() || host.dir.is_some()) {
            assessment.fail(format!("host {} is down", host.plan.index));
        }
    }
    if groups.len() > 1 {
        assessment.excuse("different-credentials");
    }
    let mixed_credentials = groups.len() > 1;
    for running in groups.into_values() {
        let (stale, running): (Vec<_>, Vec<_>) =
            running.into_iter().partition(|l| l.directory.retired.is_some());
        // A stale node that has not been detected looks like a member, so nodes without a cluster
        // wait for its cluster instead of bootstrapping. It also masks the node it was cloned from
        // for peers that met the stale one first.
        let hides = |old: &RunningNode<'_>| running.iter().any(|l| l.is_leader && l.id == old.id);
        let none_joined = running.iter().all(|l| l.status.cluster.is_none());
        let awaits_stale =
            stale.iter().any(|old| old.status.cluster.is_some() && (none_joined || hides(old)));
        check_stale_nodes(stale, &running, &mut assessment);
        check_credential_group(world, &running, mixed_credentials, awaits_stale, &mut assessment);
    }
    if assessment.problems.is_empty() {
        conditions::check_no_false_alarm(world, &mut assessment);
    }
    assessment
}

/// Checks that nodes on stale directories are rejected by the peers able to detect them. Two nodes
/// with the same id cannot detect each other.
fn check_stale_nodes(
    stale: Vec<RunningNode<'_>>,
    running: &[RunningNode<'_>],
    assessment: &mut Assessment,
) {
    for old in stale {
        let identity = &old.directory.durable.identity;
        let detects = |l: &RunningNode<'_>| {
            let remembered = l.directory.peer_incarnation(old.id);
            // A node that is waiting for its own cluster's quorum does not contact other clusters.
            let waits = old.status.cluster.is_some() && old.status.no_quorum.is_some();
            let meets = !waits || old.status.cluster == l.status.cluster;
            meets
                && l.id != old.id
                && (remembered.is_some_and(|seen| !identity.knows_incarnation(seen))
                    || l.directory.witnessed.get(&old.id) > Some(&old.directory.appends))
        };
        if running.iter().any(detects) {
            assessment.fail(format!(
                "host {} runs on a stale directory and no peer has rejected it",
                old.host
            ));
        } else {
            assessment.excuse("stale-disk-undetected");
        }
    }
}

/// Checks a group of nodes that share credentials and can therefore talk to each other.
fn check_credential_group(
    world: &World,
    running: &[RunningNode<'_>],
    mixed_credentials: bool,
    awaits_stale: bool,
    assessment: &mut Assessment,
) {
    let clusters: BTreeSet<ClusterId> = running.iter().filter_map(|l| l.status.cluster).collect();
    let members_of = |cluster| running.iter().filter(move |l| l.status.cluster == Some(cluster));
    let (alive, lost): (Vec<ClusterId>, Vec<ClusterId>) = clusters
        .iter()
        .partition(|cluster| electability::has_quorum(&members_of(**cluster).collect::<Vec<_>>()));
    for cluster in &lost {
        let members: Vec<&RunningNode<'_>> = members_of(*cluster).collect();
        let successor = electability::dissolved_into(world, *cluster);
        for member in &members {
            match successor {
                Some(into) if alive.contains(&into) => {
                    check_dissolved_member(world, member, into, &alive, assessment);
                }
                _ => assessment.excuse("quorum-lost"),
            }
        }
        // A node that was admitted but has received no entries does not know the voters yet, and a
        // damaged one may have forgotten them.
        let has_membership = |m: &&&RunningNode<'_>| {
            m.directory.written_log.membership().is_some() && !m.directory.abstains()
        };
        let silent = members.iter().filter(has_membership).all(|m| m.status.no_quorum.is_none());
        if successor.is_none() && silent && members.iter().any(|m| has_membership(&m)) {
            assessment.fail(format!("{cluster:?} has no quorum, but no member reports that"));
        }
    }
    if alive.len() > 1 {
        split::check(world, &alive, running, assessment);
    }
    for cluster in &alive {
        let members: Vec<&RunningNode<'_>> = members_of(*cluster).collect();
        health::check(world, *cluster, &members, running, assessment);
    }
    for unjoined in running.iter().filter(|l| l.status.cluster.is_none()) {
        // A node that all others refuse keeps retrying and does not bootstrap its own cluster.
        if mixed_credentials && clusters.is_empty() && !unjoined.status.refused.is_empty() {
            assessment.excuse("wrong-password");
            continue;
        }
        if awaits_stale {
            assessment.excuse("stale-disk-undetected");
            continue;
        }
        check_unjoined_node(unjoined, running, !lost.is_empty() && alive.is_empty(), assessment);
    }
    for member in running {
        assessment.hash =
            mix(assessment.hash, u64::from(member.is_leader) + 2 * member.status.term.0);
        let version = member.status.configuration.as_ref().map_or(0, |c| c.version.0);
        assessment.hash = mix(assessment.hash, version);
    }
}

/// Checks a leftover member of a dissolved cluster. It must join the new cluster as soon as it can
/// learn of the dissolution, unless it might hold databases.
fn check_dissolved_member(
    world: &World,
    member: &RunningNode<'_>,
    into: ClusterId,
    alive: &[ClusterId],
    assessment: &mut Assessment,
) {
    let Some(cluster) = member.status.cluster else { return };
    // If no former member has joined another cluster, no running node knows of the dissolution.
    let dissolution_known = alive.iter().any(|other| {
        let config = world.checks.config(*other);
        config.is_some_and(|config| config.absorbed.get(&cluster) == Some(&Absorption::Done))
    });
    let has_databases =
        member.status.configuration.as_ref().is_some_and(|config| !config.databases.is_empty());
    if !dissolution_known {
        assessment.excuse("dissolution-unknown");
    } else if has_databases {
        assessment.excuse("keeps-its-databases");
    } else {
        assessment.fail(format!(
            "host {} is still in {cluster:?}, which has dissolved into {into:?}",
            member.host
        ));
    }
}

/// Checks that there is a known reason why a node belongs to no cluster.
fn check_unjoined_node(
    unjoined: &RunningNode<'_>,
    running: &[RunningNode<'_>],
    all_lost: bool,
    assessment: &mut Assessment,
) {
    let imports_databases = unjoined.directory.durable.identity.imports_from.is_some();
    let unknown = matches!(unjoined.status.join_refused, Some(Rejection::NotReserved { .. }));
    if has_duplicate_name(unjoined, running) {
        assessment.excuse("duplicate-name");
    } else if imports_databases && (unknown || running.iter().all(|l| l.status.cluster.is_none())) {
        // No cluster has reserved the database names for this import. An operator has to resolve
        // it.
        assessment.excuse("import-target-gone");
    } else if all_lost {
        assessment.excuse("quorum-lost");
    } else {
        let (state, refused) = (unjoined.status.state, &unjoined.status.join_refused);
        let host = unjoined.host;
        assessment.fail(format!(
            "host {host} is in no cluster: state {state}, join rejection {refused:?}"
        ));
    }
}

/// Whether a node reports that it was refused because another running node has its name.
pub(crate) fn has_duplicate_name(unjoined: &RunningNode<'_>, running: &[RunningNode<'_>]) -> bool {
    let refused = matches!(unjoined.status.join_refused, Some(Rejection::DuplicateName { .. }));
    refused && running.iter().any(|l| l.id != unjoined.id && l.status.name == unjoined.status.name)
}
