//! The playground's workload: writes continuously and reads the rows back to detect lost or
//! duplicated writes.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use quorate_client::{Client, Error, ReadConsistency};
use quorate_node::sql::RequestError;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;

use super::board::{Board, STALL};
use crate::commands::shell::describe_client_error;
use crate::exit::Failure;

/// Number of concurrent writers. With [`PACE`], they make 200 writes per second.
pub(super) const LANES: usize = 4;
/// Minimum interval between the writes of one lane.
const PACE: Duration = Duration::from_millis(20);
/// Write timeout, long enough for the user to kill and restart all nodes.
const WRITE_TIMEOUT: Duration = Duration::from_secs(600);
/// Delay before retrying a write that was rejected for lack of a quorum.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// Interval and timeout of the read-back check.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of failed writes recorded per lane.
const FAILED_MAX: usize = 1_000;

/// A lane's progress: it has written the numbers 1 to `last`. Those in `failed` may or may not have
/// been applied.
#[derive(Clone, Debug, Default)]
struct Lane {
    last: u64,
    failed: Vec<u64>,
}

impl Lane {
    fn acknowledged(&self) -> u64 {
        self.last - u64::try_from(self.failed.len()).unwrap_or(self.last)
    }
}

/// The background tasks that keep writing to the playground's cluster.
pub(super) struct Writer {
    client: Client,
    board: Arc<Board>,
    lanes: Arc<Mutex<Vec<Lane>>>,
    stop: watch::Sender<bool>,
    tasks: JoinSet<()>,
}

impl Writer {
    /// Creates the table and starts writing.
    pub(super) async fn start(client: Client, board: Arc<Board>) -> Result<Self, Failure> {
        for sql in [
            // No unique key, so that a write applied twice shows up as two rows.
            "CREATE TABLE writes (lane INTEGER, number INTEGER)",
            "CREATE INDEX writes_by_lane ON writes (lane, number)",
        ] {
            let result = client.execute(sql, ()).await;
            result.map_err(|error| {
                Failure::Refused(describe_client_error(&error, &client.layout()))
            })?;
        }
        let lanes = Arc::new(Mutex::new(vec![Lane::default(); LANES]));
        let (stop, stopped) = watch::channel(false);
        let mut tasks = JoinSet::new();
        for index in 0..LANES {
            let lane = LaneWriter {
                index,
                client: client.timeout(WRITE_TIMEOUT),
                board: Arc::clone(&board),
                lanes: Arc::clone(&lanes),
            };
            tasks.spawn(lane.run(stopped.clone()));
        }
        let checker = client.timeout(CHECK_TIMEOUT);
        tasks.spawn(check_periodically(checker, Arc::clone(&board), Arc::clone(&lanes), stopped));
        Ok(Self { client, board, lanes, stop, tasks })
    }

    /// Stops writing, waits for in-flight writes and runs a final read-back. If `strict` is set, a
    /// timeout or failed read-back counts as an error.
    pub(super) async fn finish(mut self, timeout: Duration, strict: bool) {
        let _ = self.stop.send(true);
        let deadline = tokio::time::Instant::now() + timeout;
        while let Ok(Some(result)) = tokio::time::timeout_at(deadline, self.tasks.join_next()).await
        {
            if let Err(error) = result {
                self.report(&format!("a writer task failed: {error}"), true);
            }
        }
        let unanswered = self.board.lock().waiting.iter().flatten().count();
        self.tasks.shutdown().await;
        if unanswered > 0 {
            let timeout = timeout.as_secs();
            let problem = format!("{unanswered} writes did not complete within {timeout} s");
            self.report(&problem, strict);
        }
        let client = self.client.timeout(timeout.max(CHECK_TIMEOUT));
        if let Err(problem) = check(&client, &self.board, &self.lanes).await {
            let problem = format!("the final read-back failed: {problem}");
            self.report(&problem, strict);
        }
    }

    fn report(&self, problem: &str, is_error: bool) {
        if !is_error {
            return super::print_line(&format!("warning: {problem}"));
        }
        self.board.record_error(problem);
    }
}

/// The task that writes one lane.
struct LaneWriter {
    index: usize,
    client: Client,
    board: Arc<Board>,
    lanes: Arc<Mutex<Vec<Lane>>>,
}

