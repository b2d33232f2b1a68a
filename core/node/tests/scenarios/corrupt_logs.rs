//! Damaged logs: the node no longer knows what it promised, so it abstains, and rejoins under a new
//! identity once the others can do without it.

use super::*;

/// Marks a stopped machine's log as corrupt and deletes its last `lost` entries.
pub(crate) fn corrupt_log(world: &mut World, at: usize, log: LogId, lost: usize) {
    let stored = world[at].disk.logs.get_mut(&log).expect("the log exists");
    stored.entries.truncate(stored.entries.len() - lost);
    stored.damaged = true;
}

/// Three servers, of which 2 is stopped. It cannot rejoin, because only it holds `solo`.
fn with_needed_server() -> (World, LogId) {
    let (mut world, log) = online_with_rows(&Settings::default());
    let rules = DatabaseRules { settings: places(&["n2"]), shards: BTreeMap::new() };
    create_database(&mut world, 0, "solo", 8, rules);
    world.run(SECOND * 2);
    world.kill(2);
    (world, log)
}

fn has_rejoined(world: &World, at: usize) -> bool {
    matches!(world[at].stopped, Some(StopReason::Rejoining { .. }))
}

#[test]
fn damaged_node_rejoins_once_the_others_have_a_quorum() {
    reaches!(DamagedNodeRejoins);
    let (mut world, log) = with_rows(20, 2);
    corrupt_log(&mut world, 2, log, 5);
    world.kill(1);
    world.start(2);
    world.run(SECOND * 10);
    assert!(world[2].events.contains(&Event::Cluster(ClusterEvent::Damaged)));
    assert!(world.config_log(2).abstains() && world.shard(2, log).log().abstains());
    world.start(1);
    world.wait(SECOND * 10, |w| has_rejoined(w, 2));
    world[2].archive_directory(Recovered::fresh(NodeId(77)));
    world.start(2);
    world.converge(SECOND * 30, &[0, 1, 2]);
    await_keys_everywhere(&mut world, "demo", "main", &rows(0..20));
}

#[test]
fn damaged_node_rejoins_although_a_new_shard_is_placed_only_on_it() {
    let (mut world, log) = with_rows(20, 2);
    corrupt_log(&mut world, 2, log, 5);
    let rules = DatabaseRules { settings: places(&["n2"]), shards: BTreeMap::new() };
    assert_matches!(create_database(&mut world, 0, "solo", 8, rules), CommandReply::Done { .. });
    world.start(2);
    world.wait(SECOND * 10, |w| has_rejoined(w, 2));
    world[2].archive_directory(Recovered::fresh(NodeId(77)));
    world.start(2);
    world.converge(SECOND * 30, &[0, 1, 2]);
    world.run(SECOND * 2);
    let table = send_write(&mut world, 0, "solo", MAIN, TABLE, 0);
    assert_done(&await_reply(&mut world, 0, table));
}

#[test]
fn two_damaged_nodes_keep_their_data_and_name_the_intact_one() {
    let (mut world, log) = online_with_rows(&Settings::default());
    // The leaders still count both as active when they return.
    let intact = coordinator(&world, 0);
    let damaged: Vec<usize> = (0..3).filter(|at| *at != intact).collect();
    for at in &damaged {
        world.kill(*at);
        corrupt_log(&mut world, *at, log, 0);
        world.start(*at);
    }
    world.run(SECOND * 10);
    for at in 0..3 {
        let advice = world.status(at).no_quorum.and_then(|lost| lost.advice).expect("advice");
        assert_eq!(advice.survivors, [format!("n{intact}")]);
        assert_eq!(advice.damaged.len(), 2);
    }
    world.kill(intact);
    recover_and_start(&mut world, intact);
    world.wait(SECOND * 10, |w| damaged.iter().all(|at| w[*at].stopped.is_some()));
}

