//! The plan for runs in which clusters with conflicting databases merge.

use super::schedule::ActionGenerator;
use super::{Action, DatabasePlan, DatabaseRequest, OperatorRequest, Plan};
use crate::clock::MS;
use crate::random::{RngStream, SimRng};

/// The join options of the hosts, and what operators do about a split. Host sets are bit masks.
#[derive(Clone, Copy, Default, Debug)]
pub struct MergePlan {
    /// The hosts that may archive a database automatically.
    pub auto_archive: u32,
    /// The mean interval between `quorate merge` commands in milliseconds, or 0 for none.
    pub request_every_ms: u64,
}

impl MergePlan {
    /// Enables merging in half of the runs, and gives more of their isolated hosts a conflict.
    pub(super) fn draw(seed: u64, databases: Option<&mut DatabasePlan>) -> Self {
        let mut rng = SimRng::new(seed, RngStream::Merges);
        let Some(databases) = databases else { return Self::default() };
        if !rng.one_in(2) {
            return Self::default();
        }
        for isolated in rng.subset(&mut databases.isolated_hosts) {
            let clients = databases.clients.iter_mut();
            clients
                .filter(|c| c.database == isolated.database)
                .for_each(|client| client.database = 0);
            isolated.database = 0;
        }
        let mut hosts = || u32::try_from(rng.bits() >> 32).unwrap_or(0);
        let auto_archive = hosts() | hosts() | hosts();
        Self { auto_archive, request_every_ms: rng.pick(&[0, 1_000, 4_000]) }
    }
}

impl ActionGenerator<'_> {
    /// Schedules the restarts, unwritten databases and operator commands that lead to merges.
    pub(super) fn merges(&mut self) {
        let Plan { databases, merges, faults_until, .. } = self.plan;
        if merges.auto_archive == 0 {
            return;
        }
        let Some(databases) = databases else { return };
        for isolated in &databases.isolated_hosts {
            let at = isolated.until.saturating_sub(self.rng.between(1, 500) * MS);
            let action = if isolated.database == 0 {
                let (power, down) = (self.rng.one_in(2), self.rng.between(1, 1_000) * MS);
                Action::Crash { hosts: 1 << isolated.host, power, down }
            } else {
                // The first write to this database races with the merge.
                DatabaseRequest::Create(isolated.rules.clone()).sent_to(isolated.host, 0)
            };
            if !self.rng.one_in(4) {
                self.push(at, action);
            }
        }
        let first = self.rng.below(*faults_until);
        self.repeat_from(first, merges.request_every_ms, |this, at| {
            let host = this.host();
            this.push(at, Action::Request { host, order: OperatorRequest::Merge });
        });
    }
}
