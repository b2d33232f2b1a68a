//! Membership planning for the configuration log.

use super::*;
use crate::raft::{Membership, MembershipChange, VoterSet};

fn membership(voters: &[u128], tie_breaker: u128, learners: &[u128]) -> Membership {
    let set = VoterSet { voters: nodes(voters), tie_breaker: Some(node(tie_breaker)) };
    Membership { incoming: set, learners: nodes(learners), ..Membership::default() }
}

/// Plans a change with every node reachable and caught up, except those listed.
fn planned(
    config: &Configuration,
    membership: &Membership,
    down: &[u128],
    lagging: &[u128],
) -> Option<MembershipChange> {
    let (down, lagging) = (nodes(down), nodes(lagging));
    let health = PeerHealth {
        reachable: &|n| !down.contains(&n),
        caught_up: &|n| !lagging.contains(&n),
        keeps_former_voters: false,
    };
    plan(config, membership, &health)
}

#[test]
fn matching_membership_needs_no_change() {
    let config = bootstrapped(3, Defaults::default());
    assert_eq!(planned(&config, &membership(&[1, 2, 3], 1, &[]), &[], &[]), None);
    assert_eq!(planned(&config, &membership(&[1, 2, 3], 1, &[]), &[3], &[]), None);
}

#[test]
fn new_server_is_a_learner_until_caught_up() {
    let config = bootstrapped(3, Defaults::default());
    let change = planned(&config, &membership(&[1, 2], 1, &[]), &[], &[]).unwrap();
    assert_eq!((change.voter_set.voters, change.learners), (nodes(&[1, 2]), nodes(&[3])));
    let current = membership(&[1, 2], 1, &[3]);
    assert_eq!(planned(&config, &current, &[], &[3]), None, "not while it lags");
    assert_eq!(planned(&config, &current, &[3], &[]), None, "not while it is unreachable");
    let change = planned(&config, &current, &[], &[]).unwrap();
    assert_eq!((change.voter_set.voters, change.learners), (nodes(&[1, 2, 3]), nodes(&[])));
    assert_eq!(change.version, config.version);
}

#[test]
fn replica_never_votes_and_a_demoted_master_loses_its_vote() {
    let config = bootstrapped(3, Defaults::default());
    let config = after(&config, &role(3, Role::Replica));
    let change = planned(&config, &membership(&[1, 2, 3], 1, &[]), &[], &[]).unwrap();
    assert_eq!((change.voter_set.voters, change.learners), (nodes(&[1, 2]), nodes(&[3])));
    assert_eq!(planned(&config, &membership(&[1, 2], 1, &[3]), &[], &[]), None);
}

#[test]
fn tie_breaker_moves_to_the_oldest_reachable_voter() {
    let config = bootstrapped(4, Defaults::default());
    let current = membership(&[1, 2, 3, 4], 1, &[]);
    let change = planned(&config, &current, &[1], &[]).unwrap();
    assert_eq!(change.voter_set.tie_breaker, Some(node(2)));
    assert_eq!(change.voter_set.voters, nodes(&[1, 2, 3, 4]), "an away server still votes");
    let change = planned(&config, &current, &[1, 2], &[]);
    assert_eq!(change.unwrap().voter_set.tie_breaker, Some(node(3)));
}

#[test]
fn a_wiped_server_takes_its_predecessors_vote_in_one_change() {
    let config = bootstrapped(3, Defaults::default());
    let config = after(&after(&config, &away(3)), &join(9, "n3"));
    let change = planned(&config, &membership(&[1, 2, 3], 1, &[]), &[3], &[9]).unwrap();
    assert_eq!((change.voter_set.voters, change.learners), (nodes(&[1, 2, 3]), nodes(&[9])));
    let change = planned(&config, &membership(&[1, 2, 3], 1, &[9]), &[3], &[]).unwrap();
    assert_eq!((change.voter_set.voters, change.learners), (nodes(&[1, 2, 9]), nodes(&[])));
}

#[test]
fn removed_server_loses_its_vote_and_the_tie_breaker() {
    let config = after(&bootstrapped(2, Defaults::default()), &remove(1, RemoveReason::Left));
    let change = planned(&config, &membership(&[1, 2], 1, &[]), &[], &[]).unwrap();
    assert_eq!(change.voter_set, membership(&[2], 2, &[]).incoming);
}

