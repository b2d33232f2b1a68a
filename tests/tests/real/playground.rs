//! `quorate playground`: no write is lost while nodes are killed and frozen, and no process or file
//! is left behind.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use quorate_tests::{CheckOutput as _, Lab, Process, Pty, eventually};
use rustix::process::Signal;

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Creates a directory to use as `TMPDIR`, so that tests can check that the playground cleans up.
fn scratch(lab: &Lab) -> String {
    let path = lab.path("tmp");
    fs::create_dir_all(&path).expect("a directory");
    path.display().to_string()
}

fn is_empty(dir: &str) -> bool {
    fs::read_dir(dir).expect("the directory exists").next().is_none()
}

/// The `quorate start` processes whose command line mentions `dir`.
fn processes(dir: &str) -> Vec<String> {
    let mut found = Vec::new();
    for entry in fs::read_dir("/proc").expect("/proc").flatten() {
        let line = fs::read(entry.path().join("cmdline")).unwrap_or_default();
        let line = String::from_utf8_lossy(&line).replace('\0', " ");
        if line.contains(dir) && line.contains(" start ") {
            found.push(format!("{} {line}", entry.path().display()));
        }
    }
    found
}

/// Parses the number that precedes `word` in `text`.
fn number_before(text: &str, word: &str) -> u64 {
    let words: Vec<&str> = text.split([' ', ',', ';', '\n']).filter(|w| !w.is_empty()).collect();
    let index =
        words.iter().position(|w| *w == word).unwrap_or_else(|| panic!("no '{word}' in {text}"));
    words[index - 1].parse().unwrap_or_else(|_| panic!("no number before '{word}' in {text}"))
}

#[test]
fn scripted_faults_cause_no_failed_or_lost_write() {
    let lab = Lab::loopback();
    let tmp = scratch(&lab);
    let script = "wait 1; kill 2; wait 1.5; start 2; wait 2; freeze 1 4; wait 6; stop 3; wait 1.5; start 3; \
        wait 3; kill 1; wait 1; start 1; wait 3; quit";
    let args = ["playground", "--script", script];
    let (code, output, errors) = lab.run_with(1, &args, &[("TMPDIR", &tmp)], "");
    println!("{output}");
    assert_eq!(code, 0, "{output}{errors}");
    let summary = output.lines().last().expect("a summary");
    assert!(number_before(summary, "writes") > 500, "{summary}");
    let problems = ["errors", "lost", "duplicated"].map(|word| number_before(summary, word));
    assert_eq!(problems, [0, 0, 0], "{summary}");
    for event in [
        "n2 was killed",
        "n2 was restarted",
        "n1 is frozen for 4.0 s",
        "n1 resumed",
        "n3 is shutting down gracefully",
        "n3 has left and stopped",
        "became the owner of demo after",
        "writer: n",
    ] {
        assert!(output.contains(event), "{event}: {output}");
    }
    assert!(is_empty(&tmp), "the scratch directory must be removed");
    assert_eq!(processes(&tmp), Vec::<String>::new());
}

#[test]
fn writes_rejected_without_quorum_set_the_exit_code_and_nothing_is_lost() {
    let lab = Lab::loopback();
    // Both stop before either dies. A write that moved from one to the other in between would have seen
    // two crashes, and would not be retried.
    let script =
        "wait 0.5; freeze 1; freeze 2; kill 1; kill 2; wait 3; start 1; start 2; wait 6; quit";
    let (code, output, errors) = lab.run_with(1, &["playground", "--script", script], &[], "");
    let summary = output.lines().last().expect("a summary");
    assert_eq!(
        (number_before(summary, "errors"), number_before(summary, "lost")),
        (0, 0),
        "{output}{errors}"
    );
    assert_eq!((code, number_before(summary, "outages")), (4, 1), "{output}{errors}");
    assert!(!output.contains("killed ONLINE") && !output.contains("killed X"), "{output}");
}

/// Starts a long-running playground and waits until its writer has started.
fn start_playground(lab: &Lab, tmp: &str) -> Process {
    let mut command = lab.command(1, &["playground", "--script", "wait 600"]);
    command.env("TMPDIR", tmp).stdin(Stdio::null()).stdout(Stdio::piped());
    let mut playground = Process::spawn(&mut command);
    let mut output = BufReader::new(playground.child.stdout.take().expect("a pipe")).lines();
    let started =
        output.find(|line| line.as_ref().is_ok_and(|line| line.contains("writer started")));
    assert!(started.is_some(), "the writer must start");
    // The output pipe closes here. That must not prevent the playground from stopping its nodes.
    playground
}

