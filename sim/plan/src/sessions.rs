//! The plan for direct clients that use sessions, and their retry behaviour.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{AppPlan, ClientPlan, DatabasePlan};

use crate::random::SimRng;

/// How a client sends and retries its exactly-once writes.
#[derive(Clone, Debug)]
pub struct SessionPlan {
    /// Whether the client increments a counter instead of running its usual workload.
    pub increments_counter: bool,
    /// The mean time after which it retries an unanswered request, in milliseconds.
    pub retry_after_ms: u64,
    /// The maximum number of operations in flight.
    pub concurrency: usize,
    /// The probability that an attempt is retried almost immediately, in parts per million.
    pub race_ppm: u32,
    /// The probability that a completed operation's request is sent once more, in parts per
    /// million.
    pub late_ppm: u32,
    /// The probability that an attempt acknowledges fewer replies than were received, in parts per
    /// million.
    pub lag_ppm: u32,
    /// The probability that the client abandons its session before an operation, in parts per
    /// million.
    pub abandon_ppm: u32,
}

/// A session lifetime longer than any run.
pub const UNLIMITED_SESSION_TTL: Duration = Duration::from_secs(24 * 60 * 60);

impl DatabasePlan {
    /// Makes some of the clients use sessions.
    pub(super) fn with_sessions(mut self, rng: &mut SimRng) -> Self {
        let lifetimes = [150, 1_000, 4_000].map(Duration::from_millis);
        self.limits.session_time_to_live =
            if rng.one_in(2) { UNLIMITED_SESSION_TTL } else { rng.pick(&lifetimes) };
        for client in &mut self.clients {
            if !rng.one_in(3) {
                client.sessions = Some(draw(rng, client));
            }
        }
        self
    }

    /// Shrinks the session table to one session per client of the busiest shard, and makes direct
    /// clients abandon sessions, so that those of slower clients are evicted.
    pub(super) fn shrink_session_table(&mut self, rng: &mut SimRng, apps: &[AppPlan]) {
        for sessions in self.clients.iter_mut().filter_map(|client| client.sessions.as_mut()) {
            sessions.abandon_ppm = rng.pick(&[50_000, 500_000]);
        }
        self.limits.sessions_max = 1;
        self.fit_session_table(apps);
    }

    /// Makes room for one session per client. With less, they would evict each other for ever.
    pub(super) fn fit_session_table(&mut self, apps: &[AppPlan]) {
        let direct = self.clients.iter().filter(|client| client.sessions.is_some());
        let shards = direct
            .map(|it| (it.database, it.shard))
            .chain(apps.iter().map(|it| (it.database, it.shard)));
        let mut clients = BTreeMap::<_, usize>::new();
        shards.for_each(|shard| *clients.entry(shard).or_default() += 1);
        self.limits.sessions_max = clients.into_values().fold(self.limits.sessions_max, usize::max);
    }
}

fn draw(rng: &mut SimRng, client: &ClientPlan) -> SessionPlan {
    let timeout = client.timeout_ms;
    SessionPlan {
        increments_counter: rng.one_in(3),
        retry_after_ms: rng.pick(&[timeout / 8, timeout / 2, timeout, timeout * 2]),
        concurrency: rng.pick(&[1, 2, 5]),
        race_ppm: rng.pick(&[0, 100_000, 500_000]),
        late_ppm: rng.pick(&[0, 100_000, 500_000]),
        lag_ppm: rng.pick(&[0, 300_000]),
        abandon_ppm: 0,
    }
}

#[cfg(test)]
mod tests {
    use crate::Profile;

    #[test]
    fn session_table_has_room_for_the_applications_that_a_profile_adds() {
        let plan = Profile::Client.plan(9_901_074);
        let on_shard = plan.apps().iter().filter(|app| app.database == 1).count();
        let sessions_max = plan.databases.unwrap().limits.sessions_max;
        assert!((on_shard..2 * on_shard).contains(&sessions_max), "{sessions_max} for {on_shard}");
    }
}
