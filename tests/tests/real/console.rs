//! The web console in headless Chromium. The scripts in `tests/view` have the checks; screenshots go to
//! `target/pages`.

use std::io::{BufRead as _, BufReader, Write as _};
use std::path::Path;
use std::process::Stdio;

use quorate_tests::drivers::{Browser, browser};
use quorate_tests::{
    CheckOutput as _, Lab, Node, Process, SETTLE_TIMEOUT, add_token, add_user_with_token,
    add_writer, await_copies_online, await_insert, with_database_on,
};

/// Runs the script `name` against the first node, and kills or starts the nodes that it names.
fn drive(lab: &Lab, nodes: &mut [Node], name: &str, argument: &str) {
    let (_, Browser { node, script, chromium }) = (browser("console-page.mjs"), browser(name));
    let admin = add_token(&nodes[0], "root", "console");
    await_copies_online(nodes);
    let screenshots = concat!(env!("CARGO_MANIFEST_DIR"), "/../target/pages");
    let url = format!("http://{}/", nodes[0].http().unwrap());
    let mut command = lab.program_command(1, &node);
    command.args([script, chromium]).args([&url, screenshots, &admin, argument]);
    let mut script = Process::spawn(command.stdin(Stdio::piped()).stdout(Stdio::piped()));
    let mut replies = script.child.stdin.take().unwrap();
    for line in BufReader::new(script.child.stdout.take().unwrap()).lines() {
        let line = line.unwrap();
        let (action, name) = line.rsplit_once(' ').unwrap();
        let index = nodes.iter().position(|node| node.name == name).unwrap();
        if action == "kill" {
            nodes[index].kill();
        } else {
            (100..120).for_each(|id| await_insert(&nodes[0], id, SETTLE_TIMEOUT));
            nodes[index].start();
        }
        writeln!(replies, "done").unwrap();
    }
    assert!(script.await_exit(SETTLE_TIMEOUT).success(), "the browser script failed");
}

#[test]
fn console_runs_queries_shows_failures_and_respects_roles() {
    let lab = Lab::loopback();
    let store = lab.path_string("store");
    let mut nodes = with_database_on(&lab, lab.nodes_with(3, ["--backup-to", &store]));
    add_writer(&nodes);
    nodes[0].run_ok(&["db", "config", "demo", "--change-feed", "on", "--yes"]);
    let reader = add_user_with_token(&nodes[0], "viewer", "reader");
    drive(&lab, &mut nodes, "console.mjs", &reader);
}

#[test]
fn every_page_keeps_the_rules_on_a_desktop_and_a_phone() {
    let lab = Lab::loopback();
    let (store, key) = (lab.path_string("store"), lab.path_string("backup.key"));
    let keygen = |args: &[&str]| lab.run_program(1, Path::new("age-keygen"), args).assert(0, &[]);
    keygen(&["-o", &key]);
    let recipient = keygen(&["-y", &key]);
    let flags = ["--backup-to", &store, "--backup-recipient", recipient.trim()];
    let mut nodes = with_database_on(&lab, lab.nodes_with(3, flags));
    add_writer(&nodes);
    drive(&lab, &mut nodes, "console-rules.mjs", &key);
    assert!(!nodes[0].log().contains("AGE-SECRET-KEY"));
}
