//! The part of a plan in which the cluster places copies: zones, and the operator's changes.

use std::time::Duration;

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
        }
    }
}
