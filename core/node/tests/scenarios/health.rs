//! Servers that are slow, and those that only look slow.

use super::space::{RESERVE, SmallDisk, leave_free};
use super::*;
use quorate_node::Condition;

const SLOW: Duration = Duration::from_millis(300);
const HUNG: Duration = Duration::from_secs(3600);

fn ailment(world: &World, at: usize, server: usize) -> Option<Ailment> {
    world.config(at).servers[&world.id(server)].impairment.map(|it| it.ailment)
}

fn term(world: &World, at: usize, log: LogId) -> Term {
    world.shard(at, log).log().term()
}

/// Writes through `at` for `duration`. Returns the longest time that a write took.
#[track_caller]
fn keep_writing(world: &mut World, at: usize, duration: Duration) -> Duration {
    let (end, mut longest) = (world.now + duration, Duration::ZERO);
    while world.now < end {
        let (began, key) = (world.now, i64::try_from(world.next_command).unwrap());
        assert_done(&write(world, at, insert(key)));
        longest = longest.max(world.now.since(began));
        world.run(SECOND / 20);
    }
    longest
}

/// Three servers whose copies are all online: the log, its owner and another server.
fn settled() -> (World, LogId, usize, usize) {
    let (mut world, log) = demo(3);
    world.run(SECOND * 3);
    let owner = owner(&world, log);
    (world, log, owner, (owner + 1) % 3)
}

#[test]
fn writes_do_not_pause_for_the_copy_of_an_impaired_server() {
    let (mut world, log, owner, slow) = settled();
    let status = |w: &World| w.config(owner).shard_of(log).unwrap().shard.copies[&w.id(slow)];
    world[slow].sync_latency = SLOW;
    keep_writing(&mut world, owner, SECOND * 8);
    assert!(ailment(&world, owner, slow).is_some());
    world.kill(slow);
    world.wait(SECOND * 20, |w| status(w) != CopyStatus::Online);
    world.start(slow);
    assert!(keep_writing(&mut world, owner, SECOND * 20) < SLOW / 3);
    world.wait(SECOND * 10, |w| status(w) == CopyStatus::Online);
}

#[test]
fn owner_with_a_slow_disk_hands_over_and_returns_after_a_probation_that_doubles() {
    reaches!(ServerImpaired, ServerRelapsed);
    let (mut world, log, slow, other) = settled();
    for probation in [SECOND * 5, SECOND * 10] {
        world[slow].sync_latency = SLOW;
        keep_writing(&mut world, other, SECOND * 5);
        let impairment = world.config(other).servers[&world.id(slow)].impairment;
        assert_eq!(impairment, Some(Impairment { ailment: Ailment::Storage, probation }));
        let (successor, before) = (owner(&world, log), term(&world, other, log));
        assert_ne!(successor, slow);
        let reason = (world.id(slow), TakeoverReason::Impaired(Ailment::Storage));
        let is_logged = |event: &Event| match event {
            Event::Owner { takeover, .. } => *takeover == Some(reason),
            _ => false,
        };
        assert!(world[successor].events.iter().any(is_logged));
        assert!(keep_writing(&mut world, other, SECOND * 20) < SLOW / 10);

        world[slow].sync_latency = STEP;
        world.run(probation);
        assert_eq!(term(&world, other, log), before, "nothing has moved since");
        world.wait(SECOND * 15, |w| w.leads(slow, log));
        assert_eq!(ailment(&world, other, slow), None);
    }
}

#[test]
fn owner_whose_storage_hangs_loses_its_shard_within_three_seconds() {
    let faults: [fn(&mut Machine); 2] =
        [|it| it.engine = HUNG, |it| (it.engine, it.sync_latency) = (HUNG, HUNG)];
    for fault in faults {
        let (mut world, log, hung, other) = settled();
        fault(&mut world[hung]);
        assert!(keep_writing(&mut world, other, SECOND * 10) <= SECOND * 3);
        assert!(!world.leads(hung, log));
        assert_eq!(ailment(&world, other, hung), Some(Ailment::Storage));
    }
}

