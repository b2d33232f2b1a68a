//! The rule for votes on running nodes, and the conditions for a shard that has less than it should.

use super::space::has_condition;
use super::*;

/// A static server for each letter of `zones`, which names its zone. The first `running` form a cluster.
fn zoned(zones: &str, running: usize) -> World {
    let mut world = machines(zones.len(), &Defaults::default());
    for (at, zone) in zones.chars().enumerate() {
        world[at].config.join.zone = Some(zone.into());
        world[at].config.timings.replace_after = SECOND * 4;
    }
    (0..running).for_each(|at| world.start(at));
    world.converge(SECOND * 5, &Vec::from_iter(0..running));
    world.run(SECOND);
    world
}

fn copies(count: u8) -> Settings {
    Settings { copies: Some(count), ..Settings::default() }
}

fn filled(world: &mut World, settings: &Settings) -> LogId {
    create_demo_with_table(world, 0, settings);
    insert_keys(world, 0, 0..10);
    world.run(SECOND);
    log(world, 0, "demo")
}

fn voters(world: &World, at: usize, log: LogId) -> BTreeSet<NodeId> {
    world.shard(at, log).log().membership().incoming.voters.clone()
}

fn status_on(world: &World, at: usize, log: LogId, holder: NodeId) -> Option<CopyStatus> {
    world.config(at).shard_of(log).unwrap().shard.copies.get(&holder).copied()
}

/// Starts server `at`, and returns its id once it is a member in its zone.
fn join(world: &mut World, at: usize) -> NodeId {
    world.start(at);
    let id = world.id(at);
    world.wait(SECOND * 10, |w| w.config(1).servers.get(&id).is_some_and(|it| it.zone.is_some()));
    id
}

fn begin_drain(world: &mut World, at: usize) {
    let drain = Command::Drain { server: format!("n{at}"), is_draining: true };
    assert_matches!(world.call(at, SECOND * 3, drain), CommandReply::Done { .. });
}

fn is_drained(world: &World, seen_by: usize, node: NodeId) -> bool {
    world.config(seen_by).shards_to_move(node).next().is_none()
}

#[test]
fn voters_of_a_zone_do_not_give_way_to_copies_that_cannot_vote() {
    let mut world = zoned("rrrpppr", 6);
    let log = filled(
        &mut world,
        &Settings { commits_in_zone: true, zone: Some("r".into()), ..copies(3) },
    );
    let first = voters(&world, 0, log);
    for lost in [2, 1] {
        world.kill(lost);
        world.run(SECOND * 15);
        assert_eq!(voters(&world, 0, log), first);
    }
    assert_matches!(write(&mut world, 0, insert(10)), Reply::Failed(_));
    world.start(1);
    world.wait(SECOND * 15, |w| has_condition(w, 3, "too_few_voters"));
    let successor = join(&mut world, 6);
    world.wait(SECOND * 15, |w| voters(w, 0, log) == [w.id(0), w.id(1), successor].into());
    world.wait(SECOND * 15, |w| !has_condition(w, 3, "too_few_voters"));
}

#[test]
fn move_into_a_zone_that_loses_a_server_waits_for_another() {
    let mut world = zoned("pppprrrr", 7);
    let at_home = |zone: &str| Settings { zone: Some(zone.into()), ..copies(3) };
    let log = filled(&mut world, &at_home("r"));
    let has_copy = |at: &usize| status_on(&world, 0, log, world.id(*at)).is_some();
    let holder = (4..7).find(has_copy).unwrap();
    let lost = (4..7).rfind(|at| !has_copy(at)).unwrap();
    world.kill(lost);
    world.run(SECOND * 2);
    configure(&mut world, 0, Settings { commits_in_zone: true, ..at_home("r") });
    world.run(SECOND * 20);
    assert_eq!(voters(&world, holder, log).len(), 3);
    assert!(has_condition(&world, 0, "too_few_voters"));
    assert_done(&write(&mut world, 0, insert(10)));
    join(&mut world, 7);
    let wanted = (4..8).filter(|at| *at != lost).map(|at| world.id(at)).collect();
    world.wait(SECOND * 15, |w| voters(w, holder, log) == wanted);
}

#[test]
fn former_voters_serve_all_servers_while_their_successors_are_down() {
    let mut world = zoned("pppprrr", 7);
    let listed = places(&["n0", "n1", "n2", "n4", "n5", "n6"]);
    let in_zone =
        |zone: &str| Settings { commits_in_zone: true, zone: Some(zone.into()), ..listed.clone() };
    filled(&mut world, &in_zone("p"));
    (4..7).for_each(|at| world.kill(at));
    world.run(SECOND * 2);
    configure(&mut world, 0, in_zone("r"));
    world.run(SECOND * 10);
    assert_done(&write(&mut world, 3, insert(10)));
}

