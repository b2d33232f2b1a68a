//! The cost of idle shards and of creating one, counted in shard visits and simulated time.

use super::*;
use quorate_node::ClusterInput;
use quorate_node::NodeLimits;
use quorate_node::raft::{Body, Message};

const DATABASES: usize = 30;

fn awake(world: &World, at: usize) -> usize {
    world.probe(at).awake_logs().len()
}

fn touches(world: &World) -> u64 {
    (0..3).map(|at| world.probe(at).touches()).sum()
}

fn all_idle(world: &World, nodes: &[usize]) -> bool {
    nodes.iter().all(|at| awake(world, *at) == 0)
}

fn create_numbered(world: &mut World, number: usize) {
    let (name, id) = (format!("db{number}"), number as u128);
    assert_matches!(
        create_database(world, 0, &name, id, DatabaseRules::default()),
        CommandReply::Done { .. }
    );
    let table = send_write(world, 0, &name, MAIN, TABLE, 0);
    assert_done(&await_reply(world, 0, table));
}

/// Three nodes with idle databases, after the file cleanups that follow their creation.
fn idle_cluster() -> World {
    idle_cluster_with(NodeLimits::default().woken_shards_max)
}

fn idle_cluster_with(woken_shards_max: usize) -> World {
    let mut world = cluster(3, &Defaults::default());
    for at in 0..3 {
        world[at].config.node_limits.woken_shards_max = woken_shards_max;
        world.restart(at);
    }
    world.run(SECOND * 3);
    (0..DATABASES).for_each(|number| create_numbered(&mut world, number));
    world.run(SECOND * 11);
    world.wait(SECOND * 5, |w| all_idle(w, &[0, 1, 2]));
    world
}

#[test]
fn idle_shards_keep_their_owners_with_almost_no_visits() {
    let mut world = idle_cluster();
    let owners = world.probe(0).owners().clone();
    let (before, calls) = (touches(&world), world.engine_calls);
    // Long enough to revisit every shard. Each visit of an awake shard is a touch, and without the
    // idle state there are at least ten per second.
    world.run(SECOND * 30);
    let per_copy = (touches(&world) - before) / (3 * DATABASES as u64);
    assert!(per_copy <= 15, "{per_copy} visits per copy");
    assert_eq!(world.engine_calls, calls, "an engine call would reopen the copy's file");
    assert_eq!(*world.probe(0).owners(), owners);
    assert!(world.node(0).shards().all(|(_, shard)| shard.log().window_bytes() == 0));
    assert_done(&insert_into(&mut world, 1, "db7", 1));
    await_keys_everywhere(&mut world, "db7", MAIN, &[1]);
}

#[test]
fn creating_a_database_waits_for_no_timer_and_wakes_no_other() {
    reaches!(MessageBeforeLog);
    let mut world = idle_cluster();
    // The owner's first messages reach this node before its log exists.
    world[2].sync_latency = STEP * 8;
    for number in DATABASES..DATABASES + 3 {
        let started = world.now;
        create_numbered(&mut world, number);
        let log = log(&world, 0, &format!("db{number}"));
        world.wait(SECOND, |w| (0..3).all(|at| w.shard(at, log).log().leader().is_some()));
        let took = world.now.since(started);
        assert!(took < Timings::default().heartbeat, "creation took {took:?}");
        assert!((0..3).all(|at| awake(&world, at) < DATABASES / 3));
    }
}

#[test]
fn idle_shards_replace_a_silent_owner_within_the_election_timeout() {
    reaches!(IdleShardPeerSilent);
    let mut world = idle_cluster();
    // The links stay open, so only the missing heartbeats reveal the failure.
    for other in [1, 2] {
        world.block(0, other);
        world.block(other, 0);
    }
    let silent = world.node(0).id();
    world.wait(Timings::default().election_max + STEP * 20, |w| {
        let replaced = |at| w.node(at).shards().all(|(_, s)| s.log().leader() != Some(silent));
        replaced(1) && replaced(2)
    });
    world.wait(SECOND, |w| w.node(0).shards().all(|(_, shard)| !shard.log().is_leader()));
    // The shards become idle again while the server is away, and wake when it returns.
    world.wait(SECOND * 10, |w| {
        status_of(w, 1, 0) == Some(ServerStatus::Away) && all_idle(w, &[1, 2])
    });
    world.heal();
    world.wait(SECOND * 30, |w| {
        let is_online = |number| online_count(w, 1, &format!("db{number}")) == 3;
        let leads = w.node(0).shards().filter(|(_, shard)| shard.is_owner()).count();
        (0..DATABASES).all(is_online) && leads == DATABASES / 3 && all_idle(w, &[0, 1, 2])
    });
}

