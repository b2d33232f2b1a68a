//! Resuming a lost transaction from its journal.

use super::*;
use crate::sql::{Digest, JournalStep, Origin, Reply, Resume};

/// A transaction as its client records it.
struct Recorded {
    id: TransactionId,
    origin: Origin,
    steps: Vec<JournalStep>,
}

impl Recorded {
    /// Begins a transaction that may write, and runs `steps` in it.
    fn writer(world: &mut World, at: usize, steps: &[Transaction]) -> Self {
        let origin = Origin::Session(open_session(world, at).session);
        let id = world.begin(at, TransactionMode::Immediate);
        let steps = steps.iter().map(|sql| record(sql, world.run_step(at, id, sql.clone())));
        Self { id, origin, steps: steps.collect() }
    }

    /// Begins a read-only transaction, and reads the rows 1 and 2 in separate steps.
    fn reader(world: &mut World, at: usize) -> Self {
        let op = world.begin_op(TransactionMode::ReadOnly(Consistency::AsConfigured));
        let first = world.query(at, "demo", op, select(1));
        let (id, origin) = (began(&first), Origin::Position(first.applied_at().unwrap()));
        let second = world.run_step(at, id, select(2));
        Self { id, origin, steps: vec![record(&select(1), first), record(&select(2), second)] }
    }

    fn resume(&self, world: &mut World, at: usize) -> Reply {
        let key = world.begin_op(TransactionMode::Immediate).begins().unwrap();
        let journal = self.steps.clone().into();
        let resume = Resume { key, replaces: self.id, origin: self.origin, journal };
        let reply = world.query(at, "demo", Op::Resume(resume.into()), Transaction::default());
        if let Reply::Began { transaction, .. } = reply {
            world.steps.insert(transaction, self.steps.len() as u64);
        }
        reply
    }
}

fn record(sql: &Transaction, reply: Reply) -> JournalStep {
    JournalStep { transaction: sql.clone(), digest: Digest::of_response(&reply.into()).unwrap() }
}

fn select(key: i64) -> Transaction {
    sql("SELECT v FROM t WHERE k = ?", &[key])
}

#[test]
fn next_owner_resumes_a_transaction_whose_results_are_unchanged() {
    let (mut world, log, owner, other) = owner_and_follower();
    // The second insert fails, and must do so again.
    let lost = Recorded::writer(&mut world, other, &[insert(1), insert(1), select(2)]);
    world.kill(owner);
    world.run(SECOND * 3);
    assert_done(&write(&mut world, other, insert(3)));
    let txn = began(&lost.resume(&mut world, other));
    assert_matches!(world.run_step(other, txn, insert(2)), Reply::Stepped { .. });
    assert_done(&world.commit(other, txn, None));
    world.run(SECOND / 10);
    assert_eq!(keys(&world, other, log), [1, 2, 3]);
}

#[test]
fn resuming_rolls_back_the_transaction_that_it_replaces() {
    let (mut world, log, owner, other) = owner_and_follower();
    let first = Recorded::writer(&mut world, other, &[insert(1)]);
    world.run_step(other, first.id, insert(2));
    let txn = began(&first.resume(&mut world, other));
    assert_lost(&world.commit(other, first.id, None), "rolled it back");
    assert_done(&world.commit(other, txn, None));
    world.run(SECOND / 10);
    assert_eq!(keys(&world, owner, log), [1]);
}

#[test]
fn transaction_whose_results_have_changed_is_not_resumed() {
    reaches!(ReplayMismatch);
    let (mut world, log, owner, other) = owner_and_follower();
    let lost = Recorded::writer(&mut world, other, &[insert(1), select(2)]);
    world.kill(owner);
    world.run(SECOND * 3);
    assert_done(&write(&mut world, other, insert(2)));
    assert_lost(&lost.resume(&mut world, other), "different results");
    assert_done(&write(&mut world, other, insert(3)));
    world.run(SECOND / 10);
    assert_eq!(keys(&world, other, log), [2, 3]);
}

#[test]
fn transaction_is_not_resumed_after_a_restore() {
    let (mut world, log, _, other) = owner_and_follower();
    let lost = Recorded::writer(&mut world, other, &[insert(1)]);
    assert_done(&world.query(other, "demo", Op::Rollback(lost.id), Transaction::default()));
    // The content stays the same, so the journal would match.
    let file = world[0].engine(log).to_file();
    stuck::restore(&mut world, log, file);
    assert_lost(&lost.resume(&mut world, other), "restored");
}

#[test]
fn any_copy_resumes_a_read_only_transaction_while_its_results_are_unchanged() {
    let (mut world, log, owner, holder) = owner_and_follower();
    let third = 3 - owner - holder;
    assert_done(&write(&mut world, owner, insert(1)));
    let lost = Recorded::reader(&mut world, holder);
    world.kill(holder);
    assert_done(&write(&mut world, owner, insert(3)));
    let txn = began(&lost.resume(&mut world, third));
    assert_eq!(txn.holder(), Some(world.id(third)));
    assert_done(&write(&mut world, owner, insert(2)));
    world.run(SECOND);
    assert_eq!(record(&select(2), world.run_step(third, txn, select(2))), lost.steps[1]);
    assert_lost(&lost.resume(&mut world, third), "different results");
    assert_eq!(world.shard(third, log).snapshot_count(), 1);
}
