//! Servers of different releases, and the cluster version.

use super::*;
use quorate_cluster::raft::version::{ClusterVersion, Versions};

const OLD: ClusterVersion = ClusterVersion::NEWEST;
const NEW: ClusterVersion = ClusterVersion(OLD.0 + 1);

fn install(world: &mut World, at: usize, newest: ClusterVersion) {
    world[at].config.release.versions = Versions::up_to(newest);
    world.restart(at);
}

fn upgrade(world: &mut World, servers: &[usize]) {
    for at in servers {
        install(world, *at, NEW);
        world.run(SECOND * 5);
    }
}

fn submit(world: &mut World, at: usize, command: ConfigCommand) -> Result<(), String> {
    let id = world.command(at, Command::Change(command.into()));
    world.wait(SECOND * 20, |world| world[at].replies.contains_key(&id));
    world[at].replies[&id].clone().map(drop).map_err(|error| error.to_string())
}

fn finalize(world: &mut World, at: usize) -> Result<(), String> {
    submit(world, at, ConfigCommand::Finalize(NEW))
}

#[test]
fn finalization_needs_every_server_even_one_that_is_away() {
    let mut world = cluster(3, &Defaults::default());
    upgrade(&mut world, &[0, 1, 2]);
    assert!(world.config(0).servers_without(NEW).len() < world.config(0).servers.len());
    assert!(world.config(0).cluster_version < NEW);
    install(&mut world, 2, OLD);
    world.run(SECOND * 5);
    world.kill(2);
    world.run(SECOND * 20);
    let name = world.config(0).name_of(world[2].disk.identity.node);
    assert!(finalize(&mut world, 0).unwrap_err().ends_with(&format!("not supported by {name}")));
    assert!((0..3).all(|at| world[at].disk.identity.cluster_version == OLD));
    upgrade(&mut world, &[2]);
    assert_eq!(finalize(&mut world, 0), Ok(()));
    world.wait(SECOND, |world| (0..3).all(|at| world[at].disk.identity.cluster_version == NEW));
    assert_eq!(world.config(0).cluster_version, NEW);
}

#[test]
fn the_old_release_can_neither_return_nor_join_after_a_finalization() {
    let mut world = cluster(3, &Defaults::default());
    upgrade(&mut world, &[0, 1, 2]);
    world.kill(2);
    world.run(SECOND * 5);
    assert_eq!(finalize(&mut world, 0), Ok(()));
    install(&mut world, 2, OLD);
    assert_eq!(world.await_stop(SECOND * 5, 2), StopReason::NewerRelease);
    let late = world.launch("late", Defaults::default());
    world.wait(SECOND * 10, |world| {
        matches!(
            world.node(late).diagnostics(&()).join_refusal,
            Some(Rejection::ReleaseUnsupported { .. })
        )
    });
    upgrade(&mut world, &[2, late]);
    world.converge(SECOND * 20, &[0, 1, 2, late]);
}

#[test]
fn of_two_empty_clusters_the_older_one_survives() {
    for newer in [0, 1] {
        let (mut world, _) = partitioned_clusters(&[1, 1]);
        upgrade(&mut world, &[newer]);
        assert_eq!(finalize(&mut world, newer), Ok(()));
        world.heal();
        assert!(await_single_cluster(&mut world, 30), "{world:?}");
        assert_eq!(world.config(newer).cluster_version, OLD);
    }
}

#[test]
fn databases_do_not_move_between_versions() {
    let (mut world, _) = partitioned_clusters(&[1, 1]);
    for (at, name) in [(0, "a"), (1, "b")] {
        let create = ConfigCommand::CreateDatabase {
            name: name.into(),
            id: DatabaseId(at as u128),
            rules: Box::default(),
        };
        assert_eq!(submit(&mut world, at, create), Ok(()));
    }
    upgrade(&mut world, &[0]);
    assert_eq!(finalize(&mut world, 0), Ok(()));
    world.heal();
    world.run(SECOND * 30);
    let obstacle = Some(Rejection::VersionsDiffer { older: OLD, newer: NEW });
    for at in [0, 1] {
        assert!(world.node(at).diagnostics(&()).splits.values().eq([&obstacle]), "{world:?}");
        assert!(world.config(at).reservations.is_empty());
    }
}

/// A host that stores another text than [`Secret`] does.
#[derive(Debug)]
struct Misspelling;

impl HostRules for Misspelling {
    fn apply(
        &self,
        config: &Configuration,
        command: &ConfigCommand,
    ) -> Result<Option<HostValue>, Rejection> {
        let is_text = matches!(command, ConfigCommand::Host { .. });
        Secret.apply(config, &if is_text { Secret::set("txet") } else { command.clone() })
    }
}

#[test]
fn peers_notice_a_configuration_that_was_applied_differently() {
    let mut world = cluster(3, &Defaults::default());
    assert_eq!(world.node(0).diagnostics(&()).diverged_peers.len(), 0);
    world.kill(2);
    world[2].host = &Misspelling;
    start_members(&mut world, &[2], &[0, 1, 2]);
    assert_eq!(submit(&mut world, 0, Secret::set("text")), Ok(()));
    world.wait(SECOND, |world| {
        world.node(0).diagnostics(&()).diverged_peers.into_iter().eq([world.id(2)])
    });
}

#[test]
fn a_node_stops_at_an_entry_that_it_does_not_understand() {
    let mut world = cluster(3, &Defaults::default());
    for n in 0..3 {
        world.kill(n);
        let log = world[n].disk.logs.get_mut(&LogId::CONFIGURATION).unwrap();
        let last = log.entries.last().unwrap().clone();
        let payload = Payload::Data(vec![0xff; 3].into());
        log.entries.push(Entry { index: last.index.next(), payload, ..last });
        log.hard_state.commit = log.entries.last().unwrap().index;
    }
    world.start(0);
    assert_eq!(world.await_stop(SECOND, 0), StopReason::NewerRelease);
}
