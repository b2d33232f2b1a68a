//! Delivers an input to a node, executes the resulting outputs, and checks the node's new Raft
//! state.

use quorate_node::ClusterInput;
use quorate_node::backup::BackupOp;
use quorate_node::{Index, Input, LogId, Term};

use super::{NEVER, ObservedRaftState, World};
use crate::checks::quorum::QuorumResult;
use crate::checks::{OUTPUTS_MAX, RaftView};
use crate::counts::{Count, Counts};
use crate::disk::ShadowLog;
use crate::outcome::{CheckResult, Violation, ensure};
use crate::trace::trace_host;

/// The number of consecutive timer inputs without time advancing after which a node counts as
/// busy-looping.
const SPINS_MAX: u32 = 100_000;
/// The inbox size above which a paused process drops datagrams, like a full socket buffer.
const DATAGRAMS_WAITING_MAX: usize = 256;

impl World {
    /// Delivers an input to a host's process, or queues it if the process is paused.
    pub(super) fn deliver(&mut self, host: usize, input: Input, pre_vote: bool) -> CheckResult {
        let wall = self.wall_clock(host);
        let host_state = &mut self.hosts[host];
        if host_state.node.is_none() {
            return Ok(());
        }
        if host_state.paused {
            let full = host_state.inbox.len() >= DATAGRAMS_WAITING_MAX;
            if !(full && matches!(input, Input::Cluster(ClusterInput::Datagram { .. }))) {
                host_state.inbox.push_back(input);
            }
            return Ok(());
        }
        self.last_active_host = host;
        if let Input::Cluster(ClusterInput::Packet { link, bytes }) = &input {
            self.note_received(host, *link, bytes);
        }
        let host_state = &mut self.hosts[host];
        let local = host_state.clock.local(self.now);
        let (Some(node), Some(dir)) = (host_state.node.as_mut(), host_state.dir) else {
            return Ok(());
        };
        self.disks.get_mut(dir).begin_event();
        match &input {
            Input::Cluster(ClusterInput::LinkUp { link, .. }) => host_state.links.push(*link),
            Input::Cluster(ClusterInput::LinkDown { link }) => {
                self.clients.forget_link(*link);
                host_state.links.retain(|open| open != link);
            }
            _ => {}
        }
        node.set_wall_clock(wall);
        node.handle(local, input);
        self.check_time_of_day(host)?;
        self.record_proposal_times(host);
        self.drain_outputs(host, pre_vote)
    }

    /// Executes all pending outputs of a node and runs the checks on its new state.
    pub(super) fn drain_outputs(&mut self, host: usize, pre_vote: bool) -> CheckResult {
        let crash_after = self.draw_crash_point();
        let mut outputs = 0;
        while let Some(output) = self.hosts[host].node.as_mut().and_then(|n| n.poll_output()) {
            if crash_after == Some(outputs) {
                trace_host!(
                    self,
                    host,
                    Process,
                    "host {host} crashes after {outputs} outputs of one input"
                );
                self.observe_config_log(host, false)?;
                self.observe_shards(host, false)?;
                self.observe_leaderships(host)?;
                self.run_deferred_checks(host, false)?;
                let down = self.rng.fault.between(1, 3_000) * 1_000_000;
                return self.kill(host, false, Some(down));
            }
            outputs += 1;
            self.execute_output(host, output, pre_vote)?;
            if self.hosts[host].node.is_none() {
                break;
            }
        }
        self.check_bound(host, "outputs for one input", outputs, OUTPUTS_MAX)?;
        // A node that has stopped submits no more writes, so its disk may lag behind its in-memory
        // state.
        let all_outputs_done = self.stopped[host].is_none();
        self.observe_config_log(host, all_outputs_done)?;
        self.observe_shards(host, all_outputs_done)?;
        self.observe_leaderships(host)?;
        self.run_deferred_checks(host, all_outputs_done)?;
        if all_outputs_done {
            self.check_verdicts_stored(host)?;
        }
        self.observe_executions(host);
        self.push_layout(host);
        self.finish_if_stopped(host)?;
        self.crash_if_due(host)?;
        self.trace.record_node_state(self.now, host, self.hosts[host].node.as_ref());
        self.reset_timer(host);
        Ok(())
    }

    fn draw_crash_point(&mut self) -> Option<usize> {
        let dies = self.fault_free.is_none() && self.rng.fault.chance(self.plan.disks.crash_ppm);
        dies.then(|| self.rng.fault.index(6))
    }

    /// Fires a host's timer.
    pub(super) fn fire_timer(&mut self, host: usize) -> CheckResult {
        self.due[host] = NEVER;
        let host_state = &mut self.hosts[host];
        host_state.spins += 1;
        ensure(host_state.spins <= SPINS_MAX, "node-busy-loop", || {
            format!("host {host} keeps setting an expired timer at {} ns", self.now)
        })?;
        self.deliver(host, Input::Cluster(ClusterInput::Timer), false)?;
        self.check_workspaces(host)
    }

