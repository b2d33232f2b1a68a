//! Thousands of short randomized runs.
//!
//! Messages are delayed, lost, duplicated and reordered. Crashes keep any prefix of the pending
//! writes. Membership changes, leadership transfers and compactions happen at random.
//! [`super::checks::Checks`] verifies safety after every step. Then faults stop, and the cluster
//! must converge by itself.

use std::collections::BTreeMap;

use rand_chacha::ChaCha8Rng;
use rand_core::{Rng as _, SeedableRng as _};

use super::super::*;
use super::net::{Net, membership};
use crate::storage::Window;

const NODES: u128 = 6;
/// Time limit for convergence, in simulated milliseconds.
const RECOVERY_MS: u64 = 30_000;

struct Explorer {
    net: Net,
    rng: ChaCha8Rng,
    /// Whether messages may be reordered, duplicated and lost.
    chaos: bool,
    /// The highest index applied on any node when each read began, by token.
    reads: BTreeMap<u64, Index>,
    committed: Index,
    requests: u64,
    version: u64,
    /// Coverage counts, to verify that the runs reach the interesting cases.
    marks: BTreeMap<&'static str, u64>,
}

impl Explorer {
    fn new(seed: u64) -> Self {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let voters = 1 + rng.next_u64() % 5;
        let ids: Vec<NodeId> = (1..=NODES).map(NodeId).collect();
        let (voters, rest) = ids.split_at(usize::try_from(voters).unwrap());
        let mut first = membership(voters, rest);
        if rng.next_u64().is_multiple_of(4) {
            first.incoming.tie_breaker = None;
        }
        let chaos = rng.next_u64().is_multiple_of(2);
        let mut net = Net::with_membership(first, seed);
        if rng.next_u64().is_multiple_of(2) {
            // Small messages and windows make rare cases common.
            net.limits.append_count_max = 1 + usize::try_from(rng.next_u64() % 3).unwrap();
            net.limits.in_flight_max = 1 + usize::try_from(rng.next_u64() % 3).unwrap();
            net.restart_all();
        }
        if rng.next_u64().is_multiple_of(2) {
            // Use external snapshot data, and keep almost no entries in memory.
            let entries_max = usize::try_from(rng.next_u64() % 5).unwrap();
            let bytes_max = [usize::MAX, 100, 300][usize::try_from(rng.next_u64() % 3).unwrap()];
            net.limits.window = Window { entries_max, bytes_max };
            net.snapshot_data = SnapshotData::External;
            net.copies = true;
            net.restart_all();
        }
        let (reads, marks) = (BTreeMap::new(), BTreeMap::new());
        let committed = Index(1);
        Self { net, rng, chaos, reads, committed, requests: 0, version: 1, marks }
    }

    fn below(&mut self, bound: usize) -> usize {
        usize::try_from(self.rng.next_u64() % u64::try_from(bound.max(1)).unwrap()).unwrap()
    }

    fn chance(&mut self, one_in: u64) -> bool {
        self.rng.next_u64().is_multiple_of(one_in)
    }

    fn random_node(&mut self) -> NodeId {
        NodeId(1 + u128::from(self.rng.next_u64()) % NODES)
    }

    fn mark(&mut self, name: &'static str) {
        *self.marks.entry(name).or_default() += 1;
    }

    fn step(&mut self) {
        match self.rng.next_u64() % 100 {
            0..48 => self.deliver(),
            48..55 => self.complete_read(),
            55..78 => {
                let node = self.random_node();
                self.net.persist(node);
            }
            78..86 => self.advance_time(),
            86..92 => self.send_request(),
            92..96 => self.change(),
            96 if self.chance(2) => self.change_links(),
            97 => self.crash_or_restart(),
            98 => self.admin_action(),
            // A fault-free phase, because most interesting cases need a leader.
            99 if self.chance(3) => self.run_fault_free(),
            _ => self.deliver(),
        }
        self.check_reads();
    }

    fn deliver(&mut self) {
        let busy = self.net.wires.iter().filter(|(_, wire)| !wire.is_empty());
        let busy: Vec<_> = busy.map(|(link, _)| *link).collect();
        if busy.is_empty() {
            return self.advance_time();
        }
        let (from, to) = busy[self.below(busy.len())];
        if !self.chaos {
            for _ in 0..=self.below(3) {
                self.net.deliver(from, to);
            }
            return;
        }
        let at = self.below(self.net.wires[&(from, to)].len());
        let duplicate = self.chance(4);
        let wire = self.net.wires.get_mut(&(from, to)).unwrap();
        let message = wire[at].clone();
        if !duplicate {
            wire.remove(at);
        }
        if !self.chance(8) {
            self.net.inject(from, to, message);
        }
    }

