//! The plan for direct clients that use sessions, and their retry behaviour.

use std::time::Duration;

use super::{ClientPlan, DatabasePlan};
use crate::random::Dice;

/// How a client sends and retries its exactly-once writes.
#[derive(Clone, Debug)]
pub struct SessionPlan {
    /// Whether the client increments a counter instead of running its usual workload.
    pub counts: bool,
    /// The mean time after which it retries an unanswered request, in milliseconds.
    pub patience_ms: u64,
    /// The maximum number of operations in flight.
    pub at_once: usize,
    /// The probability that an attempt is retried almost immediately, in parts per million.
    pub race_ppm: u32,
    /// The probability that a completed operation's request is sent once more, in parts per
    /// million.
    pub late_ppm: u32,
    /// The probability that an attempt acknowledges fewer replies than were received, in parts per
    /// million.
    pub lag_ppm: u32,
}

/// A session lifetime longer than any run.
pub const NEVER_ENDS: Duration = Duration::from_secs(24 * 60 * 60);

impl DatabasePlan {
    /// Makes some of the clients use sessions.
    pub(super) fn with_sessions(mut self, dice: &mut Dice) -> Self {
        let ends = [150, 1_000, 4_000].map(Duration::from_millis);
        self.limits.session_time_to_live =
            if dice.one_in(2) { NEVER_ENDS } else { dice.pick(&ends) };
        for client in &mut self.clients {
            if !dice.one_in(3) {
                client.sessions = Some(draw(dice, client));
            }
        }
        self
    }
}

fn draw(dice: &mut Dice, client: &ClientPlan) -> SessionPlan {
    let waits = client.timeout_ms;
    SessionPlan {
        counts: dice.one_in(3),
        patience_ms: dice.pick(&[waits / 8, waits / 2, waits, waits * 2]),
        at_once: dice.pick(&[1, 2, 5]),
        race_ppm: dice.pick(&[0, 100_000, 500_000]),
        late_ppm: dice.pick(&[0, 100_000, 500_000]),
        lag_ppm: dice.pick(&[0, 300_000]),
    }
}