#[test]
fn slow_coordinator_hands_over_its_role() {
    reaches!(CoordinatorImpaired);
    let (mut world, ..) = settled();
    let slow = coordinator(&world, 0);
    world[slow].sync_latency = SLOW;
    keep_writing(&mut world, (slow + 1) % 3, SECOND * 6);
    assert_ne!(coordinator(&world, (slow + 1) % 3), slow);
}

#[test]
fn server_that_loses_large_packets_is_named_steadily_by_every_node() {
    let (mut world, log, narrow, other) = settled();
    world[narrow].packet_bytes_max = 1400;
    assert!(keep_writing(&mut world, other, SECOND * 15) <= SECOND * 3);
    let (before, name) = (term(&world, other, log), format!("n{narrow}"));
    for _ in 0..30 {
        keep_writing(&mut world, other, SECOND);
        for at in 0..3 {
            let conditions = world.node(at).conditions();
            let is_blame = |it: &Condition| matches!(it.cause, Cause::ServerUnreachable { .. });
            assert!(!conditions.iter().any(is_blame), "{at}: {conditions:?}");
            let about = conditions.iter().filter(|it| it.subject.server() == Some(&name));
            let causes: Vec<&Cause> = about.map(|it| &it.cause).collect();
            assert!(
                matches!(causes[..], [Cause::ServerUnhealthy { ailment: Ailment::Network, .. }]),
                "{at}: {conditions:?}"
            );
        }
    }
    assert_eq!(term(&world, other, log), before);
}

#[test]
fn nothing_moves_when_all_servers_are_slow() {
    let (mut world, log, _, other) = settled();
    let before = (term(&world, other, log), world.config(other).version);
    for (at, factor) in [1, 2, 3].into_iter().enumerate() {
        world[at].sync_latency = SLOW * factor;
    }
    keep_writing(&mut world, other, SECOND * 30);
    assert_eq!((term(&world, other, log), world.config(other).version), before);
}

#[test]
fn elections_settle_when_a_round_trip_exceeds_their_timeout() {
    let (mut world, log, _, other) = settled();
    (0..3).for_each(|at| world[at].link_latency = Duration::from_millis(240));
    world.run(SECOND * 15);
    let (killed, first) = (owner(&world, log), term(&world, other, log));
    let other = (killed + 1) % 3;
    world.kill(killed);
    world.run(SECOND * 15);
    let before = term(&world, other, log);
    assert!(before.0 <= first.0 + 2, "{first:?} to {before:?}");
    world.run(SECOND * 30);
    assert_eq!(term(&world, other, log), before);
    assert!(world.config(other).servers.values().all(|it| it.impairment.is_none()));
    assert!((0..3).any(|at| at != killed && world.leads(at, log)));
}

#[test]
fn shard_keeps_its_owner_through_sleep_when_a_round_trip_exceeds_the_election_timeout() {
    let (mut world, log, ..) = settled();
    (0..3).for_each(|at| world[at].link_latency = Duration::from_millis(240));
    world.run(SECOND * 15);
    let owner = owner(&world, log);
    let before = term(&world, owner, log);
    for key in 1..4 {
        assert_done(&write(&mut world, owner, insert(key)));
        world.wait(SECOND * 30, |w| !w.probe(owner).awake_logs().contains(&log));
        world.run(SECOND * 5);
    }
    assert_eq!(term(&world, owner, log), before);
}

#[test]
fn shard_returns_to_its_preferred_owner_only_once_round_trips_are_short_again() {
    let (mut world, log, preferred, other) = settled();
    let latency = world[0].link_latency;
    (0..3).for_each(|at| world[at].link_latency = Duration::from_millis(240));
    world.run(SECOND * 15);
    world.partition(&[preferred], &[other, (other + 1) % 3]);
    world.wait(SECOND * 20, |w| (0..3).any(|at| at != preferred && w.leads(at, log)));
    world.heal();
    world.run(SECOND * 30);
    assert!(!world.leads(preferred, log));
    (0..3).for_each(|at| world[at].link_latency = latency);
    world.wait(SECOND * 30, |w| w.leads(preferred, log));
}

