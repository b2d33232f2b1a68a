//! Resuming a lost transaction from its journal.

use super::activity::{add_user, by};
use super::clients::{Clients, MOMENT, add, append, select, value_of};
use super::*;
use quorate_node::sql::TransactionMode::{Concurrent, Deferred, Immediate};
use quorate_node::sql::{ClientConnection, Digest, Grant, JournalStep, Origin, Reply, Resume};

/// A transaction as its client records it.
struct Recorded {
    id: TransactionId,
    mode: TransactionMode,
    origin: Origin,
    steps: Vec<JournalStep>,
    grant: Option<Grant>,
}

impl Recorded {
    /// Begins a transaction that may write, and runs `steps` in it.
    fn writer(world: &mut World, at: usize, steps: &[Work]) -> Self {
        Self::in_mode(world, at, Immediate, steps)
    }

    fn in_mode(world: &mut World, at: usize, mode: TransactionMode, steps: &[Work]) -> Self {
        let origin = Origin::Session(open_session(world, at).session);
        let id = world.begin(at, mode);
        let steps = steps.iter().map(|sql| {
            let op = world.step_op(id);
            let request = world.sql(at, "demo", op, sql.clone());
            let step = record(sql, await_reply(world, at, request));
            JournalStep { inputs: world[at].sql_inputs.get(&request).cloned(), ..step }
        });
        Self { id, mode, origin, steps: steps.collect(), grant: None }
    }

    /// Begins a read-only transaction, and reads the rows 1 and 2 in separate steps.
    fn reader(world: &mut World, at: usize) -> Self {
        let mode = TransactionMode::ReadOnly(Consistency::AsConfigured);
        let op = world.begin_op(mode);
        let first = world.query(at, "demo", op, select(1));
        let (id, origin) = (began(&first), Origin::Position(first.applied_at().unwrap()));
        let second = world.run_step(at, id, select(2));
        Self {
            id,
            mode,
            origin,
            steps: vec![record(&select(1), first), record(&select(2), second)],
            grant: None,
        }
    }

    fn resume_op(&self, key: quorate_node::sql::TransactionKey) -> Op {
        let journal = self.steps.clone().into();
        let resume = Resume {
            key,
            replaces: self.id,
            mode: self.mode,
            origin: self.origin,
            journal,
            grant: self.grant,
        };
        Op::Resume(resume.into())
    }

    fn resume(&self, world: &mut World, at: usize) -> Reply {
        let key = world.begin_op(self.mode).begins().unwrap();
        let reply = world.query(at, "demo", self.resume_op(key), Work::default());
        if let Reply::Began { transaction, .. } = reply {
            world.steps.insert(transaction, self.steps.len() as u64);
        }
        reply
    }
}

fn record(sql: &Work, reply: Reply) -> JournalStep {
    let digest = Digest::of_response(&reply.into()).unwrap();
    JournalStep { transaction: (**sql).clone(), digest, inputs: None }
}

