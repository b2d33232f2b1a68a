//! Databases with a number of copies: where they start, how they move, and what is refused.

use proptest::prelude::*;

use super::*;

fn with_copies(copies: u8) -> DatabaseRules {
    DatabaseRules {
        settings: Settings { copies: Some(copies), ..Settings::default() },
        ..DatabaseRules::default()
    }
}

fn local(copies: Option<u8>) -> DatabaseRules {
    let settings = Settings { copies, commits_in_zone: true, ..Settings::default() };
    DatabaseRules { settings, ..DatabaseRules::default() }
}

/// Adds a static server for each letter of `zones`, which names its zone.
fn grown(config: &Configuration, zones: &str) -> Configuration {
    zones.chars().fold(config.clone(), |config, zone| {
        let number = config.servers.len() as u128 + 1;
        in_zone(&after(&config, &join(number, &format!("n{number}"))), number, zone)
    })
}

fn in_zone(config: &Configuration, number: u128, zone: char) -> Configuration {
    after(config, &ConfigCommand::SetZone { node: node(number), zone: Some(zone.into()) })
}

fn zoned(zones: &str) -> Configuration {
    let first = in_zone(&bootstrapped(1, Defaults::default()), 1, zones.chars().next().unwrap());
    grown(&first, &zones[1..])
}

/// Creates `count` databases whose logs have started.
fn filled(config: &Configuration, count: u128, rules: &DatabaseRules) -> Configuration {
    (0..count).fold(config.clone(), |config, number| {
        let (name, id, rules) =
            (format!("db{number}"), DatabaseId(number), Box::new(rules.clone()));
        let config = after(&config, &ConfigCommand::CreateDatabase { name, id, rules });
        let nodes = config.servers.keys().copied().collect();
        after(&config, &ConfigCommand::LogInitialized { log: config.last_log, nodes })
    })
}

fn prospects(config: &Configuration, lost: &[u128]) -> Prospects {
    let online = config.servers.iter().filter(|(_, it)| it.status == ServerStatus::Online);
    let receptive = online.map(|(node, _)| (*node, u64::MAX)).collect();
    Prospects { lost: nodes(lost), receptive, ..Prospects::default() }
}

/// The next steps, if every copy has 40 bytes.
fn next_steps(
    config: &Configuration,
    prospects: &Prospects,
    arrivals_max: usize,
) -> Vec<PlacementStep> {
    plan_placement(config, prospects, &|_| 40, arrivals_max)
}

/// Runs the placer until it is done, as if every copy arrived. Returns the number of added copies too.
fn settled(config: &Configuration, lost: &[u128]) -> (Configuration, usize) {
    let (mut config, mut added) = (config.clone(), 0);
    for _ in 0..1_000 {
        let steps = next_steps(&config, &prospects(&config, lost), 4);
        if steps.is_empty() {
            return (config, added);
        }
        added += steps.iter().filter(|step| step.kind == StepKind::Add).count();
        config = arrived(&after(&config, &ConfigCommand::Place(steps)));
    }
    panic!("the copies keep moving");
}

/// Runs the placer until it waits, while no copy arrives.
fn at_rest(config: &Configuration) -> Configuration {
    let mut config = config.clone();
    for _ in 0..100 {
        let steps = next_steps(&config, &prospects(&config, &[]), 4);
        if steps.is_empty() {
            return config;
        }
        config = after(&config, &ConfigCommand::Place(steps));
    }
    panic!("the placer keeps undoing its own steps");
}

/// Completes one arriving copy of each shard. Its change makes the updates of the others stale.
fn arrived(config: &Configuration) -> Configuration {
    let arrivals =
        config.shards().flat_map(|it| it.arrivals().map(move |node| (it.shard.log, node)));
    let (status, observed_version) = (CopyStatus::Online, config.version);
    let updates = arrivals.map(|(log, node)| CopyUpdate { log, node, status, observed_version });
    after(config, &ConfigCommand::SetCopies(updates.collect()))
}

fn loads(config: &Configuration) -> Vec<usize> {
    config.servers.keys().map(|node| config.databases.copies_on(*node)).collect()
}

