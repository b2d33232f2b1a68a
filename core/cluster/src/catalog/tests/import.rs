//! Import reservations and the databases created from them.

use std::collections::{BTreeMap, BTreeSet};

use super::*;

/// The source cluster, and the importer's ids before and after it joins.
const SOURCE: ClusterId = ClusterId(77);
const IMPORTER: NodeId = NodeId(770);
const IMPORTER_NEW_ID: NodeId = NodeId(900);

fn imported(name: &str, id: u128) -> ImportedDatabase {
    ImportedDatabase {
        name: name.to_owned(),
        source_id: DatabaseId(id),
        id: DatabaseId(id << 64),
        rules: DatabaseRules::default(),
        logs: BTreeMap::from([(MAIN.to_owned(), LogId(1))]),
    }
}

fn reservation(attempt: ReservationOrder, names: &[&str]) -> ImportReservation {
    let databases = names.iter().zip(1..).map(|(name, id)| imported(name, id)).collect();
    ImportReservation {
        importer: IMPORTER,
        name: "guest".into(),
        attempt,
        databases,
        restrictions: None,
    }
}

fn reserve(request: &ImportReservation) -> ConfigCommand {
    ConfigCommand::Reserve { cluster: SOURCE, reservation: Box::new(request.clone()) }
}

fn reserve_names(attempt: ReservationOrder, names: &[&str]) -> ConfigCommand {
    reserve(&reservation(attempt, names))
}

fn release(attempt: ReservationOrder) -> ConfigCommand {
    ConfigCommand::Release { cluster: SOURCE, attempt }
}

fn create_named(name: &str, id: u128) -> ConfigCommand {
    create_database(name, DatabaseId(id))
}

/// A reservation of these databases by the server `name` of a third cluster.
fn reserve_from_third(name: &str, databases: &[&str]) -> ConfigCommand {
    let (importer, name) = (NodeId(780), name.to_owned());
    let request = ImportReservation { importer, name, ..reservation((1, 1), databases) };
    ConfigCommand::Reserve { cluster: ClusterId(78), reservation: Box::new(request) }
}

/// A join from the source cluster by the server that had the id `former_id` there.
fn join_from_source(name: &str, former_id: NodeId) -> ConfigCommand {
    let mut command = join(IMPORTER_NEW_ID.0, name);
    if let ConfigCommand::Join { dissolved_from, importer_id, .. } = &mut command {
        (*dissolved_from, *importer_id) = (vec![SOURCE], Some(former_id));
    }
    command
}

fn importer_join(name: &str) -> ConfigCommand {
    join_from_source(name, IMPORTER)
}

#[test]
fn reserved_name_cannot_be_used() {
    let config = after(&cluster(&["a", "b"]), &reserve_names((1, 1), &["shop", "stock"]));
    let expected =
        Rejection::NameReserved { name: "SHOP".into(), server: "guest".into(), cluster: SOURCE };
    assert_eq!(refused(&config, &create_named("SHOP", 5)), expected);
    after(&config, &create_named("demo", 5));
    // Another cluster cannot reserve the name either.
    let third = reserve_from_third("third", &["Stock", "x"]);
    let taken = Rejection::NamesTaken { names: vec!["Stock".into()] };
    assert_eq!(refused(&config, &third), taken);
}

#[test]
fn name_conflict_lists_all_names_and_reserves_nothing() {
    let config = after(&cluster(&["a"]), &create_named("shop", 5));
    let config = after(&config, &create_named("stock", 6));
    let names = vec!["Shop".to_owned(), "stock".to_owned()];
    let command = reserve_names((1, 1), &["Shop", "free", "stock"]);
    assert_eq!(refused(&config, &command), Rejection::NamesTaken { names });
}

