//! Recovery from a lost quorum, of shards and of the cluster.

use super::corrupt_logs::corrupt_log;
use super::*;
use quorate_node::configuration::{ImportOrigin, RecoveredContent, ShardRecovery};
use quorate_node::recovery::{BackupEnd, RecoveryError, RecoveryPlan, RecoveryRequest, Source};
use quorate_node::sql::Position;

fn whole_cluster() -> RecoveryRequest {
    RecoveryRequest { may_replace_cluster: true, ..RecoveryRequest::default() }
}

fn ask(world: &mut World, at: usize, request: RecoveryRequest) -> CommandReply {
    world.call(at, SECOND * 15, Command::Recover(request))
}

fn plan_for(world: &mut World, at: usize, request: &RecoveryRequest) -> RecoveryPlan {
    // The first survey opens the copies that no applied configuration lists.
    ask(world, at, request.clone());
    world.run(STEP * 20);
    match ask(world, at, request.clone()) {
        CommandReply::RecoveryPlan(plan) => *plan,
        other => panic!("{other:?}"),
    }
}

fn plan(world: &mut World, at: usize) -> RecoveryPlan {
    plan_for(world, at, &whole_cluster())
}

fn approval(plan: &RecoveryPlan) -> RecoveryRequest {
    RecoveryRequest { approved: Some(plan.id), stopped: plan.missing.clone(), ..whole_cluster() }
}

pub(crate) fn begin_recovery(world: &mut World, at: usize) -> RecoveryPlan {
    let plan = plan(world, at);
    assert_matches!(
        ask(world, at, approval(&plan)),
        CommandReply::Done { .. } | CommandReply::Replacing { .. }
    );
    plan
}

/// Lets time pass, and restarts the nodes that stop to enter a new cluster, as their driver does.
fn settle(world: &mut World) {
    for _ in 0..50 {
        for at in 0..world.machines.len() {
            if matches!(world[at].stopped, Some(StopReason::Recovered { .. })) {
                world.start(at);
            }
        }
        world.run(SECOND / 5);
    }
}

pub(crate) fn run_recovery(world: &mut World, at: usize) -> RecoveryPlan {
    let plan = begin_recovery(world, at);
    settle(world);
    plan
}

pub(crate) fn lose(world: &mut World, servers: &[usize]) {
    servers.iter().for_each(|at| world.kill(*at));
    world.run(SECOND * 8);
}

fn source(plan: &RecoveryPlan) -> &str {
    let Source::Copy(copy) = &plan.shards[0].source else { panic!("{plan:?}") };
    &copy.server
}

/// Asserts that exactly `voters` vote in `database`, that each has the `expected` keys, and that it is
/// writable.
#[track_caller]
fn assert_serves(world: &mut World, database: &str, voters: &[usize], expected: &[i64]) {
    let log = log(world, voters[0], database);
    for at in voters {
        assert_eq!(keys(world, *at, log), expected, "{database} on n{at}");
        let ids = voters.iter().map(|at| world.id(*at)).collect();
        assert_eq!(world.shard(*at, log).log().membership().voters(), ids, "{database}");
    }
    assert_done(&insert_into(world, voters[0], database, 1000));
}

/// `count` servers, and "demo" with the keys 0 to 2 on those that are named. The first owns it.
fn placed(count: usize, defaults: &Defaults, names: &[&str]) -> (World, LogId) {
    let mut world = with_database(count, defaults, &places(names));
    insert_keys(&mut world, 0, 0..3);
    world.run(SECOND * 2);
    let log = log(&world, 0, "demo");
    (world, log)
}

/// "demo" is on n0 to n4, of which the first three are lost. Both survivors have applied the same
/// entries, but the log of `ahead` also has the acknowledged key 3.
fn with_unequal_survivors(count: usize, ahead: usize) -> (World, LogId) {
    let (mut world, log) = placed(count, &Defaults::default(), &["n0", "n1", "n2", "n3", "n4"]);
    world.block(0, 7 - ahead);
    assert_done(&write(&mut world, 0, insert(3)));
    lose(&mut world, &[0, 1, 2]);
    assert_eq!([3, 4].map(|at| keys(&world, at, log)), [rows(0..3), rows(0..3)]);
    (world, log)
}