/// The sorted zones of each shard's servers.
fn zones(config: &Configuration) -> BTreeSet<String> {
    let of = |shard: ShardRef<'_>| {
        let mut zones = Vec::from_iter(shard.servers().filter_map(|(_, it)| it.zone.clone()));
        zones.sort();
        zones.concat()
    };
    config.shards().map(of).collect()
}

fn drain(number: u128) -> ConfigCommand {
    ConfigCommand::Operator { node: node(number), name: None, change: OperatorChange::Drain(true) }
}

#[test]
fn new_servers_get_an_equal_share_with_almost_no_needless_move() {
    let config = grown(&filled(&zoned("aaa"), 300, &with_copies(3)), "aaaaaa");
    assert_eq!(loads(&config), [300, 300, 300, 0, 0, 0, 0, 0, 0]);
    let (config, added) = settled(&config, &[]);
    assert_eq!(loads(&config), [100; 9]);
    assert!(added <= 620, "{added} copies were added");
}

#[test]
fn server_gets_no_copy_in_place_of_one_that_it_has_yet_to_drop() {
    let mut rules = with_copies(1);
    let config = after(&grown(&filled(&zoned("a"), 2, &rules), "a"), &create(&rules));
    let config = grown(&after(&config, &log_initialized(&config, MAIN, &[2])), "a");
    rules.settings.placements = places("n3 +");
    let config = at_rest(&after(&config, &configure(&rules)));
    assert_eq!(loads(&config), [2, 1, 1]);
    assert_eq!(loads(&settled(&arrived(&config), &[]).0), [1, 1, 1]);
}

#[test]
fn copies_spread_over_zones_before_they_even_out() {
    let config = filled(&zoned("aaabbc"), 30, &with_copies(3));
    assert_eq!(
        (zones(&config), loads(&config)),
        (["abc".into()].into(), vec![10, 10, 10, 15, 15, 30])
    );
    let (config, _) = settled(&grown(&filled(&zoned("aaa"), 30, &with_copies(3)), "bc"), &[]);
    assert_eq!(zones(&config), ["abc".into()].into());
}

#[test]
fn shards_without_a_quorum_do_not_hold_up_the_repair_of_others() {
    let config = filled(&zoned("aaaa"), 40, &with_copies(2));
    let config = after(&config, &create(&with_copies(3)));
    let (log, nodes) = (config.last_log, config.servers.keys().copied().collect());
    let mut config = after(&config, &ConfigCommand::LogInitialized { log, nodes });
    let copies = |config: &Configuration| config.shard_of(log).unwrap().shard.copies.clone();
    let lost = copies(&config).into_keys().next().unwrap().0;
    config = after(&config, &away(lost));
    // No copy arrives.
    for _ in 0..40 {
        let steps = next_steps(&config, &prospects(&config, &[lost]), 1);
        if !steps.is_empty() {
            config = after(&config, &ConfigCommand::Place(steps));
        }
    }
    assert_eq!(copies(&config).len(), 4);
}

#[test]
fn zone_that_commits_needs_a_copy_first() {
    let config = filled(&zoned("aaabbb"), 1, &local(Some(3)));
    let configure = |zone: &str, copies| {
        let mut rules = Box::new(local(Some(copies)));
        rules.settings.zone = Some(zone.into());
        let (name, id, drop) = ("db0".to_owned(), DatabaseId(0), BTreeSet::new());
        ConfigCommand::Configure { name, id, rules, drop, based_on: None }
    };
    let refusal = refused(&config, &configure("b", 3)).to_string();
    assert!(refusal.contains("has no copy in zone 'b' yet"), "{refusal}");
    let config = settled(&after(&config, &configure("a", 6)), &[]).0;
    let config = settled(&after(&config, &configure("b", 3)), &[]).0;
    assert_eq!(loads(&config), [0, 0, 0, 1, 1, 1]);
}

