//! The next holder of the write lock runs while commits are pending, and never sees them.

use super::super::*;
use super::world::*;
use quorate_engine::{SnapshotKey, Work};
use quorate_raft::marks::reaches;
use quorate_sql::{
    ClientConnection, Consistency, SqlErrorKind, TransactionId, TransactionKey, TransactionMode,
    Value,
};

/// An owner whose messages are not delivered until the world settles.
struct Owner {
    world: World,
    node: NodeId,
    /// The `Begin`s that wait for the lock, in order.
    waiting: VecDeque<RequestId>,
}

impl Owner {
    fn new() -> Self {
        let (mut world, node) = World::caught_up(&[A, B, C]);
        world.run(100);
        Self { world, node, waiting: VecDeque::new() }
    }

    /// Queues `count` transactions for the lock, of which the first gets it.
    fn with_waiters(count: usize) -> Self {
        let mut owner = Self::new();
        let first = owner.world.open_transaction(owner.node);
        owner.waiting = (0..count).map(|_| owner.world.begin(owner.node)).collect();
        owner.world.rollback(owner.node, first);
        owner.world.settle();
        owner
    }

    /// Returns a pending commit that inserts the key 1, and the transaction that holds the lock
    /// after it.
    fn with_successor(count: usize) -> (Self, RequestId, TransactionId) {
        let mut owner = Self::with_waiters(count);
        let commit = owner.commit_step(append());
        let successor = owner.holder();
        (owner, commit, successor)
    }

    /// The next transaction, which must have begun.
    #[track_caller]
    fn holder(&mut self) -> TransactionId {
        self.world.began(self.waiting.pop_front().unwrap())
    }

    /// Lets the owner do what it can without its followers.
    fn work(&mut self, request: RequestId) -> RequestId {
        while self.world.step_engine(self.node) || self.world.persist(self.node) {}
        request
    }

    fn step(&mut self, txn: TransactionId, sql: Work) -> RequestId {
        let request = self.world.step(self.node, txn, sql);
        self.work(request)
    }

    fn commit(&mut self, txn: TransactionId) -> RequestId {
        let request = self.world.finish(self.node, txn, None);
        self.work(request)
    }

    fn roll_back(&mut self, txn: TransactionId) -> RequestId {
        let request = self.world.rollback(self.node, txn);
        self.work(request)
    }

    /// Lets the next transaction run `sql`, which must not wait, and returns its commit.
    #[track_caller]
    fn commit_step(&mut self, sql: Work) -> RequestId {
        let txn = self.holder();
        let step = self.step(txn, sql);
        assert!(self.world.replies[&step].error().is_none());
        self.commit(txn)
    }

    fn begin_concurrent(&mut self, key: u64) -> TransactionId {
        let op = Op::Begin(TransactionKey(key), TransactionMode::Concurrent);
        let begin = self.world.send(self.node, Work::default(), op);
        self.world.began(begin)
    }

    fn is_answered(&self, request: RequestId) -> bool {
        self.world.replies.contains_key(&request)
    }

    /// The number of rows in the reply to a query.
    #[track_caller]
    fn seen(&self, request: RequestId) -> usize {
        self.world.replies[&request].rows()[0].rows.len()
    }

    #[track_caller]
    fn rowid(&self, request: RequestId) -> Option<i64> {
        self.world.replies[&request].rows()[0].last_insert_rowid
    }

    fn keys(&self) -> Vec<i64> {
        Vec::from_iter(self.world.keys(self.node))
    }

    /// Closes the engine's workspaces behind the shard's back, and returns how many there were.
    fn drop_workspaces(&mut self) -> usize {
        let engine = &mut self.world.host(self.node).engine;
        (0..1000).filter(|key| engine.close_snapshot(SnapshotKey(*key))).count()
    }
}

fn append() -> Work {
    sql_with("INSERT INTO t (v) VALUES (?)", [Value::Integer(0)])
}

fn value(key: i64) -> Work {
    sql_with("SELECT v FROM t WHERE k = ?", [Value::Integer(key)])
}

#[test]
fn independent_transactions_do_not_wait_for_pending_commits_which_then_share_an_entry() {
    reaches!(LockHandedOn);
    let mut owner = Owner::with_waiters(5);
    let last = owner.world.shard(owner.node).log().last_index();
    let commits = [(); 4].map(|()| owner.commit_step(append()));
    owner.holder();
    let outside = owner.world.read(owner.node, Consistency::Local);
    owner.work(outside);
    assert_eq!(owner.seen(outside), 0);
    assert!(!commits.iter().any(|commit| owner.is_answered(*commit)));

    // They commit and become visible although the holder of the lock idles.
    owner.world.run(20);
    let indexes = commits.map(|commit| owner.world.done_at(commit).index.0 - last.0);
    assert_eq!((indexes, owner.keys()), ([1, 1, 2, 2], vec![1, 2, 3, 4]));
}