#[test]
fn write_that_is_only_in_one_survivors_log_is_kept() {
    for (count, ahead) in [(7, 3), (7, 4), (5, 3), (5, 4)] {
        let (mut world, old) = with_unequal_survivors(count, ahead);
        let plan = run_recovery(&mut world, 3);
        assert_eq!((source(&plan), plan.cluster.is_some()), (&*format!("n{ahead}"), count == 5));
        assert_serves(&mut world, "demo", &[3, 4], &rows(0..4));
        assert_eq!(world[7 - ahead].files[&old].backups.len(), 1);
    }
}

#[test]
fn write_at_a_returning_server_does_not_wait_for_the_former_log() {
    let (mut world, _) = with_unequal_survivors(7, 3);
    run_recovery(&mut world, 3);
    world.start(1);
    assert_matches!(write(&mut world, 1, insert(4)).error(), Some(RequestError::Unavailable(_)));
    assert_done(&write(&mut world, 1, insert(4)));
}

#[test]
fn later_term_wins_over_a_longer_log() {
    let (mut world, log) = placed(7, &Defaults::default(), &["n0", "n1", "n2", "n3", "n4"]);
    world.partition(&[0], &[1, 2, 3, 4, 5, 6]);
    let stale = world.tamper(0).shard(log).unwrap().log_mut();
    let quorate_node::raft::Payload::Data(data) =
        stale.entry(stale.last_index()).unwrap().payload.clone()
    else {
        panic!("the last entry is a write");
    };
    (0..20).for_each(|_| _ = stale.propose(data.clone()).unwrap());
    world.run(SECOND * 8);
    assert_done(&write(&mut world, 1, insert(3)));
    world.run(SECOND);
    lose(&mut world, &[1, 2, 3]);
    world.heal();
    world.run(SECOND * 8);
    assert!(world.shard(0, log).log().last_index() > world.shard(4, log).log().last_index());
    assert_eq!(source(&run_recovery(&mut world, 0)), "n4");
    assert_serves(&mut world, "demo", &[0, 4], &rows(0..4));
}

#[test]
fn every_database_that_any_survivor_holds_comes_back() {
    let mut world = cluster(5, &Defaults::default());
    let placements = [
        ("left", ["n0", "n1", "n3"]),
        ("right", ["n1", "n2", "n4"]),
        ("both", ["n0", "n3", "n4"]),
        ("none", ["n0", "n1", "n2"]),
    ];
    for (id, (name, servers)) in (1..).zip(placements) {
        let rules = DatabaseRules { settings: places(&servers), shards: BTreeMap::new() };
        create_database(&mut world, 0, name, id, rules);
        world.run(SECOND * 2);
        assert_done(&world.query(0, name, Op::Write, sql(TABLE, &[])));
        assert_done(&insert_into(&mut world, 0, name, 0));
    }
    let kept = log(&world, 3, "both");
    lose(&mut world, &[0, 1, 2]);
    let refusal = CommandReply::Failed(RecoveryError::ClusterLost.into());
    assert_eq!(ask(&mut world, 3, RecoveryRequest::default()), refusal);
    let plan = run_recovery(&mut world, 3);
    let lost = plan.shards.iter().map(|it| (&*it.database, it.source == Source::Nothing));
    assert_eq!(Vec::from_iter(lost), [("left", false), ("none", true), ("right", false)]);
    assert_eq!((plan.unaffected, log(&world, 3, "both")), (1, kept));
    assert!(world.node(4).conditions().iter().any(|it| it.kind().code == "shard_awaits_restore"));
    let refused = insert_into(&mut world, 4, "none", 1);
    assert_matches!(refused.error(), Some(RequestError::Unavailable(_)));

    world.start(0);
    assert_matches!(world.await_stop(SECOND * 5, 0), StopReason::Replaced { .. });
    for (name, voters) in [("left", &[3][..]), ("right", &[4]), ("both", &[3, 4])] {
        assert_serves(&mut world, name, voters, &[0]);
    }
}

#[test]
fn server_stops_beside_the_successor_of_its_successor() {
    let (mut world, _) = placed(7, &Defaults::default(), &["n0", "n5", "n6"]);
    lose(&mut world, &[0, 1, 2, 3]);
    run_recovery(&mut world, 6);
    lose(&mut world, &[4, 5]);
    run_recovery(&mut world, 6);
    let by = world.node(6).cluster().unwrap();
    world.start(0);
    assert_eq!(world.await_stop(SECOND * 5, 0), StopReason::Replaced { by });
}