#[test]
fn write_fails_early_if_the_quorum_needs_a_damaged_voter() {
    let mut world = with_database(5, &Defaults::default(), &places(&["n1", "n2"]));
    let log = log(&world, 0, "demo");
    world.run(SECOND * 3);
    // The owner is the tie-breaker.
    let damaged = owner(&world, log);
    world.kill(damaged);
    corrupt_log(&mut world, damaged, log, 0);
    world.start(damaged);
    world.run(SECOND * 5);
    for at in [0, 3 - damaged] {
        let (began, reply) = (world.now, write(&mut world, at, insert(1)));
        let missing = vec![world.id(damaged)];
        assert_eq!(reply, Reply::Failed(RequestError::NoQuorum { missing, needed: 2, voters: 2 }));
        assert!(world.now.since(began) < SECOND * 2);
    }
}

#[test]
fn damaged_node_with_the_only_copy_of_a_shard_stays() {
    let (mut world, log) = with_needed_server();
    corrupt_log(&mut world, 2, log, 5);
    world.start(2);
    world.run(SECOND * 20);
    assert!(world.status(2).damaged && !has_rejoined(&world, 2));
    assert_eq!(online_count(&world, 0, "demo"), 2);
    assert_dropped(&mut world, 0, "solo");
    world.wait(SECOND * 10, |w| has_rejoined(w, 2));
}

#[test]
fn damaged_node_is_not_called_down_by_a_server_that_joined_later() {
    let (mut world, _) = with_needed_server();
    let new = world.launch("n3", Defaults::default());
    world.run(SECOND * 8);
    corrupt_log(&mut world, 2, LogId::CONFIGURATION, 0);
    world.start(2);
    world.wait(SECOND * 5, |w| {
        let mut conditions = w.node(new).conditions();
        conditions.retain(|condition| condition.subject == Subject::Server("n2".to_owned()));
        conditions.iter().any(|condition| condition.cause == Cause::LogDamaged)
            && !conditions.iter().any(|c| matches!(c.cause, Cause::ServerAway { .. }))
    });
}

#[test]
fn damaged_log_is_not_compacted() {
    let (mut world, log) = with_needed_server();
    corrupt_log(&mut world, 2, log, 0);
    let before = world[2].disk.logs[&log].clone();
    world[2].compact_aggressively();
    world.start(2);
    world.run(SECOND * 10);
    assert_eq!(world[2].disk.logs[&log], before);
}

#[test]
fn copy_whose_record_is_lost_is_not_overwritten() {
    let (mut world, log) = with_needed_server();
    corrupt_log(&mut world, 2, log, 5);
    world[2].disk.logs.get_mut(&log).unwrap().copy = None;
    world.start(2);
    world.run(SECOND * 5);
    assert_eq!(world.generation(2, log), None);
}

#[test]
fn copy_with_a_corrupt_log_is_not_replaced() {
    // Installing a snapshot would restart the log with less than the node has acknowledged.
    let (mut world, log) = with_needed_server();
    corrupt_log(&mut world, 2, log, 5);
    let before = world[2].disk.logs[&log].clone();
    world[2].files.clear();
    world.start(2);
    world.run(SECOND * 5);
    let is_transfer = |event: &Event| matches!(event, Event::TransferStarted { .. });
    assert!(!world[2].events.iter().any(is_transfer), "{:?}", world[2].events);
    let after = &world[2].disk.logs[&log];
    assert_eq!(after.snapshot.index, before.snapshot.index);
    assert_eq!(after.hard_state, before.hard_state, "the hard state is unchanged");
}

#[test]
fn abstaining_node_reports_owners_with_the_correct_term() {
    let (mut world, log) = with_needed_server();
    corrupt_log(&mut world, 2, log, 5);
    world.start(2);
    world.run(SECOND * 2);
    let owner = world.node(0).shard(log).and_then(|shard| shard.log().leader()).expect("led");
    let owner = (0..2).find(|n| world.id(*n) == owner).expect("the owner is a healthy server");
    world.restart(owner);
    world.run(SECOND * 5);
    let mut terms = BTreeMap::new();
    for machine in &world.machines {
        for event in &machine.events {
            if let Event::Owner { log: id, node, term, .. } = event
                && *id == log
            {
                assert_eq!(*terms.entry(*term).or_insert(*node), *node, "{term:?}");
            }
        }
    }
    let n = |n: usize| world.node(n).shard(log).expect("held").log();
    assert_eq!((n(2).leader(), n(2).term()), (n(0).leader(), n(0).term()));
    assert!(n(2).abstains() && n(0).term() > Term(1));
}

