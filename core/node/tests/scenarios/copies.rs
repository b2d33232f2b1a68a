//! Snapshot transfers between nodes: a copy that cannot catch up from the log is replaced, and a
//! disk never holds less data than before.

use super::*;
use quorate_node::configuration::CopyUpdate;
use quorate_node::transfer::{
    ChunkData, ChunkLayout, CopyCall, CopyMessage, CopyRefusal, CopyResult, DonorAction,
    ReceiverAction, SnapshotDonor, SnapshotReceiver, SnapshotSource, TransferGoal,
};

const SOURCE: SnapshotSource = SnapshotSource { generation: Generation(1), donor: None };

fn has_open_copy(world: &World, at: usize, log: LogId) -> bool {
    let local = world[at].node.as_ref().and_then(|node| node.shard(log));
    local.is_some_and(|local| local.is_open()) && world[at].files.contains_key(&log)
}

#[track_caller]
fn assert_archived(machine: &Machine, log: LogId) {
    assert!(!machine.disk.logs.contains_key(&log));
    assert!(machine.files[&log].generations.is_empty());
    assert_eq!(machine.files[&log].backups.len(), 1);
}

fn send_local_read(world: &mut World, at: usize) {
    world.sql(at, "demo", Op::Read(Consistency::Local), select_all());
}

fn transfer_counts(world: &World, at: usize) -> (usize, usize, Vec<(u64, u64)>) {
    let (mut started, mut failed, mut completed) = (0, 0, Vec::new());
    for event in &world[at].events {
        match event {
            Event::TransferStarted { .. } => started += 1,
            Event::TransferFailed { .. } => failed += 1,
            Event::TransferCompleted { resumed_bytes: resumed, bytes, .. } => {
                completed.push((*resumed, *bytes))
            }
            _ => {}
        }
    }
    (started, failed, completed)
}

#[test]
fn missing_copy_is_fetched_and_then_comes_online() {
    let (mut world, log) = with_rows(60, 2);
    world.start_without_files(2);
    world.wait(SECOND * 5, |w| has_open_copy(w, 2, log) && online_count(w, 0, "demo") == 3);
    assert_eq!(world.generation(2, log), Some(Generation(2)));
    assert_eq!(keys(&world, 2, log), keys(&world, 0, log));
    let (began, failed, completed) = transfer_counts(&world, 2);
    assert_eq!((began, failed, completed.len()), (1, 0, 1));
    // The donor has deleted its export.
    world.run(SECOND);
    assert!(world.machines.iter().all(|m| m.files[&log].exports.is_empty()));
    assert_done(&write(&mut world, 2, insert(1000)));
    world.run(SECOND);
    assert_eq!(keys(&world, 2, log).last(), Some(&1000));
}

#[test]
fn donor_that_has_lost_its_configuration_refuses_at_once() {
    let mut world = cluster(3, &Defaults::default());
    fill(&mut world, 0, "demo", 0..20);
    let log = log(&world, 0, "demo");
    let owner = (0..3).find(|at| world.leads(*at, log)).unwrap();
    let (donor, receiver) = ((owner + 1) % 3, (owner + 2) % 3);
    // Its own database keeps the donor from rejoining with an empty directory.
    let settings = places(&[&format!("n{donor}")]);
    fill_with(&mut world, donor, "solo", DatabaseRules { settings, shards: BTreeMap::new() }, 0..1);
    world.run(SECOND * 2);
    world.kill(donor);
    for stored in world[donor].disk.logs.values_mut() {
        *stored = quorate_node::RecoveredLog { damaged: true, ..Default::default() };
    }
    world.start(donor);
    world.run(SECOND / 2);

    world.command(receiver, force_resync());
    world.wait(SECOND * 3, |w| !transfer_counts(w, receiver).2.is_empty());
    assert_eq!(transfer_counts(&world, receiver).1, 1, "the first donor has refused");
}

#[test]
fn incomplete_copy_is_not_recorded_as_online() {
    let (mut world, log) = with_rows(400, 2);
    world.start_without_files(2);
    let id = world.id(2);
    let end = world.now + SECOND * 5;
    let mut seen = Vec::new();
    while world.now < end {
        world.run(STEP);
        let config = world.config(0).clone();
        let status = config.databases["demo"].shards["main"].copies[&id];
        if seen.last() != Some(&status) {
            seen.push(status);
        }
        // The initial `Online` is outdated until the leader receives the copy's report.
        let incomplete = !has_open_copy(&world, 2, log);
        if status == CopyStatus::Online && seen.len() > 1 {
            assert!(!incomplete);
        }
    }
    assert_eq!(seen.last(), Some(&CopyStatus::Online), "{seen:?}");
    assert!(seen.contains(&CopyStatus::Synchronizing), "{seen:?}");
}

#[test]
fn resync_runs_with_a_donor_and_expires_without_one() {
    let (mut world, log) = with_rows(60, 2);
    world.start(2);
    world.wait(SECOND * 5, |w| online_count(w, 0, "demo") == 3);
    let owner = (0..3).find(|at| world.leads(*at, log)).unwrap();
    let before = world.generation(owner, log);
    world.command(owner, force_resync());
    world.run(SECOND * 5);
    assert_ne!(world.generation(owner, log), before, "{world:?}");
    assert_eq!(transfer_counts(&world, owner).0, 1);
    world.command(owner, force_resync());
    (0..3).filter(|at| *at != owner).for_each(|other| world.kill(other));
    world.run(SECOND * 40);
    let request_id = world.command(owner, force_resync());
    let expected = vec![("main".to_owned(), SyncMethod::NobodyElse)];
    assert_eq!(world[owner].replies[&request_id], CommandReply::Syncing { shards: expected });
    let expired = |event: &&Event| match event {
        Event::TransferFailed { donor: None, reason, .. } => reason.contains("expired"),
        _ => false,
    };
    assert_eq!(world[owner].events.iter().filter(expired).count(), 1);
    let live = world.generation(owner, log);
    (0..3).filter(|at| *at != owner).for_each(|other| world.start(other));
    world.wait(SECOND * 10, |w| online_count(w, owner, "demo") == 3);
    world.run(SECOND * 10);
    assert_eq!(world.generation(owner, log), live, "an expired request must not run later");
}

