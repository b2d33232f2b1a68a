//! The state of the seed sources decides whether a new node may bootstrap.

use super::*;

const OK: SeedSourceState = SeedSourceState::Ok { addresses: 1 };

fn failed() -> SeedSourceState {
    SeedSourceState::Failed { error: "unreachable".to_owned() }
}

/// Two running nodes without multicast whose only source has not answered yet.
fn two_nodes(kind: SeedSourceKind) -> World {
    let mut world = World::new();
    for number in 0..2 {
        world.add(&format!("n{number}"), Defaults::default());
        let config = &mut world[number].config;
        config.multicast = false;
        config.seed_sources =
            vec![SeedSource { name: "test".to_owned(), kind, state: SeedSourceState::Pending }];
        world.start(number);
    }
    world
}

fn report(world: &mut World, number: usize, state: SeedSourceState, seeds: &[usize]) {
    let addrs = seeds.iter().map(|seed| world[*seed].config.addresses.node).collect();
    let mut sources = world[number].config.seed_sources.clone();
    sources[0].state = state;
    world.input(number, Input::Seeds { addrs, sources, listed_servers: Vec::new() });
}

fn bootstraps(world: &mut World, number: usize) -> bool {
    world.until(SECOND * 20, |world| world.node(number).state() != State::Discovering)
}

#[test]
fn a_pending_or_failed_provider_prevents_bootstrap() {
    let mut world = two_nodes(SeedSourceKind::Provider);
    assert!(!bootstraps(&mut world, 0));
    report(&mut world, 0, failed(), &[0, 1]);
    assert!(!bootstraps(&mut world, 0));
    report(&mut world, 0, OK, &[0, 1]);
    world.converge(SECOND * 10, &[0, 1]);
}

#[test]
fn after_a_long_outage_the_node_joins_instead_of_bootstrapping() {
    let mut world = two_nodes(SeedSourceKind::Provider);
    report(&mut world, 0, OK, &[0]);
    report(&mut world, 1, failed(), &[]);
    assert!(!bootstraps(&mut world, 1));
    let (cluster, id) = (world.node(0).cluster_id(), world.id(1));
    report(&mut world, 1, OK, &[0, 1]);
    world.wait(SECOND * 10, |world| world.node(1).cluster_id().is_some());
    assert_eq!((world.node(1).cluster_id(), world.id(1)), (cluster, id));
}

#[test]
fn an_unresolved_list_entry_prevents_bootstrap_only_while_the_node_is_alone() {
    for kind in [SeedSourceKind::MemberList, SeedSourceKind::Join] {
        let mut world = two_nodes(kind);
        report(&mut world, 0, failed(), &[0]);
        assert!(!bootstraps(&mut world, 0));
        report(&mut world, 0, failed(), &[0, 1]);
        assert!(bootstraps(&mut world, 0));
    }
}

#[test]
fn an_unlisted_node_bootstraps_alone_only_with_a_member_list() {
    for kind in [SeedSourceKind::MemberList, SeedSourceKind::Join, SeedSourceKind::Provider] {
        let mut world = two_nodes(kind);
        world.kill(1);
        report(&mut world, 0, OK, &[1]);
        assert_eq!(bootstraps(&mut world, 0), kind == SeedSourceKind::MemberList, "{kind:?}");
    }
}

/// Stopped machines without multicast. Each lists all, or only the others.
fn listing_each_other(count: usize, lists_itself: bool, expect: u32) -> World {
    let mut world = machines(count, &Defaults { expect, ..Defaults::default() });
    for at in 0..count {
        let listed = (0..count).filter(|other| lists_itself || *other != at);
        let seeds = Vec::from_iter(listed.map(|other| world[other].config.addresses.node));
        let config = &mut world[at].config;
        config.listed_servers = seeds.iter().map(|seed| vec![*seed]).collect();
        (config.seeds, config.multicast) = (seeds, false);
    }
    world
}

#[test]
fn listed_servers_bootstrap_only_with_a_majority() {
    for lists_itself in [true, false] {
        let mut world = listing_each_other(5, lists_itself, 0);
        world.partition(&[0, 1], &[2, 3, 4]);
        (0..5).for_each(|at| world.start(at));
        world.converge(SECOND * 10, &[2, 3, 4]);
        assert_eq!(world.config(2).defaults.expect, 3);
        assert!(!bootstraps(&mut world, 0) && world.node(1).state() == State::Discovering);
        let blocker = world.node(0).diagnostics(&()).bootstrap_blocker;
        assert_eq!(blocker, Some(quorate_cluster::BootstrapBlocker::MajorityUnreachable));
        world.heal();
        world.converge(SECOND * 10, &[0, 1, 2, 3, 4]);
    }
}

#[test]
fn explicit_number_of_servers_replaces_the_majority() {
    let mut world = listing_each_other(3, true, 1);
    world.start(0);
    world.converge(SECOND * 10, &[0]);
    assert!(world.config(0).expect_met);
}
