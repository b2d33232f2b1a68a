//! The service that clients get while the permanent faults of a liveness plan last.

use std::collections::{BTreeMap, BTreeSet};

use quorate_node::configuration::{Server, ServerStatus};
use quorate_node::sql::{Reply, SqlErrorKind};
use quorate_node::{Cause, Condition};
use quorate_node::{ConfigVersion, LogId};

use super::RunningServer;
use crate::outcome::{CheckResult, ensure};
use crate::plan::clock::MS;
use crate::plan::{Action, LivenessPlan};

/// The percentage of the judged requests that must succeed.
const SUCCESS_PERCENT: usize = 99;

/// The requests and the changes of owner in the judged period. Times are in nanoseconds.
#[derive(Debug)]
pub(crate) struct Service {
    plan: LivenessPlan,
    /// When the permanent faults end.
    until: u64,
    succeeded: usize,
    failures: Vec<String>,
    /// The host that last led each shard, and the number of counted changes.
    owners: BTreeMap<LogId, (usize, u32)>,
    /// The latest configuration version, and the healed hosts that it lists as impaired.
    impaired: (ConfigVersion, BTreeSet<usize>),
    /// The healed hosts whose probation may end while changes are counted, with the shards that
    /// each has since got back. That move is due, and does not count.
    returned: BTreeMap<usize, BTreeSet<LogId>>,
    naming: Naming,
}

/// Whether the servers with permanent faults are named. All fields are bit masks of hosts.
#[derive(Debug, Default)]
struct Naming {
    /// Those with a fault that shows even when they have no work.
    slow: u32,
    /// Those that the others may not hear at all.
    silenced: u32,
    /// Those that the latest configuration lists as not impaired.
    healthy: u32,
    /// Those that an earlier one has listed so in the judged period.
    once_healthy: u32,
}

impl Service {
    pub(crate) fn new(plan: LivenessPlan, until: u64) -> Self {
        let (failures, owners, impaired, returned, naming) = Default::default();
        Self { plan, until, succeeded: 0, failures, owners, impaired, returned, naming }
    }

    /// Records a fault that begins `now`.
    pub(crate) fn record_fault(&mut self, action: &Action, now: u64) {
        let naming = &mut self.naming;
        match *action {
            Action::SlowDisk { host, .. }
            | Action::SlowLinks { host, .. }
            | Action::NarrowLinks { host, .. }
            | Action::DropLargePackets { host, .. } => {
                naming.slow |= (1 << host) & self.plan.minority
            }
            Action::Pause { host, .. } => naming.silenced |= 1 << host,
            Action::Crash { hosts, .. } => naming.silenced |= hosts,
            Action::Partition { from, to, lasts, .. } if now + lasts >= self.until => {
                naming.silenced |= from | to;
            }
            _ => {}
        }
    }

    /// Records the reply to a request that was made `at` a time, through the node on a host or
    /// through a failover client. Returns whether it is judged.
    pub(crate) fn record_reply(
        &mut self,
        host: Option<usize>,
        (at, now): (u64, u64),
        reply: &Reply,
    ) -> bool {
        if at < self.plan.judged_from
            || at >= self.until
            || host.is_some_and(|host| !self.plan.heals(host))
        {
            return false;
        }
        // Several clients may try to create the same table.
        let error = reply.error().filter(|it| it.sql_kind() != Some(SqlErrorKind::Statement));
        if error.is_none() && now - at <= self.plan.latency_max {
            self.succeeded += 1;
        } else {
            let (at, took) = (at / MS, (now - at) / MS);
            self.failures.push(format!("at {at} ms through {host:?}: {error:?} after {took} ms"));
        }
        true
    }

