//! Cloned and restored data directories, one-way partitions, and what nodes report about them.

use super::*;

#[test]
fn clone_stops_and_its_original_keeps_running() {
    for cut_from in [None, Some(0), Some(1)] {
        let mut world = cluster(3, &Defaults::default());
        let clone = world.add("n2", Defaults::default());
        world[clone].disk = world[2].disk.clone();
        world.cut(2, clone);
        if let Some(at) = cut_from {
            world.cut(at, clone);
        }
        world.start(clone);
        world.run(SECOND * 5);
        world.heal();
        world.run(SECOND * 5);
        let is_stale = |n: usize| matches!(world[n].stopped, Some(StopReason::StaleDisk(_)));
        assert!(is_stale(clone) && !is_stale(2), "{cut_from:?}: {world:?}");
        assert!(world.config_log(0).leader().is_some());
    }
}

/// Neither the incarnations nor the configuration log reveal this rollback. If the lagging node
/// elected the restored one, acknowledged writes would be lost.
#[test]
fn rollback_within_an_incarnation_is_detected_from_a_shard_log() {
    // Test with the leader still leading and after it has stepped down, and with the log truncated
    // or missing.
    for (down, log_lost) in [(0, false), (0, true), (2, false)] {
        let (mut world, log) = online_with_rows(&Settings::default());
        let leader = owner(&world, log);
        let lagging = (0..3).find(|n| *n != leader && *n != coordinator(&world, 0)).unwrap();
        let voter = 3 - leader - lagging;
        world.run(SECOND);
        let mut old = world[voter].disk.clone();
        let files = world[voter].files.clone();
        [leader, voter].into_iter().for_each(|other| world.cut(other, lagging));
        insert_keys(&mut world, leader, 20..25);
        world.kill(voter);
        let end = |disk: &Recovered| disk.logs[&LogId::CONFIGURATION].end();
        assert_eq!(end(&old), end(&world[voter].disk), "the configuration log is unchanged");
        if log_lost {
            old.logs.remove(&log);
        }
        (world[voter].disk, world[voter].files) = (old, files);
        world.run(SECOND * down);
        world.start(voter);
        let ended = world.until(SECOND * 2, |w| w[voter].stopped.is_some());
        assert!(ended, "{down} {log_lost}: {world:?}");
        let reason = world[voter].stopped.clone();
        // A node that initializes the missing log again has a write of its own.
        assert_matches!(
            reason,
            Some(StopReason::StaleDisk(StaleReason::WritesMissing(_) | StaleReason::Diverged))
        );
        world.heal();
        world.wait(SECOND * 10, |w| [leader, lagging].iter().all(|n| keys(w, *n, log).len() == 25));
    }
}

/// Models restoring all machines from disk snapshots taken at different times under writes.
#[test]
fn node_with_entries_lost_by_all_others_stops_and_keeps_them() {
    let (mut world, log) = online_with_rows(&Settings::default());
    let old = [0, 1, 2].map(|n| {
        for key in 0..5 {
            assert_done(&write(&mut world, n, insert(20 + 5 * n as i64 + key)));
        }
        world.run(SECOND);
        (world[n].disk.clone(), world[n].files.clone())
    });
    (0..3).for_each(|n| world.kill(n));
    for (n, (disk, files)) in old.into_iter().enumerate() {
        (world[n].disk, world[n].files) = (disk, files);
        // As if each snapshot had been taken before its node stored the latest marks.
        world[n].disk.peers.values_mut().for_each(|record| record.marks.clear());
    }
    let before = world[2].disk.clone();
    [0, 1].into_iter().for_each(|n| world.start(n));
    world.run(SECOND * 3);
    assert_done(&write(&mut world, 0, insert(100)));
    world.start(2);
    world.await_stop(SECOND * 5, 2);
    let reason = world[2].stopped.clone();
    assert_matches!(reason, Some(StopReason::CommittedEntryLost { log: id, .. }) if *id == log);
    assert_eq!(world[2].disk.logs[&log].end(), before.logs[&log].end());
    world.run(SECOND);
    for remaining in 0..2 {
        let urgent = world.node(remaining).conditions().remove(0);
        assert_eq!(urgent.subject, Subject::Server("n2".to_owned()));
        assert_matches!(urgent.cause, Cause::LogConflict { log, .. } if log == "demo/main");
    }
}

/// Otherwise a restored directory would write different entries with the same index and term as
/// before.
#[test]
fn single_server_never_reuses_a_term_after_a_restore() {
    let (mut world, log) = demo(1);
    let old = (world[0].disk.clone(), world[0].files.clone());
    let terms: BTreeSet<_> = (0..4)
        .map(|_| {
            world.kill(0);
            (world[0].disk, world[0].files) = old.clone();
            world.start(0);
            world.run(SECOND);
            assert_done(&write(&mut world, 0, insert(1)));
            world.shard(0, log).log().term()
        })
        .collect();
    assert_eq!(terms.len(), 4, "{terms:?}");
}