#[test]
fn slow_links_are_noticed_although_a_peer_has_restarted_since() {
    let (mut world, _, slow, restarted) = settled();
    world.kill(restarted);
    world[slow].link_latency = Duration::from_millis(100);
    world.start(restarted);
    world.wait(SECOND * 10, |w| ailment(w, restarted, slow) == Some(Ailment::Network));
}

#[test]
fn slow_link_is_noticed_although_only_a_restarted_peer_hears_its_server() {
    let (mut world, ..) = settled();
    let leader = coordinator(&world, 0);
    let (slow, restarted) = ((leader + 1) % 3, (leader + 2) % 3);
    world.kill(restarted);
    world[slow].link_latency = Duration::from_millis(100);
    world.start(restarted);
    world.run(SECOND / 2);
    world.cut(leader, slow);
    world.wait(SECOND * 10, |w| ailment(w, leader, slow) == Some(Ailment::Network));
    assert_eq!(coordinator(&world, restarted), leader);
}

#[test]
fn no_server_sends_its_clients_away_when_all_round_trips_take_a_second() {
    let (mut world, ..) = settled();
    (0..3).for_each(|at| world[at].link_latency = Duration::from_millis(270));
    world.run(SECOND * 5);
    for _ in 0..100 {
        world.run(SECOND / 10);
        assert!((0..3).all(|at| !world.node(at).layout().unwrap().is_sender_impaired));
    }
}

#[test]
fn server_that_cannot_reach_the_coordinator_tells_its_clients_that_it_is_impaired() {
    let (mut world, ..) = settled();
    let (leader, slow) = (coordinator(&world, 0), (coordinator(&world, 0) + 1) % 3);
    world.cut(leader, slow);
    world[slow].sync_latency = SLOW;
    world.wait(SECOND * 20, |w| w.node(slow).layout().unwrap().is_sender_impaired);
    assert_eq!(ailment(&world, slow, slow), None);
}

#[test]
fn long_statement_is_not_ill_health() {
    let (mut world, log, owner, other) = settled();
    assert_done(&write(&mut world, other, empty_write()));
    (world[owner].engine, world[owner].engine_is_working) = (SECOND * 20, true);
    let id = world.sql(other, "demo", Op::Write, insert(1));
    world.wait(SECOND * 60, |w| w[other].sql_replies.contains_key(&id));
    assert_done(&world[other].sql_replies[&id]);
    assert_eq!((ailment(&world, other, owner), world.leads(owner, log)), (None, true));
}

#[test]
fn disk_that_the_server_keeps_busy_is_not_ill_health() {
    let (mut world, log, owner, other) = settled();
    world[owner].sync_latency = SLOW;
    let began = world.now;
    while world.now < began + SECOND * 20 {
        let disk_bytes = u64::try_from(world.now.since(began).as_micros()).unwrap() * 50;
        let usage = quorate_node::Usage { disk_bytes, ..Default::default() };
        world.input(owner, ClusterInput::Usage(usage).into());
        keep_writing(&mut world, other, SECOND / 4);
    }
    assert_eq!((ailment(&world, other, owner), world.leads(owner, log)), (None, true));
}

#[test]
fn slow_static_owner_is_reported_and_keeps_its_shard() {
    let (mut world, log, ..) = settled();
    let main = ShardRules { owner: Some("n1".to_owned()), ..ShardRules::default() };
    send_configure(&mut world, 0, Settings::default(), [("main".to_owned(), main)].into());
    world.run(SECOND * 3);
    world[1].sync_latency = SLOW;
    keep_writing(&mut world, 0, SECOND * 15);
    assert_eq!((ailment(&world, 0, 1), world.leads(1, log)), (Some(Ailment::Storage), true));
}

#[test]
fn unhealthy_dynamic_server_keeps_its_vote() {
    let mut world = with_database(3, &dynamic(), &Settings::default());
    world[2].sync_latency = SLOW;
    keep_writing(&mut world, 0, SECOND * 30);
    assert_eq!(ailment(&world, 0, 2), Some(Ailment::Storage));
    world.kill(1);
    assert_done(&write(&mut world, 0, insert(-1)));
}

