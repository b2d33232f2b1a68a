//! Import reservations and the databases created from them.

use std::collections::{BTreeMap, BTreeSet};

use super::super::{
    Absorption, Applied, Attempt, Bringing, Brought, ConfigCommand, Configuration, CopyStatus,
    DatabaseRules, MAIN, PlaceRule, QuorumRule, Rejection, Role, apply,
};
use super::bounds::servers;
use super::{
    after, away, cluster, configure, create, founded, join, node, on, placed, places, refused,
    rules, shard,
};
use crate::configuration::Defaults;
use crate::ids::{ClusterId, DatabaseId, LogId, NodeId};

/// The source cluster, and the importer's ids before and after it joins.
const OTHER: ClusterId = ClusterId(77);
const HOLDER: NodeId = NodeId(770);
const COMES: NodeId = NodeId(900);

fn brought(name: &str, id: u128) -> Brought {
    Brought {
        name: name.to_owned(),
        was: DatabaseId(id),
        id: DatabaseId(id << 64),
        rules: DatabaseRules::default(),
        logs: BTreeMap::from([(MAIN.to_owned(), LogId(1))]),
    }
}

fn bringing(attempt: Attempt, names: &[&str]) -> Bringing {
    let databases = names.iter().zip(1..).map(|(name, id)| brought(name, id)).collect();
    Bringing { holder: HOLDER, name: "guest".into(), attempt, databases }
}

fn reserve(what: &Bringing) -> ConfigCommand {
    ConfigCommand::Reserve { cluster: OTHER, bringing: Box::new(what.clone()) }
}

fn reserve_names(attempt: Attempt, names: &[&str]) -> ConfigCommand {
    reserve(&bringing(attempt, names))
}

fn release(attempt: Attempt) -> ConfigCommand {
    ConfigCommand::Release { cluster: OTHER, attempt }
}

fn named(name: &str, id: u128) -> ConfigCommand {
    let rules = Box::new(DatabaseRules::default());
    ConfigCommand::CreateDatabase { name: name.into(), id: DatabaseId(id), rules }
}

fn arrives(name: &str) -> ConfigCommand {
    let ConfigCommand::Join { node, name, addresses, start, .. } = join(COMES.0, name) else {
        unreachable!("the command is a join")
    };
    ConfigCommand::Join {
        node,
        name,
        addresses,
        start,
        dissolved_from: Some(OTHER),
        brings: Some(HOLDER),
    }
}

fn unchanged(document: &Configuration, command: &ConfigCommand) {
    let mut held = Some(document.clone());
    assert_eq!(apply(&mut held, command), Ok(Applied::Unchanged));
    assert_eq!(held.as_ref(), Some(document));
}

#[test]
fn reserved_name_cannot_be_used() {
    let document = after(&cluster(&["a", "b"]), &reserve_names((1, 1), &["shop", "stock"]));
    assert_eq!(
        refused(&document, &named("SHOP", 5)),
        Rejection::NameReserved { name: "SHOP".into(), server: "guest".into(), cluster: OTHER }
    );
    after(&document, &named("demo", 5));
    // Another cluster cannot reserve the name either.
    let third = ConfigCommand::Reserve {
        cluster: ClusterId(78),
        bringing: Box::new(Bringing {
            holder: NodeId(780),
            name: "third".into(),
            ..bringing((1, 1), &["Stock", "x"])
        }),
    };
    let taken = Rejection::NamesTaken { names: vec!["Stock".into()] };
    assert_eq!(refused(&document, &third), taken);
}

#[test]
fn name_conflict_lists_all_names_and_reserves_nothing() {
    let document = after(&cluster(&["a"]), &named("shop", 5));
    let document = after(&document, &named("stock", 6));
    let names = vec!["Shop".to_owned(), "stock".to_owned()];
    let asked = reserve_names((1, 1), &["Shop", "free", "stock"]);
    assert_eq!(refused(&document, &asked), Rejection::NamesTaken { names });
}

