//! The owners that servers name in their layouts.

use super::*;

/// Waits until the layouts of `servers` name `owner`.
#[track_caller]
fn await_named(world: &mut World, servers: &[usize], owner: usize) {
    let named = |w: &World, at: usize| w.node(at).layout()?.shard("demo", None)?.owner;
    world.wait(SECOND, |w| servers.iter().all(|at| named(w, *at) == Some(w.id(owner))));
}

#[test]
fn server_without_a_copy_names_each_new_owner() {
    let mut world = with_database(5, &Defaults::default(), &places(&["n1", "n2", "n3"]));
    let log = log(&world, 0, "demo");
    world.run(SECOND * 3);
    await_named(&mut world, &[0, 1, 2, 3, 4], 1);
    world.kill(1);
    assert_done(&write(&mut world, 2, insert(1)));
    let successor = owner(&world, log);
    await_named(&mut world, &[0, 2, 3, 4], successor);
}

#[test]
fn server_that_has_given_up_its_copy_names_later_owners() {
    let mut world = with_database(4, &Defaults::default(), &places(&["n0", "n1", "n2"]));
    let log = log(&world, 0, "demo");
    for (placed, owner_at) in [(["n1", "n2", "n3"], 1), (["n3", "n2", "n1"], 3)] {
        configure(&mut world, 0, places(&placed));
        world.run(SECOND * 20);
        assert!(world.node(0).shard(log).is_none());
        assert_eq!(owner(&world, log), owner_at);
        await_named(&mut world, &[0, 1, 2, 3], owner_at);
    }
}

#[test]
fn server_that_joins_names_the_owners_of_idle_shards() {
    let mut world = with_database(3, &Defaults::default(), &places(&["n1", "n2"]));
    let log = log(&world, 0, "demo");
    world.wait(SECOND * 30, |w| (1..3).all(|at| w.node(at).is_shard_dormant(log)));
    let late = world.launch("late", Defaults::default());
    world.restart(0);
    world.wait(SECOND * 10, |w| w.has_converged(&[0, 1, 2, late]));
    await_named(&mut world, &[0, late], 1);
}
