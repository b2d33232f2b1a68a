//! Listing and cancelling work, and ending that of a caller who has lost access.

use super::*;
use quorate_node::activity::{Activity, ActivityState};

/// Adds a user with a role on `demo` and one token.
pub(crate) fn add_user(world: &mut World, name: &str, role: UserRole) -> Arc<Caller> {
    let (user, hash) = (name.to_owned(), TokenHash([1; 32]));
    let token = AccessToken { hash, created: 0, expires: None, limit: None };
    let pattern = if role == UserRole::Admin { "*" } else { "demo" };
    let grants = Grants::from_iter([(pattern.to_owned(), role)]);
    change_user(world, name, UserChange::Add { grants, password: None });
    change_user(world, name, UserChange::AddToken { name: "t".to_owned(), token });
    Arc::new(Caller::Token { user, token: "t".to_owned(), hash, added: Default::default() })
}

fn change_user(world: &mut World, name: &str, requested: UserChange) {
    let command = HostCommand::User { name: name.to_owned(), change: requested }.into();
    assert_matches!(change(world, 0, command), CommandReply::Done { .. });
    world.run(SECOND / 5);
}

pub(crate) fn by(caller: &Arc<Caller>, mut transaction: Work) -> Work {
    transaction.caller = Some(Arc::clone(caller));
    transaction.client = Some([10, 0, 0, 7].into());
    transaction
}

pub(crate) fn try_begin(
    world: &mut World,
    at: usize,
    caller: &Arc<Caller>,
    mode: TransactionMode,
) -> Reply {
    let op = world.begin_op(mode);
    let statements = if op.is_read_only() { select_all() } else { Work::default() };
    world.query(at, "demo", op, by(caller, statements))
}

pub(crate) fn commit_as(
    world: &mut World,
    at: usize,
    caller: &Arc<Caller>,
    id: TransactionId,
) -> Reply {
    world.query(at, "demo", world.commit_op(id, None), by(caller, Work::default()))
}

/// The activity of the cluster, as the node `at` collects it.
fn list(world: &mut World, at: usize) -> Vec<(NodeId, Activity)> {
    let reply = world.call(
        at,
        SECOND * 2,
        Command::CollectStats {
            timeout: SECOND,
            detail: quorate_node::stats::StatsDetail::Activity,
        },
    );
    let CommandReply::Stats { servers } = reply else { panic!("{reply:?}") };
    let own = |(node, stats): (NodeId, Result<NodeStats, _>)| {
        stats.unwrap().activity.into_iter().map(move |activity| (node, activity))
    };
    servers.into_iter().flat_map(own).collect()
}

fn cancel(world: &mut World, at: usize, (server, activity): &(NodeId, Activity)) {
    world.command(at, Command::Cancel { server: *server, id: activity.id });
    world.run(SECOND / 10);
}

#[test]
fn lock_holder_and_blocked_write_are_listed_and_cancelled_through_another_node() {
    let (mut world, log, owner, other) = owner_and_follower();
    let ada = add_user(&mut world, "ada", UserRole::Admin);
    let bob = add_user(&mut world, "bob", UserRole::Writer);
    assert_done(&write(&mut world, other, by(&bob, empty_write())));
    let holder = began(&try_begin(&mut world, other, &ada, TransactionMode::Exclusive));
    world.run_step(other, holder, by(&ada, insert(1)));
    let blocked = world.sql(other, "demo", Op::Write, by(&bob, insert(2)));
    world.run(SECOND / 10);

    let listed = list(&mut world, other);
    let shown = listed.iter().map(|(node, it)| {
        assert_eq!((*node, it.log), (world.id(owner), log));
        assert_eq!(it.client, Some([10, 0, 0, 7].into()));
        (it.user.as_deref(), it.state, it.holds_lock, it.sql.as_str())
    });
    let expected = [
        (Some("ada"), ActivityState::Idle, true, INSERT),
        (Some("bob"), ActivityState::Blocked, false, INSERT),
    ];
    assert_eq!(Vec::from_iter(shown), expected);

    cancel(&mut world, other, &listed[1]);
    assert_eq!(await_reply(&mut world, other, blocked), Reply::Failed(RequestError::Cancelled));
    cancel(&mut world, other, &listed[0]);
    assert_eq!(list(&mut world, other), []);
    assert_lost(&commit_as(&mut world, other, &ada, holder), "cancelled");
    assert_done(&write(&mut world, other, insert(3)));
    world.run(SECOND);
    assert_eq!(keys(&world, owner, log), [3]);
}