#[test]
fn signal_stops_the_nodes_and_removes_the_directory() {
    let lab = Lab::loopback();
    for signal in [Signal::INT, Signal::TERM, Signal::HUP] {
        let tmp = scratch(&lab);
        let mut playground = start_playground(&lab, &tmp);
        assert_eq!(processes(&tmp).len(), 3);
        playground.signal(signal);
        assert_eq!(playground.await_exit(WAIT_TIMEOUT).code(), Some(130), "{signal:?}");
        assert!(is_empty(&tmp), "{signal:?}");
        assert_eq!(processes(&tmp), Vec::<String>::new(), "{signal:?}");
    }
}

#[test]
fn nodes_exit_when_the_playground_is_killed() {
    let lab = Lab::loopback();
    let tmp = scratch(&lab);
    let mut playground = start_playground(&lab, &tmp);
    assert_eq!(processes(&tmp).len(), 3);
    playground.signal(Signal::KILL);
    playground.await_exit(WAIT_TIMEOUT);
    eventually("the nodes have exited", WAIT_TIMEOUT, || {
        let running = processes(&tmp);
        if running.is_empty() { Ok(()) } else { Err(running.join("\n")) }
    });
}

#[test]
fn interactive_keys_kill_and_restart_nodes() {
    let lab = Lab::loopback();
    let tmp = scratch(&lab);
    let mut command = lab.command(1, &["playground"]);
    command.env("TMPDIR", &tmp);
    let mut screen = Pty::start(command, (80, 24));
    screen.wait_for_screen("quorate playground");
    screen.wait_for_screen("q quit");
    screen.send("2k");
    screen.wait_for_screen("n2 was killed");
    screen.send("k");
    screen.wait_for_screen("n2 is not running");
    screen.send("s");
    screen.wait_for_screen("n2 was restarted");
    screen.wait_for_screen("n2    running");
    screen.send("q");
    let status = screen.wait_for_exit();
    let text = screen.output();
    assert!(status.success(), "{text}");
    let summary_start = text.rfind(" writes, ").expect("a summary");
    assert!(text[summary_start..].contains("0 errors, 0 lost"), "{}", &text[summary_start..]);
    assert!(is_empty(&tmp));
}

#[test]
fn without_quorum_the_screen_says_why_writes_wait_and_shows_no_owner() {
    let lab = Lab::loopback();
    let mut command = lab.command(1, &["playground"]);
    command.env("TMPDIR", scratch(&lab));
    let mut screen = Pty::start(command, (80, 24));
    screen.wait_for_screen("became the owner");
    screen.send("2k1k");
    screen.wait_for_screen(
        "Writes wait: demo/main is not writable: no owner, because it has no quorum",
    );
    screen.wait_for_screen("n1    killed");
    let text = screen.screen();
    let killed = Vec::from_iter(text.lines().filter(|line| line.contains("    killed")));
    assert!(killed.len() == 2 && killed.iter().all(|row| !row.contains("ONLINE")), "{text}");
    assert!(!text.contains(" X "), "{text}");
    screen.send("s");
    screen.wait_for_screen(" X ");
    screen.send("q");
    screen.wait_for_exit();
}

#[test]
fn explicit_directory_is_kept_and_must_be_empty() {
    let lab = Lab::loopback();
    let dir = lab.path_string("kept");
    let args = ["playground", "--nodes", "1", "--dir", &dir, "--script", "wait 0.5"];
    lab.run(1, &args).assert(0, &[]);
    assert!(Path::new(&dir).join("n1/shards").is_dir() || Path::new(&dir).join("n1/log").is_dir());
    lab.run(1, &args).assert(2, &[&dir, "not empty"]);
}

#[test]
fn invalid_script_starts_nothing() {
    let lab = Lab::loopback();
    for (script, fragment) in
        [("dance 1", "'dance 1'"), ("kill 4", "node 4"), ("", "the script is empty")]
    {
        let output = lab.run(1, &["playground", "--script", script]).assert(2, &[]);
        assert!(output.contains(fragment) && !output.contains("starting"), "{output}");
    }
    lab.run(1, &["playground"]).assert(2, &["needs a terminal", "--script"]);
}
