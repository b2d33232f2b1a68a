//! The fault-free phase at the end of a run, in which the cluster must converge by a deadline.

use quorate_node::Cause;
use quorate_node::LogId;

use super::{SimEvent, World};
use crate::checks::Ledger;
use crate::counts::Count;
use crate::liveness::{Groups, Observation, RunningServer, healthy, outages};
use crate::outcome::{CheckResult, Violation, ensure};
use crate::plan::clock::MS;
use crate::plan::clock::millis;
use crate::trace::trace_event;
use crate::view::{EventKind, Lane, TraceEvent};

/// The interval between convergence checks.
const CHECK_INTERVAL: u64 = 250 * MS;
/// How long a state must stay unchanged to count as final.
const STABLE_PERIOD: u64 = 3_000 * MS;
/// How long a run beyond its budget may try to become healthy before it settles for an outage.
const RECOVERY_PERIOD: u64 = 10_000 * MS;
/// The interval between the commands of an operator who follows up, and the wait before the first.
const FOLLOW_UP_INTERVAL: u64 = 1_000 * MS;

/// The state of the fault-free phase.
#[derive(Debug, Default)]
pub(crate) struct FaultFreePhase {
    /// When the phase began.
    pub since: u64,
    /// The time by which the run must converge.
    pub deadline: u64,
    /// Once the run can end: the time from the start of the phase to its final state, in
    /// milliseconds.
    pub converged_ms: Option<u64>,
    /// Whether that state is healthy.
    pub is_healthy: bool,
    /// Since when the state has been acceptable, and its hash if it is healthy.
    stable_since: Option<(u64, Option<u64>)>,
    /// The last reason why the run could not end.
    problem: String,
}

impl World {
    /// Begins the fault-free phase: heals partitions, resumes paused processes and restarts crashed
    /// ones.
    pub(super) fn end_faults(&mut self) -> CheckResult {
        trace_event!(self, TraceEvent::FaultsEnded, "all faults end");
        self.counts.add_many(Count::WritesUnderFaults, self.checks.acknowledged_writes());
        if let Some(mut service) = self.service.take() {
            self.observe().groups.values().for_each(|servers| service.record_statuses(servers));
            self.service = Some(service);
        }
        self.network.fault_free = true;
        self.network.partitions.heal_all();
        self.network.slow = Default::default();
        self.inflict_disaster()?;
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
            quorate_node::configuration::AutoRemove::AfterMs(ms) => ms,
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
        // A probation doubles with each relapse, so it can be as long as the faults have lasted.
        let probation = self.plan.faults_until;
        total_ms * MS + probation + self.catch_up_time() + self.transfer_time() + audit_backoff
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

    /// The time that all other hosts need to download the copies of the fullest one in turn. It
    /// matters only if the run has tiny chunks and a small window.
    fn transfer_time(&self) -> u64 {
        let Some(limits) = self.plan.databases.as_ref().map(|it| &it.limits) else { return 0 };
        let directories = self.hosts.iter().filter_map(|host| host.dir);
        let bytes = directories.map(|dir| self.disks.get(dir).volume.copy_bytes()).max();
        let bytes_per_round = u64::from(limits.chunk_bytes) * limits.transfer_window_max as u64;
        let rounds = bytes.unwrap_or_default() / bytes_per_round;
        rounds * (self.hosts.len() as u64 - 1) * self.round_trip_time()
    }

    /// The longest time in nanoseconds that a follower needs for this many entries, if the leader
    /// has at most `available` of them to send at a time.
    pub(super) fn replication_time(&self, entries: u64, available: u64) -> u64 {
        let limits = &self.plan.limits;
        // An entry has a few hundred bytes.
        let entries_per_append = limits.append_count_max.min(limits.append_bytes_max / 300).max(1);
        let entries_per_round = entries_per_append * limits.in_flight_max;
        let rounds = entries / u64::try_from(entries_per_round).unwrap_or(1).clamp(1, available);
        rounds * self.round_trip_time()
    }

    /// The longest time in nanoseconds for a message, a sync and the reply.
    fn round_trip_time(&self) -> u64 {
        let round_us = 2 * self.network.plan.latency_max_us()
            + self.plan.disks.sync_max_us
            + 2 * self.plan.clocks.lateness_us;
        round_us * (MS / 1_000)
    }

    /// Asks every running node for its status.
    fn observe(&self) -> Observation<'_> {
        let mut groups = Groups::new();
        for (host, node) in self.running() {
            let state = &self.hosts[host];
            let Some(directory) = state.dir.map(|dir| self.disks.get(dir)) else { continue };
            let status = node.status(state.clock.local(self.now));
            let server = RunningServer { host, directory, status };
            groups.entry(state.plan.credentials).or_default().push(server);
        }
        let configs = self.checks.ledgers().iter().filter_map(|ledger| ledger.config());
        let lost = configs.flat_map(|config| self.servers_left_lost(config)).collect();
        Observation {
            groups,
            ledgers: &self.checks,
            has_engines: self.plan.databases.is_some(),
            lost,
        }
    }

