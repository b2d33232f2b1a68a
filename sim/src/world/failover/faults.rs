//! Faults that affect only failover clients: two-way and one-way partitions, connection resets and
//! clock errors. Transactions are too short for random faults to hit them often, so some faults are
//! aimed at them.

use quorate_node::sql::ShardId;

use super::FailoverEvent;
use crate::outcome::CheckResult;
use crate::plan::FailoverPlan;
use crate::plan::clock::MS;
use crate::plan::words::{Words, duration};
use crate::trace::trace_event;
use crate::view::TraceEvent;
use crate::world::World;

/// A partition between a client and some hosts, in one or both directions.
#[derive(Debug)]
pub(super) struct ClientPartition {
    /// The id used to heal it.
    pub(super) number: u64,
    app: usize,
    /// A bit mask of the affected hosts.
    hosts: u32,
    to_host: bool,
    to_client: bool,
}

impl ClientPartition {
    pub(super) fn blocks(&self, app: usize, host: usize, to_host: bool) -> bool {
        let is_blocked = if to_host { self.to_host } else { self.to_client };
        is_blocked && self.app == app && self.hosts & (1 << host) != 0
    }
}

impl World {
    pub(super) fn inject_client_fault(&mut self) {
        if self.fault_free.is_some() {
            return;
        }
        let now = self.now;
        let Some(failover) = &mut self.failover else { return };
        let every = failover.plan.fault_every_ms * MS;
        let next = now + 1 + failover.rng.long_tailed(every);
        let kind = FailoverPlan::FAULTS[failover.rng.weighted(&failover.plan.fault_weights)];
        let app = failover.rng.index(failover.apps.len());
        let hosts = u32::try_from(failover.rng.bits() & u64::from(u32::MAX)).unwrap_or(0);
        let all = failover.rng.one_in(3);
        let lasts = failover.rng.long_tailed(3_000 * MS);
        let drift = i32::try_from(failover.rng.below(100_001)).unwrap_or(0) - 50_000;
        let ahead = failover.rng.long_tailed(2_000 * MS);
        let jumps = failover.rng.one_in(2);
        let number = failover.next();
        let hosts = if all { u32::MAX } else { hosts };
        let (to_host, to_client) = match kind {
            "client-cut" => (true, true),
            "client-mute" => (true, false),
            "client-deaf" => (false, true),
            _ => (false, false),
        };
        if to_host || to_client {
            failover.partitions.push(ClientPartition { number, app, hosts, to_host, to_client });
            self.queue.push(now + lasts, FailoverEvent::Heal(number).into());
        }
        match kind {
            "client-resets" => {
                let connections: Vec<u64> =
                    failover.apps[app].connections.values().copied().collect();
                connections.into_iter().for_each(|connection| self.reset_connection(connection));
            }
            "client-clock" => {
                let clock = &mut failover.apps[app].clock;
                if jumps {
                    clock.jump(now, ahead);
                } else {
                    clock.set_rate(now, drift);
                }
                failover.apps[app].jumped_at = now;
                self.set_client_timer(app);
            }
            _ => {}
        }
        let event = TraceEvent::ClientFault(app, kind, lasts);
        let words = Words(&self.plan.hosts);
        let cut = |phrase| format!("{phrase} {} for {}", words.hosts(hosts), duration(lasts));
        let describe = || match (to_host, to_client) {
            (true, true) => cut("is cut off from"),
            (true, false) => cut("loses its messages to"),
            (false, true) => cut("loses the messages from"),
            _ if kind == "client-resets" => "loses its connections".to_owned(),
            _ if jumps => format!("sees its clock jump {} ahead", duration(ahead)),
            _ => format!("gets a clock that drifts by {drift} ppm"),
        };
        trace_event!(self, event, "FAULT client {app} {}", describe());
        self.queue.push(next, FailoverEvent::Fault.into());
    }

    /// Sometimes schedules a fault for about the time when a transaction's request is being served.
    pub(super) fn aim_fault_at_transaction(&mut self, app: usize, shard: ShardId) {
        let Some(failover) = &mut self.failover else { return };
        if failover.plan.fault_every_ms > 0 && failover.rng.one_in(5) {
            let delay = failover.rng.below(4 * failover.base_delay[app][0] + 1);
            self.schedule_in(delay, FailoverEvent::InterruptTransaction(app, shard));
        }
    }

    /// Sometimes kills the owner that has just committed a transaction for another client than its own.
    /// Only the log can then tell the next owner about that.
    pub(super) fn aim_fault_at_shared_commit(&mut self, shard: ShardId) -> CheckResult {
        let is_due =
            self.fault_free.is_none() && self.failover.as_mut().is_some_and(|it| it.rng.one_in(8));
        match self.running_owner(shard) {
            Some(host) if is_due => self.kill(host, false, Some(500 * MS)),
            _ => Ok(()),
        }
    }

    fn running_owner(&self, shard: ShardId) -> Option<usize> {
        self.running().find_map(|(host, node)| {
            let is_owner = node.shard(shard.log).is_some_and(|local| local.is_owner());
            (is_owner && node.cluster() == Some(shard.cluster)).then_some(host)
        })
    }

    /// Resets a client's connections or, in runs with targeted crashes, kills the shard's owner or the
    /// client's server.
    pub(super) fn interrupt_transaction(&mut self, app: usize, shard: ShardId) -> CheckResult {
        let owner = self.running_owner(shard);
        let server =
            self.failover.as_ref().and_then(|it| self.host_of(it.apps[app].current_server?));
        if self.fault_free.is_some() {
            return Ok(());
        }
        let Some(failover) = &mut self.failover else { return Ok(()) };
        let victim = failover.rng.pick(&[owner, server]);
        if let Some(host) = victim
            && self.plan.trigger_every_ms > 0
            && failover.rng.one_in(4)
        {
            let down = 1 + failover.rng.long_tailed(500 * MS);
            return self.kill(host, false, Some(down));
        }
        let connections: Vec<u64> = failover.apps[app].connections.values().copied().collect();
        connections.into_iter().for_each(|connection| self.reset_connection(connection));
        let event = TraceEvent::ClientFault(app, "client-resets", 0);
        trace_event!(self, event, "FAULT client {app} loses its connections inside a transaction");
        // A competing request, which may change the accounts before the replay reads them.
        self.begin_app_request(app)
    }

    /// Heals all client partitions and stops clock drift.
    pub(in crate::world) fn end_client_faults(&mut self) {
        let now = self.now;
        let Some(failover) = &mut self.failover else { return };
        failover.partitions.clear();
        let apps = failover.apps.len();
        for app in &mut failover.apps {
            app.clock.set_rate(now, 0);
        }
        (0..apps).for_each(|app| self.set_client_timer(app));
    }
}
