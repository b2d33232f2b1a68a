//! The plan for continuous backup and the faults of its store.

use std::time::Duration;

use quorate_core::backup::BackupSettings;

use super::zero_or_up_to;
use crate::random::{RngStream, SimRng};

/// The backup settings of all nodes, and the behaviour of the store that they share.
#[derive(Clone, Copy, Debug)]
pub struct BackupPlan {
    /// The settings.
    pub settings: BackupSettings,
    /// The maximum latency in each direction, in milliseconds.
    pub latency_max_ms: u64,
    /// The probability that a request fails, in parts per million. Half of those take effect later.
    pub fail_ppm: u32,
    /// The store is unreachable for every third period of this many milliseconds; 0 for never.
    pub outage_ms: u64,
}

impl BackupPlan {
    /// Enables backup in a third of the runs.
    pub(super) fn draw(seed: u64) -> Option<Self> {
        let mut rng = SimRng::new(seed, RngStream::Backup);
        let settings = BackupSettings {
            interval: Duration::from_millis(rng.pick(&[250, 1_000])),
            snapshot_interval: Duration::from_secs(rng.pick(&[1, 5, 3_600])),
            retention: Duration::from_secs(rng.pick(&[1, 8, 3_600])),
            segment_bytes: rng.pick(&[2_000, 20_000, 8 << 20]),
        };
        let plan = Self {
            settings,
            latency_max_ms: rng.pick(&[2, 50, 500]),
            fail_ppm: zero_or_up_to(&mut rng, 300_000),
            outage_ms: u64::from(zero_or_up_to(&mut rng, 8_000)),
        };
        rng.one_in(3).then_some(plan)
    }
}