#[test]
fn only_the_latest_reservation_request_counts() {
    let document = after(&cluster(&["a"]), &reserve_names((2, 4), &["shop"]));
    assert_eq!(refused(&document, &reserve_names((2, 3), &["old"])), Rejection::OldAttempt);
    assert_eq!(refused(&document, &reserve_names((1, 9), &["old"])), Rejection::OldAttempt);
    assert_eq!(refused(&document, &release((2, 3))), Rejection::OldAttempt);
    unchanged(&document, &reserve_names((2, 4), &["shop"]));
    // A newer request replaces the whole reservation.
    let document = after(&document, &reserve_names((3, 1), &["stock"]));
    assert!(document.reserved("shop").is_none() && document.reserved("stock").is_some());
    after(&document, &named("shop", 5));
}

#[test]
fn rejected_request_keeps_the_previous_reservation() {
    let document = after(&cluster(&["a"]), &named("mine", 5));
    let document = after(&document, &reserve_names((1, 1), &["shop"]));
    refused(&document, &reserve_names((1, 2), &["shop", "mine"]));
    assert!(document.reserved("shop").is_some());
}

#[test]
fn release_frees_the_names_and_allows_dissolving() {
    let document = after(&cluster(&["a"]), &reserve_names((1, 1), &["shop"]));
    assert_eq!(document.absorbed.get(&OTHER), Some(&Absorption::Offered));
    let into = ClusterId(99);
    let dissolve = ConfigCommand::Dissolve { into, addresses: Vec::new() };
    assert_eq!(refused(&document, &dissolve), Rejection::Absorbing);
    let document = after(&document, &release((1, 2)));
    assert!(document.bringing.is_empty() && document.absorbed.is_empty());
    unchanged(&document, &release((1, 2)));
    after(&document, &named("shop", 5));
    assert!(after(&document, &dissolve).dissolved_into.is_some());
}

#[test]
fn cluster_cannot_import_into_itself_or_after_being_absorbed() {
    let document = cluster(&["a"]);
    let own = ConfigCommand::Reserve {
        cluster: document.cluster,
        bringing: Box::new(bringing((1, 1), &["shop"])),
    };
    assert_eq!(refused(&document, &own), Rejection::NotFounding);
    let document = after(&document, &ConfigCommand::Absorbed { cluster: OTHER });
    let before = Rejection::BroughtBefore { cluster: OTHER };
    assert_eq!(refused(&document, &reserve_names((1, 1), &["shop"])), before);
}

#[test]
fn join_creates_all_databases_with_the_importer_as_sole_voter() {
    let document = cluster(&["a", "b"]);
    let document = after(&document, &reserve_names((1, 1), &["shop", "stock"]));
    let document = after(&document, &arrives("guest"));
    assert!(document.bringing.is_empty());
    assert_eq!(document.absorbed.get(&OTHER), Some(&Absorption::Done));
    for (name, id) in [("shop", 1_u128), ("stock", 2)] {
        assert_eq!(document.databases[name].id, DatabaseId(id << 64), "a new id");
        let shard = document.shard(name, MAIN).unwrap().shard;
        let founding = shard.founding.as_ref().expect("the log is not initialized yet");
        assert_eq!(founding.unborn, BTreeSet::from([COMES]));
        assert_eq!(founding.first.incoming.voters, BTreeSet::from([COMES]));
        let origin = founding.origin.expect("the log starts from the imported copy");
        assert_eq!((origin.cluster, origin.node, origin.log), (OTHER, HOLDER, LogId(1)));
        assert_eq!(shard.copies.len(), 3);
        assert!(shard.copies.values().all(|status| *status == CopyStatus::NotAvailable));
    }
    // A repeated join creates nothing.
    unchanged(&document, &arrives("guest"));
}

#[test]
fn other_server_of_the_source_cluster_imports_nothing() {
    let document = after(&cluster(&["a"]), &reserve_names((1, 1), &["shop"]));
    let ConfigCommand::Join { node, name, addresses, start, dissolved_from, .. } = arrives("other")
    else {
        unreachable!("the command is a join")
    };
    let brings = Some(NodeId(771));
    let other = ConfigCommand::Join { node, name, addresses, start, dissolved_from, brings };
    let document = after(&document, &other);
    assert!(document.databases.is_empty());
    assert!(document.reserved("shop").is_some(), "the reservation waits for the importer");
    // The source now counts as absorbed, but its reservation still keeps this cluster from
    // dissolving.
    assert_eq!(document.absorbed.get(&OTHER), Some(&Absorption::Done));
    let end = ConfigCommand::Dissolve { into: ClusterId(5), addresses: Vec::new() };
    assert_eq!(refused(&document, &end), Rejection::Absorbing);
    after(&after(&document, &ConfigCommand::DropDatabase { name: "shop".into() }), &end);
}

