//! Clients that run interactive transactions side by side.

use super::*;
use quorate_node::engine::SnapshotKey;
use quorate_node::shard::TransactionCounters;
use quorate_node::sql::{Reply, SqlError};

/// The first value or the new rowid in a reply, or the code of its SQL error.
pub(crate) type Answer = Result<Option<i64>, i32>;

/// Chooses a transaction's next step from the values that it has seen. `None` commits.
pub(crate) type Script = fn(&[Option<i64>]) -> Option<Work>;

pub(crate) const CONFLICT: Answer = Err(SqlError::SQLITE_BUSY_SNAPSHOT);
/// Enough for a few requests that do not wait, and well below any patience.
pub(crate) const MOMENT: Duration = Duration::from_millis(50);

pub(crate) fn select(key: i64) -> Work {
    sql("SELECT v FROM t WHERE k = ?", &[key])
}

pub(crate) fn set(key: i64, value: i64) -> Work {
    sql("UPDATE t SET v = ? WHERE k = ?", &[value, key])
}

pub(crate) fn add(key: i64, amount: i64) -> Work {
    sql("UPDATE t SET v = v + ? WHERE k = ?", &[amount, key])
}

/// Inserts a row with a generated key.
pub(crate) fn append(value: i64) -> Work {
    sql("INSERT INTO t (v) VALUES (?)", &[value])
}

/// The [`Script`] that reads row 1 and writes it back, one greater.
pub(crate) fn read_then_write(seen: &[Option<i64>]) -> Option<Work> {
    match seen {
        [] => Some(select(1)),
        [value] => Some(set(1, value.unwrap() + 1)),
        _ => None,
    }
}

#[track_caller]
fn integer(value: &Value) -> i64 {
    let Value::Integer(integer) = value else { panic!("{value:?}") };
    *integer
}

#[track_caller]
pub(crate) fn value_of(reply: &Reply) -> Answer {
    match reply {
        Reply::Failed(RequestError::Sql(error)) => Err(error.code),
        Reply::Failed(error) => Err(error.conflict().unwrap_or_else(|| panic!("{error:?}")).code),
        _ => Ok(reply.rows().first().and_then(|result| {
            result.rows.first().map(|row| integer(&row[0])).or(result.last_insert_rowid)
        })),
    }
}

/// Three servers whose table has the rows (1, 1) and (2, 1).
pub(crate) struct Clients {
    pub world: World,
    pub log: LogId,
    pub owner: usize,
    /// The server that the clients use. It is not the owner.
    pub at: usize,
    /// The timeout of their requests, unless it is the usual one.
    timeout: Option<Duration>,
}

/// One of the clients of [`Clients::run_scripts`].
struct Scripted {
    request: CommandId,
    txn: Option<TransactionId>,
    seen: Vec<Option<i64>>,
    rounds_left: usize,
}

impl Clients {
    pub(crate) fn new() -> Self {
        Self::with(&Settings::default(), |_| {})
    }

    pub(crate) fn with(settings: &Settings, limit: impl Fn(&mut ShardLimits)) -> Self {
        let mut world = machines(3, &Defaults::default());
        world.machines.iter_mut().for_each(|it| limit(it.config.shards.as_mut().unwrap()));
        start_members(&mut world, &[0, 1, 2], &[0, 1, 2]);
        create_demo_with_table(&mut world, 2, settings);
        insert_keys(&mut world, 0, 1..3);
        world.run(SECOND * 3);
        let log = log(&world, 0, "demo");
        let owner = owner(&world, log);
        Self { world, log, owner, at: (owner + 1) % 3, timeout: None }
    }

    /// Lets the requests outlast a transaction that idles for as long as it may.
    pub(crate) fn patient(self) -> Self {
        Self { timeout: Some(idle_max() * 4), ..self }
    }

    #[track_caller]
    pub(crate) fn begin(&mut self, mode: TransactionMode) -> TransactionId {
        self.world.begin(self.at, mode)
    }

    /// Begins a transaction, and runs `steps` in it, which must succeed.
    #[track_caller]
    pub(crate) fn begin_with(&mut self, mode: TransactionMode, steps: &[Work]) -> TransactionId {
        let txn = self.begin(mode);
        for step in steps {
            self.step(txn, step.clone()).unwrap();
        }
        txn
    }

    pub(crate) fn send(&mut self, op: Op, sql: Work) -> CommandId {
        match self.timeout {
            Some(timeout) => self.world.submit(self.at, ("demo", None), op, sql, timeout),
            None => self.world.sql(self.at, "demo", op, sql),
        }
    }

    pub(crate) fn send_step(&mut self, txn: TransactionId, sql: Work) -> CommandId {
        let op = self.world.step_op(txn);
        self.send(op, sql)
    }

    pub(crate) fn send_commit(&mut self, txn: TransactionId) -> CommandId {
        self.send(self.world.commit_op(txn, None), Work::default())
    }

    pub(crate) fn reply(&mut self, request: CommandId) -> Reply {
        await_reply(&mut self.world, self.at, request)
    }

