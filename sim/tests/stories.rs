//! The scripted scenarios, and the stories that the narrator tells of them.

use quorate_sim::plan::Scenario;
use quorate_sim::trace::Trace;
use quorate_sim::{Options, run_plan};

/// Whether `line` matches `pattern`, in which `*` stands for any text.
fn matches(line: &str, pattern: &str) -> bool {
    match pattern.split_once('*') {
        None => line == pattern,
        Some((head, tail)) => line.strip_prefix(head).is_some_and(|rest| {
            (0..=rest.len()).filter_map(|skip| rest.get(skip..)).any(|rest| matches(rest, tail))
        }),
    }
}

/// Asserts that a scenario is clean, that its story has each list of `steps` in order, and that no
/// sentence matches a pattern in `never`.
#[track_caller]
fn assert_story(scenario: Scenario, steps: &[&[&str]], never: &[&str]) {
    let plan = scenario.script().plan;
    let trace = Trace::default().narrating(&plan);
    let (report, mut trace) = run_plan(plan, Options { trace });
    let story = trace.take_story();
    let told = story.in_chapters(&[]).to_string();
    assert!(report.is_clean(), "{:?} in {told}", report.violation);
    let lines = story.sentences.iter().map(|sentence| &sentence.text).chain(&story.ending);
    for steps in steps {
        let mut rest = lines.clone();
        for step in *steps {
            assert!(rest.any(|line| matches(line, step)), "no '{step}' in its place in {told}");
        }
    }
    for pattern in never {
        assert!(!lines.clone().any(|line| matches(line, pattern)), "'{pattern}' in {told}");
    }
}

const NO_REQUEST_FAILS: &str = "* client requests succeeded and 0 failed; *";

#[test]
fn first_server_bootstraps_and_the_others_discover_it() {
    let steps = [
        "n0 starts and looks for the cluster by multicast",
        "n0 finds no cluster to join in *, and bootstraps one",
        "n0 is elected coordinator *",
        "n1 starts *",
        "* the announcement of n*",
        "n1 discovers the cluster and asks to join",
        "n1 is admitted *",
        "n2 discovers the cluster and asks to join",
        "n2 is admitted *",
        "n2 has caught up, so the cluster now has 3 voters: n0, n1 and n2",
        "the cluster of group-0 consists of n0, n1 and n2",
    ];
    assert_story(Scenario::Discovery, &[&steps], &["n1 * bootstraps one", "n2 * bootstraps one"]);
}

#[test]
fn joining_server_downloads_the_database_and_clients_learn_of_it() {
    let copy = [
        "n2 is admitted *",
        "n2 is assigned a copy of db0/main",
        "n2 asks n* for db0/main, because the local copy is empty *",
        "n2 has downloaded db0/main *",
        "the copy of db0/main on n2 is ONLINE, because it has caught up",
    ];
    let clients = [
        "client* 0 * the layout: n0 and n1 online; *",
        "n2 is admitted *",
        "client* 0 * the layout: n0, n1 and n2 online; *",
        NO_REQUEST_FAILS,
    ];
    assert_story(Scenario::Join, &[&copy, &clients], &[]);
}

#[test]
fn clients_switch_without_an_error_when_the_owner_loses_power() {
    let servers = [
        "n0 is elected owner of db0/main *, because the shard is new",
        "a power cut takes n0 down for 7 s",
        "n* is elected owner of db0/main *, because the previous owner stopped responding",
        "n0 is marked AWAY, because it has been down for *",
        "client* 0 * the layout: n1 and n2 online; n0 away; *",
        "n0 restarts from its data directory",
        "n0 is marked ONLINE, because it responds again",
        "the copy of db0/main on n0 is ONLINE, because it has caught up",
        NO_REQUEST_FAILS,
    ];
    let coordinator =
        ["a power cut *", "n* is elected coordinator *, because n0 is down", "n0 restarts *"];
    let first = [
        "a power cut *",
        "client* 0 * from n0 to n*, because n0 has not answered for *",
        "the pending * 0 *succeed*",
    ];
    let second = ["a power cut *", "client* 1 switch* from n0 to n*", "n0 restarts *"];
    let steps: [&[&str]; 4] = [&servers, &coordinator, &first, &second];
    assert_story(Scenario::Failover, &steps, &["* downloaded *", "* is removed *"]);
}

#[test]
fn dynamic_server_is_removed_and_static_server_is_kept() {
    let steps = [
        "*the cluster now has 4 voters: *",
        "a power cut takes n3 down *",
        "n3, a dynamic master, is removed from the cluster, because it has been down for *",
        "n3 is no longer a master, so the cluster now has 3 voters: n0, n1 and n2",
        "a power cut takes n2 down *",
        "n2 is marked AWAY, because it has been down for *; being static, it stays a member",
        "client* 0 * the layout: n0 and n1 online; n2 away; *",
        "n2 is marked ONLINE, because it responds again",
        "n3 learns that it was removed, and asks to join again",
        "n3 is admitted to the cluster as a dynamic master",
        "*the cluster now has 4 voters: *",
        NO_REQUEST_FAILS,
    ];
    assert_story(Scenario::Leave, &[&steps], &["n2, * is removed *"]);
}

#[test]
fn groups_hear_each_other_and_stay_apart() {
    let first = [
        "n0 * bootstraps one",
        "* the announcement of n*, which is in another group",
        "n1 * bootstraps one",
        "n2 is admitted to the cluster of group-0 *",
        "client 0 receives the layout: n0 and n2 online; n* owns db0/main",
        "the cluster of group-0 consists of n0 and n2, and holds db0",
    ];
    let second = [
        "n3 is admitted to the cluster of group-1 *",
        "client 1 receives the layout: n1 and n3 online; n* owns db0/main",
        "the cluster of group-1 consists of n1 and n3, and holds db0",
        NO_REQUEST_FAILS,
    ];
    assert_story(Scenario::TwoClusters, &[&first, &second], &[]);
}

#[test]
fn damaged_copy_is_replaced_and_archived() {
    let download = [
        "the file of a copy on n2 is corrupted",
        "n2 asks n* for db0/main, because the database file is corrupt*",
        "n2 has downloaded db0/main *",
        "n2 archives its previous file of db0/main",
        NO_REQUEST_FAILS,
    ];
    let state = ["n2 has downloaded *", "n2 reports that its copy of db0/main is healthy"];
    assert_story(Scenario::Repair, &[&download, &state], &["n0 asks *", "n1 asks *"]);
}

#[test]
fn narration_and_recording_do_not_change_a_run() {
    for scenario in [Scenario::Discovery, Scenario::Repair] {
        let plan = scenario.script().plan;
        let traces = [Trace::default(), Trace::default().recording().narrating(&plan)];
        let [plain, told] = traces.map(|trace| run_plan(plan.clone(), Options { trace }).0);
        assert_eq!((plain.hash, plain.events), (told.hash, told.events), "{scenario:?}");
    }
}