#[test]
fn importer_without_a_reservation_is_rejected() {
    let not = Rejection::NotReserved { cluster: OTHER };
    assert_eq!(refused(&cluster(&["a"]), &arrives("guest")), not);
}

#[test]
fn dropped_reserved_name_is_not_imported() {
    let document = after(&cluster(&["a"]), &reserve_names((1, 1), &["shop", "stock"]));
    let document = after(&document, &ConfigCommand::DropDatabase { name: "Shop".into() });
    let document = after(&document, &named("shop", 5));
    let document = after(&document, &arrives("guest"));
    assert_eq!(document.databases["shop"].id, DatabaseId(5));
    assert_eq!(document.databases["stock"].id, DatabaseId(2 << 64));
}

#[test]
fn placement_follows_the_importers_new_name() {
    let mut what = bringing((1, 1), &["shop"]);
    let rules = &mut what.databases[0].rules;
    rules.settings.places = places("guest");
    rules.settings.owner = Some("guest".into());
    let document = after(&cluster(&["a", "b"]), &reserve(&what));
    // The importer was restarted under another name.
    let document = after(&document, &arrives("visitor"));
    let shard = document.shard("shop", MAIN).unwrap();
    assert_eq!(shard.shard.owner.as_deref(), Some("visitor"));
    let holders: Vec<NodeId> = shard.servers().map(|(id, _)| id).collect();
    assert_eq!(holders, [COMES]);
}

#[test]
fn reservation_is_rejected_if_the_server_name_is_taken() {
    // If that server is online the importer could not join; if it is away the importer would
    // replace it.
    let document = cluster(&["a", "guest"]);
    let name = || "guest".to_owned();
    let taken = Rejection::DuplicateName { name: name(), holder: super::addresses(2).node };
    assert_eq!(refused(&document, &reserve_names((1, 1), &["shop"])), taken);
    let document = after(&document, &super::away(2));
    assert_eq!(refused(&document, &reserve_names((1, 1), &["shop"])), taken);
}

#[test]
fn two_importers_cannot_reserve_the_same_server_name() {
    let document = after(&cluster(&["a"]), &reserve_names((1, 1), &["shop"]));
    let kept = Rejection::ServerNameReserved { name: "guest".into(), cluster: OTHER };
    let third = ConfigCommand::Reserve {
        cluster: ClusterId(78),
        bringing: Box::new(Bringing { holder: NodeId(780), ..bringing((1, 1), &["x"]) }),
    };
    assert_eq!(refused(&document, &third), kept);
    let document = after(&document, &ConfigCommand::DropDatabase { name: "shop".into() });
    after(&document, &third);
}

#[test]
fn wiped_importer_joins_without_databases() {
    let document = after(&cluster(&["a"]), &reserve_names((1, 1), &["shop"]));
    let document = after(&document, &join(5, "guest"));
    assert!(
        document.reserved("shop").is_some(),
        "the reservation stays until an operator drops it"
    );
}

#[test]
fn importer_becomes_a_master_of_its_databases() {
    let mut what = bringing((1, 1), &["shop"]);
    what.databases[0].rules.settings.roles.insert("guest".into(), Role::Replica);
    what.databases[0].rules.settings.places = vec![PlaceRule::NewNode];
    let document = after(&cluster(&["a"]), &reserve(&what));
    let document = after(&document, &arrives("guest"));
    assert_eq!(document.servers[&COMES].role, Role::Master);
    let shard = document.shard("shop", MAIN).unwrap();
    assert!(shard.masters().any(|(id, _)| id == COMES), "{:?}", shard.shard.copies);
}

