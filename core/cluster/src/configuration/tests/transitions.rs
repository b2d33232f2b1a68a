//! Commands that change servers, merge clusters and recover a cluster.

use proptest::prelude::*;

use super::*;

#[test]
fn only_changes_increment_the_version() {
    let config = bootstrapped(3, Defaults::default());
    assert_eq!(config.version, ConfigVersion(3));
    let changed = after(&config, &away(2));
    assert_eq!(changed.version, ConfigVersion(4));
    assert_unchanged(&changed, &away(2));
}

#[test]
fn default_registration_and_listed_servers_are_static() {
    let mut defaults = Defaults { new_node_strategy: Registration::Dynamic, ..Defaults::default() };
    defaults.roles.insert("n2".to_owned(), Role::Replica);
    let config = bootstrapped(3, defaults);
    let registration = |n| config.servers[&node(n)].registration;
    assert_eq!(registration(1), Registration::Dynamic);
    assert_eq!(registration(2), Registration::Static);
    assert_eq!(config.servers[&node(2)].role, Role::Replica);
    assert_eq!(Defaults::default().registration_of("any"), Registration::Static);
}

#[test]
fn duplicate_name_is_rejected_with_the_holders_address() {
    let config = bootstrapped(2, Defaults::default());
    let holder = config.servers[&node(2)].addresses.node;
    let expected = Rejection::DuplicateName { name: "n2".to_owned(), holder };
    assert_eq!(refused(&config, &join(9, "n2")), expected);
}

#[test]
fn new_server_replaces_an_away_server_of_the_same_name() {
    let mut defaults = Defaults::default();
    defaults.roles.insert("n2".to_owned(), Role::Replica);
    let config = after(&bootstrapped(3, defaults), &away(2));
    let changed = after(&config, &join(9, "n2"));
    let is_kept = changed.servers.contains_key(&node(2));
    assert!(!is_kept, "the old server is removed in the same version");
    let new = &changed.servers[&node(9)];
    assert_eq!((new.role, &new.replaces[..]), (Role::Replica, &[node(2)][..]));
    assert_eq!(changed.version, config.version.next());
}

#[test]
fn server_cannot_rename_itself_to_an_away_servers_name() {
    let config = after(&bootstrapped(3, Defaults::default()), &away(2));
    assert!(matches!(refused(&config, &join(3, "n2")), Rejection::DuplicateName { .. }));
}

#[test]
fn invalid_server_names_are_rejected() {
    let config = bootstrapped(1, Defaults::default());
    for name in ["", "a.b", "a/b", "ä", "a b", &"x".repeat(65)] {
        assert!(matches!(refused(&config, &join(2, name)), Rejection::BadName { .. }), "{name}");
    }
}

#[test]
fn joining_again_only_updates_what_changed() {
    let config = after(&bootstrapped(2, Defaults::default()), &away(2));
    let mut again = join(2, "n2");
    if let ConfigCommand::Join { addresses: to, .. } = &mut again {
        *to = addresses(77);
    }
    let changed = after(&config, &again);
    let server = &changed.servers[&node(2)];
    assert_eq!((server.status, &server.addresses), (ServerStatus::Online, &addresses(77)));
    assert_eq!(server.joined, config.servers[&node(2)].joined, "the join version is unchanged");
}

#[test]
fn last_master_cannot_be_removed_or_demoted() {
    let config = bootstrapped(2, Defaults::default());
    let replica = |n| ConfigCommand::Operator {
        node: node(n),
        name: None,
        change: OperatorChange::Role(Role::Replica),
    };
    let config = after(&config, &replica(2));
    let reason = Rejection::LastMaster { name: "n1".to_owned() };
    assert_eq!(refused(&config, &replica(1)), reason);
    assert_eq!(refused(&config, &remove(1, RemoveReason::Operator)), reason);
}

#[test]
fn operator_removal_is_remembered_until_the_server_rejoins() {
    let config = after(&bootstrapped(2, Defaults::default()), &remove(2, RemoveReason::Operator));
    assert!(config.expelled.contains_key(&node(2)));
    assert!(!after(&config, &join(2, "n2")).expelled.contains_key(&node(2)));
    let lost = after(&bootstrapped(2, Defaults::default()), &remove(2, RemoveReason::Unreachable));
    assert!(lost.expelled.is_empty());
}

#[test]
fn removed_servers_incarnation_is_remembered_until_it_rejoins() {
    let inc = |number| Some(Incarnation::new(number, number));
    let known = |config: &Configuration| config.last_incarnation(node(2));
    let joins = |number| {
        let mut command = join(2, "n2");
        if let ConfigCommand::Join { incarnation, .. } = &mut command {
            *incarnation = inc(number);
        }
        command
    };
    let config = after(&bootstrapped(1, Defaults::default()), &joins(5));
    for reason in [RemoveReason::Operator, RemoveReason::Unreachable, RemoveReason::Left] {
        let without = after(&config, &remove(2, reason));
        assert_eq!(known(&without), inc(5));
        let again = after(&without, &joins(7));
        assert_eq!((known(&again), again.departed.len()), (inc(7), 0));
        assert_eq!(known(&after(&without, &joins(3))), inc(5), "the incarnation only increases");
    }
    let wiped = after(&after(&config, &away(2)), &join(3, "n2"));
    assert!(!wiped.servers.contains_key(&node(2)), "another server took its name");
    assert_eq!(known(&wiped), inc(5));
}