    /// Schedules a host's timer for its node's next timeout, plus a small delay.
    pub(super) fn reset_timer(&mut self, host: usize) {
        let host_state = &mut self.hosts[host];
        let due = match (&host_state.node, host_state.paused) {
            (Some(node), false) => node.next_timeout(),
            _ => None,
        };
        let due = due.map_or(NEVER, |local| host_state.world_time(local));
        if due == NEVER {
            self.due[host] = NEVER;
            return;
        }
        if due > self.now {
            host_state.spins = 0;
        }
        let lateness = self.plan.clocks.lateness(due);
        self.due[host] = due.max(self.now).saturating_add(lateness);
    }

    /// Checks changes to a node's term, role and commit index in the configuration log.
    /// `all_outputs_done` says whether all of its outputs were executed.
    fn observe_config_log(&mut self, host: usize, all_outputs_done: bool) -> CheckResult {
        let host_state = &self.hosts[host];
        let (Some(node), Some(dir)) = (host_state.node.as_ref(), host_state.dir) else {
            return Ok(());
        };
        let Some(raft) = node.configuration_log() else { return Ok(()) };
        let seen = host_state.seen;
        let (term, is_leader, commit) = (raft.term(), raft.is_leader(), raft.commit());
        if (term, is_leader, commit) == (seen.term, seen.is_leader, seen.commit) {
            return Ok(());
        }
        let id = node.id();
        if term < seen.term || commit < seen.commit {
            let detail = format!(
                "{id:?} regressed from term {}, commit index {} to term {term}, commit index \
                 {commit}",
                seen.term, seen.commit
            );
            return Err(Violation::new("raft-state-regressed", detail));
        }
        let directory = self.disks.get(dir);
        if is_leader && (!seen.is_leader || term > seen.term) {
            let view = RaftView {
                log: &directory.written_log,
                term_at: &|index| raft.term_at(index),
                membership: Some(raft.membership()),
            };
            let quorum = self.checks.check_election(&self.disks, directory, view, term)?;
            self.counts.add(Count::Elections);
            count_tie_break(&mut self.counts, quorum);
            let joint = directory.written_log.membership().is_some_and(|m| m.is_joint());
            if joint {
                self.counts.add(Count::ElectionsJoint);
            }
            trace_host!(
                self,
                host,
                Elections(LogId::CONFIGURATION),
                "host {host} {id:?} becomes leader in term {term}, joint {joint}, by {quorum:?}"
            );
        }
        let leader_term = if is_leader { Some(term) } else { seen.is_leader.then_some(seen.term) };
        let mut checked = seen.commit;
        // A bootstrapping node commits with its own disk alone.
        let alone =
            directory.written_log.membership().is_some_and(|m| m.voters().into_iter().eq([id]));
        if commit > seen.commit && (all_outputs_done || leader_term.is_some() || alone) {
            self.observe_config_commit(host, commit, leader_term)?;
            checked = commit;
        }
        self.hosts[host].seen = ObservedRaftState { term, is_leader, commit: checked };
        Ok(())
    }

    fn observe_config_commit(
        &mut self,
        host: usize,
        commit: Index,
        leader_term: Option<Term>,
    ) -> CheckResult {
        let host_state = &self.hosts[host];
        let (Some(dir), Some(node)) = (host_state.dir, &host_state.node) else { return Ok(()) };
        let Some(raft) = node.configuration_log() else { return Ok(()) };
        let directory = self.disks.get(dir);
        let view = RaftView {
            log: &directory.written_log,
            term_at: &|index| raft.term_at(index),
            membership: Some(raft.membership()),
        };
        let before = directory.written_log.cluster.and_then(|c| self.checks.config_ledger(c));
        let removed_before = before.map_or(0, |l| l.removals());
        let decision =
            self.checks.check_commit(&self.disks, directory, view, commit, leader_term)?;
        if let Some(quorum) = decision {
            self.counts.add(Count::Commits);
            count_tie_break(&mut self.counts, quorum);
            let after = directory.written_log.cluster.and_then(|c| self.checks.config_ledger(c));
            let removed = after.map_or(0, |l| l.removals()) - removed_before;
            self.counts.add_many(Count::Removals, removed);
            trace_host!(
                self,
                host,
                Commits(LogId::CONFIGURATION),
                "host {host} commits {commit} by {quorum:?}"
            );
        }
        Ok(())
    }

