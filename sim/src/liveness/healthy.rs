//! The state in which every run within its fault budget must end.
//!
//! Each group forms one cluster, whose configuration lists the running servers, and the lost ones
//! that the operator has not removed. In every log the masters vote, and no change is in progress. Every
//! copy on a running server is `ONLINE` and has the committed content. Each server reports the
//! [gaps] that the cluster cannot close, and no other problem.

use std::collections::BTreeSet;

use quorate_node::Cause;
use quorate_node::configuration::{Configuration, CopyStatus, ServerStatus, ShardRef};
use quorate_node::raft::VoterSet;
use quorate_node::{LogId, NodeId, Soundness, State};

use super::{Observation, RunningServer, gaps};
use crate::checks::Ledger;
use crate::checks::copies::masters;
use crate::checks::votes::wanted_voters;
use crate::plan::hash::mix;
use crate::world::Probe;

/// A description of the first requirement that is not met.
type Problem = String;

/// A run that looks healthy at one moment.
#[derive(Debug, Default)]
pub(crate) struct Health {
    /// A write to every shard through every server. All must succeed.
    pub probes: Vec<Probe>,
    /// A hash of the terms and configuration versions, which must stop changing.
    pub hash: u64,
    /// The copies that are one entry from the commit index. The run must end at a moment without
    /// any, but the scrubs of many shards leave no long period without one.
    pub entries_in_flight: Vec<Problem>,
}

macro_rules! require {
    ($holds:expr, $($problem:tt)*) => {
        if !$holds {
            return Err(format!($($problem)*));
        }
    };
}

/// Checks every group. `is_injected` accepts the conditions whose fault never ends.
pub(crate) fn check(
    observation: &Observation<'_>,
    is_injected: &dyn Fn(&Cause) -> bool,
) -> Result<Health, Problem> {
    let mut health = Health::default();
    for servers in observation.groups.values() {
        let config = check_cluster(observation, servers, &mut health)?;
        let mut gaps = BTreeSet::from_iter(gaps::of_cluster(config));
        for shard in config.shards() {
            let voters = check_shard(observation, servers, shard, &mut health)?;
            let masters = shard.masters().map(|(id, _)| id).collect();
            gaps.extend(gaps::of_shard(shard, &masters));
            gaps.extend(gaps::of_move(shard, &voters));
        }
        for RunningServer { host, status, .. } in servers {
            let alarms =
                Vec::from_iter(status.conditions.iter().filter(|it| !is_injected(&it.cause)));
            let reported =
                BTreeSet::from_iter(alarms.iter().map(|it| (it.kind().code, it.subject.clone())));
            require!(
                reported == gaps,
                "host {host} should report {gaps:?}, but reports {alarms:?}"
            );
        }
    }
    Ok(health)
}

fn check_cluster<'a>(
    observation: &Observation<'a>,
    servers: &[RunningServer<'_>],
    health: &mut Health,
) -> Result<&'a Configuration, Problem> {
    let clusters = Vec::from_iter(servers.iter().map(|it| (it.host, it.cluster())));
    let cluster = clusters[0].1.filter(|first| clusters.iter().all(|it| it.1 == Some(*first)));
    let ledger = cluster.and_then(|cluster| observation.ledgers.config_ledger(cluster));
    let Some((ledger, config)) = ledger.and_then(|ledger| Some((ledger, ledger.config()?))) else {
        return Err(format!("the hosts are not in one cluster: {clusters:?}"));
    };
    for (id, listed) in &config.servers {
        let is_running = servers.iter().any(|server| server.id() == *id);
        require!(
            match listed.status {
                ServerStatus::Online => is_running,
                ServerStatus::Away => observation.lost.contains(id),
            },
            "{id:?} '{}' is listed as {:?} (running: {is_running})",
            listed.name,
            listed.status
        );
    }
    let members = BTreeSet::from_iter(config.servers.keys().copied());
    let voters = config.masters().map(|(id, _)| id).collect();
    let leader = check_log(ledger, config, servers, (&members, &voters), health)?;
    for server @ RunningServer { host, directory, status } in servers {
        require!(members.contains(&server.id()), "host {host} is not listed: {:?}", status.state);
        require!(directory.retired.is_none(), "host {host} runs on a stale directory");
        require!(!directory.abstains(), "host {host} is damaged, but does not rejoin");
        let version = status.configuration.as_ref().map(|config| config.version);
        let reported = (status.state, status.coordinator, version, status.joint);
        let expected = (State::Member, Some(leader), Some(config.version), false);
        require!(reported == expected, "host {host} reports {reported:?}, not {expected:?}");
    }
    health.hash = mix(health.hash, config.version.0);
    Ok(config)
}

