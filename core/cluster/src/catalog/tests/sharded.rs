//! The documented example of a sharded database, and how joins change its placement.

use super::*;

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
fn shard_placed_only_on_a_missing_server_is_rejected() {
    let (database, shard) = ("demo".to_owned(), "client_europe".to_owned());
    let servers = vec!["europe".to_owned()];
    let expected = Rejection::NoListedServerExists { database, shard, servers };
    let refused = refused(&cluster(&["usa"]), &create(&example()));
    assert_eq!(refused, expected);
    assert_eq!(
        refused.to_string(),
        "the shard 'client_europe' of 'demo' lists only servers that are not in the cluster \
         (europe); start one of them first, or list another"
    );
}

#[test]
fn shards_are_placed_as_listed_and_a_missing_server_is_added_on_join() {
    let config = cluster(&["usa", "europe"]);
    let created = after(&config, &create(&example()));
    assert_eq!(placed(&created, "client_china"), "[china] usa europe");
    let first = &shard(&created, "client_china").shard.bootstrap.as_ref().unwrap().first;
    assert_eq!(first.incoming.voters, nodes(&[1, 2]));
    let joined = after(&created, &join(3, "china"));
    assert_eq!(placed(&joined, "client_china"), "china usa europe");
    assert_eq!(placed(&joined, "client_usa"), "usa europe", "china is not listed for this shard");
    assert_eq!(placed(&joined, "client_europe"), "europe");
    assert_eq!(placed(&joined, "main"), "usa europe china +");
    let china = shard(&joined, "client_china");
    assert_eq!(china.shard.copies[&node(3)], CopyStatus::NotAvailable);
    assert_eq!(china.preferred_owner(), Some(node(1)), "not before its copy is online");
    let online = caught_up(&joined, "client_china");
    assert_eq!(shard(&online, "client_china").preferred_owner(), Some(node(3)));
    let same = &shard(&online, "client_china").shard.bootstrap.as_ref().unwrap().first;
    assert_eq!(same, first, "the first membership is constant");
}

#[test]
fn shard_has_no_owner_while_its_only_server_is_away() {
    let config = after(&cluster(&["usa", "europe", "china"]), &create(&example()));
    let down = after(&config, &away(2));
    let europe = shard(&down, "client_europe");
    assert_eq!((europe.preferred_owner(), europe.preferred_leader()), (None, None));
    assert_eq!(shard(&down, "client_usa").preferred_owner(), Some(node(1)));
    assert!(!down.is_auto_removable(node(2), |_| true), "the only holder must not be removed");
    // A wiped server takes over the name and placement, but must not initialize the log.
    let wiped = after(&down, &join(9, "europe"));
    let europe = shard(&wiped, "client_europe");
    assert_eq!(europe.shard.copies[&node(9)], CopyStatus::NotAvailable);
    assert_eq!(europe.shard.first_entry(node(9)), None);
}

#[test]
fn joining_server_is_inserted_before_the_marker_unless_listed() {
    let config = after(&cluster(&["a", "b"]), &create(&rules(&[("notes", "b + late")])));
    assert_eq!(placed(&config, "notes"), "b a + [late]");
    let config = after(&config, &join(3, "c"));
    assert_eq!(placed(&config, "notes"), "b a c + [late]");
    let config = after(&config, &join(4, "late"));
    assert_eq!(placed(&config, "notes"), "b a c + late");
    // A removed server disappears where the marker added it, and stays where it is listed by name.
    let removed = after(&config, &remove(2, RemoveReason::Unreachable));
    let removed = after(&removed, &remove(3, RemoveReason::Unreachable));
    assert_eq!(placed(&removed, "notes"), "[b] a + late");
    assert_eq!(placed(&after(&removed, &join(3, "c")), "notes"), "[b] a c + late");
}

#[test]
fn wiped_server_takes_its_predecessors_placements() {
    let config = after(&cluster(&["a", "b", "c"]), &create(&rules(&[("notes", "c b")])));
    let config = after(&config, &away(2));
    let wiped = after(&config, &join(9, "b"));
    assert_eq!(wiped.servers[&node(9)].registration, Registration::Dynamic);
    assert_eq!(placed(&wiped, "main"), "a b c +", "in the same order");
    assert_eq!(placed(&wiped, "notes"), "c b");
    for shard in wiped.shards() {
        assert!(!shard.shard.copies.contains_key(&node(2)));
        assert_eq!(shard.shard.copies[&node(9)], CopyStatus::NotAvailable);
    }
    assert_eq!(wiped.owner_slots, [node(1), node(9), node(3)]);
}
