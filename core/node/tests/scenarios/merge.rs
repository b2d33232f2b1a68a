//! The former members of a cluster that has been recovered without them.

use super::*;

#[test]
fn old_members_without_databases_follow_a_recovered_cluster() {
    let mut world = cluster(3, &Defaults::default());
    (0..3).for_each(|n| world.kill(n));
    recover_and_start(&mut world, 2);
    world.start(1);
    world.run(SECOND);
    world.start(0);
    assert!(await_single_cluster(&mut world, 30), "{world:?}");
}

#[test]
fn old_members_with_databases_stop_beside_a_recovered_cluster() {
    // They start again together, or have had their quorum all along.
    for was_running in [false, true] {
        let mut world = cluster(3, &Defaults::default());
        fill(&mut world, 0, "demo", 0..3);
        world.run(SECOND);
        (0..3).for_each(|n| world.kill(n));
        recover_and_start(&mut world, 2);
        let by = world.node(2).cluster().unwrap();
        if was_running {
            world.partition(&[0, 1], &[2]);
        }
        (0..2).for_each(|n| world.start(n));
        if was_running {
            world.run(SECOND * 10);
            assert_done(&insert_into(&mut world, 0, "demo", 3));
            world.heal();
        }
        for at in 0..2 {
            assert_eq!(world.await_stop(SECOND * 3, at), StopReason::Replaced { by });
        }
        world.run(SECOND * 2);
        assert_eq!(world.node(2).cluster(), Some(by));
        assert!(world.status(2).split_with.is_empty());
    }
}
