//! Membership planning for shard logs.

use proptest::prelude::*;

use super::*;
use crate::raft::{Membership, MembershipChange, Quorum, VoterSet};

fn planned(
    config: &Configuration,
    name: &str,
    membership: &Membership,
    down: &[u128],
) -> Option<MembershipChange> {
    let down = nodes(down);
    let health = PeerHealth {
        reachable: &|n| !down.contains(&n),
        caught_up: &|_| true,
        keeps_former_voters: false,
    };
    plan_shard(shard(config, name), membership, &health)
}

/// The membership after both entries of a joint change.
fn apply_change(membership: &Membership, change: MembershipChange) -> Membership {
    check(membership, &change);
    let MembershipChange { voter_set, announced, learners, version } = change;
    Membership { incoming: voter_set, outgoing: None, announced, learners, version }
}

/// Checks that Raft would accept the change, and that every joint quorum intersects all old and new
/// quorums.
fn check(membership: &Membership, change: &MembershipChange) {
    let set = &change.voter_set;
    assert!(!membership.is_joint() && change.version >= membership.version);
    assert!(set.tie_breaker.is_some_and(|tie| set.voters.contains(&tie)), "{change:?}");
    assert!(set.voters.is_disjoint(&change.learners), "{change:?}");
    let new = set.voters.difference(&membership.incoming.voters);
    assert!(new.clone().all(|voter| membership.learners.contains(voter)), "{change:?}");
    let (incoming, outgoing) = (set.clone(), Some(membership.incoming.clone()));
    let joint = Membership { incoming, outgoing, ..Membership::default() };
    let all: Vec<NodeId> = joint.voters().into_iter().collect();
    for votes in 0..1_u32 << all.len() {
        let voted = |yes: bool| {
            let all = &all;
            move |id: NodeId| {
                all.iter().position(|v| *v == id).is_some_and(|at| (votes >> at & 1 == 1) == yes)
            }
        };
        if Quorum::of(&joint).is_met(voted(true)) {
            assert!(!Quorum::of(membership).is_met(voted(false)), "{joint:?}");
            assert!(!Quorum::of_voter_set(set).is_met(voted(false)), "{joint:?}");
        }
    }
}

/// Applies planned changes until none is left, with every node reachable and caught up.
fn converged(config: &Configuration, name: &str, membership: &Membership) -> Membership {
    let mut membership = membership.clone();
    for _ in 0..20 {
        match planned(config, name, &membership, &[]) {
            Some(change) => membership = apply_change(&membership, change),
            None => return membership,
        }
    }
    panic!("the membership does not converge: {membership:?}")
}

fn first(config: &Configuration, name: &str) -> Membership {
    shard(config, name).shard.bootstrap.as_ref().unwrap().first.clone()
}

/// Records that the log has a leader. Returns the configuration and the initial membership.
fn with_leader(config: &Configuration, name: &str) -> (Configuration, Membership) {
    let first = first(config, name);
    let holders: Vec<u128> = first.incoming.voters.iter().map(|id| id.0).collect();
    (after(config, &log_initialized(config, name, &holders)), first)
}

fn demo(names: &[&str], servers: &str) -> (Configuration, Membership) {
    with_leader(&after(&cluster(names), &create(&rules(&[("notes", servers)]))), "notes")
}

#[track_caller]
fn assert_members(membership: &Membership, voters: &[u128], learners: &[u128]) {
    assert_eq!(membership.incoming.voters, nodes(voters));
    assert_eq!(membership.learners, nodes(learners));
}

#[test]
fn initial_membership_needs_no_change() {
    let (config, first) = demo(&["a", "b", "c"], "+");
    assert_eq!(planned(&config, "notes", &first, &[]), None);
}

#[test]
fn no_voter_is_removed_before_the_log_has_had_a_leader() {
    let config = after(&cluster(&["a", "b", "c"]), &create(&rules(&[("notes", "a +")])));
    let first = first(&config, "notes");
    let removed = after(&config, &remove(3, RemoveReason::Unreachable));
    assert_eq!(planned(&removed, "notes", &first, &[3]), None);
    let with_leader = after(&removed, &log_initialized(&removed, "notes", &[1]));
    assert!(planned(&with_leader, "notes", &first, &[3]).is_some());
}

