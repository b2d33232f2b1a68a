//! End-to-end simulations: determinism, small campaigns and scripted scenarios.

use quorate_core::backup::BackupSettings;
use quorate_sim::plan::{
    Action, BackupPlan, ClientWorkload, CrashPoint, DatabaseRequest, KeyPlan, Plan, RestoreSource,
    ScheduledAction, SwapStep, WrongClockPlan,
};
use quorate_sim::{Options, run, run_plan, run_twice};

#[test]
fn runs_are_deterministic() {
    for seed in 0..5 {
        let report = run_twice(seed);
        assert!(report.is_clean(), "seed {seed}: {:?}", report.violation);
    }
}

#[test]
fn different_seeds_give_different_runs() {
    let hash = |seed| run(seed, Options::default()).0.hash;
    assert_ne!(hash(1), hash(2));
}

#[test]
fn fault_free_cluster_accepts_writes_through_every_node() {
    for nodes in [1, 2, 3, 5] {
        let plan = Plan::fault_free(7, nodes, 20_000).with_database();
        let (report, _) = run_plan(plan, Options::default());
        assert!(report.is_clean(), "{nodes} nodes: {:?}", report.violation);
        assert!(report.is_healthy, "{nodes} nodes: {:?}", report.budget_exceeded_by);
        assert!(report.counts["requests-done"] > 100, "{nodes} nodes: {:?}", report.counts);
        assert!(
            report.counts["probes"] >= nodes as u64,
            "{nodes} nodes: each node accepts a write"
        );
    }
}

#[test]
fn small_swarm_campaign_is_clean() {
    for seed in 1_000..1_020 {
        let (report, _) = run(seed, Options::default());
        assert!(report.is_clean(), "seed {seed}: {:?}", report.violation);
        assert!(report.converged_ms.is_some(), "seed {seed}: every clean run converges");
    }
}

#[track_caller]
fn assert_clean<const N: usize>(seeds: [u64; N]) {
    for seed in seeds {
        let (report, _) = run(seed, Options::default());
        assert!(report.is_clean(), "seed {seed}: {:?}", report.violation);
    }
}

#[test]
fn feed_does_not_make_a_small_transaction_too_large() {
    assert_clean([302]);
}

#[test]
fn slow_removal_of_a_feed_is_not_cancelled() {
    assert_clean([1_694]);
}

#[test]
fn cancelled_write_that_cannot_be_stopped_still_reports_progress() {
    assert_clean([50_067_377]);
}

#[test]
fn removal_of_a_feed_that_exceeds_the_free_space_does_not_fill_the_disk() {
    assert_clean([50_067_448, 50_068_205, 50_071_285, 50_071_420]);
}

#[test]
fn run_that_outlasts_its_deadline_completes_for_the_retry() {
    assert_clean([2_700]);
}

#[test]
fn full_table_of_sightings_hides_no_cluster() {
    assert_clean([2_311, 2_335]);
}

#[test]
fn voter_without_the_log_is_reported_as_missing() {
    assert_clean([2_138, 2_274]);
}

#[test]
fn followers_that_catch_up_do_not_fill_their_disk() {
    assert_clean([50_000_115, 50_000_763]);
}

#[test]
fn preferred_owner_takes_over_as_soon_as_it_votes() {
    assert_clean([50_001_004]);
}

#[test]
fn new_owner_with_an_unreadable_entry_hands_over() {
    assert_clean([50_001_255]);
}

#[test]
fn damaged_node_does_not_report_a_missing_owner() {
    assert_clean([50_001_783]);
}

#[test]
fn lost_quorum_is_reported_by_servers_with_an_outdated_membership() {
    assert_clean([50_002_633, 50_002_726]);
}

#[test]
fn repeated_read_may_be_confirmed_for_its_first_attempt() {
    assert_clean([50_001_591]);
}

#[test]
fn static_server_that_never_returns_is_reported_as_away() {
    assert_clean([50_002_697]);
}

#[test]
fn shard_is_reported_as_stuck_despite_outdated_or_departed_copies() {
    assert_clean([50_004_319, 50_006_021, 50_008_854]);
}

