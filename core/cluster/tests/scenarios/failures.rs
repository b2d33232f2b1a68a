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

#[test]
fn server_that_cannot_send_is_removed_and_rejoins() {
    let mut world = cluster(3, &dynamic());
    world.block(2, 0);
    world.block(2, 1);
    world.wait(SECOND * 12, |w| status_of(w, 0, 2).is_none());
    let campaigns = world.node(0).diagnostics(&()).counters.campaigns;
    world.run(SECOND * 10);
    assert_eq!(world.node(0).diagnostics(&()).counters.campaigns, campaigns);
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
    let node = world.node(3);
    assert_eq!(node.view().known_coordinator(), None);
    let reason = node.no_quorum().expect("the replica reports no quorum");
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
    let Some(Err(CommandError::NoQuorum(reason))) = reply else { panic!("{reply:?}") };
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
    let reason = world.node(2).no_quorum().expect("only one of three can vote");
    assert_eq!(reason.missing, vec!["n0".to_owned(), "n1".to_owned()]);
    let node = world.node(1);
    assert!(node.view().peer(node.id()).is_damaged);
    assert_eq!(node.view().known_coordinator(), None);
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
    let last = |w: &World| w.config_log(0).last_index().0;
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
fn link_stays_open_while_a_packet_is_arriving() {
    let mut world = cluster(2, &Defaults::default());
    world.run(SECOND);
    let link = world.link_between(0, 1).unwrap();
    world.block(0, 1);
    for _ in 0..20 {
        world.run(SECOND / 2);
        world.input(1, Input::Receiving { link });
    }
    assert_eq!(world.link_between(0, 1), Some(link));
    world.run(SECOND * 3);
    assert_ne!(world.link_between(0, 1), Some(link));
}

#[test]
fn command_that_may_have_been_applied_never_fails_with_no_quorum() {
    let mut elections = 0;
    for (first, second) in (1..4).flat_map(|a| (1..6).map(move |b| (a, b))) {
        let mut world = cluster(3, &Defaults::default());
        let registration = Registration::Dynamic;
        let id = world.command(
            1,
            Command::ChangeServer {
                server: "n0".to_owned(),
                change: OperatorChange::Registration(registration),
            },
        );
        world.run(Duration::from_millis(first));
        world.kill(0);
        // The next leader responds `NotCoordinator` before it is ready, and then dies too.
        let leads = |w: &World| w.node(2).view().raft.is_some_and(Raft::is_leader);
        if !world.until(SECOND, leads) {
            continue;
        }
        elections += 1;
        world.run(Duration::from_millis(second));
        world.kill(2);
        world.run(SECOND * 8);
        let reply = &world[1].replies[&id];
        let possible = matches!(reply, Ok(_) | Err(CommandError::OutcomeUnknown));
        // Within the first millisecond the request has not left the node.
        assert!(possible || first < 2, "{first} {second}: {reply:?}");
    }
    assert!(elections > 0);
}

#[test]
fn deposed_coordinator_does_not_report_its_own_command_as_not_applied() {
    let mut world = cluster(3, &Defaults::default());
    let first = coordinator(&world, 0);
    let others = [(first + 1) % 3, (first + 2) % 3];
    others.iter().for_each(|other| world.block(*other, first));
    let id = world.command(first, create("demo"));
    world.run(SECOND * 15);
    assert!(world.config(others[0]).databases.contains_key("demo"));
    assert_matches!(world[first].replies[&id], Err(CommandError::OutcomeUnknown));
}

#[test]
fn cluster_reported_on_one_link_is_noticed_when_the_other_closes() {
    let mut config = ClusterOptions::loopback("demo", 2434);
    config.multicast = false;
    let (me, peer) = (NodeId(2), NodeId(1));
    let mut node = Cluster::new(config.clone(), &(), Recovered::fresh(me), [7; 32], Time::ZERO);
    let mut now = Time::ZERO;
    let mut handle = |node: &mut Cluster, input: Option<Input>| {
        let mut inputs: Vec<Input> = input.into_iter().collect();
        loop {
            node.complete_turn();
            while let Some(output) = node.poll_output() {
                if let Output::Persist { id, .. } = output {
                    inputs.push(Input::Persisted { id });
                }
            }
            let Some(next) = (!inputs.is_empty()).then(|| inputs.remove(0)) else { return };
            now = now + Duration::from_millis(1);
            node.handle(now, next, &mut ());
        }
    };
    handle(&mut node, None);
    let local = node.view().identity.incarnation();
    let (first, second) = (LinkId(1), LinkId(2));
    let packet =
        |link, packet: &Packet| Some(Input::Packet { link, bytes: encode_packet(packet).into() });
    let info = |cluster: Option<ClusterId>| {
        Packet::PeerInfo(PeerInfo {
            checksum: 0,
            cluster_version: quorate_cluster::raft::version::ClusterVersion::FIRST,
            cluster,
            seeking: cluster.is_none(),
            version: ConfigVersion(u64::from(cluster.is_some())),
            servers: u32::from(cluster.is_some()),
            databases: 0,
            coordinator: None,
            you_are_member: false,
            your_impairment: None,
            you_were_removed: false,
            released: BTreeSet::new(),
            leaving: false,
            intends_to_stop: false,
            your_cluster: None,
            damaged: false,
            voucher: Default::default(),
            import_conflict: None,
            ignores_you: false,
        })
    };
    for link in [first, second] {
        handle(&mut node, Some(Input::LinkUp { link, peer, dialed: None, same_host: true }));
        let hello = Hello {
            zone: None,
            name: "other".to_owned(),
            incarnation: Incarnation::new(1, 5),
            recent: vec![Incarnation::new(1, 5)],
            writes: 0,
            your_impairment: Default::default(),
            is_active: false,
            last_index: Default::default(),
            term: Default::default(),
            committed: None,
            addresses: config.addresses.clone(),
        };
        handle(&mut node, packet(link, &Packet::Hello(hello)));
        handle(&mut node, packet(link, &Packet::Welcome { incarnation: local }));
        handle(&mut node, packet(link, &info(None)));
    }
    // The peer bootstraps, reports that on the link it keeps, and closes the other.
    handle(&mut node, packet(first, &info(Some(ClusterId(9)))));
    handle(&mut node, Some(Input::LinkDown { link: second }));
    handle(&mut node, Some(Input::Timer));
    assert_eq!(node.state(), State::Joining);
}

#[test]
fn probation_ends_for_a_server_whose_zone_is_rejected() {
    let mut world = cluster(3, &Defaults::default());
    let leader = coordinator(&world, 0);
    let crashing = (leader + 1) % 3;
    world[crashing].config.join.zone = Some("not a zone".to_owned());
    for _ in 0..3 {
        world.kill(crashing);
        world.run(SECOND);
        world.start(crashing);
        world.run(SECOND * 4);
    }
    let server = &world.config(leader).servers[&world.id(crashing)];
    assert_eq!(server.zone, None);
    assert_eq!(server.impairment.map(|it| it.ailment), Some(Ailment::Crashes));
    world.wait(SECOND * 90, |w| w.config(leader).servers[&w.id(crashing)].impairment.is_none());
}
