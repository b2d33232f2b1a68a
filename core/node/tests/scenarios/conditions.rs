//! The list of conditions, and how it spreads between servers.

use super::corrupt_logs::corrupt_log;
use super::*;

fn codes(world: &World, at: usize) -> Vec<&'static str> {
    world.node(at).conditions().iter().map(|condition| condition.kind().code).collect()
}

#[track_caller]
fn await_condition(world: &mut World, at: usize, code: &str) -> ConditionReport {
    let found = world.until(SECOND * 10, |w| codes(w, at).contains(&code));
    assert!(found, "no {code} in {:?}", world.node(at).conditions());
    let mut reports = world.node(at).conditions().into_iter().map(|c| c.report());
    reports.find(|report| report.code == code).unwrap()
}

fn healthy(count: usize, settings: &Settings) -> World {
    let mut world = with_database(count, &Defaults::default(), settings);
    world.run(SECOND * 3);
    assert!((0..count).all(|at| codes(&world, at).is_empty()), "{world:?}");
    world
}

#[test]
fn every_code_is_unique() {
    let codes = BTreeSet::from_iter(Cause::KINDS.iter().map(|kind| kind.code));
    assert_eq!(codes.len(), Cause::KINDS.len());
}

#[test]
fn a_condition_of_the_owner_appears_and_clears_on_a_server_without_a_copy() {
    let settings = Settings { write_quorum: QuorumRule::All, ..places(&["n0", "n1", "n2"]) };
    let mut world = healthy(4, &settings);
    world.kill(1);
    for at in [0, 2, 3] {
        let report = await_condition(&mut world, at, "write_quorum_unmet");
        assert!(report.message.ends_with("are required; missing: n1"), "{report}");
    }
    world.start(1);
    world.wait(SECOND * 10, |w| (0..4).all(|at| codes(w, at).is_empty()));
}

#[test]
fn a_write_quorum_waits_for_a_master_that_was_away_when_the_shard_was_created() {
    for write_quorum in [QuorumRule::All, QuorumRule::Count(3)] {
        let mut world = cluster(3, &Defaults::default());
        world.kill(2);
        await_condition(&mut world, 0, "server_away");
        let settings = Settings { write_quorum, ..Settings::default() };
        let create = create_demo(DatabaseRules { settings, shards: BTreeMap::new() });
        world.call(0, SECOND * 3, Command::Change(create));
        await_condition(&mut world, 0, "write_quorum_unmet");
        world.run(SECOND * 2);
        let report = await_condition(&mut world, 0, "write_quorum_unmet");
        assert!(report.message.ends_with("3 voting copies are required; missing: n2"), "{report}");
        world.start(2);
        world.wait(SECOND * 20, |w| (0..3).all(|at| codes(w, at).is_empty()));
    }
}

#[test]
fn a_new_shard_that_accepts_writes_is_not_reported_as_starting_without_a_coordinator() {
    let mut world = cluster(7, &Defaults::default());
    world.run(SECOND);
    // A voter that never receives the log keeps the shard new.
    world.kill(6);
    create_demo_with_table(&mut world, 0, &places(&["n4", "n5", "n6"]));
    world.partition(&[0, 1, 2, 3], &[4, 5]);
    let has_no_holder = |w: &World| w.config(0).shards().all(|it| it.holders().next().is_none());
    world.wait(SECOND * 30, has_no_holder);
    (1..4).for_each(|at| world.kill(at));
    world.run(SECOND * 5);
    world.heal();
    world.run(SECOND * 10);
    assert!(has_no_holder(&world));
    let codes = codes(&world, 0);
    assert!(codes.contains(&"no_quorum") && !codes.contains(&"shard_starting"), "{codes:?}");
    assert_done(&write(&mut world, 0, sql("CREATE TABLE u (k INTEGER PRIMARY KEY, v)", &[])));
}

