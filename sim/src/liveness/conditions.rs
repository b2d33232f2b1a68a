//! Checks that the conditions which nodes report agree with the state that the run converged to.

use quorate_core::node::{Blocked, Cause, Condition, ShardName, Subject};

use super::Assessment;
use crate::world::World;

/// Whether `condition` says that `shard` rejects writes or inserts.
pub(super) fn blocks_writes(condition: &Condition, shard: &ShardName) -> bool {
    matches!(&condition.subject, Subject::Shard(name) if name == shard)
        && (condition.blocks(Blocked::Writes) || condition.blocks(Blocked::Inserts))
}

/// Checks that no node calls a writable shard unwritable, and that the nodes of a run with no known
/// reason for being degraded report nothing.
pub(super) fn check_no_false_alarm(world: &World, assessment: &mut Assessment) {
    // Without engines, the nodes never open the copies of the databases that operators create.
    let is_simulated =
        |c: &Condition| world.plan.databases.is_some() || c.subject.shard().is_none();
    for (host, node) in world.running() {
        let probed = assessment.probes.iter().filter(|(through, ..)| *through == host);
        let writable = probed.filter_map(|(.., log)| node.configuration()?.shard_of(*log));
        let writable: Vec<ShardName> = writable.map(ShardName::from).collect();
        // A static server stays listed when its host returns with another identity and name.
        let is_gone = |condition: &Condition| {
            let config = condition.subject.server().zip(node.configuration());
            let server = config.and_then(|(name, config)| config.by_name(name));
            matches!(condition.cause, Cause::ServerAway { .. })
                && server.is_some_and(|(id, _)| world.running().all(|(_, other)| other.id() != id))
        };
        let is_false = |condition: &Condition| {
            writable.iter().any(|shard| blocks_writes(condition, shard))
                || assessment.degraded.is_empty()
                    && !is_configured(world, &condition.cause)
                    && !is_gone(condition)
        };
        if let Some(condition) = node.conditions().into_iter().filter(is_simulated).find(is_false) {
            let problem = format!("host {host} is healthy but reports {condition:?}");
            assessment.problems_after_probes.push(problem);
        }
    }
}

/// Whether the cause follows from a run's settings, which may name servers that never start, leave
/// a wall clock wrong and give a host other keys for the backup.
fn is_configured(world: &World, cause: &Cause) -> bool {
    match cause {
        Cause::ServersAwaited { .. } | Cause::ServersExpected { .. } => true,
        Cause::BackupRecipientsDiffer { is_uploading } => {
            *is_uploading && world.plan.backup.is_some_and(|plan| plan.keys.is_some())
        }
        Cause::ClockWrong { is_outvoted: false, .. } if world.has_wall_clock_jumped() => true,
        Cause::ClockWrong { .. } => {
            // A wrong monotonic clock looks like a jump of the wall clock.
            world.disturbs_monotonic_clock(|_| true)
                || (0..world.hosts.len()).any(|host| world.wall_clock(host) != world.true_time())
        }
        _ => false,
    }
}
