//! Tests of donor selection.

use super::*;

fn donor(node: u128, is_owner: bool, backoff_until: Option<Time>) -> DonorCandidate {
    DonorCandidate {
        node: NodeId(node),
        applied: Some(Index(9)),
        usable: true,
        online: true,
        offline: false,
        is_owner,
        in_backoff: false,
        backoff_until,
        active_transfers: 0,
    }
}

/// A donor whose copy an operator has set `OFFLINE`.
fn offline_donor(node: u128, until: Option<Time>) -> DonorCandidate {
    DonorCandidate { online: false, offline: true, ..donor(node, false, until) }
}

fn ended_at(second: u64) -> Option<Time> {
    Some(Time::from_millis(second * 1000))
}

fn chosen(donors: &[DonorCandidate]) -> u128 {
    choose_donor(donors).unwrap().0
}

#[test]
fn every_donor_is_tried_when_many_refuse() {
    // A donor whose backoff has ended is retried only after the owner has been tried.
    let owner = donor(3, true, None);
    assert_eq!(chosen(&[donor(1, false, None), donor(2, false, ended_at(4)), owner]), 1);
    assert_eq!(chosen(&[donor(1, false, ended_at(5)), donor(2, false, ended_at(4)), owner]), 3);
    let owner = donor(3, true, ended_at(6));
    assert_eq!(chosen(&[donor(1, false, ended_at(5)), donor(2, false, ended_at(4)), owner]), 2);
}

#[test]
fn offline_donor_is_tried_only_after_all_online_ones() {
    let (one, other) = (donor(1, false, ended_at(5)), donor(2, false, ended_at(4)));
    assert_eq!(chosen(&[offline_donor(4, None), one, donor(2, false, None)]), 2);
    assert_eq!(chosen(&[offline_donor(4, None), one, donor(3, true, None)]), 3);
    // With many donors some backoff has always ended, which must not starve the offline one.
    assert_eq!(chosen(&[offline_donor(4, None), one, other]), 4);
    assert_eq!(chosen(&[offline_donor(4, ended_at(6)), one, other]), 2);
    assert_eq!(chosen(&[offline_donor(4, ended_at(3)), one, other]), 4);
    assert_eq!(chosen(&[offline_donor(4, ended_at(5)), one]), 1);
    let in_backoff = DonorCandidate { in_backoff: true, ..one };
    assert_eq!(chosen(&[offline_donor(4, ended_at(6)), in_backoff]), 4);
}
