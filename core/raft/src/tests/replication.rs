//! Replication tests: flow control, lost messages and catching up.

use super::net::*;
use crate::marks::reaches;
use crate::progress::ProgressState;
use crate::*;

fn progress(net: &Net, leader: NodeId, member: NodeId) -> Progress {
    let RoleState::Leader(leading) = &net.raft(leader).role_state else {
        panic!("the node is not the leader")
    };
    leading.progress[&member].clone()
}

/// Runs `count` heartbeat rounds while dropping appends and snapshots to `deaf`, and its
/// acknowledgements.
fn heartbeats_only(net: &mut Net, count: u64, deaf: NodeId) {
    for _ in 0..count {
        net.run_dropping(HEARTBEAT_MS, deaf, |body| {
            matches!(body, Body::Append { .. } | Body::Install { .. } | Body::Appended { .. })
        });
    }
}

#[test]
fn window_full_of_lost_messages_reopens() {
    let mut net = Net::with_leader(&[A, B, C], &[]);
    // Drop only the appends that carry just a commit index, until they fill the window.
    for number in 0..IN_FLIGHT_MAX {
        net.propose(A, &format!("{number}")).unwrap();
        net.persist(A);
        net.persisted_round_trip(A, C);
        let commit_only =
            |body: &Body| matches!(body, Body::Append { entries, .. } if entries.is_empty());
        net.wires.entry((A, C)).or_default().retain(|message| !commit_only(&message.body));
    }
    assert_eq!(progress(&net, A, C).in_flight, IN_FLIGHT_MAX);
    assert_eq!(progress(&net, A, C).matched, net.raft(A).last_index());
    net.propose(A, "last").unwrap();
    net.run(5000);
    assert_eq!(net.texts(C).last().map(String::as_str), Some("last"));
}

#[test]
fn unresponsive_member_gets_at_most_one_window() {
    let mut net = Net::with_leader(&[A, B, C], &[]);
    net.lose_everything();
    for number in 0..500 {
        net.propose(A, &format!("{number}")).unwrap();
        net.persist(A);
    }
    let appends = |net: &Net| {
        net.wire(A, B).iter().filter(|body| matches!(body, Body::Append { .. })).count()
    };
    assert_eq!(appends(&net), IN_FLIGHT_MAX);
    // Each acknowledgement releases one more message, which batches the accumulated entries.
    net.deliver(A, B);
    net.persist(B);
    net.deliver_all(B, A);
    assert_eq!(appends(&net), IN_FLIGHT_MAX);
    net.run_until_idle();
    assert_eq!(net.texts(B).len(), 500);
}

#[test]
fn leader_with_a_stalled_disk_limits_proposals() {
    for voters in [&[A][..], &[A, B, C][..]] {
        let mut net = Net::with_leader(voters, &[]);
        let accepted = (0..1000).take_while(|n| net.propose(A, &format!("{n}")).is_ok()).count();
        assert_eq!(net.raft(A).outbox.in_flight(), Limits::default().batches_max);
        assert_eq!(accepted, Limits::default().batches_max);
        assert_eq!(net.propose(A, "more"), Err(ProposeError::Busy));
        assert!(net.persist(A));
        assert!(net.propose(A, "one for one").is_ok());
        net.run_until_idle();
        assert_eq!(net.texts(A).len(), Limits::default().batches_max + 1);
    }
}

#[test]
fn append_size_is_limited() {
    let mut net = Net::with_leader(&[A, B], &[C]);
    net.isolate(C);
    for _ in 0..40 {
        let big = Bytes::from(vec![7; APPEND_BYTES_MAX / 4]);
        net.with(A, |raft, _| raft.propose(big)).unwrap();
        net.run_until_idle();
    }
    let longest = Bytes::from(vec![7; ENTRY_BYTES_MAX]);
    net.with(A, |raft, _| raft.propose(longest)).unwrap();
    let too_long = Bytes::from(vec![7; ENTRY_BYTES_MAX + 1]);
    let refused = net.with(A, |raft, _| raft.propose(too_long));
    assert_eq!(refused, Err(ProposeError::TooLarge));
    net.run_until_idle();
    net.heal();
    let mut messages = 0;
    for _ in 0..1000 {
        for body in net.wire(A, C) {
            let Body::Append { entries, .. } = body else { continue };
            let bytes: usize = entries.iter().map(size_of_entry).sum();
            assert!(bytes <= APPEND_BYTES_MAX || entries.len() == 1, "{bytes}");
            messages += usize::from(!entries.is_empty());
        }
        net.persisted_round_trip(A, C);
    }
    assert!(messages >= 11, "{messages}");
    assert_eq!(net.raft(C).last_index(), net.raft(A).last_index());
}

