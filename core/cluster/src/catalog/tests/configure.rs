//! Reconfiguring a running database.

use super::*;

#[test]
fn changing_settings_leaves_shards_unchanged() {
    let config = after(&cluster(&["a", "b"]), &create(&rules(&[("notes", "b +")])));
    let mut db_rules = rules(&[("notes", "b +")]);
    db_rules.settings.write_quorum = QuorumRule::All;
    db_rules.settings.host_settings = Some(HostValue::new(&1));
    db_rules.settings.auto_deploy = false;
    let changed = after(&config, &configure(&db_rules));
    assert_eq!(shard(&changed, "notes").write_quorum(), QuorumRule::All);
    for (old, new) in config.shards().zip(changed.shards()) {
        assert_eq!(old.shard, new.shard);
    }
    assert_unchanged(&changed, &configure(&db_rules));
}

#[test]
fn move_keeps_the_log_and_the_copies_that_stay() {
    let config = after(&cluster(&["a", "b", "c"]), &create(&rules(&[("notes", "a b")])));
    let command = configure(&rules(&[("notes", "c b x")]));
    let changed = after(&config, &command);
    let notes = shard(&changed, "notes").shard;
    assert_eq!(notes.copies[&node(3)], CopyStatus::NotAvailable);
    assert_eq!(notes.copies[&node(2)], CopyStatus::Online, "a copy that stays keeps its status");
    assert_eq!(notes.log, shard(&config, "notes").shard.log);
}

#[test]
fn copy_placed_again_must_come_online_again() {
    let config = after(&cluster(&["a", "b"]), &create(&rules(&[("notes", "a b")])));
    let without = after(&config, &configure(&rules(&[("notes", "a")])));
    let with = after(&without, &configure(&rules(&[("notes", "a b")])));
    assert_eq!(shard(&with, "notes").shard.copies[&node(2)], CopyStatus::NotAvailable);
    let late = ConfigCommand::SetCopies(vec![CopyUpdate {
        log: shard(&with, "notes").shard.log,
        node: node(2),
        status: CopyStatus::Online,
        observed_version: without.version,
    }]);
    assert!(matches!(refused(&with, &late), Rejection::StaleCopyStatus { .. }));
}

#[test]
fn new_node_marker_expands_to_all_servers_in_stable_order() {
    let config = after(&cluster(&["a", "b", "c"]), &create(&rules(&[("notes", "+")])));
    let config = after(&config, &configure(&rules(&[("notes", "c +")])));
    assert_eq!(placed(&config, "notes"), "c a b +");
    let config = after(&config, &join(4, "d"));
    let config = after(&config, &configure(&rules(&[("notes", "+")])));
    let order = placed(&config, "notes");
    assert_eq!(order, "a b d c +", "servers already added by the marker come first");
    let config = after(&config, &configure(&rules(&[("notes", "b")])));
    assert_eq!(placed(&config, "notes"), "b");
}

#[test]
fn rules_add_shards_and_unnamed_shards_follow_the_wildcard() {
    let config = after(&cluster(&["a", "b"]), &create(&rules(&[("notes", "a")])));
    let mut db_rules = rules(&[("mail", "b")]);
    db_rules.settings.placements = places("b a");
    let config = after(&config, &configure(&db_rules));
    assert_eq!(placed(&config, "notes"), "b a");
    assert_eq!(shard(&config, "mail").shard.log, config.last_log);
    let config = after(&config, &add_shard("late", &Default::default()));
    assert_eq!(placed(&config, "late"), "b a");
}

#[test]
fn invalid_rules_change_nothing_and_name_the_shard() {
    let config = after(&cluster(&["a", "b"]), &create(&rules(&[("notes", "a b")])));
    let (database, shard) = ("demo".to_owned(), "notes".to_owned());
    let servers = vec!["x".to_owned()];
    let expected = Rejection::NoListedServerExists { database, shard, servers };
    assert_eq!(refused(&config, &configure(&rules(&[("notes", "x")]))), expected);
    let (database, shard) = ("demo".to_owned(), "notes".to_owned());
    let no_place = configure(&rules(&[("notes", "")]));
    assert_eq!(refused(&config, &no_place), Rejection::EmptyPlacement { database, shard });
    let mut db_rules = DatabaseRules::default();
    db_rules.settings.owner = Some("c".to_owned());
    let (database, shard, owner) = ("demo".to_owned(), "main".to_owned(), "c".to_owned());
    let expected = Rejection::OwnerNotListed { database, shard, owner };
    assert_eq!(refused(&config, &configure(&db_rules)), expected);
    let other = ConfigCommand::Configure {
        name: "demo".to_owned(),
        id: DatabaseId(5),
        rules: Box::default(),
        drop: BTreeSet::new(),
        based_on: None,
    };
    assert_eq!(refused(&config, &other), Rejection::DatabaseRecreated { name: "demo".to_owned() });
    assert_ne!(DEMO, DatabaseId(5));
}

fn dropping(db_rules: &DatabaseRules, shards: &[&str]) -> ConfigCommand {
    let ConfigCommand::Configure { name, id, rules, .. } = configure(db_rules) else {
        unreachable!()
    };
    let drop = shards.iter().map(|shard| (*shard).to_owned()).collect();
    ConfigCommand::Configure { name, id, rules, drop, based_on: None }
}