/// Regression for seed 8052250: roles changed after the reservation, when the source had already
/// dissolved.
#[test]
fn role_changes_after_the_reservation_do_not_block_the_import() {
    let count = |most| {
        let mut what = bringing((1, 1), &["shop"]);
        let settings = &mut what.databases[0].rules.settings;
        settings.places = ["guest", "b"].map(|name| PlaceRule::Server(name.into())).to_vec();
        settings.write_quorum = QuorumRule::Count(most);
        what
    };
    let why = refused(&cluster(&["a", "b"]), &reserve(&count(3)));
    assert!(matches!(why, Rejection::QuorumTooLarge { asked: 3, most: 2, .. }), "{why:?}");
    let mut what = count(2);
    what.databases[0].rules.settings.owner = Some("b".into());
    let document = after(&cluster(&["a", "b"]), &reserve(&what));
    let b = document.by_name("b").unwrap().0;
    let document = after(&document, &ConfigCommand::SetRole { node: b, role: Role::Replica });
    let document = after(&document, &arrives("guest"));
    let shard = document.shard("shop", MAIN).unwrap();
    assert_eq!(shard.masters().map(|(id, _)| id).collect::<Vec<_>>(), [COMES]);
    assert_eq!(shard.write_quorum(), QuorumRule::Count(2), "the configured quorum is kept");
    assert_eq!(shard.shard.owner.as_deref(), Some("b"));
}

/// A single-server cluster with one database.
fn alone() -> Configuration {
    after(&founded(1, Defaults::default()), &create(&rules(&[("s1", "n1 +")])))
}

fn ends_with(databases: Vec<Brought>) -> ConfigCommand {
    ConfigCommand::DissolveBringing { into: OTHER, addresses: Vec::new(), databases }
}

#[test]
fn dissolution_requires_exactly_the_reserved_databases() {
    let document = alone();
    let agreed = document.to_bring();
    assert_eq!(agreed[0].logs.len(), 2, "both shards");
    let plain = ConfigCommand::Dissolve { into: OTHER, addresses: Vec::new() };
    assert_eq!(refused(&document, &plain), Rejection::HoldsDatabases);

    // The new ids are ignored in the comparison.
    let mut there = agreed.clone();
    there[0].id = DatabaseId(12345);
    let ended = after(&document, &ends_with(there)).dissolved_into.expect("the cluster dissolves");
    assert!(ended.into == OTHER && ended.brings);

    let more = after(&document, &named("more", 5));
    assert_eq!(refused(&more, &ends_with(agreed.clone())), Rejection::BringsOther);
    let fewer = after(&document, &ConfigCommand::DropDatabase { name: "demo".into() });
    assert_eq!(refused(&fewer, &ends_with(agreed.clone())), Rejection::BringsOther);
    let changed = after(&document, &configure(&rules(&[("s1", "n1 +"), ("s2", "n1")])));
    assert_eq!(refused(&changed, &ends_with(agreed)), Rejection::BringsOther);
}

#[test]
fn cluster_of_two_servers_cannot_import() {
    let document = after(&alone(), &join(2, "n2"));
    let all = document.to_bring();
    assert_eq!(refused(&document, &ends_with(all)), Rejection::NotAlone);
}

#[test]
fn server_without_every_shard_cannot_import() {
    let document = after(&founded(1, Defaults::default()), &join(2, "n2"));
    let document = after(&document, &create(&rules(&[("s1", "n2")])));
    assert_eq!(placed(&document, "s1"), "n2");
    let document = after(&document, &super::away(2));
    // The last copy cannot be removed, so use a recovery to get a single server without that shard.
    let recovered = ConfigCommand::Recover { cluster: ClusterId(3), survivor: node(1) };
    let document = after(&document, &recovered);
    assert_eq!(document.servers.len(), 1);
    assert!(!shard(&document, "s1").shard.copies.contains_key(&node(1)));
    let all = document.to_bring();
    assert_eq!(refused(&document, &ends_with(all)), Rejection::NotAlone);
}

#[test]
fn cluster_with_an_open_offer_cannot_dissolve() {
    let document = after(&alone(), &ConfigCommand::Absorb { cluster: ClusterId(5) });
    let all = document.to_bring();
    assert_eq!(refused(&document, &ends_with(all)), Rejection::Absorbing);
}

