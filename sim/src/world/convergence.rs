//! The fault-free phase at the end of a run, in which the cluster must converge by a deadline.

use quorate_core::LogId;

use super::failover::ClientStall;
use super::{SimEvent, World};
use crate::checks::Ledger;
use crate::clock::millis;
use crate::liveness::{Assessment, DegradedReasons, assess};
use crate::network::MS;
use crate::outcome::{CheckResult, Violation};
use crate::trace::trace_event;
use crate::view::TraceEvent;

/// The interval between convergence checks.
const CHECK_INTERVAL: u64 = 250 * MS;
/// How long a healthy state must stay unchanged to count as converged.
const STABLE_PERIOD: u64 = 3_000 * MS;

/// The state of the fault-free phase.
#[derive(Debug, Default)]
pub(crate) struct FaultFreePhase {
    /// When the phase began.
    pub since: u64,
    /// The time by which the run must converge.
    pub deadline: u64,
    /// Whether the run has converged and can end.
    pub converged: bool,
    /// The time from the start of the phase to convergence, in milliseconds.
    pub converged_ms: Option<u64>,
    /// Since when no problem has been observed, and the state hash during that time.
    stable_since: Option<(u64, u64)>,
    /// The known reasons for a degraded final state.
    pub degraded: DegradedReasons,
}

impl World {
    /// Begins the fault-free phase: heals partitions, resumes paused processes and restarts crashed
    /// ones.
    pub(super) fn end_faults(&mut self) -> CheckResult {
        trace_event!(self, TraceEvent::FaultsEnded, "all faults end");
        self.network.fault_free = true;
        self.network.partitions.heal_all();
        self.network.slow = Default::default();
        let deadline = self.now + self.convergence_timeout();
        self.fault_free = Some(FaultFreePhase { since: self.now, deadline, ..Default::default() });
        self.triggers.clear();
        for host in 0..self.hosts.len() {
            self.hosts[host].pending_crash = None;
            self.hosts[host].disk_delay = 0;
            self.hosts[host].engine_delay = 0;
            self.hosts[host].disk_full = false;
            let now = self.now;
            self.hosts[host].disturb_clock(|clock| clock.set_rate(now, 0));
            if self.hosts[host].is_up() {
                let by = self.process_of(host);
                self.resume(by)?;
                self.reset_timer(host);
                continue;
            }
            let starts = self.hosts[host].plan.start_at.is_some() || self.hosts[host].dir.is_some();
            if starts {
                let down = self.rng.fault.below(500) * MS;
                self.schedule_start(host, down);
            }
        }
        self.retry_all_operations();
        self.end_client_faults();
        self.schedule_in(CHECK_INTERVAL, SimEvent::CheckConvergence);
        self.schedule_in(1_500 * MS, SimEvent::UnsafeRecovery);
        Ok(())
    }

    /// The time allowed for convergence, in nanoseconds. It sums generous multiples of the timeouts
    /// of everything that may have to happen in sequence: detecting broken streams and stale
    /// directories, an election, removals, joins and a merge.
    fn convergence_timeout(&self) -> u64 {
        let timings = &self.plan.timings;
        let remove_ms = match self.plan.defaults.auto_remove {
            quorate_core::configuration::AutoRemove::AfterMs(ms) => ms,
            _ => 0,
        };
        let total_ms = self.network.plan.give_up_ms
            + 3 * millis(timings.max_no_heartbeat)
            + 2 * remove_ms
            + millis(timings.leave)
            + 20 * millis(timings.election_max)
            + 10 * millis(timings.retry)
            // An idle copy notices only this often that a scrub is due.
            + 256 * millis(timings.heartbeat)
            + 40_000;
        // The delay after a failed audit doubles, so it can be as long as the faults have lasted.
        let is_lossy = self.plan.backup.is_some_and(|plan| plan.is_lossy());
        let audit_backoff = if is_lossy { self.plan.faults_until } else { 0 };
        total_ms * MS + self.catch_up_time() + audit_backoff
    }

