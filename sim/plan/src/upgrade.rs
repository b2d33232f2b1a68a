//! A cluster that begins with the previous release, and is upgraded amid the other faults.

use super::schedule::ActionGenerator;
use super::{Action, OperatorRequest};
use crate::clock::MS;

/// The parameters of an upgrade.
#[derive(Clone, Copy, Debug, Default)]
pub struct UpgradePlan {
    /// Text to delete from the previous release's schema. Deleting a field that nodes write makes
    /// it a new field without a gate, which tests the check itself.
    pub unreleased: Option<&'static str>,
}

impl ActionGenerator<'_> {
    /// Restarts the hosts in turn, mostly with the new release. The operator tries to finalize, and to
    /// use the new features, whether or not that is possible yet.
    pub(super) fn upgrades(&mut self) {
        if self.plan.upgrade.is_none() {
            return;
        }
        let turns = 3 * self.hosts;
        let interval = self.plan.faults_until / (turns as u64 + 1);
        for turn in 0..turns {
            let host = turn % self.hosts;
            let at = interval * turn as u64 + interval / 2 + self.rng.below(interval);
            let is_new = !self.rng.one_in(5);
            self.push(at, Action::Install { host, is_new });
            let restart = match self.rng.one_in(4) {
                true => Action::Request { host, order: OperatorRequest::Stop },
                false => Action::Crash { hosts: 1 << host, power: false, down: 50 * MS },
            };
            self.push(at + 1, restart);
        }
        self.repeat(interval / MS / 2, |this, at| {
            let host = this.rng.index(this.hosts);
            let order = if this.rng.one_in(3) {
                OperatorRequest::Finalize
            } else {
                OperatorRequest::UseNewFeature
            };
            this.push(at, Action::Request { host, order });
        });
    }
}
