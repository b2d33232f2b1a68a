//! Databases on complete nodes: creation, routing, replication, failover and recovery.

use super::*;
use quorate_node::RecoveredLog;

fn read(world: &mut World, at: usize, consistency: Consistency) -> Vec<Vec<Value>> {
    match world.query(at, "demo", Op::Read(consistency), select_all()) {
        Reply::Done { rows, .. } => rows[0].rows.clone(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn database_is_writable_through_any_node_and_replicated_to_all() {
    for count in [1, 2, 3, 5] {
        let mut world = demo(count).0;
        for (at, key) in (0..count).zip(1..) {
            let reply = write(&mut world, at, insert(key));
            assert!(is_success(&reply), "{at}: {reply:?}");
        }
        world.run(SECOND);
        let log = log(&world, 0, "demo");
        let expected: Vec<i64> = (1..=i64::try_from(count).unwrap()).collect();
        for at in 0..count {
            assert_eq!(keys(&world, at, log), expected, "{count} servers, at {at}");
            assert_eq!(read(&mut world, at, Consistency::Local).len(), count);
            assert_eq!(read(&mut world, at, Consistency::Linearizable).len(), count);
        }
        assert_eq!(online_count(&world, 0, "demo"), count);
    }
}

#[test]
fn late_joiner_gets_a_copy_and_a_vote() {
    let mut world = demo(3).0;
    insert_keys(&mut world, 0, 0..50);
    let late = world.launch("late", Defaults::default());
    let log = log(&world, 0, "demo");
    let id = world.id(late);
    let joined = |w: &World| {
        online_count(w, 0, "demo") == 4
            && w.node(late).shard(log).is_some_and(|s| s.log().membership().is_voter(id))
    };
    world.wait(SECOND * 5, joined);
    world.run(SECOND);
    assert_eq!(keys(&world, late, log).len(), 50);
    assert_done(&write(&mut world, late, insert(100)));
}

#[test]
fn owner_failover_loses_no_acknowledged_write() {
    let (mut world, log) = demo(3);
    let owner = owner(&world, log);
    let via = (owner + 1) % 3;
    let mut acknowledged = Vec::new();
    for key in 0..200 {
        if key == 60 {
            world.kill(owner);
        }
        if key == 140 {
            world.start(owner);
        }
        match write(&mut world, via, insert(key)) {
            Reply::Done { .. } => acknowledged.push(key),
            Reply::Failed(RequestError::OutcomeUnknown) => {}
            other => panic!("{key}: {other:?}"),
        }
    }
    assert!(acknowledged.len() >= 199, "{}", acknowledged.len());
    world.run(SECOND * 8);
    for at in 0..3 {
        let stored = keys(&world, at, log);
        assert!(acknowledged.iter().all(|key| stored.contains(key)), "{at}");
        assert_eq!(stored, keys(&world, 0, log));
    }
}

#[test]
fn returning_owner_catches_up_and_regains_its_shard() {
    let (mut world, log) = demo(3);
    let first = owner(&world, log);
    world.kill(first);
    world.run(SECOND * 7);
    let via = (first + 1) % 3;
    for key in 0..30 {
        assert!(is_success(&write(&mut world, via, insert(key))), "{key}");
    }
    let before = world[first].engine(log).clone();
    world.start(first);
    let regained = |w: &World| {
        w.node(first).shard(log).is_some_and(quorate_node::shard::Shard::is_owner)
            && online_count(w, first, "demo") == 3
    };
    world.wait(SECOND * 15, regained);
    assert_eq!(keys(&world, first, log).len(), 30);
    assert!(before.table("t").is_empty());
}

#[test]
fn one_of_two_servers_writes_with_quorum_one_but_not_with_majority() {
    for (quorum, works) in [(QuorumRule::Majority, false), (QuorumRule::Count(1), true)] {
        let settings = Settings { write_quorum: quorum, ..Settings::default() };
        let mut world = with_database(2, &Defaults::default(), &settings);
        assert_done(&write(&mut world, 0, insert(1)));
        let log = log(&world, 0, "demo");
        let tie = world.shard(0, log).log().membership().incoming.tie_breaker;
        let (survivor, victim) = if tie == Some(world.id(0)) { (0, 1) } else { (1, 0) };
        world.kill(victim);
        world.run(SECOND * 3);
        let reply = write(&mut world, survivor, insert(2));
        match reply {
            Reply::Done { .. } => assert!(works),
            Reply::Failed(RequestError::NoQuorum { missing, .. }) => {
                assert!(!works);
                assert_eq!(missing, [world.id(victim)]);
            }
            other => panic!("{other:?}"),
        }
        world.start(victim);
        world.run(SECOND * 3);
        assert_done(&write(&mut world, victim, insert(3)));
    }
}

#[test]
fn survivor_of_two_dynamic_servers_keeps_running() {
    reaches!(ElectedByTieBreaker);
    let mut world = with_database(2, &dynamic(), &Settings::default());
    assert_done(&write(&mut world, 0, insert(1)));
    let tie = world.config_log(0).membership().incoming.tie_breaker;
    let (survivor, victim) = if tie == Some(world.id(0)) { (0, 1) } else { (1, 0) };
    world.kill(victim);
    world.wait(SECOND * 12, |w| w.config(survivor).servers.len() == 1);
    world.run(SECOND * 3);
    let reply = write(&mut world, survivor, insert(2));
    // If the failed server was the shard's tie-breaker, the shard has no quorum.
    let log = log(&world, survivor, "demo");
    let shard_tie = world.shard(survivor, log).log().membership().incoming.tie_breaker;
    if shard_tie == Some(world.id(survivor)) {
        assert_done(&reply);
    } else {
        let missing = vec![world.id(victim)];
        assert_matches!(reply, Reply::Failed(RequestError::NoQuorum { missing: m, .. }) if *m == missing);
    }
    world.start(victim);
    world.run(SECOND * 5);
    assert_done(&write(&mut world, victim, insert(3)));
}

#[test]
fn shards_follow_their_placement_and_fail_independently() {
    let mut world = World::new();
    for name in ["usa", "europe", "china"] {
        world.launch(name, Defaults::default());
    }
    world.converge(SECOND * 5, &[0, 1, 2]);
    let placed_on = |names: &[&str]| {
        let places = names.iter().map(|n| PlacementRule::Server((*n).to_owned())).collect();
        ShardRules { placements: Some(places), ..ShardRules::default() }
    };
    let shards = [
        ("client_usa".to_owned(), placed_on(&["usa", "europe"])),
        ("client_europe".to_owned(), placed_on(&["europe"])),
        ("client_china".to_owned(), placed_on(&["china", "usa", "europe"])),
    ];
    let create =
        create_demo(DatabaseRules { settings: Settings::default(), shards: shards.into() });
    world.command(2, Command::Change(create));
    world.run(SECOND * 2);
    let holders = |w: &World, shard: &str| -> Vec<usize> {
        let config = w.config(0);
        let log = config.databases["demo"].shards[shard].log;
        (0..3).filter(|n| w[*n].disk.logs.contains_key(&log)).collect()
    };
    assert_eq!(holders(&world, "client_usa"), [0, 1]);
    assert_eq!(holders(&world, "client_europe"), [1]);
    assert_eq!(holders(&world, "client_china"), [0, 1, 2]);
    let create_in = |world: &mut World, at: usize, shard: &str| {
        let id = world.submit(at, ("demo", Some(shard)), Op::Write, sql(TABLE, &[]), SECOND * 3);
        await_reply(world, at, id)
    };
    // The write goes through a node without a copy.
    assert_done(&create_in(&mut world, 2, "client_europe"));
    world.kill(1);
    world.run(SECOND);
    let reply = create_in(&mut world, 2, "client_europe");
    let missing: Vec<NodeId> = vec![world.id(1)];
    assert_matches!(reply, Reply::Failed(RequestError::NoQuorum { missing: m, .. }) if *m == missing);
    assert!(is_success(&create_in(&mut world, 2, "client_china")), "other shards are unaffected");
}

#[test]
fn replica_serves_reads_but_neither_votes_nor_owns() {
    let defaults = with_replica("n2");
    let mut world = with_database(3, &defaults, &Settings::default());
    assert!(is_success(&write(&mut world, 2, insert(1))), "a replica forwards writes");
    world.run(SECOND);
    assert_eq!(read(&mut world, 2, Consistency::Local).len(), 1);
    let log = log(&world, 0, "demo");
    let membership = world.shard(0, log).log().membership().clone();
    assert!(!membership.is_voter(world.id(2)) && membership.contains(world.id(2)));
}

#[test]
fn unknown_database_is_named_in_the_error() {
    let mut world = demo(1).0;
    let reply = world.query(0, "nothing", Op::Write, insert(1));
    let unknown = RequestError::UnknownDatabase { name: "nothing".to_owned() };
    assert_eq!(reply, Reply::Failed(unknown));
}

#[test]
fn recreated_database_starts_empty() {
    let mut world = demo(3).0;
    assert_done(&write(&mut world, 0, insert(1)));
    let old = log(&world, 0, "demo");
    world.command(1, Command::Change(drop_database("demo")));
    world.run(SECOND);
    let create = create_default_database("demo", DatabaseId(8));
    world.command(2, Command::Change(create));
    world.run(SECOND);
    // The old log is deleted once the drop is durable.
    assert!((0..3).all(|n| !world[n].disk.logs.contains_key(&old)));
    assert_ne!(log(&world, 0, "demo"), old);
    let table = write(&mut world, 0, sql(TABLE, &[]));
    assert_done(&table);
    assert!(read(&mut world, 1, Consistency::Linearizable).is_empty());
}

#[test]
fn stopping_server_hands_over_its_shards() {
    let (mut world, log) = demo(3);
    let first = owner(&world, log);
    world.stop(first);
    world.await_stop(SECOND * 5, first);
    let began = world.now;
    assert_done(&write(&mut world, (first + 1) % 3, insert(1)));
    let took = world.now.since(began);
    assert!(took < SECOND / 5, "a handover needs no election timeout: {took:?}");
}

#[test]
fn only_cluster_servers_may_forward_requests() {
    let (mut world, log) = demo(1);
    // This node is in the group but is never admitted, because its name is taken.
    let stranger = world.launch("n0", Defaults::default());
    world.run(SECOND * 2);
    forward(&mut world, stranger, 0, (log, insert(1), Op::Write), 1000);
    world.run(SECOND);
    assert!(keys(&world, 0, log).is_empty());
}

#[test]
fn restart_with_an_older_config_does_not_reinitialize_a_dropped_log() {
    let (mut world, log) = demo(3);
    insert_keys(&mut world, 0, 0..10);
    let id = world.command(0, Command::Change(drop_database("demo")));
    let closed = |w: &World| (0..3).all(|at| w.node(at).shard(log).is_none());
    world.wait(SECOND * 3, |w| w[0].replies.contains_key(&id) && closed(w));
    // No node has persisted a commit index that covers the drop yet.
    (0..3).for_each(|at| world.kill(at));
    for at in 0..3 {
        let log_len = |w: &World| w[at].disk.logs.get(&log).map(|stored| stored.entries.len());
        let before = log_len(&world);
        world.start(at);
        world.run(SECOND / 2);
        let after = log_len(&world);
        assert!(after.is_none() || after >= before.map(|len| len.max(2)), "{before:?} {after:?}");
        world.kill(at);
    }
    (0..3).for_each(|at| world.start(at));
    world.wait(SECOND * 5, closed);
    // The remaining logs are deleted once a restart recovers the drop.
    world.run(SECOND * 2);
    let create_id =
        world.command(0, Command::Change(create_default_database("next", DatabaseId(9))));
    world.wait(SECOND * 3, |w| w[0].replies.contains_key(&create_id));
    world.run(SECOND * 2);
    (0..3).for_each(|at| world.kill(at));
    (0..3).for_each(|at| world.start(at));
    world.run(SECOND * 2);
    assert!((0..3).all(|at| !world[at].disk.logs.contains_key(&log)));
}

#[test]
fn pending_requests_fail_when_the_database_is_dropped() {
    let (mut world, log) = demo(1);
    world.command(0, Command::Change(drop_database("demo")));
    let write = world.sql(0, "demo", Op::Write, insert(1));
    let read = world.sql(0, "demo", Op::Read(Consistency::Linearizable), select_all());
    assert!(world.node(0).shard(log).is_some(), "the requests arrive before the drop");
    world.wait(SECOND, |w| w.node(0).shard(log).is_none());
    let result = |id| world[0].sql_replies.get(&id).cloned();
    let (write, read) = (result(write), result(read));
    assert_matches!(write, Some(Reply::Failed(RequestError::OutcomeUnknown)));
    assert_matches!(read, Some(Reply::Failed(RequestError::Unavailable(_))));
}

#[test]
fn reads_time_out_when_the_engine_hangs() {
    let mut world = demo(1).0;
    world[0].engine = SECOND * 40;
    let timed_out = Reply::Failed(RequestError::TimedOut);
    let first = world.sql(0, "demo", Op::Read(Consistency::Local), select_all());
    for consistency in [Consistency::Local, Consistency::Linearizable, Consistency::AsConfigured] {
        let id = world.sql(0, "demo", Op::Read(consistency), select_all());
        world.run(SECOND * 4);
        assert_eq!(world[0].sql_replies.get(&id), None, "{consistency:?}");
        world.run(SECOND + SECOND / 2);
        assert_eq!(world[0].sql_replies.get(&id), Some(&timed_out), "{consistency:?}");
    }
    // The executing read timed out too, after the transaction time limit.
    assert_eq!(world[0].sql_replies.get(&first), Some(&timed_out));
    // The engine's late results cause no second reply.
    world.run(SECOND * 60);
    world[0].engine = SECOND / 1000;
    assert!(read(&mut world, 0, Consistency::Linearizable).is_empty());
}

#[test]
fn read_executing_at_its_deadline_is_allowed_to_finish() {
    let (mut world, log) = demo(3);
    let owner = owner(&world, log);
    world[owner].engine = SECOND * 8;
    // This also holds for a forwarded read.
    for (via, consistency) in
        [(owner, Consistency::Local), ((owner + 1) % 3, Consistency::Linearizable)]
    {
        let id = world.sql(via, "demo", Op::Read(consistency), select_all());
        world.run(SECOND * 7);
        assert_eq!(world[via].sql_replies.get(&id), None, "{consistency:?}");
        world.run(SECOND * 2);
        let result = world[via].sql_replies.get(&id);
        assert!(result.is_some_and(is_success), "{consistency:?}: {result:?}");
    }
}

#[test]
fn database_dropped_during_log_initialization_leaves_no_log() {
    let mut world = cluster(3, &Defaults::default());
    let slow = (0..3).find(|at| !world.probe(*at).cluster().view().is_coordinator()).unwrap();
    world[slow].sync_latency = SECOND;
    let has_db = |w: &World| w.config(slow).databases.contains_key("demo");
    world.command(slow, Command::Change(create_demo(DatabaseRules::default())));
    world.wait(SECOND * 5, has_db);
    let log = log(&world, slow, "demo");
    world.command((slow + 1) % 3, Command::Change(drop_database("demo")));
    world.wait(SECOND * 5, |w| !has_db(w));
    assert!(!world[slow].disk.logs.contains_key(&log), "the first entry is not durable yet");
    world.run(SECOND * 10);
    assert!(!world[slow].disk.logs.contains_key(&log));
}

#[test]
fn caretaker_rejects_inserts_while_the_static_owner_is_away() {
    let (mut world, log) = demo(3);
    let first = owner(&world, log);
    let pinned = (first + 1) % 3;
    let via = (first + 2) % 3;
    let name = world.config(0).name_of(world.id(pinned));
    let set = ConfigCommand::SetOwner {
        name: "demo".to_owned(),
        id: DatabaseId(7),
        shard: "main".to_owned(),
        owner: Some(name.clone()),
    };
    world.call(via, SECOND * 3, Command::Change(set));
    // The write is redirected until the static owner has taken over.
    assert_done(&write(&mut world, via, insert(1)));
    assert_eq!(owner(&world, log), pinned);
    world.kill(pinned);
    world.run(SECOND);
    // Once before the owner is recorded as away, and once after.
    for key in [2, 3] {
        let away = Reply::Failed(RequestError::OwnerAway { owner: name.clone() });
        assert_eq!(write(&mut world, via, insert(key)), away);
        let update = sql("UPDATE t SET v = v + ? WHERE k = ?", &[1, 1]);
        assert!(is_success(&write(&mut world, via, update)), "{key}");
        world.run(SECOND * 8);
    }
    assert_eq!(read(&mut world, via, Consistency::Linearizable).len(), 1);
    world.start(pinned);
    world.wait(SECOND * 10, |w| online_count(w, via, "demo") == 3);
    assert_done(&write(&mut world, via, insert(2)));
    assert_eq!(owner(&world, log), pinned);
    world.run(SECOND);
    (0..3).for_each(|at| assert_eq!(keys(&world, at, log), [1, 2], "{at}"));
}

fn compare(world: &mut World, at: usize) -> BTreeMap<NodeId, HashResult> {
    match world.call(at, SECOND * 8, compare_demo()) {
        CommandReply::Compared { copies } => {
            copies.into_iter().map(|copy| (copy.node, copy.hashed)).collect()
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn comparison_reports_diverged_and_unreachable_copies() {
    let (mut world, log) = demo(3);
    insert_keys(&mut world, 0, 0..20);
    for at in 0..3 {
        let result = compare(&mut world, at);
        assert_eq!(result.len(), 3);
        let first = result.values().next().unwrap().clone().unwrap();
        assert!(result.values().all(|hashed| *hashed == Ok(first)), "{result:?}");
        assert!(first.at.index > Index(20));
    }
    let bad = (owner(&world, log) + 1) % 3;
    let files = world[bad].files.get_mut(&log).unwrap();
    files.generations.values_mut().for_each(|copy| copy.corrupt_row("t", 7));
    let result = compare(&mut world, 0);
    let others = result.iter().filter(|(node, _)| **node != world.id(bad)).map(|(_, h)| h.clone());
    let others: Vec<_> = others.map(Result::unwrap).collect();
    assert_eq!(others[0], others[1]);
    let diverged = result[&world.id(bad)].clone().unwrap();
    assert_eq!(diverged.at, others[0].at);
    assert_ne!(diverged.hash, others[0].hash);
    world.kill(bad);
    world.run(SECOND);
    let result = compare(&mut world, (bad + 1) % 3);
    assert_eq!(result[&world.id(bad)], Err(HashUnavailable::Unreachable));
    assert_eq!(result.values().filter(|hashed| hashed.is_ok()).count(), 2);
}

#[test]
fn unplaced_voter_keeps_its_vote_across_a_restart() {
    let (mut world, log) = demo(3);
    send_configure(&mut world, 0, places(&["n0", "n1"]), BTreeMap::new());
    let unplaced = |w: &World| {
        let config = w.config(2);
        !config.databases["demo"].shards["main"].copies.contains_key(&w.id(2))
    };
    world.wait(SECOND * 2, unplaced);
    (0..3).for_each(|at| world.kill(at));
    world.start(2);
    world.run(SECOND / 2);
    let me = world.id(2);
    let stored = world.node(2).shard(log).expect("the unplaced voter reopens its log");
    assert!(stored.log().membership().is_voter(me));
    // Its vote lets the log commit its own exclusion.
    world.start(0);
    world.run(SECOND * 3);
    world.start(1);
    let excluded = |w: &World| {
        (0..2).any(|at| w.node(at).shard(log).is_some_and(|s| s.log().is_established_leader()))
            && (0..2).all(|at| !w.shard(at, log).log().membership().is_voter(me))
    };
    world.wait(SECOND * 8, excluded);
}

/// Three stopped servers with 20 rows each, and the shard's log id.
fn stopped_cluster() -> (World, LogId) {
    let mut world = demo(3).0;
    insert_keys(&mut world, 0, 0..20);
    world.run(SECOND);
    (0..3).for_each(|n| world.kill(n));
    let log = world[2].disk.logs.keys().copied().find(|l| *l != LogId::CONFIGURATION);
    (world, log.expect("the machine holds a shard"))
}

#[test]
fn recovered_survivor_owns_its_shards_with_all_its_data() {
    let (mut world, _) = stopped_cluster();
    recover(&mut world, 2);
    world.start(2);
    world.run(SECOND * 2);
    assert_eq!(read(&mut world, 2, Consistency::Linearizable).len(), 20);
    let reply = write(&mut world, 2, insert(20));
    assert_done(&reply);
    assert_eq!(read(&mut world, 2, Consistency::Local).len(), 21);
    let log = log(&world, 2, "demo");
    let stored = world.shard(2, log).log();
    assert_eq!(stored.membership().voters(), [world.id(2)].into());
    // A new server gets all data from the survivor.
    let new = world.launch("new", Defaults::default());
    world.wait(SECOND * 8, |w| online_count(w, 2, "demo") == 2);
    assert_eq!(keys(&world, new, log).len(), 21);
}

/// The node crashed after recording a new copy but before resetting its log. The log is empty, and
/// the only copy holds all data.
#[test]
fn survivor_with_an_empty_log_is_recovered_from_its_copy() {
    let (mut world, log) = stopped_cluster();
    let machine = &mut world[2];
    let copy = machine.disk.logs[&log].copy;
    machine.disk.logs.insert(log, RecoveredLog { copy, ..Default::default() });
    recover(&mut world, 2);
    world.start(2);
    world.run(SECOND * 2);
    assert_eq!(read(&mut world, 2, Consistency::Linearizable).len(), 20);
    let reply = write(&mut world, 2, insert(20));
    assert_done(&reply);
}

/// A frame of the log is corrupt, and no other server has the database.
#[test]
fn survivor_with_a_corrupt_log_is_recovered_from_its_copy() {
    let (mut world, log) = stopped_cluster();
    let machine = &mut world[2];
    let stored = machine.disk.logs.get_mut(&log).unwrap();
    stored.entries.truncate(stored.entries.len() / 2);
    stored.damaged = true;
    recover(&mut world, 2);
    world.start(2);
    world.run(SECOND * 2);
    assert_eq!(read(&mut world, 2, Consistency::Linearizable).len(), 20);
    assert_done(&write(&mut world, 2, insert(20)));
}

#[test]
fn survivor_keeps_a_shard_that_was_moving_to_lost_servers() {
    let mut world = demo(3).0;
    assert_done(&write(&mut world, 0, insert(1)));
    let next = world.launch("next", Defaults::default());
    world.converge(SECOND * 5, &[0, 1, 2, next]);
    world.kill(next);
    let places = places(&["next"]);
    configure(&mut world, 0, places);
    world.run(SECOND);
    (0..3).for_each(|n| world.kill(n));
    recover(&mut world, 0);
    world.start(0);
    let log = log(&world, 0, "demo");
    world.wait(SECOND * 10, |w| w.node(0).shard(log).is_some_and(|stored| stored.is_owner()));
    assert_done(&write(&mut world, 0, insert(2)));
    assert_eq!(read(&mut world, 0, Consistency::Linearizable).len(), 2);
}

#[test]
fn only_holder_of_a_failed_copy_reports_the_failure() {
    let mut world = cluster(3, &Defaults::default());
    let holder = world.config(0).name_of(world.id(2));
    let placements = Some(vec![PlacementRule::Server(holder)]);
    let shards = [("main".to_owned(), ShardRules { placements, ..ShardRules::default() })].into();
    let create = create_demo(DatabaseRules { settings: Settings::default(), shards });
    world.command(0, Command::Change(create));
    world.run(SECOND * 3);
    assert_done(&write(&mut world, 0, sql(TABLE, &[])));
    let log = log(&world, 0, "demo");
    world.kill(2);
    world[2].files.get_mut(&log).unwrap().generations.clear();
    world.start(2);
    let not_online = |w: &World| online_count(w, 0, "demo") == 0;
    assert!(world.until(SECOND * 10, not_online), "the copy is no longer recorded as online");
    world.run(SECOND * 3);
    let reply = write(&mut world, 0, insert(1));
    assert_matches!(reply, Reply::Failed(RequestError::Unavailable(_)));
}

#[test]
fn heartbeats_of_many_shards_are_coalesced() {
    let mut world = cluster(2, &Defaults::default());
    let shards = (0..20).map(|n| (format!("s{n}"), ShardRules::default())).collect();
    let create = create_demo(DatabaseRules { settings: Settings::default(), shards });
    world.command(0, Command::Change(create));
    world.run(SECOND * 3);
    let before = world.packets;
    world.run(SECOND * 5);
    // Each server sends ten heartbeats and ten responses per second, plus node-level packets.
    let packets = world.packets - before;
    assert!(packets < 5 * (2 * 2 * 10 + 60), "{packets} packets in five seconds");
}

#[test]
fn write_without_a_reachable_quorum_fails_early() {
    reaches!(QuorumUnreachable);
    let (mut world, log) = demo(3);
    let owner = owner(&world, log);
    let (survivor, other) = ((owner + 1) % 3, (owner + 2) % 3);
    world.kill(owner);
    world.kill(other);
    world.run(SECOND);
    let started = world.now;
    let mut missing = [world.id(owner), world.id(other)];
    missing.sort_unstable();
    match write(&mut world, survivor, insert(1)) {
        Reply::Failed(RequestError::NoQuorum { missing: result, needed: 2, voters: 3 }) => {
            assert_eq!(result, missing);
        }
        result => panic!("{result:?}"),
    }
    let took = world.now.since(started);
    assert!(took < SECOND * 2, "took {took:?} of the 5 s timeout");
    let id = world.sql(survivor, "demo", Op::Write, insert(1));
    world.run(SECOND / 2);
    world.start(owner);
    // A write succeeds if a voter returns within the grace period.
    assert_done(&await_reply(&mut world, survivor, id));
}

fn token(world: &World, at: usize, position: Position) -> ConsistencyToken {
    let database = world.config(at).databases["demo"].id;
    ConsistencyToken { database, log: log(world, at, "demo"), at: position }
}

#[test]
fn redirected_read_with_a_token_outlasts_the_quorum_round_of_a_distant_owner() {
    let (mut world, log) = demo(3);
    let Reply::Done { at, .. } = write(&mut world, 0, insert(1)) else { panic!("written") };
    let since = Op::Read(Consistency::Since(token(&world, 0, at)));
    (0..3).for_each(|at| world[at].link_latency = SECOND / 4);
    world.run(SECOND * 20);
    let owner = owner(&world, log);
    let other = (owner + 1) % 3;
    let id = world.submit(other, ("demo", None), since, select_all(), SECOND * 9 / 2);
    // A round takes a second. This read begins one, so that the other arrives just after the next.
    world.run(SECOND * 48 / 100);
    world.sql(owner, "demo", Op::Read(Consistency::Linearizable), select_all());
    world.wait(SECOND * 4, |w| w[other].sql_replies.contains_key(&id));
    assert_done(&world[other].sql_replies[&id]);
}

#[test]
fn token_gives_read_your_writes_on_any_node_until_the_database_is_dropped() {
    let (mut world, _, owner, other) = owner_and_follower();
    let Reply::Done { at, .. } = write(&mut world, owner, insert(1)) else { panic!("written") };
    let valid = token(&world, owner, at);
    let since = Consistency::Since(valid);
    let rows = read(&mut world, other, since);
    assert_eq!(rows.len(), 1, "the write is visible on another node immediately");

    // A copy that never reaches the position forwards the read to the owner, which knows that the
    // entry does not exist.
    let mut ahead = valid;
    ahead.at.index = Index(10_000);
    let mut other_term = valid;
    other_term.at.term = Term(other_term.at.term.0 + 7);
    for bad in [ahead, other_term] {
        let result = world.query(other, "demo", Op::Read(Consistency::Since(bad)), select_all());
        assert_eq!(result, Reply::Failed(RequestError::TokenOfAnotherHistory { at: bad.at }));
    }

    let drop = drop_database("demo");
    let create = create_default_database("demo", DatabaseId(8));
    for command in [drop, create] {
        world.call(other, SECOND * 3, Command::Change(command));
    }
    world.run(SECOND);
    let id = world.sql(other, "demo", Op::Read(since), select_all());
    let stale = RequestError::StaleToken { database: "demo".to_owned() };
    assert_eq!(await_reply(&mut world, other, id), Reply::Failed(stale));
}

#[test]
fn read_with_a_token_is_never_weaker_than_the_default() {
    let settings = Settings { read_quorum: QuorumRule::Count(2), ..Settings::default() };
    let mut world = with_database(3, &Defaults::default(), &settings);
    let log = log(&world, 0, "demo");
    let owner = owner(&world, log);
    let other = (owner + 1) % 3;
    let Reply::Done { at, .. } = write(&mut world, owner, insert(1)) else { panic!("written") };
    let old = Consistency::Since(token(&world, owner, at));
    for key in 2..6 {
        assert_done(&write(&mut world, owner, insert(key)));
        let rows = read(&mut world, other, old);
        assert_eq!(i64::try_from(rows.len()), Ok(key), "every acknowledged write is visible");
    }
}

#[test]
fn session_of_another_cluster_is_rejected() {
    let mut world = demo(1).0;
    assert_done(&write(&mut world, 0, insert(1)));
    let session = open_session(&mut world, 0);
    let IdempotencyKey { cluster, log, .. } = session;
    let add = |world: &mut World, cluster| {
        let key = IdempotencyKey { cluster, ..session };
        let add = sql("UPDATE t SET v = v + ? WHERE k = ?", &[1, 1]);
        world.query(0, "demo", Op::IdempotentWrite(key), add)
    };
    let foreign = add(&mut world, ClusterId(cluster.0 ^ 1));
    assert_eq!(foreign, Reply::Failed(RequestError::SessionExpired));
    let accepted = add(&mut world, cluster);
    assert_done(&accepted);
    assert_eq!(add(&mut world, cluster), accepted, "the retry is deduplicated");
    world.run(SECOND / 10);
    let stored = world[0].engine(log).table("t");
    assert_eq!(stored[&1], Value::Integer(2));
}

#[test]
fn read_quorum_above_one_makes_default_reads_linearizable() {
    let settings = Settings { read_quorum: QuorumRule::Majority, ..Settings::default() };
    let mut world = with_database(3, &Defaults::default(), &settings);
    let log = log(&world, 0, "demo");
    let owner = owner(&world, log);
    let (lone, other) = ((owner + 1) % 3, (owner + 2) % 3);
    world.run(SECOND);
    world.partition(&[lone], &[owner, other]);
    world.run(SECOND);
    assert_done(&write(&mut world, owner, insert(1)));
    assert_eq!(read(&mut world, other, Consistency::AsConfigured).len(), 1);
    let result = world.query(lone, "demo", Op::Read(Consistency::AsConfigured), select_all());
    assert_matches!(result, Reply::Failed(RequestError::NoQuorum { .. }));
    let rows = read(&mut world, lone, Consistency::Local);
    assert_eq!(rows.len(), 0, "an explicitly local read is stale");
}

#[test]
fn default_reads_see_acknowledged_writes_or_fail() {
    let (mut world, _, owner, other) = owner_and_follower();
    world.run(SECOND);
    for count in 1..=20 {
        assert_done(&write(&mut world, if count % 2 == 0 { other } else { owner }, insert(count)));
        let seen = read(&mut world, other, Consistency::AsConfigured).len();
        assert_eq!(i64::try_from(seen), Ok(count), "the read waits for the local copy");
    }
    world.run(SECOND);
    // Partition the node right after the reply, so its copy never learns that the write committed.
    let id = world.sql(other, "demo", Op::Write, insert(21));
    world.wait(SECOND, |w| w[other].sql_replies.contains_key(&id));
    world.cut(other, owner);
    world.cut(other, (owner + 2) % 3);
    let reply = world.query(other, "demo", Op::Read(Consistency::AsConfigured), select_all());
    assert_matches!(reply, Reply::Failed(RequestError::NoQuorum { .. }));
}

#[test]
fn comparison_forwarded_to_a_follower_leaves_no_state() {
    let (mut world, log, owner, other) = owner_and_follower();
    let link = world.link_between(other, owner).unwrap();
    let task = quorate_node::wire::OwnerTask::Compare;
    let packet = quorate_node::wire::Packet::OwnerTask { id: 1, log, task, timeout_ms: 5000 };
    world.input(
        other,
        Input::Cluster(ClusterInput::Packet { link, bytes: encode_packet(&packet).into() }),
    );
    world.run(SECOND / 10);
    let result = compare(&mut world, owner);
    assert!(result.len() == 3 && result.values().all(Result::is_ok), "{result:?}");
}

#[test]
fn comparisons_that_fail_to_start_leave_no_waiters() {
    let (mut world, log) = demo(3);
    let owner = owner(&world, log);
    let to = world.node((owner + 1) % 3).id();
    // The successor hears nothing, so the leadership transfer stays in progress.
    world.block(owner, (owner + 1) % 3);
    let (now, node) = (world.now, world[owner].node.as_mut().unwrap());
    Tamper(node).shard(log).unwrap().transfer_ownership(now, to);
    for _ in 0..40 {
        world.command(owner, compare_demo());
        world.run(SECOND / 1000);
    }
    world.heal();
    world.run(SECOND);
    let result = compare(&mut world, owner);
    assert!(result.len() == 3 && result.values().all(Result::is_ok), "{result:?}");
}

#[test]
fn comparison_is_restarted_by_the_next_owner() {
    let (mut world, log) = demo(3);
    let owner = owner(&world, log);
    let others = [(owner + 1) % 3, (owner + 2) % 3];
    // The owner's messages are dropped, so the marker is lost with its term.
    others.into_iter().for_each(|other| world.block(owner, other));
    let id = world.command(owner, compare_demo());
    let deposed = |w: &World| w.node(owner).shard(log).is_some_and(|s| !s.log().is_leader());
    assert!(world.until(SECOND * 4, deposed), "the owner is deposed");
    world.heal();
    world.wait(SECOND * 2, |w| w[owner].replies.contains_key(&id));
    let CommandReply::Compared { copies } = &world[owner].replies[&id] else {
        panic!("{:?}", world[owner].replies[&id]);
    };
    assert!(copies.len() == 3 && copies.iter().all(|copy| copy.hashed.is_ok()), "{copies:?}");
}

#[test]
fn command_reply_waits_until_the_local_node_has_applied_it() {
    let mut world = cluster(3, &Defaults::default());
    for (number, at) in (0..9).zip([0, 1, 2].into_iter().cycle()) {
        let name = format!("db{number}");
        let create = create_default_database(&name, DatabaseId(number));
        world.call(at, SECOND * 3, Command::Change(create));
        let applied = world.config(at);
        assert!(applied.databases.contains_key(&name), "{name} is not known at {at}");
    }
}

#[test]
fn refusal_of_a_rerouted_write_leaves_its_outcome_unknown() {
    let settings = Settings { write_quorum: QuorumRule::All, ..Settings::default() };
    let mut world = with_database(3, &Defaults::default(), &settings);
    world.run(SECOND * 2);
    let log = log(&world, 0, "demo");
    let owner = owner(&world, log);
    let other = (owner + 1) % 3;
    let write = Op::IdempotentWrite(open_session(&mut world, other));
    let id = world.submit(other, ("demo", None), write, insert(1), SECOND * 3);
    let last = world.shard(owner, log).log().last_index();
    world.wait(SECOND, |w| w.shard(owner, log).log().last_index() > last);
    for peer in (0..3).filter(|peer| *peer != owner) {
        world.block(owner, peer);
        world.block(peer, owner);
    }
    // The successor cannot meet the write quorum.
    assert_eq!(await_reply(&mut world, other, id), Reply::Failed(RequestError::OutcomeUnknown));
}

#[test]
fn requests_forwarded_to_a_paused_owner_are_rerouted_after_the_election() {
    let (mut world, _, owner, other) = owner_and_follower();
    let key = open_session(&mut world, other);
    // The links stay open, but no packet passes in either direction.
    for peer in (0..3).filter(|peer| *peer != owner) {
        world.block(owner, peer);
        world.block(peer, owner);
    }
    let (write, read) = (Op::IdempotentWrite(key), Op::Read(Consistency::Linearizable));
    let ids =
        [world.sql(other, "demo", write, insert(1)), world.sql(other, "demo", read, select_all())];
    let answered = |w: &World| ids.iter().all(|id| w[other].sql_replies.contains_key(id));
    // Little more than an election, which is far less than the link timeout.
    assert!(world.until(SECOND * 3 / 2, answered), "{:?}", world[other].sql_replies);
    for id in ids {
        assert!(is_success(&world[other].sql_replies[&id]), "{:?}", world[other].sql_replies);
    }
}

#[test]
fn request_larger_than_a_packet_is_forwarded_and_keeps_the_link_open() {
    let (mut world, _, owner, other) = owner_and_follower();
    let link = world.link_between(other, owner);
    // As JSON this is only 4 MB: "0.5,0.5,…".
    let many = vec![Value::Real(0.5); 1_000_000];
    let long = Work::new(vec![Statement::with("INSERT", many)]);
    let reply = write(&mut world, other, long);
    // Only the owner's engine parses the statement.
    assert_matches!(reply, Reply::Failed(RequestError::Sql(error)) if error.message.contains("syntax"));
    assert_eq!(world.link_between(other, owner), link);
    assert_done(&write(&mut world, other, insert(1)));
}
