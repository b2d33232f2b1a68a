//! End-to-end simulations of failover clients, with only scripted faults.

mod seeds;

use std::time::Duration;

use quorate_sim::outcome::Report;
use quorate_sim::plan::{
    Action, AppWorkload, DatabaseRequest, FatalRequest, Plan, Profile, ScheduledAction,
};
use quorate_sim::{Options, run_plan};

use crate::seeds::seeds;

fn at(ms: u64, action: Action) -> ScheduledAction {
    ScheduledAction { at: ms * 1_000_000, action }
}

fn simulate(seed: u64, script: Vec<ScheduledAction>) -> Report {
    let mut plan = Plan::fault_free(seed, 3, 30_000).with_database().with_failover();
    // A client without failover may work in a transaction for most of a second, and then abandon it. Its
    // lock must be released before an impatient client is rightly told that the shard is busy, after
    // 2.5 s. Only a transaction that has to outlast a failover needs to idle for more than 1 s.
    let limits = &mut plan.databases.as_mut().expect("the plan has a database").limits;
    limits.interactive_idle_timeout =
        Duration::from_millis(if script.is_empty() { 1000 } else { 1500 });
    let (report, _) = run_plan(Plan { script, ..plan }, Options::default());
    assert!(report.is_clean(), "seed {seed}: {:?}", report.violation);
    assert!(report.counts["client-done"] > 1_000, "seed {seed}: {:?}", report.counts);
    assert!(report.counts["histories-judged"] > 5, "seed {seed}: {:?}", report.counts);
    // The simulated engine releases snapshots at random, and one that moves may show other rows.
    let failed = report.counts["client-failed"] - report.counts["client-snapshots-lost"];
    // Each client may fail once because its table already exists, and once because it does not.
    assert!(failed <= 10, "seed {seed}: {:?}", report.counts);
    for counter in ["client-unknown", "client-timed-out", "client-busy"] {
        assert_eq!(report.counts[counter], 0, "seed {seed}: {counter}");
    }
    report
}

fn total(reports: &[Report], counter: &str) -> u64 {
    reports.iter().map(|report| report.counts[counter]).sum()
}

fn mean(reports: &[Report], counter: &str) -> f64 {
    total(reports, counter) as f64 / reports.len() as f64
}

/// A transfer that runs without the write lock may conflict, with or without a fault. One run has
/// only about 150, so the share is judged over all of them.
fn assert_few_conflicts(reports: &[Report]) {
    let counters = ["client-conflicts", "client-transactions-done"];
    let runs = Vec::from_iter(reports.iter().map(|it| counters.map(|name| it.counts[name])));
    println!("conflicts and commits: {runs:?}");
    let [conflicts, committed] = counters.map(|name| total(reports, name));
    assert!(conflicts * 10 < committed);
}

/// Simulates several seeds, each with its own script.
fn simulate_seeds(script: impl Fn(u64) -> Vec<ScheduledAction>) -> Vec<Report> {
    let reports = Vec::from_iter(seeds(0..8).map(|seed| simulate(seed, script(seed))));
    assert_few_conflicts(&reports);
    reports
}

#[test]
fn clients_never_retry_or_fail_without_faults() {
    let report = simulate(3, Vec::new());
    assert_eq!(report.counts["client-replays"], 0, "{:?}", report.counts);
    assert_eq!(report.counts["client-sessions-reopened"], 0, "{:?}", report.counts);
    assert_few_conflicts(&[report]);
}

#[test]
fn rolling_crashes_cause_no_client_errors() {
    let reports = simulate_seeds(|seed| {
        let power = seed % 2 == 0;
        let crash = |(turn, host): (u64, u32)| {
            at(8_000 + turn * 7_000, Action::Crash { hosts: 1 << host, power, down: 2_000_000_000 })
        };
        [(0, 0), (1, 1), (2, 2)].map(crash).to_vec()
    });
    let [switches, replays] = ["client-switches", "client-replays"].map(|it| mean(&reports, it));
    assert!(switches > 2.5 && replays > 0.625, "{switches} switches, {replays} replays per run");
}

#[test]
fn rolling_pauses_cause_no_client_errors() {
    let reports = simulate_seeds(|_| {
        let pause = |(turn, host): (u64, usize)| {
            at(8_000 + turn * 7_000, Action::Pause { host, lasts: 3_000_000_000 })
        };
        [(0, 0), (1, 1), (2, 2)].map(pause).to_vec()
    });
    let switches = mean(&reports, "client-switches");
    assert!(switches > 2.5, "{switches} switches per run");
}

#[test]
fn isolated_server_causes_no_client_errors() {
    simulate_seeds(|_| {
        let isolate = |(turn, host): (u64, u32)| {
            let (from, to) = (1 << host, 0b111 & !(1 << host));
            let (both, datagrams, streams) = (true, true, true);
            let lasts = 3_000_000_000;
            let id = u32::try_from(turn).unwrap_or(0) + 100;
            at(
                8_000 + turn * 7_000,
                Action::Partition { id, from, to, both, datagrams, streams, lasts },
            )
        };
        [(0, 0), (1, 1), (2, 2)].map(isolate).to_vec()
    });
}

#[test]
fn no_transaction_notices_a_kill_a_freeze_a_cut_or_a_planned_change() {
    let run = |seed| run_plan(Profile::Failover.plan(seed), Options::default()).0;
    let reports = Vec::from_iter(seeds(3..6).map(run));
    for report in &reports {
        assert!(report.is_clean(), "{:?}", report.violation);
        assert!(report.counts["client-transactions-done"] > 500, "{:?}", report.counts);
    }
    for mark in ["grace-period", "transaction-replayed", "lock-handed-on"] {
        assert!(
            reports.iter().any(|it| it.marks.get(mark).is_some_and(|count| *count > 0)),
            "{mark}"
        );
    }
}

