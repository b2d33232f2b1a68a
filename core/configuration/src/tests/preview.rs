//! Previews of the changes to a database.

use super::*;

/// Parses a space-separated server list in which `+` stands for `<NEW_NODE>`.
fn places(text: &str) -> Vec<PlacementRule> {
    let rule = |name: &str| {
        if name == "+" { PlacementRule::NewNode } else { PlacementRule::Server(name.to_owned()) }
    };
    text.split(' ').map(rule).collect()
}

/// Rules for these shards, each given as a name and a server list.
fn rules(shards: &[(&str, &str)]) -> DatabaseRules {
    let on = |list| ShardRules { placements: Some(places(list)), ..ShardRules::default() };
    let shards = shards.iter().map(|(name, list)| ((*name).to_owned(), on(list))).collect();
    DatabaseRules { shards, ..DatabaseRules::default() }
}

fn example() -> DatabaseRules {
    let mut example = rules(&[
        ("client_usa", "usa europe"),
        ("client_europe", "europe"),
        ("client_china", "china usa europe"),
    ]);
    example.settings.placements = places("usa +");
    example
}

#[test]
fn preview_shows_where_new_shards_go() {
    let config = cluster(&["usa", "europe"]);
    let moves = preview(&config, &create(&example())).unwrap();
    let shown: Vec<String> = moves.iter().map(ToString::to_string).collect();
    assert_eq!(
        shown,
        [
            "demo/client_china: is new; on usa, europe; waiting for china; owner usa (was none)",
            "demo/client_europe: is new; on europe; owner europe (was none)",
            "demo/client_usa: is new; on usa, europe; owner usa (was none)",
            "demo/main: is new; on usa, europe; owner usa (was none)",
        ]
    );
}

#[test]
fn preview_shows_a_shard_move() {
    let config = after(&cluster(&["a", "b", "c"]), &create(&rules(&[("notes", "a b")])));
    let command = configure(&rules(&[("notes", "c b x")]));
    let moves = preview(&config, &command).unwrap();
    let [moves] = moves.as_slice() else { panic!("{moves:?}") };
    assert_eq!((moves.database.as_str(), moves.shard.as_str()), ("demo", "notes"));
    assert_eq!((moves.gains.clone(), moves.loses.clone()), (vec!["c".into()], vec!["a".into()]));
    assert_eq!(moves.awaited, ["x"]);
    assert_eq!(moves.presence, ShardPresence::Kept);
    assert_eq!(moves.owner_before.as_deref(), Some("a"));
    assert_eq!(moves.owner_after.as_deref(), Some("b"), "c is not online yet");
    let expected = "demo/notes: on c; no longer on a; waiting for x; owner b (was a)";
    assert_eq!(moves.to_string(), expected);
}

#[test]
fn preview_is_empty_if_only_settings_change() {
    let mut rules = rules(&[("notes", "a b")]);
    let config = after(&cluster(&["a", "b"]), &create(&rules));
    rules.settings.write_quorum = QuorumRule::All;
    assert_eq!(preview(&config, &configure(&rules)), Ok(Vec::new()));
}

#[test]
fn preview_shows_drops_and_owner_changes() {
    let config = after(&cluster(&["a", "b"]), &create(&rules(&[("notes", "a b")])));
    let (name, shard, owner) = ("demo".into(), "notes".into(), Some("b".into()));
    let owned =
        preview(&config, &ConfigCommand::SetOwner { name, id: DEMO, shard, owner }).unwrap();
    assert_eq!(owned[0].to_string(), "demo/notes: owner b (was a)");
    let drop = ConfigCommand::DropDatabase { name: "demo".to_owned() };
    let moves = preview(&config, &drop).unwrap();
    let is_dropped = |change: &ShardChange| change.presence == ShardPresence::Dropped;
    assert!(moves.iter().all(|change| is_dropped(change) && !change.loses.is_empty()));
    assert_eq!(moves.len(), 2);
    // Recreated under the same name: the old shards are dropped and new ones are added.
    let recreated = after(&after(&config, &drop), &create(&rules(&[("notes", "a b")])));
    let presence: Vec<ShardPresence> =
        placement_changes(&config, &recreated).iter().map(|moves| moves.presence).collect();
    assert_eq!(presence, [ShardPresence::Dropped, ShardPresence::Added].repeat(2));
}