    /// Whether `request` is still unanswered after `time`.
    pub(crate) fn waits(&mut self, request: CommandId, time: Duration) -> bool {
        !self.world.until(time, |w| w[self.at].sql_replies.contains_key(&request))
    }

    /// The answer to `request`, which must take about this long from now.
    #[track_caller]
    pub(crate) fn answer_after(&mut self, request: CommandId, expected: Duration) -> Answer {
        let start = self.world.now;
        let answer = value_of(&self.reply(request));
        let time = self.world.now.since(start);
        assert!(time.abs_diff(expected) <= MOMENT, "{answer:?} took {time:?}, not {expected:?}");
        answer
    }

    /// The answer to `request`, which must not wait for anything.
    #[track_caller]
    pub(crate) fn answer(&mut self, request: CommandId) -> Answer {
        self.answer_after(request, Duration::ZERO)
    }

    /// Runs a step that must not wait.
    #[track_caller]
    pub(crate) fn step(&mut self, txn: TransactionId, sql: Work) -> Answer {
        let request = self.send_step(txn, sql);
        self.answer(request)
    }

    /// Runs a commit that must succeed without waiting.
    #[track_caller]
    pub(crate) fn commit(&mut self, txn: TransactionId) {
        let request = self.send_commit(txn);
        assert_eq!(self.answer(request), Ok(None));
    }

    #[track_caller]
    pub(crate) fn roll_back(&mut self, txn: TransactionId) {
        let request = self.send(Op::Rollback(txn), Work::default());
        assert_eq!(self.answer(request), Ok(None));
    }

    /// Runs a write outside any transaction, which must succeed after about this long.
    #[track_caller]
    pub(crate) fn write_after(&mut self, sql: Work, expected: Duration) -> Option<i64> {
        let request = self.send(Op::Write, sql);
        self.answer_after(request, expected).unwrap()
    }

    #[track_caller]
    pub(crate) fn write(&mut self, sql: Work) -> Option<i64> {
        self.write_after(sql, Duration::ZERO)
    }

    /// The rows in the copy of the clients' server, once that has caught up.
    pub(crate) fn rows(&mut self) -> Vec<(i64, i64)> {
        self.world.run(SECOND / 5);
        let table = self.world[self.at].engine(self.log).table("t");
        table.iter().map(|(key, value)| (*key, integer(value))).collect()
    }

    pub(crate) fn lock_holder(&self) -> Option<TransactionId> {
        self.world.shard(self.owner, self.log).lock_holder()
    }

    pub(crate) fn counters(&self) -> TransactionCounters {
        self.world.shard(self.owner, self.log).transaction_counters()
    }

    /// The number of workspaces in the owner's engine, once its calls have completed.
    pub(crate) fn workspaces(&mut self) -> usize {
        self.world.run(STEP * 5);
        let mut engine = self.world[self.owner].engine(self.log).clone();
        (0..10_000).filter(|key| engine.close_snapshot(SnapshotKey(*key))).count()
    }

    fn send_begin(&mut self, mode: TransactionMode) -> CommandId {
        let op = self.world.begin_op(mode);
        self.send(op, Work::default())
    }

    /// Lets 16 clients run `script` 10 times each, all at once. No request may fail.
    pub(crate) fn run_scripts(&mut self, mode: TransactionMode, script: Script) {
        let mut clients = Vec::from_iter((0..16).map(|_| Scripted {
            request: self.send_begin(mode),
            txn: None,
            seen: Vec::new(),
            rounds_left: 10,
        }));
        while !clients.is_empty() {
            self.world.run(STEP);
            clients.retain_mut(|client| self.advance(client, mode, script));
        }
    }

    /// Sends the client's next request if it has a reply. Returns whether the client continues.
    fn advance(&mut self, client: &mut Scripted, mode: TransactionMode, script: Script) -> bool {
        match self.world[self.at].sql_replies.get(&client.request) {
            None => return true,
            Some(Reply::Began { transaction, .. }) => client.txn = Some(*transaction),
            Some(reply @ Reply::Stepped { .. }) => client.seen.push(value_of(reply).unwrap()),
            Some(reply) => {
                assert_done(reply);
                (client.txn, client.seen) = (None, Vec::new());
                client.rounds_left -= 1;
            }
        }
        client.request = match (client.txn, script(&client.seen)) {
            _ if client.rounds_left == 0 => return false,
            (None, _) => self.send_begin(mode),
            (Some(txn), Some(sql)) => self.send_step(txn, sql),
            (Some(txn), None) => self.send_commit(txn),
        };
        true
    }
}

pub(crate) fn reader_patience() -> Duration {
    ShardLimits::default().reader_patience()
}

pub(crate) fn writer_patience() -> Duration {
    ShardLimits::default().writer_patience()
}

/// How long a transaction that has written may idle while others wait for it.
pub(crate) fn idle_max() -> Duration {
    ShardLimits::default().interactive_idle_timeout
}
