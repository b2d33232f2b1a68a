//! A cluster with restricted access and the default password admits no new node from another host.

use super::*;

fn restrict_access(world: &mut World) {
    world.command(0, Command::Change(Secret::set("ada").into()));
    world.run(SECOND);
}

#[test]
fn only_local_and_returning_nodes_are_admitted() {
    let mut world = on_hosts(&[1, 2, 1, 3]);
    start_members(&mut world, &[0, 1], &[0, 1]);
    restrict_access(&mut world);
    world.stop(1);
    world.wait(SECOND * 20, |w| w[1].stopped.is_some() && w.has_converged(&[0]));
    start_members(&mut world, &[1, 2], &[0, 1, 2]);

    world.start(3);
    world.run(SECOND * 5);
    assert!(world.has_converged(&[0, 1, 2]), "{world:?}");
    assert_eq!(
        world.node(3).diagnostics(&()).join_refusal.cloned(),
        Some(Rejection::DefaultPassword)
    );
}