#[test]
fn server_with_an_outdated_configuration_keeps_the_shard_that_it_gets_back() {
    let mut world = with_database(4, &Defaults::default(), &places(&["n1", "n2", "n3"]));
    let log = log(&world, 0, "demo");
    assert_eq!(coordinator(&world, 0), 0);
    world[1].sync_latency = SLOW;
    keep_writing(&mut world, 2, SECOND * 6);
    assert_eq!((ailment(&world, 1, 1), world.leads(1, log)), (Some(Ailment::Storage), false));
    world.cut(0, 1);
    world[1].sync_latency = STEP;
    world.wait(SECOND * 30, |w| ailment(w, 2, 1).is_none());
    // It is offered the shard only while the others cannot do better.
    for at in [2, 3, 2, 3] {
        world[at].small_disk = Some(SmallDisk::default());
        leave_free(&mut world, at, RESERVE * 3 / 2);
        // The first time, the node gets some space back from its log.
        world.run(SECOND * 6);
    }
    world.wait(SECOND * 30, |w| w.leads(1, log));
    let before = term(&world, 1, log);
    for at in [2, 3] {
        world[at].small_disk = Some(SmallDisk::default());
    }
    world.run(SECOND * 5);
    assert_done(&write(&mut world, 2, insert(-1)));
    world.run(SECOND * 15);
    assert_eq!(term(&world, 2, log), before);
}

#[test]
fn server_on_probation_serves_reads_for_one_that_cannot_reach_the_owner() {
    let (mut world, _, owner, at) = settled();
    let relay = (at + 1) % 3;
    world[relay].sync_latency = SLOW;
    keep_writing(&mut world, at, SECOND * 5);
    world[relay].sync_latency = STEP;
    world.cut(owner, at);
    world.run(SECOND * 4);
    assert_eq!(ailment(&world, at, relay), Some(Ailment::Storage));
    let position = write(&mut world, at, insert(-1)).applied_at().unwrap();
    let began = world.now;
    assert_done(&world.query(at, "demo", Op::Read(Consistency::AtLeast(position)), select_all()));
    assert!(world.now.since(began) < SLOW);
}

#[test]
fn impaired_server_sends_no_reads_to_one_that_is_shutting_down() {
    let read_only = quorate_node::sql::TransactionMode::ReadOnly(Consistency::Local);
    for distance in [1, 2] {
        let (mut world, _, owner, slow) = settled();
        world[slow].sync_latency = SLOW;
        keep_writing(&mut world, owner, SECOND * 5);
        assert_eq!(ailment(&world, slow, slow), Some(Ailment::Storage));
        // An open transaction prolongs the shutdown.
        let stopping = (slow + distance) % 3;
        world.begin(stopping, read_only);
        world.stop(stopping);
        world.run(SECOND / 10);
        let began = world.now;
        world.begin(slow, read_only);
        assert!(world.now.since(began) < SLOW);
    }
}

/// Five servers, of which n1 cannot reach n0, the owner and the coordinator, so it gets no verdicts.
fn with_cut_off_follower() -> World {
    let names = ["n0", "n1", "n2", "n3", "n4"];
    let mut world = with_database(5, &Defaults::default(), &places(&names));
    world.run(SECOND * 3);
    assert_eq!(coordinator(&world, 0), 0);
    world.cut(0, 1);
    world
}

#[test]
fn request_for_an_unreachable_owner_avoids_a_slow_third_server() {
    for slow in 2..5 {
        let mut world = with_cut_off_follower();
        world[slow].link_latency = SLOW / 3;
        keep_writing(&mut world, 1, SECOND * 5);
        assert!(keep_writing(&mut world, 1, SECOND * 2) < SLOW / 3, "n{slow}");
    }
}

#[test]
fn read_avoids_a_slow_relay_without_a_verdict() {
    for slow in 2..5 {
        let mut world = with_cut_off_follower();
        world[slow].engine = HUNG;
        keep_writing(&mut world, 1, SECOND * 6);
        let position = write(&mut world, 1, insert(-1)).applied_at().unwrap();
        let (began, read) = (world.now, Op::Read(Consistency::AtLeast(position)));
        assert_done(&world.query(1, "demo", read, select_all()));
        assert!(world.now.since(began) < SLOW, "n{slow}");
    }
}