#[test]
fn revocation_ends_only_the_work_that_is_no_longer_allowed() {
    let (mut world, log, owner, other) = owner_and_follower();
    let ada = add_user(&mut world, "ada", UserRole::Admin);
    let bob = add_user(&mut world, "bob", UserRole::Writer);
    let read_only = TransactionMode::ReadOnly(Consistency::Local);
    let snapshot = began(&try_begin(&mut world, other, &bob, read_only));
    let holder = began(&try_begin(&mut world, other, &ada, TransactionMode::Exclusive));
    let concurrent = began(&try_begin(&mut world, other, &bob, TransactionMode::Concurrent));
    let blocked = world.sql(other, "demo", Op::Write, by(&bob, insert(2)));

    let demoted = UserChange::Grant { pattern: "demo".to_owned(), role: UserRole::Reader };
    change_user(&mut world, "bob", demoted);
    assert_matches!(
        await_reply(&mut world, other, blocked),
        Reply::Failed(RequestError::Denied(_))
    );
    assert_lost(&world.run_step(other, concurrent, by(&bob, insert(3))), "revoked");
    assert_matches!(world.run_step(other, snapshot, by(&bob, select_all())), Reply::Stepped { .. });

    change_user(&mut world, "bob", UserChange::DropToken { name: "t".to_owned() });
    assert_lost(&world.run_step(other, snapshot, by(&bob, select_all())), "revoked");
    world.run_step(other, holder, by(&ada, insert(1)));
    assert_done(&commit_as(&mut world, other, &ada, holder));
    world.run(SECOND);
    assert_eq!(keys(&world, owner, log), [1]);
}

#[test]
fn snapshots_of_a_full_node_are_shared_evenly_between_users() {
    assert_snapshots_are_shared(|config| config.node_limits.snapshots_max = 4);
}

#[test]
fn snapshots_of_a_full_copy_are_shared_evenly_between_users() {
    assert_snapshots_are_shared(|config| config.shards.as_mut().unwrap().snapshots_max = 4);
}

fn assert_snapshots_are_shared(limit_to_four: impl Fn(&mut NodeConfig)) {
    let (mut world, _) = demo(1);
    limit_to_four(&mut world[0].config);
    world.restart(0);
    world.run(SECOND * 3);
    let ada = add_user(&mut world, "ada", UserRole::Admin);
    let bob = add_user(&mut world, "bob", UserRole::Reader);
    let mut begin_five = |caller| {
        let mode = TransactionMode::ReadOnly(Consistency::Local);
        let replies = (0..5).map(|_| try_begin(&mut world, 0, caller, mode));
        Vec::from_iter(replies.filter(|it| it.error().is_none()).map(|reply| began(&reply)))
    };
    let (first, second) = (begin_five(&bob), begin_five(&ada));
    assert_eq!((first.len(), second.len()), (4, 2));
    let mut replies =
        Vec::from_iter(first.iter().map(|id| world.run_step(0, *id, by(&bob, select_all()))));
    replies.retain(|reply| reply.error().is_some());
    assert_eq!(replies.len(), 2);
    assert_lost(&replies[0], "its share");
}