#[test]
fn no_database_is_created_before_the_expected_size_is_reached() {
    let create = create_database("demo", DatabaseId(1));
    let config = bootstrapped(2, Defaults { expect: 3, ..Defaults::default() });
    let reason = Rejection::ExpectNotMet { expected: 3, present: 2 };
    assert_eq!(refused(&config, &create), reason);
    let config = after(&config, &join(3, "n3"));
    let config = after(&config, &remove(3, RemoveReason::Operator));
    let config = after(&config, &create);
    assert!(config.databases.contains_key("demo"), "once met, it stays met");
    let exists = Rejection::DatabaseExists { name: "demo".to_owned() };
    assert_eq!(refused(&config, &create), exists);
}

#[test]
fn cluster_with_databases_or_an_open_offer_cannot_dissolve() {
    let dissolve = ConfigCommand::Dissolve { into: ClusterId(9), addresses: vec![] };
    let create = create_database("demo", DatabaseId(1));
    let config = bootstrapped(1, Defaults::default());
    assert_eq!(refused(&after(&config, &create), &dissolve), Rejection::HoldsDatabases);
    let offering = after(&config, &ConfigCommand::Absorb { cluster: ClusterId(8) });
    assert_eq!(refused(&offering, &dissolve), Rejection::MergeInProgress);
    let withdrawn = after(&offering, &ConfigCommand::WithdrawAbsorb { cluster: ClusterId(8) });
    let dissolved = after(&withdrawn, &dissolve);
    let ended = Rejection::Dissolved { into: ClusterId(9) };
    assert_eq!(refused(&dissolved, &create), ended, "a dissolved cluster creates no database");
    assert_eq!(refused(&dissolved, &join(5, "n5")), ended);
}

#[test]
fn completed_absorption_is_neither_withdrawn_nor_offered_again() {
    let other = ClusterId(8);
    let config = bootstrapped(1, Defaults::default());
    let config = after(&config, &ConfigCommand::Absorbed { cluster: other });
    assert_unchanged(&config, &ConfigCommand::WithdrawAbsorb { cluster: other });
    assert_unchanged(&config, &ConfigCommand::Absorb { cluster: other });
    assert_eq!(config.absorbed.get(&other), Some(&Absorption::Done));
}

#[test]
fn join_from_a_dissolved_cluster_completes_the_absorption() {
    let other = ClusterId(8);
    let config = bootstrapped(1, Defaults::default());
    let config = after(&config, &ConfigCommand::Absorb { cluster: other });
    let mut joiner = join(2, "n2");
    if let ConfigCommand::Join { dissolved_from, .. } = &mut joiner {
        *dissolved_from = vec![other];
    }
    assert_eq!(after(&config, &joiner).absorbed.get(&other), Some(&Absorption::Done));
}

#[test]
fn operator_change_is_rejected_if_the_name_does_not_match() {
    let config = bootstrapped(3, Defaults::default());
    let remove = |name: &str| ConfigCommand::Operator {
        node: node(2),
        name: Some(name.to_owned()),
        change: OperatorChange::Remove,
    };
    let reason = Rejection::UnknownServer { server: "n9".to_owned() };
    assert_eq!(refused(&config, &remove("n9")), reason);
    let removed = after(&config, &remove("n2"));
    assert!(!removed.servers.contains_key(&node(2)));
    assert_unchanged(&removed, &remove("n2"));
}

#[test]
fn recorded_incarnation_only_increases() {
    let started = |number| ConfigCommand::SetStatus {
        node: node(2),
        status: ServerStatus::Online,
        addresses: None,
        incarnation: Some(crate::ids::Incarnation::new(number, number)),
    };
    let config = after(&bootstrapped(2, Defaults::default()), &started(3));
    assert_unchanged(&config, &started(2));
    assert_eq!(config.servers[&node(2)].incarnation.map(|s| s.number), Some(3));
}

#[test]
fn recovery_keeps_one_server_and_records_the_old_cluster() {
    let config = bootstrapped(3, Defaults::default());
    let command = ConfigCommand::Recover { cluster: ClusterId(2), survivors: [node(2)].into() };
    let recovered = after(&config, &command);
    assert_eq!(recovered.cluster, ClusterId(2));
    assert_eq!(recovered.servers.keys().copied().collect::<Vec<_>>(), [node(2)]);
    let old = recovered.absorbed.get(&ClusterId(1));
    assert_eq!(old, Some(&Absorption::Abandoned));
    // The record stays, because the abandoned cluster may still hold databases.
    assert_unchanged(&recovered, &ConfigCommand::Absorbed { cluster: ClusterId(1) });
}

