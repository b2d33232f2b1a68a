//! Copies that are wrong: comparisons, votes, and requests that meet damage.

use super::*;

use quorate_node::shard::Verdict;

fn update(key: i64) -> Work {
    sql("UPDATE t SET v = v + ? WHERE k = ?", &[1, key])
}

fn live_copy(world: &mut World, at: usize, log: LogId) -> &mut MemoryEngine {
    let generation = world.generation(at, log).unwrap();
    world[at].files.get_mut(&log).unwrap().generations.get_mut(&generation).unwrap()
}

const DAMAGE: i64 = 1 << 50;

/// Changes a value of row 1 without failing any check of the copy.
fn damage(world: &mut World, at: usize, log: LogId) {
    live_copy(world, at, log).change_values(|table, key, value| {
        if let ("t", 1, Value::Integer(number)) = (table, key, value) {
            *number |= DAMAGE;
        }
    });
}

/// The generation of each copy, and whether it is damaged.
fn copies(world: &mut World, log: LogId) -> Vec<(u64, bool)> {
    let servers = 0..world.machines.len();
    let is_damaged = |value: &Value| matches!(value, Value::Integer(DAMAGE..));
    let state = |at| {
        (world.generation(at, log).unwrap().0, live_copy(world, at, log).values().any(is_damaged))
    };
    servers.map(state).collect()
}

/// A shard with rows 0 to 2, and its servers with the owner first.
fn filled(servers: usize) -> (World, LogId, Vec<usize>) {
    let (mut world, log) = demo(servers);
    insert_keys(&mut world, 0, 0..3);
    world.run(SECOND * 2);
    let first = owner(&world, log);
    (world, log, (first..servers).chain(0..first).collect())
}

fn compare(world: &mut World, at: usize) -> Vec<Verdict> {
    match world.call(at, SECOND * 8, compare_demo()) {
        CommandReply::Compared { copies } => copies.into_iter().map(|copy| copy.verdict).collect(),
        other => panic!("{other:?}"),
    }
}

#[track_caller]
fn assert_repaired(world: &mut World, log: LogId, replaced: &[usize]) {
    let servers = world.machines.len();
    world.run(SECOND * 5);
    world.wait(SECOND * 30, |w| online_count(w, 0, "demo") == servers);
    let expected = (0..servers).map(|at| (1 + u64::from(replaced.contains(&at)), false));
    assert_eq!(copies(world, log), Vec::from_iter(expected));
    assert_done(&write(world, 0, update(1)));
    assert_eq!(compare(world, 0), vec![Verdict::Majority; servers]);
}

#[track_caller]
fn assert_stuck(world: &mut World, at: usize, log: LogId) -> quorate_node::StuckShard {
    world.run(SECOND * 5);
    let stuck = world.probe(at).stuck_shard(log).expect("the shard is stuck");
    for kind in [Op::Write, Op::Read(Consistency::Local)] {
        let expected = Reply::Failed(RequestError::Unavailable(stuck.to_string()));
        assert_eq!(world.query(at, "demo", kind, select_all()), expected);
    }
    stuck
}

#[test]
fn a_follower_that_rejects_an_entry_is_outvoted_and_replaced() {
    reaches!(CopyOutvoted);
    let (mut world, log, servers) = filled(3);
    damage(&mut world, servers[1], log);
    for _ in 0..20 {
        assert_done(&write(&mut world, servers[0], update(1)));
        world.run(SECOND / 20);
    }
    assert_repaired(&mut world, log, &servers[1..2]);
}

#[test]
fn a_scrub_of_an_idle_shard_outvotes_even_the_owner() {
    let (mut world, log, servers) = filled(3);
    damage(&mut world, servers[0], log);
    assert_eq!(world.shard(servers[2], log).copy().last_scrub(), None);
    // A copy is scrubbed soon after its node has restarted.
    world.restart(servers[1]);
    world.wait(SECOND * 60, |w| w.shard(servers[2], log).copy().last_scrub().is_some());
    assert_repaired(&mut world, log, &servers[..1]);
}

#[test]
fn an_outvoted_copy_stays_out_of_use_after_a_restart() {
    let (mut world, log, servers) = filled(3);
    let bad = servers[1];
    damage(&mut world, bad, log);
    world[bad].file_latency = SECOND * 5;
    assert!(compare(&mut world, servers[0]).contains(&Verdict::Outvoted));
    world.run(SECOND);
    world[bad].file_latency = Duration::ZERO;
    world.restart(bad);
    assert_repaired(&mut world, log, &[bad]);
}