#[test]
fn a_shard_that_accepts_writes_is_not_reported_as_unserved_without_a_coordinator() {
    let mut world = cluster(7, &Defaults::default());
    world.run(SECOND);
    create_demo_with_table(&mut world, 0, &places(&["n4", "n5", "n6"]));
    world.run(SECOND * 2);
    world.partition(&[0, 1, 2, 3, 6], &[4, 5]);
    let holders = |w: &World| Vec::from_iter(w.config(0).shards().flat_map(|it| it.holders()));
    world.wait(SECOND * 30, |w| holders(w) == [w.id(6)]);
    [1, 2, 3, 6].into_iter().for_each(|at| world.kill(at));
    world.run(SECOND * 5);
    world.heal();
    world.run(SECOND * 10);
    assert_eq!(holders(&world), [world.id(6)]);
    let codes = codes(&world, 0);
    assert!(codes.contains(&"no_quorum"), "{codes:?}");
    assert!(!codes.iter().any(|code| code.starts_with("shard_")), "{codes:?}");
    assert_done(&write(&mut world, 0, sql("CREATE TABLE u (k INTEGER PRIMARY KEY, v)", &[])));
}

#[test]
fn copies_that_return_just_before_the_coordinator_is_lost_count_towards_the_quorum() {
    let mut world = cluster(7, &Defaults::default());
    world.run(SECOND);
    create_demo_with_table(&mut world, 0, &places(&["n4", "n5", "n6"]));
    world.run(SECOND * 2);
    [4, 5].into_iter().for_each(|at| world.kill(at));
    let holders = |w: &World| Vec::from_iter(w.config(0).shards().flat_map(|it| it.holders()));
    world.wait(SECOND * 30, |w| holders(w) == [w.id(6)]);
    world.kill(6);
    [4, 5].into_iter().for_each(|at| world.start(at));
    let is_online = |w: &World, at| status_of(w, 0, at) == Some(ServerStatus::Online);
    world.wait(SECOND * 5, |w| is_online(w, 4) && is_online(w, 5));
    (1..4).for_each(|at| world.kill(at));
    world.run(SECOND * 10);
    assert_done(&write(&mut world, 0, sql("CREATE TABLE u (k INTEGER PRIMARY KEY, v)", &[])));
    let codes = codes(&world, 0);
    assert!(!codes.iter().any(|code| code.starts_with("shard_")), "{codes:?}");
}

#[test]
fn a_follower_that_is_cut_off_from_the_owner_does_not_hold_back_the_others() {
    let mut world = healthy(3, &places(&["n0", "n1", "n2"]));
    world.partition(&[0], &[2]);
    await_condition(&mut world, 2, "server_unreachable");
    world.run(SECOND * 2);
    assert_eq!(codes(&world, 1), ["server_unreachable"; 2]);
    assert!(world.node(2).readiness(ReadyFor::Write, Some("demo")).is_err());
    assert_eq!(world.node(1).readiness(ReadyFor::Write, Some("demo")), Ok(()));
}

#[test]
fn owners_that_are_deposed_before_they_are_ready_count_as_one_outage() {
    let mut world = healthy(3, &Settings::default());
    let leads =
        |world: &World, at: usize| world.node(at).shards().any(|(_, it)| it.log().is_leader());
    let block_all = |world: &mut World| world.blocked.extend((0..9).map(|n| (n / 3, n % 3)));
    for round in 0..6 {
        block_all(&mut world);
        world.wait(SECOND * 2, |world| !(0..3).any(|at| leads(world, at)));
        world.heal();
        world.wait(SECOND * 5, |world| (0..3).any(|at| leads(world, at)));
        let owner = (0..3).find(|at| leads(&world, *at)).unwrap();
        let codes = codes(&world, owner);
        assert!(round < 3 || codes.contains(&"owner_not_ready"), "round {round}: {codes:?}");
    }
}