#[test]
fn coordinator_whose_verdict_needs_its_own_hung_disk_hands_over() {
    let (mut world, ..) = settled();
    let hung = coordinator(&world, 0);
    let (other, returning) = ((hung + 1) % 3, (hung + 2) % 3);
    world.kill(returning);
    world.run(SECOND * 2);
    world[hung].sync_latency = HUNG;
    world.run(SECOND * 12);
    // The hung server cannot accept a link to a new process.
    world.start(returning);
    world.wait(SECOND * 15, |w| w.config_log(other).leader().is_some_and(|it| it != w.id(hung)));
}

/// Like a narrow link, this delays each packet by more than the one before it.
#[test]
fn coordinator_with_a_growing_backlog_is_replaced() {
    let (mut world, ..) = settled();
    let slow = coordinator(&world, 0);
    let other = (slow + 1) % 3;
    world[slow].link_latency = Duration::from_millis(150);
    world.run(SECOND);
    for step in 0..80 {
        let latency = world[slow].link_latency + Duration::from_millis(20 * step.min(20));
        world[slow].link_latency = latency.min(SECOND * 9);
        world.run(SECOND / 10);
    }
    assert_ne!(coordinator(&world, other), slow);
}

/// Five servers of which n1 is the preferred owner: the log, and the others in order of preference.
fn with_preferred_owner() -> (World, LogId, Vec<usize>) {
    let names = ["n1", "n0", "n2", "n3", "n4"];
    let mut world = with_database(5, &Defaults::default(), &places(&names));
    let log = log(&world, 0, "demo");
    world.run(SECOND * 3);
    let order = world.config(0).shard_of(log).unwrap().candidates();
    let others =
        order[1..].iter().filter_map(|id| (0..5).find(|at| world.id(*at) == *id)).collect();
    (world, log, others)
}

#[test]
fn shard_is_not_offered_to_a_server_that_reaches_no_majority() {
    let (mut world, log, others) = with_preferred_owner();
    others[1..].iter().for_each(|at| world.cut(1, *at));
    world.run(SECOND * 15);
    assert_eq!(status_of(&world, others[0], 1), Some(ServerStatus::Online));
    assert_eq!(ailment(&world, others[0], 1), None);
    assert!(world.shard(others[0], log).is_preferred_owner());
}

#[test]
fn peer_with_an_impaired_network_does_not_complete_a_majority() {
    let (mut world, log, others) = with_preferred_owner();
    world[others[1]].link_latency = SLOW / 3;
    world.wait(SECOND * 10, |w| ailment(w, others[0], others[1]).is_some());
    others[2..].iter().for_each(|at| world.cut(1, *at));
    world.run(SECOND * 15);
    assert!(world.shard(others[0], log).is_preferred_owner());
}

#[test]
fn owner_that_needs_an_impaired_peer_for_its_majority_hands_over() {
    let (mut world, log, others) = with_preferred_owner();
    let leader = coordinator(&world, 0);
    let mut spare = others.iter().copied().filter(|at| *at != leader).rev();
    let slow = spare.next().unwrap();
    world[slow].sync_latency = SLOW;
    spare.take(2).for_each(|at| world.cut(1, at));
    keep_writing(&mut world, leader, SECOND * 10);
    assert!(!world.leads(1, log));
    assert!(keep_writing(&mut world, leader, SECOND * 5) < SLOW / 10);
}

#[test]
fn shard_does_not_return_to_a_server_that_keeps_losing_its_healthy_majority() {
    let (mut world, log, others) = with_preferred_owner();
    let leader = coordinator(&world, 0);
    let spare = Vec::from_iter(others.iter().copied().filter(|at| *at != leader).rev());
    let [slow, distant, flapping] = spare[..] else { panic!("{spare:?}") };
    world[slow].sync_latency = SLOW;
    [distant, flapping].iter().for_each(|at| world.cut(1, *at));
    keep_writing(&mut world, leader, SECOND * 10);
    assert!(!world.leads(1, log));
    let settled_term = term(&world, leader, log);
    for _ in 0..3 {
        world.heal();
        world.cut(1, distant);
        keep_writing(&mut world, leader, SECOND * 5);
        world.cut(1, flapping);
        keep_writing(&mut world, leader, SECOND * 5);
    }
    assert_eq!(term(&world, leader, log), settled_term);
    world.heal();
    world.wait(SECOND * 30, |w| w.leads(1, log));
}