#[test]
fn shard_survives_the_loss_of_a_zone_at_every_moment_of_a_move() {
    let mut world = zoned("abca", 3);
    let log = filled(&mut world, &copies(3));
    let (old, new) = (world.id(0), join(&mut world, 3));
    begin_drain(&mut world, 0);
    world.wait(SECOND * 15, |w| {
        let now = voters(w, 1, log);
        assert_eq!(now.len(), 3);
        assert!(now.contains(&old) != now.contains(&new));
        now.contains(&new) && is_drained(w, 1, old)
    });
}

#[test]
fn draining_server_keeps_its_vote_if_its_successor_fails_at_the_last_moment() {
    let mut world = zoned("aaaa", 3);
    let log = filled(&mut world, &copies(3));
    let (first, old, new) = (voters(&world, 1, log), world.id(0), join(&mut world, 3));
    begin_drain(&mut world, 0);
    world.wait(SECOND * 5, |w| {
        status_on(w, coordinator(w, 1), log, new) == Some(CopyStatus::Online)
    });
    world.kill(3);
    world.wait(SECOND * 20, |w| has_condition(w, 1, "drain_blocked"));
    assert_eq!(voters(&world, 1, log), first);
    world.start(3);
    world.wait(SECOND * 15, |w| is_drained(w, 1, old));
    assert!(voters(&world, 1, log).contains(&new));
}

#[test]
fn only_copy_moves_elsewhere_if_its_successor_is_lost_at_the_last_moment() {
    let mut world = zoned("aaaaa", 5);
    let log = filled(&mut world, &copies(1));
    let old = (0..5).find(|at| world.leads(*at, log)).unwrap();
    begin_drain(&mut world, old);
    let successor = |w: &World| {
        (0..5)
            .find(|at| *at != old && status_on(w, old, log, w.id(*at)) == Some(CopyStatus::Online))
    };
    world.wait(SECOND * 5, |w| successor(w).is_some());
    let (lost, old_id) = (successor(&world).unwrap(), world.id(old));
    // The coordinator still hears both, and drops the old copy. The vote cannot follow.
    world.cut(old, lost);
    let at = (0..5).find(|at| ![old, lost].contains(at)).unwrap();
    world.wait(SECOND * 5, |w| status_on(w, at, log, old_id).is_none());
    world.kill(lost);
    world.wait(SECOND * 30, |w| is_drained(w, at, old_id));
    world.call(at, SECOND * 3, Command::RemoveServer { server: format!("n{old}") });
    world.await_stop(SECOND * 10, old);
    assert_done(&write(&mut world, at, insert(10)));
}

#[test]
fn servers_that_are_named_outside_the_zone_do_not_take_the_places_of_its_voters() {
    let mut world = zoned("aaab", 4);
    let mut settings = Settings { zone: Some("a".into()), commits_in_zone: true, ..copies(3) };
    settings.placements.extend(places(&["n3"]).placements);
    let log = filled(&mut world, &settings);
    let at_home = BTreeSet::from([0, 1, 2].map(|at| world.id(at)));
    world.wait(SECOND * 15, |w| voters(w, 3, log) == at_home);
}

#[test]
fn only_voter_finishes_its_transaction_before_its_vote_moves() {
    let mut world = zoned("aaa", 3);
    let log = filled(&mut world, &places(&["n0"]));
    let txn = world.begin(0, TransactionMode::Immediate);
    configure(&mut world, 0, places(&["n1"]));
    for key in 10..14 {
        world.run(SECOND / 2);
        assert_eq!(world.run_step(0, txn, insert(key)).error(), None);
    }
    assert_done(&world.commit(0, txn, None));
    world.wait(SECOND * 5, |w| w.leads(1, log) && keys(w, 1, log) == rows(0..14));
}

#[test]
fn move_to_a_server_that_is_down_keeps_the_former_voter_and_is_reported() {
    let mut world = zoned("aaa", 3);
    let log = filled(&mut world, &places(&["n0", "n1"]));
    world.kill(2);
    configure(&mut world, 0, places(&["n0", "n2"]));
    world.wait(SECOND * 15, |w| has_condition(w, 1, "move_blocked"));
    assert_eq!(voters(&world, 0, log), [world.id(0), world.id(1)].into());
}