#[test]
fn removing_a_server_is_advised_only_while_that_is_possible() {
    let mut world = healthy(3, &Settings::default());
    world.kill(2);
    let next_step = await_condition(&mut world, 0, "server_away").next_step;
    assert!(next_step.contains("quorate server remove n2"), "{next_step}");
    world.kill(1);
    await_condition(&mut world, 0, "no_quorum");
    assert_eq!(await_condition(&mut world, 0, "server_away").next_step, "Start it");
}

#[test]
fn a_shard_whose_voters_were_replaced_names_the_recovery() {
    let mut world = healthy(5, &places(&["n0", "n1", "n2"]));
    for at in [1, 2] {
        world.kill(at);
        world[at]
            .archive_directory(quorate_node::Recovered::fresh(NodeId((at as u128 + 10) << 96)));
    }
    world.run(SECOND * 8);
    [1, 2].into_iter().for_each(|at| world.start(at));
    world.run(SECOND * 15);
    for at in 0..5 {
        let report = await_condition(&mut world, at, "shard_no_quorum");
        let advice = "`quorate db recover demo/main` to continue from the best remaining copy";
        assert!(report.next_step.contains(advice), "n{at}: {report}");
    }
}

#[test]
fn a_voter_that_was_replaced_before_it_learned_of_the_shard_still_completes_its_quorum() {
    let mut world = cluster(5, &Defaults::default());
    world.run(SECOND);
    world.kill(4);
    create_demo_with_table(&mut world, 0, &places(&["n0", "n1", "n4"]));
    world.kill(1);
    world.run(SECOND * 8);
    world.launch("n4", Defaults::default());
    let successor = world.id(5);
    world.wait(SECOND * 10, |w| w.config(0).servers.contains_key(&successor));
    // It is reachable, but cannot rejoin under its name.
    world.start(4);
    world.run(SECOND * 8);
    assert_eq!(codes(&world, 0), ["server_away"]);
    assert_done(&write(&mut world, 0, insert(1)));
}

#[test]
fn a_server_that_cannot_catch_up_says_so_and_misses_no_server_that_was_replaced() {
    let mut world = healthy(5, &places(&["n0", "n1", "n2"]));
    world.partition(&[0], &[1, 2, 3, 4]);
    world.kill(1);
    world[1].archive_directory(quorate_node::Recovered::fresh(NodeId(11 << 96)));
    world.run(SECOND * 8);
    world.start(1);
    world.run(SECOND * 15);
    [2, 3, 4].into_iter().for_each(|at| world.kill(at));
    world.run(SECOND * 5);
    world.heal();
    await_condition(&mut world, 0, "configuration_behind");
    world.wait(SECOND * 10, |w| {
        w.node(0).conditions().iter().any(|condition| {
            matches!(&condition.cause, Cause::ShardNoQuorum { voters } if voters.unreachable == ["n2"])
        })
    });
}

#[test]
fn a_shard_whose_new_servers_are_down_has_a_quorum_of_the_previous_ones() {
    let mut world = healthy(5, &places(&["n0"]));
    [1, 2].into_iter().for_each(|at| world.kill(at));
    world.run(SECOND * 8);
    configure(&mut world, 0, places(&["n0", "n1", "n2"]));
    world.run(SECOND * 8);
    assert!(!codes(&world, 4).contains(&"shard_no_quorum"), "{:?}", codes(&world, 4));
}

#[test]
fn a_voter_that_has_lost_its_placement_reports_the_loss_of_quorum() {
    let mut world = healthy(5, &places(&["n0", "n1", "n2"]));
    [1, 2].into_iter().for_each(|at| world.kill(at));
    world.run(SECOND * 8);
    configure(&mut world, 0, places(&["n1", "n3"]));
    world.run(SECOND * 8);
    let conditions = world.node(0).conditions();
    let names_both = |condition: &Condition| matches!(&condition.cause, Cause::ShardNoQuorum { voters } if voters.unreachable == ["n1", "n2"]);
    assert!(conditions.iter().any(names_both), "{conditions:?}");
}