#[test]
fn row_count_or_error_that_depends_on_a_pending_commit_waits_for_it() {
    reaches!(SuccessorWaited);
    let delete = sql_with("DELETE FROM t WHERE k = ?", [Value::Integer(1)]);
    for (sql, rows, affected) in
        [(select(), 1, 0), (value(1), 1, 0), (add(1, 5), 0, 1), (delete, 0, 1)]
    {
        let (mut owner, _, successor) = Owner::with_successor(2);
        let step = owner.step(successor, sql);
        assert!(!owner.is_answered(step));
        owner.world.settle();
        assert_eq!(
            (owner.seen(step), owner.world.replies[&step].rows()[0].affected),
            (rows, affected)
        );
    }
    let (mut owner, _, successor) = Owner::with_successor(2);
    let duplicate = owner.step(successor, insert(1));
    assert!(!owner.is_answered(duplicate));
    owner.world.settle();
    assert_eq!(owner.world.error(duplicate).sql_kind(), Some(SqlErrorKind::Constraint));
}

#[test]
fn third_transaction_never_reads_a_row_that_a_crash_removes() {
    let (mut owner, _, second) = Owner::with_successor(3);
    owner.commit(second);
    let third = owner.holder();
    let read = owner.step(third, select());
    owner.world.isolate(owner.node);
    owner.world.run(6000);
    assert!(owner.world.replies[&read].error().is_some());
    assert!(owner.world.keys(owner.world.owner().unwrap()).is_empty());
}

#[test]
fn increments_of_one_row_do_not_wait_until_it_is_read() {
    let mut owner = Owner::new();
    owner.world.write_ok(owner.node, insert(1));
    let before = super::world::value(&owner.world, 1);
    owner.waiting = (0..3).map(|_| owner.world.begin(owner.node)).collect();
    owner.world.settle();
    for _ in 0..2 {
        owner.commit_step(add(1, 10));
    }
    let third = owner.holder();
    let (update, read) = (owner.step(third, add(1, 10)), owner.step(third, value(1)));
    assert!(owner.is_answered(update) && !owner.is_answered(read));
    owner.world.run(20);
    let Some(Value::Integer(before)) = before else { panic!("{before:?}") };
    assert_eq!(owner.world.replies[&read].rows()[0].rows, [[Value::Integer(before + 30)]]);
}

#[test]
fn rollback_waits_for_nothing_and_leaves_no_gap() {
    let (mut owner, _, successor) = Owner::with_successor(3);
    owner.step(successor, append());
    let rollback = owner.roll_back(successor);
    assert!(owner.is_answered(rollback));
    owner.commit_step(append());
    owner.world.run(20);
    assert_eq!(owner.keys(), [1, 2]);
}

#[test]
fn transaction_fails_if_its_rowid_follows_a_commit_that_is_refused() {
    let (mut owner, first, refused) = Owner::with_successor(9);
    owner.step(refused, append());
    let session = quorate_sql::SessionId { at: Position::ZERO, number: 7 };
    let expired = owner.world.finish(owner.node, refused, Some(idempotency_key(session, 1, 0)));
    let follower = owner.commit_step(append());
    owner.world.run(20);
    owner.world.assert_done(first);
    assert_eq!(owner.world.error(expired), RequestError::SessionExpired);
    assert!(owner.world.error(follower).conflict().is_some());
    let next = owner.commit_step(append());
    owner.world.run(20);
    owner.world.assert_done(next);
    assert_eq!(owner.keys(), [1, 2]);
}

#[test]
fn replayable_transaction_takes_no_rowid_after_a_direct_client() {
    let (mut owner, _, successor) = Owner::with_successor(2);
    let mut sql = append();
    sql.connection = Some(ClientConnection(1));
    let step = owner.step(successor, sql);
    assert_eq!(owner.world.shard(owner.node).transactions.waiters(), 0);
    assert!(owner.world.shard(owner.node).reads.has_pending() && !owner.is_answered(step));
    owner.world.settle();
    assert_eq!((owner.rowid(step), owner.keys()), (Some(2), vec![1]));
}

#[test]
fn transaction_without_its_workspace_gets_the_same_rowids_again() {
    let (mut owner, _, successor) = Owner::with_successor(2);
    owner.step(successor, append());
    assert_eq!(owner.drop_workspaces(), 1);
    let step = owner.step(successor, append());
    assert_eq!(owner.rowid(step), Some(3));
}