#[test]
fn only_the_latest_reservation_request_counts() {
    let config = after(&cluster(&["a"]), &reserve_names((2, 4), &["shop"]));
    assert_eq!(refused(&config, &reserve_names((2, 3), &["old"])), Rejection::StaleAttempt);
    assert_eq!(refused(&config, &reserve_names((1, 9), &["old"])), Rejection::StaleAttempt);
    assert_eq!(refused(&config, &release((2, 3))), Rejection::StaleAttempt);
    assert_unchanged(&config, &reserve_names((2, 4), &["shop"]));
    // A newer request replaces the whole reservation.
    let config = after(&config, &reserve_names((3, 1), &["stock"]));
    assert!(config.reservation_for("shop").is_none() && config.reservation_for("stock").is_some());
    after(&config, &create_named("shop", 5));
}

#[test]
fn rejected_request_keeps_the_previous_reservation() {
    let config = after(&cluster(&["a"]), &create_named("mine", 5));
    let config = after(&config, &reserve_names((1, 1), &["shop"]));
    refused(&config, &reserve_names((1, 2), &["shop", "mine"]));
    assert!(config.reservation_for("shop").is_some());
}

#[test]
fn release_frees_the_names_and_allows_dissolving() {
    let config = after(&cluster(&["a"]), &reserve_names((1, 1), &["shop"]));
    assert_eq!(config.absorbed.get(&SOURCE), Some(&Absorption::Offered));
    let into = ClusterId(99);
    let dissolve = ConfigCommand::Dissolve { into, addresses: Vec::new() };
    assert_eq!(refused(&config, &dissolve), Rejection::MergeInProgress);
    let config = after(&config, &release((1, 2)));
    assert!(config.reservations.is_empty() && config.absorbed.is_empty());
    assert_unchanged(&config, &release((1, 2)));
    after(&config, &create_named("shop", 5));
    assert!(after(&config, &dissolve).dissolved_into.is_some());
}

#[test]
fn cluster_cannot_import_into_itself_or_after_being_absorbed() {
    let config = cluster(&["a"]);
    let from_self = ConfigCommand::Reserve {
        cluster: config.cluster,
        reservation: Box::new(reservation((1, 1), &["shop"])),
    };
    assert_eq!(refused(&config, &from_self), Rejection::InvalidBootstrapState);
    let config = after(&config, &ConfigCommand::Absorbed { cluster: SOURCE });
    let merged = Rejection::AlreadyMerged { cluster: SOURCE };
    assert_eq!(refused(&config, &reserve_names((1, 1), &["shop"])), merged);
}

#[test]
fn join_creates_all_databases_with_the_importer_as_sole_voter() {
    let config = cluster(&["a", "b"]);
    let config = after(&config, &reserve_names((1, 1), &["shop", "stock"]));
    let config = after(&config, &importer_join("guest"));
    assert!(config.reservations.is_empty());
    assert_eq!(config.absorbed.get(&SOURCE), Some(&Absorption::Done));
    for (name, id) in [("shop", 1_u128), ("stock", 2)] {
        assert_eq!(config.databases[name].id, DatabaseId(id << 64), "a new id");
        let shard = config.shard(name, MAIN).unwrap().shard;
        let bootstrap = shard.bootstrap.as_ref().expect("the log is not initialized yet");
        assert_eq!(bootstrap.pending_voters, BTreeSet::from([IMPORTER_NEW_ID]));
        assert_eq!(bootstrap.first.incoming.voters, BTreeSet::from([IMPORTER_NEW_ID]));
        let origin = bootstrap.origin.expect("the log starts from the imported copy");
        assert_eq!((origin.cluster, origin.node, origin.log), (SOURCE, IMPORTER, LogId(1)));
        assert_eq!(shard.copies.len(), 3);
        assert!(shard.copies.values().all(|status| *status == CopyStatus::NotAvailable));
    }
    // A repeated join creates nothing.
    assert_unchanged(&config, &importer_join("guest"));
}

#[test]
fn other_server_of_the_source_cluster_imports_nothing() {
    let config = after(&cluster(&["a"]), &reserve_names((1, 1), &["shop"]));
    let config = after(&config, &join_from_source("other", NodeId(771)));
    assert!(config.databases.is_empty());
    assert!(config.reservation_for("shop").is_some(), "the reservation waits for the importer");
    // The source now counts as absorbed, but its reservation still keeps this cluster from
    // dissolving.
    assert_eq!(config.absorbed.get(&SOURCE), Some(&Absorption::Done));
    let dissolve = ConfigCommand::Dissolve { into: ClusterId(5), addresses: Vec::new() };
    assert_eq!(refused(&config, &dissolve), Rejection::MergeInProgress);
    after(&after(&config, &ConfigCommand::DropDatabase { name: "shop".into() }), &dissolve);
}