#[test]
fn configuration_comes_from_the_survivor_that_has_the_newest() {
    let (mut world, _) = placed(5, &Defaults::default(), &["n0", "n1", "n4"]);
    world.kill(4);
    let names = vec!["n3".to_owned()];
    change(&mut world, 0, ConfigCommand::SetTieBreakers(names.clone()));
    lose(&mut world, &[0, 1, 2]);
    world.start(4);
    world.run(SECOND * 3);
    let plan = run_recovery(&mut world, 4);
    assert_eq!(plan.cluster.unwrap().configuration_from, "n3");
    assert_eq!(world.config(4).tie_breakers, names);
    assert_serves(&mut world, "demo", &[4], &rows(0..3));
}

#[test]
fn wiped_server_is_not_chosen_over_the_survivor() {
    let (mut world, _) = placed(3, &Defaults::default(), &["n1", "n0"]);
    lose(&mut world, &[1]);
    world[1].archive_directory(quorate_node::Recovered::fresh(NodeId(10 << 96)));
    world.start(1);
    world.run(SECOND * 15);
    let plan = run_recovery(&mut world, 1);
    assert_eq!((source(&plan), plan.missing.len(), plan.cluster.is_some()), ("n0", 0, false));
    assert_serves(&mut world, "demo", &[0, 1], &rows(0..3));
}

#[test]
fn replica_with_the_best_log_supplies_the_shard_and_stays_a_replica() {
    let (mut world, _) = placed(6, &with_replica("n3"), &["n0", "n1", "n2", "n3"]);
    world.block(0, 2);
    assert_done(&write(&mut world, 0, insert(3)));
    world.run(STEP * 200);
    lose(&mut world, &[0, 1]);
    let plan = run_recovery(&mut world, 4);
    assert_eq!((source(&plan), plan.promoted.len()), ("n3", 0));
    assert_serves(&mut world, "demo", &[2], &rows(0..4));
}

#[test]
fn replica_is_promoted_if_no_master_survives() {
    let (mut world, _) = placed(2, &with_replica("n1"), &["n0", "n1"]);
    lose(&mut world, &[0]);
    assert_eq!(run_recovery(&mut world, 1).promoted, ["n1"]);
    assert_serves(&mut world, "demo", &[1], &rows(0..3));
}

#[test]
fn database_that_committed_in_a_lost_zone_gets_its_voters_in_another() {
    let mut world = machines(6, &Defaults::default());
    for at in 0..6 {
        world[at].config.join.zone = Some(if at < 3 { "r" } else { "p" }.to_owned());
        world.start(at);
    }
    world.run(SECOND * 8);
    let zone = Some("r".to_owned());
    let settings = Settings { zone, commits_in_zone: true, copies: Some(4), ..Settings::default() };
    create_demo_with_table(&mut world, 0, &settings);
    insert_keys(&mut world, 0, 0..3);
    world.run(SECOND * 2);
    lose(&mut world, &[0, 1, 2]);
    let plan = run_recovery(&mut world, 3);
    assert!(plan.cluster.is_some() && plan.leaving_zone == ["demo"], "{plan:?}");
    settle(&mut world);
    assert_serves(&mut world, "demo", &[3, 4, 5], &rows(0..3));
}

#[test]
fn copies_that_were_deployed_by_hand_are_rebuilt() {
    let names = ["n0", "n1", "n2", "n3", "n4"];
    let (mut world, _) = placed(7, &Defaults::default(), &names);
    configure(&mut world, 0, Settings { auto_deploy: false, ..places(&names) });
    world.run(SECOND);
    lose(&mut world, &[0, 1, 2]);
    run_recovery(&mut world, 5);
    assert_serves(&mut world, "demo", &[3, 4], &rows(0..3));
}

#[test]
fn copy_without_a_file_loses_although_its_log_ends_last() {
    let (mut world, _) = with_unequal_survivors(7, 3);
    world.kill(3);
    world[4].export_latency = SECOND * 10;
    world.start_without_files(3);
    world.run(SECOND * 5);
    assert_eq!(source(&plan(&mut world, 5)), "n4");
    assert_eq!(Vec::from_iter(&plan(&mut world, 5).shards[0].unusable), ["n3"]);
    // It competes again once it has been refilled from the other survivor.
    world.run(SECOND * 20);
    assert_eq!(source(&plan(&mut world, 5)), "n3");
}