#[test]
fn an_entry_that_the_majority_rejects_stops_the_shard_until_the_operator_chooses() {
    reaches!(CopyDisputed);
    for keeps_owner in [false, true] {
        let (mut world, log, servers) = filled(3);
        damage(&mut world, servers[0], log);
        assert_done(&write(&mut world, servers[0], update(1)));
        world.run(SECOND * 2);
        // The owner remembers the dispute even while the others have not rejected the entry again.
        servers.iter().for_each(|at| world.kill(*at));
        world.start(servers[0]);
        world.run(SECOND);
        assert!(world.shard(servers[0], log).copy().is_disputed());
        servers[1..].iter().for_each(|at| world.start(*at));

        let stuck = assert_stuck(&mut world, servers[1], log);
        let complete = stuck.copies.iter().map(|copy| copy.stopped_after.is_none());
        assert_eq!(Vec::from_iter(complete), [0, 1, 2].map(|at| at == servers[0]));
        let unchanged = (0..3).map(|at| (1, at == servers[0]));
        assert_eq!(copies(&mut world, log), Vec::from_iter(unchanged));

        let chosen = servers[usize::from(!keeps_owner)];
        assert_eq!(world.node(chosen).backup_source(log), Some(Generation(1)));
        let file = live_copy(&mut world, chosen, log).to_file();
        super::stuck::restore(&mut world, log, file);
        world.run(SECOND * 3);
        world.wait(SECOND * 30, |w| online_count(w, 0, "demo") == 3);
        assert_eq!(copies(&mut world, log), [(2, keeps_owner); 3]);
        assert_done(&write(&mut world, 0, update(1)));
    }
}

#[test]
fn two_copies_that_differ_wait_for_the_third() {
    for bad in [0, 1] {
        let (mut world, log, servers) = filled(3);
        world.kill(servers[2]);
        damage(&mut world, servers[bad], log);
        world.run(SECOND);
        compare(&mut world, servers[0]);
        let stuck = assert_stuck(&mut world, servers[0], log);
        assert_eq!(stuck.unreachable, [format!("n{}", servers[2])]);
        world.start(servers[2]);
        assert_repaired(&mut world, log, &[servers[bad]]);
    }
}

#[test]
fn without_evidence_every_node_offers_the_copies_as_equals() {
    // The write makes the follower reject an entry, whichever copy is damaged.
    for is_written in [false, true] {
        let mut advice = BTreeSet::new();
        for bad in [0, 1] {
            let (mut world, log, servers) = filled(2);
            damage(&mut world, servers[bad], log);
            match is_written {
                true => assert_done(&write(&mut world, servers[0], update(1))),
                false => drop(compare(&mut world, servers[0])),
            }
            advice.extend([0, 1].map(|at| assert_stuck(&mut world, at, log).to_string()));
        }
        let [advice] = &Vec::from_iter(advice.clone())[..] else { panic!("{advice:#?}") };
        let parts = ["cannot tell which is right", "each of n0 (", ", n1 (", "sqldiff"];
        assert!(parts.iter().all(|part| advice.contains(part)), "{advice}");
    }
}

#[test]
fn a_copy_fetched_from_a_wrong_one_does_not_outvote_the_intact_one() {
    let (mut world, log, servers) = filled(3);
    let (intact, bad, new) = (servers[0], servers[1], servers[2]);
    damage(&mut world, bad, log);
    world.kill(new);
    world.kill(intact);
    world.start_without_files(new);
    world.wait(SECOND * 10, |w| w.generation(new, log) == Some(Generation(2)));
    world.run(SECOND * 3);
    world.restart(new);
    world.start(intact);
    world.run(SECOND * 5);
    assert_stuck(&mut world, intact, log);
    assert_eq!(copies(&mut world, log)[intact], (1, false));
}

#[test]
fn a_forced_full_sync_does_not_replace_an_intact_copy_by_a_wrong_one() {
    let (mut world, log, servers) = filled(3);
    damage(&mut world, servers[1], log);
    force_sync(&mut world, servers[2]);
    assert_repaired(&mut world, log, &servers[1..]);
}

fn force_sync(world: &mut World, at: usize) {
    let (database, shard) = ("demo".to_owned(), None);
    world.call(at, SECOND, Command::Sync { database, shard, full: true, force: true });
}

#[test]
fn a_copy_that_is_resynced_while_the_wrong_one_is_away_keeps_its_vote() {
    // In the first case, the sync is requested while the shard has no owner.
    for bad in [0, 1] {
        let (mut world, log, servers) = filled(3);
        let (bad, resynced) = (servers[bad], servers[2]);
        damage(&mut world, bad, log);
        world.kill(bad);
        force_sync(&mut world, resynced);
        world.wait(SECOND * 20, |w| w.generation(resynced, log) == Some(Generation(2)));
        world.restart(resynced);
        world.start(bad);
        world.run(SECOND * 3);
        compare(&mut world, resynced);
        assert_repaired(&mut world, log, &[bad, resynced]);
    }
}