#[test]
fn deleted_log_of_a_dropped_database_is_not_a_rollback() {
    let (mut world, log) = online_with_rows(&Settings::default());
    let isolated = owner(&world, log);
    let others: Vec<usize> = (0..3).filter(|n| *n != isolated).collect();
    others.iter().for_each(|other| world.cut(isolated, *other));
    let new_leader = |w: &World| {
        let leader = w.config_log(others[0]).leader();
        leader.is_some_and(|leader| leader != w.id(isolated))
    };
    world.wait(SECOND * 5, new_leader);
    world.command(others[0], Command::Change(drop_database("demo")));
    world.wait(SECOND * 5, |w| others.iter().all(|n| !w[*n].disk.logs.contains_key(&log)));
    world.run(SECOND * 10);
    // After its restart, this node knows of the drop only from its disk.
    world.kill(others[1]);
    world.start(others[1]);
    assert!(world.node(isolated).shard(log).is_some());
    world.heal();
    world.converge(SECOND * 20, &[0, 1, 2]);
    assert!(world.node(isolated).shard(log).is_none());
}

#[test]
fn server_that_cannot_send_is_removed_and_rejoins() {
    let mut world = cluster(3, &dynamic());
    world.block(2, 0);
    world.block(2, 1);
    world.wait(SECOND * 12, |w| status_of(w, 0, 2).is_none());
    let campaigns = world.status(0).counters.campaigns;
    world.run(SECOND * 10);
    assert_eq!(world.status(0).counters.campaigns, campaigns);
    world.heal();
    world.converge(SECOND * 5, &[0, 1, 2]);
}

#[test]
fn server_that_cannot_receive_does_not_disrupt_the_cluster() {
    let mut world = cluster(3, &dynamic());
    world.block(0, 2);
    world.block(1, 2);
    world.run(SECOND * 15);
    assert!(world.config_log(0).leader().is_some());
    world.heal();
    world.converge(SECOND * 10, &[0, 1, 2]);
}

#[test]
fn server_cut_off_only_from_the_coordinator_is_not_removed() {
    let mut world = cluster(3, &dynamic());
    world.cut(0, 2);
    world.run(SECOND * 15);
    assert!(status_of(&world, 1, 2).is_some(), "another voter hears from it");
    assert!(status_of(&world, 1, 0).is_some());
    world.heal();
    world.converge(SECOND * 5, &[0, 1, 2]);
}

#[test]
fn replica_isolated_with_a_deposed_coordinator_reports_no_quorum() {
    let mut world = cluster(4, &with_replica("n3"));
    world.partition(&[0, 3], &[1, 2]);
    world.run(SECOND * 5);
    let status = world.status(3);
    assert_eq!(status.coordinator, None, "{status:#?}");
    let reason = status.no_quorum.expect("the replica reports no quorum");
    assert_eq!(reason.missing, vec!["n1".to_owned(), "n2".to_owned()]);
}

#[test]
fn restarted_server_without_a_quorum_names_the_missing_voters() {
    let mut world = cluster(5, &Defaults::default());
    (0..5).for_each(|n| world.kill(n));
    world.start(3);
    world.start(4);
    world.run(SECOND * 5);
    let id = world.command(3, remove("n0"));
    world.run(SECOND * 6);
    let reply = world[3].replies.get(&id);
    let Some(Reply::Failed(CommandError::Cluster(ClusterError::NoQuorum(reason)))) = reply else {
        panic!("{reply:?}")
    };
    assert_eq!(reason.missing.len(), 3, "{reason:?}");
}

#[test]
fn server_with_a_corrupt_log_counts_as_missing() {
    let mut world = cluster(3, &Defaults::default());
    world.kill(0);
    world.kill(1);
    world[1].disk.logs.values_mut().for_each(|log| log.damaged = true);
    world.start(1);
    world.run(SECOND * 5);
    let reason = world.status(2).no_quorum.expect("only one of three can vote");
    assert_eq!(reason.missing, vec!["n0".to_owned(), "n1".to_owned()]);
    let status = world.status(1);
    assert!(status.damaged);
    assert_eq!(status.coordinator, None);
}

#[test]
fn joining_server_that_dies_is_removed() {
    let mut world = cluster(2, &dynamic());
    world.launch("n2", dynamic());
    let is_listed = |w: &World| status_of(w, 0, 2).is_some();
    world.wait(SECOND * 3, is_listed);
    world.kill(2);
    world.wait(SECOND * 10, |w| !is_listed(w) && w.has_converged(&[0, 1]));
    world.start(2);
    world.converge(SECOND * 5, &[0, 1, 2]);
}

#[test]
fn stable_cluster_does_not_redial() {
    let mut world = cluster(5, &Defaults::default());
    world.run(SECOND * 5);
    let before = world.dials;
    world.run(SECOND * 20);
    assert_eq!(world.dials, before, "a complete mesh needs no dials");
    assert!((0..5).all(|n| world.node(n).state() == State::Member));
}