#[test]
fn importer_without_a_reservation_is_rejected() {
    let expected = Rejection::NotReserved { cluster: SOURCE };
    assert_eq!(refused(&cluster(&["a"]), &importer_join("guest")), expected);
}

#[test]
fn dropped_reserved_name_is_not_imported() {
    let config = after(&cluster(&["a"]), &reserve_names((1, 1), &["shop", "stock"]));
    let config = after(&config, &ConfigCommand::DropDatabase { name: "Shop".into() });
    let config = after(&config, &create_named("shop", 5));
    let config = after(&config, &importer_join("guest"));
    assert_eq!(config.databases["shop"].id, DatabaseId(5));
    assert_eq!(config.databases["stock"].id, DatabaseId(2 << 64));
}

#[test]
fn placement_follows_the_importers_new_name() {
    let mut request = reservation((1, 1), &["shop"]);
    let rules = &mut request.databases[0].rules;
    rules.settings.placements = places("guest");
    rules.settings.owner = Some("guest".into());
    let config = after(&cluster(&["a", "b"]), &reserve(&request));
    // The importer was restarted under another name.
    let config = after(&config, &importer_join("visitor"));
    let shard = config.shard("shop", MAIN).unwrap();
    assert_eq!(shard.shard.owner.as_deref(), Some("visitor"));
    let holders: Vec<NodeId> = shard.servers().map(|(id, _)| id).collect();
    assert_eq!(holders, [IMPORTER_NEW_ID]);
}

#[test]
fn reservation_is_rejected_if_the_server_name_is_taken() {
    // If that server is online the importer could not join; if it is away the importer would
    // replace it.
    let config = cluster(&["a", "guest"]);
    let name = || "guest".to_owned();
    let taken = Rejection::DuplicateName { name: name(), holder: addresses(2).node };
    assert_eq!(refused(&config, &reserve_names((1, 1), &["shop"])), taken);
    let config = after(&config, &away(2));
    assert_eq!(refused(&config, &reserve_names((1, 1), &["shop"])), taken);
}

#[test]
fn importer_replaces_its_own_forgotten_admission() {
    let config = after(&cluster(&["a", "guest"]), &away(2));
    let request = ImportReservation { importer: node(2), ..reservation((1, 1), &["shop"]) };
    let config = after(&after(&config, &reserve(&request)), &join_from_source("guest", node(2)));
    assert_eq!(config.by_name("guest").map(|(id, _)| id), Some(IMPORTER_NEW_ID));
    assert!(config.databases.contains_key("shop"));
}

#[test]
fn two_importers_cannot_reserve_the_same_server_name() {
    let config = after(&cluster(&["a"]), &reserve_names((1, 1), &["shop"]));
    let expected = Rejection::ServerNameReserved { name: "guest".into(), cluster: SOURCE };
    let third = reserve_from_third("guest", &["x"]);
    assert_eq!(refused(&config, &third), expected);
    let config = after(&config, &ConfigCommand::DropDatabase { name: "shop".into() });
    after(&config, &third);
}

#[test]
fn wiped_importer_joins_without_databases() {
    let config = after(&cluster(&["a"]), &reserve_names((1, 1), &["shop"]));
    let config = after(&config, &join(5, "guest"));
    let is_reserved = config.reservation_for("shop").is_some();
    assert!(is_reserved, "the reservation stays until an operator drops it");
}

#[test]
fn importer_becomes_a_master_of_its_databases() {
    let mut request = reservation((1, 1), &["shop"]);
    request.databases[0].rules.settings.roles.insert("guest".into(), Role::Replica);
    request.databases[0].rules.settings.placements = vec![PlacementRule::NewNode];
    let config = after(&cluster(&["a"]), &reserve(&request));
    let config = after(&config, &importer_join("guest"));
    assert_eq!(config.servers[&IMPORTER_NEW_ID].role, Role::Master);
    let shard = config.shard("shop", MAIN).unwrap();
    assert!(shard.masters().any(|(id, _)| id == IMPORTER_NEW_ID), "{:?}", shard.shard.copies);
}