#[test]
fn no_change_is_planned_without_a_reachable_quorum() {
    let config = after(&bootstrapped(3, Defaults::default()), &remove(2, RemoveReason::Operator));
    // Of 1 and 3, only 1 is reachable. With the tie-breaker that is a quorum.
    assert!(planned(&config, &membership(&[1, 2, 3], 1, &[]), &[3], &[]).is_some());
    assert_eq!(planned(&config, &membership(&[1, 2, 3], 3, &[]), &[1, 3], &[]), None);
}

#[test]
fn quorum_never_depends_on_a_lagging_voter() {
    let config = after(&bootstrapped(3, Defaults::default()), &remove(2, RemoveReason::Operator));
    // 1 is the oldest member but acknowledges nothing.
    let change = planned(&config, &membership(&[1, 2, 3], 2, &[]), &[], &[1]).unwrap();
    assert_eq!(change.voter_set, membership(&[1, 3], 3, &[]).incoming);
    let change = planned(&config, &membership(&[1, 2, 3], 1, &[]), &[], &[1]).unwrap();
    assert_eq!(change.voter_set.tie_breaker, Some(node(3)));
    assert_eq!(planned(&config, &membership(&[1, 2, 3], 2, &[]), &[], &[1, 3]), None);
}

#[test]
fn learners_are_added_while_the_voters_cannot_change() {
    // Voter 1 was removed and leads, and voter 2 is away. 3 and 4 will form the quorum once caught
    // up.
    let config = after(&bootstrapped(4, Defaults::default()), &remove(1, RemoveReason::Operator));
    let change = planned(&config, &membership(&[1, 2], 1, &[]), &[2], &[3, 4]).unwrap();
    assert_eq!(change.voter_set, membership(&[1, 2], 1, &[]).incoming);
    assert_eq!(change.learners, nodes(&[3, 4]));
    let change = planned(&config, &membership(&[1, 2], 1, &[3, 4]), &[2], &[]).unwrap();
    assert_eq!(change.voter_set.voters, nodes(&[2, 3, 4]));
}

#[test]
fn nothing_is_planned_during_joint_consensus() {
    let config = bootstrapped(3, Defaults::default());
    let mut current = membership(&[1, 2], 1, &[]);
    current.outgoing = Some(current.incoming.clone());
    assert_eq!(planned(&config, &current, &[], &[]), None);
}

#[test]
fn tie_breaker_follows_the_operators_order_of_healthy_voters() {
    let choose = |names: &[&str]| {
        ConfigCommand::SetTieBreakers(names.iter().map(|name| (*name).to_owned()).collect())
    };
    let config = after(&cluster(&["a", "b", "c", "d"]), &choose(&["d", "c"]));
    let moves_to = |holder, down: &[u128], lagging: &[u128]| {
        let change = planned(&config, &membership(&[1, 2, 3, 4], holder, &[]), down, lagging);
        change.and_then(|change| change.voter_set.tie_breaker)
    };
    assert_eq!(moves_to(1, &[], &[]), Some(node(4)));
    assert_eq!(moves_to(1, &[], &[4]), Some(node(3)));
    assert_eq!(moves_to(4, &[4], &[]), Some(node(3)));
    assert_eq!(moves_to(4, &[], &[4]), None, "a short lag does not move it");
    assert_eq!(moves_to(1, &[3, 4], &[]), None);
    assert!(matches!(refused(&config, &choose(&["e"])), Rejection::UnknownServer { .. }));
    let config = after(&config, &role(2, Role::Replica));
    assert!(matches!(refused(&config, &choose(&["b"])), Rejection::TieBreakerIsReplica { .. }));
}

#[test]
fn announcement_is_replaced_only_once_its_healthy_voters_have_stored_it() {
    let config = bootstrapped(3, Defaults::default());
    let announced = Some(membership(&[1, 2], 1, &[]).incoming);
    let current = Membership { announced, ..membership(&[1], 1, &[2, 3]) };
    let health =
        PeerHealth { reachable: &|_| true, caught_up: &|_| true, keeps_former_voters: false };
    let next = |stored: &[u128]| {
        let planned = plan(&config, &current, &health);
        announce_first(planned, &current, &health, |id| nodes(stored).contains(&id))
    };
    assert_eq!(next(&[1]), None);
    assert_eq!(next(&[1, 2]).unwrap().announced.unwrap().voters, nodes(&[1, 2, 3]));
}
