//! End-to-end simulations: determinism, small campaigns and scripted scenarios.

mod seeds;

use quorate_node::backup::BackupSettings;
use quorate_node::configuration::{DatabaseRules, PlacementRule, QuorumRule, Registration, Role};
use quorate_sim::plan::{
    Action, BackupPlan, Case, ClientPlan, ClientWorkload, CrashPoint, DatabaseRequest, KeyPlan,
    OperatorRequest, PlacementPlan, Plan, Profile, RestoreSource, ScheduledAction, SwapStep,
    UpgradePlan, WrongClockPlan,
};
use quorate_sim::{Options, run, run_plan, run_twice};

use crate::seeds::seeds;

#[test]
fn runs_are_deterministic() {
    for seed in seeds(0..5) {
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
    for seed in seeds(1_000..1_020) {
        let (report, _) = run(seed, Options::default());
        assert!(report.is_clean(), "seed {seed}: {:?}", report.violation);
        assert!(report.converged_ms.is_some(), "seed {seed}: every clean run converges");
    }
}

#[test]
fn local_reads_are_monotonic_and_fresh_under_faults() {
    for (seed, host) in (0..).zip(0..3) {
        let lasts = 2_500_000_000;
        let script = vec![
            at(5_000, Action::SlowEngines { host, extra: 1_200_000_000, lasts }),
            at(9_000, Action::IsolateLeader { id: 1, which: 1, sends: false, hears: false, lasts }),
            at(12_500, Action::Pause { host, lasts }),
        ];
        let mut plan = scripted(seed, script);
        plan.databases.iter_mut().for_each(|databases| databases.has_local_reads = true);
        let (report, _) = run_plan(plan, Options::default());
        assert!(report.is_clean(), "seed {seed}: {:?}", report.violation);
        assert!(report.counts["local-reads"] > 100, "seed {seed}: {:?}", report.counts);
    }
}

#[test]
fn healed_majority_serves_while_the_others_keep_their_faults() {
    for seed in seeds(0..8) {
        let (report, _) = run_plan(Profile::Liveness.plan(seed), Options::default());
        assert!(report.is_clean(), "seed {seed}: {:?}", report.violation);
        assert!(report.counts["requests-judged"] > 50, "seed {seed}: {:?}", report.counts);
    }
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
        for seed in seeds(0..8) {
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
        reread_interval: second * 2,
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
fn import_serves_no_client_before_its_content_whenever_its_server_crashes() {
    let (mut finished, mut refused) = (0, 0);
    for seed in 0..6 {
        let import = || DatabaseRequest::Import(DatabaseRules::default(), RestoreSource::Empty);
        let script = vec![
            at(5_000, DatabaseRequest::Drop.sent_to(1, 0)),
            at(6_000, import().sent_to(1, 0)),
            at(6_010 + seed * 20, Action::Crash { hosts: 0b10, power: true, down: 200_000_000 }),
            at(9_000, import().sent_to(0, 0)),
            at(10_000, import().sent_to(2, 0)),
        ];
        let (report, _) = run_plan(scripted(seed, script), Options::default());
        assert!(report.is_clean() && report.is_healthy, "seed {seed}: {:?}", report.violation);
        finished += report.counts["loads-finished"];
        refused += report.counts["requests-while-loading"];
    }
    assert!(finished > 0 && refused > 0, "{finished} imports, {refused} requests");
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
    let fill_disk_of = |host| {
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
    };
    // This is the longest test, and would otherwise end long after the others.
    std::thread::scope(|scope| {
        for host in 0..3 {
            scope.spawn(move || fill_disk_of(host));
        }
    });
}

/// A follower returns to a disk with `leaves` sixteenths of the log reserve, and has missed three
/// seconds of small inserts. Returns whether it declines any entries.
fn catch_up_with_little_space(seed: u64, leaves: u64, adjust: impl FnOnce(&mut Plan)) -> bool {
    let (host, second) = (2, 1_000_000_000);
    let mut plan = Plan::fault_free(seed, 3, 8_000).with_database();
    plan.script = vec![
        at(3_000, Action::Crash { hosts: 1 << host, power: false, down: 3 * second }),
        at(5_900, Action::TakeSpace { host, leaves, lasts: 2 * second }),
    ];
    let databases = plan.databases.as_mut().expect("a database");
    databases.disk_bytes = Some(48_000);
    databases.clients.retain(|client| client.workload == ClientWorkload::Appends);
    databases.clients[0].every_ms = 10;
    adjust(&mut plan);
    let (report, _) = run_plan(plan, Options::default());
    assert!(report.is_clean(), "seed {seed}: {:?}", report.violation);
    report.marks["entries-declined"] > 0
}

/// The entries that it has not written yet must fit into what its WAL leaves.
#[test]
fn follower_that_catches_up_leaves_room_for_its_log() {
    (0..6).for_each(|seed| assert!(catch_up_with_little_space(seed, 48, |_| {}), "seed {seed}"));
}

/// With a fast engine and a slow log, the WAL grows between the measurements that follow log writes.
#[test]
fn follower_that_catches_up_counts_the_entries_that_it_has_applied() {
    for seed in 0..3 {
        catch_up_with_little_space(seed, 64, |plan| {
            (plan.disks.sync_min_us, plan.disks.sync_max_us) = (2_000, 8_000);
            let databases = plan.databases.as_mut().expect("a database");
            (databases.call_min_us, databases.call_max_us) = (20, 200);
        });
    }
}

#[test]
fn budget_allows_the_loss_of_a_minority() {
    let wipes = |hosts: usize, excess_ppm| {
        let wipe = |host| at(6_000, Action::Wipe { host, down: 1_000_000_000 });
        let plan = Plan { excess_ppm, ..scripted(1, (0..hosts).map(wipe).collect()) };
        let (report, _) = run_plan(plan, Options::default());
        assert!(report.is_clean(), "{hosts} hosts: {:?}", report.violation);
        (report.counts["wipes"], report.budget_exceeded_by, report.is_healthy)
    };
    assert_eq!(wipes(1, 1_000_000), (1, None, true));
    assert_eq!(wipes(2, 0), (1, None, true), "the second wipe is skipped");
    let (wiped, cause, _) = wipes(2, 1_000_000);
    assert_eq!((wiped, cause.as_deref()), (2, Some("a wiped disk")));
}

#[test]
fn budget_of_a_shard_shrinks_with_its_number_of_copies() {
    let exceeded_by = |kept: &str| {
        let mut rules = DatabaseRules::default();
        rules.settings.placements = vec![PlacementRule::Server(kept.to_owned())];
        let reduce = at(6_000, DatabaseRequest::Configure(rules, false).sent_to(0, 0));
        let mut plan =
            scripted(1, vec![reduce, at(6_000, Action::CorruptCopy { host: 2, which: 0 })]);
        // Without requests, nothing notices the damage.
        plan.databases
            .as_mut()
            .expect("a database")
            .clients
            .iter_mut()
            .for_each(|it| it.every_ms = 60_000);
        let (report, _) = run_plan(plan, Options::default());
        assert!(report.is_clean(), "{kept}: {:?}", report.violation);
        report.budget_exceeded_by
    };
    assert_eq!(exceeded_by("n1"), None);
    assert_eq!(exceeded_by("n2").as_deref(), Some("a corrupt copy"));
}

#[test]
fn budget_of_the_cluster_shrinks_when_an_operator_removes_a_master() {
    let exceeded_by = |order: OperatorRequest| {
        // The server notices the damage only when it starts again.
        let script = vec![
            at(4_000, Action::CorruptLog { host: 0, which: 0, back: 1, more: 0, records: true }),
            at(5_000, Action::Request { host: 0, order }),
            at(5_100, Action::Crash { hosts: 1, power: false, down: 10_000_000 }),
        ];
        let plan = Plan { script, ..Plan::fault_free(1, 3, 9_000) };
        let (report, _) = run_plan(plan, Options::default());
        assert!(report.is_clean(), "{:?}", report.violation);
        assert_eq!(report.counts["logs-corrupted"], 1);
        report.budget_exceeded_by
    };
    assert_eq!(exceeded_by(OperatorRequest::SetRole(2, Role::Master)), None);
    for order in [OperatorRequest::SetRole(2, Role::Replica), OperatorRequest::Remove(2)] {
        assert_eq!(exceeded_by(order).as_deref(), Some("a corrupt log"));
    }
}

#[test]
fn budget_of_a_shard_shrinks_when_an_operator_stops_a_dynamic_voter() {
    let is_exceeded = |new_node_strategy, crash_ms| {
        // The server notices the damage only when it starts again.
        let script = vec![
            at(7_000, Action::Request { host: 2, order: OperatorRequest::Stop }),
            at(7_000, Action::CorruptLog { host: 0, which: 1, back: 1, more: 0, records: true }),
            at(crash_ms, Action::Crash { hosts: 1, power: false, down: 10_000_000 }),
        ];
        let mut plan =
            Plan { script, excess_ppm: 0, ..Plan::fault_free(1, 4, 9_000).with_database() };
        plan.defaults.new_node_strategy = new_node_strategy;
        // The fourth server keeps the quorum of the cluster, but cannot vote in the shard.
        let settings = &mut plan.databases.as_mut().expect("a database").databases[0].settings;
        settings.copies = Some(3);
        settings.roles.insert("n3".to_owned(), Role::Replica);
        let (report, _) = run_plan(plan, Options::default());
        assert!(report.is_clean(), "{crash_ms}: {:?}", report.violation);
        assert_eq!(report.counts["logs-corrupted"], 1);
        report.budget_exceeded_by.as_deref() == Some("a corrupt log")
    };
    // The crash has to fall between the departure of the stopped server and its return.
    let moments = [7_200, 7_600, 8_500];
    assert!(moments.into_iter().any(|ms| is_exceeded(Registration::Dynamic, ms)));
    assert!(!moments.into_iter().any(|ms| is_exceeded(Registration::Static, ms)));
}

#[test]
fn budget_shrinks_when_a_dynamic_voter_is_evicted_beside_undetected_damage() {
    let is_exceeded = |new_node_strategy, damaged: usize| {
        let script = vec![
            at(7_000, Action::Crash { hosts: 0b100, power: false, down: 40_000_000_000 }),
            at(
                7_500,
                Action::CorruptLog { host: damaged, which: 1, back: 1, more: 0, records: true },
            ),
            at(35_000, Action::Crash { hosts: 1 << damaged, power: false, down: 10_000_000 }),
        ];
        let mut plan =
            Plan { script, excess_ppm: 0, ..Plan::fault_free(1, 3, 36_000).with_database() };
        plan.defaults.new_node_strategy = new_node_strategy;
        let (report, _) = run_plan(plan, Options::default());
        assert!(report.is_clean(), "{damaged}: {:?}", report.violation);
        assert_eq!(report.counts["logs-corrupted"], 1);
        report.budget_exceeded_by.as_deref() == Some("a corrupt log")
    };
    // One of the two that remain is the tie-breaker.
    assert!((0..2).any(|damaged| is_exceeded(Registration::Dynamic, damaged)));
    assert!(!(0..2).any(|damaged| is_exceeded(Registration::Static, damaged)));
}

#[test]
fn cluster_that_has_lost_every_disk_reports_its_former_backup() {
    // Any earlier, the operator would create the database again.
    let wipe = |host| at(14_900, Action::Wipe { host, down: 1_000_000_000 });
    let backup = Some(BackupPlan::reliable(BackupSettings::default()));
    let plan = Plan { excess_ppm: 1_000_000, backup, ..scripted(1, (0..3).map(wipe).collect()) };
    let (report, _) = run_plan(plan, Options::default());
    assert!(report.is_clean(), "{:?}", report.violation);
    assert!(report.counts["backups-of-others-reported"] > 0, "{:?}", report.counts);
}

#[test]
fn operator_takes_back_rules_that_no_server_can_satisfy() {
    let offline = DatabaseRequest::SetOffline("main", 2, true);
    let mut rules = DatabaseRules::default();
    rules.settings.placements.push(PlacementRule::Server("absent".to_owned()));
    let absent = DatabaseRequest::Configure(rules, false);
    let script = vec![at(5_000, offline.sent_to(0, 0)), at(6_000, absent.sent_to(0, 0))];
    let (report, _) = run_plan(scripted(1, script), Options::default());
    assert!(report.is_clean() && report.is_healthy, "{:?}", report.violation);
    assert!(report.converged_ms >= Some(2_000), "it takes two commands: {:?}", report.converged_ms);
}

#[test]
fn operator_brings_an_offline_copy_back_when_the_last_online_one_is_gone() {
    let offline = |host| at(5_000, DatabaseRequest::SetOffline("main", host, true).sent_to(0, 0));
    let stop = at(7_000, Action::Request { host: 0, order: OperatorRequest::Stop });
    let mut plan = scripted(1, vec![offline(1), offline(2), stop]);
    plan.hosts[0].returns_after_leaving = false;
    plan.defaults.new_node_strategy = Registration::Dynamic;
    let (report, _) = run_plan(plan, Options::default());
    assert!(report.is_clean() && report.is_healthy, "{:?}", report.violation);
    assert_eq!(report.budget_exceeded_by, None);
}

#[test]
fn operator_finds_other_servers_for_a_new_shard_whose_only_one_is_lost() {
    let mut rules = DatabaseRules::default();
    rules.settings.placements = vec![PlacementRule::Server("n2".to_owned())];
    // The database is created before the loss is noticed.
    let create = at(6_001, DatabaseRequest::Create(rules).sent_to(0, 1));
    let plan = scripted(1, vec![at(6_000, Action::Lose { host: 2 }), create]);
    let (report, _) = run_plan(plan, Options::default());
    assert!(report.is_clean() && report.is_healthy, "{:?}", report.violation);
    assert_eq!((report.counts["servers-lost"], report.budget_exceeded_by), (1, None));
}

#[test]
fn operator_removes_a_lost_server_whose_vote_blocks_writes() {
    // The database moves to a zone that has lost one of its three servers, so one vote stays behind. Then
    // the server with that vote is lost too. The seed determines the zones of the move and that server.
    for seed in [11, 16, 72] {
        let mut rules = DatabaseRules::default();
        rules.settings.write_quorum = QuorumRule::All;
        let mut plan = Plan::fault_free(seed, 7, 14_000).with_database();
        // A transaction that its client has abandoned keeps a former copy until it expires.
        let limits = &mut plan.databases.as_mut().expect("a database").limits;
        limits.abandoned_timeout = std::time::Duration::from_secs(30);
        plan.script = vec![
            at(4_000, DatabaseRequest::Create(rules.clone()).sent_to(1, 1)),
            at(5_000, Action::Lose { host: 0 }),
            at(8_000, DatabaseRequest::Configure(rules, false).sent_to(1, 1)),
            at(10_000, Action::Lose { host: 3 }),
        ];
        plan.placement = Some(PlacementPlan {
            has_faults: false,
            zones: ["north", "north", "north", "west", "west", "west", "west"].map(Some).into(),
            copies: [4; 4],
            replace_after: std::time::Duration::from_secs(1),
            recovers_shards: false,
            lost: Vec::new(),
            large_disks: 0,
        });
        let (report, _) = run_plan(plan, Options::default());
        assert!(report.is_clean() && report.is_healthy, "seed {seed}: {:?}", report.violation);
        assert_eq!((report.counts["servers-lost"], report.budget_exceeded_by), (2, None));
    }
}

#[test]
fn operator_promotes_a_replica_before_removing_the_last_master() {
    // Each demotion is accepted, because the other has not been committed yet.
    let demote = |host| {
        let order = OperatorRequest::SetRole(host, Role::Replica);
        at(6_000, Action::Request { host: 0, order })
    };
    let script = vec![at(4_000, Action::Lose { host: 2 }), demote(0), demote(1)];
    let plan = Plan { script, ..Plan::fault_free(5, 3, 8_000) };
    let (report, _) = run_plan(plan, Options::default());
    assert!(report.is_clean() && report.is_healthy, "{:?}", report.violation);
    assert_eq!((report.counts["servers-lost"], report.budget_exceeded_by), (1, None));
}

#[test]
fn recovery_keeps_the_writes_that_only_one_of_two_survivors_has() {
    for behind in [3, 4] {
        let (from, to, lasts) = (1 << behind, 0b11111 ^ (1 << behind), 5_000_000_000);
        let cut = Action::Partition {
            id: 1,
            from,
            to,
            both: true,
            datagrams: true,
            streams: true,
            lasts,
        };
        let mut plan = Plan::fault_free(1, 5, 9_000).with_database();
        plan.script = vec![at(7_000, cut)];
        plan.placement = Some(PlacementPlan {
            has_faults: false,
            zones: Vec::new(),
            copies: [5; 4],
            replace_after: std::time::Duration::from_secs(60),
            recovers_shards: false,
            lost: vec![0, 1, 2],
            large_disks: 0,
        });
        let (report, _) = run_plan(plan, Options::default());
        assert!(report.is_clean(), "{:?}", report.violation);
        assert_eq!((report.counts["recoveries"], report.counts["shard-recoveries"]), (1, 1));
    }
}

#[test]
fn recovery_continues_from_the_backup_if_the_survivor_is_behind() {
    let mut plan = Plan::fault_free(1, 3, 9_000).with_database();
    plan.backup = Some(BackupPlan::reliable(BackupSettings::default()));
    plan.script = vec![at(5_000, cut_off(2, 3, 4_000_000_000))];
    plan.placement = Some(PlacementPlan {
        has_faults: false,
        zones: Vec::new(),
        copies: [3; 4],
        replace_after: std::time::Duration::from_secs(60),
        recovers_shards: false,
        lost: vec![0, 1],
        large_disks: 0,
    });
    let (report, _) = run_plan(plan, Options::default());
    assert!(report.is_clean(), "{:?}", report.violation);
    assert_eq!((report.counts["recoveries"], report.counts["recoveries-from-backup"]), (1, 1));
}

fn cut_off(host: usize, hosts: usize, lasts: u64) -> Action {
    let (from, to) = (1 << host, ((1 << hosts) - 1) ^ (1 << host));
    Action::Partition { id: 1, from, to, both: true, datagrams: true, streams: true, lasts }
}

#[test]
fn original_of_a_clone_gets_another_name_when_their_cluster_has_dissolved() {
    let have_both_dissolved = |seed| {
        let (from, to, lasts) = (0b1000_0111, 0b0111_1000, 6_000_000_000);
        let cut = Action::Partition {
            id: 1,
            from,
            to,
            both: true,
            datagrams: true,
            streams: true,
            lasts,
        };
        let script = vec![at(0, cut), at(4_000, Action::Clone { host: 1 })];
        let mut plan = Plan { script, excess_ppm: 0, ..Plan::fault_free(seed, 8, 30_000) };
        plan.hosts[7].start_at = None;
        let (report, _) = run_plan(plan, Options::default());
        assert!(report.is_clean() && report.is_healthy, "{seed}: {:?}", report.violation);
        report.counts["dissolutions"] == 4
    };
    // The original may return before the merge, and is then refused.
    assert!((0..10).any(have_both_dissolved));
}

#[test]
fn removed_server_gets_a_new_identity_when_the_importer_of_its_cluster_has_got_one() {
    let is_left_behind = |seed| {
        let cut = |id, from, to, lasts| {
            let (both, datagrams, streams) = (true, true, true);
            Action::Partition { id, from, to, both, datagrams, streams, lasts }
        };
        let request = |ms, host, order| at(ms, Action::Request { host, order });
        let mut script = vec![
            at(0, cut(1, 0b00011, 0b11100, 8_000_000_000)),
            request(3_000, 0, OperatorRequest::Remove(1)),
            at(4_000, cut(2, 0b00010, 0b11101, 30_000_000_000)),
            request(5_000, 0, OperatorRequest::Create(1)),
            at(8_000, Action::SlowDisk { host: 0, extra: 3_000_000_000, lasts: 25_000_000_000 }),
        ];
        // One of these empties the reservation, which expires before the slow importer arrives.
        script.extend(
            (8_000..25_000).step_by(500).map(|ms| request(ms, 2, OperatorRequest::Drop(1))),
        );
        let mut plan = Plan { script, ..Plan::fault_free(seed, 5, 35_000).with_database() };
        plan.hosts[1].returns_after_leaving = true;
        // Only the larger cluster gets the clients' database.
        let mut schedule = quorate_sim::plan::schedule(&plan);
        schedule.retain(|it| {
            !matches!(
                it.action,
                Action::Request { host: 0 | 1, order: OperatorRequest::Database(0, _) }
            )
        });
        plan.schedule = Some(schedule);
        let (report, _) = run_plan(plan, Options::default());
        assert!(report.is_clean() && report.is_healthy, "{seed}: {:?}", report.violation);
        (report.counts["dissolutions-for-import"], report.counts["dissolutions"]) == (1, 1)
    };
    assert!((0..3).any(is_left_behind));
}

/// Makes the hosts find each other by a list of all addresses.
fn list_hosts(plan: &mut Plan) {
    let seeds = Vec::from_iter((0..plan.hosts.len()).map(quorate_sim::address));
    plan.hosts.iter_mut().for_each(|host| (host.multicast, host.seeds) = (false, seeds.clone()));
}

#[test]
fn hosts_that_list_each_other_bootstrap_once_despite_a_partition() {
    for host in 0..3 {
        let mut plan = scripted(host as u64, vec![at(0, cut_off(host, 3, 9_000_000_000))]);
        list_hosts(&mut plan);
        // The hosts are not told this number, but derive it from their lists.
        plan.defaults.expect = 2;
        let (report, _) = run_plan(plan, Options::default());
        assert!(report.is_clean() && report.is_healthy, "host {host}: {:?}", report.violation);
        assert_eq!(report.counts["bootstraps"], 1, "host {host}");
    }
}

#[test]
fn host_that_lists_only_itself_takes_its_database_nowhere_unasked() {
    let create = DatabaseRequest::Create(DatabaseRules::default()).sent_to(3, 1);
    let script = vec![at(0, cut_off(3, 4, 7_000_000_000)), at(4_000, create)];
    let mut plan = Plan { script, ..Plan::fault_free(1, 4, 15_000).with_database() };
    list_hosts(&mut plan);
    plan.hosts[3].seeds = vec![quorate_sim::address(3)];
    // No names conflict, so nothing else keeps it from importing its database.
    plan.script.push(at(4_000, DatabaseRequest::Create(DatabaseRules::default()).sent_to(0, 0)));
    let mut schedule = quorate_sim::plan::schedule(&plan);
    schedule.retain(|it| {
        !matches!(it.action, Action::Request { host: 3, order: OperatorRequest::Database(0, _) })
    });
    plan.schedule = Some(schedule);
    let (report, _) = run_plan(plan, Options::default());
    assert!(report.is_clean() && report.is_healthy, "{:?}", report.violation);
    assert!(report.marks["split-seen"] > 0);
}

#[test]
fn restarted_host_archives_its_database_only_if_the_cluster_has_all_of_it() {
    let archives = |seed| {
        let create = |host| DatabaseRequest::Create(DatabaseRules::default()).sent_to(host, 0);
        let script = vec![
            at(0, cut_off(2, 3, 12_000_000_000)),
            at(3_000, create(0)),
            at(3_000, create(2)),
            at(11_900, Action::Crash { hosts: 1 << 2, power: false, down: 100_000_000 }),
        ];
        let mut plan = Plan { script, ..Plan::fault_free(seed, 3, 18_000).with_database() };
        plan.merges.auto_archive = u32::MAX;
        // In some runs the isolated host gets only the table, and in others rows of its own.
        let clients = &mut plan.databases.as_mut().expect("a database").clients;
        clients.retain(|client| client.workload == ClientWorkload::Appends);
        clients[0].every_ms = 1_500;
        let (report, _) = run_plan(plan, Options::default());
        assert!(report.is_clean(), "seed {seed}: {:?}", report.violation);
        report.counts["archived-at-startup"] > 0
    };
    assert!((0..40).any(archives) && !(0..40).all(archives));
}

#[test]
fn second_host_of_one_name_does_not_replace_the_first_while_that_is_down() {
    let down = at(6_000, Action::Crash { hosts: 1 << 2, power: false, down: 15_000_000_000 });
    let mut plan = Plan { script: vec![down], ..Plan::fault_free(1, 4, 25_000).with_database() };
    (plan.hosts[3].name, plan.hosts[3].start_at) = (Some("n2".to_owned()), Some(4_000_000_000));
    let (report, _) = run_plan(plan, Options::default());
    assert!(report.is_clean(), "{:?}", report.violation);
    assert_eq!(report.counts["full-copies"], 0, "nobody has downloaded the database");
}

#[test]
fn server_that_returns_after_a_recovery_stops_for_good() {
    let has_stopped = |seed| {
        let mut plan = Plan::fault_free(seed, 3, 9_000).with_database();
        plan.placement = Some(PlacementPlan {
            has_faults: false,
            zones: Vec::new(),
            copies: [3; 4],
            replace_after: std::time::Duration::from_secs(60),
            recovers_shards: false,
            lost: vec![0, 1],
            large_disks: 0,
        });
        let (report, _) = run_plan(plan, Options::default());
        assert!(report.is_clean(), "seed {seed}: {:?}", report.violation);
        report.counts["servers-replaced"] > 0
    };
    // One of the lost servers returns in half of the runs.
    assert!((0..20).any(has_stopped));
}

#[test]
fn copies_of_a_server_that_stays_lost_are_replaced() {
    let replaced = |host| {
        let mut plan = Plan::fault_free(1, 4, 9_000).with_database();
        plan.script = vec![at(7_000, Action::Lose { host })];
        plan.placement = Some(PlacementPlan {
            has_faults: false,
            zones: Vec::new(),
            copies: [3; 4],
            replace_after: std::time::Duration::from_secs(1),
            recovers_shards: false,
            lost: Vec::new(),
            large_disks: 0,
        });
        let (report, _) = run_plan(plan, Options::default());
        assert!(report.is_clean(), "{:?}", report.violation);
        assert_eq!(report.counts["servers-lost"], 1);
        report.marks["lost-copy-replaced"] > 0
    };
    // Only one of the four servers has no copy.
    assert!([1, 2].into_iter().any(replaced));
}

#[test]
fn damaged_value_is_readable_until_its_copy_is_outvoted() {
    let is_read_and_outvoted = |attempt: usize| {
        // Damages one of the first rows on the owner.
        let damage = Action::DamageCopy { host: 0, which: 0, row: Some(attempt % 4) };
        let mut plan = scripted(2, vec![at(5_000 + 50 * attempt as u64, damage)]);
        let databases = plan.databases.as_mut().expect("a database");
        databases.limits.scrub_interval = std::time::Duration::from_secs(20);
        let reader = ClientPlan { every_ms: 10, ..databases.clients[2].clone() };
        databases.clients.push(reader);
        let (report, _) = run_plan(plan, Options::default());
        assert!(report.is_clean(), "attempt {attempt}: {:?}", report.violation);
        assert_eq!(report.counts["values-damaged"], 1, "attempt {attempt}");
        report.counts["damaged-reads"] > 0 && report.marks["copy-outvoted"] > 0 && report.is_healthy
    };
    // Most values are overwritten before a client reads them.
    assert!((0..100).any(is_read_and_outvoted));
}

#[test]
fn damaged_value_is_outvoted_although_an_intact_copy_is_resynced_in_its_absence() {
    for host in 0..3 {
        let sync = DatabaseRequest::Sync("main", true, true);
        let script = vec![
            at(5_000, Action::DamageCopy { host, which: 4, row: Some(0) }),
            at(5_001, Action::Crash { hosts: 1 << host, power: false, down: 4_000_000_000 }),
            at(5_002, sync.sent_to((host + 1) % 3, 0)),
        ];
        let plan = Plan { excess_ppm: 0, ..scripted(2, script) };
        let (report, _) = run_plan(plan, Options::default());
        assert!(report.is_clean() && report.is_healthy, "host {host}: {:?}", report.violation);
        assert_eq!((report.counts["values-damaged"], report.budget_exceeded_by), (1, None));
        assert!(report.counts["full-copies"] > 0);
    }
}

#[test]
fn damaged_copy_that_regains_its_place_as_one_of_two_may_be_disputed() {
    let place = |names: &[&str]| {
        let mut rules = DatabaseRules::default();
        let servers = names.iter().map(|it| PlacementRule::Server((*it).to_owned()));
        rules.settings.placements = servers.collect();
        DatabaseRequest::Configure(rules, false).sent_to(0, 0)
    };
    let script = vec![
        at(5_000, Action::Crash { hosts: 0b100, power: false, down: 6_000_000_000 }),
        at(5_500, place(&["n0"])),
        at(8_000, Action::DamageCopy { host: 2, which: 4, row: Some(0) }),
        at(8_500, place(&["n0", "n2"])),
    ];
    let mut plan = Plan { script, excess_ppm: 0, ..Plan::fault_free(2, 3, 45_000).with_database() };
    let databases = plan.databases.as_mut().expect("a database");
    databases.limits.scrub_interval = std::time::Duration::from_secs(20);
    let (report, _) = run_plan(plan, Options::default());
    assert!(report.is_clean(), "{:?}", report.violation);
    assert_eq!(report.counts["values-damaged"], 1);
    let cause = report.budget_exceeded_by.as_deref();
    assert_eq!(cause, Some("a damaged value that could not be outvoted"));
}

/// Upgrades three hosts, and tries the new feature at each of them before and after finalizing.
fn upgrade(plan: UpgradePlan) -> quorate_sim::Report {
    let mut script =
        vec![at(10_000, Action::Request { host: 0, order: OperatorRequest::Finalize })];
    for (host, ms) in [(0, 4_000), (1, 6_000), (2, 8_000)] {
        script.push(at(ms, Action::Install { host, is_new: true }));
        script.push(at(ms, Action::Crash { hosts: 1 << host, power: false, down: 1_000_000 }));
        script.extend(
            [9_500, 11_000]
                .map(|ms| at(ms, Action::Request { host, order: OperatorRequest::UseNewFeature })),
        );
    }
    let base = scripted(1, script);
    let schedule = Some(quorate_sim::plan::schedule(&base));
    run_plan(Plan { upgrade: Some(plan), schedule, ..base }, Options::default()).0
}

#[test]
fn nothing_new_is_sent_or_stored_before_an_upgrade_is_finalized() {
    let report = upgrade(UpgradePlan::default());
    assert!(report.is_clean() && report.is_healthy, "{:?}", report.violation);
}

#[test]
fn field_without_a_gate_is_noticed() {
    let report = upgrade(UpgradePlan { unreleased: Some(r#",["has_shared_commit","bool"]"#) });
    let violation = format!("{:?}", report.violation);
    assert!(
        violation.contains("ungated-format") && violation.contains("entry.sessions"),
        "{violation}"
    );
}

#[test]
fn saved_case_reproduces_the_run() {
    for seed in [3, 17, 40] {
        let case = Case::of(seed, Profile::Swarm);
        let parsed = Case::parse(&case.to_json()).expect("parses");
        let (original, _) = run(seed, Options::default());
        let (replayed, _) = run_plan(parsed.plan(), Options::default());
        assert_eq!((original.hash, original.events), (replayed.hash, replayed.events), "{seed}");
    }
}