#[test]
fn idle_cluster_appends_nothing_and_a_failure_appends_one_entry() {
    let mut world = cluster(3, &Defaults::default());
    world.run(SECOND * 5);
    let last = |w: &World| w.status(0).last_index;
    let before = last(&world);
    world.run(SECOND * 20);
    assert_eq!(last(&world), before);
    world.kill(2);
    world.run(SECOND * 60);
    assert_eq!(last(&world), before + 1, "one entry records the server as away");
}

#[test]
fn half_open_link_is_replaced_without_a_dial_storm() {
    for (at, other) in [(0, 1), (1, 0)] {
        let mut world = cluster(2, &Defaults::default());
        world.run(SECOND);
        let before = world.dials;
        world.forget_link(at, other);
        world.run(SECOND * 5);
        assert!(world.has_converged(&[0, 1]));
        assert!(world.dials - before < 12, "{} dials", world.dials - before);
    }
}

#[test]
fn command_that_may_have_been_applied_never_fails_with_no_quorum() {
    let mut elections = 0;
    for (first, second) in (1..4).flat_map(|a| (1..6).map(move |b| (a, b))) {
        let mut world = cluster(3, &Defaults::default());
        let registration = Registration::Dynamic;
        let id =
            world.command(1, Command::SetRegistration { server: "n0".to_owned(), registration });
        world.run(Duration::from_millis(first));
        world.kill(0);
        // The next leader responds `NotCoordinator` before it is ready, and then dies too.
        let leads = |w: &World| w.node(2).configuration_log().is_some_and(Raft::is_leader);
        if !world.until(SECOND, leads) {
            continue;
        }
        elections += 1;
        world.run(Duration::from_millis(second));
        world.kill(2);
        world.run(SECOND * 8);
        let reply = &world[1].replies[&id];
        let possible = matches!(
            reply,
            Reply::Done { .. } | Reply::Failed(CommandError::Cluster(ClusterError::OutcomeUnknown))
        );
        // Within the first millisecond the request has not left the node.
        assert!(possible || first < 2, "{first} {second}: {reply:?}");
    }
    assert!(elections > 0);
}

#[test]
fn cluster_reported_on_one_link_is_noticed_when_the_other_closes() {
    let mut config = NodeConfig::loopback("demo", 2434);
    config.multicast = false;
    let (me, peer) = (NodeId(2), NodeId(1));
    let mut node = Node::new(config.clone(), Recovered::fresh(me), [7; 32], Time::ZERO);
    let mut now = Time::ZERO;
    let mut handle = |node: &mut Node, input: Option<Input>| {
        let mut inputs: Vec<Input> = input.into_iter().collect();
        loop {
            while let Some(output) = node.poll_output() {
                if let Output::Persist { id, .. } = output {
                    inputs.push(Input::Cluster(ClusterInput::Persisted { id }));
                }
            }
            let Some(next) = (!inputs.is_empty()).then(|| inputs.remove(0)) else { return };
            now = now + Duration::from_millis(1);
            node.handle(now, next);
        }
    };
    handle(&mut node, None);
    let local = node.status(Time::ZERO).start.expect("durable");
    let (first, second) = (LinkId(1), LinkId(2));
    let packet = |link, packet: &Packet| {
        Some(Input::Cluster(ClusterInput::Packet { link, bytes: encode_packet(packet).into() }))
    };
    let info = |cluster: Option<ClusterId>| {
        Packet::Cluster(ClusterPacket::PeerInfo(PeerInfo {
            cluster,
            seeking: cluster.is_none(),
            version: ConfigVersion(u64::from(cluster.is_some())),
            servers: u32::from(cluster.is_some()),
            databases: 0,
            coordinator: None,
            you_are_member: false,
            you_were_removed: false,
            released: BTreeSet::new(),
            leaving: false,
            intends_to_stop: false,
            your_cluster: None,
            damaged: false,
            voucher: Default::default(),
            import_conflict: None,
        }))
    };
    for link in [first, second] {
        handle(
            &mut node,
            Some(Input::Cluster(ClusterInput::LinkUp {
                link,
                peer,
                dialed: None,
                same_host: true,
            })),
        );
        let hello = Hello {
            name: "other".to_owned(),
            incarnation: Incarnation::new(1, 5),
            recent: vec![Incarnation::new(1, 5)],
            writes: 0,
            is_active: false,
            last_index: Default::default(),
            term: Default::default(),
            committed: None,
            addresses: config.addresses,
        };
        handle(&mut node, packet(link, &Packet::Cluster(ClusterPacket::Hello(hello))));
        handle(
            &mut node,
            packet(link, &Packet::Cluster(ClusterPacket::Welcome { incarnation: local })),
        );
        handle(&mut node, packet(link, &info(None)));
    }
    // The peer bootstraps, reports that on the link it keeps, and closes the other.
    handle(&mut node, packet(first, &info(Some(ClusterId(9)))));
    handle(&mut node, Some(Input::Cluster(ClusterInput::LinkDown { link: second })));
    handle(&mut node, Some(Input::Cluster(ClusterInput::Timer)));
    assert_eq!(node.state(), State::Joining);
}