#[test]
fn damaged_server_supplies_what_no_other_has() {
    let (mut world, log) = placed(3, &Defaults::default(), &["n2"]);
    fill(&mut world, 0, "shared", 0..3);
    world.kill(2);
    corrupt_log(&mut world, 2, log, 2);
    world.start(2);
    world.run(SECOND * 8);
    let refusal = CommandReply::Failed(RecoveryError::SourceDamaged("n2".to_owned()).into());
    // It has forgotten its votes in the other shard, whose log must therefore end too.
    assert_eq!(plan(&mut world, 0).shards.len(), 2);
    assert_eq!(ask(&mut world, 0, RecoveryRequest::default()), refusal);
    run_recovery(&mut world, 0);
    assert_serves(&mut world, "demo", &[2], &rows(0..3));
    assert_serves(&mut world, "shared", &[0, 1, 2], &rows(0..3));
}

#[test]
fn backup_wins_only_if_it_ends_later_in_the_same_history() {
    let (mut world, log) = with_unequal_survivors(7, 3);
    let (own, last) = (world.config(3).cluster, world.shard(3, log).recovery_report().last);
    let later = Position { index: last.index.next(), ..last };
    let with = |cluster: ClusterId, end| RecoveryRequest {
        backups: [(log, BackupEnd { cluster: cluster.to_string(), end })].into(),
        ..whole_cluster()
    };
    for request in [with(own, last), with(ClusterId(1), later)] {
        assert_eq!(source(&plan_for(&mut world, 5, &request)), "n3");
    }
    let plan = plan_for(&mut world, 5, &with(own, later));
    assert_eq!(plan.shards[0].source, Source::Backup(later));
    let request = RecoveryRequest { backups: with(own, later).backups, ..approval(&plan) };
    assert_matches!(ask(&mut world, 5, request), CommandReply::Done { .. });
    settle(&mut world);
    assert_matches!(write(&mut world, 3, insert(9)), Reply::Failed(_));
    // The backup is never loaded, and the copies are still there.
    assert_eq!(source(&run_recovery(&mut world, 5)), "n3");
    assert_serves(&mut world, "demo", &[3, 4], &rows(0..4));
}

#[test]
fn plan_is_refused_unless_it_is_confirmed_and_still_true() {
    let (mut world, old) = with_unequal_survivors(9, 3);
    let mut request = approval(&plan(&mut world, 5));
    request.stopped.remove("n1");
    let refusal = RecoveryError::NotStopped("n0,n1,n2".to_owned());
    assert_eq!(ask(&mut world, 5, request.clone()), CommandReply::Failed(refusal.into()));
    request.stopped.extend(["n1", "n3"].map(str::to_owned));
    world.cut(3, 5);
    world.run(SECOND * 5);
    let refusal = RecoveryError::Silent("n3".to_owned());
    assert_eq!(ask(&mut world, 5, request.clone()), CommandReply::Failed(refusal.into()));
    lose(&mut world, &[3]);
    assert_eq!(
        ask(&mut world, 5, request),
        CommandReply::Failed(RecoveryError::PlanChanged.into())
    );
    assert_eq!(log(&world, 5, "demo"), old);
}

#[test]
fn survivors_acknowledge_nothing_until_an_abandoned_plan_has_expired() {
    let (mut world, log) = with_unequal_survivors(7, 3);
    let request = approval(&plan(&mut world, 6));
    world.command(6, Command::Recover(request));
    world.wait(SECOND, |w| [3, 4].iter().all(|at| w.shard(*at, log).log().is_frozen()));
    world.kill(6);
    world.start(1);
    world.run(SECOND * 10);
    assert_matches!(write(&mut world, 1, empty_write()), Reply::Failed(_));
    world.run(SECOND * 25);
    assert_done(&write(&mut world, 1, insert(4)));
}

#[test]
fn refused_recovery_leaves_nothing_frozen() {
    let (mut world, log) = with_unequal_survivors(9, 3);
    let request = approval(&plan(&mut world, 8));
    // A node that is stopping still surveys the others, but proposes nothing.
    (3..8).for_each(|at| world[at].sync_latency = SECOND / 10);
    world.command(8, Command::Stop);
    assert_eq!(ask(&mut world, 8, request), CommandReply::Failed(ClusterError::Stopping.into()));
    world.run(SECOND);
    assert!([3, 4].iter().all(|at| !world.shard(*at, log).log().is_frozen()));
}

#[test]
fn next_best_copy_is_used_if_the_chosen_server_is_lost() {
    let (mut world, _) = with_unequal_survivors(9, 3);
    world[3].file_latency = SECOND * 60;
    run_recovery(&mut world, 5);
    world.restart(4);
    lose(&mut world, &[3]);
    assert_eq!(source(&run_recovery(&mut world, 5)), "n4");
    assert_serves(&mut world, "demo", &[4], &rows(0..3));
}