#[test]
fn copy_is_a_learner_until_it_is_online() {
    let (config, first) = demo(&["a", "b"], "+");
    let joined = after(&config, &join(3, "c"));
    let learning = converged(&joined, "notes", &first);
    assert_members(&learning, &[1, 2], &[3]);
    let online = caught_up(&joined, "notes");
    let voting = converged(&online, "notes", &learning);
    assert_members(&voting, &[1, 2, 3], &[]);
}

#[test]
fn voter_keeps_its_vote_whatever_its_copy_status() {
    let (config, first) = demo(&["a", "b", "c"], "+");
    let c_away = after(&config, &away(3));
    assert_eq!(planned(&c_away, "notes", &first, &[3]), None, "an away server keeps its vote");
    let returned = after(&c_away, &online(3));
    assert_eq!(planned(&returned, "notes", &first, &[]), None);
    for status in [CopyStatus::Backup, CopyStatus::Synchronizing] {
        let changed = after(&config, &set_copy(&config, "notes", 3, status));
        assert_eq!(planned(&changed, "notes", &first, &[]), None, "{status:?}");
    }
}

#[test]
fn removed_dynamic_server_loses_its_vote() {
    let (config, first) = demo(&["a", "b", "c"], "a b +");
    for number in [2, 3] {
        let removed = after(&config, &remove(number, RemoveReason::Unreachable));
        let change = planned(&removed, "notes", &first, &[number]).unwrap();
        assert!(
            !change.voter_set.voters.contains(&node(number)) && change.voter_set.voters.len() == 2
        );
        assert_eq!(change.version, removed.version);
    }
}

#[test]
fn replica_is_always_a_learner() {
    let config = after(&cluster(&["a", "b"]), &role(2, Role::Replica));
    let config = after(&config, &create(&rules(&[("notes", "a b")])));
    let (config, first) = with_leader(&config, "notes");
    let members = converged(&config, "notes", &first);
    let config = caught_up(&config, "notes");
    let members = converged(&config, "notes", &members);
    assert_members(&members, &[1], &[2]);
    let (config, first) = demo(&["a", "b", "c"], "+");
    let demoted = after(&config, &role(3, Role::Replica));
    let members = converged(&demoted, "notes", &first);
    assert_members(&members, &[1, 2], &[3]);
}

#[test]
fn tie_breaker_moves_on_failure_but_not_on_owner_change() {
    let (config, first) = demo(&["a", "b", "c", "d"], "d a b c");
    assert_eq!(first.incoming.tie_breaker, Some(node(4)));
    let change = planned(&config, "notes", &first, &[4]).unwrap();
    assert_eq!((change.voter_set.tie_breaker, change.voter_set.voters.len()), (Some(node(1)), 4));
    let owned = after(&config, &set_owner("notes", Some("b")));
    assert_eq!(planned(&owned, "notes", &first, &[]), None);
}

#[test]
fn no_change_is_planned_without_a_reachable_quorum() {
    let (config, first) = demo(&["a", "b", "c"], "+");
    let removed = after(&config, &remove(3, RemoveReason::Unreachable));
    let alone = Membership {
        incoming: VoterSet { tie_breaker: Some(node(3)), ..first.incoming.clone() },
        ..first
    };
    // Of a and b, only a is reachable. Moving the tie-breaker to it makes that a quorum.
    let change = planned(&removed, "notes", &alone, &[2, 3]).unwrap();
    assert_eq!(change.voter_set.tie_breaker, Some(node(1)));
    assert_eq!(planned(&removed, "notes", &alone, &[1, 2, 3]), None);
}

#[test]
fn nothing_is_planned_while_joint_or_from_an_older_version() {
    let (config, first) = demo(&["a", "b", "c"], "+");
    let removed = after(&config, &remove(3, RemoveReason::Unreachable));
    let mut joint = first.clone();
    joint.outgoing = Some(joint.incoming.clone());
    assert_eq!(planned(&removed, "notes", &joint, &[3]), None);
    let mut newer = first;
    newer.version = ConfigVersion(removed.version.0 + 1);
    assert_eq!(planned(&removed, "notes", &newer, &[3]), None);
}