fn any_command() -> impl Strategy<Value = ConfigCommand> {
    let number = 1_u128..6;
    let cluster = (1_u128..4).prop_map(ClusterId);
    prop_oneof![
        (number.clone(), 1_u8..6).prop_map(|(n, name)| join(n, &format!("n{name}"))),
        (number.clone(), any::<bool>()).prop_map(|(n, up)| if up { online(n) } else { away(n) }),
        (number.clone(), any::<bool>()).prop_map(|(n, operator)| {
            let by = if operator { RemoveReason::Operator } else { RemoveReason::Unreachable };
            remove(n, by)
        }),
        (number.clone(), any::<bool>())
            .prop_map(|(n, master)| role(n, if master { Role::Master } else { Role::Replica })),
        number.prop_map(|n| ConfigCommand::Operator {
            node: node(n),
            name: None,
            change: OperatorChange::Registration(Registration::Dynamic)
        }),
        Just(create_database("demo", DatabaseId(1))),
        Just(ConfigCommand::DropDatabase { name: "demo".to_owned() }),
        cluster.clone().prop_map(|cluster| ConfigCommand::Absorb { cluster }),
        cluster.clone().prop_map(|cluster| ConfigCommand::WithdrawAbsorb { cluster }),
        cluster.prop_map(|into| ConfigCommand::Dissolve { into, addresses: vec![] }),
    ]
}

proptest! {
    #[test]
    fn names_stay_unique_a_master_remains_and_versions_increase(
        commands in proptest::collection::vec(any_command(), 0..60)
    ) {
        let defaults = Defaults { auto_remove: AutoRemove::Never, ..Defaults::default() };
        let mut config = Some(bootstrapped(3, defaults));
        for command in &commands {
            let before = config.clone();
            let result = apply(&mut config, command);
            let (before, current) = (before.unwrap(), config.as_ref().unwrap());
            match result {
                Ok(Applied::Changed) => prop_assert_eq!(current.version, before.version.next()),
                Ok(Applied::Unchanged) | Err(_) => prop_assert_eq!(current, &before),
            }
            let names: std::collections::BTreeSet<_> =
                current.servers.values().map(|s| s.name.clone()).collect();
            prop_assert_eq!(names.len(), current.servers.len());
            prop_assert!(current.masters().next().is_some());
            prop_assert!(current.dissolved_into.is_none() || current.databases.is_empty());
        }
    }
}

#[test]
fn absorption_records_are_bounded_and_old_ones_are_evicted() {
    let mut config = bootstrapped(1, Defaults::default());
    let offer = ClusterId(5_000);
    config = after(&config, &ConfigCommand::Absorb { cluster: offer });
    for number in 1_000..1_200 {
        let cluster = ClusterId(number);
        config = after(&config, &ConfigCommand::Absorb { cluster });
        config = after(&config, &ConfigCommand::Absorbed { cluster });
        assert!(config.absorbed.len() <= Configuration::ABSORBED_MAX);
        assert_eq!(config.absorbed.get(&cluster), Some(&Absorption::Done));
        let state = config.absorbed.get(&offer);
        assert_eq!(state, Some(&Absorption::Offered), "an open offer is never evicted");
    }
}

#[test]
fn cluster_cannot_dissolve_into_one_it_has_absorbed() {
    let config = bootstrapped(1, Defaults::default());
    let config = after(&config, &ConfigCommand::Absorbed { cluster: ClusterId(77) });
    let dissolve = |into| ConfigCommand::Dissolve { into: ClusterId(into), addresses: Vec::new() };
    let ended = Rejection::TargetDissolved { into: ClusterId(77) };
    assert_eq!(refused(&config, &dissolve(77)), ended);
    assert!(after(&config, &dissolve(78)).dissolved_into.is_some());
}

/// Regression for seed 8070975: removing the last master was rejected, so it was never recorded as
/// away and no server could replace it.
#[test]
fn last_master_is_not_removed_automatically() {
    let config = cluster(&["a", "b"]);
    let config = after(
        &config,
        &ConfigCommand::Operator {
            node: node(2),
            name: None,
            change: OperatorChange::Role(Role::Replica),
        },
    );
    assert!(!config.is_auto_removable(node(1), |_| true));
    assert!(config.is_auto_removable(node(2), |_| true));
}

#[test]
fn listed_server_is_static_even_with_the_dynamic_strategy() {
    let roles = [("a".to_owned(), Role::Replica), ("*".to_owned(), Role::Master)].into();
    let defaults =
        Defaults { new_node_strategy: Registration::Dynamic, roles, ..Defaults::default() };
    let joining = |name| (defaults.role_of(name), defaults.registration_of(name));
    assert_eq!(joining("a"), (Role::Replica, Registration::Static));
    assert_eq!(joining("b"), (Role::Master, Registration::Dynamic));
}