#[test]
fn audit_that_finds_a_loss_does_not_inherit_the_backoff_of_unreadable_audits() {
    assert_clean([659]);
}

#[test]
fn damaged_segment_is_reported_although_another_covers_part_of_it() {
    assert_clean([876]);
}

#[test]
fn spare_links_do_not_keep_a_peer_from_connecting() {
    assert_clean([2692]);
}

#[test]
fn default_read_at_a_reopened_copy_sees_acknowledged_writes() {
    assert_clean([160]);
}

#[test]
fn lagging_server_does_not_answer_reads_of_a_dropped_database() {
    assert_clean([50_004_467]);
}

#[test]
fn refused_writes_of_sessions_do_not_fill_the_disk() {
    assert_clean([50_006_783]);
}

#[test]
fn writes_that_wait_for_a_slow_follower_are_reported() {
    assert_clean([50_009_623]);
}

#[test]
fn writes_that_wait_behind_a_series_of_transactions_are_reported() {
    assert_clean([50_015_626]);
}

#[test]
fn writes_that_wait_after_leaving_the_queue_are_reported() {
    assert_clean([50_025_647, 50_026_136, 50_029_109]);
}

#[test]
fn stuck_shard_is_reported_without_word_from_a_damaged_server() {
    assert_clean([50_030_514]);
}

#[test]
fn burst_of_audits_is_not_a_failing_store() {
    assert_clean([50_030_377, 50_030_968, 50_038_510]);
}

#[test]
fn shard_that_moves_before_its_first_election_can_still_start() {
    assert_clean([50_033_083]);
}

#[test]
fn new_shard_without_its_tie_breaker_is_reported() {
    assert_clean([50_037_186]);
}

#[test]
fn copy_that_lost_its_placement_decides_no_dispute() {
    assert_clean([50_037_131, 50_038_496]);
}

#[test]
fn wait_outlasts_the_writes_that_time_out() {
    assert_clean([50_040_580]);
}

#[test]
fn clock_of_a_rejoined_server_has_one_vote() {
    assert_clean([50_040_942]);
}

#[test]
fn missing_coordinator_explains_a_shard_that_its_voter_does_not_know() {
    assert_clean([50_041_519]);
}

#[test]
fn shard_is_reported_as_stuck_while_it_moves_to_other_servers() {
    assert_clean([5_258]);
}

#[test]
fn damaged_node_does_not_deny_a_newer_database() {
    assert_clean([6_216]);
}

#[test]
fn conditions_of_a_removed_owner_are_believed() {
    assert_clean([6_131]);
}

#[test]
fn drifting_clock_of_a_lone_server_may_be_reported() {
    assert_clean([50_015_698]);
}

#[test]
fn retry_is_judged_by_a_membership_that_the_owner_remembers() {
    assert_clean([50_017_120]);
}

#[test]
fn replayed_commit_is_retried_after_its_journal_was_evicted() {
    assert_clean([50_019_247]);
}

#[test]
fn restored_directory_fits_on_its_disk() {
    assert_clean([50_021_137]);
}

#[test]
fn owner_audits_its_backup_if_no_peer_will() {
    assert_clean([50_011_364, 50_012_643]);
}

#[test]
fn missing_owner_is_explained_if_the_longest_log_needs_a_stopped_voter() {
    assert_clean([50_041_862]);
}

#[test]
fn missing_owner_is_explained_if_slow_links_split_the_votes() {
    assert_clean([50_043_012]);
}

#[test]
fn resumed_transaction_ignores_the_result_from_its_previous_workspace() {
    assert_clean([50_052_054]);
}

#[test]
fn workspace_is_closed_although_its_step_waits_for_a_reader() {
    assert_clean([50_056_533]);
}

#[test]
fn write_committed_below_quorum_is_visible_at_the_owner() {
    assert_clean([50_050_034]);
}

#[test]
fn tentative_lock_holder_does_not_write_without_a_quorum() {
    assert_clean([50_050_205]);
}

#[test]
fn overlapping_damaged_segments_are_repaired() {
    assert_clean([50_054_943]);
}