#[test]
fn user_with_most_snapshots_cannot_evict_the_idle_one_of_another() {
    let (mut world, _) = demo(1);
    world[0].config.shards.as_mut().unwrap().snapshots_max = 3;
    world.restart(0);
    world.run(SECOND * 3);
    let ada = add_user(&mut world, "ada", UserRole::Admin);
    let bob = add_user(&mut world, "bob", UserRole::Reader);
    let mode = TransactionMode::ReadOnly(Consistency::Local);
    let idle = began(&try_begin(&mut world, 0, &ada, mode));
    world.run(SECOND * 16);
    let opened = [(); 3].map(|()| try_begin(&mut world, 0, &bob, mode).error().is_none());
    assert_eq!(opened, [true, true, false]);
    assert_matches!(world.run_step(0, idle, by(&ada, select_all())), Reply::Stepped { .. });
}

#[test]
fn user_leaves_room_for_the_transactions_of_others() {
    let (mut world, _) = demo(1);
    world[0].config.shards.as_mut().unwrap().transactions_max = 8;
    world.restart(0);
    world.run(SECOND * 3);
    let ada = add_user(&mut world, "ada", UserRole::Admin);
    let bob = add_user(&mut world, "bob", UserRole::Writer);
    let mut begins =
        |user| try_begin(&mut world, 0, user, TransactionMode::Deferred).error().is_none();
    let begun: usize = (0..8).map(|_| usize::from(begins(&bob))).sum();
    assert_eq!(begun, 6);
    assert!(begins(&ada));
}

#[test]
fn cancelled_work_is_listed_until_the_engine_has_stopped_it() {
    let (mut world, _) = demo(1);
    let ada = add_user(&mut world, "ada", UserRole::Admin);
    let read_only = TransactionMode::ReadOnly(Consistency::Local);
    for (mode, statements) in [
        (None, select_all()),
        (None, insert(1)),
        (Some(read_only), select_all()),
        (Some(TransactionMode::Concurrent), insert(1)),
        (Some(TransactionMode::Exclusive), insert(1)),
    ] {
        let op = match mode {
            Some(mode) => Op::Step(began(&try_begin(&mut world, 0, &ada, mode)), 0),
            None if statements.writes() => Op::Write,
            None => Op::Read(Consistency::Local),
        };
        let latency = std::mem::replace(&mut world[0].engine, SECOND * 2);
        world[0].workspace_latency = SECOND * 2;
        let request = world.sql(0, "demo", op, by(&ada, statements));
        world.run(SECOND / 10);
        world[0].supervision.clear();

        let [running] = &list(&mut world, 0)[..] else { panic!("{mode:?}") };
        cancel(&mut world, 0, running);
        assert!(world[0].sql_replies[&request].error().is_some(), "{mode:?}");
        assert!(!world[0].supervision.is_empty(), "{mode:?} is interrupted at once");
        let [(_, stopping)] = &list(&mut world, 0)[..] else { panic!("{mode:?}") };
        // A workspace that is still running does not need the lock.
        let (state, holds_lock) = (ActivityState::Stopping, running.1.holds_lock && mode.is_none());
        assert_eq!(
            *stopping,
            Activity { state, holds_lock, age: stopping.age, ..running.1.clone() }
        );
        world.run(SECOND * 5);
        assert_eq!(list(&mut world, 0), []);
        // Not earlier, or a rollback would overtake the statement.
        world[0].engine = latency;
    }
}

#[test]
fn cancelled_write_that_cannot_be_stopped_still_reports_progress() {
    let (mut world, _) = demo(1);
    // Writes that wait for the lock share a batch, which cannot be interrupted for one of them.
    let holder = world.begin(0, TransactionMode::Exclusive);
    let writes = [1, 2].map(|key| world.sql(0, "demo", Op::Write, insert(key)));
    (world[0].engine, world[0].engine_is_working) = (SECOND * 4, true);
    world.sql(0, "demo", Op::Rollback(holder), Work::default());
    world.run(SECOND / 10);
    let running = list(&mut world, 0);
    assert_eq!(Vec::from_iter(running.iter().map(|it| it.1.state)), [ActivityState::Running; 2]);
    cancel(&mut world, 0, &running[0]);
    world.wait(SECOND * 3, |w| writes.iter().all(|id| w[0].sql_progress.contains(id)));
}