#[test]
fn lost_snapshot_is_resent() {
    let mut net = Net::with_leader(&[A, B], &[C]);
    net.isolate(C);
    net.replicate(A, "one");
    net.compact(A);
    let last = net.raft(A).last_index();
    assert_eq!(net.raft(A).snapshot().index, last, "nothing is left to probe with");
    net.heal();
    let has_install = |net: &Net| net.wire(A, C).iter().any(|b| matches!(b, Body::Install { .. }));
    for _ in 0..5 {
        if has_install(&net) {
            break;
        }
        net.persisted_round_trip(A, C);
    }
    assert!(has_install(&net));
    net.lose(A, C);
    net.run(5000);
    assert_eq!(net.raft(C).commit(), net.raft(A).commit());
    assert_eq!(net.host(C).state, net.host(A).state);
}

#[test]
fn snapshot_carries_the_membership() {
    let mut net = Net::with_leader(&[A, B], &[C, D]);
    net.isolate(C);
    net.reconfigure(A, change(&[A, B, D], &[C], 2));
    net.compact(A);
    net.heal();
    net.run(3000);
    assert_eq!(net.raft(C).snapshot().index, net.raft(A).snapshot().index);
    assert_eq!(net.raft(C).membership(), net.raft(A).membership());
    net.reboot(C);
    assert_eq!(net.raft(C).membership().incoming, voter_set(&[A, B, D]));
}

#[test]
fn read_heartbeats_do_not_trigger_retransmission() {
    let mut net = Net::with_leader(&[A, B, C], &[]);
    net.lose_everything();
    net.propose(A, "slow").unwrap();
    let sent = progress(&net, A, B).next;
    net.deliver_all(A, B);
    // While b's disk is slow, a hundred reads each trigger a heartbeat.
    for token in 0..100 {
        net.with(A, |raft, now| raft.read(now, token)).unwrap();
        net.round_trip(A, B);
    }
    assert_eq!(progress(&net, A, B).state, ProgressState::Replicate);
    assert_eq!(progress(&net, A, B).next, sent);
    net.run_until_idle();
    assert_eq!(net.texts(B), ["slow"]);
}

#[test]
fn probe_is_not_repeated_too_early() {
    let mut net = Net::of(&[A, B, C]);
    net.campaign(A);
    let mut probes = 0;
    for _ in 0..20 {
        for node in [A, B, C] {
            net.persist(node);
        }
        for (from, to) in [(A, B), (B, A)] {
            let has_entries =
                |body: &Body| matches!(body, Body::Append { entries, .. } if !entries.is_empty());
            probes += net.wire(from, to).iter().filter(|body| has_entries(body)).count();
            net.deliver_all(from, to);
        }
    }
    assert!(net.raft(A).is_established_leader());
    assert_eq!(probes, 1);
}

#[test]
fn lost_entries_are_resent() {
    reaches!(AppendAfterGap);
    let mut net = Net::with_leader(&[A, B, C], &[]);
    net.propose(A, "lost").unwrap();
    net.lose(A, C);
    net.run_until_idle();
    heartbeats_only(&mut net, 2, C);
    assert_eq!(net.texts(B), ["lost"]);
    net.run(5000);
    assert_eq!(net.texts(C), ["lost"]);
}

#[test]
fn returning_member_gets_only_the_missing_entries() {
    // Node b becomes leader while c is isolated, so it does not know c's match index.
    let mut net = Net::with_leader(&[A, B, C], &[]);
    for number in 0..5 {
        net.replicate(A, &format!("{number}"));
    }
    net.isolate(C);
    net.replicate(A, "missed");
    let last_index = net.raft(C).last_index();
    // Node b must probe for the end of c's log.
    net.with(A, |raft, now| raft.transfer(now, B)).unwrap();
    net.run_until_idle();
    assert_eq!(net.leader(), Some(B));
    net.heal();
    let mut sent = Vec::new();
    for _ in 0..20 {
        sent.extend(net.wire(B, C));
        net.persisted_round_trip(B, C);
    }
    for body in sent {
        assert!(!matches!(body, Body::Install { .. }));
        let Body::Append { entries, .. } = body else { continue };
        assert!(entries.iter().all(|e| e.index > last_index), "c already has {entries:?}");
    }
    assert_eq!(net.raft(C).last_index(), net.raft(B).last_index());
}

#[test]
fn snapshot_is_not_resent_when_its_ack_is_lost() {
    let mut net = Net::with_leader(&[A, B], &[C]);
    net.isolate(C);
    net.replicate(A, "one");
    net.compact(A);
    net.heal();
    for _ in 0..3 {
        net.round_trip(C, A);
    }
    while net.persist(C) {}
    assert_eq!(net.raft(C).commit(), net.raft(A).commit());
    net.lose_everything();
    net.with(A, |raft, now| raft.link_lost(now, C));
    net.with(A, |raft, now| raft.link_open(now, C));
    assert!(!net.wire(A, C).iter().any(|body| matches!(body, Body::Install { .. })));
    net.run_until_idle();
    assert_eq!(progress(&net, A, C).matched, net.raft(A).last_index());
}

#[test]
fn uncommitted_entries_are_limited() {
    let mut net = Net::with_leader(&[A, B, C], &[]);
    net.isolate(A);
    let accepted = (0..20_000)
        .take_while(|_| {
            net.persist(A);
            net.propose(A, "x").is_ok()
        })
        .count();
    assert!((16_000..17_000).contains(&accepted), "{accepted}");
}
