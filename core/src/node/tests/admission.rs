//! A cluster with users and the default password admits no new node from another host.

use super::*;

fn add_user(world: &mut World) {
    let change = UserChange::Add { grants: Grants::cluster(UserRole::Admin), password: None };
    world.command(0, Command::Change(HostCommand::User { name: "ada".to_owned(), change }.into()));
    world.run(SECOND);
}

#[test]
fn a_cluster_on_another_host_is_not_merged_in_either_direction() {
    for (ours_has_data, theirs_has_data) in [(true, false), (false, true), (true, true)] {
        let mut world = on_hosts(&[1, 2]);
        world.cut(0, 1);
        start_members(&mut world, &[0], &[0]);
        start_members(&mut world, &[1], &[1]);
        add_user(&mut world);
        if ours_has_data {
            create_demo_with_table(&mut world, 0, &Settings::default());
        }
        if theirs_has_data {
            let create = create_default_database("other", DatabaseId(8));
            world.command(1, Command::Change(create));
        }
        world.run(SECOND);
        world.heal();
        world.run(SECOND * 15);
        assert!(world.has_converged(&[0]) && world.has_converged(&[1]), "{world:?}");
        let events = &world[0].events;
        assert!(
            events
                .iter()
                .any(|event| matches!(event, Event::Cluster(ClusterEvent::PeerNotAdmitted { .. })))
        );
    }
}