    /// Completes or fails a pending disk read, or delivers a snapshot.
    fn complete_read(&mut self) {
        let node = self.random_node();
        let Some(read) = self.net.host(node).pending_reads.front().copied() else {
            if self.chance(2) && self.net.is_up(node) && self.net.transfer_snapshot(node) {
                self.mark("copy");
            }
            return self.deliver();
        };
        if !self.net.is_up(node) {
            return;
        }
        if self.chance(6) {
            self.mark("unreadable");
            self.net.fail_read(node, Index(read.from.0 + self.rng.next_u64() % 3));
        } else {
            self.mark("read");
            self.net.complete_read(node);
        }
    }

    fn advance_time(&mut self) {
        let ms = 1 + self.rng.next_u64() % 150;
        self.net.advance_clock(ms);
        let now = self.net.now;
        for node in self.net.nodes() {
            let due = self.net.host(node).raft.as_ref().is_some_and(|r| r.next_timeout() <= now);
            if due && !self.chance(4) {
                self.net.tick(node);
            }
        }
    }

    fn leader(&mut self) -> Option<NodeId> {
        let nodes = self.net.nodes();
        let leaders =
            nodes.into_iter().filter(|n| self.net.is_up(*n) && self.net.raft(*n).is_leader());
        let leaders: Vec<NodeId> = leaders.collect();
        (!leaders.is_empty()).then(|| leaders[self.below(leaders.len())])
    }

    fn send_request(&mut self) {
        let Some(leader) = self.leader() else { return };
        self.requests += 1;
        if self.chance(3) {
            let token = self.requests;
            if self.net.with(leader, |raft, now| raft.read(now, token)).is_ok() {
                self.reads.insert(token, self.committed);
            }
        } else {
            let text = format!("{}", self.requests);
            self.net.propose(leader, &text).ok();
        }
    }

    fn change(&mut self) {
        let Some(leader) = self.leader() else { return };
        let now = self.net.now;
        let current = self.net.raft(leader).membership().clone();
        let mut voter_set = current.incoming.clone();
        // A typical change: promote some learners, remove some voters and move the tie-breaker.
        for id in (1..=NODES).map(NodeId) {
            let ready =
                current.learners.contains(&id) && self.net.raft(leader).is_caught_up(now, id);
            if voter_set.voters.contains(&id) {
                if self.chance(5) && voter_set.voters.len() > 1 {
                    voter_set.voters.remove(&id);
                }
            } else if ready && self.chance(2) {
                voter_set.voters.insert(id);
            }
        }
        let kept = voter_set.tie_breaker.is_some_and(|tie| voter_set.voters.contains(&tie));
        if !kept || self.chance(3) {
            let voters: Vec<NodeId> = voter_set.voters.iter().copied().collect();
            let tie = voters[self.below(voters.len())];
            voter_set.tie_breaker = (!self.chance(5)).then_some(tie);
        }
        let nodes: Vec<NodeId> = (1..=NODES).map(NodeId).collect();
        let is_learner = |id: &NodeId| !voter_set.voters.contains(id) && !self.chance(4);
        let learners = nodes.into_iter().filter(is_learner).collect();
        self.version += 1;
        let version = ConfigVersion(self.version);
        let joint = voter_set != current.incoming;
        let without_leader = !voter_set.voters.contains(&leader);
        if self
            .net
            .change(leader, MembershipChange { voter_set, announced: None, learners, version })
            .is_ok()
        {
            self.mark(if joint { "joint change" } else { "learners changed" });
            if without_leader {
                self.mark("leader removes itself");
            }
        }
    }

    fn change_links(&mut self) {
        let (one, other) = (self.random_node(), self.random_node());
        if one == other {
            self.net.heal();
        } else if self.chance(2) {
            self.net.cut_one_way(one, other);
        } else {
            self.net.cut(one, other);
            for (node, peer) in [(one, other), (other, one)] {
                if self.net.is_up(node) {
                    self.net.with(node, |raft, now| raft.link_lost(now, peer));
                }
            }
        }
    }

