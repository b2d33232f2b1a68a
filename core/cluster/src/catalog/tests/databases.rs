//! Creating, changing and dropping databases and shards.

use super::*;

fn names() -> (String, String) {
    ("demo".to_owned(), "notes".to_owned())
}

#[test]
fn default_database_has_one_online_shard_on_every_server() {
    let config = after(&cluster(&["a", "b", "c"]), &create(&DatabaseRules::default()));
    let database = &config.databases["demo"];
    assert_eq!(database.shards.keys().collect::<Vec<_>>(), ["main"]);
    assert_eq!((database.id, database.created), (DEMO, config.version));
    let main = shard(&config, "main");
    assert_eq!(placed(&config, "main"), "a b c +");
    assert_eq!((main.shard.log, config.last_log), (LogId(1), LogId(1)));
    assert!(main.shard.copies.values().all(|status| *status == CopyStatus::Online));
    assert_eq!(main.write_quorum(), QuorumRule::Majority);
    assert_eq!(config.shard_of(LogId(1)).unwrap().name, "main");
}

#[test]
fn wildcard_rules_apply_to_shards_without_their_own() {
    let mut db_rules = rules(&[("notes", "c b"), ("internal", "z"), ("index", "z"), ("*", "z")]);
    db_rules.settings.placements = places("b +");
    db_rules.settings.owner = Some("a".to_owned());
    db_rules.settings.write_quorum = QuorumRule::All;
    let mail = ShardRules { write_quorum: Some(QuorumRule::Count(2)), ..ShardRules::default() };
    db_rules.shards.insert("mail".to_owned(), mail);
    let config = after(&cluster(&["a", "b", "c"]), &create(&db_rules));
    let all: Vec<&str> = config.shards().map(|shard| shard.name).collect();
    assert_eq!(all, ["mail", "main", "notes"], "internal and index are not shards");
    assert_eq!(placed(&config, "main"), "b a c +");
    assert_eq!(shard(&config, "main").preferred_owner(), Some(node(1)));
    assert_eq!(placed(&config, "notes"), "c b");
    let notes = shard(&config, "notes").shard;
    assert_eq!(notes.owner, None, "a shard with its own servers does not inherit the owner");
    assert_eq!(shard(&config, "mail").write_quorum(), QuorumRule::Count(2));
    assert_eq!(shard(&config, "notes").write_quorum(), QuorumRule::All);
}

#[test]
fn recreated_database_gets_a_new_id_and_new_logs() {
    let db_rules = rules(&[("notes", "+")]);
    let first = after(&cluster(&["a", "b"]), &create(&db_rules));
    let dropped = after(&first, &ConfigCommand::DropDatabase { name: "demo".to_owned() });
    assert_eq!(dropped.last_log, first.last_log, "log ids stay used after a drop");
    let rules = Box::new(db_rules);
    let id = DatabaseId(2);
    let again = ConfigCommand::CreateDatabase { name: "demo".to_owned(), id, rules };
    let second = after(&dropped, &again);
    assert!(logs(&second).iter().all(|log| !logs(&first).contains(log)));
    assert_eq!(second.databases["demo"].id, DatabaseId(2));
    // Commands for the first database do not affect the second.
    let other = Rejection::DatabaseRecreated { name: "demo".to_owned() };
    assert_eq!(refused(&second, &set_owner("notes", Some("a"))), other);
    assert_eq!(refused(&second, &drop_shard("notes")), other);
    let late = log_initialized(&first, "notes", &[1, 2]);
    assert_eq!(refused(&second, &late), Rejection::UnknownLog { log: LogId(2) });
}

#[test]
fn recreated_shard_gets_a_new_log() {
    let config = after(&cluster(&["a"]), &create(&rules(&[("notes", "+")])));
    let log = shard(&config, "notes").shard.log;
    let config = after(&config, &drop_shard("notes"));
    let config = after(&config, &add_shard("notes", &ShardRules::default()));
    assert!(shard(&config, "notes").shard.log > log);
}

