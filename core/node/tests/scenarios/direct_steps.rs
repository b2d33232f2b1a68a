//! Steps of transactions that do not pass through the node, and their way to it if they need it.

use super::clients::*;
use super::*;
use quorate_node::DirectStep;
use quorate_node::shard::{EngineCall, EngineCallKind, EngineResponse};
use quorate_node::sql::Request;
use quorate_node::sql::TransactionMode::{Concurrent, Immediate};

fn at_owner() -> Clients {
    let mut db = Clients::new();
    db.at = db.owner;
    db
}

fn try_start(db: &mut Clients, op: Op, transaction: Work) -> Option<Box<DirectStep>> {
    let database = "demo".to_owned();
    let request = Request { database, shard: None, op, transaction, timeout: SECOND * 5 };
    let number = db.world.next_command_id().0;
    db.world[db.at].permits.start_step(db.world.now, &request, || number)
}

fn start(db: &mut Clients, txn: TransactionId, sql: Work) -> Box<DirectStep> {
    let op = db.world.step_op(txn);
    try_start(db, op, sql).expect("the table is lent")
}

/// Makes the step's engine call. Returns its answer, unless the step needs the node.
fn run(db: &mut Clients, step: &mut DirectStep) -> Option<Answer> {
    let (key, work, options) = step.call()?;
    let kind =
        EngineCallKind::PrivateStep(step.request.id, key, work.clone(), Box::new(options.clone()));
    let response =
        db.world.machines[db.at].execute(db.log, &EngineCall { epoch: step.epoch, kind });
    let Some(EngineResponse::PrivateStepped(_, Ok(result))) = response else {
        panic!("{response:?}")
    };
    step.finish(db.world.now, result).map(|response| value_of(&response.reply))
}

fn hand_over(db: &mut Clients, step: Box<DirectStep>) -> CommandId {
    let id = db.world.next_command_id();
    db.world.input(db.at, Input::DirectStep { id, step });
    id
}

#[test]
fn steps_run_without_the_node_and_commit_with_the_others() {
    reaches!(StepAnsweredDirectly);
    for mode in [Immediate, Concurrent] {
        let mut db = at_owner();
        let txn = db.begin_with(mode, &[add(1, 1)]);
        for (sql, value) in [(add(2, 5), None), (select(2), Some(6)), (select(1), Some(2))] {
            let mut step = start(&mut db, txn, sql);
            assert_eq!(run(&mut db, &mut step), Some(Ok(value)));
        }
        db.commit(txn);
        assert_eq!(db.rows(), [(1, 2), (2, 6)]);
    }
}

#[test]
fn step_that_is_handed_over_takes_effect_once() {
    for has_run in [false, true] {
        let mut db = at_owner();
        let txn = db.begin_with(Immediate, &[add(1, 1)]);
        let mut step = start(&mut db, txn, add(1, 10));
        if has_run {
            // This takes the table back.
            db.lock_holder();
            assert_eq!(run(&mut db, &mut step), None);
        }
        let request = hand_over(&mut db, step);
        assert_eq!(db.answer(request), Ok(None));
        db.commit(txn);
        assert_eq!(db.rows()[0], (1, 12));
    }
}

#[test]
fn direct_step_returns_no_row_that_a_pending_commit_changes() {
    let mut db = at_owner();
    let first = db.begin_with(Immediate, &[add(1, 1)]);
    db.world.machines[db.at].engine = MOMENT * 2;
    db.send_commit(first);
    db.world.machines[db.at].engine = Duration::ZERO;
    let second = db.begin_with(Immediate, &[add(2, 1)]);
    let mut step = start(&mut db, second, select(1));
    assert_eq!(run(&mut db, &mut step), None);
    let request = hand_over(&mut db, step);
    assert_eq!(value_of(&db.reply(request)), Ok(Some(2)));
}

#[test]
fn step_of_a_transaction_that_ends_meanwhile_fails_and_leaves_no_workspace() {
    reaches!(DirectStepOvertaken);
    let mut db = at_owner();
    let txn = db.begin_with(Immediate, &[add(1, 1)]);
    let mut step = start(&mut db, txn, add(1, 10));
    db.begin(Concurrent);
    db.roll_back(txn);
    assert_eq!(run(&mut db, &mut step), None);
    let request = hand_over(&mut db, step);
    assert_lost(&db.reply(request), "rolled it back");
    assert_eq!((db.rows()[0], db.workspaces()), ((1, 1), 0));
}

#[test]
fn no_step_bypasses_an_owner_without_a_lease_or_another_request() {
    let mut db = at_owner();
    let txn = db.begin_with(Immediate, &[add(1, 1)]);
    let mut step = start(&mut db, txn, select(1));
    assert!(try_start(&mut db, Op::Step(txn, 1), select(1)).is_none());
    assert_eq!(run(&mut db, &mut step), Some(Ok(Some(2))));
    // Afterwards no time limit is due before the lease ends.
    db.world.run(MOMENT);
    assert_eq!(db.step(txn, select(1)), Ok(Some(2)));
    // The node is paused, so it takes nothing back.
    db.world.now = db.world.shard(db.at, db.log).log().lease_end();
    assert!(try_start(&mut db, Op::Step(txn, 3), select(1)).is_none());
}