/// Regression for seed 8052250: roles changed after the reservation, when the source had already
/// dissolved.
#[test]
fn role_changes_after_the_reservation_do_not_block_the_import() {
    let with_quorum = |quorum| {
        let mut request = reservation((1, 1), &["shop"]);
        let settings = &mut request.databases[0].rules.settings;
        settings.placements =
            ["guest", "b"].map(|name| PlacementRule::Server(name.into())).to_vec();
        settings.write_quorum = QuorumRule::Count(quorum);
        request
    };
    let rejection = refused(&cluster(&["a", "b"]), &reserve(&with_quorum(3)));
    assert!(
        matches!(rejection, Rejection::QuorumTooLarge { requested: 3, max_masters: 2, .. }),
        "{rejection:?}"
    );
    let mut request = with_quorum(2);
    request.databases[0].rules.settings.owner = Some("b".into());
    let config = after(&cluster(&["a", "b"]), &reserve(&request));
    let b = config.by_name("b").unwrap().0;
    let config = after(
        &config,
        &ConfigCommand::Operator {
            node: b,
            name: None,
            change: OperatorChange::Role(Role::Replica),
        },
    );
    let config = after(&config, &importer_join("guest"));
    let shard = config.shard("shop", MAIN).unwrap();
    assert_eq!(shard.masters().map(|(id, _)| id).collect::<Vec<_>>(), [IMPORTER_NEW_ID]);
    assert_eq!(shard.write_quorum(), QuorumRule::Count(2), "the configured quorum is kept");
    assert_eq!(shard.shard.owner.as_deref(), Some("b"));
}

/// A single-server cluster with one database.
fn single_server() -> Configuration {
    after(&bootstrapped(1, Defaults::default()), &create(&rules(&[("s1", "n1 +")])))
}

fn dissolve_with(databases: Vec<ImportedDatabase>) -> ConfigCommand {
    ConfigCommand::DissolveImporting {
        into: SOURCE,
        addresses: Vec::new(),
        databases,
        restrictions: None,
        archived: [].into(),
    }
}

#[test]
fn dissolution_requires_exactly_the_reserved_databases() {
    let config = single_server();
    let agreed = config.databases_for_import();
    assert_eq!(agreed[0].logs.len(), 2, "both shards");
    let plain = ConfigCommand::Dissolve { into: SOURCE, addresses: Vec::new() };
    assert_eq!(refused(&config, &plain), Rejection::HoldsDatabases);

    // The new ids are ignored in the comparison.
    let mut renumbered = agreed.clone();
    renumbered[0].id = DatabaseId(12345);
    let ended =
        after(&config, &dissolve_with(renumbered)).dissolved_into.expect("the cluster dissolves");
    assert!(ended.into == SOURCE && ended.imports_databases);

    let more = after(&config, &create_named("more", 5));
    assert_eq!(refused(&more, &dissolve_with(agreed.clone())), Rejection::ImportMismatch);
    let fewer = after(&config, &ConfigCommand::DropDatabase { name: "demo".into() });
    assert_eq!(refused(&fewer, &dissolve_with(agreed.clone())), Rejection::ImportMismatch);
    let changed = after(&config, &configure(&rules(&[("s1", "n1 +"), ("s2", "n1")])));
    assert_eq!(refused(&changed, &dissolve_with(agreed)), Rejection::ImportMismatch);
}

#[test]
fn cluster_of_two_servers_cannot_import() {
    let config = after(&single_server(), &join(2, "n2"));
    let all = config.databases_for_import();
    assert_eq!(refused(&config, &dissolve_with(all)), Rejection::NotAlone);
}