#[test]
fn database_and_shard_names_are_case_insensitive() {
    let config = after(&cluster(&["a"]), &create(&rules(&[("notes", "+")])));
    let again = create_database("DEMO", DatabaseId(9));
    assert_eq!(refused(&config, &again), Rejection::DatabaseExists { name: "demo".to_owned() });
    let (database, shard) = names();
    let taken = Rejection::ShardExists { database, shard };
    assert_eq!(refused(&config, &add_shard("Notes", &ShardRules::default())), taken);
    let twice = create(&rules(&[("a", "+"), ("A", "+")]));
    let (database, shard) = ("demo".to_owned(), "A".to_owned());
    assert_eq!(refused(&cluster(&["a"]), &twice), Rejection::ShardExists { database, shard });
}

#[test]
fn names_that_are_invalid_as_directories_are_rejected() {
    let config = cluster(&["a"]);
    for name in ["", "a/b", "a.b", "..", &"x".repeat(65)] {
        let command = create_database(name, DEMO);
        assert!(matches!(refused(&config, &command), Rejection::BadDatabaseName { .. }));
        if !name.is_empty() {
            let refused = refused(&config, &create(&rules(&[(name, "+")])));
            let (database, shard) = ("demo".to_owned(), name.to_owned());
            assert_eq!(refused, Rejection::BadShardName { database, shard });
        }
    }
    let config = after(&config, &create(&DatabaseRules::default()));
    let refused = refused(&config, &add_shard("Internal", &ShardRules::default()));
    assert!(matches!(refused, Rejection::BadShardName { .. }));
}

#[test]
fn invalid_placements_are_rejected_and_name_the_shard() {
    let config = after(&cluster(&["a", "b", "r"]), &role(3, Role::Replica));
    let refused_with = |notes: ShardRules| {
        let mut db_rules = DatabaseRules::default();
        db_rules.shards.insert("notes".to_owned(), notes);
        refused(&config, &create(&db_rules))
    };
    let (database, shard) = names();
    assert_eq!(refused_with(on("")), Rejection::EmptyPlacement { database, shard });
    let (database, shard) = names();
    let many: Vec<String> = (0..66).map(|number| format!("x{number}")).collect();
    let too_many = Rejection::PlacementTooLarge { database, shard, requested: 66, max: 64 };
    assert_eq!(refused_with(on(&many.join(" "))), too_many);
    let (database, shard) = names();
    let servers = vec!["x".to_owned(), "y".to_owned()];
    let expected = Rejection::NoListedServerExists { database, shard, servers };
    assert_eq!(refused_with(on("x y")), expected);
    let (database, shard) = names();
    assert_eq!(refused_with(on("r x")), Rejection::NoMaster { database, shard });
    let (database, shard) = names();
    let owned = ShardRules { owner: Some("b".to_owned()), ..on("a") };
    let owner = "b".to_owned();
    assert_eq!(refused_with(owned), Rejection::OwnerNotListed { database, shard, owner });
    let (database, shard) = names();
    let owned = ShardRules { owner: Some("r".to_owned()), ..on("a r") };
    let owner = "r".to_owned();
    assert_eq!(refused_with(owned), Rejection::OwnerIsReplica { database, shard, owner });
    for (key, write, read) in [("writeQuorum", 3, 1), ("readQuorum", 2, 4)] {
        let (database, shard) = names();
        let quorums = ShardRules {
            write_quorum: Some(QuorumRule::Count(write)),
            read_quorum: Some(QuorumRule::Count(read)),
            ..on("a b r")
        };
        let (key, requested) = (key.to_owned(), write.max(read));
        let expected =
            Rejection::QuorumTooLarge { database, shard, key, requested, max_masters: 2 };
        assert_eq!(refused_with(quorums), expected);
    }
    assert!(matches!(refused_with(on("a b.c")), Rejection::BadName { .. }));
    let mut bad = DatabaseRules::default();
    bad.settings.roles.insert("no/name".to_owned(), Role::Master);
    assert!(matches!(refused(&config, &create(&bad)), Rejection::BadName { .. }));
}

#[test]
fn quorum_may_count_a_server_that_has_not_joined() {
    let mut db_rules = rules(&[("notes", "a x")]);
    db_rules.settings.write_quorum = QuorumRule::Count(2);
    let config = after(&cluster(&["a"]), &create(&db_rules));
    assert_eq!(placed(&config, "notes"), "a [x]");
    assert_eq!(shard(&config, "notes").missing_servers().collect::<Vec<_>>(), ["x"]);
    assert_eq!(placed(&config, "main"), "a +", "the marker allows any quorum");
}

