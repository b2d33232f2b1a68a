//! Members on one host recognize each other's admin tokens.

use super::*;
use quorate_node::LocalAccess;

fn set_token(world: &mut World, node: usize, token: u8) {
    let access = LocalAccess { client: None, admin_token: TokenHash([token; 32]) };
    world[node].config.local_access = Some(access);
}

fn accepts(world: &World, node: usize, token: u8) -> bool {
    let node = world.node(node);
    node.local_peers().accepts(TokenHash([token; 32]), node.configuration().unwrap())
}

#[test]
fn tokens_do_not_reach_other_hosts() {
    let mut world = on_hosts(&[1, 1, 2, 1]);
    set_token(&mut world, 0, 1);
    start_members(&mut world, &[0, 1, 2, 3], &[0, 1, 2, 3]);
    world.run(SECOND);
    assert_eq!([1, 2, 3].map(|node| accepts(&world, node, 1)), [true, false, true]);
}

#[test]
fn a_token_outlives_its_node_until_it_is_rotated_or_the_node_is_removed() {
    let mut world = on_hosts(&[1, 1, 1]);
    set_token(&mut world, 0, 1);
    start_members(&mut world, &[0, 1, 2], &[0, 1, 2]);
    world.run(SECOND);
    world.kill(0);
    world.kill(1);
    start_members(&mut world, &[1], &[1, 2]);
    assert!(accepts(&world, 1, 1), "node 2 relays it");

    set_token(&mut world, 0, 2);
    start_members(&mut world, &[0], &[0, 1, 2]);
    world.run(SECOND);
    assert!(accepts(&world, 1, 2) && !accepts(&world, 1, 1));

    world.command(1, remove("n0"));
    world.wait(SECOND * 10, |w| !accepts(w, 1, 2));
}