fn force_resync() -> Command {
    Command::Sync { database: "demo".into(), shard: None, full: true, force: true }
}

#[test]
fn queued_resync_requests_do_not_expire() {
    let (mut world, _) = online_with_rows(&Settings::default());
    let shards = (0..5).map(|n| (format!("s{n}"), ShardRules::default())).collect();
    send_configure(&mut world, 0, Settings::default(), shards);
    let all_online = |w: &World| {
        let shards = &w.config(2).databases["demo"].shards;
        let online = |status: &CopyStatus| *status == CopyStatus::Online;
        let is_online = |shard: &Arc<quorate_node::configuration::Shard>| {
            shard.copies.len() == 3 && shard.copies.values().all(online)
        };
        shards.len() == 6 && shards.values().all(is_online)
    };
    world.wait(SECOND * 10, all_online);
    world.run(SECOND);
    // There are more shards than transfer slots, and each transfer takes longer than the resync
    // timeout.
    world.machines.iter_mut().for_each(|machine| machine.export_latency = SECOND * 40);
    world.command(2, force_resync());
    world.run(SECOND * 100);
    assert_eq!(transfer_counts(&world, 2).1, 0, "{world:?}");
    let status = world.status(2);
    assert_eq!(status.own_copies.len(), 6);
    for own in status.own_copies.values() {
        assert_eq!((own.generation, &own.order), (Some(Generation(2)), &None));
    }
}

#[test]
fn resync_fails_and_is_reported_when_the_disk_is_full() {
    let (mut world, log) = online_with_rows(&Settings::default());
    let local_copy = |w: &World| w.status(2).own_copies[&log].clone();
    let live = local_copy(&world).generation;
    world[2].files.get_mut(&log).unwrap().fail = Some(Fault::Full("no space".into()));
    let request_id = world.command(2, force_resync());
    let expected = vec![("main".to_owned(), SyncMethod::Full { replaces: live })];
    assert_eq!(world[2].replies[&request_id], CommandReply::Syncing { shards: expected });
    assert_eq!(local_copy(&world).order, Some(ResyncStatus::Stands));
    world.run(SECOND * 20);
    let LocalCopyStatus { generation, order } = local_copy(&world);
    assert_matches!(order, Some(ResyncStatus::Failed(reason)) if reason.contains("no space"));
    assert_eq!(generation, live);
    assert_eq!(transfer_counts(&world, 2).0, 1, "a failed request must not be retried");
    assert_eq!(world[2].files[&log].incoming, None, "the partly received file is deleted");
    // A new request starts afresh.
    world.command(2, force_resync());
    assert_eq!(local_copy(&world).order, Some(ResyncStatus::Stands));
    world.wait(SECOND * 10, |w| local_copy(w).generation > live);
    assert_eq!(local_copy(&world).order, None);
}

/// The request waited for a coordinator, and the shard has a new owner by now.
#[test]
fn deposed_owner_does_not_mark_a_copy_online() {
    let (mut world, log) = with_rows(60, 2);
    let leads = |w: &World, at: usize| w.leads(at, log);
    let deposed = (0..2).find(|at| !leads(&world, *at)).unwrap();
    world.start_without_files(2);
    world[2].files.entry(log).or_default().fail = Some(Fault::Full("no space".into()));
    let id = world.id(2);
    let status = |w: &World, at: usize| w.config(at).databases["demo"].shards["main"].copies[&id];
    let server_status = |w: &World| w.config(deposed).servers[&id].status;
    world.run(SECOND);
    assert_eq!(server_status(&world), ServerStatus::Online);
    assert_ne!(status(&world, deposed), CopyStatus::Online);
    let node = world[deposed].node.as_mut().unwrap();
    let observed_version = node.configuration().unwrap().version;
    let grant = ConfigCommand::SetCopies(vec![CopyUpdate {
        log,
        node: id,
        status: CopyStatus::Online,
        observed_version,
    }]);
    Tamper(node).request_change(grant);
    let end = world.now + SECOND;
    while world.now < end {
        world.run(STEP);
        let granted = (0..2).any(|at| status(&world, at) == CopyStatus::Online);
        assert!(!granted || has_open_copy(&world, 2, log), "{world:?}");
    }
}

/// Whether more than half of a snapshot has been received.
fn has_received_half(world: &World, at: usize, log: LogId) -> bool {
    let reports = world.status(at).copies.into_iter();
    let mut own = reports.filter(|(id, node, _)| *id == log && *node == world.id(at));
    own.any(|(_, _, r)| match r.state {
        CopyState::Receiving(p) => p.total > 0 && p.done * 2 > p.total,
        _ => false,
    })
}

#[test]
fn transfer_resumes_even_if_rereading_the_partial_file_is_slow() {
    let (mut world, log) = with_rows(200, 2);
    world.start_without_files(2);
    world.wait(SECOND * 5, |w| has_received_half(w, 2, log));
    world.kill(2);
    world[2].file_latency = SECOND * 60;
    world.start(2);
    world.wait(SECOND * 5, |w| transfer_counts(w, 2).0 == 2);
    world.run(SECOND);
    world[2].file_latency = STEP;
    world.run(SECOND * 50);
    assert!(!has_open_copy(&world, 2, log), "the partial file is still being read");
    world.wait(SECOND * 15, |w| has_open_copy(w, 2, log));
    let (began, failed, copies) = transfer_counts(&world, 2);
    assert_eq!((began, failed), (2, 0));
    let (resumed, bytes) = copies[0];
    assert!(resumed * 3 > bytes, "{resumed} of {bytes}");
    // The export is deleted once it is no longer needed.
    world.run(SECOND * 40);
    assert!(world.machines.iter().all(|m| m.files[&log].exports.is_empty()));
}

#[test]
fn transfer_resumes_soon_after_its_only_donor_has_reconnected() {
    let (mut world, log) = demo(2);
    insert_keys(&mut world, 0, 0..3);
    let donor = owner(&world, log);
    let receiver = 1 - donor;
    world[donor].export_latency = SECOND;
    world.mark_diverged(receiver, log);
    world.run(SECOND / 2);
    world[donor].export_latency = Duration::ZERO;
    world.restart(donor);
    world.wait(SECOND * 3, |w| w.generation(receiver, log) == Some(Generation(2)));
}

