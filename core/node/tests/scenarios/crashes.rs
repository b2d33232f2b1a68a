//! Crashes that leave only a prefix of the pending writes, and slow disks.

use super::*;

#[test]
fn joining_node_recovers_from_a_crash_after_any_write() {
    for writes in 0..24 {
        let mut world = cluster(2, &Defaults::default());
        world.add("n2", Defaults::default());
        world[2].sync_latency = Duration::from_millis(7);
        world[2].crash_after = Some(writes);
        world.start(2);
        world.run(SECOND * 3);
        world.start_if_down(2);
        let converged = world.until(SECOND * 10, |w| w.has_converged(&[0, 1, 2]));
        assert!(converged, "after {writes} writes: {world:?}");
        assert_eq!(world.config(0).servers.len(), 3);
    }
}

#[test]
fn bootstrapping_node_recovers_from_a_crash_after_any_write() {
    for writes in 0..12 {
        let mut world = World::new();
        world.add("n0", Defaults::default());
        world[0].crash_after = Some(writes);
        world.start(0);
        world.run(SECOND * 3);
        world.start_if_down(0);
        let converged = world.until(SECOND * 5, |w| w.has_converged(&[0]));
        assert!(converged, "after {writes} writes: {world:?}");
    }
}

#[test]
fn leftovers_of_an_interrupted_bootstrap_are_harmless_in_another_cluster() {
    for bootstrap_writes in 0..8 {
        for join_writes in [usize::MAX, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 12] {
            let mut world = machines(3, &Defaults::default());
            world[0].crash_after = Some(bootstrap_writes);
            world.start(0);
            world.run(SECOND * 2);
            if world[0].node.is_some() || world[0].disk.identity.cluster.is_some() {
                continue; // The bootstrap completed, which another test covers.
            }
            world.start(1);
            world.start(2);
            world.converge(SECOND * 5, &[1, 2]);
            let written = world[0].written;
            world[0].crash_after = written.checked_add(join_writes);
            world.start(0);
            world.run(SECOND * 3);
            world.start_if_down(0);
            let converged = world.until(SECOND * 10, |w| w.has_converged(&[0, 1, 2]));
            assert!(converged, "{bootstrap_writes} then {join_writes}: {world:?}");
        }
    }
}

#[test]
fn servers_that_crash_together_after_any_write_form_a_cluster_again() {
    for victim in 0..3 {
        for writes in 4..30 {
            let mut world = World::new();
            for number in 0..3 {
                world.add(&format!("n{number}"), dynamic());
                world[number].sync_latency = Duration::from_millis(3);
            }
            world[victim].crash_after = Some(writes);
            (0..3).for_each(|n| world.start(n));
            world.run(SECOND * 2);
            (0..3).for_each(|n| world.crash(n, 0));
            world[victim].crash_after = None;
            (0..3).for_each(|n| world.start(n));
            let converged = world.until(SECOND * 15, |w| w.has_converged(&[0, 1, 2]));
            if !converged {
                // Two clusters may have been bootstrapped, in which case one dissolves.
                let stopped = world.machines.iter().any(|m| m.stopped.is_some());
                assert!(stopped, "n{victim} after {writes}: {world:?}");
            }
        }
    }
}

#[test]
fn five_nodes_with_staggered_starts_and_disks_form_one_cluster() {
    for step_ms in [0_u64, 1, 40, 130, 450, 520] {
        let mut world = World::new();
        for number in 0..5_u64 {
            let index = world.add(&format!("n{number}"), Defaults::default());
            world[index].sync_latency = Duration::from_millis(1 + number * 9 % 31);
            world.start(index);
            world.run(Duration::from_millis(step_ms));
        }
        let converged = world.until(SECOND * 5, |w| w.has_converged(&[0, 1, 2, 3, 4]));
        assert!(converged, "{step_ms}: {world:?}");
    }
}

#[test]
fn seed_list_with_slow_disks_bootstraps_one_cluster() {
    let mut world = World::new();
    for number in 0..3 {
        world.add(&format!("n{number}"), Defaults::default());
        world[number].config.multicast = false;
        world[number].sync_latency = Duration::from_millis(600);
    }
    let seeds: Vec<_> = world.machines.iter().map(|m| m.config.addresses.node).collect();
    for machine in &mut world.machines {
        machine.config.seeds.clone_from(&seeds);
    }
    (0..3).for_each(|n| world.start(n));
    world.run(Duration::from_millis(1_300));
    world.machines.iter_mut().for_each(|machine| machine.sync_latency = STEP);
    let converged = world.until(SECOND * 5, |w| w.has_converged(&[0, 1, 2]));
    assert!(converged, "{world:?}");
}

#[test]
fn single_node_wins_an_election_with_a_disk_slower_than_the_timeout() {
    reaches!(OwnVoteSlow);
    let mut world = World::new();
    world.add("n0", Defaults::default());
    world[0].sync_latency = SECOND;
    world.start(0);
    world.converge(SECOND * 20, &[0]);
}

#[test]
fn coordinator_is_elected_with_disks_slower_than_the_election_timeout() {
    let mut world = cluster(3, &Defaults::default());
    world.run(SECOND);
    world.machines.iter_mut().for_each(|machine| machine.sync_latency = Duration::from_millis(700));
    let old_leader = coordinator(&world, 0);
    world.kill(old_leader);
    let survivors = [(old_leader + 1) % 3, (old_leader + 2) % 3];
    world.wait(SECOND * 30, |w| survivors.iter().any(|n| w.config_log(*n).is_established_leader()));
    let (server, registration) = (format!("n{old_leader}"), Registration::Dynamic);
    let id = world.command(survivors[0], Command::SetRegistration { server, registration });
    world.run(SECOND * 10);
    assert_matches!(world[survivors[0]].replies.get(&id), Some(CommandReply::Done { .. }));
}
