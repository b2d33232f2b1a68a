//! Tests the simulator's HTML trace viewer in a real browser.
//!
//! This file produces the traces, and `page.mjs` checks the pages. Screenshots go to
//! `target/pages`.

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use quorate_tests::Watchdog;
use quorate_tests::binary::{FailingRun, failing_runs, simulator};
use quorate_tests::drivers::{Browser, browser};
use serde_json::json;

/// The time limit for checking one page, which normally takes about ten seconds. It turns a hung
/// page into a failure.
const SECONDS_MAX: u32 = 240;
/// The number of seeds to search for a suitable run.
const SEEDS_MAX: u32 = 1_000;

/// A simulator run that was rendered as an HTML page.
struct RenderedRun {
    page: PathBuf,
    /// The simulator's standard output.
    output: String,
}

fn pages_dir() -> PathBuf {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/pages");
    fs::create_dir_all(&dir).expect("a directory");
    dir.canonicalize().expect("a path")
}

fn run_simulator(args: &[&str]) -> String {
    let _watchdog = Watchdog::new();
    let output = Command::new(simulator()).args(args).output().expect("the simulator runs");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

fn render(name: &str, args: &[&str]) -> RenderedRun {
    let page = pages_dir().join(format!("{name}.html"));
    let file = page.to_string_lossy().into_owned();
    let output = run_simulator(&[&["run", "--html", &file], args].concat());
    assert!(page.exists(), "{output}");
    RenderedRun { page, output }
}

/// Checks a page in the browser. It must contain at least `min_events` events.
fn check_page(name: &str, run: &RenderedRun, violation: Option<&str>, min_events: usize) {
    let _watchdog = Watchdog::new();
    let Browser { node, script, chromium } = browser("page.mjs");
    // Only a scenario prints a story, as indented lines like `5.000 s  n0 crashes`.
    let timed = run.output.lines().filter_map(|line| line.split_once(" s  "));
    let is_story = |time: &str| time.trim().parse::<f64>().is_ok();
    let story = Vec::from_iter(timed.filter(|(time, _)| is_story(time)).map(|(_, text)| text));
    let expected = json!({
        "hosts": 2, "violation": violation, "least": min_events, "story": story,
        "chromium": chromium, "seconds": SECONDS_MAX,
    })
    .to_string();
    let mut child = Command::new(node)
        .arg(script)
        .args([&run.page, &pages_dir()])
        .arg(name)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("node runs");
    child.stdin.take().expect("a pipe").write_all(expected.as_bytes()).expect("written");
    let output = child.wait_with_output().expect("the script exits");
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success(), "{text}{}", String::from_utf8_lossy(&output.stderr));
    print!("{text}");
}

/// Parses the event count from a run's summary line.
fn event_count(output: &str) -> usize {
    let count = output.split(" events in ").next().and_then(|head| head.rsplit(' ').next());
    count.and_then(|count| count.parse().ok()).unwrap_or_else(|| panic!("no events: {output}"))
}

/// The first seed at or after `start` whose output satisfies `wanted`.
fn seed(start: u32, wanted: impl Fn(&str) -> bool) -> String {
    let seeds = (start..start + SEEDS_MAX).map(|seed: u32| seed.to_string());
    let mut seeds = seeds.filter(|seed| wanted(&run_simulator(&["run", "--seed", seed])));
    seeds.next().expect("a seed in the range matches")
}

#[test]
fn clean_run_can_be_replayed() {
    let seed = seed(0, |output| event_count(output) > 20_000 && !output.contains("FAILED"));
    let run = render("clean", &["--seed", &seed]);
    check_page("clean", &run, None, 20_000);
}

#[test]
fn scenario_opens_on_an_outline_of_its_story() {
    let run = render("failover", &["--scenario", "failover"]);
    assert!(run.output.contains(" s  a power cut takes n0 down"), "{}", run.output);
    check_page("failover", &run, None, 1_000);
}

#[test]
fn failed_run_opens_at_the_violation() {
    let directory = tempfile::tempdir().expect("a directory");
    // The checks of the page visit the first ten seconds.
    let failing = failing_runs(directory.path()).find(|run| run.events >= 1_000 && run.ms > 10_000);
    let FailingRun { case, invariant, .. } = failing.expect("a failing run");
    let run = render("broken", &["--case", &case.to_string_lossy()]);
    assert!(run.output.contains(&invariant), "{}", run.output);
    check_page("broken", &run, Some(&invariant), 100);
}

/// Frame times are printed but not asserted, because they depend on the machine.
#[test]
fn page_with_200_000_events_is_usable() {
    // Runs this long are rare. Seed 1465 is one, unless plan generation changes.
    let seed = seed(1_465, |output| event_count(output) > 200_000 && !output.contains("FAILED"));
    let run = render("large", &["--seed", &seed]);
    let size = fs::metadata(&run.page).expect("the page exists").len();
    let per_event = size / event_count(&run.output) as u64;
    assert!(per_event < 150, "{per_event} bytes per event");
    check_page("large", &run, None, 200_000);
}

#[test]
fn recording_does_not_change_the_run() {
    for seed in ["0", "1", "2", "3", "4", "5"] {
        let plain = run_simulator(&["run", "--seed", seed]);
        let recorded = render(&format!("seed-{seed}"), &["--seed", seed]);
        assert!(recorded.output.ends_with(&plain), "{plain}{}", recorded.output);
    }
}