#[test]
fn a_disk_that_hangs_is_named_on_every_server() {
    let mut world = healthy(3, &places(&["n0", "n1", "n2"]));
    world[2].sync_latency = SECOND * 30;
    insert_keys(&mut world, 0, 0..1);
    for at in 0..3 {
        assert_eq!(await_condition(&mut world, at, "disk_slow").server.as_deref(), Some("n2"));
    }
}

#[test]
fn writes_behind_a_long_statement_are_reported_but_take_no_node_out_of_service() {
    let mut world = healthy(3, &places(&["n0", "n1", "n2"]));
    world[0].engine = SECOND * 15;
    for key in 0..2 {
        world.sql(0, "demo", Op::Write, insert(key));
        world.run(SECOND / 10);
    }
    let report = await_condition(&mut world, 1, "writes_waiting");
    assert!(report.message.contains("demo/main are waiting on n0"), "{report}");
    assert_eq!(world.node(1).readiness(ReadyFor::Write, None), Ok(()));
}

/// The missing voters of a shard without a quorum, as `at` judges by itself.
#[track_caller]
fn missing_voters(world: &World, at: usize) -> MissingVoters {
    let conditions = world.probe(at).own_conditions();
    let voters = conditions.iter().find_map(|condition| match &condition.cause {
        Cause::ShardNoQuorum { voters } => Some(voters.clone()),
        _ => None,
    });
    voters.unwrap_or_else(|| panic!("{conditions:?}"))
}

#[test]
fn a_voter_without_the_log_is_reported_as_missing() {
    let mut world = healthy(5, &places(&["n0", "n1", "n2"]));
    let log = log(&world, 0, "demo");
    // Like a voter without the log, it is reachable and grants no vote.
    world[2].sync_latency = SECOND * 60;
    world.kill(0);
    await_condition(&mut world, 1, "shard_no_owner");
    let empty = quorate_node::wire::ShardReport {
        owner: None,
        position: Default::default(),
        voters: Default::default(),
    };
    let bytes = quorate_node::wire::encode_packet(&quorate_node::wire::Packet::Shards(vec![(
        log,
        Some(empty),
    )]))
    .into();
    world.input(1, ClusterInput::Packet { link: world.link_between(1, 2).unwrap(), bytes }.into());
    assert_eq!(missing_voters(&world, 1).damaged, ["n2"]);
}

#[test]
fn a_former_owner_does_not_believe_a_peer_that_still_names_it() {
    let mut world = healthy(5, &places(&["n0", "n1", "n2"]));
    let log = log(&world, 0, "demo");
    // Like a voter without the log, it is reachable and grants no vote.
    world[2].sync_latency = SECOND * 60;
    world.kill(0);
    await_condition(&mut world, 1, "shard_no_owner");
    let outdated = quorate_node::wire::ShardReport {
        owner: Some((quorate_node::Term(1), world.id(1))),
        position: (quorate_node::Term(1), quorate_node::Index(1)),
        voters: world.shard(1, log).log().membership().clone().into(),
    };
    let bytes = quorate_node::wire::encode_packet(&quorate_node::wire::Packet::Shards(vec![(
        log,
        Some(outdated),
    )]))
    .into();
    world.input(1, ClusterInput::Packet { link: world.link_between(1, 2).unwrap(), bytes }.into());
    assert!(codes(&world, 1).contains(&"shard_no_owner"), "{:?}", codes(&world, 1));
}

#[test]
fn a_voter_with_an_outdated_membership_believes_a_peer_that_the_quorum_is_lost() {
    let mut world = healthy(5, &places(&["n0", "n1", "n2"]));
    let log = log(&world, 0, "demo");
    world.kill(0);
    world.run(SECOND * 2);
    configure(&mut world, 1, places(&["n0", "n1", "n2", "n3", "n4"]));
    world.run(SECOND * 10);
    (2..5).for_each(|at| world.kill(at));
    world.run(SECOND * 2);
    world.start(0);
    world.run(SECOND * 4);
    assert!(codes(&world, 0).contains(&"shard_no_quorum"), "{:?}", codes(&world, 0));
    let voters = |at| world.shard(at, log).log().membership().voters().len();
    assert!(voters(0) == 3 && voters(1) > 3);
}