/// A donor's last report can name a server from which it had its copy before a comparison confirmed that.
#[test]
fn fetched_copy_shares_the_vote_that_its_donor_has_when_it_takes_the_snapshot() {
    use quorate_node::shard::TrustReport;
    use quorate_node::transfer::{CopyReport, CopyState};
    use quorate_node::wire::{Packet, encode_packet};
    let (mut world, log) = demo(3);
    insert_keys(&mut world, 0, 0..3);
    world.run(SECOND * 2);
    let receiver = (owner(&world, log) + 1) % 3;
    for donor in (0..3).filter(|at| *at != receiver) {
        let trust = TrustReport { donor: Some(world.id(receiver)), ..TrustReport::default() };
        let applied = world.shard(donor, log).applied();
        let report = CopyReport { applied, bytes: 0, state: CopyState::Healthy, trust };
        let packet =
            Packet::Copies { cluster: world.config(0).cluster, copies: vec![(log, report)] };
        let (link, bytes) =
            (world.link_between(receiver, donor).unwrap(), encode_packet(&packet).into());
        world.input(receiver, ClusterInput::Packet { link, bytes }.into());
    }
    world.mark_diverged(receiver, log);
    world.wait(SECOND * 3, |w| w[receiver].disk.logs[&log].copy == Some(Generation(2)));
    let lineage = world[receiver].disk.logs[&log].trust.donor;
    assert!(lineage.is_some_and(|node| node != world.id(receiver)), "{lineage:?}");
}

#[test]
fn transfer_resumes_from_another_donor_after_a_crash() {
    reaches!(CopyResumed);
    let (mut world, log) = with_rows(200, 2);
    world.start_without_files(2);
    world.wait(SECOND * 5, |w| has_received_half(w, 2, log));
    let donor = world[2].events.iter().find_map(|event| match event {
        Event::TransferStarted { donor, .. } => Some(*donor),
        _ => None,
    });
    let donor = (0..2).find(|m| Some(world.id(*m)) == donor).unwrap();
    let owner = world.shard(2, log).log().leader();
    assert_ne!(owner, Some(world.id(donor)), "the owner is not the preferred donor");
    world.kill(donor);
    world.wait(SECOND * 8, |w| has_open_copy(w, 2, log));
    let (began, failed, copies) = transfer_counts(&world, 2);
    assert!(began >= 2 && failed >= 1, "{began} {failed}");
    let (resumed, bytes) = copies[0];
    assert!(resumed * 3 > bytes, "{resumed} of {bytes}");
    assert_eq!(keys(&world, 2, log).len(), 200);
}

#[test]
fn writes_continue_during_a_transfer_and_reach_the_new_copy() {
    let (mut world, log) = with_rows(200, 2);
    world.start_without_files(2);
    let mut key = 1000;
    while !has_open_copy(&world, 2, log) {
        assert_done(&write(&mut world, 0, insert(key)));
        key += 1;
        assert!(key < 3000, "{world:?}");
    }
    assert!(key > 1010, "{key}");
    world.run(SECOND * 2);
    assert_eq!(keys(&world, 2, log), keys(&world, 0, log));
    assert_eq!(keys(&world, 2, log).len() as i64, 200 + key - 1000);
}

#[test]
fn slow_export_completes_although_the_log_advances() {
    let (mut world, log) = with_rows(60, 2);
    for machine in &mut world.machines {
        machine.compact_aggressively();
        machine.export_latency = SECOND * 8;
    }
    (0..2).for_each(|machine| world.restart(machine));
    world.wait(SECOND * 5, |w| online_count(w, 0, "demo") >= 2);
    world.run(SECOND * 2);
    world.start_without_files(2);
    let end = world.now + SECOND * 20;
    let mut key = 1000;
    while !has_open_copy(&world, 2, log) && world.now < end {
        assert_done(&write(&mut world, 0, insert(key)));
        world.run(SECOND / 10);
        key += 1;
    }
    assert!(has_open_copy(&world, 2, log), "{world:?}");
    assert_eq!(transfer_counts(&world, 2).1, 0, "no transfer fails");
    world.run(SECOND * 2);
    assert_eq!(keys(&world, 2, log), keys(&world, 0, log));
    // The log retained for the transfer is compacted afterwards.
    for key in 2000..2010 {
        assert_done(&write(&mut world, 0, insert(key)));
        world.run(SECOND);
    }
    for at in 0..2 {
        let local = world.shard(at, log).log();
        assert!(local.snapshot().index.0 + 5 > local.commit().0, "{at}: {:?}", local.snapshot());
        assert!(world[at].files[&log].exports.is_empty());
    }
}

#[test]
fn unusable_export_is_refused_and_deleted() {
    let now = Time::from_millis(1000);
    let fault = Fault::Full("no space".into());
    let spoil: [fn(&mut SnapshotDonor, Fault); 2] = [
        |donor, _| donor.on_snapshot_ready(None, Position::default(), 100),
        |donor, fault| donor.on_answer(CopyResult::ExportFailed { export: 3, fault }),
    ];
    for spoil in spoil {
        let mut donor = SnapshotDonor::new(3, (SOURCE, Index(5)), 64, now);
        donor.add_receiver(now, (NodeId(7), 1));
        while donor.next_action().is_some() {}
        spoil(&mut donor, fault.clone());
        let steps: Vec<_> = std::iter::from_fn(|| donor.next_action()).collect();
        let refuses = |step: &_| matches!(step, DonorAction::Send(_, CopyMessage::Refused { .. }));
        assert!(steps.iter().any(refuses), "{steps:?}");
        let removes = DonorAction::Call(CopyCall::EndExport { export: 3 });
        assert!(steps.contains(&removes), "{steps:?}");
        assert!(donor.is_finished());
    }
}

