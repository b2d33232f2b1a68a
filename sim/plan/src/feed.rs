//! The change feed of a run's databases, and its consumers.

use quorate_node::feed::FeedSettings;

use crate::random::SimRng;
use crate::tables::{BANK, REGISTERS};

/// The settings of the feed, and how it is read.
#[derive(Clone, Debug)]
pub struct FeedPlan {
    /// The settings with which databases are created.
    pub settings: FeedSettings,
    /// Whether operators turn the feed off and change its limits when they configure a database.
    pub is_reconfigured: bool,
    /// The mean pause between the reads of each consumer, in milliseconds. A consumer follows the
    /// shard of the direct client with the same index.
    pub pauses_ms: Vec<u64>,
}

impl FeedPlan {
    pub(super) fn draw(rng: &mut SimRng, clients: usize) -> Self {
        let mut settings = FeedSettings::default();
        match rng.below(4) {
            // A record has about a hundred bytes.
            0 => settings.max_bytes = rng.pick(&[150, 1_000, 10_000]),
            1 => settings.max_age_seconds = rng.pick(&[1, 3]),
            _ => {}
        }
        if rng.one_in(6) {
            settings.tables = vec![BANK.to_owned(), REGISTERS.to_owned()];
        }
        let pauses_ms = (0..clients.min(2)).map(|_| rng.pick(&[30, 100, 500])).collect();
        Self { settings, is_reconfigured: rng.one_in(4), pauses_ms }
    }

    /// The settings in the operator's command with this number.
    pub fn settings_of(&self, command: usize) -> Option<FeedSettings> {
        match command % 4 {
            1 if self.is_reconfigured => None,
            2 if self.is_reconfigured => {
                Some(FeedSettings { max_bytes: 2_000, ..self.settings.clone() })
            }
            _ => Some(self.settings.clone()),
        }
    }
}