#[test]
fn shard_is_not_offered_to_a_server_that_misses_the_verdicts() {
    let order = places(&["n1", "n2", "n3"]);
    let mut world = with_database(5, &Defaults::default(), &order);
    world.run(SECOND * 3);
    let (log, leader, slow) = (log(&world, 0, "demo"), 0, 3);
    assert_eq!(coordinator(&world, 0), leader);
    world[slow].sync_latency = SLOW;
    world.wait(SECOND * 15, |w| ailment(w, 1, slow).is_some());
    // The preferred owner now needs the slow server, and will not learn of its recovery.
    [leader, 4].iter().for_each(|at| world.cut(1, *at));
    world.wait(SECOND * 15, |w| !w.leads(1, log));
    world[slow].sync_latency = STEP;
    world.wait(SECOND * 30, |w| ailment(w, leader, slow).is_none());
    world.run(SECOND * 5);
    let settled_term = term(&world, slow, log);
    keep_writing(&mut world, slow, SECOND * 15);
    assert_eq!(term(&world, slow, log), settled_term);
}

#[test]
fn shard_moves_to_the_only_server_that_reaches_a_healthy_majority() {
    let (mut world, log, mut others) = with_preferred_owner();
    let middle = coordinator(&world, 0);
    others.retain(|at| *at != middle);
    others[1..].iter().for_each(|at| world[*at].sync_latency = SLOW);
    world.cut(1, others[0]);
    keep_writing(&mut world, middle, SECOND * 15);
    assert!(world.leads(middle, log));
    assert!(keep_writing(&mut world, middle, SECOND * 5) < SLOW / 10);
}

#[test]
fn owner_that_needs_an_impaired_peer_does_not_wait_for_an_unreachable_transferee() {
    let (mut world, log, others) = with_preferred_owner();
    let leader = coordinator(&world, 0);
    let slow = *others.iter().rfind(|at| **at != leader).unwrap();
    world[slow].sync_latency = SLOW;
    world.wait(SECOND * 15, |w| ailment(w, 1, slow).is_some());
    // The first two in the order of preference are cut off, and the third is not.
    let healthy = Vec::from_iter(others.iter().copied().filter(|at| *at != slow));
    healthy[..2].iter().for_each(|at| world.cut(1, *at));
    keep_writing(&mut world, healthy[2], SECOND * 10);
    assert!(!world.leads(1, log));
    assert!(keep_writing(&mut world, healthy[2], SECOND * 5) < SLOW / 10);
}

#[test]
fn impaired_owner_hands_over_to_a_server_whose_return_it_has_missed() {
    let mut world = with_database(3, &Defaults::default(), &places(&["n1", "n0", "n2"]));
    let log = log(&world, 0, "demo");
    world.run(SECOND * 3);
    assert_eq!(coordinator(&world, 0), 0);
    world.kill(2);
    world.wait(SECOND * 15, |w| status_of(w, 1, 2) == Some(ServerStatus::Away));
    world.run(SECOND);
    world.cut(0, 1);
    world.start(2);
    world.wait(SECOND * 15, |w| status_of(w, 0, 2) == Some(ServerStatus::Online));
    assert_eq!(status_of(&world, 1, 2), Some(ServerStatus::Away));
    assert!(world.leads(1, log));
    world[1].sync_latency = SLOW;
    keep_writing(&mut world, 2, SECOND * 10);
    assert!(!world.leads(1, log));
}

#[test]
fn owner_that_keeps_losing_its_shard_in_brief_outages_is_impaired() {
    // The loss counts whenever it falls between the reports of the servers.
    for phase in 0..10 {
        let (mut world, log, flaky, other) = settled();
        for outage in 0..2 {
            world.run(SECOND / 20 * phase);
            (0..3).filter(|at| *at != flaky).for_each(|at| world.cut(flaky, at));
            world.wait(SECOND * 2, |w| (0..3).any(|at| at != flaky && w.leads(at, log)));
            world.run(SECOND * 3 / 5);
            world.heal();
            // A stream that has lost data does not continue.
            for at in (0..3).filter(|at| *at != flaky) {
                world.forget_link(flaky, at);
                world.forget_link(at, flaky);
            }
            keep_writing(&mut world, other, SECOND * 4);
            let is_impaired = ailment(&world, other, flaky).is_some();
            assert_eq!(is_impaired, outage > 0, "outage {outage}, phase {phase}");
            world.wait(SECOND * 20, |w| is_impaired || w.leads(flaky, log));
            keep_writing(&mut world, other, SECOND);
        }
    }
}