fn led_by(world: &World, at: usize) -> Vec<LogId> {
    let led = world.node(at).shards().filter(|(_, shard)| shard.log().is_leader());
    led.map(|(log, _)| log).collect()
}

#[test]
fn requested_shard_is_elected_before_those_that_wait_for_their_turn() {
    reaches!(ShardWaitsToWake);
    let mut world = idle_cluster_with(1);
    let orphans = led_by(&world, 0);
    let name = world.config(1).shard_of(*orphans.last().unwrap()).unwrap().database_name.to_owned();
    world.kill(0);
    let write = world.sql(1, &name, Op::Write, insert(1));
    let requested = *orphans.last().unwrap();
    world.wait(SECOND, |w| [1, 2].iter().any(|at| w.shard(*at, requested).log().is_leader()));
    let elected =
        |w: &World| orphans.iter().filter(|it| w.leads(1, **it) || w.leads(2, **it)).count();
    assert!(elected(&world) <= orphans.len() / 2, "{} of {}", elected(&world), orphans.len());
    assert_done(&await_reply(&mut world, 1, write));
    world.wait(SECOND * 3, |w| elected(w) == orphans.len());
}

#[test]
fn shards_whose_leader_returns_before_their_turn_need_no_election() {
    let mut world = idle_cluster_with(1);
    let before = led_by(&world, 0).len();
    world.partition(&[0], &[1, 2]);
    world.run(Timings::default().election_min);
    world.heal();
    let mut fewest = before;
    for _ in 0..200 {
        world.run(STEP * 10);
        fewest = fewest.min(led_by(&world, 0).len());
    }
    assert!(fewest >= before - 4, "{fewest} of {before}");
}

#[test]
fn sleeping_owner_that_has_lost_its_followers_confirms_no_round() {
    let mut world = idle_cluster();
    let log = led_by(&world, 0)[0];
    let is_confirmed_within = |world: &mut World, time| {
        let round = world.tamper(0).sleeping_shard(log).unwrap().log().next_round().unwrap();
        for _ in 0..2 {
            world.tamper(0).advance_rounds();
            world.run(time / 2);
        }
        let shard = world.tamper(0).sleeping_shard(log).unwrap();
        assert!(shard.is_idle());
        shard.log().is_round_confirmed(round)
    };
    assert!(is_confirmed_within(&mut world, SECOND * 2 / 5));
    (1..3).for_each(|other| world.block(other, 0));
    world.run(STEP * 10);
    assert!(!is_confirmed_within(&mut world, SECOND * 2 / 5));
}

#[test]
fn restart_takes_a_few_configuration_entries() {
    let mut world = idle_cluster();
    world.kill(0);
    world.wait(SECOND * 10, |w| status_of(w, 1, 0) == Some(ServerStatus::Away));
    let before = world.config(1).version;
    world.start(0);
    world.wait(SECOND * 10, |w| {
        (0..DATABASES).all(|it| online_count(w, 1, &format!("db{it}")) == 3)
    });
    let entries = world.config(1).version.0 - before.0;
    assert!(entries <= 8, "{entries} entries");
}

#[test]
fn idle_shard_is_checked_in_turn_and_stays_listed() {
    let mut world = cluster(1, &Defaults::default());
    let awaiting = DatabaseRules { settings: places(&["n0", "later"]), ..DatabaseRules::default() };
    for number in 0..600 {
        let rules = if number % 200 == 0 { awaiting.clone() } else { DatabaseRules::default() };
        create_database(&mut world, 0, &format!("db{number}"), number, rules);
    }
    world.restart(0);
    world.run(SECOND * 15);
    for _ in 0..4 {
        assert_eq!(world.node(0).conditions().len(), 3);
        world.run(SECOND / 2);
    }
}

#[test]
fn follower_in_a_later_term_wakes_its_sleeping_leader() {
    reaches!(SleepRefused);
    let mut world = idle_cluster();
    let log = led_by(&world, 0)[0];
    let (now, from, term) = (world.now, world.id(2), world.shard(0, log).log().term().next());
    let body = Body::HeartbeatReply { round: 0 };
    let follower = world.tamper(1).shard(log).unwrap();
    follower.receive(now, from, Message { term, body });
    world.input(1, Input::Cluster(ClusterInput::Timer));
    // Sooner than the follower's election timeout.
    world.wait(SECOND / 4, |w| w.shard(0, log).log().term() >= term);
}

