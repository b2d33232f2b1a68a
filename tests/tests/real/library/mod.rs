//! The client library with SQLite's C interface, under real programs.

mod django;
mod drivers;
mod frameworks;
mod interface;

use std::path::Path;
use std::process::Command;

use quorate_tests::{Lab, Node, client_library, url, with_user};

/// The directory of the programs that these tests run.
const SOURCES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/real/library");

/// A cluster with the empty database `demo`, and `app.quorate` in the lab's directory, which names it.
struct Site {
    nodes: Vec<Node>,
    lab: Lab,
}

impl Site {
    fn start(count: usize) -> Self {
        let lab = Lab::loopback();
        let (nodes, token) = with_user(&lab, count);
        nodes[0].run_ok(&["sql", "demo", "DROP TABLE t"]);
        let (url, token) = (url(&nodes, "timeout-ms=60000"), lab.file("token", &token));
        let _ = lab.file("app.quorate", &format!("url = {url}\ntoken-file = {token}\n"));
        Self { nodes, lab }
    }

    /// A bash script in the lab's directory, which finds `quorate` on its path and has `$SOURCES`.
    fn script(&self, script: &str) -> Command {
        let path =
            format!("{}:{}", client_library().display(), std::env::var("PATH").expect("a path"));
        let mut command = self.lab.program_command(1, Path::new("bash"));
        command.args(["-euo", "pipefail", "-c", script]).current_dir(self.lab.path(""));
        command.env("PATH", path).env("SOURCES", SOURCES).env("PYTHONDONTWRITEBYTECODE", "1");
        command
    }

    /// Runs a script that must succeed, and returns its standard output.
    #[track_caller]
    fn run(&self, script: &str) -> String {
        let output = self.script(script).output().expect("bash runs");
        let [out, errors] = [&output.stdout, &output.stderr].map(|it| String::from_utf8_lossy(it));
        assert!(output.status.success(), "{script}: {}\n{errors}\n{out}", output.status);
        out.into_owned()
    }
}

#[test]
fn pointer_file_can_leave_the_cluster_to_quorate_run() {
    let site = Site::start(1);
    let _ = site.lab.file("named.quorate", "database = demo\n");
    let python =
        "import sqlite3; sqlite3.connect('named.quorate').execute('CREATE TABLE made (a)')";
    let data = site.nodes[0].data_dir();
    let run =
        |flags| format!("quorate run --data {data} {flags} -- /usr/bin/python3 -c \"{python}\"");
    assert!(!site.script(&run("")).output().unwrap().status.success(), "the admin token leaked");
    site.run(&run("--token-file token"));
    site.nodes[0].run_ok(&["sql", "demo", "SELECT * FROM made"]);
}

#[test]
fn quorate_run_reaches_programs_and_paths_or_says_why_not() {
    Site::start(1).run("$SOURCES/run.sh");
}
