//! The host's own part of the configuration.

use super::*;
use crate::version::ClusterVersion;

#[test]
fn host_command_is_a_change_only_if_its_rules_change_the_state() {
    let before = cluster(&["a"]);
    let config = after(&before, &Secret::set("x"));
    assert_eq!((Secret::of(&config), config.version), (Some("x"), before.version.next()));
    assert_unchanged(&config, &Secret::set("x"));
    assert_eq!(Secret::of(&after(&config, &join(2, "b"))), Some("x"));
    let Rejection::Host { host_rejection } = refused(&config, &Secret::set("")) else { panic!() };
    assert_eq!(host_rejection.get(), Some(&"empty".to_owned()));
}

#[test]
fn host_command_waits_for_its_cluster_version() {
    let config = Configuration { cluster_version: ClusterVersion::FIRST, ..cluster(&["a"]) };
    let (host_command, needs) = (HostValue::new(&"x"), ClusterVersion::NEWEST);
    let command = ConfigCommand::Host { host_command, needs, is_repeatable: true };
    assert_eq!(refused(&config, &command), Rejection::NotFinalized { needed: needs });
}

#[test]
fn host_command_of_the_first_release_needs_a_version_before_the_first() {
    let config = Configuration { cluster_version: ClusterVersion::FIRST, ..cluster(&["a"]) };
    let (host_command, needs) = (HostValue::new(&"x"), ClusterVersion(29));
    let command = ConfigCommand::Host { host_command, needs, is_repeatable: false };
    assert_eq!(after(&config, &command).checksum(), after(&config, &Secret::set("x")).checksum());
}

#[test]
fn host_state_counts_towards_the_size_of_the_configuration() {
    let huge = Secret::set(&"x".repeat(Configuration::BYTES_MAX));
    assert!(matches!(refused(&cluster(&["a"]), &huge), Rejection::ConfigTooLarge { .. }));
}
