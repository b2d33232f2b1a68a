//! Plans in which one server fails or hands over its shard at a time, while six applications that never
//! retry run contended transfers.

use quorate_node::configuration::MAIN;

use super::{
    Action, AppPlan, AppWorkload, DatabaseRequest, FailoverPlan, OperatorRequest, Plan,
    ScheduledAction,
};
use crate::clock::MS;
use crate::random::{RngStream, SimRng};

const HOSTS: usize = 3;
/// By this time the tables exist.
const JUDGED_FROM_MS: u64 = 6_000;
/// A failure lasts for up to 4 s, and the cluster has recovered before the next one.
const INTERVAL_MS: u64 = 11_000;
/// The tables grow, so longer runs check fewer failures per second of CPU.
const FAILURES: u64 = 2;

impl Plan {
    /// Generates such a plan for `seed`.
    pub(super) fn single_failures(seed: u64) -> Self {
        let mut rng = SimRng::new(seed, RngStream::Contention);
        let duration_ms = JUDGED_FROM_MS + FAILURES * INTERVAL_MS - INTERVAL_MS / 2;
        let mut plan = Self::fault_free(seed, HOSTS, duration_ms).with_database();
        plan.databases.iter_mut().for_each(|databases| databases.clients.clear());
        let mut failover = FailoverPlan::fault_free(HOSTS);
        let app = |index: usize| AppPlan {
            workload: if index == 0 { AppWorkload::Appends } else { AppWorkload::Bank },
            every_ms: rng.pick(&[10, 40]),
            concurrency: 1,
            ..failover.apps[index % failover.apps.len()].clone()
        };
        failover.apps = (0..7).map(app).collect();
        failover.never_fails_from = Some(JUDGED_FROM_MS * MS);
        plan.failover = Some(failover);
        for (round, id) in (0..FAILURES).zip(100..) {
            let at = (JUDGED_FROM_MS + round * INTERVAL_MS) * MS + rng.below(1_000 * MS);
            // The first host usually owns the shard.
            let host = if rng.one_in(2) { 0 } else { rng.index(HOSTS) };
            let (hosts, lasts) = (1 << host, rng.between(100, 4_000) * MS);
            let set_owner = |owner| {
                let request = Box::new(DatabaseRequest::SetOwner(MAIN, owner));
                Action::Request { host, order: OperatorRequest::Database(0, request) }
            };
            let action = match rng.below(5) {
                kind @ (0 | 1) => Action::Crash { hosts, power: kind == 1, down: lasts },
                2 => Action::Pause { host, lasts },
                3 => {
                    let (to, both, datagrams, streams) = (0b111 & !hosts, true, true, true);
                    Action::Partition { id, from: hosts, to, both, datagrams, streams, lasts }
                }
                _ => {
                    // Without its static owner, a shard refuses inserts.
                    plan.script.push(ScheduledAction { at: at + lasts, action: set_owner(None) });
                    set_owner(Some(rng.index(HOSTS)))
                }
            };
            plan.script.push(ScheduledAction { at, action });
        }
        plan.script.sort_by_key(|scheduled| scheduled.at);
        plan
    }
}
