//! Generates partitions with special shapes, and partitions that isolate a leader.

use super::schedule::ActionGenerator;
use super::{Action, Plan, ScheduledAction};
use crate::network::MS;

impl ActionGenerator {
    /// Schedules shaped partitions, if the run has at least three hosts.
    pub(super) fn shapes(&mut self, plan: &Plan, actions: &mut Vec<ScheduledAction>) {
        let every = plan.shape_every_ms * MS;
        if every == 0 || self.hosts < 3 {
            return;
        }
        let mut at = self.rng.long_tailed(every);
        while at < plan.faults_until {
            match self.rng.below(6) {
                0 => self.ring(at, actions),
                1 => self.bridge(at, actions),
                2 => self.swizzle(at, actions),
                _ => self.isolate_leader(at, actions),
            }
            at += 1 + self.rng.long_tailed(every);
        }
    }

    fn shuffle<T>(&mut self, all: &mut [T]) {
        for last in (1..all.len()).rev() {
            all.swap(last, self.rng.index(last + 1));
        }
    }

    /// Arranges the hosts in a ring in which each reaches just enough neighbours for a majority, so
    /// that their majorities differ.
    fn ring(&mut self, at: u64, actions: &mut Vec<ScheduledAction>) {
        let (hosts, lasts) = (self.hosts, self.duration());
        let mut circle: Vec<usize> = (0..hosts).collect();
        self.shuffle(&mut circle);
        let reach = (hosts / 2).div_ceil(2);
        for (position, host) in circle.iter().enumerate() {
            let far = circle.iter().enumerate().filter(|(other, _)| {
                let apart = position.abs_diff(*other);
                apart.min(hosts - apart) > reach
            });
            let far = far.fold(0, |far, (_, host)| far | 1 << host);
            if far != 0 {
                let action = self.partition(1 << host, far, false, (true, true), lasts);
                actions.push(ScheduledAction { at, action });
            }
        }
    }

    /// Splits the hosts into two sides, with one host that reaches both.
    fn bridge(&mut self, at: u64, actions: &mut Vec<ScheduledAction>) {
        let (between, side, lasts) = (1 << self.host(), self.random_hosts(), self.duration());
        let all = self.all_hosts() & !between;
        let action = self.partition(side & all, all & !side, true, (true, true), lasts);
        actions.push(ScheduledAction { at, action });
    }

    /// Isolates some hosts one after another, then reconnects them in a different order.
    fn swizzle(&mut self, at: u64, actions: &mut Vec<ScheduledAction>) {
        let mut hosts: Vec<usize> = (0..self.hosts).collect();
        self.shuffle(&mut hosts);
        hosts.truncate(self.rng.index(self.hosts) + 1);
        let gap = self.rng.between(20, 1_000) * MS;
        let all_cut = gap * hosts.len() as u64;
        let mut back: Vec<u64> = (0..hosts.len() as u64).collect();
        self.shuffle(&mut back);
        for ((turn, host), back) in (0..).zip(hosts).zip(back) {
            let lasts = all_cut - turn * gap + (back + 1) * gap;
            let action = self.partition(1 << host, self.all_hosts(), true, (true, true), lasts);
            actions.push(ScheduledAction { at: at + turn * gap, action });
        }
    }

    /// Isolates a leader, either completely or in one direction.
    fn isolate_leader(&mut self, at: u64, actions: &mut Vec<ScheduledAction>) {
        let (id, lasts) = (self.next_partition_id, self.duration());
        self.next_partition_id += 1;
        let (sends, hears) =
            self.rng.pick(&[(false, false), (false, false), (true, false), (false, true)]);
        let which = self.rng.index(8);
        let action = Action::IsolateLeader { id, which, sends, hears, lasts };
        actions.push(ScheduledAction { at, action });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::network::{Partition, Partitions};
    use crate::random::{RngStream, SimRng};

    fn draw(hosts: usize) -> ActionGenerator {
        ActionGenerator {
            hosts,
            next_partition_id: 1,
            rng: SimRng::new(hosts as u64, RngStream::Faults),
        }
    }

    fn apply_partitions(actions: &[ScheduledAction]) -> Partitions {
        let mut partitions = Partitions::default();
        for ScheduledAction { action, .. } in actions {
            let Action::Partition { id, from, to, both, .. } = *action else {
                panic!("{action:?}")
            };
            let cut = Partition::one_way(id, from, to, true, true);
            partitions.begin(if both { cut.both_ways() } else { cut });
        }
        partitions
    }

    #[test]
    fn ring_gives_each_host_a_majority_and_distinct_ones_from_five_hosts() {
        for hosts in 3..=15 {
            let mut actions = Vec::new();
            draw(hosts).ring(0, &mut actions);
            let partitions = apply_partitions(&actions);
            let reached = |host: usize| {
                (0..hosts)
                    .filter(|other| *other == host || partitions.datagram_open(host, *other))
                    .collect::<Vec<_>>()
            };
            let all: Vec<Vec<usize>> = (0..hosts).map(reached).collect();
            assert!(all.iter().all(|reached| 2 * reached.len() > hosts), "{hosts}: {all:?}");
            for (one, other) in (0..hosts).flat_map(|one| (0..one).map(move |other| (one, other))) {
                let mutual =
                    partitions.datagram_open(one, other) == partitions.datagram_open(other, one);
                assert!(mutual, "{hosts}");
                assert!(hosts < 5 || all[one] != all[other], "{hosts}: {all:?}");
            }
        }
    }

    #[test]
    fn bridge_has_one_host_that_reaches_both_sides() {
        let mut actions = Vec::new();
        draw(9).bridge(0, &mut actions);
        let partitions = apply_partitions(&actions);
        let reaches_all = |host: usize| (0..9).all(|other| partitions.datagram_open(host, other));
        assert_eq!((0..9).filter(|host| reaches_all(*host)).count(), 1);
    }
}