#[test]
fn reserved_shards_count_toward_the_limits() {
    let mut what = bringing((1, 1), &["shop"]);
    let shards = Configuration::LOGS_MAX;
    what.databases[0].logs = (1..=shards as u64).map(|n| (format!("s{n}"), LogId(n))).collect();
    what.databases[0].rules = DatabaseRules {
        shards: (1..=shards).map(|n| (format!("s{n}"), on("+"))).collect(),
        ..DatabaseRules::default()
    };
    let why = refused(&after(&cluster(&["a"]), &named("x", 5)), &reserve(&what));
    assert!(matches!(why, Rejection::TooManyLogs { .. }), "{why}");
}

/// A cluster of `count` servers. One is away, which still counts toward the limit.
fn of_servers(count: usize) -> Configuration {
    after(&founded(count as u128, Defaults::default()), &away(2))
}

const FULL: Rejection = Rejection::Full { max: Configuration::SERVERS_MAX };

#[test]
fn full_cluster_rejects_reservations() {
    let asked = reserve_names((1, 1), &["shop"]);
    assert_eq!(refused(&of_servers(Configuration::SERVERS_MAX), &asked), FULL);
}

#[test]
fn last_server_slot_is_kept_for_the_importer() {
    let last = of_servers(Configuration::SERVERS_MAX - 1);
    let document = after(&last, &reserve_names((1, 1), &["shop"]));
    assert_eq!(refused(&document, &join(800, "late")), FULL);
    let third = ConfigCommand::Reserve {
        cluster: ClusterId(78),
        bringing: Box::new(Bringing {
            holder: NodeId(780),
            name: "third".into(),
            ..bringing((1, 1), &["x"])
        }),
    };
    assert_eq!(refused(&document, &third), FULL);
    // A newer request from the source reuses the slot, and replacing a server that is away needs
    // none.
    let document = after(&document, &reserve_names((1, 2), &["shop", "stock"]));
    after(&document, &join(800, "n2"));
    let arrived = after(&document, &arrives("guest"));
    assert_eq!(arrived.servers.len(), Configuration::SERVERS_MAX);
    assert_eq!(arrived.databases.len(), 2);
    let given_up = after(&last, &reserve_names((1, 1), &["shop"]));
    let given_up = after(&given_up, &ConfigCommand::DropDatabase { name: "shop".into() });
    after(&given_up, &join(800, "late"));
}

/// A reservation for databases with the maximum number of shards, each placed on every server.
fn large(databases: u128) -> Bringing {
    let shard = |n: usize| if n == 0 { MAIN.to_owned() } else { format!("s{n}") };
    let names: Vec<String> = (0..Configuration::SHARDS_MAX).map(shard).collect();
    let databases = (1..=databases).map(|number| {
        let mut given = brought(&format!("large{number}"), (u128::MAX >> 64) - number);
        given.rules.shards = names[1..].iter().map(|name| (name.clone(), on("+"))).collect();
        given.logs = names.iter().cloned().zip((1..).map(LogId)).collect();
        given
    });
    Bringing { databases: databases.collect(), ..bringing((1, 1), &[]) }
}

#[test]
fn import_that_would_exceed_the_size_limit_is_rejected() {
    let why = refused(&servers(60), &reserve(&large(12)));
    assert!(matches!(why, Rejection::DocumentFull { .. }), "{why}");
}

#[test]
fn config_space_is_kept_for_a_reserved_import() {
    let awaited = large(9);
    let document = after(&servers(60), &reserve(&awaited));
    let create = |name: &str, rules: &DatabaseRules| {
        let (name, id, rules) = (name.to_owned(), DatabaseId(5), Box::new(rules.clone()));
        ConfigCommand::CreateDatabase { name, id, rules }
    };
    let document = after(&document, &create("small", &DatabaseRules::default()));
    let why = refused(&document, &create("much", &awaited.databases[0].rules));
    assert!(matches!(why, Rejection::DocumentFull { .. }), "{why}");
    assert_eq!(after(&document, &arrives("guest")).databases.len(), 10);
}