#[test]
fn takeover_is_put_down_to_silence_although_a_packet_followed_the_last_heartbeat() {
    let Timings { heartbeat, election_min, .. } = Timings::default();
    let mut quick_elections = 0;
    // Each run draws other election timeouts.
    for writes in 0..6 {
        let (mut world, log, lost, _) = settled();
        let others = [1, 2].map(|offset| (lost + offset) % 3);
        insert_keys(&mut world, lost, 0..writes);
        world.run(SECOND);
        // The last packets arrive just before the next heartbeat is due.
        world.run(world.now.after_multiple(heartbeat).since(world.now) + heartbeat - STEP);
        world.partition(&[lost], &others);
        for at in others {
            let link = world.link_between(at, lost).unwrap();
            let bytes = encode_packet(&Packet::Conditions(Vec::new())).into();
            world.input(at, ClusterInput::Packet { link, bytes }.into());
            world[at].events.clear();
        }
        let last_heard = world.now;
        world.wait(SECOND * 2, |w| others.iter().any(|at| w.leads(*at, log)));
        quick_elections += usize::from(world.now.since(last_heard) < election_min);
        let takeover = others.iter().flat_map(|at| &world[*at].events).find_map(|it| match it {
            Event::Owner { takeover, .. } => *takeover,
            _ => None,
        });
        assert_eq!(takeover, Some((world.id(lost), TakeoverReason::Silent)), "{writes} writes");
    }
    assert!(quick_elections > 0, "the owner was always silent for a whole election timeout");
}

#[test]
fn follower_with_a_hung_disk_stops_taking_entries() {
    let (mut world, _, owner, hung) = settled();
    world[hung].sync_latency = HUNG;
    keep_writing(&mut world, owner, SECOND * 20);
    assert!(world[hung].unsynced.len() < 150, "{}", world[hung].unsynced.len());
}

#[test]
fn node_that_needs_a_relay_reports_the_link_and_no_outage() {
    let mut world = with_cut_off_follower();
    keep_writing(&mut world, 1, SECOND * 5);
    for at in 0..5 {
        let conditions = world.node(at).conditions();
        let is_link = |it: &Condition| matches!(it.cause, Cause::ServerUnreachable { .. });
        assert!(!conditions.is_empty() && conditions.iter().all(is_link), "{at}: {conditions:?}");
    }
}

/// The number of times that any server has taken a shard over, since it last started.
fn takeovers(world: &World) -> usize {
    let events = (0..3).flat_map(|at| &world[at].events);
    events.filter(|event| matches!(event, Event::Owner { takeover: Some(_), .. })).count()
}

#[test]
fn server_that_keeps_crashing_is_named_steadily_and_gets_no_shard_back() {
    let (mut world, log, crashing, other) = settled();
    let before = takeovers(&world);
    for crashes in 1..=12 {
        world.kill(crashing);
        world.run(SECOND);
        world.start(crashing);
        for _ in 0..4 {
            keep_writing(&mut world, other, SECOND);
            assert!(!world.leads(crashing, log));
            assert_eq!(ailment(&world, other, crashing), (crashes > 1).then_some(Ailment::Crashes));
        }
    }
    assert!(takeovers(&world) <= before + 2);
    world.wait(SECOND * 20, |w| w.leads(crashing, log));
}

#[test]
fn probation_survives_a_crash_and_ends_with_a_graceful_restart() {
    for is_graceful in [false, true] {
        let (mut world, log, slow, other) = settled();
        world[slow].sync_latency = SLOW;
        keep_writing(&mut world, other, SECOND * 6);
        world[slow].sync_latency = STEP;
        if is_graceful {
            world.stop(slow);
            world.wait(SECOND * 5, |w| w[slow].node.is_none());
        }
        world.kill(slow);
        world.start(slow);
        world.run(SECOND * 3);
        assert_eq!(ailment(&world, other, slow).is_none(), is_graceful);
        assert_eq!(world.leads(slow, log), is_graceful);
    }
}