#[test]
fn donor_with_a_hung_disk_refuses_its_receivers() {
    let second = |at: u64| Time::from_millis(at * 1000);
    let reported = |donor: &mut SnapshotDonor| -> Vec<&str> {
        let steps = std::iter::from_fn(|| donor.next_action());
        let reported = steps.filter_map(|step| match step {
            DonorAction::Send(_, CopyMessage::Preparing { .. }) => Some("wait"),
            DonorAction::Send(_, CopyMessage::Refused { .. }) => Some("no"),
            DonorAction::Send(_, CopyMessage::Offer { .. }) => Some("here"),
            _ => None,
        });
        reported.collect()
    };
    let (first, other) = ((NodeId(7), 1), (NodeId(8), 1));
    let mut donor = SnapshotDonor::new(3, (SOURCE, Index(5)), 64, second(0));
    donor.add_receiver(second(0), first);
    // The export is slow but makes progress.
    for at in 1..60 {
        donor.tick(second(at));
        assert_eq!(reported(&mut donor).last(), Some(&"wait"), "{at}");
        if at % 10 == 0 {
            donor.on_progress(second(at));
        }
    }
    // The export hangs: both the waiting receiver and a new one are refused.
    (60..90).for_each(|at| donor.tick(second(at)));
    let all = reported(&mut donor);
    assert!(all.ends_with(&["wait", "no"]), "{all:?}");
    donor.remove_receiver(first);
    donor.add_receiver(second(90), other);
    assert_eq!(reported(&mut donor), ["no"]);
    assert!(!donor.is_finished(), "a new export would block another thread");
    // The disk recovers.
    donor.on_snapshot_ready(Some(Snapshot::default()), Position::default(), 100);
    donor.add_receiver(second(91), other);
    assert_eq!(reported(&mut donor), ["here"]);
}

#[test]
fn receiver_waits_for_the_last_chunk_while_the_check_of_the_copy_progresses() {
    let second = |at: u64| Time::from_millis(at * 1000);
    let (id, goal) =
        ((NodeId(8), 1), TransferGoal::Copy { generation: Generation(2), at_least: Index(5) });
    let mut receiver =
        SnapshotReceiver::new((1, NodeId(7)), goal, &ShardLimits::default(), second(0));
    let mut donor = SnapshotDonor::new(3, (SOURCE, Index(5)), 64, second(0));
    donor.add_receiver(second(0), id);
    donor.on_snapshot_ready(
        Some(Snapshot { index: Index(9), ..Default::default() }),
        Position::default(),
        10,
    );
    let mut failed_at = None;
    for at in 1..200 {
        if at < 100 {
            donor.on_progress(second(at));
        }
        donor.tick(second(at));
        while let Some(action) = donor.next_action() {
            if let DonorAction::Send(_, message) = action {
                receiver.on_message(second(at), message);
            }
        }
        if at == 1 {
            receiver.on_answer(second(1), CopyResult::Receiving { transfer: 1, known: Vec::new() });
            donor.fetch(second(1), id, (0, None, false));
        }
        receiver.tick(second(at));
        if std::iter::from_fn(|| receiver.next_action())
            .any(|it| matches!(it, ReceiverAction::DonorFailed { .. }))
        {
            failed_at.get_or_insert(at);
        }
    }
    assert!(failed_at.is_some_and(|at| at > 100), "{failed_at:?}");
}

#[test]
fn reports_of_a_removed_server_are_forgotten() {
    let (mut world, log) = online_with_rows(&Settings::default());
    let removed = world.id(2);
    let reported = |w: &World, at: usize| {
        let all = w.status(at).copies;
        all.iter().any(|(id, node, _)| *id == log && *node == removed)
    };
    assert!(reported(&world, 0) && reported(&world, 1));
    let server = "n2".to_owned();
    world.command(0, Command::RemoveServer { server });
    world.wait(SECOND * 5, |w| !w.config(0).servers.contains_key(&removed));
    world.run(SECOND);
    assert!(!reported(&world, 0) && !reported(&world, 1), "{world:?}");
}

#[test]
fn full_disk_only_delays_a_transfer() {
    let (mut world, log) = with_rows(60, 2);
    world.start_without_files(2);
    world[2].files.entry(log).or_default().fail = Some(Fault::Full("no space".into()));
    world.run(SECOND * 3);
    assert!(!has_open_copy(&world, 2, log));
    let report = world.status(2).copies;
    let id = world.id(2);
    let own = report.iter().find(|(_, node, _)| *node == id).unwrap();
    assert_matches!(own.2.state, CopyState::NeedsSnapshot(reason) if reason.contains("no space"));
    // The other servers see the same state.
    let reported = world.status(0).copies;
    let is_known = reported.iter().any(|(_, node, r)| *node == id && r.state == own.2.state);
    assert!(is_known, "{reported:?}");
    world.wait(SECOND * 10, |w| has_open_copy(w, 2, log));
}

#[test]
fn donor_that_finds_its_copy_corrupt_gets_a_new_one() {
    let (mut world, log) = with_rows(60, 2);
    let owner = (0..2).find(|at| world.leads(*at, log)).unwrap();
    let donor = 1 - owner;
    world[2].files.clear();
    let fail = Some(Fault::Corrupt("malformed".into()));
    world[donor].files.get_mut(&log).unwrap().fail = fail;
    world.start(2);
    let repaired = |w: &World| {
        let fetched = |e: &Event| matches!(e, Event::TransferStarted { .. });
        w[donor].events.iter().any(fetched) && (0..3).all(|at| has_open_copy(w, at, log))
    };
    world.wait(SECOND * 10, repaired);
    assert_eq!(keys(&world, donor, log), keys(&world, owner, log));
}

/// Restarts a machine whose live copy fails to open, as with a bad sector in its header.
fn make_unopenable(world: &mut World, at: usize, log: LogId) -> Generation {
    let live = world.generation(at, log).expect("the copy exists");
    world[at].unopenable.insert((log, live));
    world.restart(at);
    live
}

