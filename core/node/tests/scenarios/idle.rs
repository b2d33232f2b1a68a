//! Skipping cluster-level work while a node is idle. Debug builds also assert that the skipped work
//! has no effect.

use super::*;

fn all_idle(world: &World, count: usize) -> bool {
    (0..count).all(|number| world.probe(number).cluster().diagnostics(&()).is_idle)
}

#[test]
fn stable_cluster_is_idle_between_timers_even_under_writes() {
    let mut world = demo(3).0;
    for key in 1..=20 {
        assert!(world.until(SECOND, |w| all_idle(w, 3)), "never idle: {world:?}");
        assert_done(&write(&mut world, 1, insert(key)));
    }
    let log = log(&world, 0, "demo");
    world.wait(SECOND, |w| (0..3).all(|at| keys(w, at, log).len() == 20));
}

#[test]
fn partitioned_node_is_not_idle_until_it_has_a_leader_again() {
    let mut world = demo(3).0;
    world.wait(SECOND, |w| all_idle(w, 3));
    let others = [1, 2];
    others.iter().for_each(|other| world.cut(0, *other));
    world.run(SECOND * 2);
    assert!(!world.probe(0).cluster().diagnostics(&()).is_idle, "idle without a leader: {world:?}");
    world.heal();
    assert!(world.until(SECOND * 10, |w| all_idle(w, 3)), "never idle again: {world:?}");
}