#[test]
fn copy_that_falls_short_of_the_plan_does_not_start_the_shard() {
    let (mut world, log) = with_unequal_survivors(7, 3);
    world[3].poisoned = Some(world.shard(3, log).log().last_index());
    assert_eq!(source(&run_recovery(&mut world, 5)), "n3");
    assert!(world.node(5).conditions().iter().any(|it| it.kind().code == "recovery_failed"));
    world[3].poisoned = None;
    assert_eq!(source(&run_recovery(&mut world, 5)), "n4");
    assert_serves(&mut world, "demo", &[3, 4], &rows(0..3));
}

#[test]
fn replacement_of_the_cluster_survives_a_crash_of_either_survivor() {
    for (victim, steps) in [3, 4].into_iter().flat_map(|at| (1..6).map(move |steps| (at, steps))) {
        let (mut world, _) = with_unequal_survivors(5, 4);
        let (former, request) = (world.node(3).cluster(), approval(&plan(&mut world, 3)));
        world.command(3, Command::Recover(request));
        world.run(STEP * steps);
        world.crash(victim, 0);
        world.start(victim);
        settle(&mut world);
        if world.node(3).cluster() == former {
            run_recovery(&mut world, 3);
        }
        assert_serves(&mut world, "demo", &[3, 4], &rows(0..4));
    }
}

#[test]
fn simultaneous_recoveries_do_not_split_the_survivors() {
    let (mut world, _) = with_unequal_survivors(5, 4);
    let request = approval(&plan(&mut world, 3));
    for at in [3, 4] {
        world.command(at, Command::Recover(request.clone()));
    }
    settle(&mut world);
    assert_eq!(world.node(3).cluster(), world.node(4).cluster());
    run_recovery(&mut world, 4);
    assert_serves(&mut world, "demo", &[3, 4], &rows(0..4));
}

#[test]
fn copy_with_forced_commits_is_not_donated() {
    let (mut world, old) = with_unequal_survivors(7, 3);
    world[3].file_latency = SECOND * 3;
    begin_recovery(&mut world, 3);
    world.wait(SECOND * 2, |w| keys(w, 3, old) == rows(0..4));
    let message = quorate_node::transfer::CopyMessage::Request { transfer: 1, at_least: Index(1) };
    let packet = Packet::Copy { cluster: world.config(3).cluster, log: old, message };
    let (link, bytes) = (world.link_between(3, 4).unwrap(), encode_packet(&packet).into());
    world.input(3, ClusterInput::Packet { link, bytes }.into());
    assert!(!world.probe(3).is_donor_for(old));
}

#[test]
fn restore_is_not_reported_as_committed_because_a_recovery_has_forced_its_entry() {
    let (mut world, log) = placed(5, &Defaults::default(), &["n0", "n1", "n2"]);
    let before = world.shard(0, log).log().last_index();
    world[0].files.get_mut(&log).unwrap().uploads.insert(77, super::restore::file(500..510));
    [1, 2].into_iter().for_each(|at| world[at].sync_latency = SECOND * 60);
    let id = world.command(0, restore_demo(77, SECOND * 20));
    world.wait(SECOND, |w| w.shard(0, log).log().last_index() > before);
    lose(&mut world, &[1, 2]);
    // The restore reaches its deadline while the former log is still being applied.
    world[0].file_latency = SECOND * 15;
    begin_recovery(&mut world, 0);
    world.wait(SECOND * 30, |w| w[0].replies.contains_key(&id));
    assert_matches!(
        world[0].replies[&id],
        CommandReply::Failed(CommandError::Shard(RequestError::OutcomeUnknown))
    );
}

#[test]
fn offline_copies_return_to_service_if_no_other_survives_the_cluster() {
    let (mut world, log) = placed(5, &Defaults::default(), &["n0", "n3", "n4"]);
    for at in [3, 4] {
        let offline = ConfigCommand::SetOffline { log, node: world.id(at), offline: true };
        assert_matches!(world.call(0, SECOND, Command::Change(offline)), CommandReply::Done { .. });
    }
    lose(&mut world, &[0, 1, 2]);
    assert_eq!(run_recovery(&mut world, 3).resumed, ["demo/main on n3", "demo/main on n4"]);
    assert_eq!(online_count(&world, 3, "demo"), 2);
    assert_serves(&mut world, "demo", &[3, 4], &rows(0..3));
}

