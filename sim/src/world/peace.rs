//! The fault-free phase at the end of a run, in which the cluster must converge by a deadline.

use std::collections::BTreeMap;

use quorate_core::{ClusterId, LogId};

use super::failover::HeldUp;
use super::{What, World};
use crate::checks::Ledger;
use crate::liveness::{Assessment, Tally, assess};
use crate::network::MS;
use crate::outcome::{Verdict, Violation};
use crate::trace::tell;
use crate::view::Told;

/// The interval between convergence checks.
const WATCH_EVERY: u64 = 250 * MS;
/// How long a healthy state must stay unchanged to count as converged.
const SETTLED: u64 = 3_000 * MS;

/// The state of the fault-free phase.
#[derive(Debug)]
pub struct Peace {
    /// When the phase began.
    pub since: u64,
    /// The time by which the run must converge.
    pub deadline: u64,
    /// Whether the run has converged and can end.
    pub over: bool,
    /// The time from the start of the phase to convergence, in milliseconds.
    pub converged_ms: Option<u64>,
    /// Since when no problem has been observed, and the state hash during that time.
    settled: Option<(u64, u64)>,
    /// The known reasons for a degraded final state.
    pub tally: Tally,
}

impl World {
    /// Begins the fault-free phase: heals partitions, resumes paused processes and restarts crashed
    /// ones.
    pub(super) fn make_peace(&mut self) -> Verdict {
        tell!(self, Told::Peace, "all faults end");
        self.network.peace = true;
        self.network.cuts.heal_all();
        self.network.slow = Default::default();
        let deadline = self.now + self.patience();
        self.peace = Some(Peace {
            since: self.now,
            deadline,
            over: false,
            converged_ms: None,
            settled: None,
            tally: Tally::default(),
        });
        self.ambushes.clear();
        for host in 0..self.hosts.len() {
            self.hosts[host].armed = None;
            self.hosts[host].disk_slow = 0;
            self.hosts[host].engines_slow = 0;
            self.hosts[host].full = false;
            let now = self.now;
            self.hosts[host].disturb_clock(|clock| clock.set_rate(now, 0));
            if self.hosts[host].is_up() {
                let by = self.run_of(host);
                self.resume(by)?;
                self.reset_timer(host);
                continue;
            }
            let starts = self.hosts[host].plan.start_at.is_some() || self.hosts[host].dir.is_some();
            if starts {
                let at = self.now + self.fault_dice.below(500) * MS;
                let run = self.hosts[host].run;
                self.queue.push(at, What::Start { host, run });
            }
        }
        self.hasten_sessions();
        self.clients_in_peace();
        self.queue.push(self.now + WATCH_EVERY, What::Watch);
        self.queue.push(self.now + 1_500 * MS, What::Rescue);
        Ok(())
    }

    /// The time allowed for convergence, in nanoseconds. It sums generous multiples of the timeouts
    /// of everything that may have to happen in sequence: detecting broken streams and stale
    /// directories, an election, removals, joins and a merge.
    fn patience(&self) -> u64 {
        let timings = &self.plan.timings;
        let ms = |d: std::time::Duration| u64::try_from(d.as_millis()).unwrap_or(u64::MAX);
        let after = match self.plan.defaults.auto_remove {
            quorate_core::configuration::AutoRemove::AfterMs(ms) => ms,
            _ => 0,
        };
        let all = self.network.plan.give_up_ms
            + 3 * ms(timings.max_no_heartbeat)
            + 2 * after
            + ms(timings.leave)
            + 20 * ms(timings.election_max)
            + 10 * ms(timings.retry)
            + 40_000;
        all * MS + self.catching_up()
    }

    /// The time that the most lagging log needs to catch up, committed or not, given the run's
    /// batch limits and latencies.
    fn catching_up(&self) -> u64 {
        let (limits, network) = (&self.plan.limits, &self.network.plan);
        let mut ends: BTreeMap<(ClusterId, LogId), (u64, u64)> = BTreeMap::new();
        for dir in self.hosts.iter().filter_map(|host| host.dir) {
            let directory = self.disks.get(dir);
            let Some(cluster) = directory.durable_log.cluster else { continue };
            let own = std::iter::once((&LogId::CONFIGURATION, &directory.durable_log));
            for (log, held) in own.chain(&directory.durable_shards) {
                let end = held.last_index().0;
                let commit = self.checks.shard(cluster, *log).map(Ledger::commit);
                let (first, last) = ends.entry((cluster, *log)).or_insert((end, end));
                *first = end.min(*first);
                *last = end.max(*last).max(commit.unwrap_or_default().0);
            }
        }
        let behind = ends.values().map(|(first, last)| last - first).max();
        let at_once = limits.append_count_max * limits.in_flight_max;
        let rounds = behind.unwrap_or(0) / u64::try_from(at_once).unwrap_or(1).max(1);
        let us = 2 * network.way_max_us()
            + self.plan.disks.sync_max_us
            + 2 * self.plan.clocks.lateness_us;
        2 * rounds * us * (MS / 1_000)
    }

    /// Checks whether the run has converged, and schedules the next check.
    pub(super) fn watch(&mut self) -> Verdict {
        let mut assessment = assess(self);
        let (hash, now) = (assessment.hash, self.now);
        let mut answered = self.all_answered().is_ok();
        if assessment.unnamed.is_empty() {
            answered &= self.probe(&assessment.probes)?.is_empty();
            answered &= assessment.after_writes.is_empty();
            answered &= self.unfinished(&assessment.probes).is_empty();
            for held_up in self.clients_held_up(&assessment.probes) {
                match held_up {
                    HeldUp::Named(reason) => assessment.tally.add(reason),
                    HeldUp::Wrong(_) => answered = false,
                }
            }
        }
        let Some(peace) = self.peace.as_mut() else { return Ok(()) };
        if assessment.unnamed.is_empty() {
            let (since, _) = *peace.settled.get_or_insert((now, hash));
            if peace.settled.is_some_and(|(_, before)| before != hash) {
                peace.settled = Some((now, hash));
            } else if now - since >= SETTLED && answered {
                peace.over = true;
                peace.converged_ms = Some((since - peace.since) / MS);
                peace.tally = assessment.tally;
            }
        } else {
            peace.settled = None;
        }
        self.queue.push(self.now + WATCH_EVERY, What::Watch);
        Ok(())
    }

    /// Checks at the end of the run that it converged, and otherwise describes the remaining
    /// problems.
    pub(super) fn judge(&mut self) -> Verdict {
        let over = self.peace.as_ref().is_some_and(|peace| peace.over);
        if over {
            return Ok(());
        }
        self.all_answered()?;
        let Assessment { unnamed, probes, after_writes, .. } = assess(self);
        let detail = match unnamed.as_slice() {
            [] => {
                let open = self.probe(&probes)?;
                let unfinished = self.unfinished(&probes).join("; ");
                let wrong = |held_up| match held_up {
                    HeldUp::Wrong(why) => Some(why),
                    HeldUp::Named(_) => None,
                };
                let clients = self.clients_held_up(&probes).into_iter().filter_map(wrong);
                let clients = clients.collect::<Vec<_>>().join("; ");
                let (open, after) = (open.join("; "), after_writes.join("; "));
                format!(
                    "the cluster did not stabilize; failed probe writes: {open}; {after}; \
                     unfinished session operations: {unfinished}; {clients}"
                )
            }
            problems => problems.join("; "),
        };
        Err(Violation::new("does-not-converge", detail))
    }
}