impl LaneWriter {
    async fn run(self, stop: watch::Receiver<bool>) {
        let mut pace = tokio::time::interval(PACE);
        pace.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut number = 1_u64;
        while !*stop.borrow() {
            pace.tick().await;
            let began = Instant::now();
            self.board.lock().waiting[self.index] = Some(began);
            while !self.write(number).await {
                tokio::time::sleep(RETRY_DELAY).await;
                if *stop.borrow() {
                    self.board.lock().waiting[self.index] = None;
                    return;
                }
            }
            self.record_latency(began.elapsed());
            number += 1;
        }
    }

    /// Attempts one write. Returns `false` if it was not applied and should be retried.
    async fn write(&self, number: u64) -> bool {
        let sql = "INSERT INTO writes (lane, number) VALUES (?, ?)";
        let result = self.client.execute(sql, parameters(self.index, number)).await;
        let mut lanes = self.lanes.lock().unwrap_or_else(PoisonError::into_inner);
        let mut state = self.board.lock();
        match result {
            Ok(_) => {
                lanes[self.index].last = number;
                state.stats.written += 1;
                true
            }
            // The write was definitely not applied.
            Err(Error::Shard(RequestError::NoQuorum { .. })) => {
                state.stats.refused += 1;
                false
            }
            Err(error) => {
                let lane = &mut lanes[self.index];
                lane.last = number;
                if lane.failed.len() < FAILED_MAX {
                    lane.failed.push(number);
                }
                let problem = describe_client_error(&error, &self.client.layout());
                drop(state);
                self.board.record_error(&problem);
                true
            }
        }
    }

    fn record_latency(&self, time: Duration) {
        let mut state = self.board.lock();
        state.waiting[self.index] = None;
        state.stats.longest = state.stats.longest.max(time);
        if time >= STALL {
            state.stats.last_stall = time;
        }
    }
}

async fn check_periodically(
    client: Client,
    board: Arc<Board>,
    lanes: Arc<Mutex<Vec<Lane>>>,
    mut stop: watch::Receiver<bool>,
) {
    loop {
        tokio::select! {
            _ = stop.wait_for(|stop| *stop) => return,
            () = tokio::time::sleep(CHECK_INTERVAL) => {}
        }
        // A check may fail while the cluster is down. Only the final one must succeed.
        let _ = check(&client, &board, &lanes).await;
    }
}

/// Counts all writes acknowledged so far with a linearizable read, which must see every one of
/// them.
async fn check(client: &Client, board: &Board, lanes: &Mutex<Vec<Lane>>) -> Result<(), String> {
    let written = lanes.lock().unwrap_or_else(PoisonError::into_inner).clone();
    let client = client.read_consistency(ReadConsistency::Linearizable);
    let (mut expected, mut found, mut duplicated) = (0, 0, 0);
    for (index, lane) in written.iter().enumerate() {
        let excluded: Vec<String> = lane.failed.iter().map(u64::to_string).collect();
        let sql = format!(
            "SELECT count(*), count(DISTINCT number) FROM writes \
             WHERE lane = ? AND number <= ? AND number NOT IN ({})",
            excluded.join(",")
        );
        let read = client.fetch_one::<(u64, u64)>(&sql, parameters(index, lane.last)).await;
        let (rows, distinct) =
            read.map_err(|error| describe_client_error(&error, &client.layout()))?;
        expected += lane.acknowledged();
        found += distinct;
        duplicated += rows - distinct;
    }
    let mut state = board.lock();
    let before = (state.stats.lost, state.stats.duplicated);
    let lost = expected.saturating_sub(found);
    (state.stats.expected, state.stats.found) = (expected, found);
    (state.stats.lost, state.stats.duplicated) = (lost, duplicated);
    drop(state);
    if (lost, duplicated) != before {
        board.event(format!("READ-BACK: {lost} writes lost, {duplicated} duplicated"));
    }
    Ok(())
}

fn parameters(lane: usize, number: u64) -> (i64, i64) {
    (i64::try_from(lane).unwrap_or(-1), i64::try_from(number).unwrap_or(i64::MAX))
}
