//! Invariants of the configuration under arbitrary command sequences.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use super::*;

/// A command with numeric references, resolved to databases and logs when it is applied.
#[derive(Clone, Debug)]
pub(crate) enum Action {
    Plain(ConfigCommand),
    Create(u8, DatabaseId, DatabaseRules),
    Configure(u8, DatabaseRules, Option<u8>),
    Drop(u8),
    AddShard(u8, u8, ShardRules),
    DropShard(u8, u8),
    Owner(u8, u8, Option<u8>),
    Copy(usize, u128, CopyStatus),
    Offline(usize, u128, bool),
    LogInitialized(usize, Vec<u128>),
    /// Sets the value of the host, which refuses an empty one.
    Host(&'static str),
}

fn any_shard_rules() -> impl Strategy<Value = ShardRules> {
    let place = prop_oneof![
        3 => (1_u8..8).prop_map(|n| PlacementRule::Server(format!("n{n}"))),
        1 => Just(PlacementRule::NewNode),
    ];
    let places = proptest::option::of(proptest::collection::vec(place, 0..5));
    let owner = proptest::option::weighted(0.2, (1_u8..8).prop_map(|n| format!("n{n}")));
    let quorum = proptest::option::of((1_u32..5).prop_map(QuorumRule::Count));
    (places, owner, quorum).prop_map(|(placements, owner, write_quorum)| ShardRules {
        placements,
        owner,
        write_quorum,
        ..ShardRules::default()
    })
}

fn any_rules() -> impl Strategy<Value = DatabaseRules> {
    let shards = proptest::collection::btree_map(shard_name(), any_shard_rules(), 0..3);
    let replica = proptest::option::weighted(0.2, 1_u8..8);
    (shards, any_shard_rules(), replica).prop_map(|(shards, wildcard, replica)| {
        let mut rules = DatabaseRules { shards, ..DatabaseRules::default() };
        if let Some(places) = wildcard.placements.filter(|places| !places.is_empty()) {
            rules.settings.placements = places;
        }
        let replica = replica.map(|n| (format!("n{n}"), Role::Replica));
        rules.settings.roles.extend(replica);
        rules
    })
}

fn shard_name() -> impl Strategy<Value = String> {
    prop_oneof![Just("s1".to_owned()), Just("s2".to_owned()), Just(MAIN.to_owned())]
}

pub(crate) fn any_action() -> impl Strategy<Value = Action> {
    let number = 1_u128..8;
    let server_change = prop_oneof![
        4 => (number.clone(), 1_u8..8).prop_map(|(n, name)| join(n, &format!("n{name}"))),
        4 => number.clone().prop_map(|n| join(n, &format!("n{n}"))),
        2 => number.clone().prop_map(away),
        2 => number.clone().prop_map(online),
        2 => (number.clone(), any::<bool>()).prop_map(|(n, operator)| {
            let by = if operator { RemoveReason::Operator } else { RemoveReason::Unreachable };
            remove(n, by)
        }),
        1 => (number.clone(), any::<bool>())
            .prop_map(|(n, master)| role(n, if master { Role::Master } else { Role::Replica })),
    ];
    let status = prop_oneof![
        Just(CopyStatus::Online),
        Just(CopyStatus::Online),
        Just(CopyStatus::Synchronizing),
        Just(CopyStatus::NotAvailable),
        Just(CopyStatus::Backup),
        Just(CopyStatus::Offline),
    ];
    let db = 0_u8..2;
    prop_oneof![
        12 => server_change.prop_map(Action::Plain),
        3 => (db.clone(), any::<u128>(), any_rules())
            .prop_map(|(db, id, rules)| Action::Create(db, DatabaseId(id), rules)),
        3 => (db.clone(), any_rules(), proptest::option::weighted(0.3, 0_u8..4))
            .prop_map(|(db, rules, dropped)| Action::Configure(db, rules, dropped)),
        1 => db.clone().prop_map(Action::Drop),
        2 => (db.clone(), 0_u8..4, any_shard_rules()).prop_map(|(d, s, r)| Action::AddShard(d, s, r)),
        1 => (db.clone(), 0_u8..4).prop_map(|(db, shard)| Action::DropShard(db, shard)),
        2 => (db, 0_u8..4, proptest::option::of(1_u8..8)).prop_map(|(d, s, o)| Action::Owner(d, s, o)),
        6 => (any::<usize>(), number.clone(), status).prop_map(|(l, n, s)| Action::Copy(l, n, s)),
        1 => (any::<usize>(), number.clone(), any::<bool>())
            .prop_map(|(log, n, offline)| Action::Offline(log, n, offline)),
        2 => (any::<usize>(), proptest::collection::vec(number.clone(), 1..4))
            .prop_map(|(log, nodes)| Action::LogInitialized(log, nodes)),
        2 => prop::sample::select(&["", "a", "b"][..]).prop_map(Action::Host),
        1 => number.prop_map(|n| {
            Action::Plain(ConfigCommand::Recover { cluster: ClusterId(n), survivors: [node(n)].into() })
        }).prop_filter("recoveries must be rare because they reset the cluster", |action| {
            matches!(action, Action::Plain(ConfigCommand::Recover { cluster, .. }) if cluster.0 == 1)
        }),
    ]
}

pub(crate) fn command(config: &Configuration, action: Action) -> ConfigCommand {
    let name = |db: u8| format!("db{db}");
    let id = |db: u8| config.databases.get(&name(db)).map_or(DatabaseId(0), |config| config.id);
    let shard = |number: u8| if number == 0 { MAIN.to_owned() } else { format!("s{number}") };
    let logs: Vec<LogId> = config.shards().map(|shard| shard.shard.log).collect();
    let log = |at: usize| logs.get(at % logs.len().max(1)).copied().unwrap_or(LogId(u64::MAX));
    match action {
        Action::Plain(command) => command,
        Action::Create(db, id, rules) => {
            ConfigCommand::CreateDatabase { name: name(db), id, rules: Box::new(rules) }
        }
        Action::Configure(db, rules, dropped) => ConfigCommand::Configure {
            name: name(db),
            id: id(db),
            rules: Box::new(rules),
            drop: dropped.map(shard).into_iter().collect(),
            based_on: None,
        },
        Action::Drop(db) => ConfigCommand::DropDatabase { name: name(db) },
        Action::AddShard(db, number, rules) => ConfigCommand::AddShard {
            name: name(db),
            id: id(db),
            shard: shard(number),
            rules: Box::new(rules),
        },
        Action::DropShard(db, number) => {
            ConfigCommand::DropShard { name: name(db), id: id(db), shard: shard(number) }
        }
        Action::Owner(db, number, owner) => ConfigCommand::SetOwner {
            name: name(db),
            id: id(db),
            shard: shard(number),
            owner: owner.map(|n| format!("n{n}")),
        },
        Action::Copy(at, number, status) => ConfigCommand::SetCopies(vec![CopyUpdate {
            log: log(at),
            node: node(number),
            status,
            observed_version: config.version,
        }]),
        Action::Offline(at, number, offline) => {
            ConfigCommand::SetOffline { log: log(at), node: node(number), offline }
        }
        Action::LogInitialized(at, numbers) => {
            ConfigCommand::LogInitialized { log: log(at), nodes: nodes(&numbers) }
        }
        Action::Host(text) => Secret::set(text),
    }
}

/// Checks the invariants of one configuration.
fn check(config: &Configuration) {
    let mut logs = BTreeSet::new();
    for (name, database) in config.databases.iter() {
        assert!(database.shards.contains_key(MAIN), "{name}");
        assert!(database.created <= config.version);
    }
    for shard in config.shards() {
        let (view, shard) = (shard, shard.shard);
        assert!(shard.log > LogId::CONFIGURATION && shard.log <= config.last_log);
        assert!(logs.insert(shard.log), "{:?} is used by two shards", shard.log);
        assert!(shard.revised <= config.version);
        let servers: Vec<NodeId> = view.servers().map(|(id, _)| id).collect();
        let set: BTreeSet<NodeId> = servers.iter().copied().collect();
        assert_eq!(servers.len(), set.len(), "a server is listed twice: {:?}", shard.placements);
        assert!(shard.copies.keys().eq(set.iter()), "{:?} {:?}", shard.copies, shard.placements);
        let markers =
            shard.placements.iter().filter(|place| **place == PlacementEntry::NewNode).count();
        assert!(markers <= 1 && !shard.placements.is_empty() || !set.is_empty() || markers == 1);
        for (id, status) in &shard.copies {
            let online = config.servers[id].status == ServerStatus::Online;
            let idle = matches!(status, CopyStatus::NotAvailable | CopyStatus::Offline);
            assert!(online || idle, "{status:?} on a server that is away");
        }
        if let Some(owner) = &shard.owner {
            let is_placed = shard.placements.contains(&PlacementEntry::Named(owner.clone()));
            assert!(is_placed, "owner {owner} is not in the placement");
        }
        if let Some(bootstrap) = &shard.bootstrap {
            check_bootstrap(bootstrap);
        }
        let masters: BTreeSet<NodeId> = view.masters().map(|(id, _)| id).collect();
        assert!(view.candidates().iter().all(|id| masters.contains(id)));
        if let Some(owner) = view.preferred_owner() {
            assert_eq!(shard.copies[&owner], CopyStatus::Online);
            assert!(view.may_own(owner) && Some(owner) == view.preferred_leader());
        }
    }
    let slots: BTreeSet<NodeId> = config.owner_slots.iter().copied().collect();
    assert_eq!(slots.len(), config.owner_slots.len(), "a server has two owner slots");
    assert!(config.servers.keys().all(|id| slots.contains(id)), "a server has no owner slot");
}

/// Checks that applying a database's own derived rules moves no copy.
fn check_rules_round_trip(config: &Configuration) {
    for (name, database) in config.databases.iter() {
        let command = ConfigCommand::Configure {
            name: name.clone(),
            id: database.id,
            rules: Box::new(DatabaseRules::of(database)),
            drop: BTreeSet::new(),
            based_on: None,
        };
        // The rules are rejected if none of the listed servers is left.
        let configured = after_or_same(config, &command);
        assert_eq!(copies_by_log(&configured), copies_by_log(config));
        for (old, new) in config.shards().zip(configured.shards()) {
            assert!(new.missing_servers().eq(old.missing_servers()));
        }
    }
}

fn check_bootstrap(bootstrap: &ShardBootstrap) {
    let first = &bootstrap.first.incoming;
    assert!(
        bootstrap.pending_voters.is_subset(&first.voters) && !bootstrap.pending_voters.is_empty()
    );
    assert!(first.tie_breaker.is_some_and(|tie| first.voters.contains(&tie)));
    assert!(bootstrap.led || bootstrap.pending_voters == first.voters, "the log may never start");
}

/// Checks the invariants between two consecutive versions.
fn check_step(before: &Configuration, after: &Configuration) {
    assert!(after.last_log >= before.last_log);
    let old: BTreeMap<LogId, (DatabaseId, &str, &Shard)> =
        before.shards().map(|s| (s.shard.log, (s.database.id, s.name, s.shard))).collect();
    for shard in after.shards() {
        let (view, shard) = (shard, shard.shard);
        let Some((database, name, prev)) = old.get(&shard.log) else {
            assert!(shard.log > before.last_log, "{:?} is reused", shard.log);
            let bootstrap = shard.bootstrap.as_ref().expect("a new shard has bootstrap state");
            assert_eq!(bootstrap.pending_voters, bootstrap.first.incoming.voters);
            let online = view.masters().filter(|(_, s)| s.status == ServerStatus::Online);
            let online: BTreeSet<NodeId> = online.map(|(id, _)| id).collect();
            assert_eq!(
                bootstrap.pending_voters, online,
                "the initial voters are the online masters"
            );
            assert!(online.iter().all(|id| shard.copies[id] == CopyStatus::Online));
            assert_eq!(view.preferred_leader(), bootstrap.first.incoming.tie_breaker);
            continue;
        };
        assert_eq!((*database, *name), (view.database.id, view.name));
        if let Some(next) = shard.bootstrap.as_ref() {
            let prev =
                prev.bootstrap.as_ref().expect("an existing shard must not be bootstrapped again");
            assert_eq!(next.first, prev.first, "constant");
            assert!(
                next.pending_voters.is_subset(&prev.pending_voters),
                "the pending voters only shrink"
            );
            assert!(next.led >= prev.led);
        }
    }
}

fn check_sequence(actions: Vec<Action>) -> Result<(), TestCaseError> {
    let mut config = Some(cluster(&["n1", "n2", "n3"]));
    let mut log_owners: BTreeMap<LogId, (DatabaseId, String)> = BTreeMap::new();
    for action in actions {
        let before = config.clone().unwrap();
        let command = command(&before, action);
        let problems = problems(&before, &command);
        let result = apply(&mut config, &command);
        let after = config.as_ref().unwrap();
        match result {
            Ok(_) if !problems.is_empty() => prop_assert!(false, "{:?}", problems),
            Ok(Applied::Changed) => prop_assert_eq!(after.version, before.version.next()),
            Ok(Applied::Unchanged) => prop_assert_eq!(after, &before),
            Err(rejection) => {
                prop_assert_eq!(after, &before);
                prop_assert_eq!(problems.first(), Some(&rejection));
                prop_assert!(rejection.to_string().len() < 400);
            }
        }
        check(after);
        check_rules_round_trip(after);
        check_step(&before, after);
        for shard in after.shards() {
            let is = (shard.database.id, shard.name.to_owned());
            let first = log_owners.entry(shard.shard.log).or_insert_with(|| is.clone());
            prop_assert_eq!(first, &is, "the log belonged to another shard");
        }
        let bytes = quorate_codec::encode(after);
        prop_assert_eq!(&quorate_codec::decode::<Configuration>(&bytes).unwrap(), after);
    }
    Ok(())
}

// Two tests, so that two cores share the cases.
proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]
    #[test]
    fn invariants_hold_for_any_command_sequence_first_part(
        actions in proptest::collection::vec(any_action(), 1..80)
    ) {
        check_sequence(actions)?;
    }

    #[test]
    fn invariants_hold_for_any_command_sequence_second_part(
        actions in proptest::collection::vec(any_action(), 1..80)
    ) {
        check_sequence(actions)?;
    }
}
