//! The plan for continuous backup and the faults of its store.

use std::time::Duration;

use quorate_node::backup::BackupSettings;
use quorate_node::configuration::RecipientKeys;

use super::zero_or_up_to;
use crate::random::{RngStream, SimRng};

/// The backup settings of all nodes, and the behaviour of the store that they share.
#[derive(Clone, Copy, Debug)]
pub struct BackupPlan {
    /// The backup settings that every node is started with.
    pub settings: BackupSettings,
    /// The maximum latency in each direction, in milliseconds.
    pub latency_max_ms: u64,
    /// The probability that a request fails, in parts per million. Half of those take effect later.
    pub fail_ppm: u32,
    /// The store is unreachable for every third period of this many milliseconds; 0 for never.
    pub outage_ms: u64,
    /// Whether requests during an outage wait for its end instead of failing.
    pub hangs: bool,
    /// The probability that a request finds objects deleted or damaged, in parts per million.
    pub loss_ppm: u32,
    /// A host that has a store of its own until the faults end.
    pub separate_host: Option<usize>,
    /// A host that can write objects but not read them until the faults end.
    pub write_only_host: Option<usize>,
    /// The host whose wall clock jumps.
    pub wrong_clock: Option<WrongClockPlan>,
    /// The keys of the backup, if any host has one.
    pub keys: Option<KeyPlan>,
}

/// The keys that hosts are started with, each named by a letter.
#[derive(Clone, Copy, Debug)]
pub struct KeyPlan {
    /// The keys of most hosts.
    pub usual: &'static str,
    /// The host that differs, and its keys.
    pub odd: (usize, &'static str),
    /// Whether an operator changes the cluster's keys before some requests.
    pub rotates: bool,
}

impl KeyPlan {
    /// The keys that a host is started with.
    pub fn of_host(&self, host: usize) -> RecipientKeys {
        let letters = if host == self.odd.0 { self.odd.1 } else { self.usual };
        RecipientKeys::new(letters.chars().map(String::from).collect())
    }
}

/// A wall clock that cycles through several offsets, and keeps the last when the faults end.
#[derive(Clone, Copy, Debug)]
pub struct WrongClockPlan {
    /// The index of the host whose clock is wrong.
    pub host: usize,
    /// How long each offset lasts, in milliseconds.
    pub period_ms: u64,
    /// How far the clock is ahead of the true time.
    pub ahead_seconds: [i64; 3],
}

impl BackupPlan {
    /// A fast store without faults.
    #[must_use]
    pub fn reliable(settings: BackupSettings) -> Self {
        Self {
            settings,
            latency_max_ms: 2,
            fail_ppm: 0,
            outage_ms: 0,
            hangs: false,
            loss_ppm: 0,
            separate_host: None,
            write_only_host: None,
            wrong_clock: None,
            keys: None,
        }
    }

    /// Whether audits can fail for other reasons than failed requests.
    pub fn is_lossy(&self) -> bool {
        self.loss_ppm > 0 || self.separate_host.or(self.write_only_host).is_some()
    }

    /// Enables backup in a third of the runs.
    pub(super) fn draw(seed: u64, hosts: usize) -> Option<Self> {
        let mut rng = SimRng::new(seed, RngStream::Backup);
        let settings = BackupSettings {
            interval: Duration::from_millis(rng.pick(&[250, 1_000])),
            snapshot_interval: Duration::from_secs(rng.pick(&[1, 5, 3_600])),
            retention: Duration::from_secs(rng.pick(&[1, 8, 3_600])),
            segment_bytes: rng.pick(&[2_000, 20_000, 8 << 20]),
            audit_interval: Duration::from_millis(rng.pick(&[500, 2_000])),
            audit_listings: rng.pick(&[1, 30]),
            audit_bytes: rng.pick(&[8 << 20, 1 << 30]),
            presence_audits_max: rng.pick(&[2, 16]),
            content_audits_max: rng.pick(&[1, 2]),
            clock_patience: Duration::from_secs(rng.pick(&[3, 900, 900])),
            ..BackupSettings::default()
        };
        let wrong_clock = WrongClockPlan {
            host: rng.index(hosts),
            period_ms: rng.between(500, 20_000),
            ahead_seconds: [(); 3].map(|()| rng.pick(&[0, 0, 60, -60, 8 * 86_400, -8 * 86_400])),
        };
        let mut plan = Self {
            settings,
            latency_max_ms: rng.pick(&[2, 50, 500]),
            fail_ppm: zero_or_up_to(&mut rng, 300_000),
            outage_ms: u64::from(zero_or_up_to(&mut rng, 8_000)),
            hangs: false,
            loss_ppm: rng.pick(&[0, 10_000, 50_000]),
            separate_host: rng.one_in(5).then(|| rng.index(hosts)),
            write_only_host: rng.one_in(8).then(|| rng.index(hosts)),
            wrong_clock: rng.one_in(2).then_some(wrong_clock),
            keys: None,
        };
        let is_enabled = rng.one_in(3);
        plan.settings.backlog_bytes = rng.pick(&[3_000, 30_000, settings.backlog_bytes]);
        if rng.one_in(3) {
            (plan.hangs, plan.settings.store_patience) = (true, Duration::from_millis(1_500));
        }
        let (usual, odd) = rng.pick(&[("ab", ""), ("a", "x"), ("", "a")]);
        let keys = KeyPlan { usual, odd: (rng.index(hosts), odd), rotates: rng.one_in(2) };
        plan.keys = rng.one_in(2).then_some(keys);
        plan.settings.reread_interval = settings.audit_interval * rng.pick(&[1, 3]);
        is_enabled.then_some(plan)
    }
}