#[test]
fn unopenable_copy_is_replaced_only_if_a_donor_exists() {
    let (mut world, log) = online_with_rows(&Settings::default());
    let at = (owner(&world, log) + 1) % 3;
    let live = make_unopenable(&mut world, at, log);
    world.run(SECOND * 25);
    assert_eq!(world.generation(at, log), Some(live), "the copy may still recover");
    world.wait(SECOND * 15, |w| has_open_copy(w, at, log) && online_count(w, at, "demo") == 3);
    assert_eq!(world.generation(at, log), Some(live.next()));
    assert_done(&write(&mut world, at, insert(100)));
    world.run(SECOND);
    assert_eq!(keys(&world, at, log), keys(&world, (at + 1) % 3, log));

    let (mut alone, log) = demo(1);
    assert_done(&write(&mut alone, 0, insert(1)));
    let live = make_unopenable(&mut alone, 0, log);
    alone.run(SECOND * 60);
    assert!(alone.shard(0, log).blocked_reason().is_some(), "the failure is reported");
    alone[0].unopenable.clear();
    alone.run(SECOND * 5);
    assert_eq!(alone.generation(0, log), Some(live));
    assert_done(&write(&mut alone, 0, insert(2)));
    alone.run(SECOND);
    assert_eq!(keys(&alone, 0, log), [1, 2]);
}

#[test]
fn resync_replaces_an_unopenable_copy() {
    let (mut world, log) = online_with_rows(&Settings::default());
    let at = (owner(&world, log) + 1) % 3;
    let live = make_unopenable(&mut world, at, log);
    world.run(SECOND);
    world.command(at, force_resync());
    world.wait(SECOND * 5, |w| has_open_copy(w, at, log));
    assert_eq!(world.generation(at, log), Some(live.next()));
}

#[test]
fn copy_found_corrupt_by_a_read_is_replaced_only_if_a_donor_exists() {
    let (mut world, log) = online_with_rows(&Settings::default());
    let at = (owner(&world, log) + 1) % 3;
    let live = world.generation(at, log).expect("the copy exists");
    world[at].corrupt_on_read.insert((log, live));
    world.run(SECOND);
    assert_eq!(world.generation(at, log), Some(live), "the corruption is not detected yet");
    send_local_read(&mut world, at);
    let replaced = |w: &World| w.generation(at, log) == Some(live.next());
    world.wait(SECOND * 5, |w| replaced(w) && has_open_copy(w, at, log));

    let (mut alone, log) = demo(1);
    let live = alone.generation(0, log).expect("the copy exists");
    alone[0].corrupt_on_read.insert((log, live));
    send_local_read(&mut alone, 0);
    alone.run(SECOND);
    assert!(is_success(&write(&mut alone, 0, insert(1))), "the rest of the copy stays usable");
}

#[test]
fn copies_found_corrupt_together_are_not_all_discarded() {
    let (mut world, log) = online_with_rows(&Settings::default());
    for at in 0..3 {
        let live = world.generation(at, log).expect("the copy exists");
        world[at].corrupt_on_read.insert((log, live));
    }
    (0..3).for_each(|at| send_local_read(&mut world, at));
    for _ in 0..10 {
        world.run(SECOND);
        let is_discarded = |at: &usize| world.shard(*at, log).broken().is_some();
        assert!((0..3).filter(is_discarded).count() < 3, "{world:?}");
    }
}

#[test]
fn crash_at_any_step_of_a_transfer_leaves_a_complete_copy() {
    for steps in 0.. {
        let (mut world, log) = with_rows(20, 2);
        // The copy opens normally, and is then marked as diverged.
        let live = world.generation(2, log).unwrap();
        let old = world[2].files[&log].generations[&live].clone();
        world.start(2);
        world.run(SECOND);
        world.mark_diverged(2, log);
        (0..steps).for_each(|_| world.run(STEP));
        let finished = world.generation(2, log) != Some(live);
        world.crash(2, steps % 3);
        let machine = &world[2];
        let recorded = machine.disk.logs[&log].copy.unwrap();
        let files = &machine.files[&log];
        let local = files.generations.get(&recorded);
        let local = local.unwrap_or_else(|| panic!("step {steps}: the live generation is missing"));
        assert!(local.table("t").len() >= old.table("t").len(), "step {steps}");
        world.start(2);
        assert!(world.until(SECOND * 8, |w| has_open_copy(w, 2, log)), "step {steps}: {world:?}");
        world.run(SECOND * 12);
        assert_eq!(keys(&world, 2, log), keys(&world, 0, log), "step {steps}");
        let files = &world[2].files[&log];
        assert_eq!(files.generations.len(), 1, "old generations are archived");
        assert_eq!(files.incoming, None);
        if finished {
            assert_eq!(files.backups.len(), 1);
            assert_eq!(files.backups[0].0, ("demo".to_owned(), "main".to_owned()));
            return;
        }
    }
}

/// Regression for seed 9741282: a node restarted with the database listed but its copy archived,
/// and the cluster was recovered from that node.
#[test]
fn copy_is_archived_only_after_the_drop_is_durable() {
    for keep in 0..4 {
        let (mut world, log) = online_with_rows(&Settings::default());
        let copies = |w: &World| w[2].files[&log].generations.len();
        world[2].sync_latency = SECOND / 2;
        world.command(0, Command::Change(drop_database("demo")));
        world.wait(SECOND * 3, |w| w.config(2).databases.is_empty());
        world.run(Duration::from_millis(100));
        assert_eq!(copies(&world), 1, "{keep}");
        world.crash(2, keep);
        world.start(2);
        assert!(world.until(SECOND * 9, |w| copies(w) == 0), "{keep}: {world:?}");
    }
}

#[test]
fn partly_received_snapshot_survives_a_restart() {
    let (mut world, log) = with_rows(60, 2);
    for machine in 0..2 {
        world[machine].compact_aggressively();
        world.restart(machine);
    }
    world.wait(SECOND * 5, |w| online_count(w, 0, "demo") >= 2);
    insert_keys(&mut world, 0, 1000..1100);
    world.run(SECOND);
    world.start(2);
    world.wait(SECOND * 5, |w| has_received_half(w, 2, log));
    world.kill(2);
    // The node reconnects only after its first file cleanup.
    world.partition(&[0, 1], &[2]);
    world.start(2);
    world.run(SECOND);
    world.heal();
    world.wait(SECOND * 9, |w| !transfer_counts(w, 2).2.is_empty());
    let (resumed, bytes) = transfer_counts(&world, 2).2[0];
    assert!(resumed * 3 > bytes, "{resumed} of {bytes}");
    world.wait(SECOND * 5, |w| online_count(w, 0, "demo") == 3);
    world.run(SECOND * 20);
    assert_eq!(world[2].files[&log].incoming, None, "the partial file is deleted afterwards");
}

