//! The requirements for a run that has exceeded its fault budget: every server says what does
//! not work, reports no outage where there is none, and gives no harmful advice.

use quorate_node::configuration::{Absorption, ShardRef};
use quorate_node::{Blocked, Cause, Condition, ShardName, StuckShard, Subject};
use quorate_node::{ClusterId, Soundness};

use super::electability::can_elect;
use super::{Observation, RunningServer};
use crate::checks::damage;
use crate::world::Probe;

/// A write to every shard that a server knows, through that server.
pub(crate) fn probes(observation: &Observation<'_>) -> Vec<Probe> {
    let servers = observation.groups.values().flatten();
    servers.flat_map(|server| shards(observation, server).map(|(probe, _)| probe)).collect()
}

fn shards<'a>(
    observation: &Observation<'_>,
    server: &'a RunningServer<'_>,
) -> impl Iterator<Item = (Probe, ShardRef<'a>)> + use<'a> {
    let config = if observation.has_engines { server.status.configuration.as_ref() } else { None };
    let (host, shards) = (server.host, config.into_iter().flat_map(|config| config.shards()));
    shards.map(move |shard| ((host, shard.config.cluster, shard.shard.log), shard))
}

/// Returns the first problem, with the probe whose result it rests on, if any.
pub(crate) fn check(
    observation: &Observation<'_>,
    has_succeeded: &dyn Fn(&Probe) -> bool,
) -> Result<(), (String, Option<Probe>)> {
    for servers in observation.groups.values() {
        for server in servers {
            let RunningServer { host, status, .. } = server;
            check_not_replaced(servers, server).map_err(|problem| (problem, None))?;
            let conditions = &status.conditions;
            let unnamed =
                |outage: String| format!("{outage}, but host {host} reports only {conditions:?}");
            let is_out_of_service = conditions.iter().any(|it| ends_service(it, server));
            if !is_out_of_service {
                check_cluster(observation, servers, server).map_err(|it| (unnamed(it), None))?;
            }
            for (probe, shard) in shards(observation, server) {
                let name = ShardName::from(shard);
                let mut blocking = conditions.iter().filter(|it| blocks_writes(it, &name));
                if has_succeeded(&probe) {
                    if let Some(alarm) = blocking.next() {
                        let problem = format!("host {host} writes to {name}, but has {alarm:?}");
                        return Err((problem, Some(probe)));
                    }
                } else if !is_out_of_service && !blocking.any(is_specific) {
                    return Err((unnamed(format!("{name} is not writable")), Some(probe)));
                }
                check_advice(servers, server, shard).map_err(|problem| (problem, None))?;
            }
        }
    }
    Ok(())
}

/// Checks that `server` does not keep its databases in service beside a former fellow whose cluster has
/// replaced its own.
fn check_not_replaced(
    servers: &[RunningServer<'_>],
    server: &RunningServer<'_>,
) -> Result<(), String> {
    let Some(own) = &server.status.configuration else { return Ok(()) };
    let has_replaced = |other: &&RunningServer<'_>| {
        let record =
            other.status.configuration.as_ref().and_then(|it| it.absorbed.get(&own.cluster));
        record == Some(&Absorption::Abandoned) && own.servers.contains_key(&other.id())
    };
    match servers.iter().find(has_replaced) {
        Some(other) if !own.databases.is_empty() => {
            Err(format!("host {} runs beside its successor on host {}", server.host, other.host))
        }
        _ => Ok(()),
    }
}

/// Whether `condition` says that `server` as a whole does not serve writes.
fn ends_service(condition: &Condition, server: &RunningServer<'_>) -> bool {
    let listed = server.status.configuration.as_ref().and_then(|it| it.servers.get(&server.id()));
    let own_name = listed.map_or(&server.status.name, |listed| &listed.name);
    let is_own = match &condition.subject {
        Subject::Cluster => true,
        Subject::Server(name) => name == own_name,
        Subject::Shard(_) | Subject::Copy(..) => false,
    };
    is_own && (condition.blocks(Blocked::Readiness) || condition.blocks(Blocked::Writes))
}

fn blocks_writes(condition: &Condition, shard: &ShardName) -> bool {
    matches!(&condition.subject, Subject::Shard(name) if name == shard)
        && (condition.blocks(Blocked::Writes) || condition.blocks(Blocked::Inserts))
}

/// Whether a condition gives the reason for an outage, and does not merely observe it.
fn is_specific(condition: &Condition) -> bool {
    !matches!(condition.cause, Cause::ShardNoOwner { .. } | Cause::OwnerNotReady { .. })
}

/// Checks the cluster of a server that claims to be in service.
fn check_cluster(
    observation: &Observation<'_>,
    servers: &[RunningServer<'_>],
    server: &RunningServer<'_>,
) -> Result<(), String> {
    let has_quorum = |cluster: ClusterId| {
        let members = servers.iter().filter(|it| it.cluster() == Some(cluster));
        let voters = members.map(|it| it.directory).filter(|it| !it.abstains());
        can_elect(&Vec::from_iter(voters.map(|it| (it.node, &it.written_log))))
    };
    let has_databases = |cluster: ClusterId| {
        let config = observation.ledgers.config(cluster);
        config.is_some_and(|it| it.dissolved_into.is_none() && !it.databases.is_empty())
    };
    let cluster = server.cluster().ok_or("there is no cluster")?;
    if !has_quorum(cluster) {
        return Err(format!("{cluster:?} has no quorum"));
    }
    let mut others = servers.iter().filter_map(RunningServer::cluster);
    let rival = others.find(|it| *it != cluster && has_databases(*it) && has_quorum(*it));
    let is_split = |condition: &Condition| matches!(condition.cause, Cause::Split { .. });
    match rival {
        Some(rival) if has_databases(cluster) && !server.status.conditions.iter().any(is_split) => {
            Err(format!("{cluster:?} and {rival:?} both have databases"))
        }
        _ => Ok(()),
    }
}

/// Checks that `server` does not lead the operator to a damaged copy, and away from an intact one.
fn check_advice(
    servers: &[RunningServer<'_>],
    server: &RunningServer<'_>,
    shard: ShardRef<'_>,
) -> Result<(), String> {
    let stuck = StuckShard::find(&server.status.stuck, shard.database_name, shard.name);
    let Some(advice) = stuck.map(|stuck| stuck.choices()) else { return Ok(()) };
    // The sentence that tells the operator where to take the backup.
    let step = advice.split(". ").find(|step| step.contains("quorate backup")).unwrap_or_default();
    let log = shard.shard.log;
    let disputed = servers.iter().filter(|it| {
        let soundness = it.directory.durable.logs.get(&log).map(|it| it.trust.soundness);
        it.cluster() == server.cluster()
            && shard.shard.copies.contains_key(&it.id())
            && soundness == Some(Soundness::Disputed)
            && it.directory.has_intact_copy(log) == Some(true)
            && !it.directory.has_corrupt_logs()
    });
    let (named, omitted): (Vec<_>, Vec<_>) = disputed
        .partition(|it| step.split([' ', ',']).any(|word| word == shard.config.name_of(it.id())));
    let is_damaged =
        |it: &&RunningServer<'_>| it.directory.live_copy(log).is_some_and(damage::affects);
    if named.iter().any(is_damaged) && !omitted.iter().all(is_damaged) {
        return Err(format!("host {} prefers a damaged copy of {log:?}: {advice}", server.host));
    }
    Ok(())
}