#[test]
fn copy_is_replaced_only_once_its_server_is_lost_and_dropped_only_once_replaced() {
    let config = after(&grown(&filled(&zoned("aaa"), 1, &with_copies(3)), "a"), &away(3));
    assert_eq!(next_steps(&config, &prospects(&config, &[]), 4), []);
    let steps = next_steps(&config, &prospects(&config, &[3]), 4);
    let config = after(&config, &ConfigCommand::Place(steps));
    assert_eq!(loads(&config), [1, 1, 1, 1]);
    assert_eq!(next_steps(&config, &prospects(&config, &[3]), 4), []);
    let (log, observed_version) = (config.last_log, config.version);
    let early = PlacementStep { log, node: node(1), kind: StepKind::Drop, observed_version };
    assert_unchanged(&config, &ConfigCommand::Place(vec![early]));
    let update = CopyUpdate { log, node: node(4), status: CopyStatus::Online, observed_version };
    let config = after(&config, &ConfigCommand::SetCopies(vec![update]));
    assert_eq!(loads(&settled(&config, &[3]).0), [1, 1, 0, 1]);
}

#[test]
fn shard_without_a_quorum_stays_where_it_is() {
    let config = grown(&filled(&zoned("aaa"), 1, &with_copies(3)), "aa");
    let config = after(&after(&config, &away(2)), &away(3));
    assert_eq!(next_steps(&config, &prospects(&config, &[2, 3]), 4), []);
}

#[test]
fn server_gets_only_the_copies_that_it_has_room_for() {
    let config = grown(&filled(&zoned("aaa"), 8, &with_copies(3)), "a");
    let with_room =
        |bytes| Prospects { receptive: [(node(4), bytes)].into(), ..Prospects::default() };
    assert_eq!(next_steps(&config, &with_room(36), 4), []);
    let config = after(&config, &ConfigCommand::Place(next_steps(&config, &with_room(100), 4)));
    assert_eq!(loads(&config)[3], 2);
    assert_eq!(next_steps(&config, &with_room(100), 4), [], "arriving copies count too");
}

#[test]
fn new_shards_avoid_a_server_that_is_short_of_space() {
    let config =
        after(&zoned("aaaa"), &ConfigCommand::SetShortOfSpace { node: node(2), is_short: true });
    assert_eq!(loads(&filled(&config, 8, &with_copies(3))), [8, 0, 8, 8]);
}

#[test]
fn last_server_of_a_third_zone_keeps_its_votes() {
    let config = filled(&zoned("abbcc"), 4, &with_copies(3));
    assert!(refused(&config, &drain(1)).to_string().contains("the loss of fewer zones"));
    // Its successor is lost after the leave has begun.
    let config = after(&after(&grown(&config, "a"), &drain(1)), &away(6));
    let (config, _) = settled(&config, &[6]);
    assert!(config.shards().all(|shard| shard.masters().any(|(id, _)| id == node(1))));
    let (config, _) = settled(&after(&config, &online(6)), &[]);
    assert_eq!((zones(&config), loads(&config)[0]), (["abc".into()].into(), 0));
}

#[test]
fn brief_outage_during_a_move_does_not_cost_a_zone() {
    let config = grown(&filled(&zoned("abc"), 2, &with_copies(3)), "b");
    let steps = next_steps(&config, &prospects(&config, &[]), 4);
    let log = steps[0].log;
    let config = after(&after(&config, &ConfigCommand::Place(steps)), &away(1));
    let (status, observed_version) = (CopyStatus::Online, config.version);
    let update = CopyUpdate { log, node: node(4), status, observed_version };
    let (config, _) = settled(&after(&config, &ConfigCommand::SetCopies(vec![update])), &[]);
    assert!(config.shard_of(log).unwrap().masters().any(|(id, _)| id == node(1)));
}

#[test]
fn database_that_commits_in_a_zone_has_three_voters_wherever_its_other_copies_are() {
    let config = arrived(&arrived(&filled(&zoned("aaaaa"), 1, &local(Some(5)))));
    let (spread, _) = settled(&grown(&config, "bb"), &[]);
    assert_eq!(zones(&spread), ["aaabb".into()].into());
    for config in [config, spread] {
        assert_eq!(config.shards().next().unwrap().masters().count(), 3);
    }
}