#[test]
fn shard_without_an_online_master_is_not_created() {
    let config = after(&cluster(&["a", "b"]), &away(2));
    let (database, shard) = names();
    let away = vec!["b".to_owned()];
    let expected = Rejection::NoMasterOnline { database, shard, away };
    assert_eq!(refused(&config, &create(&rules(&[("notes", "b")]))), expected);
}

#[test]
fn shard_does_not_move_to_masters_that_are_all_away() {
    let config = after(&cluster(&["a", "b"]), &create(&rules(&[("notes", "a")])));
    let config = after(&config, &away(2));
    let (database, shard) = names();
    let expected = Rejection::NoMasterOnline { database, shard, away: vec!["b".to_owned()] };
    assert_eq!(refused(&config, &configure(&rules(&[("notes", "b")]))), expected);
    let both = after(&config, &configure(&rules(&[("notes", "b a")])));
    assert_eq!(placed(&both, "notes"), "b a");
}

#[test]
fn database_roles_can_demote_but_not_promote() {
    let mut db_rules = rules(&[("notes", "b a r")]);
    db_rules.settings.roles =
        [("b".to_owned(), Role::Replica), ("r".to_owned(), Role::Master)].into();
    let config = after(&cluster(&["a", "b", "r"]), &role(3, Role::Replica));
    let config = after(&config, &create(&db_rules));
    let masters: Vec<_> = shard(&config, "notes").masters().map(|(id, _)| id).collect();
    assert_eq!(masters, [node(1)]);
    // An operator's promotion overrides the database's roles.
    let config = after(&config, &role(2, Role::Master));
    let masters: Vec<_> = shard(&config, "notes").masters().map(|(id, _)| id).collect();
    assert_eq!(masters, [node(2), node(1)]);
}

#[test]
fn main_and_unknown_shards_cannot_be_dropped() {
    let config = after(&cluster(&["a"]), &create(&DatabaseRules::default()));
    let database = "demo".to_owned();
    assert_eq!(refused(&config, &drop_shard("main")), Rejection::MainShard { database });
    let (database, shard) = names();
    assert_eq!(refused(&config, &drop_shard("notes")), Rejection::UnknownShard { database, shard });
    let (database, shard) = names();
    let unknown = Rejection::UnknownShard { database, shard };
    assert_eq!(refused(&config, &set_owner("notes", None)), unknown);
    let nowhere = refused(&cluster(&["a"]), &configure(&DatabaseRules::default()));
    assert_eq!(nowhere, Rejection::UnknownDatabase { name: "demo".to_owned() });
}

#[test]
fn last_complete_copy_cannot_be_removed() {
    let config = after(&cluster(&["a", "b", "c"]), &create(&rules(&[("notes", "b c")])));
    let config = after(&config, &away(3));
    let (database, shard) = names();
    let last = Rejection::LastCopy { server: "b".to_owned(), database, shard };
    assert_eq!(refused(&config, &remove(2, RemoveReason::Operator)), last);
    assert_eq!(refused(&config, &role(2, Role::Replica)), last);
    // The server without a complete copy can be removed, which leaves the other as the last one.
    let without = after(&config, &remove(3, RemoveReason::Operator));
    assert_eq!(refused(&without, &remove(2, RemoveReason::Operator)), last);
    // With both away, neither is removed automatically, even though they are dynamic: either may
    // hold writes that the other lacks, and would return without data.
    let down = after(&config, &away(2));
    for number in [2, 3] {
        for reason in [RemoveReason::Unreachable, RemoveReason::Left] {
            let rejection = refused(&down, &remove(number, reason));
            assert!(matches!(rejection, Rejection::LastCopy { .. }), "{rejection}");
            assert!(!down.is_auto_removable(node(number), |_| true));
        }
    }
    let returned = after(&down, &online(3));
    let online = set_copy(&returned, "notes", 3, CopyStatus::Synchronizing);
    let returned = after(&returned, &online);
    let online = set_copy(&returned, "notes", 3, CopyStatus::Online);
    let online = after(&returned, &online);
    let down = after(&online, &remove(2, RemoveReason::Unreachable));
    assert_eq!(placed(&down, "notes"), "[b] c");
}