#[test]
fn shard_does_not_return_to_a_server_that_pauses_every_nine_seconds() {
    let (mut world, log, pausing, other) = settled();
    let before = takeovers(&world);
    for _ in 0..7 {
        world.pause(pausing, SECOND);
        keep_writing(&mut world, other, SECOND * 8);
        assert!(!world.leads(pausing, log));
    }
    assert!(takeovers(&world) <= before + 2);
    world.wait(SECOND * 20, |w| w.leads(pausing, log));
}

#[test]
fn shard_does_not_return_while_all_servers_are_late() {
    let (mut world, log, late, other) = settled();
    (0..3).for_each(|at| world[at].sync_latency = SLOW);
    keep_writing(&mut world, other, SECOND * 3);
    world.pause(late, SECOND * 3);
    keep_writing(&mut world, other, SECOND * 30);
    assert_eq!((world.leads(late, log), ailment(&world, other, late)), (false, None));
    (0..3).for_each(|at| world[at].sync_latency = STEP);
    world.wait(SECOND * 20, |w| w.leads(late, log));
}

#[test]
fn hung_read_impairs_its_server_and_runs_on_another_copy() {
    reaches!(StuckReadRedirected);
    // The server's own writes explain only a short wait.
    for bytes_per_round in [0, 20_000_000] {
        let (mut world, _, hung, other) = settled();
        world[hung].read_delay = HUNG;
        let levels = [Consistency::Local, Consistency::AsConfigured, Consistency::Linearizable];
        let mut reads = Vec::new();
        for (at, level) in levels.into_iter().flat_map(|level| [(hung, level), (other, level)]) {
            reads.push((at, world.sql(at, "demo", Op::Read(level), select_all())));
        }
        for round in 1..=12 {
            world.run(SECOND * 2 / 5);
            let (read_wait, disk_bytes) =
                (SECOND * 2 / 5 * round, bytes_per_round * u64::from(round));
            let usage = quorate_node::Usage { read_wait, disk_bytes, ..Default::default() };
            world.input(hung, ClusterInput::Usage(usage).into());
        }
        assert_eq!(ailment(&world, other, hung), Some(Ailment::Storage));
        reads.iter().for_each(|(at, id)| assert_done(&world[*at].sql_replies[id]));
    }
}

#[test]
fn server_that_restarts_behind_a_partition_sends_its_clients_away() {
    let (mut world, ..) = settled();
    let is_avoided = |w: &World| w.node(0).layout().unwrap().is_sender_impaired;
    world.partition(&[0], &[1, 2]);
    world.restart(0);
    world.wait(SECOND / 10, is_avoided);
    // That must last once it begins to measure its peers, although it has no probe to wait for.
    assert!(!world.until(SECOND * 3, |w| !is_avoided(w)), "{world:?}");
    world.heal();
    world.wait(SECOND * 10, |w| !is_avoided(w));
}

#[test]
fn server_that_restarts_on_a_hung_disk_sends_its_clients_away() {
    let (mut world, ..) = settled();
    world[0].sync_latency = SECOND * 20;
    world.restart(0);
    let is_avoided = |w: &World| w.node(0).layout().unwrap().is_sender_impaired;
    world.run(SECOND);
    assert!(is_avoided(&world));
    world[0].sync_latency = STEP;
    world.wait(SECOND * 60, |w| !is_avoided(w));
}

#[test]
fn single_server_reports_a_hung_read() {
    let (mut world, _) = demo(1);
    for (read_wait, is_reported) in [(SECOND * 3, true), (Duration::ZERO, false)] {
        let usage = quorate_node::Usage { read_wait, ..Default::default() };
        world.input(0, ClusterInput::Usage(usage).into());
        let conditions = world.node(0).conditions();
        assert_eq!(conditions.iter().any(|it| it.kind().code == "disk_slow"), is_reported);
    }
}
