//! Size limits of the configuration, which must always fit in one packet.

// Lets Clippy treat the helpers as test code, which may unwrap.
#![cfg(test)]

#[allow(dead_code, reason = "the unit tests use the rest")]
#[path = "../src/fixture/commands.rs"]
mod commands;
#[allow(dead_code, reason = "the unit tests use the rest")]
#[path = "../src/fixture/secret.rs"]
mod secret;

use quorate_cluster::configuration::*;
use quorate_cluster::raft::ids::{ClusterId, DatabaseId, Incarnation, Index, LogId, NodeId, Term};
use quorate_cluster::raft::version::Release;
use quorate_cluster::raft::{Body, Membership, Message, Snapshot};
use quorate_cluster::wire::{self, PACKET_BYTES_MAX, Packet};
use quorate_cluster::{configuration, raft};

use self::commands::{apply, *};

/// A configuration with `count` servers that have long names.
fn servers(count: u128) -> Configuration {
    let mut config = cluster(&["a"]);
    // Real ids are random, so nearly all have the longest encoding.
    for number in 2..=count {
        let join = join_as(node(u128::MAX - number), &format!("{number:064}"), addresses(2));
        config = after(&config, &join);
    }
    config
}

fn database(number: u128, shards: usize, servers: &str) -> ConfigCommand {
    let mut db_rules = DatabaseRules::default();
    for shard in 1..shards {
        db_rules.shards.insert(format!("shard-{shard}"), on(servers));
    }
    let id = DatabaseId(u128::MAX - number);
    ConfigCommand::CreateDatabase { name: format!("db{number}"), id, rules: Box::new(db_rules) }
}

#[test]
fn database_count_is_limited() {
    let mut state = Some(cluster(&["a"]));
    for number in 0..Configuration::DATABASES_MAX {
        let id = DatabaseId(number as u128);
        let create = create_database(format!("db{number}"), id);
        apply(&mut state, &create).unwrap();
    }
    let one_more = create_database("more", DatabaseId(9));
    let expected = Rejection::TooManyDatabases { max: 10_000 };
    assert_eq!(refused(&state.unwrap(), &one_more), expected);
}

#[test]
fn shard_count_is_limited_per_database_and_per_cluster() {
    let database_of = |shards| database(1, shards, "+");
    let config = cluster(&["a"]);
    let (max, requested) = (Configuration::SHARDS_MAX, 257);
    let expected = Rejection::TooManyShards { database: "db1".to_owned(), requested, max };
    assert_eq!(refused(&config, &database_of(257)), expected);
    let mut full = after(&config, &create(&rules(&[])));
    for number in 0..63 {
        full = after(&full, &database(number, 256, "+"));
    }
    full = after(&full, &database(63, 255, "+"));
    assert_eq!(full.shards().count(), 16_384);
    assert_eq!(full.last_log, LogId(16_384));
    let expected = Rejection::TooManyLogs { requested: 16_385, max: 16_384 };
    assert_eq!(refused(&full, &add_shard("more", &on("+"))), expected);
    assert_eq!(refused(&full, &create_database("more", DEMO)), expected);
}

#[test]
fn four_thousand_shards_fit_on_fifteen_servers() {
    let mut config = servers(15);
    for number in 0..16 {
        config = after(&config, &database(number, 256, "+"));
    }
    let bytes = config.encoded_bytes();
    assert_eq!(bytes, quorate_codec::encode(&config).len());
    println!("4096 shards on 15 servers: {bytes} bytes");
    assert!(bytes < Configuration::BYTES_MAX, "{bytes}");
}