#[test]
fn fully_received_snapshot_no_longer_needs_its_donor() {
    let now = Time::from_millis(1000);
    let goal = TransferGoal::Copy { generation: Generation(2), at_least: Index(1) };
    let mut receiver = SnapshotReceiver::new((1, NodeId(7)), goal, &ShardLimits::default(), now);
    let base = Box::new(Snapshot { index: Index(3), ..Default::default() });
    let shape = ChunkLayout { bytes: 64, chunk: 64 };
    receiver.on_message(now, CopyMessage::Offer { transfer: 1, base, shape, source: None });
    receiver.on_answer(now, CopyResult::Receiving { transfer: 1, known: vec![[7; 32]] });
    let (hash, data) = ([7; 32], ChunkData::Unchanged);
    receiver.on_message(now, CopyMessage::Chunk { transfer: 1, chunk: 0, hash, data });
    let steps: Vec<_> = std::iter::from_fn(|| receiver.next_action()).collect();
    let finishes = |step: &_| matches!(step, ReceiverAction::Call(CopyCall::Finish { .. }));
    assert!(steps.iter().any(finishes) && !receiver.needs_donor(), "{steps:?}");
    receiver.on_message(now, CopyMessage::Refused { transfer: 1, reason: CopyRefusal::NoCopy });
    receiver.on_answer(now, CopyResult::Finished { transfer: 1 });
    let steps: Vec<_> = std::iter::from_fn(|| receiver.next_action()).collect();
    assert!(matches!(steps.last(), Some(ReceiverAction::Ready { .. })), "{steps:?}");
}

#[test]
fn lagging_copy_comes_online_only_when_caught_up() {
    let (mut world, log) = online_with_rows(&Settings::default());
    world.kill(2);
    world.wait(SECOND * 20, |w| online_count(w, 0, "demo") == 2);
    insert_keys(&mut world, 0, 1000..1300);
    // The copy applies twice as fast as the leader writes.
    world[2].config.shards.as_mut().unwrap().apply_max = 4;
    world[2].engine = Duration::from_millis(100);
    world.start(2);
    let mut key = 2000;
    while online_count(&world, 0, "demo") < 3 {
        assert_done(&write(&mut world, 0, insert(key)));
        world.run(Duration::from_millis(50));
        key += 1;
        assert!(key < 3000, "{world:?}");
    }
    let (commit, applied) = (world.shard(0, log).log().commit().0, world.shard(2, log).applied().0);
    assert!(commit - applied < 40, "{applied} of {commit}");
}

#[test]
fn files_of_a_dropped_database_are_archived() {
    let (mut world, log) = with_rows(5, 2);
    world.command(0, Command::Change(drop_database("demo")));
    world.run(SECOND);
    world.start(2);
    world.run(SECOND * 2);
    for machine in &world.machines {
        assert_archived(machine, log);
    }
}

#[test]
fn log_of_a_dropped_database_is_deleted_only_after_archiving() {
    for killed in [false, true] {
        let (mut world, log) = online_with_rows(&Settings::default());
        let full = Fault::Full("no space for a backup".into());
        world[0].files.get_mut(&log).unwrap().fail = Some(full);
        // Archiving fails on machine 0 and is slow on machine 1.
        world[1].file_latency = SECOND * 2;
        world.command(0, Command::Change(drop_database("demo")));
        world.run(SECOND);
        let holds = |w: &World, at: usize| {
            let machine: &Machine = &w[at];
            (machine.disk.logs.contains_key(&log), machine.files[&log].generations.len())
        };
        assert_eq!([0, 1, 2].map(|at| holds(&world, at)), [(true, 1), (true, 1), (false, 0)]);
        if killed {
            for at in 0..2 {
                world.kill(at);
                world[at].file_latency = STEP;
                world.start(at);
            }
        }
        world.run(SECOND * 15);
        for machine in &world.machines {
            assert_archived(machine, log);
        }
    }
}

#[test]
fn failed_cleanup_of_old_generations_is_retried() {
    let (mut world, log) = online_with_rows(&Settings::default());
    let live = world.generation(2, log);
    world.mark_diverged(2, log);
    world.wait(SECOND * 5, |w| w.generation(2, log) != live);
    world[2].files.get_mut(&log).unwrap().fail = Some(Fault::Io("no reason".into()));
    world.run(SECOND * 5);
    assert_eq!(world[2].files[&log].generations.len(), 2);
    world.run(SECOND * 10);
    assert_eq!(world[2].files[&log].generations.len(), 1);
    assert_eq!(world[2].files[&log].backups.len(), 1);
}

#[test]
fn reads_are_forwarded_while_the_local_copy_is_being_fetched() {
    let (mut world, log) = with_rows(200, 2);
    world.start_without_files(2);
    let receives =
        |w: &World| w[2].events.iter().any(|e| matches!(e, Event::TransferStarted { .. }));
    world.wait(SECOND * 5, receives);
    assert!(!has_open_copy(&world, 2, log));
    assert_done(&world.query(2, "demo", Op::Read(Consistency::Local), select_all()));
}

#[test]
fn new_server_uses_a_snapshot_only_for_a_long_log() {
    for (rows, snapshots) in [(50, 0), (1100, 1)] {
        let (mut world, log) = demo(2);
        for key in 0..rows {
            world.sql(0, "demo", Op::Write, insert(key));
        }
        world.run(SECOND * 2);
        let last_index = world.shard(0, log).log().last_index().0;
        assert_eq!(keys(&world, 0, log).len(), usize::try_from(rows).unwrap(), "{last_index}");
        while rows > 1000 && world.shard(0, log).applied().0 < 1000 {
            let key = 10_000 + i64::try_from(world.packets).unwrap();
            assert_done(&write(&mut world, 0, insert(key)));
        }
        let late = world.launch("late", Defaults::default());
        assert!(world.until(SECOND * 5, |w| online_count(w, 0, "demo") == 3), "{rows}: {world:?}");
        assert_eq!(transfer_counts(&world, late).2.len(), snapshots, "{rows}");
        assert_eq!(keys(&world, late, log), keys(&world, 0, log));
        // The new copy accepts writes.
        assert_done(&write(&mut world, late, insert(1_000_000)));
    }
}