#[test]
fn unreadable_mark_does_not_stall_a_new_owner() {
    assert_clean([50_053_650]);
}

#[test]
fn workspace_of_a_paused_node_is_not_overdue() {
    assert_clean([50_053_403]);
}

#[test]
fn write_that_exceeds_the_free_space_may_fail() {
    assert_clean([50_052_862, 50_053_736]);
}

#[test]
fn node_that_starts_on_a_full_disk_may_refuse_writes() {
    assert_clean([50_053_549]);
}

#[test]
fn fault_free_nodes_form_one_healthy_cluster() {
    for nodes in 1..=9 {
        let (report, _) = run_plan(Plan::fault_free(7, nodes, 5_000), Options::default());
        assert!(report.is_clean(), "{nodes} nodes: {:?}", report.violation);
        assert!(report.is_healthy, "{nodes} nodes: {:?}", report.budget_exceeded_by);
        assert_eq!(report.counts["bootstraps"], 1, "{nodes} nodes: exactly one bootstraps");
    }
}

fn at(ms: u64, action: Action) -> ScheduledAction {
    ScheduledAction { at: ms * 1_000_000, action }
}

/// A plan with three nodes, one database, and only the scripted faults.
fn scripted(seed: u64, script: Vec<ScheduledAction>) -> Plan {
    Plan { script, ..Plan::fault_free(seed, 3, 15_000).with_database() }
}

#[test]
fn node_recovers_from_a_crash_at_every_step_of_replacing_a_copy() {
    let names = ["receiving", "finishing", "placed", "recording", "recorded", "opening", "tidying"];
    for (step, name) in SwapStep::ALL.into_iter().zip(names) {
        // The seed determines whether the power fails and which writes survive.
        for seed in 0..8 {
            let host = 2;
            let (moment, down) = (CrashPoint::Swap(step), 500_000_000);
            let script = vec![
                at(6_000, Action::CorruptCopy { host, which: 0 }),
                at(6_000, Action::CrashAt { host, moment, skip: 0, down }),
            ];
            let (report, _) = run_plan(scripted(seed, script), Options::default());
            assert!(report.is_clean(), "{name}, seed {seed}: {:?}", report.violation);
            assert!(report.is_healthy, "{name}, seed {seed}: {:?}", report.budget_exceeded_by);
            let crashes = report.counts[&format!("swap-crashes-{name}")];
            assert_eq!(crashes, 1, "{name}, seed {seed}: {:?}", report.counts);
            assert!(report.counts["full-copies"] > 0, "{name}, seed {seed}");
        }
    }
}

#[test]
fn backup_has_no_gap_despite_crashes_and_a_failing_store() {
    for seed in 0..4 {
        // The crashes begin after the first snapshot. One that timed out before that may arrive
        // late, and no segments follow it.
        let crash = |n: u64| {
            at(
                8_000 + n * 1_900,
                Action::Crash { hosts: 1 << (n % 3), power: true, down: 900_000_000 },
            )
        };
        let snapshot_interval = std::time::Duration::from_secs(2);
        let settings = BackupSettings { snapshot_interval, ..BackupSettings::default() };
        let backup = BackupPlan {
            latency_max_ms: 300,
            fail_ppm: 200_000,
            outage_ms: 2_000,
            ..BackupPlan::reliable(settings)
        };
        let plan = Plan::fault_free(seed, 3, 20_000).with_database();
        let plan = Plan { backup: Some(backup), script: (0..6).map(crash).collect(), ..plan };
        let (report, _) = run_plan(plan, Options::default());
        assert!(report.is_clean(), "seed {seed}: {:?}", report.violation);
        let count = |name: &str| report.counts[name];
        assert!(
            count("shard-elections") > 1 && count("backup-failures") > 0,
            "{:?}",
            report.counts
        );
        assert_eq!(count("backup-gaps"), 0, "seed {seed}");
    }
}