fn random() -> Work {
    sql("SELECT random()", &[])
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
fn transaction_that_another_client_may_have_committed_is_neither_resumed_nor_reported_as_lost() {
    reaches!(SharedCommitSuspected);
    for (mode, restarts) in [(Immediate, false), (Concurrent, false), (Immediate, true)] {
        let (mut world, _, owner, other) = owner_and_follower();
        assert_done(&write(&mut world, other, insert(1)));
        let own = open_session(&mut world, other);
        let shared = (mode == Concurrent).then(|| open_session(&mut world, other));
        let committed = Recorded::in_mode(&mut world, other, mode, &[add(1, 1)]);
        let commit = Op::Commit(committed.id, 1, shared, true);
        assert_done(&world.query(other, "demo", commit, Work::default()));
        assert_lost(&committed.resume(&mut world, other), "may have committed");
        let later = Recorded::in_mode(&mut world, other, mode, &[add(1, 10)]);

        world.run(SECOND);
        world.kill(owner);
        for node in (0..3).filter(|node| restarts && *node != owner) {
            world.kill(node);
            world.start(node);
        }
        world.run(SECOND * 5);
        assert_lost(&committed.resume(&mut world, other), "may have committed");
        let repeated = world.commit(other, committed.id, Some(own));
        assert_matches!(repeated, Reply::Failed(RequestError::Unconfirmed(_)));
        let without_session = Op::Commit(committed.id, 1, None, true);
        let repeated = world.query(other, "demo", without_session, Work::default());
        assert_matches!(repeated, Reply::Failed(RequestError::Unconfirmed(_)));
        // A transaction that began after that commit is not affected.
        let resumed = began(&later.resume(&mut world, other));
        assert_done(&world.commit(other, resumed, None));
    }
}

#[test]
fn conflict_is_no_longer_reported_once_its_transaction_has_been_resumed() {
    let (mut world, _, _, other) = owner_and_follower();
    assert_done(&write(&mut world, other, insert(1)));
    let first = Recorded::in_mode(&mut world, other, Deferred, &[select(1)]);
    assert_done(&write(&mut world, other, add(1, 1)));
    let is_conflict = |reply: Reply| reply.error().is_some_and(|it| it.conflict().is_some());
    assert!(is_conflict(world.run_step(other, first.id, insert(2))));
    assert_done(&write(&mut world, other, add(1, -1)));
    let txn = began(&first.resume(&mut world, other));
    assert_done(&world.commit(other, txn, None));
    assert!(!is_conflict(world.commit(other, first.id, None)));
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
    assert_done(&world.query(other, "demo", Op::Rollback(lost.id), Work::default()));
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

#[test]
fn resumed_transaction_gets_the_same_random_values_and_rowids() {
    for mode in [Immediate, Deferred, Concurrent] {
        let (mut world, log, owner, other) = owner_and_follower();
        let lost = Recorded::in_mode(&mut world, other, mode, &[random(), append(7), random()]);
        assert_ne!(lost.steps[0].digest, lost.steps[2].digest);
        world.kill(owner);
        world.run(SECOND * 3);
        let txn = began(&lost.resume(&mut world, other));
        assert_eq!(value_of(&world.run_step(other, txn, append(8))), Ok(Some(2)));
        assert_done(&world.commit(other, txn, None));
        world.run(SECOND / 10);
        assert_eq!(keys(&world, other, log), [1, 2], "{mode:?}");
    }
}

#[test]
fn transaction_that_has_only_read_is_resumed_and_can_then_write() {
    for (mode, is_changed) in [Deferred, Concurrent].map(|it| [(it, false), (it, true)]).concat() {
        let (mut world, log, owner, other) = owner_and_follower();
        assert_done(&write(&mut world, other, insert(1)));
        let lost = Recorded::in_mode(&mut world, other, mode, &[select(1), random()]);
        world.kill(owner);
        world.run(SECOND * 3);
        assert_done(&write(&mut world, other, add(1, is_changed.into())));
        let reply = lost.resume(&mut world, other);
        if is_changed {
            assert_lost(&reply, "different results");
            continue;
        }
        assert_eq!(value_of(&world.run_step(other, began(&reply), insert(2))), Ok(Some(2)));
        assert_done(&world.commit(other, began(&reply), None));
        world.run(SECOND / 10);
        assert_eq!(keys(&world, other, log), [1, 2]);
    }
}

#[test]
fn concurrent_transactions_stay_concurrent_when_they_are_resumed() {
    let mut db = Clients::new();
    let lost =
        [1, 2].map(|key| Recorded::in_mode(&mut db.world, db.at, Concurrent, &[add(key, key)]));
    db.world.kill(db.owner);
    db.world.run(SECOND * 3);
    let resumed = lost.map(|it| began(&it.resume(&mut db.world, db.at)));
    assert_eq!(db.step(resumed[0], select(1)), Ok(Some(2)));
    resumed.into_iter().rev().for_each(|txn| db.commit(txn));
    assert_eq!(db.rows(), [(1, 2), (2, 3)]);
}

#[test]
fn resumed_transaction_never_takes_the_rowid_of_another() {
    for is_committed in [true, false] {
        let (mut world, log, owner, other) = owner_and_follower();
        let lost = Recorded::in_mode(&mut world, other, Concurrent, &[append(7)]);
        world.kill(owner);
        world.run(SECOND * 3);
        let rival = world.begin(other, if is_committed { Immediate } else { Concurrent });
        assert_eq!(value_of(&world.run_step(other, rival, append(8))), Ok(Some(1)));
        if is_committed {
            assert_done(&world.commit(other, rival, None));
        }
        let key = world.begin_op(lost.mode).begins().unwrap();
        let resume = world.sql(other, "demo", lost.resume_op(key), Work::default());
        if !is_committed {
            world.run(SECOND / 10);
            assert_done(&world.commit(other, rival, None));
        }
        assert_lost(&await_reply(&mut world, other, resume), "different results");
        world.run(SECOND / 10);
        assert_eq!(world[other].engine(log).table("t"), [(1, Value::Integer(8))].into());
    }
}

#[test]
fn journal_with_forged_inputs_is_refused() {
    let forgeries: [fn(&mut [JournalStep]); 3] = [
        |steps| Arc::make_mut(steps[0].inputs.as_mut().unwrap()).nonce = Some([0; 16]),
        |steps| Arc::make_mut(steps[0].inputs.as_mut().unwrap()).times.push(1),
        |steps| steps[1].inputs = steps[0].inputs.clone(),
    ];
    let (mut world, _, _, other) = owner_and_follower();
    for forge in forgeries {
        let mut lost = Recorded::in_mode(&mut world, other, Concurrent, &[random(), append(7)]);
        forge(&mut lost.steps);
        assert_lost(&lost.resume(&mut world, other), "does not come from this cluster");
    }
}

#[test]
fn journal_is_repeated_within_the_limits_of_the_user_who_resumes_it() {
    let (mut world, _) = demo(1);
    let request = by(&add_user(&mut world, "ada", UserRole::Admin), Work::default());
    let reply = world.query(0, "demo", Op::OpenSession, request.clone());
    let Reply::Session { session } = reply else { panic!("{reply:?}") };
    for step in [None, Some(select(1)), Some(insert(1))] {
        let mut lost = match step {
            Some(step) => Recorded {
                origin: Origin::Session(session),
                ..Recorded::in_mode(&mut world, 0, Concurrent, &[step])
            },
            None => Recorded::reader(&mut world, 0),
        };
        world.query(0, "demo", Op::Rollback(lost.id), Work::default());
        lost.id.user = request.user();
        world[0].step_users.clear();

        let key = world.begin_op(lost.mode).begins().unwrap();
        let id = began(&world.query(0, "demo", lost.resume_op(key), request.clone()));
        let users = BTreeSet::from_iter(world[0].step_users.iter().copied());
        assert_eq!(users, BTreeSet::from([request.user()]));
        world.query(0, "demo", Op::Rollback(id), request.clone());
    }
}

#[test]
fn resumed_transaction_ignores_the_result_from_its_previous_workspace() {
    let mut db = Clients::new();
    let lost = Recorded::in_mode(&mut db.world, db.at, Deferred, &[select(1)]);
    db.world[db.owner].workspace_latency = SECOND * 2;
    let key = db.world.begin_op(Deferred).begins().unwrap();
    let request = db.send(lost.resume_op(key), Work::default());
    db.world.run(MOMENT);
    // A handover ends the attempt and then fails, so the same owner starts the request again.
    let third = 3 - db.owner - db.at;
    db.world.cut(db.owner, third);
    let (now, successor) = (db.world.now, db.world.id(third));
    let node = db.world[db.owner].node.as_mut().unwrap();
    Tamper(node).shard(db.log).unwrap().transfer_ownership(now, successor);
    db.world.input(db.owner, Input::Cluster(ClusterInput::Timer));
    let txn = began(&db.reply(request));
    assert_eq!(db.workspaces(), 1);
    db.roll_back(txn);
    db.world.run(SECOND * 2);
    assert_eq!(db.workspaces(), 0);
}

/// `sql` from a failover client on this connection.
fn from_connection(number: u64, mut sql: Work) -> Work {
    sql.connection = Some(ClientConnection(number));
    sql
}

#[test]
fn former_holders_replay_in_their_order_before_other_writers() {
    reaches!(GracePeriod);
    let mut db = Clients::new();
    let mut holders = Vec::new();
    for number in 0..2 {
        let steps = [from_connection(number, append(7))];
        let mut holder = Recorded::writer(&mut db.world, db.at, &steps);
        holder.grant = holder.id.term().map(|term| Grant { term, number });
        db.roll_back(holder.id);
        holders.push(holder);
    }
    // Both have generated the id 3, so only the first to replay can have it.
    db.world.kill(db.owner);
    let batch = db.send(Op::Write, append(9));
    let (log, survivors) = (db.log, [db.at, 3 - db.at - db.owner]);
    db.world.wait(SECOND, |world| survivors.iter().any(|at| world.leads(*at, log)));
    let [second, first] = [1, 0].map(|number| {
        assert!(db.waits(batch, MOMENT * 2));
        let key = db.world.begin_op(Immediate).begins().unwrap();
        db.send(holders[number].resume_op(key), Work::default())
    });
    let txn = began(&db.reply(first));
    db.world.steps.insert(txn, 1);
    db.commit(txn);
    assert_lost(&db.reply(second), "different results");
    assert_eq!(value_of(&db.reply(batch)), Ok(Some(4)));
}

#[test]
fn new_owner_waits_only_if_a_failover_client_has_had_a_transaction_lately() {
    let pause = |connection: Option<u64>, idle: Duration| {
        let mut db = Clients::new();
        let step = connection.map_or(add(1, 1), |number| from_connection(number, add(1, 1)));
        let txn = db.begin_with(Immediate, &[step]);
        db.commit(txn);
        db.world.run(idle);
        db.world.kill(db.owner);
        let (start, write) = (db.world.now, db.send(Op::Write, append(0)));
        assert_done(&db.reply(write));
        db.world.now.since(start)
    };
    let usual = pause(None, Duration::ZERO);
    assert!(pause(Some(1), SECOND) < usual + MOMENT * 2);
    let delay = pause(Some(1), Duration::ZERO).saturating_sub(usual);
    assert!(delay > MOMENT * 4 && delay <= SECOND / 2, "{delay:?}");
}

#[test]
fn closed_connection_frees_the_lock_unless_its_client_reports_on_another() {
    reaches!(HolderDisconnected);
    for (closed, reports, frees) in [(1, false, true), (1, true, false), (2, false, false)] {
        let mut db = Clients::new();
        let txn = db.begin_with(Immediate, &[from_connection(1, add(1, 1))]);
        let write = db.send(Op::Write, add(1, 10));
        db.send(Op::Disconnected, from_connection(closed, Work::default()));
        assert!(db.waits(write, MOMENT * 4));
        if reports {
            db.send(Op::KeepAlive(txn), from_connection(3, Work::default()));
        }
        assert_eq!(db.waits(write, SECOND / 2 - MOMENT * 4), !frees);
        assert_eq!(is_success(&db.world.commit(db.at, txn, None)), !frees);
        assert_eq!(db.rows()[0], (1, if frees { 11 } else { 12 }));
    }
}

/// Asks for the clients' server to own the shard.
fn make_owner(db: &mut Clients) {
    let config = db.world.config(db.at);
    let set = ConfigCommand::SetOwner {
        name: "demo".to_owned(),
        id: config.databases["demo"].id,
        shard: "main".to_owned(),
        owner: Some(config.name_of(db.world.id(db.at))),
    };
    db.world.command(db.at, Command::Change(set));
}

#[test]
fn planned_change_of_the_owner_needs_no_grace_period() {
    let mut db = Clients::new();
    let txn = db.begin_with(Immediate, &[from_connection(1, add(1, 1))]);
    make_owner(&mut db);
    db.world.run(MOMENT);
    db.commit(txn);
    let (at, log) = (db.at, db.log);
    db.world.wait(SECOND, |world| world.leads(at, log));
    assert_eq!(db.write(append(0)), Some(3));
}

#[test]
fn owner_that_returns_does_not_wait_for_the_write_that_it_has_lost() {
    let mut db = Clients::new();
    let (owner, log) = (db.owner, db.log);
    db.at = owner;
    db.world.partition(&[owner], &[(owner + 1) % 3, (owner + 2) % 3]);
    db.world.submit(owner, ("demo", None), Op::Write, add(1, 10), MOMENT * 2);
    db.world.wait(SECOND * 10, |world| (0..3).any(|it| it != owner && world.leads(it, log)));
    db.world.heal();
    db.world.wait(SECOND * 10, |world| !world.leads(owner, log));
    db.world.run(SECOND * 2);
    make_owner(&mut db);
    db.world.wait(SECOND * 20, |world| world.leads(owner, log));
    db.world.run(SECOND);
    let txn = db.begin(Immediate);
    assert_eq!(db.step(txn, select(1)), Ok(Some(1)));
}

#[test]
fn replayable_insert_waits_for_a_commit_that_has_no_entry_yet() {
    let mut db = Clients::new();
    db.at = db.owner;
    let first = db.begin_with(Immediate, &[append(1)]);
    db.world.machines[db.at].engine = MOMENT * 2;
    db.send_commit(first);
    db.world.machines[db.at].engine = Duration::ZERO;
    let second = db.begin(Immediate);
    let insert = db.send_step(second, from_connection(1, append(2)));
    assert_eq!(value_of(&db.reply(insert)), Ok(Some(4)));
}