    /// The time that a new replica needs for the longest log, committed or not, given the run's
    /// batch limits and latencies.
    fn catch_up_time(&self) -> u64 {
        let mut longest = 0;
        for dir in self.hosts.iter().filter_map(|host| host.dir) {
            let directory = self.disks.get(dir);
            let Some(cluster) = directory.durable_log.cluster else { continue };
            let config_log = std::iter::once((&LogId::CONFIGURATION, &directory.durable_log));
            for (log, shadow) in config_log.chain(&directory.durable_shards) {
                let commit = self.checks.shard(cluster, *log).map(Ledger::commit);
                longest = longest.max(shadow.last_index().0).max(commit.unwrap_or_default().0);
            }
        }
        2 * self.replication_time(longest, u64::MAX)
    }

    /// The longest time in nanoseconds that a follower needs for this many entries, if the leader
    /// has at most `available` of them to send at a time.
    pub(super) fn replication_time(&self, entries: u64, available: u64) -> u64 {
        let (limits, network) = (&self.plan.limits, &self.network.plan);
        // An entry has a few hundred bytes.
        let entries_per_append = limits.append_count_max.min(limits.append_bytes_max / 300).max(1);
        let entries_per_round = entries_per_append * limits.in_flight_max;
        let rounds = entries / u64::try_from(entries_per_round).unwrap_or(1).clamp(1, available);
        let round_us = 2 * network.latency_max_us()
            + self.plan.disks.sync_max_us
            + 2 * self.plan.clocks.lateness_us;
        rounds * round_us * (MS / 1_000)
    }

    /// Checks whether the run has converged, and schedules the next check.
    pub(super) fn check_convergence(&mut self) -> CheckResult {
        let mut assessment = assess(self);
        let (hash, now) = (assessment.hash, self.now);
        let mut settled = self.check_all_answered().is_ok();
        if assessment.problems.is_empty() {
            settled &= self.run_probes(&assessment.probes)?.is_empty();
            settled &= assessment.problems_after_probes.is_empty();
            settled &= self.lagging_backups().is_empty();
            settled &= self.lagging_consumers(&assessment.probes).is_empty();
            settled &= self.unfinished_operations(&assessment.probes).is_empty();
            for stall in self.stalled_clients(&assessment.probes) {
                match stall {
                    ClientStall::Expected(reason) => assessment.excuse(reason),
                    ClientStall::Unexpected(_) => settled = false,
                }
            }
        }
        let Some(phase) = self.fault_free.as_mut() else { return Ok(()) };
        if assessment.problems.is_empty() {
            let (since, _) = *phase.stable_since.get_or_insert((now, hash));
            if phase.stable_since.is_some_and(|(_, last_hash)| last_hash != hash) {
                phase.stable_since = Some((now, hash));
            } else if now - since >= STABLE_PERIOD && settled {
                phase.converged = true;
                phase.converged_ms = Some((since - phase.since) / MS);
                phase.degraded = assessment.degraded;
            }
        } else {
            phase.stable_since = None;
        }
        self.schedule_in(CHECK_INTERVAL, SimEvent::CheckConvergence);
        Ok(())
    }

    /// Checks at the end of the run that it converged, and otherwise describes the remaining
    /// problems.
    pub(super) fn check_converged(&mut self) -> CheckResult {
        let converged = self.fault_free.as_ref().is_some_and(|phase| phase.converged);
        if converged {
            return Ok(());
        }
        self.check_all_answered()?;
        let Assessment { problems: unexplained, probes, problems_after_probes, .. } = assess(self);
        let detail = match unexplained.as_slice() {
            [] => {
                let failed = self.run_probes(&probes)?;
                let backups = self.lagging_backups().join("; ");
                let consumers = self.lagging_consumers(&probes).join("; ");
                let unfinished = self.unfinished_operations(&probes).join("; ");
                let unexpected_stall = |stall| match stall {
                    ClientStall::Unexpected(reason) => Some(reason),
                    ClientStall::Expected(_) => None,
                };
                let clients =
                    self.stalled_clients(&probes).into_iter().filter_map(unexpected_stall);
                let clients = clients.collect::<Vec<_>>().join("; ");
                let (failed, remaining) = (failed.join("; "), problems_after_probes.join("; "));
                format!(
                    "the cluster did not stabilize; failed probe writes: {failed}; {remaining}; \
                     unfinished session operations: {unfinished}; {clients}; {backups}; {consumers}"
                )
            }
            problems => problems.join("; "),
        };
        Err(Violation::new("does-not-converge", detail))
    }
}
