//! The part of a plan in which the cluster places copies: zones, and the operator's changes.

use std::time::Duration;

use super::Action;
use super::schedule::ActionGenerator;
use crate::random::{RngStream, SimRng};

/// The zones that hosts may have.
const ZONES: [&str; 3] = ["east", "north", "west"];

/// Gives a run's databases a number of copies.
#[derive(Clone, Debug)]
pub struct PlacementPlan {
    /// The zone of each host.
    pub zones: Vec<Option<&'static str>>,
    /// The numbers of copies that databases take in turn.
    pub copies: [u8; 4],
    /// After how long the copies of an unreachable server are replaced.
    pub replace_after: Duration,
    /// Whether the operator recovers the shards that have a copy on a server that is away.
    pub recovers_shards: bool,
    /// The hosts that are lost for good when the other faults end, after which the operator recovers.
    pub lost: Vec<usize>,
    /// The hosts whose finite disks are several times as large as the others, as a bit mask.
    pub large_disks: u64,
    /// Whether servers are lost for good, zones fail and disks stay full.
    pub has_faults: bool,
}

impl PlacementPlan {
    pub(super) fn draw(seed: u64, hosts: usize) -> Self {
        let mut rng = SimRng::new(seed, RngStream::Placement);
        // With one zone that has most hosts, a database can commit there.
        let choices: &[Option<&str>] = match rng.below(4) {
            0 => &[None],
            1 => &ZONES.map(Some),
            _ => &[Some(ZONES[0]), Some(ZONES[0]), Some(ZONES[0]), Some(ZONES[1])],
        };
        Self {
            zones: (0..hosts).map(|_| rng.pick(choices)).collect(),
            copies: [(); 4].map(|()| rng.pick(&[1, 2, 2, 3, 3, 3, 4])),
            replace_after: Duration::from_millis(rng.pick(&[0, 1_000, 5_000])),
            recovers_shards: rng.one_in(4),
            lost: match rng.one_in(5) {
                true => rng.subset(0..hosts),
                false => Vec::new(),
            },
            large_disks: 0,
            has_faults: true,
        }
    }
}

impl ActionGenerator<'_> {
    /// Schedules the faults that placement exists for: servers that are lost for good, outages of a whole
    /// zone, and a server on which no copy can arrive.
    pub(super) fn placement_faults(&mut self) {
        let plan = self.plan;
        let Some(placement) =
            plan.placement.as_ref().filter(|it| it.has_faults && plan.script.is_empty())
        else {
            return;
        };
        for _ in 0..self.rng.below(3) {
            let (at, host) = (self.rng.below(plan.faults_until), self.host());
            self.push(at, Action::Lose { host });
        }
        for _ in 0..self.rng.below(3) {
            let (at, zone) = (self.rng.below(plan.faults_until), self.rng.pick(&ZONES));
            let in_zone =
                (0..self.hosts).filter(|host| placement.zones.get(*host) == Some(&Some(zone)));
            let (hosts, down) = (in_zone.map(|host| 1 << host).sum(), self.duration());
            if hosts != 0 {
                self.push(at, Action::Crash { hosts, power: true, down });
            }
        }
        if self.rng.one_in(4) {
            let (at, host) = (self.rng.below(plan.faults_until) / 2, self.host());
            self.push(at, Action::FillDisk { host, lasts: plan.faults_until - at });
        }
        // The budget refuses most early losses, while the cluster is forming and its copies are arriving.
        for _ in 0..self.rng.below(4) {
            let before_end = 1 + self.rng.below(plan.faults_until / 10);
            let host = self.host();
            self.push(plan.faults_until.saturating_sub(before_end), Action::Lose { host });
        }
    }
}
