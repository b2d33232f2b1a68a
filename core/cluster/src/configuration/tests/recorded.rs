//! Logs that earlier releases have applied. This release must derive the same configurations from
//! them, or the servers of a cluster would diverge during an upgrade.

use std::path::PathBuf;

use proptest::prelude::*;
use proptest::strategy::ValueTree as _;
use proptest::test_runner::TestRunner;

use super::invariants::{any_action, command};
use super::*;
use crate::version::ClusterVersion;

/// A configuration, and commands with the checksum that each leads to.
type Log = (Configuration, Vec<(ConfigCommand, u32)>);

/// The limits that `apply` enforces. The logs are too short to reach them.
const LIMITS: &[usize] = &[
    Configuration::ABSORBED_MAX,
    Configuration::EXPELLED_MAX,
    Configuration::DEPARTED_MAX,
    Configuration::SERVERS_MAX,
    Configuration::DATABASES_MAX,
    Configuration::SHARDS_MAX,
    Configuration::LOGS_MAX,
    Configuration::BYTES_MAX,
];

/// A command that [`any_action`] lacks: zones, placement by the cluster, and merges.
fn rare_command(config: &Configuration, kind: u8, number: u8) -> ConfigCommand {
    let (server, other) = (node(number.into()), ClusterId(100 + u128::from(number % 2)));
    let logs = Vec::from_iter(config.shards().map(|shard| shard.shard.log));
    let observed_version = config.version;
    match kind {
        0..3 => ConfigCommand::SetZone { node: server, zone: Some(format!("z{kind}")) },
        3 => {
            let mut rules = Box::<DatabaseRules>::default();
            rules.settings.copies = Some(1 + number % 3);
            rules.settings.zone = (number > 5).then(|| "z0".to_owned());
            let id = DatabaseId(config.version.0.into());
            ConfigCommand::CreateDatabase { name: format!("placed{number}"), id, rules }
        }
        4 | 5 => {
            let receptive = config.servers.keys().map(|node| (*node, u64::MAX)).collect();
            ConfigCommand::Place(plan_placement(
                config,
                &Prospects { lost: [server].into(), receptive, ..Prospects::default() },
                &|_| 0,
                2,
            ))
        }
        6 => ConfigCommand::MovesEnded { logs, observed_version },
        7 => ConfigCommand::LogInitialized {
            log: config.last_log,
            nodes: config.servers.keys().copied().collect(),
        },
        8 => ConfigCommand::Operator {
            node: server,
            name: None,
            change: OperatorChange::Drain(true),
        },
        9 => ConfigCommand::SetTieBreakers(vec![format!("n{number}")]),
        10 => recover_last_shard(config, server, [].into()),
        11 => ConfigCommand::Absorb { cluster: other },
        12 => {
            let databases = after(&cluster(&["guest"]), &create(&DatabaseRules::default()))
                .databases_for_import();
            let reservation = ImportReservation {
                importer: node(9),
                name: "guest".into(),
                attempt: (1, 1),
                databases,
                restrictions: None,
            };
            ConfigCommand::Reserve { cluster: other, reservation: reservation.into() }
        }
        _ => ConfigCommand::Join {
            node: node(10),
            name: "guest".into(),
            addresses: addresses(10),
            incarnation: Some(Incarnation::new(1, 1)),
            dissolved_from: vec![other],
            importer_id: Some(node(9)),
        },
    }
}

fn generate(runner: &mut TestRunner) -> Log {
    let first = cluster(&["n1", "n2", "n3", "n4"]);
    let mut state = Some(first.clone());
    let steps = prop::collection::vec((any_action(), 0..36_u8, 1..8_u8), 150);
    let steps =
        steps.new_tree(runner).unwrap().current().into_iter().map(|(action, kind, number)| {
            let config = state.as_ref().unwrap();
            let command = if kind < 14 {
                rare_command(config, kind, number)
            } else {
                command(config, action)
            };
            _ = apply(&mut state, &command);
            (command, state.as_ref().unwrap().checksum())
        });
    (first, steps.collect())
}

/// The recorded limits and logs. With `QUORATE_RECORD`, those of a new version are written first.
fn recorded(version: ClusterVersion) -> (Vec<usize>, Vec<Log>) {
    let directory =
        PathBuf::from(format!("{}/../../tests/fixtures/{version}", env!("CARGO_MANIFEST_DIR")));
    let path = directory.join("configuration-logs.bin");
    if version == ClusterVersion::NEWEST
        && !path.exists()
        && std::env::var_os("QUORATE_RECORD").is_some()
    {
        let mut runner = TestRunner::deterministic();
        let logs = Vec::from_iter((0..20).map(|_| generate(&mut runner)));
        std::fs::create_dir_all(directory).unwrap();
        std::fs::write(&path, quorate_codec::encode(&(LIMITS, logs))).unwrap();
    }
    quorate_codec::decode(&std::fs::read(path).unwrap()).unwrap()
}

/// The first command for which `apply` leads to another configuration than it did.
fn divergence(
    logs: Vec<Log>,
    apply: impl Fn(&mut Option<Configuration>, &ConfigCommand),
) -> Option<ConfigCommand> {
    logs.into_iter().find_map(|(first, steps)| {
        let mut state = Some(first);
        steps.into_iter().find_map(|(command, checksum)| {
            apply(&mut state, &command);
            (state.as_ref().unwrap().checksum() != checksum).then_some(command)
        })
    })
}

#[test]
fn recorded_logs_lead_to_the_same_configurations() {
    for version in ClusterVersion::of_releases() {
        let (limits, logs) = recorded(version);
        assert!(LIMITS.starts_with(&limits), "version {version} has the limits {limits:?}");
        assert_eq!(
            divergence(logs, |state, command| _ = apply(state, command)),
            None,
            "version {version}"
        );
    }
}

#[test]
fn a_placement_rule_that_ignores_zones_is_noticed() {
    let found = divergence(recorded(ClusterVersion::NEWEST).1, |state, command| {
        let servers = &mut state.as_mut().unwrap().servers;
        let places = matches!(command, ConfigCommand::CreateDatabase { rules, .. } if rules.settings.zone.is_none());
        let zones = if places {
            Vec::from_iter(servers.values_mut().map(|it| it.zone.take()))
        } else {
            Vec::new()
        };
        _ = apply(state, command);
        let servers = state.as_mut().unwrap().servers.values_mut();
        servers.zip(zones).for_each(|(server, zone)| server.zone = zone);
    });
    assert!(matches!(found, Some(ConfigCommand::CreateDatabase { .. })), "{found:?}");
}