#[test]
fn a_server_without_a_copy_counts_damaged_voters_as_missing() {
    let mut world = healthy(4, &places(&["n0", "n1", "n2"]));
    let log = log(&world, 0, "demo");
    (0..3).for_each(|at| world.kill(at));
    for at in [1, 2] {
        corrupt_log(&mut world, at, log, 0);
        world.start(at);
    }
    world.run(SECOND * 3);
    assert_eq!(missing_voters(&world, 3).damaged, ["n1", "n2"]);
}

#[test]
fn a_new_shard_without_its_tie_breaker_is_reported() {
    let mut world = cluster(5, &Defaults::default());
    world.run(SECOND);
    world.kill(3);
    let rules = DatabaseRules { settings: places(&["n3", "n4"]), shards: BTreeMap::new() };
    // The other voter is reachable, but has no working copy, so it is not left to judge.
    world[4].unopenable.insert((LogId(1), Generation(1)));
    world.call(0, SECOND * 3, Command::Change(create_demo(rules)));
    world.run(SECOND * 2);
    let voters = missing_voters(&world, 0);
    assert_eq!((voters.total, voters.unreachable), (2, vec!["n3".to_owned()]));
}

/// No server reports the log, and a master that was added later has no vote in it.
#[test]
fn a_new_shard_whose_initial_voters_are_down_names_only_those() {
    let mut world = cluster(7, &Defaults::default());
    world.run(SECOND);
    [5, 6].into_iter().for_each(|at| world.kill(at));
    let rules = DatabaseRules { settings: places(&["n5", "n6"]), shards: BTreeMap::new() };
    world.call(0, SECOND * 3, Command::Change(create_demo(rules)));
    world.kill(4);
    configure(&mut world, 0, places(&["n4", "n5", "n6"]));
    world.run(SECOND);
    assert_eq!(world.config(0).shard("demo", MAIN).unwrap().masters().count(), 3);
    let voters = missing_voters(&world, 0);
    assert_eq!((voters.total, voters.unreachable), (2, vec!["n5".to_owned(), "n6".to_owned()]));
}

#[test]
fn a_damaged_node_does_not_report_a_missing_owner() {
    let mut world = healthy(5, &places(&["n0", "n1", "n2", "n3", "n4"]));
    let log = log(&world, 0, "demo");
    // This database keeps it from rejoining.
    let rules = DatabaseRules { settings: places(&["n4"]), shards: BTreeMap::new() };
    create_database(&mut world, 0, "solo", 8, rules);
    world.run(SECOND * 2);
    world.kill(4);
    corrupt_log(&mut world, 4, log, 0);
    world.cut(0, 4);
    world.start(4);
    world.run(SECOND * 4);
    assert!(world.leads(0, log) && world.shard(4, log).log().leader().is_none());
    assert!(!codes(&world, 4).contains(&"shard_no_owner"));
    // Its list hides that condition anyway while it has a relay, but its peers get all that it finds.
    let found = world.probe(4).own_conditions();
    assert!(found.iter().all(|it| it.kind().code != "shard_no_owner"), "{found:?}");
}

#[test]
fn conditions_of_a_removed_owner_are_believed() {
    let mut world = healthy(3, &places(&["n1", "n2", "n0"]));
    let removed = world.id(1);
    world.begin(2, TransactionMode::Exclusive);
    world.sql(2, "demo", Op::Write, insert(1));
    await_condition(&mut world, 2, "writes_waiting");
    // It keeps the shard at least until it learns of its removal.
    [0, 2].into_iter().for_each(|at| world.block(at, 1));
    world.command(0, remove("n1"));
    world.wait(SECOND, |w| !w.config(2).servers.contains_key(&removed));
    assert!(codes(&world, 2).contains(&"writes_waiting"), "{:?}", codes(&world, 2));
}