#[test]
fn new_server_uses_a_snapshot_for_a_short_log_of_large_transactions() {
    let (mut world, log) = demo(2);
    let rows =
        |batch: i64| (0..3000).flat_map(move |key| insert(batch * 3000 + key).into_statements());
    for batch in 0..30 {
        assert_done(&write(&mut world, 0, Work::new(rows(batch).collect())));
    }
    world.run(SECOND * 30);
    let full_sync_threshold = world.shard(0, log).applied().0 + 10;
    let late = world.add("late", Defaults::default());
    world[late].config.shards = Some(ShardLimits { full_sync_threshold, ..ShardLimits::default() });
    world.start(late);
    world.wait(SECOND * 10, |w| online_count(w, 0, "demo") == 3);
    assert_eq!(transfer_counts(&world, late).2.len(), 1);
}

#[test]
fn new_server_replays_the_log_if_no_donor_can_export() {
    reaches!(DonorRefused, EmptyCopyReplaysLog);
    let (mut world, log) = demo(2);
    while world.shard(0, log).applied().0 < 1000 {
        let key = i64::try_from(world.packets).unwrap();
        assert_done(&write(&mut world, 0, insert(key)));
    }
    for machine in &mut world.machines {
        let files = machine.files.get_mut(&log).unwrap();
        files.fail = Some(Fault::Full("no space for a snapshot".into()));
    }
    let late = world.launch("late", Defaults::default());
    world.wait(SECOND * 10, |w| online_count(w, 0, "demo") == 3);
    assert_eq!(keys(&world, late, log), keys(&world, 0, log));
}

#[test]
fn slow_local_disk_is_awaited_but_a_silent_donor_is_not() {
    reaches!(DonorTimedOut);
    let goal = || TransferGoal::Copy { generation: Generation(2), at_least: Index(5) };
    let start = |now| SnapshotReceiver::new((1, NodeId(7)), goal(), &ShardLimits::default(), now);
    let second = |n: u64| Time::from_millis(n * 1000);
    // The donor never responds.
    let mut silent = start(second(0));
    while silent.next_action().is_some() {}
    silent.tick(second(4));
    assert!(silent.next_action().is_none());
    silent.tick(second(6));
    let steps: Vec<_> = std::iter::from_fn(|| silent.next_action()).collect();
    assert!(steps.iter().any(|s| matches!(s, ReceiverAction::DonorFailed { .. })), "{steps:?}");
    // The donor offers a snapshot, and the local disk takes a minute to prepare.
    let mut slow = start(second(0));
    let base = Box::new(Snapshot { index: Index(9), ..Default::default() });
    let shape = ChunkLayout { bytes: 100, chunk: 64 };
    slow.on_message(second(1), CopyMessage::Offer { transfer: 1, base, shape, source: None });
    while slow.next_action().is_some() {}
    for n in 2..60 {
        slow.tick(second(n));
        assert!(slow.next_action().is_none());
        assert!(slow.next_timeout() > second(n), "the receiver must not busy-poll");
    }
    slow.on_answer(second(60), CopyResult::Receiving { transfer: 1, known: Vec::new() });
    assert_eq!(std::iter::from_fn(|| slow.next_action()).count(), 2, "both chunks are requested");
}

#[test]
fn empty_copy_stops_fetching_from_donors_without_data() {
    let (mut world, log) = demo(3);
    // The log has entries, but a snapshot may still cover none of them.
    assert!(world.shard(0, log).applied() > Index::ZERO);
    let late = world.add("late", Defaults::default());
    let limits = ShardLimits { full_sync_threshold: 1, ..ShardLimits::default() };
    world[late].config.shards = Some(limits);
    world.start(late);
    world.wait(SECOND * 10, |w| online_count(w, 0, "demo") == 4);
    assert_done(&write(&mut world, late, insert(1)));
}

#[test]
fn offline_copy_that_votes_is_repaired() {
    let (mut world, log) = online_with_rows(&Settings::default());
    let node = world.node(2).id();
    world.command(0, Command::Change(ConfigCommand::SetOffline { log, node, offline: true }));
    world.wait(SECOND * 5, |w| online_count(w, 0, "demo") == 2);
    world.kill(2);
    world.start_without_files(2);
    world.wait(SECOND * 20, |w| has_open_copy(w, 2, log));
    // With another server down, its vote is needed.
    world.kill(1);
    world.run(SECOND * 2);
    assert_done(&write(&mut world, 0, insert(100)));
}

#[test]
fn offline_copy_is_the_donor_when_no_other_has_the_data() {
    let (mut world, log) = online_with_rows(&Settings::default());
    let node = world.node(0).id();
    let offline = ConfigCommand::SetOffline { log, node, offline: true };
    world.command(0, Command::Change(offline));
    world.wait(SECOND * 5, |w| online_count(w, 0, "demo") == 2);
    // Every online copy is lost.
    for machine in 1..3 {
        world.kill(machine);
        world[machine].files.clear();
    }
    (1..3).for_each(|machine| world.start(machine));
    let repaired = |w: &World| {
        online_count(w, 0, "demo") == 2 && [1, 2].iter().all(|m| has_open_copy(w, *m, log))
    };
    world.wait(SECOND * 20, repaired);
    assert_eq!(keys(&world, 1, log), keys(&world, 0, log));
    assert_done(&write(&mut world, 1, insert(100)));
}