    /// Checks changes to a node's term, role and commit index in each shard.
    fn observe_shards(&mut self, host: usize, all_outputs_done: bool) -> CheckResult {
        if self.plan.databases.is_none() {
            return Ok(());
        }
        let host_state = &self.hosts[host];
        let Some(node) = host_state.node.as_ref() else { return Ok(()) };
        let mut changed = Vec::new();
        for (log, shard) in node.shards() {
            let raft = shard.log();
            let (term, is_leader, commit) = (raft.term(), raft.is_leader(), raft.commit());
            let state = ObservedRaftState { term, is_leader, commit };
            let seen = host_state.seen_shards.get(&log).copied().unwrap_or_default();
            if state != seen {
                changed.push((log, seen, state));
            }
            let open_term = host_state.engines.get(&log).and_then(|engine| engine.transaction);
            // A node that was paused may not have received the engine's reply yet.
            let is_queued_reply = |input: &Input| matches!(input, Input::Engine { log: queued_log, .. } if *queued_log == log);
            if let Some(term) = open_term
                && !host_state.inbox.iter().any(is_queued_reply)
                && !host_state.space.delays_reply(log)
                && (!state.is_leader || term != state.term)
                && all_outputs_done
                // Replacing a copy discards its open transaction.
                && shard.is_open()
            {
                let detail = format!(
                    "host {host} keeps a transaction of {log:?} from term {term} open in term {} \
                     (is leader: {})",
                    state.term, state.is_leader
                );
                return Err(Violation::new("transaction-outlives-term", detail));
            }
        }
        changed.into_iter().try_for_each(|(log, seen, state)| {
            self.observe_shard(host, all_outputs_done, log, seen, state)
        })
    }

    fn observe_shard(
        &mut self,
        host: usize,
        all_outputs_done: bool,
        log: LogId,
        seen: ObservedRaftState,
        state: ObservedRaftState,
    ) -> CheckResult {
        let host_state = &self.hosts[host];
        let (Some(node), Some(dir)) = (host_state.node.as_ref(), host_state.dir) else {
            return Ok(());
        };
        let id = node.id();
        let is_given_up = node.configuration().is_some_and(|config| config.is_dropped(log));
        if is_given_up && !state.is_leader && self.is_salvaged(dir, log) {
            // It commits without a quorum.
            self.hosts[host].seen_shards.insert(log, state);
            return Ok(());
        }
        if state.term < seen.term || state.commit < seen.commit {
            let detail = format!("{id:?} regressed in {log:?} from {seen:?} to {state:?}");
            return Err(Violation::new("raft-state-regressed", detail));
        }
        let directory = self.disks.get(dir);
        let Some(raft) = node.shard(log).map(|shard| shard.log()) else { return Ok(()) };
        let empty = ShadowLog::empty(log, directory.written_log.cluster);
        let view = RaftView {
            log: directory.written(log).unwrap_or(&empty),
            term_at: &|index| raft.term_at(index),
            membership: Some(raft.membership()),
        };
        if state.is_leader && (!seen.is_leader || state.term > seen.term) {
            self.checks.check_election(&self.disks, directory, view, state.term)?;
            self.counts.add(Count::ShardElections);
            if let Some(service) = &mut self.service {
                service.record_election(log, host, self.now);
            }
            trace_host!(
                self,
                host,
                Elections(log),
                "host {host} {id:?} becomes leader of {log:?} in term {}",
                state.term
            );
        }
        let leader_term =
            if state.is_leader { Some(state.term) } else { seen.is_leader.then_some(seen.term) };
        let mut checked = seen.commit;
        if state.commit > seen.commit && (all_outputs_done || leader_term.is_some()) {
            // Record which copies were caught up until this commit.
            self.checks.record_caught_up_before_commit(&self.disks, directory, log, state.commit);
            let decision = self.checks.check_commit(
                &self.disks,
                directory,
                view,
                state.commit,
                leader_term,
            )?;
            if decision.is_some() {
                self.counts.add(Count::ShardCommits);
                if let Some(cluster) = directory.written_log.cluster {
                    self.record_commit_time(cluster, log, state.commit);
                }
                self.checks.record_all_caught_up(&self.disks, log);
                trace_host!(
                    self,
                    host,
                    Commits(log),
                    "host {host} commits {} of {log:?}",
                    state.commit
                );
            }
            checked = state.commit;
        }
        self.hosts[host].seen_shards.insert(log, ObservedRaftState { commit: checked, ..state });
        Ok(())
    }

    /// Checks the commit that the last backup segment of a dropped shard implies. One input can both
    /// commit an entry and drop its shard, so [`Self::observe_shards`] may never see that commit.
    pub(super) fn observe_final_segment(&mut self, host: usize, op: &BackupOp) -> CheckResult {
        let BackupOp::PutSegment(timeline, segment) = op else { return Ok(()) };
        let (host_state, log, commit) =
            (&self.hosts[host], timeline.log, segment.name().last.index);
        let (Some(node), Some(dir)) = (&host_state.node, host_state.dir) else { return Ok(()) };
        let directory = self.disks.get(dir);
        let seen = host_state.seen_shards.get(&log).copied().unwrap_or_default();
        if let (None, Some(written)) = (node.shard(log), directory.written(log))
            && commit > seen.commit
        {
            let view = RaftView { log: written, term_at: &|_| None, membership: None };
            let leader_term = seen.is_leader.then_some(seen.term);
            self.checks.check_commit(&self.disks, directory, view, commit, leader_term)?;
            self.record_commit_time(timeline.cluster, log, commit);
        }
        Ok(())
    }
}

fn count_tie_break(counts: &mut Counts, quorum: QuorumResult) {
    if quorum == QuorumResult::TieBreak {
        counts.add(Count::TieBreaks);
    }
}