#[test]
fn new_learner_reports_the_loss_of_the_only_voter_to_a_server_outside_the_log() {
    let mut world = healthy(5, &places(&["n1"]));
    let log = log(&world, 0, "demo");
    send_configure(&mut world, 0, places(&["n1", "n2"]), BTreeMap::new());
    world.wait(SECOND, |w| w.node(2).shard(log).is_some());
    // The owner cannot have the new copy recorded as online.
    world.run(STEP * 3);
    world.cut(0, 1);
    world.wait(SECOND * 5, |w| w.shard(2, log).applied() > Index(1));
    [0, 1, 4].into_iter().for_each(|at| world.kill(at));
    world.run(SECOND * 5);
    assert!(codes(&world, 2).contains(&"shard_unserved"), "{:?}", codes(&world, 2));
    await_condition(&mut world, 3, "shard_no_quorum");
}

#[test]
fn former_voter_reports_the_loss_of_a_quorum_that_the_remaining_copy_cannot_know() {
    let mut world = healthy(5, &places(&["n1", "n2"]));
    let (log, former) = (log(&world, 0, "demo"), world.id(1));
    world.kill(2);
    send_configure(&mut world, 0, places(&["n3"]), BTreeMap::new());
    world.wait(SECOND * 5, |w| !w.shard(1, log).log().membership().is_voter(former));
    world.kill(3);
    send_configure(&mut world, 0, places(&["n2"]), BTreeMap::new());
    world.start(2);
    world.run(SECOND * 10);
    assert!(codes(&world, 0).contains(&"shard_no_quorum"), "{:?}", codes(&world, 0));
}

#[test]
fn copy_that_has_missed_a_move_names_the_lost_successors() {
    let mut world = healthy(5, &places(&["n1", "n2", "n4"]));
    let log = log(&world, 0, "demo");
    world.kill(2);
    send_configure(&mut world, 0, places(&["n4", "n2", "n3"]), BTreeMap::new());
    world.wait(SECOND * 5, |w| w.node(1).shard(log).is_none());
    [3, 4].into_iter().for_each(|at| world.kill(at));
    world.start(2);
    world.run(SECOND * 10);
    let report = await_condition(&mut world, 2, "shard_no_quorum");
    assert!(report.next_step.starts_with("Start n3, n4"), "{report:?}");
}

#[test]
fn report_of_an_outage_is_not_left_to_a_former_copy_that_is_behind() {
    let with_replica = |names| {
        let mut settings = places(names);
        settings.roles.insert("n3".to_owned(), Role::Replica);
        settings
    };
    let mut world = healthy(7, &with_replica(&["n1", "n2", "n3", "n4"]));
    insert_keys(&mut world, 0, 100..101);
    world.run(SECOND);
    world.kill(1);
    world.run(SECOND);
    insert_keys(&mut world, 0, 101..102);
    world.run(SECOND / 2);
    world.kill(2);
    world.kill(4);
    world.start(1);
    configure(&mut world, 0, with_replica(&["n2", "n3", "n4"]));
    world.run(SECOND * 3);
    assert!(codes(&world, 0).contains(&"shard_no_quorum"), "{:?}", codes(&world, 0));
}

#[test]
fn report_of_an_outage_is_not_left_to_a_former_copy_that_is_empty() {
    let mut world = healthy(5, &places(&["n1"]));
    let log = log(&world, 0, "demo");
    world.kill(1);
    send_configure(&mut world, 0, places(&["n1", "n3"]), BTreeMap::new());
    world.wait(SECOND * 5, |w| w.node(3).shard(log).is_some());
    world.run(SECOND);
    send_configure(&mut world, 0, places(&["n1"]), BTreeMap::new());
    world.run(SECOND * 2);
    assert!(codes(&world, 0).contains(&"shard_unserved"), "{:?}", codes(&world, 0));
    world.run(SECOND * 8);
    assert!(codes(&world, 0).contains(&"shard_no_quorum"), "{:?}", codes(&world, 0));
}