#[test]
fn store_that_hangs_is_reported_and_leaves_no_gap() {
    let store_patience = std::time::Duration::from_secs(1);
    let settings = BackupSettings { store_patience, ..BackupSettings::default() };
    let backup = BackupPlan { outage_ms: 5_000, hangs: true, ..BackupPlan::reliable(settings) };
    let plan = Plan { backup: Some(backup), ..scripted(0, Vec::new()) };
    let (report, _) = run_plan(plan, Options::default());
    assert!(report.is_clean(), "{:?}", report.violation);
    assert!(report.counts["backup-hangs"] > 0 && report.counts["backup-gaps"] == 0);
}

#[test]
fn backup_follows_the_keys_of_the_cluster_whichever_host_differs() {
    for (host, keys) in [(0, ""), (1, "x"), (2, "")] {
        let keys = Some(KeyPlan { usual: "a", odd: (host, keys), rotates: host == 2 });
        let backup = BackupPlan { keys, ..BackupPlan::reliable(BackupSettings::default()) };
        let script = vec![at(5_000, DatabaseRequest::BackUp("main").sent_to(1, 0))];
        let plan = Plan { backup: Some(backup), ..scripted(host as u64, script) };
        let (report, _) = run_plan(plan, Options::default());
        assert!(report.is_clean() && report.is_healthy, "host {host}: {:?}", report.violation);
        assert!(report.counts["backup-snapshots"] > u64::from(host == 2));
    }
}

#[test]
fn backup_survives_a_lossy_store_and_a_clock_that_jumps() {
    let second = std::time::Duration::from_secs(1);
    let settings = BackupSettings {
        snapshot_interval: second * 2,
        retention: second * 6,
        audit_interval: second / 2,
        ..BackupSettings::default()
    };
    let (mut losses, mut restores) = (0, 0);
    for host in 0..3 {
        let ahead_seconds = [0, 8 * 86_400, -8 * 86_400];
        let wrong_clock = Some(WrongClockPlan { host, period_ms: 3_000, ahead_seconds });
        let backup = BackupPlan { loss_ppm: 60_000, wrong_clock, ..BackupPlan::reliable(settings) };
        let plan = Plan { backup: Some(backup), ..scripted(host as u64, Vec::new()) };
        let (report, _) = run_plan(plan, Options::default());
        assert!(report.is_clean(), "host {host}: {:?}", report.violation);
        losses += report.counts["backup-losses"];
        restores += report.counts["backup-restores-to-time"];
    }
    assert!(losses > 0 && restores > 0, "{losses} losses, {restores} restores");
}

#[test]
fn restore_accepts_a_backup_and_rejects_garbage() {
    let request = |ms, request: DatabaseRequest| at(ms, request.sent_to(1, 0));
    let script = vec![
        request(5_000, DatabaseRequest::BackUp("main")),
        request(9_000, DatabaseRequest::Restore("main", RestoreSource::Backup(0))),
        request(11_000, DatabaseRequest::Restore("main", RestoreSource::Garbage)),
    ];
    let (report, _) = run_plan(scripted(3, script), Options::default());
    assert!(report.is_clean(), "{:?}", report.violation);
    let count = |name: &str| report.counts[name];
    assert_eq!((count("backups"), count("content-restores")), (1, 2), "{:?}", report.counts);
    assert_eq!((count("content-restored"), count("content-placed")), (1, 3), "{:?}", report.counts);
    assert!(count("probes") >= 3, "every node accepts writes afterwards");
}

#[test]
fn only_a_restore_recovers_from_an_entry_that_fails_on_every_copy() {
    let request = |ms, request: DatabaseRequest| at(ms, request.sent_to(1, 0));
    let poison = || at(4_000, Action::PoisonEntry { host: 0 });
    let (report, _) = run_plan(scripted(0, vec![poison()]), Options::default());
    assert_eq!(report.counts["content-placed"], 0);
    assert!(report.is_clean() && !report.is_healthy, "the shard must stay down");

    for seed in 0..8 {
        let crash =
            |ms| at(ms, Action::Crash { hosts: 0b111, power: seed % 2 == 0, down: 200_000_000 });
        let script = vec![
            poison(),
            crash(5_000),
            request(8_000, DatabaseRequest::BackUp("main")),
            request(8_500, DatabaseRequest::Restore("main", RestoreSource::Backup(0))),
            // Interrupts the first restore at a different point for each seed.
            crash(8_500 + seed * 6),
            request(12_000, DatabaseRequest::Restore("main", RestoreSource::Backup(0))),
        ];
        let (report, _) = run_plan(scripted(seed, script), Options::default());
        assert!(report.is_clean(), "seed {seed}: {:?}", report.violation);
        assert!(report.is_healthy, "seed {seed}: {:?}", report.budget_exceeded_by);
        assert!(report.counts["content-restored"] >= 1, "seed {seed}: {:?}", report.counts);
        assert!(report.counts["probes"] >= 3, "seed {seed}: every node accepts writes");
    }
}

