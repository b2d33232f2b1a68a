//! Peer discovery by multicast and seed lists, including wrong and changing addresses.

use super::*;

/// The address at which a machine is actually reachable.
fn real_address(number: usize) -> SocketAddr {
    let octet = u8::try_from(number + 1).unwrap();
    SocketAddr::from(([192, 168, 56, octet], 2434))
}

/// Machines that all advertise the same unreachable address.
fn with_wrong_address(count: usize, advertised: SocketAddr) -> World {
    let mut world = World::new();
    for number in 0..count {
        let number = world.add(&format!("n{number}"), Defaults::default());
        world.routes.insert(real_address(number), number);
        let config = &mut world[number].config;
        config.addresses.node = advertised;
        config.use_announce_source_ip = true;
    }
    world
}

#[test]
fn nodes_with_a_wrong_advertised_address_connect_by_announcement_source() {
    let mut world = with_wrong_address(2, "10.0.2.15:2434".parse().unwrap());
    (0..2).for_each(|number| world.start(number));
    world.converge(SECOND * 5, &[0, 1]);
}

#[test]
fn corrected_addresses_let_the_cluster_survive_its_seed() {
    let mut world = with_wrong_address(3, "127.0.0.1:2434".parse().unwrap());
    for number in 0..3 {
        // With multicast they would find each other anyway.
        world[number].config.multicast = false;
        world[number].config.seeds = vec![real_address(0)];
        world.start(number);
    }
    world.converge(SECOND * 5, &[0, 1, 2]);
    assert_eq!(coordinator(&world, 1), 0);
    for number in 0..3 {
        let mut addresses = world[number].config.addresses.clone();
        addresses.node = real_address(number);
        world[number].config.addresses = addresses.clone();
        world.input(number, Input::AddressesChanged { addresses });
    }
    let listed = |w: &World| {
        let config = w.config(1);
        (0..3).all(|number| config.servers[&w.id(number)].addresses.node == real_address(number))
    };
    world.wait(SECOND, |w| listed(w) && w.has_converged(&[0, 1, 2]));
    world.run(SECOND);
    world.kill(0);
    world.run(SECOND * 2);
    assert_ne!(coordinator(&world, 1), 0, "{world:?}");
    assert_eq!(coordinator(&world, 1), coordinator(&world, 2));
}

#[test]
fn address_that_once_led_to_this_node_is_retried() {
    let mut world = World::new();
    // A load-balanced address that may lead to either node.
    let balanced: SocketAddr = "10.96.0.1:2434".parse().unwrap();
    for number in 0..2 {
        world.add(&format!("n{number}"), Defaults::default());
        world[number].config.multicast = false;
        world[number].config.seeds = vec![balanced];
        world.routes.insert(balanced, number);
        world.start(number);
        world.run(SECOND * 2);
    }
    assert!(world.link_between(0, 1).is_none(), "each node reached only itself");
    let before = world.dials;
    world.run(SECOND * 5);
    assert!(world.dials - before <= 2, "{} dials in 5 s", world.dials - before);
    world.routes.insert(balanced, 0);
    world.wait(SECOND * 15, |w| w.link_between(0, 1).is_some());
}

/// Two machines near the end of a seed range that both list. Dials to all other addresses time out.
fn in_seed_range() -> World {
    let addr = |octet: u8, port: u16| SocketAddr::from(([192, 168, 1, octet], port));
    let all = (0..=255).flat_map(|octet| (2434..2437).map(move |port| addr(octet, port)));
    let mut world = World::new();
    world.dial_timeout = SECOND * 5;
    for (number, octet) in [(0, 240), (1, 250)] {
        world.add(&format!("n{number}"), Defaults::default());
        let config = &mut world[number].config;
        config.multicast = false;
        config.seeds = all.clone().collect();
        config.addresses.node = addr(octet, 2434);
    }
    world
}

#[test]
fn large_seed_range_does_not_delay_connecting() {
    let mut world = in_seed_range();
    (0..2).for_each(|number| world.start(number));
    world.wait(Duration::from_millis(50), |w| w.link_between(0, 1).is_some());
    world.converge(SECOND * 5, &[0, 1]);
    // They also reconnect quickly later, when the whole range is retried at maximum backoff.
    world.run(SECOND * 120);
    world.cut(0, 1);
    world.run(SECOND * 10);
    world.heal();
    // A dial in flight must time out first.
    let limit = world.dial_timeout + SECOND * 2;
    world.wait(limit, |w| w.link_between(0, 1).is_some());
    let before = world.dials;
    world.run(SECOND * 60);
    assert!(world.dials - before < 2 * 60 * 45, "{} dials in a minute", world.dials - before);
}

#[test]
fn lone_node_bootstraps_despite_a_large_seed_range() {
    let mut world = in_seed_range();
    world.start(0);
    world.converge(SECOND * 5, &[0]);
}

#[test]
fn spare_links_do_not_keep_a_peer_from_connecting() {
    let mut world = machines(3, &Defaults::default());
    world[1].config.cluster_limits.links_max = 2;
    start_members(&mut world, &[0, 1], &[0, 1]);
    let peers = |world: &World| {
        let usable = world.node(1).view().links.all.values().filter(|link| link.usable());
        Vec::from_iter(usable.map(|link| link.peer))
    };
    world.forget_link(0, 1);
    world.wait(SECOND, |w| peers(w) == [w.id(0); 2]);
    world.start(2);
    world.wait(SECOND / 2, |w| peers(w) == [w.id(0), w.id(2)]);
}
