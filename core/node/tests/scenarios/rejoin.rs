//! Restarts and rejoins: alone, at a new address, under a new name, or after a removal.

use super::*;

#[test]
fn dynamic_cluster_recovers_from_a_simultaneous_crash_in_any_order() {
    for order in [[0, 1, 2], [2, 1, 0], [1, 2, 0]] {
        let mut world = cluster(3, &dynamic());
        (0..3).for_each(|n| world.kill(n));
        for number in order {
            world.start(number);
            world.run(SECOND);
        }
        assert!(world.until(SECOND * 10, |w| w.has_converged(&[0, 1, 2])), "{order:?}: {world:?}");
    }
}
