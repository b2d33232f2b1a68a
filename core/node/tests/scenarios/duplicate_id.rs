//! Two processes with the same node id, running on clones of one data directory.

use super::*;

/// Starts another machine on `directory`.
fn clone_node(world: &mut World, directory: Recovered) -> usize {
    let clone = world.add("twin", Defaults::default());
    world[clone].disk = directory;
    world.start(clone);
    clone
}

#[test]
fn cluster_with_databases_does_not_follow_an_old_clone_that_dissolved() {
    let (mut world, _) = partitioned_clusters(&[1, 2]);
    let others = [1, 2];
    fill(&mut world, 1, "other", 0..2);
    // The clone dates from when this server was alone and had no database.
    let old = world[0].disk.clone();
    let cluster = [0, 3, 4];
    for number in &cluster[1..] {
        world.add(&format!("n{number}"), Defaults::default());
        others.iter().for_each(|other| world.cut(*other, *number));
        world.start(*number);
    }
    world.converge(SECOND * 5, &cluster);
    fill(&mut world, 0, "demo", 0..5);
    world.run(SECOND);
    cluster.iter().for_each(|number| world.cut(*number, 5));
    let clone = clone_node(&mut world, old);
    let followed = until_merged(&mut world, 40, |w: &World| w.has_converged(&[1, 2, clone]));
    assert!(followed, "{world:?}");
    world.heal();
    world.run(SECOND * 20);
    for number in [3, 4] {
        assert_eq!(world[number].stopped, None, "n{number}: {world:?}");
        assert_done(&insert_into(&mut world, number, "demo", 100 + number as i64));
    }
    for number in [1, 2, 3, 4] {
        let clashes = world.status(number).clashes;
        assert_matches!(clashes[..], [(_, text)] if text.contains("recorded the other as dissolved"));
    }
}