#[test]
fn resilience_counts_the_failures_that_leave_a_majority() {
    // A capital letter is a voter whose copy is not complete.
    let cases = [
        ("abc", 1, 1),
        ("aabc", 1, 0),
        ("aabbc", 2, 1),
        ("abcde", 2, 2),
        ("Abc", 0, 0),
        ("aB", -1, 0),
    ];
    for (voters, servers, zones) in cases {
        let each = (0..voters.len()).map(|at| &voters[at..=at]);
        let resilience = Resilience::of(each.map(|zone| (Some(zone), zone >= "a")));
        assert_eq!(resilience, Resilience { voters: voters.len(), servers, zones }, "{voters}");
    }
}

#[test]
fn server_leaves_only_if_the_others_can_hold_its_copies() {
    let config = filled(&zoned("aaa"), 8, &with_copies(3));
    let refusal = refused(&config, &drain(1)).to_string();
    assert!(refusal.ends_with("start 1 more, or set \"copies\" to at most 2"), "{refusal}");
    let (config, _) = settled(&after(&grown(&config, "a"), &drain(1)), &[]);
    assert_eq!(loads(&config), [0, 8, 8, 8]);
}

#[test]
fn database_on_every_server_shrinks_to_its_number_and_keeps_its_named_server() {
    let config = after(&zoned("aaaaa"), &create(&DatabaseRules::default()));
    let config = after(&config, &log_initialized(&config, MAIN, &[1, 2, 3, 4, 5]));
    let mut rules = with_copies(1);
    rules.settings.placements = places("n4 +");
    let (config, added) = settled(&after(&config, &configure(&rules)), &[]);
    assert_eq!((placed(&config, MAIN).as_str(), added), ("n4 +", 0));
}

#[test]
fn only_the_masters_of_its_zone_vote_if_a_database_commits_there() {
    let config = after(&zoned("abbbbc"), &create(&local(Some(4))));
    assert_eq!(config.databases["demo"].settings.zone.as_deref(), Some("b"));
    assert!(["abbb", "bbbc"].map(|it| BTreeSet::from([it.to_owned()])).contains(&zones(&config)));
    let is_at_home = |node: &NodeId| config.servers[node].zone.as_deref() == Some("b");
    assert_eq!(shard(&config, MAIN).candidates().iter().filter(|it| is_at_home(it)).count(), 3);
    assert_eq!(shard(&config, MAIN).masters().count(), 3);
    // A larger zone does not attract it.
    let config = after(&grown(&config, "aaaaaa"), &configure(&local(Some(4))));
    assert_eq!(config.databases["demo"].settings.zone.as_deref(), Some("b"));
}

#[test]
fn impossible_copies_and_zones_are_refused_with_what_would_work() {
    let mut elsewhere = with_copies(1);
    elsewhere.settings.zone = Some("z".into());
    let mut listed = with_copies(1);
    listed.settings.placements = places("n1");
    for (rules, advice) in [
        (with_copies(5), "start 1 more, or set \"copies\" to at most 4"),
        (local(Some(2)), "set \"copies\" to at least 3"),
        (local(None), "needs 3 of its masters in zone 'a', but would have 2 in 'a', 2 in 'b'"),
        (elsewhere, "needs 1 of its masters in zone 'z'"),
        (listed, "omit that list"),
    ] {
        let refusal = refused(&zoned("aabb"), &create(&rules)).to_string();
        assert!(refusal.contains(advice), "{refusal}");
    }
}