    /// Whether the cause of a condition is a fault that outlasts the others: a wrong clock, a host
    /// with other keys for the backup, or an upgrade that the operator leaves unfinished.
    fn is_injected(&self, cause: &Cause) -> bool {
        match cause {
            Cause::BackupRecipientsDiffer { is_uploading } => {
                *is_uploading && self.plan.backup.is_some_and(|plan| plan.keys.is_some())
            }
            // `misleading_reports` compares it with the store.
            Cause::BackupOfOtherCluster { .. } => true,
            Cause::UpgradePending { .. } => self.plan.upgrade.is_some() && !self.is_any_finalized(),
            Cause::ClockWrong { is_outvoted: false, .. } if self.has_wall_clock_jumped() => true,
            Cause::ClockWrong { .. } => {
                // A wrong monotonic clock looks like a jump of the wall clock.
                self.disturbs_monotonic_clock(|_| true)
                    || (0..self.hosts.len()).any(|host| self.wall_clock(host) != self.true_time())
            }
            _ => false,
        }
    }

    /// Checks whether the run has converged, and schedules the next check.
    pub(super) fn check_convergence(&mut self) -> CheckResult {
        self.schedule_in(CHECK_INTERVAL, SimEvent::CheckConvergence);
        let elapsed = self.fault_free.as_ref().map_or(0, |phase| self.now - phase.since);
        if elapsed >= RECOVERY_PERIOD {
            self.accept_disputes();
        }
        let observation = self.observe();
        let is_down = |host: &&super::Host| {
            !host.is_up() && !host.is_gone && (host.plan.start_at.is_some() || host.dir.is_some())
        };
        let down =
            self.hosts.iter().find(is_down).map(|it| format!("host {} is down", it.plan.index));
        let health = healthy::check(&observation, &|cause| self.is_injected(cause));
        let recovery = if health.is_err() { self.unfinished_recovery() } else { None };
        // The acceptable state, or the problem, and the work that is still in progress.
        let (state, mut pending) = match (down.or(recovery), health) {
            (Some(problem), _) => (Err(problem), Vec::new()),
            (None, _) if self.budget_exceeded_by.is_some() && elapsed >= RECOVERY_PERIOD => {
                let probes = outages::probes(&observation);
                let named = outages::check(&observation, &|probe| self.probes.has_succeeded(probe));
                if let Err((_, Some(probe))) = &named {
                    self.probes.repeat(probe);
                }
                let (required, others): (Vec<_>, Vec<_>) =
                    probes.into_iter().partition(|probe| self.must_succeed(*probe));
                self.run_probes(&others)?;
                (named.map(|()| None).map_err(|(problem, _)| problem), self.run_probes(&required)?)
            }
            (None, Ok(health)) => {
                let pending = [
                    self.run_probes(&health.probes)?,
                    self.lagging_backups(),
                    self.lagging_consumers(&health.probes),
                    self.unfinished_operations(&health.probes),
                    self.stalled_clients(),
                    self.untrue_layouts(),
                    health.entries_in_flight,
                ];
                (Ok(Some(health.hash)), pending.concat())
            }
            (None, Err(problem)) => {
                // Only a statement finds out that the file of an idle copy is corrupt.
                let mut probes = outages::probes(&observation);
                probes.retain(|(host, _, log)| {
                    self.hosts[*host]
                        .dir
                        .is_some_and(|dir| self.disks.get(dir).has_intact_copy(*log) == Some(false))
                });
                probes.iter().for_each(|probe| self.probes.repeat(probe));
                self.run_probes(&probes)?;
                (Err(problem), Vec::new())
            }
        };
        pending.extend(state.iter().flat_map(|hash| self.misleading_reports(hash.is_some())));
        pending.extend(self.check_all_answered().err().map(|violation| violation.detail));
        if elapsed.is_multiple_of(FOLLOW_UP_INTERVAL) {
            self.complete_upgrade()?;
        }
        if self.budget_exceeded_by.is_none() && elapsed.is_multiple_of(FOLLOW_UP_INTERVAL) {
            self.follow_up()?;
        }
        if let Some(problem) = state.as_ref().err().or(pending.first()) {
            trace_event!(
                self,
                TraceEvent::InLane(Lane::World, EventKind::Faults),
                "not converged: {problem}"
            );
        }
        if let Some(phase) = &mut self.fault_free {
            phase.record(self.now, state, &pending);
        }
        Ok(())
    }

    /// Reports `does-not-converge` if a run within its budget has not become healthy by the deadline,
    /// or `outage-not-named` if another has not settled.
    pub(super) fn check_converged(&self) -> CheckResult {
        let Some(phase) = self.fault_free.as_ref().filter(|it| it.converged_ms.is_none()) else {
            return Ok(());
        };
        self.check_all_answered()?;
        ensure(self.budget_exceeded_by.is_none(), "outage-not-named", || phase.problem.clone())?;
        Err(Violation::new("does-not-converge", &phase.problem))
    }
}

impl FaultFreePhase {
    /// Ends the phase once an acceptable state has lasted, and no work is `pending`.
    fn record(&mut self, now: u64, state: Result<Option<u64>, String>, pending: &[String]) {
        match (state, self.stable_since) {
            (Err(problem), _) => (self.stable_since, self.problem) = (None, problem),
            (Ok(hash), Some((since, stable))) if hash == stable => {
                if !pending.is_empty() {
                    self.problem = pending.join("; ");
                } else if now - since >= STABLE_PERIOD {
                    self.converged_ms = Some((since - self.since) / MS);
                    self.is_healthy = hash.is_some();
                }
            }
            (Ok(hash), stable) => {
                if stable.is_some() {
                    self.problem = "the leaders or the configuration keep changing".to_owned();
                }
                self.stable_since = Some((now, hash));
            }
        }
    }
}