    fn crash_or_restart(&mut self) {
        let node = self.random_node();
        if self.net.is_up(node) {
            let survive = self.below(self.net.unwritten(node) + 1);
            self.net.crash(node, survive);
            self.mark("crash");
        }
        let down: Vec<NodeId> =
            self.net.nodes().into_iter().filter(|n| !self.net.is_up(*n)).collect();
        for node in down {
            if self.chance(2) {
                self.net.restart(node);
            }
        }
    }

    fn run_fault_free(&mut self) {
        self.net.heal();
        let ms = 100 * (1 + self.rng.next_u64() % 15);
        self.net.run(ms);
    }

    fn admin_action(&mut self) {
        let (node, other) = (self.random_node(), self.random_node());
        if !self.net.is_up(node) {
            return;
        }
        match self.rng.next_u64() % 4 {
            0 => {
                let leader = self.leader().unwrap_or(node);
                if self.net.with(leader, |raft, now| raft.transfer(now, other)).is_ok() {
                    self.mark("transfer");
                }
            }
            1 => self.net.with(node, |raft, now| raft.paused(now)),
            2 => self.net.compact(node),
            _ => self.net.timeout(node),
        }
    }

    /// Tracks the applied index and checks that reads are linearizable.
    fn check_reads(&mut self) {
        for host in self.net.hosts.values_mut() {
            if let Some(raft) = &host.raft {
                self.committed = self.committed.max(raft.applied());
            }
            for (token, index) in std::mem::take(&mut host.reads) {
                let committed = self.reads[&token];
                assert!(index >= committed, "read {token} at {index}, {committed} was committed");
            }
        }
    }

    /// Restarts all nodes, heals all links and waits for convergence.
    fn recover(&mut self) {
        for node in self.net.nodes() {
            if !self.net.is_up(node) {
                self.net.restart(node);
            }
        }
        self.net.heal();
        for _ in 0..RECOVERY_MS / 100 {
            self.net.run(100);
            self.check_reads();
            if self.convergence_problem().is_none() {
                return;
            }
        }
        let state = |id| super::show::state(id, self.net.raft(id));
        let nodes: Vec<String> = self.net.nodes().into_iter().map(state).collect();
        panic!("{}:\n{}", self.convergence_problem().unwrap_or_default(), nodes.join("\n"));
    }

    /// Why the cluster has not converged, if it has not.
    fn convergence_problem(&self) -> Option<String> {
        let Some(leader) = self.net.leader() else { return Some("there is no leader".to_owned()) };
        let raft = self.net.raft(leader);
        let membership = raft.membership();
        if !raft.is_established_leader() || raft.commit() < raft.last_index() {
            return Some("the leader cannot commit".to_owned());
        }
        if membership.is_joint() || !membership.is_voter(leader) {
            return Some("the membership change has not finished".to_owned());
        }
        let behind = |id: &NodeId| self.net.raft(*id).commit() < raft.commit();
        let lagging = membership.members().into_iter().find(behind);
        lagging.map(|id| format!("{} does not catch up", super::show::name(id)))
    }
}

fn explore(seeds: std::ops::Range<u64>) {
    let mut marks: BTreeMap<&'static str, u64> = BTreeMap::new();
    let mut led_terms = 0;
    for seed in seeds {
        let run = std::panic::AssertUnwindSafe(|| {
            let mut explorer = Explorer::new(seed);
            for _ in 0..explorer.below(1200) {
                explorer.step();
            }
            explorer.recover();
            (explorer.marks, explorer.net.checks.terms_with_leader())
        });
        match std::panic::catch_unwind(run) {
            Ok((reached, terms)) => {
                led_terms += terms;
                for (mark, count) in reached {
                    *marks.entry(mark).or_default() += count;
                }
            }
            Err(cause) => {
                eprintln!("seed {seed} fails");
                std::panic::resume_unwind(cause);
            }
        }
    }
    let expected = [
        "joint change",
        "learners changed",
        "leader removes itself",
        "crash",
        "transfer",
        "read",
        "unreadable",
        "copy",
    ];
    for mark in expected {
        let is_covered = marks.get(mark).is_some_and(|n| *n > 50);
        assert!(is_covered, "insufficient coverage of {mark}: {marks:?}");
    }
    assert!(led_terms > 1000, "only {led_terms} terms had a leader");
}

#[test]
#[ignore = "takes minutes; run it after changing the Raft implementation"]
fn many_random_runs_are_safe_and_recover() {
    explore(3000..100_000);
}

#[test]
fn random_runs_are_safe_and_recover_first_part() {
    explore(0..1500);
}

#[test]
fn random_runs_are_safe_and_recover_second_part() {
    explore(1500..3000);
}