#[test]
fn holder_moves_to_the_writer_for_a_schema_change_or_after_a_while() {
    let create = || sql("CREATE TABLE u (k INTEGER PRIMARY KEY, v)");
    for (pause, step) in [(0, create()), (200, insert(3))] {
        let (mut owner, _, successor) = Owner::with_successor(2);
        owner.step(successor, append());
        owner.world.run(pause);
        let step = owner.step(successor, step);
        owner.world.settle();
        assert!(owner.world.replies[&step].error().is_none());
        assert!(owner.world.shard(owner.node).transactions.uses_writer());
        let commit = owner.commit(successor);
        owner.world.settle();
        owner.world.assert_done(commit);
        assert_eq!(owner.keys()[..2], [1, 2]);
    }
}

#[test]
fn other_writes_keep_their_place_between_lock_holders() {
    let (mut owner, _, successor) = Owner::with_successor(2);
    let write = owner.world.write(owner.node, insert(7));
    owner.waiting.push_back(owner.world.begin(owner.node));
    owner.step(successor, append());
    owner.world.run(20);
    assert!(!owner.is_answered(write));
    let commit = owner.commit(successor);
    owner.world.run(20);
    [commit, write].into_iter().for_each(|request| owner.world.assert_done(request));
    owner.commit_step(append());
    owner.world.run(20);
    assert_eq!(owner.keys(), [1, 2, 7, 8]);
}

#[test]
fn holder_waits_for_an_earlier_batch_whose_changes_are_not_known() {
    let mut owner = Owner::new();
    let write = owner.world.write(owner.node, insert(7));
    owner.waiting.push_back(owner.world.begin(owner.node));
    owner.work(write);
    let txn = owner.holder();
    let step = owner.step(txn, append());
    assert!(!owner.is_answered(step));
    owner.world.settle();
    assert_eq!(owner.rowid(step), Some(8));
}

#[test]
fn workspace_is_closed_when_its_transaction_moves_to_the_writer() {
    for moves in [false, true] {
        let mut owner = Owner::with_waiters(2);
        let txn = owner.holder();
        owner.step(txn, insert(1));
        if moves {
            owner.world.step(owner.node, txn, sql("CREATE TABLE u (k INTEGER PRIMARY KEY, v)"));
            // The engine begins the transaction, and has yet to run the step.
            owner.world.step_engine(owner.node);
            assert!(owner.world.shard(owner.node).transactions.uses_writer());
        }
        assert_eq!(owner.drop_workspaces(), usize::from(!moves));
    }
}

#[test]
fn concurrent_transactions_take_the_end_of_a_table_before_the_last_commit_is_durable() {
    let mut owner = Owner::new();
    let txns = [1, 2, 3, 4].map(|key| owner.begin_concurrent(key));
    let steps = txns.map(|txn| owner.step(txn, append()));
    let commits = txns.map(|txn| owner.commit(txn));
    assert_eq!(
        (steps.map(|step| owner.rowid(step)), owner.keys()),
        ([1, 2, 3, 4].map(Some), vec![])
    );
    assert_eq!(owner.world.shard(owner.node).lock_holder(), None);
    owner.world.run(20);
    commits.into_iter().for_each(|commit| owner.world.assert_done(commit));
    assert_eq!(owner.keys(), [1, 2, 3, 4]);
}

#[test]
fn conflict_over_a_rowid_waits_for_the_commit_that_has_taken_it() {
    let mut owner = Owner::new();
    let [idle, other] = [1, 2].map(|key| owner.begin_concurrent(key));
    owner.step(idle, append());
    owner.world.run(4000);
    let step = owner.step(other, append());
    owner.world.run(1500);
    assert_eq!(owner.rowid(step), Some(1));
    owner.commit(other);
    let step = owner.step(idle, append());
    assert!(!owner.is_answered(step));
    owner.world.settle();
    assert!(owner.world.error(step).conflict().is_some());
}

#[test]
fn step_waits_for_an_acknowledged_write_even_if_an_earlier_one_has_timed_out_on_it() {
    let Owner { mut world, node, .. } = Owner::new();
    let write = world.write(node, insert(1));
    world.step_engine(node);
    world.settle_but(&[node]);
    world.assert_done(write);
    let begin =
        world.send(node, Work::default(), Op::Begin(TransactionKey(1), TransactionMode::Deferred));
    world.settle_but(&[node]);
    let step = Op::Step(world.began(begin), 0);
    let first = world.send_within(node, select(), step.clone(), Duration::from_millis(50));
    world.run_but(200, &[node]);
    assert_eq!(world.error(first), RequestError::TimedOut);

    let second = world.send(node, select(), step);
    // A real engine would run it beside the slow commit.
    let is_step = |call: &EngineCall| matches!(call.kind, EngineCallKind::PrivateStep(..));
    assert!(!world.hosts[&node].calls.iter().any(is_step));
    world.settle();
    assert_eq!(world.replies[&second].rows()[0].rows.len(), 1);
}
