//! Generates partitions with special shapes, and partitions that isolate a leader.

use super::Action;
use super::schedule::ActionGenerator;
use crate::clock::MS;

impl ActionGenerator<'_> {
    /// Schedules shaped partitions, if the run has at least three hosts.
    pub(super) fn shapes(&mut self) {
        if self.hosts >= 3 {
            self.repeat(self.plan.shape_every_ms, |this, at| match this.rng.below(6) {
                0 => this.ring(at),
                1 => this.bridge(at),
                2 => this.swizzle(at),
                _ => {
                    let lasts = this.duration();
                    this.isolate_leader(at, lasts);
                }
            });
        }
    }

    fn shuffle<T>(&mut self, all: &mut [T]) {
        for last in (1..all.len()).rev() {
            all.swap(last, self.rng.index(last + 1));
        }
    }

    /// Arranges the hosts in a ring in which each reaches just enough neighbours for a majority, so
    /// that their majorities differ.
    fn ring(&mut self, at: u64) {
        let (hosts, lasts) = (self.hosts, self.duration());
        let mut circle: Vec<usize> = (0..hosts).collect();
        self.shuffle(&mut circle);
        let reach = (hosts / 2).div_ceil(2);
        for (position, host) in circle.iter().enumerate() {
            let far = circle.iter().enumerate().filter(|(other, _)| {
                let distance = position.abs_diff(*other);
                distance.min(hosts - distance) > reach
            });
            let far = far.fold(0, |far, (_, host)| far | 1 << host);
            if far != 0 {
                let action = self.partition(1 << host, far, false, (true, true), lasts);
                self.push(at, action);
            }
        }
    }

    /// Splits the hosts into two sides, with one host that reaches both.
    fn bridge(&mut self, at: u64) {
        let (bridge_host, side, lasts) = (1 << self.host(), self.random_hosts(), self.duration());
        let all = self.all_hosts() & !bridge_host;
        let action = self.split(side & all, all & !side, lasts);
        self.push(at, action);
    }

    /// Isolates some hosts one after another, then reconnects them in a different order.
    fn swizzle(&mut self, at: u64) {
        let mut hosts: Vec<usize> = (0..self.hosts).collect();
        self.shuffle(&mut hosts);
        hosts.truncate(self.rng.index(self.hosts) + 1);
        let gap = self.rng.between(20, 1_000) * MS;
        let stagger = gap * hosts.len() as u64;
        let mut heal_order: Vec<u64> = (0..hosts.len() as u64).collect();
        self.shuffle(&mut heal_order);
        for ((turn, host), heal_order) in (0..).zip(hosts).zip(heal_order) {
            let lasts = stagger - turn * gap + (heal_order + 1) * gap;
            let action = self.split(1 << host, self.all_hosts(), lasts);
            self.push(at + turn * gap, action);
        }
    }

    /// Isolates a leader, either completely or in one direction.
    pub(super) fn isolate_leader(&mut self, at: u64, lasts: u64) {
        let id = self.next_partition_id;
        self.next_partition_id += 1;
        let (sends, hears) =
            self.rng.pick(&[(false, false), (false, false), (true, false), (false, true)]);
        let which = self.rng.index(8);
        let action = Action::IsolateLeader { id, which, sends, hears, lasts };
        self.push(at, action);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::partitions::{Partition, Partitions};
    use crate::{Plan, ScheduledAction};

    fn draw(hosts: usize, shape: fn(&mut ActionGenerator<'_>)) -> Partitions {
        let plan = Plan::fault_free(hosts as u64, hosts, 1);
        let mut generator = ActionGenerator::new(&plan);
        shape(&mut generator);
        let mut partitions = Partitions::default();
        for ScheduledAction { action, .. } in &generator.actions {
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
            let partitions = draw(hosts, |generator| generator.ring(0));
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
        let partitions = draw(9, |generator| generator.bridge(0));
        let reaches_all = |host: usize| (0..9).all(|other| partitions.datagram_open(host, other));
        assert_eq!((0..9).filter(|host| reaches_all(*host)).count(), 1);
    }
}
