//! Worlds in which clusters with conflicting databases merge.

use super::{Action, DatabasePlan, DatabaseRequest, OperatorRequest, Plan, ScheduledAction};
use crate::network::MS;
use crate::random::{RngStream, SimRng};

/// The join options of the hosts, and what operators do about a SPLIT. Host sets are bit masks.
#[derive(Clone, Copy, Default, Debug)]
pub struct MergePlan {
    /// The hosts that may archive a database automatically.
    pub auto_archive: u32,
    /// The hosts whose `--join` lists all hosts.
    pub targeted: u32,
    /// The mean interval between `quorate merge` commands in milliseconds, or 0 for none.
    pub request_every_ms: u64,
}

impl MergePlan {
    /// Enables merging in half of the worlds, and gives more of their isolated hosts a conflict.
    pub(super) fn draw(seed: u64, databases: Option<&mut DatabasePlan>) -> Self {
        let mut rng = SimRng::new(seed, RngStream::Merges);
        let Some(databases) = databases.filter(|_| rng.one_in(2)) else { return Self::default() };
        for isolated in databases.isolated_hosts.iter_mut().filter(|_| rng.one_in(2)) {
            let clients = databases.clients.iter_mut();
            clients
                .filter(|c| c.database == isolated.database)
                .for_each(|client| client.database = 0);
            isolated.database = 0;
        }
        let mut hosts = || u32::try_from(rng.bits() >> 32).unwrap_or(0);
        let (auto_archive, targeted) = (hosts() | hosts() | hosts(), hosts());
        Self { auto_archive, targeted, request_every_ms: rng.pick(&[0, 1_000, 4_000]) }
    }
}

/// Adds the restarts, unwritten databases and operator commands that lead to merges.
pub(super) fn schedule(plan: &Plan, actions: &mut Vec<ScheduledAction>) {
    let Some(databases) = plan.databases.as_ref().filter(|_| plan.merges.auto_archive != 0) else {
        return;
    };
    let mut rng = SimRng::new(plan.seed ^ 1, RngStream::Merges);
    for isolated in &databases.isolated_hosts {
        let (host, at) = (isolated.host, isolated.until.saturating_sub(rng.between(1, 500) * MS));
        let action = if isolated.database == 0 {
            Action::Crash {
                hosts: 1 << host,
                power: rng.one_in(2),
                down: rng.between(1, 1_000) * MS,
            }
        } else {
            // The first write to this database races with the merge.
            let create = DatabaseRequest::Create(isolated.rules.clone());
            Action::Request { host, order: OperatorRequest::Database(0, Box::new(create)) }
        };
        actions.extend((!rng.one_in(4)).then_some(ScheduledAction { at, action }));
    }
    let every = plan.merges.request_every_ms * MS;
    let mut at = rng.below(plan.faults_until);
    while every > 0 && at < plan.faults_until {
        let host = rng.index(plan.starting().count());
        actions.push(ScheduledAction {
            at,
            action: Action::Request { host, order: OperatorRequest::Merge },
        });
        at += 1 + rng.long_tailed(every);
    }
}
