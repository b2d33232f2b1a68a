//! Transactions and sessions belong to the user who began them.

use super::activity::{add_user, by, commit_as, try_begin};
use super::*;
use quorate_node::sql::{Journal, Origin, Resume, SessionId};

fn add_users(world: &mut World) -> [Arc<Caller>; 2] {
    [("ada", UserRole::Admin), ("bob", UserRole::Writer)]
        .map(|(name, role)| add_user(world, name, role))
}

fn send(world: &mut World, at: usize, caller: &Arc<Caller>, op: Op) -> Reply {
    let statements = match op {
        Op::Step(..) | Op::IdempotentWrite(_) => insert(99),
        _ => Work::default(),
    };
    world.query(at, "demo", op, by(caller, statements))
}

/// Every request that names the transaction `id`, which has run one step.
fn requests_for(id: TransactionId) -> [Op; 4] {
    let (key, mode) = (TransactionKey(0), TransactionMode::Deferred);
    let (origin, journal) = (Origin::Session(SessionId::default()), Journal::default());
    let resume = Arc::new(Resume { key, replaces: id, mode, origin, journal, grant: None });
    [Op::Step(id, 1), Op::Commit(id, 1, None, false), Op::Rollback(id), Op::Resume(resume)]
}

#[track_caller]
fn assert_denied(reply: &Reply) {
    assert_matches!(*reply, Reply::Failed(RequestError::Denied(_)));
}

#[test]
fn another_user_can_neither_continue_nor_end_a_transaction() {
    reaches!(ForeignTransactionRefused);
    let (mut world, log, owner, other) = owner_and_follower();
    let [ada, bob] = add_users(&mut world);
    let read_only = TransactionMode::ReadOnly(Consistency::Local);
    for (mode, step) in [
        (TransactionMode::Concurrent, insert(1)),
        (TransactionMode::Deferred, select_all()),
        (read_only, select_all()),
    ] {
        let id = began(&try_begin(&mut world, other, &ada, mode));
        world.run_step(other, id, by(&ada, step));
        for at in [owner, other] {
            for op in requests_for(id) {
                assert_denied(&send(&mut world, at, &bob, op));
            }
            let forged = TransactionId { user: by(&bob, select_all()).user(), ..id };
            for op in requests_for(forged) {
                send(&mut world, at, &bob, op);
            }
        }
        let reply = world.run_step(other, id, by(&ada, select_all()));
        assert_matches!(reply, Reply::Stepped { .. });
        assert_done(&commit_as(&mut world, other, &ada, id));
        assert_denied(&commit_as(&mut world, other, &bob, id));
    }
    world.run(SECOND);
    assert_eq!(keys(&world, owner, log), [1]);
}

#[test]
fn key_of_a_transaction_means_nothing_to_another_user() {
    let (mut world, _, _, other) = owner_and_follower();
    let [ada, bob] = add_users(&mut world);
    let begin = |key| Op::Begin(TransactionKey(key), TransactionMode::Deferred);
    let id = began(&send(&mut world, other, &ada, begin(1)));
    assert_ne!(began(&send(&mut world, other, &bob, begin(1))), id);
    for key in [1, 2] {
        send(&mut world, other, &bob, Op::Abandon(TransactionKey(key)));
    }
    assert_eq!(began(&send(&mut world, other, &ada, begin(1))), id);
    began(&send(&mut world, other, &ada, begin(2)));
}

#[test]
fn session_belongs_to_its_user_across_restarts_and_a_failover() {
    reaches!(ForeignSessionRefused);
    let (mut world, log, owner, other) = owner_and_follower();
    let [ada, bob] = add_users(&mut world);
    let reply = send(&mut world, other, &ada, Op::OpenSession);
    let Reply::Session { session } = reply else { panic!("{reply:?}") };
    let cluster = world.node(other).cluster().unwrap();
    let key = |sequence| IdempotencyKey { cluster, log, session, sequence, acknowledged: 0 };
    let write_after_bob = |world: &mut World, row: i64| {
        let key = key(row.unsigned_abs());
        assert_denied(&send(world, other, &bob, Op::IdempotentWrite(key)));
        let own = began(&try_begin(world, other, &bob, TransactionMode::Exclusive));
        world.query(other, "demo", Op::Step(own, 0), by(&bob, insert(9)));
        assert_denied(&send(world, other, &bob, Op::Commit(own, 1, Some(key), false)));
        send(world, other, &bob, Op::Rollback(own));
        assert_done(&world.query(other, "demo", Op::IdempotentWrite(key), by(&ada, insert(row))));
        // Nor does he get the cached response.
        assert_denied(&send(world, other, &bob, Op::IdempotentWrite(key)));
    };
    write_after_bob(&mut world, 1);
    for at in [other, (other + 1) % 3] {
        world.restart(at);
        world.run(SECOND * 3);
    }
    world.kill(owner);
    world.run(SECOND * 10);
    write_after_bob(&mut world, 2);
    world.run(SECOND);
    assert_eq!(keys(&world, other, log), [1, 2]);
}