#[test]
fn master_needed_by_a_fixed_quorum_cannot_be_demoted() {
    let mut db_rules = rules(&[("notes", "a b")]);
    db_rules.settings.write_quorum = QuorumRule::Count(2);
    let config = after(&cluster(&["a", "b", "c"]), &create(&db_rules));
    let (database, shard) = names();
    let key = "writeQuorum".to_owned();
    let expected = Rejection::QuorumTooLarge { database, shard, key, requested: 2, max_masters: 1 };
    assert_eq!(refused(&config, &role(2, Role::Replica)), expected);
    assert_eq!(after(&config, &role(3, Role::Replica)).servers[&node(3)].role, Role::Replica);
}

#[test]
fn renamed_server_keeps_its_placements_ownership_and_role() {
    let mut db_rules = rules(&[("notes", "a b")]);
    db_rules.settings.roles.insert("b".to_owned(), Role::Replica);
    db_rules.settings.placements = places("b a + x");
    let config = after(&cluster(&["a", "b"]), &create(&db_rules));
    let config = after(&config, &set_owner("notes", Some("a")));
    let renamed = after(&after(&config, &join(1, "a2")), &join(2, "b2"));
    assert_eq!(placed(&renamed, "notes"), "a2 b2");
    let settings = &renamed.databases["demo"].settings;
    assert_eq!(settings.placements, places("b2 a2 + x"));
    assert_eq!(settings.roles.get("b2"), Some(&Role::Replica));
    assert_eq!(shard(&renamed, "notes").preferred_owner(), Some(node(1)));
    let kept = shard(&config, "notes").shard.copies.clone();
    assert_eq!(shard(&renamed, "notes").shard.copies, kept);
    // The server takes the entry for its new name and is not listed twice.
    let renamed = after(&config, &join(2, "x"));
    assert_eq!(placed(&renamed, "main"), "x a +");
}

#[test]
fn copies_become_unavailable_when_their_server_goes_away() {
    let config = after(&cluster(&["a", "b"]), &create(&rules(&[("notes", "+")])));
    let b_away = after(&config, &away(2));
    for shard in b_away.shards() {
        assert_eq!(shard.shard.copies[&node(2)], CopyStatus::NotAvailable);
        assert_eq!(shard.shard.copies[&node(1)], CopyStatus::Online);
        assert_eq!(shard.shard.revised, b_away.version);
    }
}

#[test]
fn unchanged_databases_are_shared_between_versions() {
    let config = after(&cluster(&["a", "b"]), &create(&DatabaseRules::default()));
    let second = after(&config, &create_database("other", DatabaseId(2)));
    let (old, new) = (&config.databases["demo"], &second.databases["demo"]);
    assert!(std::sync::Arc::ptr_eq(old, new));
}

#[test]
fn static_owner_is_listed_by_name_and_can_be_cleared() {
    let config = after(&cluster(&["a", "b"]), &create(&DatabaseRules::default()));
    let owned = after(&config, &set_owner("main", Some("b")));
    assert_eq!(shard(&owned, "main").preferred_owner(), Some(node(2)));
    let removed = after(&owned, &remove(2, RemoveReason::Unreachable));
    assert_eq!(placed(&removed, "main"), "a [b] +", "a dynamic owner stays listed too");
    assert_unchanged(&owned, &set_owner("main", Some("b")));
    assert_eq!(shard(&after(&owned, &set_owner("main", None)), "main").shard.owner, None);
    let (database, shard) = ("demo".to_owned(), "main".to_owned());
    let owner = "x".to_owned();
    let expected = Rejection::OwnerNotListed { database, shard, owner };
    assert_eq!(refused(&config, &set_owner("main", Some("x"))), expected);
}

#[test]
fn default_settings_match_the_default_file() {
    let settings = Settings::default();
    assert_eq!(settings.placements, [PlacementRule::NewNode]);
    assert_eq!(QuorumRule::Majority.copies(4), 3);
    assert_eq!(QuorumRule::Majority.copies(1), 1);
    assert_eq!(QuorumRule::All.copies(5), 5);
    assert_eq!(QuorumRule::Count(0).copies(5), 1);
    let distinct: BTreeSet<usize> = (1..=7).map(|n| QuorumRule::Majority.copies(n)).collect();
    assert_eq!(distinct, BTreeSet::from([1, 2, 3, 4]));
}