#[test]
fn a_donor_that_has_been_repaired_does_not_vouch_for_what_it_sent_before() {
    let (mut world, log, servers) = filled(3);
    let (bad, resynced) = (servers[1], servers[2]);
    damage(&mut world, bad, log);
    world[resynced].file_latency = SECOND * 3;
    force_sync(&mut world, resynced);
    world.run(SECOND * 4);
    assert!(compare(&mut world, servers[0]).contains(&Verdict::Outvoted));
    world[resynced].file_latency = STEP;
    world.wait(SECOND * 30, |w| w.generation(resynced, log) == Some(Generation(2)));
    assert_repaired(&mut world, log, &[bad, resynced]);
}

#[test]
fn a_readable_copy_that_cannot_be_compared_is_kept() {
    let (mut world, log, servers) = filled(5);
    servers[..3].iter().for_each(|at| world.kill(*at));
    damage(&mut world, servers[3], log);
    force_sync(&mut world, servers[4]);
    world.run(SECOND * 40);
    let copy = &world.status(servers[4]).own_copies[&log];
    assert_eq!(copy.generation, Some(Generation(1)));
    assert_matches!(copy.order, Some(quorate_node::ResyncStatus::Failed(_)));
}

#[test]
fn a_request_that_meets_a_bad_page_is_answered_from_an_intact_copy() {
    reaches!(RetriedAtIntactCopy);
    let kinds = [Op::Read(Consistency::Local), Op::Read(Consistency::Linearizable)];
    for kind in kinds.into_iter().chain([Op::Write]) {
        for via in [0, 1] {
            let (mut world, log, servers) = filled(3);
            let bad = if kind.can_use_any_copy() { servers[via] } else { servers[0] };
            world[bad].bad_page = Some((log, Generation(1)));
            let request = if kind == Op::Write { update(1) } else { select_all() };
            let id = world.submit(servers[via], ("demo", None), kind.clone(), request, SECOND * 10);
            world.wait(SECOND * 10, |w| w[servers[via]].sql_replies.contains_key(&id));
            assert_done(&world[servers[via]].sql_replies[&id]);
            assert_repaired(&mut world, log, &[bad]);
        }
    }
}

#[test]
fn the_only_copy_reports_its_damage_and_is_kept() {
    let (mut world, log, _) = filled(1);
    world[0].bad_page = Some((log, Generation(1)));
    let reply = world.query(0, "demo", Op::Read(Consistency::Local), select_all());
    assert!(matches!(reply, Reply::Failed(RequestError::Unavailable(_))), "{reply:?}");
    assert_eq!(compare(&mut world, 0), [Verdict::Unconfirmed]);
    world.run(SECOND * 5);
    assert!(world.shard(0, log).is_open() && world.shard(0, log).copy().damage().is_some());
}

#[test]
fn damage_is_no_longer_reported_once_the_copy_has_lost_its_placement() {
    let (mut world, log, _) = filled(2);
    let is_reported = |w: &World| super::space::has_condition(w, 0, "copy_damaged");
    configure(&mut world, 0, places(&["n0"]));
    world.run(SECOND * 3);
    world[0].bad_page = Some((log, Generation(1)));
    compare(&mut world, 0);
    world.wait(SECOND * 3, is_reported);
    configure(&mut world, 0, places(&["n1"]));
    world.wait(SECOND * 3, |w| !is_reported(w));
    assert!(world.shard(0, log).copy().damage().is_some());
}

#[test]
fn a_read_does_not_wait_for_the_replacement_of_a_damaged_copy() {
    for consistency in [Consistency::Linearizable, Consistency::AsConfigured] {
        let (mut world, log, servers) = filled(3);
        let bad = servers[0];
        world[bad].bad_page = Some((log, Generation(1)));
        world[bad].file_latency = SECOND * 60;
        let id =
            world.submit(bad, ("demo", None), Op::Read(consistency), select_all(), SECOND * 10);
        world.wait(SECOND * 11, |w| w[bad].sql_replies.contains_key(&id));
        assert_done(&world[bad].sql_replies[&id]);
    }
}

#[test]
fn a_shard_that_moves_keeps_the_copies_that_can_decide_its_dispute() {
    let (mut world, log, servers) = filled(3);
    let (kept, wrong, absent) = (servers[0], servers[1], servers[2]);
    world.kill(absent);
    damage(&mut world, wrong, log);
    assert!(compare(&mut world, kept).contains(&Verdict::Disputed));
    configure(&mut world, kept, places(&[&format!("n{kept}")]));
    world.run(SECOND * 5);
    world.start(absent);
    world.wait(SECOND * 60, |w| w.shard(kept, log).log().membership().voters().len() == 1);
    assert_done(&write(&mut world, kept, update(1)));
}

#[test]
fn sleeping_owner_scrubs_although_no_other_copy_asks_for_it() {
    let (mut world, log, servers) = filled(3);
    let owner = servers[0];
    world.stop(owner);
    world.wait(SECOND * 5, |w| w[owner].node.is_none());
    damage(&mut world, owner, log);
    world[owner].config.shards.as_mut().unwrap().scrub_interval = SECOND;
    world.start(owner);
    world.wait(SECOND * 30, |w| w.shard(servers[2], log).copy().last_scrub().is_some());
}