#[test]
fn write_after_a_recovery_needs_a_majority_of_the_surviving_masters() {
    for count in [5, 7] {
        let (mut world, _) = with_unequal_survivors(count, 3);
        world[3].export_latency = SECOND * 30;
        run_recovery(&mut world, 3);
        let missing = vec![world.id(4)];
        let refusal = RequestError::NoQuorum { missing, needed: 2, voters: 2 };
        assert_eq!(write(&mut world, 3, insert(4)).error(), Some(&refusal));
        assert_eq!(plan(&mut world, 3).starting, 1, "the command waits");
        world.run(SECOND * 30);
        assert_eq!(plan(&mut world, 3).starting, 0);
        assert_serves(&mut world, "demo", &[3, 4], &rows(0..4));
    }
}

#[test]
fn survivor_that_is_removed_no_longer_holds_up_writes() {
    let (mut world, _) = with_unequal_survivors(7, 3);
    world[3].export_latency = SECOND * 60;
    run_recovery(&mut world, 3);
    assert_matches!(write(&mut world, 3, insert(4)), Reply::Failed(_));
    assert_matches!(world.call(3, SECOND * 5, remove("n0")), CommandReply::Done { .. });
    assert_matches!(world.call(3, SECOND * 5, remove("n4")), CommandReply::Done { .. });
    world.run(SECOND);
    assert_done(&write(&mut world, 3, insert(4)));
}

#[test]
fn shard_of_lost_servers_gets_a_master_although_its_backup_is_uploaded_to_a_replica() {
    let (mut world, old) = placed(4, &with_replica("n3"), &["n0", "n1"]);
    let (cluster, end) = (world.config(2).cluster.to_string(), world.shard(0, old).position());
    lose(&mut world, &[0, 1]);
    let backups = BTreeMap::from([(old, BackupEnd { cluster, end })]);
    let request = RecoveryRequest { backups: backups.clone(), ..whole_cluster() };
    let plan = plan_for(&mut world, 2, &request);
    ask(&mut world, 2, RecoveryRequest { backups, ..approval(&plan) });
    settle(&mut world);
    let shard = &world.config(3).databases["demo"].shards["main"];
    let (node, recovered) = (world.id(3), Some(RecoveredContent::Upload(77)));
    let origin = ImportOrigin { node, recovered, ..shard.unfinished_recovery().unwrap() };
    let shards = vec![ShardRecovery { log: shard.log, origin }];
    change(&mut world, 2, ConfigCommand::RecoverShards { shards, absent: Default::default() });
    let masters = world.config(2).shard("demo", "main").unwrap().masters();
    assert_eq!(Vec::from_iter(masters.map(|(id, _)| id)), [world.id(2)]);
}

#[test]
fn recovery_from_the_backup_changes_only_the_settings_that_its_plan_names() {
    let mut world = machines(5, &Defaults::default());
    for at in 0..5 {
        world[at].config.join.zone = Some(if at < 3 { "r" } else { "p" }.to_owned());
        world.start(at);
    }
    world.run(SECOND * 8);
    let zone = Some("r".to_owned());
    let settings = Settings { zone, commits_in_zone: true, ..Settings::default() };
    create_demo_with_table(&mut world, 0, &settings);
    world.run(SECOND * 2);
    lose(&mut world, &[0, 1]);
    let (log, cluster) = (log(&world, 2, "demo"), world.config(2).cluster.to_string());
    let last = world.shard(2, log).recovery_report().last;
    let end = Position { index: Index(last.index.0 + 10), ..last };
    let backups = BTreeMap::from([(log, BackupEnd { cluster, end })]);
    let request = RecoveryRequest { backups: backups.clone(), ..whole_cluster() };
    let plan = plan_for(&mut world, 2, &request);
    assert_eq!(plan.shards[0].source, Source::Backup(end));
    assert_eq!(plan.leaving_zone, ["demo"]);
    let request = RecoveryRequest { backups, ..approval(&plan) };
    assert_matches!(ask(&mut world, 2, request), CommandReply::Done { .. });
    world.run(SECOND);
    assert!(!world.config(2).databases["demo"].settings.commits_in_zone);
}

#[test]
fn plan_names_the_drain_that_it_ends() {
    let (mut world, _) = placed(5, &Defaults::default(), &["n0", "n3", "n4"]);
    world.call(0, SECOND * 3, Command::Drain { server: "n4".to_owned(), is_draining: true });
    world.run(SECOND);
    lose(&mut world, &[0, 1, 2]);
    assert_eq!(plan(&mut world, 3).undrained, ["n4"]);
}