#[test]
fn largest_config_fits_in_a_packet_after_unchecked_growth() {
    // Every shard lists servers that have not joined, with the longest names.
    let long: Vec<String> = (100..140).map(|number| format!("{number:064}")).collect();
    let listed = format!("a + {}", long.join(" "));
    let mut state = Some(servers(64));
    let mut refusal = None;
    for number in 0..100 {
        if let Err(rejection) = apply(&mut state, &database(number, 64, &listed)) {
            refusal = Some(rejection);
            break;
        }
    }
    let refusal = refusal.expect("the size limit is reached");
    assert!(matches!(refusal, Rejection::ConfigTooLarge { max: Configuration::BYTES_MAX, .. }));
    assert!(refusal.to_string().contains("drop databases or shards"), "{refusal}");
    // Fill it almost to the limit, then apply every change that grows it without a size check.
    let mut number = 1000;
    while apply(&mut state, &database(number, 1, "a +")).is_ok() {
        number += 1;
    }
    let mut config = state.unwrap();
    let full = config.encoded_bytes();
    assert!(full > Configuration::BYTES_MAX - 8192, "{full}");
    let longest = Incarnation {
        release: Release { number: [u16::MAX; 3], ..Release::CURRENT },
        writes_before: u64::MAX,
        ..Incarnation::new(u64::MAX, u64::MAX)
    };
    for id in config.servers.clone().into_keys() {
        let addresses = Some(Addresses::longest());
        let status = ServerStatus::Away;
        let command =
            ConfigCommand::SetStatus { node: id, status, addresses, incarnation: Some(longest) };
        config = after(&config, &command);
    }
    for cluster in 2..=64 {
        let cluster = ClusterId(u128::MAX - cluster);
        config = after(&config, &ConfigCommand::Absorb { cluster });
    }
    config.expelled.extend((0..64).map(|n| (node(u128::MAX - n), config.version)));
    let departure = (config.version, longest);
    config.departed.extend((0..256).map(|n| (node(u128::MAX - n), departure)));
    let growth = config.encoded_bytes() - full;
    println!("largest configuration: {full} bytes, plus {growth} unchecked");
    let data = quorate_codec::encode(&Some(&config)).into();
    let members: Vec<u128> = config.servers.keys().map(|id| id.0).collect();
    let mut membership = Membership::single_voter(node(1), config.version);
    membership.incoming.voters = nodes(&members);
    membership.outgoing = Some(membership.incoming.clone());
    membership.learners = nodes(&members);
    let snapshot = Snapshot { index: Index(u64::MAX), term: Term(u64::MAX), membership, data };
    let message =
        Message { term: Term(u64::MAX), body: Body::Install { snapshot: Box::new(snapshot) } };
    let (cluster, log) = (ClusterId(u128::MAX), LogId::CONFIGURATION);
    let bytes = wire::encode_packet(&Packet::Raft { cluster, log, message, writes: u64::MAX });
    assert!(bytes.len() < PACKET_BYTES_MAX, "{}", bytes.len());
}

#[test]
fn full_config_can_still_shrink() {
    let long: Vec<String> = (100..160).map(|number| format!("{number:064}")).collect();
    let listed = format!("a {}", long.join(" "));
    let mut state = Some(cluster(&["a", "b"]));
    let mut number = 0;
    while apply(&mut state, &database(number, 200, &listed)).is_ok() {
        number += 1;
    }
    let config = state.unwrap();
    let rejection = refused(&config, &database(99, 200, &listed));
    assert!(matches!(rejection, Rejection::ConfigTooLarge { .. }));
    let fewer = after(&config, &ConfigCommand::DropDatabase { name: "db0".to_owned() });
    let fewer = after(&after(&fewer, &away(2)), &remove(2, RemoveReason::Operator));
    assert!(fewer.encoded_bytes() < config.encoded_bytes());
}

/// The source cluster of an import, and the importer's id there.
const SOURCE: ClusterId = ClusterId(77);
const IMPORTER: NodeId = NodeId(770);

/// A reservation for databases with the maximum number of shards, each placed on every server.
fn large(databases: u128) -> ImportReservation {
    let shard = |n: usize| if n == 0 { MAIN.to_owned() } else { format!("s{n}") };
    let names: Vec<String> = (0..Configuration::SHARDS_MAX).map(shard).collect();
    let databases = (1..=databases).map(|number| {
        let id = (u128::MAX >> 64) - number;
        let shards = names[1..].iter().map(|name| (name.clone(), on("+"))).collect();
        ImportedDatabase {
            name: format!("large{number}"),
            source_id: DatabaseId(id),
            id: DatabaseId(id << 64),
            rules: DatabaseRules { shards, ..DatabaseRules::default() },
            logs: names.iter().cloned().zip((1..).map(LogId)).collect(),
        }
    });
    let (name, databases) = ("guest".to_owned(), databases.collect());
    ImportReservation { importer: IMPORTER, name, attempt: (1, 1), databases, restrictions: None }
}

fn reserve(request: &ImportReservation) -> ConfigCommand {
    ConfigCommand::Reserve { cluster: SOURCE, reservation: Box::new(request.clone()) }
}

fn importer_join() -> ConfigCommand {
    let mut command = join(900, "guest");
    if let ConfigCommand::Join { dissolved_from, importer_id, .. } = &mut command {
        (*dissolved_from, *importer_id) = (vec![SOURCE], Some(IMPORTER));
    }
    command
}

#[test]
fn import_that_would_exceed_the_size_limit_is_rejected() {
    let rejection = refused(&servers(60), &reserve(&large(12)));
    assert!(matches!(rejection, Rejection::ConfigTooLarge { .. }), "{rejection}");
}

#[test]
fn config_space_is_kept_for_a_reserved_import() {
    let request = large(9);
    let config = after(&servers(60), &reserve(&request));
    let create = |name: &str, rules: &DatabaseRules| {
        let (name, id, rules) = (name.to_owned(), DatabaseId(5), Box::new(rules.clone()));
        ConfigCommand::CreateDatabase { name, id, rules }
    };
    let config = after(&config, &create("small", &DatabaseRules::default()));
    let rejection = refused(&config, &create("much", &request.databases[0].rules));
    assert!(matches!(rejection, Rejection::ConfigTooLarge { .. }), "{rejection}");
    assert_eq!(after(&config, &importer_join()).databases.len(), 10);
}