#[test]
fn node_with_a_corrupt_config_log_initializes_no_shard_log() {
    let (mut world, log) = demo(3);
    insert_keys(&mut world, 0, 0..10);
    let mut old_log = world[2].disk.logs[&LogId::CONFIGURATION].clone();
    old_log.hard_state.commit = old_log.entries.last().expect("entries").index;
    let id = world.command(0, Command::Change(drop_database("demo")));
    let closed = |w: &World| (0..3).all(|at| w.node(at).shard(log).is_none());
    world.wait(SECOND * 3, |w| w[0].replies.contains_key(&id) && closed(w));
    world.run(SECOND * 2);
    world.kill(2);
    // The readable part of the configuration log still lists the database, whose log is deleted.
    let stored = &mut world[2].disk;
    stored.logs.retain(|stored, _| *stored == LogId::CONFIGURATION);
    stored.logs.insert(LogId::CONFIGURATION, old_log);
    corrupt_log(&mut world, 2, LogId::CONFIGURATION, 0);
    world.start(2);
    world.run(SECOND * 5);
    assert!(!world[2].disk.logs.contains_key(&log));
    assert!(world[2].events.contains(&Event::Cluster(ClusterEvent::Damaged)));
}

#[test]
fn damaged_node_does_not_deny_a_newer_database() {
    let (mut world, _) = with_needed_server();
    world.call(0, SECOND * 3, create("newer"));
    corrupt_log(&mut world, 2, LogId::CONFIGURATION, 0);
    world.start(2);
    world.run(SECOND * 3);
    let reply = world.query(2, "newer", Op::Read(Consistency::Local), select_all());
    assert_matches!(reply, Reply::Failed(RequestError::Unavailable(_)));
}

#[test]
fn sleeping_shard_vouches_for_a_damaged_node_that_has_no_copy_of_it() {
    // With two voters, the owner is the tie-breaker and confirms every round alone.
    let mut world = with_database(4, &Defaults::default(), &places(&["n0", "n1", "n3"]));
    let log = log(&world, 0, "demo");
    world.kill(2);
    corrupt_log(&mut world, 2, LogId::CONFIGURATION, 0);
    world.start(2);
    world.block(2, 0);
    world.run(SECOND * 3);
    assert!(world.shard(0, log).is_idle());
    world.heal();
    world.wait(SECOND * 5, |w| has_rejoined(w, 2));
}

#[test]
fn server_with_a_frozen_configuration_finds_the_remaining_copy() {
    for remaining in ["n0", "n1"] {
        let (mut world, _) = with_needed_server();
        world.start(2);
        world.run(SECOND * 3);
        configure(&mut world, 0, places(&["n0", "n1"]));
        world.run(SECOND * 5);
        world.kill(2);
        corrupt_log(&mut world, 2, LogId::CONFIGURATION, 0);
        world.run(SECOND * 3);
        configure(&mut world, 0, places(&[remaining]));
        world.run(SECOND * 5);
        world.start(2);
        world.run(SECOND * 3);
        assert_done(&write(&mut world, 2, insert(1000)));
    }
}

#[test]
fn server_with_a_frozen_configuration_reports_no_outage_that_has_ended() {
    let (mut world, _) = with_needed_server();
    world.start(2);
    world.run(SECOND * 3);
    configure(&mut world, 0, places(&["n0"]));
    world.run(SECOND * 5);
    world.kill(0);
    world.run(SECOND * 15);
    world.kill(2);
    corrupt_log(&mut world, 2, LogId::CONFIGURATION, 0);
    world.start(0);
    world.run(SECOND * 5);
    world.start(2);
    world.run(SECOND * 8);
    assert_done(&write(&mut world, 2, insert(1000)));
    let mut outages = world.node(2).conditions().to_vec();
    outages.retain(|it| it.subject.to_string() == "demo/main");
    assert_eq!(outages, []);
}