#[test]
fn interrupted_transactions_are_replayed_or_rejected() {
    let mut plan = Plan::fault_free(1, 3, 30_000).with_database().with_failover();
    plan.trigger_every_ms = 10_000;
    let failover = plan.failover.as_mut().expect("the plan has failover clients");
    failover.apps.retain(|app| app.workload == AppWorkload::Bank);
    (failover.fault_every_ms, failover.fault_weights) = (5_000, [0, 0, 0, 1, 0]);
    let marks = ["transaction-replayed", "commit-replayed", "replay-mismatch"];
    let mut missing = marks.to_vec();
    for seed in 0..40 {
        let (report, _) = run_plan(Plan { seed, ..plan.clone() }, Options::default());
        assert!(report.is_clean(), "seed {seed}: {:?}", report.violation);
        missing.retain(|mark| report.marks.get(*mark).is_none_or(|count| *count == 0));
        if missing.is_empty() && seed >= 3 {
            return;
        }
    }
    panic!("never reached: {missing:?}");
}

#[test]
fn default_reads_are_fresh_at_a_replaced_owner_with_the_slowest_clock() {
    let mut waits = 0;
    // One of the hosts is the owner. The others see their links to it break, and it does not.
    for (slow, cut_at) in [0, 1, 2].into_iter().flat_map(|host| [(host, 10_000), (host, 10_050)]) {
        let ppm = |host| if host == slow { -200_000 } else { 200_000 };
        let mut script =
            Vec::from_iter((0..3).map(|host| at(5_000, Action::Drift { host, ppm: ppm(host) })));
        let (from, lasts) = (1 << slow, 3_000_000_000);
        let (both, datagrams, streams) = (true, true, true);
        let cut =
            Action::Partition { id: 1, from, to: 0b111 ^ from, both, datagrams, streams, lasts };
        script.push(at(cut_at, cut));
        let others = (0..3).filter(|host| *host != slow);
        script.extend(others.map(|host| at(cut_at + 1, Action::Reset { host, one_in: 1 })));
        let plan = Plan { script, ..Plan::fault_free(1, 3, 15_000).with_database() };
        let (report, _) = run_plan(plan, Options::default());
        assert!(report.is_clean(), "host {slow}: {:?}", report.violation);
        waits += report.marks.get("successor-awaits-lease").copied().unwrap_or(0);
    }
    assert!(waits > 0);
}

#[test]
fn default_reads_are_fresh_while_followers_apply_slowly() {
    let slow = |host| Action::SlowEngines { host, extra: 1_500_000_000, lasts: 15_000_000_000 };
    let mut redirected = 0;
    // Two of the three hosts are followers, whichever is the owner.
    for host in 0..3 {
        let plan = Plan::fault_free(1, 3, 30_000).with_database();
        let plan = Plan { script: vec![at(10_000, slow(host))], ..plan };
        let (report, _) = run_plan(plan, Options::default());
        assert!(report.is_clean(), "host {host}: {:?}", report.violation);
        let reached = |mark: &str| report.marks.get(mark).copied().unwrap_or(0);
        redirected += reached("read-sent-to-owner");
    }
    assert!(redirected > 0);
}

#[test]
fn fatal_request_crashes_at_most_two_processes() {
    use AppWorkload::{Appends, Bank, Registers};
    for (seed, workload) in (0..).zip([Appends, Bank, Bank, Registers]) {
        let mut plan = Plan::fault_free(seed, 3, 80_000).with_database().with_failover();
        let failover = plan.failover.as_mut().expect("the plan has failover clients");
        failover.apps.truncate(3);
        for app in &mut failover.apps {
            (app.workload, app.every_ms) = (workload, 200);
        }
        let fatal = |turn: u64| {
            let (is_failover, down) = (turn != 0, 100_000_000 << (turn % 4));
            let fault = FatalRequest { is_failover, down, is_only_fault: true };
            at(8_000 + turn * 12_000, Action::FatalRequest(fault))
        };
        let script = (0..6).map(fatal).collect();
        let (report, _) = run_plan(Plan { script, ..plan }, Options::default());
        assert!(report.is_clean(), "seed {seed}: {:?}", report.violation);
        assert!(report.counts["fatal-requests-repeated"] > 0, "seed {seed}: {:?}", report.counts);
    }
}

/// The first application commits some transfers through the second one's client, which reaches no
/// server. Its own client then keeps them alive, although their workspaces have been closed.
#[test]
fn idle_holder_that_is_kept_alive_explains_the_refusal_of_writes() {
    let mut plan = Plan::fault_free(1, 4, 40_000).with_database().with_failover();
    plan.hosts[3].start_at = Some(39_000_000_000);
    plan.script = vec![at(3_000, DatabaseRequest::Create(Default::default()).sent_to(0, 0))];
    let failover = plan.failover.as_mut().expect("the plan has failover clients");
    // Commits go through other clients only in a plan with client faults.
    (failover.fault_every_ms, failover.fault_weights) = (1_000_000, [0, 0, 0, 0, 1]);
    failover.apps.truncate(2);
    for (app, seed) in failover.apps.iter_mut().zip([0, 3]) {
        (app.workload, app.seeds, app.timeouts_ms) = (AppWorkload::Bank, vec![seed], [700; 2]);
    }
    let (report, _) = run_plan(plan, Options::default());
    assert!(report.is_clean(), "{:?}", report.violation);
    assert!(report.counts["refusals-explained"] > 20, "{:?}", report.counts);
}
