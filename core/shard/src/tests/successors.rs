//! Handing the write lock on while commits are pending.

use super::super::*;
use super::world::*;
use quorate_engine::{SnapshotKey, Work};
use quorate_raft::marks::reaches;
use quorate_sql::{
    Consistency, Predecessors, SqlErrorKind, TransactionId, TransactionKey, TransactionMode, Value,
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
        let commit = owner.commit_insert(1);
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

    /// Lets the next transaction insert `key`, and returns its commit.
    #[track_caller]
    fn commit_insert(&mut self, key: i64) -> RequestId {
        let txn = self.holder();
        self.step(txn, insert(key));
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

    /// The number of rows in the reply to a [`select`], and whether they depend on pending commits.
    #[track_caller]
    fn seen(&self, request: RequestId) -> (usize, bool) {
        let is_pending = self.world.predecessors.get(&request) == Some(&Predecessors::Pending);
        (self.world.replies[&request].rows()[0].rows.len(), is_pending)
    }

    fn keys(&self) -> Vec<i64> {
        Vec::from_iter(self.world.keys(self.node))
    }

    /// Closes the engine's workspaces behind the shard's back, and returns how many there were.
    fn drop_workspaces(&mut self) -> usize {
        let engine = &mut self.world.host(self.node).engine;
        (0..1000).filter(|key| engine.close_snapshot(SnapshotKey(*key))).count()
    }

    #[track_caller]
    fn assert_lost(&self, request: RequestId, expected: &str) {
        let error = self.world.error(request).to_string();
        assert!(error.contains(expected), "{error}");
    }
}

fn append() -> Work {
    sql_with("INSERT INTO t (v) VALUES (?)", [Value::Integer(0)])
}

#[test]
fn successors_see_pending_commits_which_then_share_an_entry() {
    reaches!(LockHandedOn);
    let mut owner = Owner::with_waiters(5);
    let last = owner.world.shard(owner.node).log().last_index();
    let commits = [1, 2, 3, 4].map(|key| owner.commit_insert(key));
    let idle = owner.holder();
    let inside = owner.step(idle, select());
    assert_eq!(owner.seen(inside), (4, true));
    let outside = owner.world.read(owner.node, Consistency::Local);
    owner.work(outside);
    assert_eq!(owner.seen(outside), (0, false));
    assert!(!commits.iter().any(|commit| owner.is_answered(*commit)));

    // They commit and become visible although the holder of the lock idles.
    owner.world.run(20);
    let indexes = commits.map(|commit| owner.world.done_at(commit).index.0 - last.0);
    assert_eq!(indexes, [1, 1, 2, 2]);
    let outside = owner.world.read(owner.node, Consistency::Local);
    owner.work(outside);
    let inside = owner.step(idle, select());
    assert_eq!([owner.seen(outside), owner.seen(inside)], [(4, false); 2]);
}

#[test]
fn commit_without_changes_waits_for_its_predecessors_but_hands_the_lock_on() {
    let (mut owner, first, reader) = Owner::with_successor(3);
    owner.step(reader, select());
    let commit = owner.commit(reader);
    let third = owner.holder();
    let read = owner.step(third, select());
    assert_eq!(owner.seen(read), (1, true));
    assert!(!owner.is_answered(commit));
    owner.world.settle();
    [first, commit].into_iter().for_each(|commit| owner.world.assert_done(commit));
}

#[test]
fn rollback_waits_for_its_predecessors_and_does_not_undo_them() {
    let (mut owner, first, successor) = Owner::with_successor(3);
    owner.step(successor, insert(2));
    let rollback = owner.roll_back(successor);
    assert!(!owner.is_answered(rollback) && !owner.is_answered(owner.waiting[0]));
    owner.world.settle();
    owner.world.assert_done(first);
    assert_eq!(owner.world.predecessors[&rollback], Predecessors::Committed);
    let third = owner.holder();
    let read = owner.step(third, select());
    assert_eq!((owner.seen(read), owner.keys()), ((1, false), vec![1]));
}

#[test]
fn successor_of_a_commit_that_a_new_owner_lacks_never_ends_successfully() {
    for commits in [true, false] {
        let (mut owner, _, reader) = Owner::with_successor(2);
        owner.step(reader, select());
        let end = if commits { owner.commit(reader) } else { owner.roll_back(reader) };
        owner.world.isolate(owner.node);
        owner.world.run(6000);
        assert_eq!(owner.world.replies[&end].error().is_some(), commits);
        assert_eq!(owner.world.predecessors.get(&end), None);
        assert!(owner.world.keys(owner.world.owner().unwrap()).is_empty());
    }
}

#[test]
fn successors_of_a_refused_commit_are_lost() {
    reaches!(PredecessorFailed);
    let (mut owner, first, refused) = Owner::with_successor(9);
    owner.step(refused, insert(2));
    let session = quorate_sql::SessionId { at: Position::ZERO, number: 7 };
    let expired = owner.world.finish(owner.node, refused, Some(idempotency_key(session, 1, 0)));
    let committing = owner.commit_insert(3);
    let open = owner.holder();
    owner.step(open, select());
    owner.world.run(20);
    owner.world.assert_done(first);
    assert_eq!(owner.world.error(expired), RequestError::SessionExpired);
    let step = owner.step(open, select());
    for request in [committing, step] {
        owner.assert_lost(request, "held the write lock before it has failed to commit");
    }
    let next = owner.holder();
    let read = owner.step(next, select());
    assert_eq!((owner.seen(read), owner.keys()), ((1, false), vec![1]));
}

#[test]
fn error_is_never_due_to_a_pending_commit() {
    reaches!(SuccessorWaited);
    let (mut owner, _, successor) = Owner::with_successor(2);
    owner.step(successor, insert(2));
    let duplicate = owner.step(successor, insert(1));
    assert!(!owner.is_answered(duplicate));
    owner.world.settle();
    assert_eq!(owner.world.error(duplicate).sql_kind(), Some(SqlErrorKind::Constraint));
    let commit = owner.commit(successor);
    owner.world.settle();
    owner.world.assert_done(commit);
    assert_eq!((owner.keys(), owner.drop_workspaces()), (vec![1, 2], 0));
}

#[test]
fn successor_without_its_workspace_waits_instead_of_reading_an_older_state() {
    let (mut owner, _, successor) = Owner::with_successor(2);
    owner.step(successor, insert(2));
    assert_eq!(owner.drop_workspaces(), 1);
    let read = owner.step(successor, select());
    assert!(!owner.is_answered(read));
    owner.world.settle();
    assert_eq!(owner.seen(read), (2, false));
}

#[test]
fn successor_moves_to_the_writer_for_a_schema_change_or_after_a_while() {
    let create = || sql("CREATE TABLE u (k INTEGER PRIMARY KEY, v)");
    for (pause, step) in [(0, create()), (200, insert(3))] {
        let (mut owner, _, successor) = Owner::with_successor(2);
        owner.step(successor, insert(2));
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
    let write = owner.world.write(owner.node, add(1, 5));
    let later = owner.world.begin(owner.node);
    owner.step(successor, select());
    owner.step(successor, insert(2));
    owner.world.run(20);
    assert!(!owner.is_answered(write));
    let commit = owner.commit(successor);
    assert!(!owner.is_answered(later));
    owner.world.run(20);
    [commit, write].into_iter().for_each(|request| owner.world.assert_done(request));
    owner.world.began(later);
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
fn workspace_is_handed_on_only_so_often() {
    let mut owner = Owner::with_waiters(4);
    owner.world.with(owner.node, |shard, _| shard.env.limits.lock_handovers_max = 2);
    (1..=3).for_each(|key| _ = owner.commit_insert(key));
    assert!(!owner.is_answered(owner.waiting[0]));
    owner.world.run(20);
    assert_eq!((owner.keys(), owner.drop_workspaces()), (vec![1, 2, 3], 0));
    owner.holder();
}

/// Four concurrent transactions append a row each. Returns the third, which has taken over from the
/// second, with its step and that of the fourth.
fn taking_turns_at_a_table() -> (Owner, TransactionId, [RequestId; 2]) {
    let mut owner = Owner::new();
    let txns = [1, 2, 3, 4].map(|key| owner.begin_concurrent(key));
    let steps = txns.map(|txn| owner.step(txn, append()));
    owner.commit(txns[0]);
    owner.world.run(20);
    owner.commit(txns[1]);
    (owner, txns[2], [steps[2], steps[3]])
}

#[test]
fn concurrent_transactions_take_the_end_of_a_table_before_the_last_commit_is_durable() {
    let (mut owner, third, steps) = taking_turns_at_a_table();
    let commit = owner.commit(third);
    let ids = steps.map(|step| owner.world.replies[&step].rows()[0].last_insert_rowid);
    assert_eq!((ids, owner.keys()), ([Some(3), Some(4)], vec![1]));
    owner.world.run(20);
    owner.world.assert_done(commit);
    assert_eq!(owner.keys(), [1, 2, 3]);
}

#[test]
fn concurrent_successor_gives_up_the_lock_to_another_write_and_then_sees_nothing_pending() {
    let (mut owner, third, _) = taking_turns_at_a_table();
    assert_eq!(owner.world.shard(owner.node).lock_holder(), Some(third));
    let write = owner.world.write(owner.node, add(1, 5));
    assert_eq!(owner.world.shard(owner.node).lock_holder(), None);
    let step = owner.step(third, add(2, 5));
    assert!(!owner.is_answered(step));
    owner.world.run(20);
    owner.world.assert_done(write);
    assert_eq!(owner.world.replies[&step].rows()[0].affected, 1);
    let commit = owner.commit(third);
    owner.world.run(20);
    owner.world.assert_done(commit);
}