#[test]
fn shard_is_dropped_only_when_listed_explicitly() {
    let config = after(&cluster(&["a", "b"]), &create(&rules(&[("notes", "a b"), ("mail", "b")])));
    let left_out = after(&config, &configure(&rules(&[("mail", "b")])));
    assert!(left_out.shard("demo", "notes").is_some(), "omitting a shard does not drop it");
    let command = dropping(&rules(&[("mail", "b")]), &["notes"]);
    let dropped = after(&config, &command);
    assert!(dropped.shard("demo", "notes").is_none());
    assert_eq!(dropped.databases.shard_count(), config.databases.shard_count() - 1);
    let recreated = after(&dropped, &configure(&rules(&[("notes", "a b"), ("mail", "b")])));
    assert_ne!(shard(&recreated, "notes").shard.log, shard(&config, "notes").shard.log);
    let named = dropping(&rules(&[("notes", "a")]), &["notes"]);
    let (database, shard_name) = ("demo".to_owned(), "notes".to_owned());
    let expected = Rejection::DroppedAndNamed { database, shard: shard_name };
    assert_eq!(refused(&config, &named), expected);
    let main = dropping(&rules(&[]), &[MAIN]);
    assert!(matches!(refused(&config, &main), Rejection::MainShard { .. }));
    let nothing = dropping(&rules(&[]), &["nothing"]);
    assert!(matches!(refused(&config, &nothing), Rejection::UnknownShard { .. }));
}

#[test]
fn problems_reports_every_invalid_shard() {
    let config = after(&cluster(&["a", "b"]), &create(&rules(&[])));
    let mut db_rules = rules(&[("mail", "x"), ("notes", ""), ("fine", "a b"), ("own", "a")]);
    db_rules.shards.get_mut("own").unwrap().owner = Some("b".to_owned());
    db_rules.shards.get_mut("fine").unwrap().write_quorum = Some(QuorumRule::Count(3));
    let reported: Vec<String> =
        problems(&config, &configure(&db_rules)).iter().map(ToString::to_string).collect();
    assert_eq!(reported.len(), 4, "{reported:?}");
    for (message, named) in reported.iter().zip(["'fine'", "'mail'", "'notes'", "'own'"]) {
        assert!(message.contains(named), "{message}");
    }
    assert_eq!(problems(&config, &configure(&rules(&[("notes", "a")]))), []);
    let dropped = after(&config, &ConfigCommand::DropDatabase { name: "demo".to_owned() });
    let errors = problems(&dropped, &configure(&db_rules));
    assert_eq!(errors, [Rejection::UnknownDatabase { name: "demo".to_owned() }]);
}

#[test]
fn rules_derived_from_a_database_reproduce_it() {
    let mut db_rules = rules(&[("notes", "b +"), ("mail", "a")]);
    db_rules.shards.get_mut("mail").unwrap().write_quorum = Some(QuorumRule::All);
    db_rules.settings.host_settings = Some(HostValue::new(&1));
    let config = after(&cluster(&["a", "b", "c"]), &create(&db_rules));
    let mut expected = db_rules.clone();
    expected.shards.insert(MAIN.to_owned(), Default::default());
    let reported = |config: &Configuration| DatabaseRules::of(&config.databases["demo"]);
    assert_eq!(reported(&config), expected);
    let owned = after(&config, &set_owner(MAIN, Some("c")));
    let reported = reported(&owned);
    assert_eq!(reported.shards[MAIN].placements, Some(places("c +")));
    assert_eq!(reported.shards[MAIN].owner.as_deref(), Some("c"));
    let reapplied = after(&owned, &dropping(&reported, &[]));
    assert_eq!(copies_by_log(&reapplied), copies_by_log(&owned));
    assert!(
        reapplied.shards().map(|it| it.candidates()).eq(owned.shards().map(|it| it.candidates()))
    );
    assert_eq!(BTreeSet::from_iter(reported.shards.into_keys()).len(), 3);
}

/// The response may be lost, and a retry could drop a newer shard of the same name.
#[test]
fn configure_that_drops_a_shard_is_not_retried() {
    let rules = DatabaseRules::default();
    assert!(!dropping(&rules, &[]).is_unsafe_to_retry());
    assert!(dropping(&rules, &["mail"]).is_unsafe_to_retry());
}

#[test]
fn change_does_not_undo_one_that_it_has_not_seen() {
    let config = after(&cluster(&["a"]), &create(&DatabaseRules::default()));
    let seen = DatabaseRules::of(&config.databases["demo"]);
    let change = |edit: fn(&mut Settings)| {
        let (mut rules, based_on) = (Box::new(seen.clone()), Some(seen.checksum()));
        edit(&mut rules.settings);
        ConfigCommand::Configure { name: "demo".into(), id: DEMO, rules, drop: [].into(), based_on }
    };
    let quota = change(|settings| settings.host_settings = Some(HostValue::new(&5)));
    let config = after(&config, &quota);
    assert_unchanged(&config, &quota);
    let rejection = refused(&config, &change(|settings| settings.read_your_writes = false));
    assert_eq!(rejection, Rejection::SettingsChanged { name: "demo".into() });
}