#[test]
fn copy_that_never_arrives_is_given_up_for_another() {
    reaches!(CopyStalled);
    let mut world = zoned("aaaaa", 3);
    let log = filled(&mut world, &copies(3));
    world[3].unopenable.extend((1..100).map(|generation| (log, Generation(generation))));
    let broken = join(&mut world, 3);
    world.kill(2);
    world.wait(SECOND * 15, |w| status_on(w, 0, log, broken).is_some());
    let working = join(&mut world, 4);
    world.wait(SECOND * 40, |w| voters(w, 0, log).contains(&working));
    world.wait(SECOND * 5, |w| status_on(w, 0, log, broken).is_none());
    world.wait(SECOND * 5, |w| has_condition(w, 1, "copy_stalled"));
}

#[test]
fn copy_is_not_sent_to_a_disk_that_is_too_small_for_it() {
    let mut world = zoned("aaaa", 3);
    let log = filled(&mut world, &copies(3));
    insert_keys(&mut world, 0, 10..60);
    // The disk is not short of space, but would be with 100 bytes more.
    world[3].small_disk = Some(Default::default());
    space::leave_free(&mut world, 3, 4 * space::RESERVE + 99);
    let small = join(&mut world, 3);
    world.kill(2);
    assert!(!world.until(SECOND * 15, |w| status_on(w, 0, log, small).is_some()));
    world[3].small_disk = Some(Default::default());
    world.wait(SECOND * 15, |w| voters(w, 0, log).contains(&small));
}

#[test]
fn server_that_has_just_failed_does_not_become_the_tie_breaker() {
    let mut world = zoned("aaa", 3);
    let owner = coordinator(&world, 0);
    let (other, third) = ((owner + 1) % 3, (owner + 2) % 3);
    let names = [owner, other].map(|at| format!("n{at}"));
    let settings =
        Settings { write_quorum: QuorumRule::Count(1), ..places(&[&names[0], &names[1]]) };
    filled(&mut world, &settings);
    [owner, third].into_iter().for_each(|at| world.block(other, at));
    change(&mut world, owner, ConfigCommand::SetTieBreakers(vec![names[1].clone()]));
    world.run(SECOND * 8);
    assert_done(&write(&mut world, owner, insert(10)));
}

/// Creates a database on the coordinator and on a server that has just been killed, and returns the two.
fn create_with_lost_voter(world: &mut World) -> (usize, usize) {
    let at = coordinator(world, 0);
    let lost = (at + 1) % 3;
    let names = [lost, at].map(|at| format!("n{at}"));
    world.kill(lost);
    let rules = DatabaseRules { settings: places(&[&names[0], &names[1]]), ..Default::default() };
    change(world, at, create_demo(rules));
    (at, lost)
}

#[test]
fn new_shard_starts_again_if_its_tie_breaker_had_just_lost_its_disk() {
    reaches!(ShardRestarted);
    let mut world = zoned("aaa", 3);
    let (at, lost) = create_with_lost_voter(&mut world);
    world.launch(&format!("n{lost}"), Defaults::default());
    world.run(SECOND * 15);
    assert_done(&write(&mut world, at, sql(TABLE, &[])));
}

#[test]
fn shard_that_has_not_started_does_not_prevent_the_removal_of_its_lost_voter() {
    let mut world = zoned("aaaaa", 5);
    let at = coordinator(&world, 0);
    let [lost, other] = [1, 2].map(|offset| (at + offset) % 5);
    let names = [lost, other].map(|at| format!("n{at}"));
    world.kill(lost);
    let rules = DatabaseRules { settings: places(&[&names[0], &names[1]]), ..Default::default() };
    change(&mut world, at, create_demo(rules));
    world.kill(other);
    world.run(SECOND * 10);
    world.start(other);
    world.run(SECOND * 5);
    let remove = Command::RemoveServer { server: names[0].clone() };
    assert_matches!(world.call(at, SECOND * 5, remove), CommandReply::Done { .. });
    world.run(SECOND * 5);
    assert_done(&write(&mut world, at, sql(TABLE, &[])));
}

#[test]
fn new_shard_starts_again_without_a_dynamic_voter_that_had_just_failed() {
    let mut world = cluster(3, &dynamic());
    let (at, _) = create_with_lost_voter(&mut world);
    world.run(SECOND * 15);
    assert_done(&write(&mut world, at, sql(TABLE, &[])));
}