#[test]
fn outdated_snapshot_stops_beside_its_original_even_behind_a_partition() {
    for (host, has_partition) in (0..3).flat_map(|host| [(host, false), (host, true)]) {
        let side = if has_partition { 1 << ((host + 1) % 3) } else { 0 };
        let start = Action::StartSnapshot { host, id: 900, side, lasts: 8_000_000_000 };
        let mut plan = Plan::fault_free(host as u64, 3, 25_000).with_database();
        plan.script = vec![at(5_000, Action::BackUp { host }), at(13_000, start)];
        let mut spare = plan.hosts[0].clone();
        (spare.index, spare.start_at) = (plan.hosts.len(), None);
        plan.hosts.push(spare);
        let (report, _) = run_plan(plan, Options::default());
        assert!(report.is_clean(), "host {host}, side {side}: {:?}", report.violation);
        assert!(report.is_healthy, "host {host}, side {side}: {:?}", report.budget_exceeded_by);
        assert_eq!(report.counts["directory-snapshots-refused"], 1, "host {host}, side {side}");
    }
}

/// Retention would fill these disks several times, and one of them has no room at all.
#[test]
fn writes_succeed_while_a_quorum_has_room() {
    // The rate of one run varies by a quarter, with the transactions that its clients abandon.
    let plans = [5, 6, 7].map(|seed| Plan::fault_free(seed, 3, 60_000).with_database());
    let unlimited = plans.clone().map(|plan| run_plan(plan, Options::default()).0);
    let done_unlimited: u64 = unlimited.iter().map(|report| report.counts["requests-done"]).sum();
    for host in 0..3 {
        let mut done = 0;
        for mut plan in plans.clone() {
            let take = Action::TakeSpace { host, leaves: 15, lasts: 60_000_000_000 };
            plan.script = vec![at(8_000, take)];
            plan.databases.as_mut().expect("a database").disk_bytes = Some(48_000);
            let (report, _) = run_plan(plan, Options::default());
            assert!(report.is_clean(), "host {host}: {:?}", report.violation);
            let count = |name: &str| report.counts.get(name).copied().unwrap_or_default();
            assert_eq!(count("space-taken"), 1);
            // An interactive transaction that is open at that moment cannot move to the next owner.
            assert!(count("requests-without-space") <= 1, "host {host}: {:?}", report.counts);
            done += count("requests-done");
        }
        assert!(done > done_unlimited * 8 / 10, "host {host}: {done} of {done_unlimited}");
    }
}

/// The driver must measure the disk after it has applied entries, before it reports them as applied.
#[test]
fn follower_counts_the_space_of_entries_that_it_has_just_applied() {
    let (host, second) = (2, 1_000_000_000);
    let mut plan = Plan::fault_free(0, 3, 8_000).with_database();
    plan.script = vec![
        at(3_000, Action::Crash { hosts: 1 << host, power: false, down: 3 * second }),
        at(5_900, Action::TakeSpace { host, leaves: 48, lasts: 2 * second }),
    ];
    let databases = plan.databases.as_mut().expect("a database");
    databases.disk_bytes = Some(48_000);
    databases.clients.retain(|client| client.workload == ClientWorkload::Appends);
    databases.clients[0].every_ms = 10;
    let (report, _) = run_plan(plan, Options::default());
    assert!(report.is_clean(), "{:?}", report.violation);
    assert!(report.marks["entries-declined"] > 0);
}