#[test]
fn owner_reports_the_refusals_of_a_shard_that_waits_to_wake() {
    let mut world = cluster(3, &Defaults::default());
    world[0].config.node_limits.woken_shards_max = 1;
    world.restart(0);
    world.run(SECOND * 3);
    for number in 0..24 {
        // The later ones will lose their quorum, and hold up the queue.
        let settings = match number {
            0..4 => Settings { write_quorum: QuorumRule::All, ..places(&["n0", "n1", "n2"]) },
            _ => places(&["n2", "n0"]),
        };
        let rules = DatabaseRules { settings, shards: BTreeMap::new() };
        create_database(&mut world, 0, &format!("db{number}"), number, rules);
    }
    world.run(SECOND * 11);
    world.kill(2);
    let refusing = |w: &World| {
        let (node, logs) = (w.node(0), (1..=4).map(LogId));
        let refuses = |log: &LogId| node.shard(*log).unwrap().write_rejection().is_some();
        let logs = Vec::from_iter(logs.filter(refuses));
        logs.iter().any(|log| Probe(node).is_waiting(*log)).then_some(logs.len())
    };
    assert!(world.until(SECOND * 10, |w| refusing(w).is_some()));
    let conditions = world.node(0).conditions();
    let named = conditions.iter().filter(|it| it.kind().code == "write_quorum_unmet");
    assert_eq!(Some(named.count()), refusing(&world), "{conditions:?}");
}

#[test]
fn revisits_wake_no_shard_without_work() {
    let mut world = idle_cluster();
    let before = touches(&world);
    world.run(SECOND * 30);
    assert_eq!(touches(&world), before);
}

#[test]
fn idle_shard_is_woken_to_prune_its_change_feed() {
    let (mut world, _) = demo(3);
    // The feed is then pruned every 20 s, which leaves the shard time to become idle in between.
    let change_feed = Some(FeedSettings { max_age_seconds: 160, ..FeedSettings::default() });
    let host_settings = SqlSettings { change_feed, ..SqlSettings::default() }.encoded();
    configure(&mut world, 0, Settings { host_settings, ..Settings::default() });
    world.run(SECOND * 11);
    for _ in 0..2 {
        world.wait(SECOND * 10, |w| all_idle(w, &[0, 1, 2]));
        let calls = world.engine_calls;
        world.wait(SECOND * 50, |w| w.engine_calls > calls);
    }
}

#[test]
fn new_server_wakes_no_shard_that_stays_where_it_is() {
    let mut world = machines(4, &Defaults::default());
    start_members(&mut world, &[0, 1, 2], &[0, 1, 2]);
    for number in 0..4 {
        let rules = DatabaseRules { settings: places(&["n0", "n1", "n2"]), ..Default::default() };
        create_database(&mut world, 0, &format!("db{number}"), number, rules);
    }
    world.run(SECOND * 15);
    let before = touches(&world);
    start_members(&mut world, &[3], &[0, 1, 2, 3]);
    world.run(SECOND * 2);
    assert_eq!(touches(&world), before);
}

#[test]
fn sleeping_shards_keep_an_owner_that_is_no_later_than_its_round_trips_explain() {
    let mut world = idle_cluster();
    // A sudden delay would be a gap in the heartbeats.
    for latency in [50, 100, 150] {
        (0..3).for_each(|at| world[at].link_latency = STEP * latency);
        world.run(SECOND * 3);
    }
    let owners = world.probe(0).owners().clone();
    world.pause(1, SECOND * 4 / 5);
    assert!(all_idle(&world, &[0, 2]));
    world.run(SECOND * 10);
    assert_eq!(*world.probe(0).owners(), owners);
}

#[test]
fn isolated_owner_gives_up_the_shards_that_wait_to_wake() {
    let mut world = idle_cluster_with(1);
    (DATABASES..3 * DATABASES).for_each(|number| create_numbered(&mut world, number));
    world.wait(SECOND * 30, |w| all_idle(w, &[0, 1, 2]));
    let served_as_owner = |world: &World| {
        let reads = (0..3 * DATABASES).map(|number| quorate_node::sql::Request {
            database: format!("db{number}"),
            shard: None,
            op: Op::Read(Consistency::AsConfigured),
            transaction: select_all(),
            timeout: SECOND,
        });
        reads.filter(|read| world[0].permits.admit(world.now, read).is_some()).count()
    };
    assert!(served_as_owner(&world) > 20);
    world.partition(&[0], &[1, 2]);
    world.run(SECOND * 18 / 10);
    assert_eq!(served_as_owner(&world), 0);
    // Its leases would have expired even if it had not stepped down.
    assert_eq!(world.node(0).shards().filter(|(_, it)| it.log().is_leader()).count(), 0);
    assert!(world.node(0).shards().any(|(log, _)| world.probe(0).is_waiting(log)));
    // The partition has dropped packets, which a real link does only by closing.
    world.wait(SECOND * 5, |w| w.probe(0).cluster().view().links.all.is_empty());
    world.heal();
    world.wait(SECOND * 120, |w| served_as_owner(w) > 20 && all_idle(w, &[0, 1, 2]));
}
