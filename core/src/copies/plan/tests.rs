//! Tests of donor selection.

use super::*;

fn donor(node: u128, owns: bool, rested: Option<Time>) -> Donor {
    Donor {
        node: NodeId(node),
        applied: Some(Index(9)),
        serves: true,
        online: true,
        offline: false,
        owns,
        failed: false,
        rested,
        busy: 0,
    }
}

/// A donor whose copy an operator has set `OFFLINE`.
fn out_of_use(node: u128, rested: Option<Time>) -> Donor {
    Donor { online: false, offline: true, ..donor(node, false, rested) }
}

fn rested(second: u64) -> Option<Time> {
    Some(Time::from_millis(second * 1000))
}

fn chosen(donors: &[Donor]) -> u128 {
    let need = Need { applied: Index(0), commit: Index(9), full: Some(Index(5)) };
    match plan_sync(need, donors) {
        SyncPlan::Full { donor, .. } => donor.0,
        other => panic!("{other:?}"),
    }
}

#[test]
fn every_donor_is_tried_when_many_refuse() {
    // A donor whose backoff has ended is retried only after the owner has been tried.
    let owner = donor(3, true, None);
    assert_eq!(chosen(&[donor(1, false, None), donor(2, false, rested(4)), owner]), 1);
    assert_eq!(chosen(&[donor(1, false, rested(5)), donor(2, false, rested(4)), owner]), 3);
    let owner = donor(3, true, rested(6));
    assert_eq!(chosen(&[donor(1, false, rested(5)), donor(2, false, rested(4)), owner]), 2);
}

#[test]
fn offline_donor_is_tried_only_after_all_online_ones() {
    let (one, other) = (donor(1, false, rested(5)), donor(2, false, rested(4)));
    assert_eq!(chosen(&[out_of_use(4, None), one, donor(2, false, None)]), 2);
    assert_eq!(chosen(&[out_of_use(4, None), one, donor(3, true, None)]), 3);
    // With many donors some backoff has always ended, which must not starve the offline one.
    assert_eq!(chosen(&[out_of_use(4, None), one, other]), 4);
    assert_eq!(chosen(&[out_of_use(4, rested(6)), one, other]), 2);
    assert_eq!(chosen(&[out_of_use(4, rested(3)), one, other]), 4);
    assert_eq!(chosen(&[out_of_use(4, rested(5)), one]), 1);
    assert_eq!(chosen(&[out_of_use(4, rested(6)), Donor { failed: true, ..one }]), 4);
}
