//! Worlds in which clusters with conflicting databases merge.

use super::{Action, DatabaseOrder, DatabasePlan, Due, Order, Plan};
use crate::network::MS;
use crate::random::{Dice, Stream};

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
        let mut dice = Dice::new(seed, Stream::Merges);
        let Some(databases) = databases.filter(|_| dice.one_in(2)) else { return Self::default() };
        for loner in databases.loners.iter_mut().filter(|_| dice.one_in(2)) {
            let clients = databases.clients.iter_mut();
            clients.filter(|c| c.database == loner.database).for_each(|client| client.database = 0);
            loner.database = 0;
        }
        let mut hosts = || u32::try_from(dice.bits() >> 32).unwrap_or(0);
        let (auto_archive, targeted) = (hosts() | hosts() | hosts(), hosts());
        Self { auto_archive, targeted, request_every_ms: dice.pick(&[0, 1_000, 4_000]) }
    }
}

/// Adds the restarts, unwritten databases and operator commands that lead to merges.
pub(super) fn schedule(plan: &Plan, due: &mut Vec<Due>) {
    let Some(databases) = plan.databases.as_ref().filter(|_| plan.merges.auto_archive != 0) else {
        return;
    };
    let mut dice = Dice::new(plan.seed ^ 1, Stream::Merges);
    for loner in &databases.loners {
        let (host, at) = (loner.host, loner.until.saturating_sub(dice.between(1, 500) * MS));
        let action = if loner.database == 0 {
            Action::Crash {
                hosts: 1 << host,
                power: dice.one_in(2),
                down: dice.between(1, 1_000) * MS,
            }
        } else {
            // The first write to this database races with the merge.
            let create = DatabaseOrder::Create(loner.rules.clone());
            Action::Order { host, order: Order::Database(0, Box::new(create)) }
        };
        due.extend((!dice.one_in(4)).then_some(Due { at, action }));
    }
    let every = plan.merges.request_every_ms * MS;
    let mut at = dice.below(plan.safety);
    while every > 0 && at < plan.safety {
        let host = dice.index(plan.starting().count());
        due.push(Due { at, action: Action::Order { host, order: Order::Merge } });
        at += 1 + dice.tailed(every);
    }
}
