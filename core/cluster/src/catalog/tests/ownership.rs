//! Shard ownership and the order of failover candidates.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;

fn with_shards(names: &[&str], count: usize) -> Configuration {
    let mut db_rules = DatabaseRules::default();
    for number in 1..count {
        db_rules.shards.insert(format!("s{number:03}"), on("+"));
    }
    after(&cluster(names), &create(&db_rules))
}

fn owners(config: &Configuration) -> BTreeMap<LogId, Option<NodeId>> {
    config.shards().map(|shard| (shard.shard.log, shard.preferred_owner())).collect()
}

fn all_caught_up(config: &Configuration) -> Configuration {
    let names: Vec<String> = config.shards().map(|shard| shard.name.to_owned()).collect();
    names.iter().fold(config.clone(), |config, name| caught_up(&config, name))
}

fn shares(config: &Configuration) -> Vec<usize> {
    let mut shares: BTreeMap<NodeId, usize> = BTreeMap::new();
    for owner in owners(config).into_values().flatten() {
        *shares.entry(owner).or_default() += 1;
    }
    shares.into_values().collect()
}

#[test]
fn shards_are_spread_evenly_over_the_masters() {
    assert_eq!(shares(&with_shards(&["a", "b", "c"], 3)), [1, 1, 1]);
    assert_eq!(shares(&with_shards(&["a", "b", "c"], 30)), [10, 10, 10]);
    let shares = shares(&with_shards(&["a", "b", "c", "d", "e"], 100));
    assert!(shares.iter().all(|share| (19..=21).contains(share)), "{shares:?}");
}

#[test]
fn leaving_server_moves_only_its_own_shards_and_gets_them_back() {
    for registration in [Registration::Static, Registration::Dynamic] {
        let before = with_shards(&["a", "b", "c", "d"], 40);
        let departed = match registration {
            Registration::Static => after(&before, &away(2)),
            Registration::Dynamic => after(&before, &remove(2, RemoveReason::Unreachable)),
        };
        let (old, new) = (owners(&before), owners(&departed));
        for (log, owner) in &old {
            if *owner == Some(node(2)) {
                assert!(new[log].is_some_and(|owner| owner != node(2)));
            } else {
                assert_eq!(new[log], *owner, "a shard moved unnecessarily");
            }
        }
        let shares = shares(&departed);
        assert!(shares.iter().max().unwrap() - shares.iter().min().unwrap() <= 3, "{shares:?}");
        let returned = match registration {
            Registration::Static => after(&departed, &online(2)),
            Registration::Dynamic => after(&departed, &join(2, "b")),
        };
        assert_eq!(owners(&returned), new, "not before its copies are online");
        assert_eq!(owners(&all_caught_up(&returned)), old);
    }
}

#[test]
fn new_server_takes_a_fair_share_and_moves_no_other_shard() {
    let before = with_shards(&["a", "b", "c"], 60);
    let joined = all_caught_up(&after(&before, &join(9, "n")));
    let (old, new) = (owners(&before), owners(&joined));
    let moved = old.iter().filter(|(log, owner)| new[log] != **owner).count();
    assert!(old.iter().all(|(log, owner)| new[log] == *owner || new[log] == Some(node(9))));
    assert!((13..=17).contains(&moved), "{moved}");
}

#[test]
fn new_server_takes_the_slot_of_a_removed_one() {
    let before = with_shards(&["a", "b", "c"], 30);
    let removed = after(&before, &remove(2, RemoveReason::Left));
    let replaced = all_caught_up(&after(&removed, &join(9, "n")));
    let (old, new) = (owners(&before), owners(&replaced));
    for (log, owner) in old {
        let expected = if owner == Some(node(2)) { Some(node(9)) } else { owner };
        assert_eq!(new[&log], expected);
    }
}

#[test]
fn first_named_server_owns_and_the_others_rotate_as_fallback() {
    let db_rules = rules(&[("s1", "b a c"), ("s2", "b a c"), ("s3", "x c +")]);
    let config = after(&cluster(&["a", "b", "c"]), &create(&db_rules));
    for name in ["s1", "s2"] {
        assert_eq!(shard(&config, name).preferred_owner(), Some(node(2)));
    }
    let has_owner = shard(&config, "s3").preferred_owner().is_some();
    assert!(has_owner, "a listed server that has not joined is skipped");
    let b_away = after(&config, &away(2));
    let next = |name: &str| shard(&b_away, name).preferred_owner();
    assert!(next("s1") != next("s2") && next("s1").is_some() && next("s2").is_some());
}

#[test]
fn caretaker_leads_while_the_static_owner_is_away() {
    let config = after(&cluster(&["a", "b", "c"]), &create(&rules(&[("notes", "a b c")])));
    let config = after(&config, &set_owner("notes", Some("b")));
    assert_eq!(shard(&config, "notes").candidates()[0], node(2));
    let b_away = after(&config, &away(2));
    let notes = shard(&b_away, "notes");
    assert_eq!(notes.preferred_owner(), None);
    assert_eq!(notes.preferred_leader(), Some(node(1)), "the first listed server leads");
    assert!(!notes.may_own(node(1)) && notes.may_own(node(2)));
    assert_eq!(notes.shard.owner.as_deref(), Some("b"), "never reassigned");
    let returned = caught_up(&after(&b_away, &online(2)), "notes");
    assert_eq!(shard(&returned, "notes").preferred_owner(), Some(node(2)));
    // The same holds after a removal, until a server joins under that name.
    let removed = after(&config, &remove(2, RemoveReason::Unreachable));
    assert_eq!(shard(&removed, "notes").preferred_owner(), None);
    let renewed = caught_up(&after(&removed, &join(9, "b")), "notes");
    assert_eq!(shard(&renewed, "notes").preferred_owner(), Some(node(9)));
}

#[test]
fn replica_never_owns_even_if_listed_first() {
    let defaults = Defaults { roles: [("r".into(), Role::Replica)].into(), ..Defaults::default() };
    let config = cluster_of(&["a", "r", "b"], defaults);
    let config = after(&config, &create(&rules(&[("notes", "r a b"), ("mail", "+")])));
    let config = all_caught_up(&config);
    for shard in config.shards() {
        assert_eq!(shard.shard.copies.len(), 3);
        assert!(!shard.candidates().contains(&node(2)), "{}", shard.name);
        assert_eq!(shard.candidates().len(), 2);
    }
    let demoted = after(&config, &role(1, Role::Replica));
    assert!(demoted.shards().all(|shard| shard.candidates() == [node(3)]));
}

proptest! {
    #[test]
    fn candidate_order_is_unaffected_by_absent_servers(
        servers in 1_usize..9,
        shards in 1_usize..40,
        gone in proptest::collection::btree_set(1_u128..9, 0..5),
    ) {
        let names: Vec<String> = (1..=servers).map(|n| format!("n{n}")).collect();
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        let whole = with_shards(&names, shards);
        let mut without = whole.clone();
        for number in gone.iter().filter(|number| whole.servers.contains_key(&node(**number))) {
            without = after(&without, &away(*number));
        }
        for shard in whole.shards() {
            let left = without.shard_of(shard.shard.log).unwrap().candidates();
            let mut expected = shard.candidates();
            prop_assert_eq!(expected.len(), servers);
            expected.retain(|id| !gone.contains(&id.0));
            prop_assert_eq!(left, expected);
        }
    }
}