    /// Records how a configuration lists the server on each host.
    pub(crate) fn record_servers(
        &mut self,
        version: ConfigVersion,
        servers: &[(usize, &Server)],
        now: u64,
    ) {
        if version <= self.impaired.0 || self.plan.minority == 0 || now >= self.until {
            return;
        }
        for (host, _) in servers.iter().filter(|(_, server)| server.status == ServerStatus::Away) {
            // Its return and its verdict are separate entries.
            self.naming.silenced |= 1 << host;
        }
        let (impaired, others): (Vec<_>, Vec<_>) =
            servers.iter().copied().partition(|(_, server)| server.impairment.is_some());
        let before = std::mem::replace(
            &mut self.naming.healthy,
            others.iter().map(|(host, _)| 1 << host).sum(),
        );
        if now > self.plan.judged_from {
            self.naming.once_healthy |= before;
        }
        let healed =
            impaired.iter().map(|(host, _)| *host).filter(|host| self.plan.heals(*host)).collect();
        let (_, before) = std::mem::replace(&mut self.impaired, (version, healed));
        if now >= self.plan.settled_at {
            for host in before.difference(&self.impaired.1) {
                self.returned.entry(*host).or_default();
            }
        }
    }

    /// Records the statuses of the running servers when the faults end. One whose links never complete a
    /// handshake is heard, but has no measure, so every healed server must report it as unreachable.
    pub(crate) fn record_statuses(&mut self, servers: &[RunningServer<'_>]) {
        for server in servers {
            let names = |condition: &Condition| {
                matches!(condition.cause, Cause::ServerUnreachable { .. })
                    && condition.subject.server() == Some(&server.status.name)
            };
            let mut healed = servers.iter().filter(|other| self.plan.heals(other.host));
            if healed.all(|other| other.status.conditions.iter().any(names)) {
                self.naming.silenced |= 1 << server.host;
            }
        }
    }

    /// Records that `host` has lost a shard through its silence. It is then on probation without a verdict,
    /// until it has been on time for the failback delay.
    pub(crate) fn record_outage(&mut self, host: usize, now: u64) {
        if self.plan.minority != 0 && self.plan.heals(host) && now < self.plan.settled_at {
            self.returned.entry(host).or_default();
        }
    }

    /// Records that `host` has been elected to lead a shard.
    pub(crate) fn record_election(&mut self, log: LogId, host: usize, now: u64) {
        let (owner, changes) = self.owners.entry(log).or_insert((host, 0));
        let has_changed = std::mem::replace(owner, host) != host
            && !self.returned.get_mut(&host).is_some_and(|shards| shards.insert(log));
        *changes += u32::from(has_changed && (self.plan.settled_at..self.until).contains(&now));
    }

    /// Reports `service-degraded` if too many requests have failed or were late, `fault-not-named` if
    /// a slow server was listed as healthy, and `owner-unsettled` if a shard has moved too often.
    pub(crate) fn check(&self) -> CheckResult {
        let total = self.succeeded + self.failures.len();
        ensure(
            total > 0 && self.succeeded * 100 >= total * SUCCESS_PERCENT,
            "service-degraded",
            || {
                let examples = &self.failures[..self.failures.len().min(3)];
                format!("{} of {total} requests succeeded in time; {examples:?}", self.succeeded)
            },
        )?;
        let Naming { slow, silenced, healthy, once_healthy } = self.naming;
        let unnamed = slow & !silenced & (healthy | once_healthy);
        ensure(unnamed == 0, "fault-not-named", || {
            format!("host {} was listed as healthy", unnamed.trailing_zeros())
        })?;
        self.owners.iter().try_for_each(|(log, (_, changes))| {
            ensure(*changes <= self.plan.owner_changes_max, "owner-unsettled", || {
                format!("{log:?} changed its owner {changes} times")
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::Profile;

    #[test]
    fn shard_may_return_once_to_each_server_that_had_an_outage() {
        let plans = (0..).filter_map(|seed| Profile::Liveness.plan(seed).liveness);
        let mut plan = plans.take(100).find(|it| it.minority != 0).expect("a plan with a minority");
        plan.minority = 1 << 4;
        let is_settled = |outages: &[usize], owners: &[usize]| {
            let mut service = Service { succeeded: 1, ..Service::new(plan, u64::MAX) };
            outages.iter().for_each(|host| service.record_outage(*host, plan.healed_at));
            owners
                .iter()
                .for_each(|host| service.record_election(LogId(1), *host, plan.settled_at));
            service.check().is_ok()
        };
        assert!(is_settled(&[1, 2, 3], &[0, 1, 2, 3]));
        assert!(!is_settled(&[], &[0, 1, 2, 3]));
        assert!(!is_settled(&[1], &[0, 1, 0, 1, 0]));
        assert!(!is_settled(&[4], &[0, 4, 0, 4]));
    }
}