/// Checks the membership in the disk of each of the `members`, and returns the log's leader.
fn check_log(
    ledger: &Ledger,
    config: &Configuration,
    servers: &[RunningServer<'_>],
    (members, masters): (&BTreeSet<NodeId>, &BTreeSet<NodeId>),
    health: &mut Health,
) -> Result<NodeId, Problem> {
    let log = ledger.log;
    let Some((term, leader)) = ledger.leaders.last_key_value() else {
        return Err(format!("{log:?} has never had a leader"));
    };
    require!(masters.contains(leader), "the last leader of {log:?}, {leader:?}, is not a master");
    let chosen = config.tie_breakers.iter().filter_map(|name| Some(config.by_name(name)?.0));
    let may_decide = |id: &NodeId| masters.contains(id) && servers.iter().any(|it| it.id() == *id);
    let chosen = chosen.into_iter().find(may_decide);
    for RunningServer { host, directory, .. } in servers {
        if !members.contains(&directory.node) {
            continue;
        }
        let written = directory.written(log);
        let Some((written, membership)) = written.and_then(|it| Some((it, it.membership()?)))
        else {
            return Err(format!("host {host} has not received {log:?}"));
        };
        let end = (written.hard.term, written.last_index());
        if end != (*term, ledger.commit()) {
            let problem = format!(
                "host {host} has {log:?} up to {end:?}, but {leader:?} has committed entry {} in \
                 term {term}",
                ledger.commit()
            );
            let is_in_flight = end.0 == *term && end.1.0.abs_diff(ledger.commit().0) == 1;
            require!(is_in_flight && log != LogId::CONFIGURATION, "{problem}");
            health.entries_in_flight.push(problem);
        }
        let VoterSet { voters, tie_breaker } = &membership.incoming;
        let is_expected = !membership.is_joint()
            && membership.announced.is_none()
            && voters == masters
            && members.iter().all(|id| membership.contains(*id))
            && (log != LogId::CONFIGURATION || membership.members().len() == members.len())
            && tie_breaker.is_some_and(|id| chosen.map_or(may_decide(&id), |it| it == id));
        require!(
            is_expected,
            "{log:?} has {membership:?}, but its servers are {members:?}, its masters {masters:?}, \
             and the chosen tie-breaker is {chosen:?}"
        );
    }
    health.hash = mix(health.hash, term.0);
    Ok(*leader)
}

/// Checks that a shard is placed and working as configured, and returns its expected voters.
fn check_shard(
    observation: &Observation<'_>,
    servers: &[RunningServer<'_>],
    shard: ShardRef<'_>,
    health: &mut Health,
) -> Result<BTreeSet<NodeId>, Problem> {
    let (config, log) = (shard.config, shard.shard.log);
    let Some(ledger) = observation.ledgers.shard(config.cluster, log) else {
        return Err(format!("{log:?} ({}/{}) has not started", shard.database_name, shard.name));
    };
    super::placement::misplacement(shard).map_or(Ok(()), Err)?;
    let members = BTreeSet::from_iter(shard.servers().map(|(id, _)| id));
    let eligible = masters(config, log).unwrap_or_default();
    let masters = BTreeSet::from_iter(shard.masters().map(|(id, _)| id));
    require!(
        masters.is_subset(&eligible) && masters.len() == wanted_voters(shard).min(eligible.len()),
        "{log:?} is placed on the masters {eligible:?}, but {masters:?} are to vote"
    );
    let mut voters = masters.clone();
    if super::placement::awaits_server_in_zone(shard) {
        let committed = ledger.commit_membership.iter().flat_map(|it| &it.incoming.voters);
        voters.extend(committed.filter(|id| config.servers.contains_key(id)));
    }
    check_log(ledger, config, servers, (&(&members | &voters), &voters), health)?;
    for server @ RunningServer { host, directory, .. } in servers {
        health.probes.push((*host, config.cluster, log));
        let is_placed = members.contains(&server.id());
        if !is_placed && !voters.contains(&server.id()) {
            let files = directory.volume.generations(log);
            require!(
                // A node leaves files alone if damage has erased its records of them.
                files.is_empty() || !directory.durable.logs.contains_key(&log),
                "host {host} keeps {files:?} of {log:?}, which has moved away"
            );
            continue;
        }
        let status = shard.shard.copies.get(&server.id());
        let soundness = directory.durable.logs.get(&log).map(|it| it.trust.soundness);
        let state = (status, soundness, directory.has_intact_copy(log));
        require!(
            state == (is_placed.then_some(&CopyStatus::Online), Some(Soundness::Sound), Some(true)),
            "the copy of {log:?} on host {host} has the status, soundness and integrity {state:?}"
        );
        let (actual, expected) = (directory.live_copy(log), &ledger.content.last);
        require!(
            actual.is_some_and(|copy| copy.hash() == expected.hash()),
            "the copy of {log:?} on host {host} is at {:?}, and lacks the content committed at {:?}",
            actual.map(|copy| copy.hash().at),
            ledger.content.position()
        );
    }
    Ok(voters)
}