#[test]
fn new_shard_accepts_no_write_until_its_start_is_recorded() {
    let mut world = zoned("aaa", 3);
    let at = (coordinator(&world, 0) + 1) % 3;
    let rules = DatabaseRules { settings: places(&[&format!("n{at}")]), ..Default::default() };
    change(&mut world, at, create_demo(rules));
    world.partition(&[at], &[(at + 1) % 3, (at + 2) % 3]);
    world.run(SECOND);
    assert!(world.leads(at, log(&world, at, "demo")));
    assert_matches!(write(&mut world, at, sql(TABLE, &[])), Reply::Failed(_));
    world.heal();
    world.run(SECOND * 10);
    assert_done(&write(&mut world, at, sql(TABLE, &[])));
}

#[test]
fn missing_copy_is_reported_until_it_is_back() {
    let mut world = zoned("aaaa", 3);
    filled(&mut world, &copies(3));
    world.call(0, SECOND * 3, remove("n2"));
    world.wait(SECOND * 10, |w| (0..2).all(|at| has_condition(w, at, "too_few_copies")));
    join(&mut world, 3);
    world.wait(SECOND * 10, |w| w.node(0).conditions().is_empty());
}

#[test]
fn lost_zone_is_reported_although_its_copy_is_replaced() {
    let mut world = zoned("bbcca", 5);
    filled(&mut world, &copies(3));
    world.kill(4);
    world.wait(SECOND * 25, |w| has_condition(w, 0, "too_few_zones"));
    world.start(4);
    world.wait(SECOND * 15, |w| w.node(0).conditions().is_empty());
}

#[test]
fn zone_that_holds_a_quorum_is_reported() {
    let mut world = zoned("aabca", 5);
    world.wait(SECOND * 10, |w| has_condition(w, 2, "zone_holds_quorum"));
    let mut world = zoned("aabbc", 5);
    filled(&mut world, &copies(3));
    assert!(!world.until(SECOND * 5, |w| !w.node(0).conditions().is_empty()));
    configure(&mut world, 0, copies(4));
    world.wait(SECOND * 10, |w| has_condition(w, 2, "zone_holds_quorum"));
}

#[test]
fn shard_that_is_created_while_a_server_is_away_survives_the_loss_of_either_other() {
    for lost in [0, 1] {
        let mut world = zoned("aaa", 3);
        world.stop(2);
        world.run(SECOND * 2);
        let log = filled(&mut world, &Settings::default());
        world.kill(lost);
        world.start(2);
        world.run(SECOND * 15);
        assert_done(&write(&mut world, 2, insert(10)));
        assert_eq!(keys(&world, owner(&world, log), log), rows(0..11));
    }
}

#[test]
fn dynamic_server_is_removed_although_a_move_has_dropped_its_copy_and_added_it_again() {
    let mut world = cluster(5, &dynamic());
    let (two, mut three) = (places(&["n1", "n2"]), places(&["n1", "n2", "n3"]));
    // With a number of copies, a move lasts until every master votes.
    three.copies = Some(3);
    three.placements.push(PlacementRule::NewNode);
    let log = filled(&mut world, &two);
    let lost = world.id(3);
    world.kill(3);
    for settings in [three.clone(), two, three] {
        send_configure(&mut world, 0, settings, BTreeMap::new());
    }
    world.wait(SECOND, |w| w.config(0).shard_of(log).unwrap().shard.outgoing.contains(&lost));
    world.wait(SECOND * 20, |w| !w.config(0).servers.contains_key(&lost));
    assert_done(&write(&mut world, 0, insert(10)));
}

#[test]
fn dynamic_server_is_removed_although_its_vote_has_nowhere_to_move() {
    let defaults = Defaults { auto_remove: AutoRemove::AfterMs(20_000), ..dynamic() };
    let mut world = machines(5, &defaults);
    for at in 0..5 {
        world[at].config.timings.replace_after = SECOND * 4;
        world.start(at);
    }
    world.converge(SECOND * 5, &[0, 1, 2, 3, 4]);
    let mut settings = copies(3);
    settings.roles.insert("n0".to_owned(), Role::Replica);
    let log = filled(&mut world, &settings);
    let (holders, spare): (Vec<_>, Vec<_>) =
        (1..5).partition(|at| status_on(&world, 0, log, world.id(*at)).is_some());
    let (lost, successor) = (world.id(holders[0]), world.id(spare[0]));
    world.kill(holders[0]);
    // The successor fails after its copy is recorded as complete, but before it votes.
    world.wait(SECOND * 20, |w| {
        (0..5).any(|at| {
            at != holders[0] && w.config(at).shard_of(log).unwrap().is_complete_on(successor)
        })
    });
    world.kill(spare[0]);
    world.run(SECOND * 2);
    assert!(world.config(0).shard_of(log).unwrap().shard.outgoing.contains(&lost));
    assert!(voters(&world, holders[1], log).contains(&lost));
    world.wait(SECOND * 60, |w| {
        [lost, successor].iter().all(|id| !w.config(0).servers.contains_key(id))
    });
    assert_done(&write(&mut world, 0, insert(10)));
}

