//! Tests of Quorate's own part of the configuration, and their shared helpers.

mod access;
mod preview;
mod recorded;
mod settings;
mod users;

use std::collections::BTreeSet;
use std::net::SocketAddr;

use super::*;
use quorate_raft::ids::{ClusterId, ClusterSecret, DatabaseId, Incarnation, NodeId};

/// The id of the database that tests create.
const DEMO: DatabaseId = DatabaseId(1 << 100);

/// A cluster of servers with these names, numbered from 1.
fn cluster(names: &[&str]) -> Configuration {
    let mut config = None;
    for (name, number) in names.iter().zip(1_u16..) {
        let (node, name) = (NodeId(number.into()), (*name).to_owned());
        let address = SocketAddr::from(([127, 0, 0, 1], 2434 + number));
        let addresses = Addresses::of_node(address);
        let (incarnation, dissolved_from) = (Incarnation::new(1, 1), Vec::new());
        let command = match config {
            None => ConfigCommand::Bootstrap {
                cluster: ClusterId(1),
                secret: ClusterSecret::default(),
                group: "demo".to_owned(),
                node,
                name,
                addresses,
                incarnation,
                defaults: Box::default(),
                dissolved_from,
            },
            Some(_) => {
                let (incarnation, importer_id) = (Some(incarnation), None);
                ConfigCommand::Join {
                    node,
                    name,
                    addresses,
                    incarnation,
                    dissolved_from,
                    importer_id,
                }
            }
        };
        apply(&mut config, &command).unwrap();
    }
    config.unwrap()
}

/// The configuration after applying `command`.
fn after(config: &Configuration, command: &ConfigCommand) -> Configuration {
    let mut config = Some(config.clone());
    apply(&mut config, command).unwrap();
    config.unwrap()
}

/// Asserts that `command` is accepted and changes nothing.
#[track_caller]
fn assert_unchanged(config: &Configuration, command: &ConfigCommand) {
    let mut state = Some(config.clone());
    assert_eq!(apply(&mut state, command), Ok(Applied::Unchanged));
    assert_eq!(state.as_ref(), Some(config));
}

/// Why Quorate's rules reject `command`. Asserts that the configuration is unchanged.
#[track_caller]
fn refused(config: &Configuration, command: &ConfigCommand) -> HostRejection {
    let mut changed = Some(config.clone());
    let reason = apply(&mut changed, command).unwrap_err();
    assert_eq!(changed.as_ref(), Some(config), "a refused command changes nothing");
    HostRejection::of(&reason).unwrap().clone()
}

/// Changes the state without a command, for a test that would need thousands.
fn edit(config: &mut Configuration, change: impl FnOnce(&mut HostState)) {
    let mut state = HostState::of(config).clone();
    change(&mut state);
    config.host_state = state.encoded();
}

fn create(rules: &DatabaseRules) -> ConfigCommand {
    ConfigCommand::CreateDatabase { name: "demo".into(), id: DEMO, rules: Box::new(rules.clone()) }
}

fn configure(rules: &DatabaseRules) -> ConfigCommand {
    let (rules, drop) = (Box::new(rules.clone()), BTreeSet::new());
    ConfigCommand::Configure { name: "demo".into(), id: DEMO, rules, drop, based_on: None }
}