#[test]
fn server_without_every_shard_cannot_import() {
    let config = after(&bootstrapped(1, Defaults::default()), &join(2, "n2"));
    let config = after(&config, &create(&rules(&[("s1", "n2")])));
    assert_eq!(placed(&config, "s1"), "n2");
    let config = after(&config, &away(2));
    // The last copy cannot be removed, so use a recovery to get a single server without that shard.
    let recovered = ConfigCommand::Recover { cluster: ClusterId(3), survivors: [node(1)].into() };
    let config = after(&config, &recovered);
    assert_eq!(config.servers.len(), 1);
    assert!(!shard(&config, "s1").shard.copies.contains_key(&node(1)));
    let all = config.databases_for_import();
    assert_eq!(refused(&config, &dissolve_with(all)), Rejection::NotAlone);
}

#[test]
fn cluster_with_an_open_offer_cannot_dissolve() {
    let config = after(&single_server(), &ConfigCommand::Absorb { cluster: ClusterId(5) });
    let all = config.databases_for_import();
    assert_eq!(refused(&config, &dissolve_with(all)), Rejection::MergeInProgress);
}

#[test]
fn reserved_shards_count_toward_the_limits() {
    let mut request = reservation((1, 1), &["shop"]);
    let shards = Configuration::LOGS_MAX;
    request.databases[0].logs = (1..=shards as u64).map(|n| (format!("s{n}"), LogId(n))).collect();
    request.databases[0].rules = DatabaseRules {
        shards: (1..=shards).map(|n| (format!("s{n}"), on("+"))).collect(),
        ..DatabaseRules::default()
    };
    let rejection = refused(&after(&cluster(&["a"]), &create_named("x", 5)), &reserve(&request));
    assert!(matches!(rejection, Rejection::TooManyLogs { .. }), "{rejection}");
}

/// A cluster of `size` servers. One is away, which still counts toward the limit.
fn cluster_with_servers(size: usize) -> Configuration {
    after(&bootstrapped(size as u128, Defaults::default()), &away(2))
}

const FULL: Rejection = Rejection::ClusterFull { max: Configuration::SERVERS_MAX };

#[test]
fn full_cluster_rejects_reservations() {
    let command = reserve_names((1, 1), &["shop"]);
    assert_eq!(refused(&cluster_with_servers(Configuration::SERVERS_MAX), &command), FULL);
}

#[test]
fn last_server_slot_is_kept_for_the_importer() {
    let last = cluster_with_servers(Configuration::SERVERS_MAX - 1);
    let config = after(&last, &reserve_names((1, 1), &["shop"]));
    assert_eq!(refused(&config, &join(800, "late")), FULL);
    assert_eq!(refused(&config, &reserve_from_third("third", &["x"])), FULL);
    // A newer request from the source reuses the slot, and replacing a server that is away needs
    // none.
    let config = after(&config, &reserve_names((1, 2), &["shop", "stock"]));
    after(&config, &join(800, "n2"));
    let arrived = after(&config, &importer_join("guest"));
    assert_eq!(arrived.servers.len(), Configuration::SERVERS_MAX);
    assert_eq!(arrived.databases.len(), 2);
    let released = after(&last, &reserve_names((1, 1), &["shop"]));
    let released = after(&released, &ConfigCommand::DropDatabase { name: "shop".into() });
    after(&released, &join(800, "late"));
}

#[test]
fn database_is_imported_before_the_servers_for_its_copies_and_zone_have_joined() {
    let mut request = reservation((1, 1), &["shop"]);
    let settings = &mut request.databases[0].rules.settings;
    (settings.copies, settings.zone) = (Some(3), Some("west".into()));
    let config = after(&after(&cluster(&["a"]), &reserve(&request)), &importer_join("guest"));
    assert_eq!(config.databases["shop"].settings.copies, Some(3));
}

#[test]
fn reservation_does_not_keep_a_cluster_from_reaching_the_version_of_its_source() {
    let mut config = after(&cluster(&["a"]), &reserve_names((1, 1), &["shop"]));
    let next = crate::version::ClusterVersion(config.cluster_version.0 + 1);
    config
        .servers
        .values_mut()
        .flat_map(|it| &mut it.incarnation)
        .for_each(|it| it.release.versions.newest = next);
    assert_eq!(after(&config, &ConfigCommand::Finalize(next)).cluster_version, next);
}