#[test]
fn only_voter_is_not_removed_although_its_successor_has_a_complete_copy() {
    let mut world = cluster(5, &dynamic());
    let log = filled(&mut world, &places(&["n1"]));
    let (former, successor) = (world.id(1), world.id(2));
    send_configure(&mut world, 0, places(&["n2"]), BTreeMap::new());
    world.wait(SECOND * 5, |w| w.config(0).shard_of(log).unwrap().is_complete_on(successor));
    world.kill(1);
    world.run(SECOND * 20);
    assert!(!world.leads(2, log) && world.config(0).servers.contains_key(&former));
    world.start(1);
    world.wait(SECOND * 20, |w| w.leads(2, log) && keys(w, 2, log) == rows(0..10));
}

#[test]
fn dynamic_server_is_not_removed_while_its_vote_has_yet_to_move() {
    let mut world = cluster(5, &dynamic());
    let log = filled(&mut world, &places(&["n1"]));
    let former = world.id(1);
    world.kill(2);
    send_configure(&mut world, 0, places(&["n2"]), BTreeMap::new());
    world.run(SECOND);
    insert_keys(&mut world, 1, 10..11);
    world.kill(1);
    world.start(2);
    world.run(SECOND * 10);
    assert!(world.config(0).servers.contains_key(&former));
    world.start(1);
    world.wait(SECOND * 20, |w| w.leads(2, log) && keys(w, 2, log) == rows(0..11));
}

#[test]
fn owner_that_has_become_a_replica_serves_all_servers_while_its_successor_is_down() {
    let mut world = zoned("aaaaa", 5);
    filled(&mut world, &places(&["n1", "n2"]));
    world.kill(2);
    world.run(SECOND * 8);
    let mut settings = Settings { write_quorum: QuorumRule::Count(1), ..places(&["n1", "n2"]) };
    settings.roles.insert("n1".to_owned(), Role::Replica);
    configure(&mut world, 0, settings);
    world.run(SECOND * 5);
    assert_done(&write(&mut world, 1, insert(10)));
    assert_done(&write(&mut world, 3, insert(11)));
}

#[test]
fn shard_is_repaired_from_a_removed_server_that_has_joined_again_with_its_vote() {
    let mut world = zoned("aaaaa", 5);
    let log = filled(&mut world, &copies(2));
    let holders =
        Vec::from_iter((0..5).filter(|at| voters(&world, 0, log).contains(&world.id(*at))));
    let tie_breaker = world.shard(holders[0], log).log().membership().incoming.tie_breaker;
    let (removed, lost) = match Some(world.id(holders[0])) == tie_breaker {
        true => (holders[0], holders[1]),
        false => (holders[1], holders[0]),
    };
    let other = (0..5).find(|at| !holders.contains(at)).unwrap();
    // Once both are away, the configuration shows no complete copy from which to make another.
    holders.iter().for_each(|at| world.kill(*at));
    world.wait(SECOND * 10, |w| w.config(other).shard_of(log).unwrap().holders().count() == 0);
    let reply = world.call(other, SECOND * 3, remove(&format!("n{removed}")));
    assert_matches!(reply, CommandReply::Done { .. });
    world.run(SECOND * 15);
    world.start(removed);
    world.run(SECOND * 3);
    world.start_if_down(removed);
    let lost = world.config(other).by_name(&format!("n{lost}")).unwrap().0;
    world.wait(SECOND * 40, |w| status_on(w, other, log, lost).is_none());
    assert_done(&write(&mut world, other, insert(10)));
}

#[test]
fn new_shard_starts_outside_its_preferred_zone_if_the_only_server_there_has_just_failed() {
    let mut world = zoned("aab", 3);
    world.kill(2);
    let settings = Settings { zone: Some("b".into()), ..copies(1) };
    create_database(&mut world, 0, "demo", 1, DatabaseRules { settings, ..Default::default() });
    world.wait(SECOND * 15, |w| !w.config(0).shard("demo", MAIN).unwrap().awaits_start());
    let (log, home) = (log(&world, 0, "demo"), world.config(0).by_name("n2").unwrap().0);
    world.start(2);
    world.wait(SECOND * 15, |w| status_on(w, 0, log, home) == Some(CopyStatus::Online));
}