#[test]
fn recovery_drops_absent_copies_and_leaves_a_lost_zone() {
    let config = after(&zoned("aaab"), &create(&local(Some(4))));
    let config = (1..4).fold(config, |config, number| after(&config, &away(number)));
    let log = config.last_log;
    let config = after(&config, &recover_last_shard(&config, node(4), nodes(&[1, 2, 3])));
    assert!(config.is_dropped(log));
    assert_eq!(
        (placed(&config, MAIN).as_str(), shard(&config, MAIN).masters().count()),
        ("n4 +", 1)
    );
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn placer_comes_to_rest_whichever_moves_are_under_way(
        (first, added) in ("[ab]{3,4}", "[abc]{0,3}"),
        (copies, count) in (1..=3_u8, 1..16_u128),
        moves in prop::collection::vec((1..16_u64, 1..8_u128), 0..16),
    ) {
        let mut config = grown(&filled(&zoned(&first), count, &with_copies(copies)), &added);
        let (kind, observed_version) = (StepKind::Add, config.version);
        let step = |(log, to)| PlacementStep { log: LogId(log), node: node(to), kind, observed_version };
        config = after_or_same(&config, &ConfigCommand::Place(Vec::from_iter(moves.into_iter().map(step))));
        at_rest(&config);
    }

    #[test]
    fn placement_settles_with_every_zone_even(
        (first, added) in ("[ab]{3,4}", "[abc]{0,5}"),
        (copies, count) in (1..=3_u8, 1..40_u128),
    ) {
        let config = grown(&filled(&zoned(&first), count, &with_copies(copies)), &added);
        let (config, _) = settled(&config, &[]);
        prop_assert!(config.shards().all(|it| it.shard.copies.len() == usize::from(copies)));
        for (one, a) in &config.servers {
            for (other, _) in config.servers.iter().filter(|(_, b)| a.zone == b.zone) {
                prop_assert!(config.databases.copies_on(*one) <= config.databases.copies_on(*other) + 1);
            }
        }
    }
}

#[test]
fn database_gets_another_shard_while_the_cluster_has_fewer_servers_than_copies() {
    let config = filled(&zoned("aaa"), 1, &local(Some(3)));
    let config = after(&config, &remove(3, RemoveReason::Operator));
    let (name, shard, rules) = ("db0".to_owned(), "s2".to_owned(), Box::default());
    let config = after(&config, &ConfigCommand::AddShard { name, id: DatabaseId(0), shard, rules });
    assert_eq!(loads(&config), [2, 2]);
}

#[test]
fn shard_moves_to_its_zone_although_its_only_copy_there_is_removed_on_the_way() {
    let mut rules = with_copies(2);
    rules.settings.zone = Some("a".into());
    let config = settled(&filled(&zoned("abbbb"), 1, &rules), &[]).0;
    let holder = (2..=5).find(|number| config.databases.copies_on(node(*number)) == 1).unwrap();
    let mut rules = Box::new(local(Some(3)));
    rules.settings.zone = Some("b".into());
    let (name, id, drop) = ("db0".to_owned(), DatabaseId(0), BTreeSet::new());
    let config =
        after(&config, &ConfigCommand::Configure { name, id, rules, drop, based_on: None });
    let change = OperatorChange::Registration(Registration::Dynamic);
    let config =
        after(&config, &ConfigCommand::Operator { node: node(holder), name: None, change });
    let config = after(&config, &remove(holder, RemoveReason::Unreachable));
    assert_eq!(zones(&settled(&config, &[]).0), ["bbb".to_owned()].into());
}

#[test]
fn only_small_copies_make_up_for_skipped_passes() {
    let config = grown(&filled(&zoned("aaa"), 40, &with_copies(3)), "a");
    let prospects = Prospects { skipped_passes: 4, ..prospects(&config, &[]) };
    for (bytes, added) in [(8_192, 10), (50_000_000, 2)] {
        assert_eq!(plan_placement(&config, &prospects, &|_| bytes, 2).len(), added);
    }
}

#[test]
fn shard_gets_copies_in_its_new_zone_although_its_only_one_there_is_away() {
    let config = after(&zoned("ab"), &create(&with_copies(2)));
    let config = grown(&after(&config, &log_initialized(&config, MAIN, &[1, 2])), "aa");
    let mut rules = local(Some(3));
    rules.settings.zone = Some("a".to_owned());
    let away = crate::control::coordinator::mark_away(node(1));
    let config = after(&after(&config, &configure(&rules)), &away);
    assert_eq!(loads(&settled(&config, &[1]).0)[2..], [1, 1]);
}