#[test]
fn without_auto_deploy_members_are_repaired_but_no_copy_is_added() {
    let settings = Settings { auto_deploy: false, ..Settings::default() };
    let (mut world, log) = online_with_rows(&settings);
    world.run(SECOND);
    world.kill(2);
    world.start_without_files(2);
    world.wait(SECOND * 10, |w| has_open_copy(w, 2, log) && online_count(w, 0, "demo") == 3);
    assert_eq!(keys(&world, 2, log), keys(&world, 0, log));
    let late = world.launch("late", Defaults::default());
    world.run(SECOND * 5);
    assert!(world[late].files.get(&log).is_none_or(|files| files.exports.is_empty()));
    assert_eq!(online_count(&world, 0, "demo"), 3);
}

#[test]
fn shard_with_a_compacted_log_moves_to_an_empty_server() {
    let (mut world, log) = with_rows(60, 2);
    world.start(2);
    let late = world.add("late", Defaults::default());
    for machine in &mut world.machines {
        machine.keep_short_log().chunk_bytes = 16;
    }
    (0..3).for_each(|machine| world.restart(machine));
    world.wait(SECOND * 5, |w| online_count(w, 0, "demo") == 3);
    insert_keys(&mut world, 0, 100..110);
    world.run(SECOND);
    let log_start = world.shard(0, log).log().snapshot().index;
    assert!(log_start > Index(50), "{log_start}");
    let place = |world: &mut World, names: &[&str]| {
        send_configure(world, 0, places(names), BTreeMap::new());
        world.run(SECOND);
    };
    place(&mut world, &["n0", "n1", "n2"]);
    world.start(late);
    world.converge(SECOND * 5, &[0, 1, 2, late]);
    assert!(world.node(late).shard(log).is_none());
    // All current holders lose their placement at once.
    place(&mut world, &["late"]);
    let sole_owner = |w: &World| {
        let log = w[late].node.as_ref().and_then(|node| node.shard(log));
        log.is_some_and(|local| local.is_owner() && local.log().membership().voters().len() == 1)
    };
    world.wait(SECOND * 15, sole_owner);
    assert_eq!(keys(&world, late, log).len(), 70);
    assert_done(&write(&mut world, 0, insert(1000)));
}

/// The remaining servers already vote, so the log excludes the removed server immediately.
#[test]
fn removed_server_first_transfers_the_only_complete_copy() {
    let (mut world, log) = online_with_rows(&Settings::default());
    for machine in &mut world.machines {
        machine.keep_short_log().chunk_bytes = 16;
    }
    (0..3).for_each(|machine| world.kill(machine));
    (0..3).for_each(|machine| world.start(machine));
    world.wait(SECOND * 5, |w| online_count(w, 0, "demo") == 3);
    insert_keys(&mut world, 0, 100..110);
    world.run(SECOND);
    assert!(world.shard(0, log).log().snapshot().index > Index(20));
    for machine in 1..3 {
        world.kill(machine);
        world[machine].files.clear();
        world[machine].file_latency = SECOND / 2;
    }
    (1..3).for_each(|machine| world.start(machine));
    world.run(SECOND);
    let pending = (1..3).all(|machine| !has_open_copy(&world, machine, log));
    assert!(pending, "the transfers finished too early");
    configure(&mut world, 0, places(&["n1", "n2"]));
    world.run(SECOND / 5);
    world.command(0, remove("n0"));
    world.wait(SECOND * 60, |w| w[0].stopped.is_some());
    world.wait(SECOND * 10, |w| (1..3).all(|at| has_open_copy(w, at, log)));
    assert_eq!(keys(&world, 1, log).len(), 30);
}

#[test]
fn cleanup_never_archives_a_generation_that_is_being_installed() {
    let mut swapped = 0;
    for opening in (500..3_000).step_by(100).map(Duration::from_millis) {
        let (mut world, log) = demo(3);
        for machine in 0..3 {
            world[machine].compact_aggressively();
            world.restart(machine);
        }
        world.run(SECOND * 4);
        assert_eq!(online_count(&world, 0, "demo"), 3);
        insert_keys(&mut world, 0, 0..20);
        let late = world.add("late", Defaults::default());
        // The empty copy finishes opening while the snapshot is being installed.
        world[late].engine = opening;
        world[late].file_latency = Duration::from_millis(400);
        world.start(late);
        let end = world.now + SECOND * 5;
        while world.now < end {
            world.run(STEP * 20);
            let live = world[late].disk.logs.get(&log).and_then(|local| local.copy);
            let Some(live) = live else { continue };
            let exists = world[late].files[&log].generations.contains_key(&live);
            assert!(exists, "{live:?} is live but was archived; opening took {opening:?}");
        }
        let live = world.generation(late, log);
        swapped += usize::from(live == Some(Generation(2)));
    }
    assert!(swapped > 10, "a snapshot was installed in only {swapped} runs");
}

#[test]
fn copy_on_a_slower_disk_comes_online_under_continuous_writes() {
    let (mut world, log) = demo(2);
    let late = world.add("n2", Defaults::default());
    world[late].sync_latency = Duration::from_millis(40);
    world.start(late);
    let id = world.id(late);
    let votes = |w: &World| {
        let local = w.node(0).shard(log).map(|local| local.log().membership().clone());
        online_count(w, 0, "demo") == 3 && local.is_some_and(|m| !m.is_joint() && m.is_voter(id))
    };
    let mut writes = Vec::new();
    while !votes(&world) {
        let key = i64::try_from(writes.len()).unwrap();
        writes.push(world.sql(0, "demo", Op::Write, insert(key)));
        world.run(Duration::from_millis(2));
        assert!(writes.len() < 5_000, "{world:?}");
    }
    world.run(SECOND);
    for id in writes {
        let reply = &world[0].sql_replies[&id];
        assert_done(reply);
    }
}

#[test]
fn owner_with_a_full_disk_does_not_regain_the_shard() {
    let (mut world, log) = online_with_rows(&Settings::default());
    world.run(SECOND * 6);
    let first = owner(&world, log);
    world[first].disk_full = true;
    let other = (first + 1) % 3;
    let began = world.now;
    assert_done(&write(&mut world, other, insert(100)));
    let took = world.now.since(began);
    assert!(took < SECOND * 2, "{took:?}");
    world.run(SECOND);
    assert_ne!(owner(&world, log), first);
    world[first].disk_full = false;
    world.wait(SECOND * 10, |w| keys(w, first, log).contains(&100));
}