#[test]
fn without_auto_deploy_a_copy_is_no_member_until_requested() {
    let mut db_rules = rules(&[("notes", "+")]);
    db_rules.settings.auto_deploy = false;
    let (config, first) = with_leader(&after(&cluster(&["a", "b"]), &create(&db_rules)), "notes");
    let joined = after(&config, &join(3, "c"));
    assert_eq!(planned(&joined, "notes", &first, &[]), None);
    let requested = after(&joined, &set_copy(&joined, "notes", 3, CopyStatus::Synchronizing));
    let members = converged(&requested, "notes", &first);
    assert_eq!(members.learners, nodes(&[3]));
    // A member does not have to be requested again.
    let returned = after(&after(&requested, &away(3)), &online(3));
    assert_eq!(shard(&returned, "notes").shard.copies[&node(3)], CopyStatus::NotAvailable);
    assert_eq!(planned(&returned, "notes", &members, &[]), None);
    let voting = converged(&caught_up(&returned, "notes"), "notes", &members);
    assert_eq!(voting.incoming.voters, nodes(&[1, 2, 3]));
}

#[test]
fn moving_shard_keeps_old_voters_until_new_ones_catch_up() {
    let (config, first) = demo(&["a", "b", "c", "d"], "a b");
    let moved = after(&config, &configure(&rules(&[("notes", "c d")])));
    let members = converged(&moved, "notes", &first);
    assert_members(&members, &[1, 2], &[3, 4]);
    let one = after(&moved, &set_copy(&moved, "notes", 3, CopyStatus::Online));
    let members = converged(&one, "notes", &members);
    assert_eq!(members.incoming.voters, nodes(&[2, 3]), "one voter gives way to another");
    let both = caught_up(&one, "notes");
    let members = converged(&both, "notes", &members);
    assert_members(&members, &[3, 4], &[]);
    // A former voter stands in for a server that is away.
    let d_away = after(&one, &away(4));
    let members = converged(&d_away, "notes", &converged(&moved, "notes", &first));
    assert_members(&members, &[2, 3], &[4]);
}

#[test]
fn former_voter_stands_in_for_an_offline_copy() {
    let (config, first) = demo(&["a", "b", "c", "d"], "a b");
    let moved = after(&config, &configure(&rules(&[("notes", "c d")])));
    let receiving = converged(&moved, "notes", &first);
    assert_eq!(receiving.learners, nodes(&[3, 4]));
    let offline = |config: &Configuration, id, offline| {
        let log = shard(config, "notes").shard.log;
        after(config, &ConfigCommand::SetOffline { log, node: node(id), offline })
    };
    // With both new copies offline, the old voters stay.
    let neither = offline(&offline(&moved, 3, true), 4, true);
    assert_eq!(converged(&neither, "notes", &receiving).incoming, receiving.incoming);
    let one = caught_up(&offline(&moved, 4, true), "notes");
    let members = converged(&one, "notes", &receiving);
    assert_members(&members, &[2, 3], &[4]);
    let both = caught_up(&offline(&one, 4, false), "notes");
    assert_eq!(converged(&both, "notes", &members).incoming.voters, nodes(&[3, 4]));
}

#[test]
fn wiped_server_takes_its_predecessors_vote_in_one_change() {
    let (config, first) = demo(&["a", "b", "c"], "a b c");
    let wiped = after(&after(&config, &away(3)), &join(9, "c"));
    let members = converged(&wiped, "notes", &first);
    assert_members(&members, &[1, 2, 3], &[9]);
    let members = converged(&caught_up(&wiped, "notes"), "notes", &members);
    assert_members(&members, &[1, 2, 9], &[]);
}

#[test]
fn server_that_is_wiped_twice_does_not_leave_one_voter() {
    let (config, first) = demo(&["a", "b"], "a b");
    let wiped = after(&after(&config, &away(2)), &join(8, "b"));
    let wiped = after(&after(&wiped, &away(8)), &join(9, "b"));
    assert_members(&converged(&wiped, "notes", &first), &[1, 2], &[9]);
}

#[test]
fn shard_does_not_shrink_to_voters_of_which_one_is_down() {
    let (config, first) = demo(&["a", "b", "c"], "a b c");
    let smaller = after(&config, &configure(&rules(&[("notes", "a b")])));
    assert_eq!(planned(&smaller, "notes", &first, &[2]), None);
    assert_members(&converged(&smaller, "notes", &first), &[1, 2], &[]);
}

#[test]
fn shard_keeps_its_voters_when_all_its_servers_are_wiped() {
    let (config, first) = demo(&["a", "b"], "b");
    let b_away = after(&config, &away(2));
    assert_eq!(planned(&b_away, "notes", &first, &[2]), None);
    let wiped = after(&b_away, &join(9, "b"));
    let change = planned(&wiped, "notes", &first, &[2]).unwrap();
    assert_eq!(change.voter_set, first.incoming, "an empty copy must not take over");
}

/// A random change to the cluster, or a planning step with some nodes unreachable.
#[derive(Clone, Debug)]
enum ClusterEvent {
    Away(u128),
    Back(u128),
    Remove(u128),
    Join(u128),
    Role(u128, Role),
    Copy(u128, CopyStatus),
    Configure(&'static str),
    Plan(Vec<u128>),
}

fn any_event() -> impl Strategy<Value = ClusterEvent> {
    use CopyStatus::{NotAvailable, Online, Synchronizing};
    let number = 1_u128..7;
    prop_oneof![
        1 => number.clone().prop_map(ClusterEvent::Away),
        1 => number.clone().prop_map(ClusterEvent::Back),
        1 => number.clone().prop_map(ClusterEvent::Remove),
        2 => number.clone().prop_map(ClusterEvent::Join),
        1 => (number.clone(), any::<bool>()).prop_map(|(n, master)| {
            ClusterEvent::Role(n, if master { Role::Master } else { Role::Replica })
        }),
        4 => (number.clone(), prop_oneof![Just(NotAvailable), Just(Synchronizing), Just(Online), Just(Online)])
            .prop_map(|(n, status)| ClusterEvent::Copy(n, status)),
        1 => prop_oneof![Just("+"), Just("n1 n2"), Just("n3 +"), Just("n4 n5 n6"), Just("n2")]
            .prop_map(ClusterEvent::Configure),
        6 => proptest::collection::vec(number, 0..3).prop_map(ClusterEvent::Plan),
    ]
}

proptest! {
    #[test]
    fn every_planned_membership_change_is_safe(
        steps in proptest::collection::vec(any_event(), 1..80)
    ) {
        let names = ["n1", "n2", "n3"];
        let (config, mut members) = demo(&names, "+");
        let mut state = Some(config);
        for step in steps {
            let config = state.clone().unwrap();
            let command = match step {
                ClusterEvent::Away(n) => away(n),
                ClusterEvent::Back(n) => online(n),
                ClusterEvent::Remove(n) => remove(n, RemoveReason::Unreachable),
                ClusterEvent::Join(n) => join(n, &format!("n{n}")),
                ClusterEvent::Role(n, to) => role(n, to),
                ClusterEvent::Copy(n, status) => set_copy(&config, "notes", n, status),
                ClusterEvent::Configure(servers) => configure(&rules(&[("notes", servers)])),
                ClusterEvent::Plan(gone) => {
                    if let Some(change) = planned(&config, "notes", &members, &gone) {
                        let reached = |id: NodeId| !gone.contains(&id.0);
                        if change.voter_set != members.incoming {
                            prop_assert!(Quorum::of_voter_set(&change.voter_set).is_met(reached), "the new voters have no reachable quorum");
                        }
                        let view = shard(&config, "notes");
                        for voter in change.voter_set.voters.difference(&members.incoming.voters) {
                            prop_assert_eq!(view.shard.copies.get(voter), Some(&CopyStatus::Online));
                            prop_assert!(view.masters().any(|(id, _)| id == *voter));
                        }
                        // A placed master never loses its vote.
                        for voter in members.incoming.voters.difference(&change.voter_set.voters) {
                            prop_assert!(view.masters().all(|(id, _)| id != *voter));
                        }
                        members = apply_change(&members, change);
                    }
                    continue;
                }
            };
            let _ = apply(&mut state, &command);
        }
        // With every server online and caught up, exactly the masters vote and planning stops.
        let mut config = state.unwrap();
        for id in config.servers.clone().into_keys() {
            config = after_or_same(&config, &online(id.0));
        }
        let config = caught_up(&config, "notes");
        let members = converged(&config, "notes", &members);
        let view = shard(&config, "notes");
        let masters: std::collections::BTreeSet<NodeId> = view.masters().map(|(id, _)| id).collect();
        if !masters.is_empty() {
            prop_assert_eq!(&members.incoming.voters, &masters);
        }
        prop_assert_eq!(planned(&config, "notes", &members, &[]), None);
    }
}

#[test]
fn default_database_is_planned_like_any_other() {
    let config = after(&cluster(&["a"]), &create(&DatabaseRules::default()));
    let (config, members) = with_leader(&config, "main");
    let joined = after(&config, &join(2, "b"));
    let members = converged(&joined, "main", &members);
    assert_eq!(members.learners, nodes(&[2]));
}
