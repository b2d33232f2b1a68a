//! The port for PostgreSQL's drivers.

mod access;
mod differential;
mod drivers;
mod failover;
mod protocol;
mod raw;
mod replays;

use std::path::Path;
use std::process::Command;

use quorate_tests::drivers::{Language, application};
use quorate_tests::{Lab, Node, Proxy, add_writer, url, with_database_on};

/// The programs that these tests run, and their lock files.
const CLIENTS: &str = "tests/tests/real/postgres/clients";
const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
/// The nodes have the ports that follow.
const PROXY_PORT: u16 = 5440;
const JARS: [&str; 4] = ["postgresql", "HikariCP", "slf4j-api", "slf4j-nop"];

fn node_port(index: usize) -> u16 {
    PROXY_PORT + 1 + u16::try_from(index).expect("a small cluster")
}

/// A cluster with the database `demo`, and a proxy.
struct Site {
    nodes: Vec<Node>,
    _proxy: Proxy,
    /// That of the writer `app`.
    token: String,
    lab: Lab,
}

impl Site {
    fn start(count: usize) -> Self {
        let lab = Lab::loopback();
        let with_port =
            |(index, node): (usize, Node)| node.with(["--postgres", &node_port(index).to_string()]);
        let nodes = lab.nodes(count).into_iter().enumerate().map(with_port).collect();
        let nodes = with_database_on(&lab, nodes);
        let token = add_writer(&nodes);
        let flags = ["--url", &url(&nodes, ""), "--postgres", &PROXY_PORT.to_string()];
        Self { _proxy: Proxy::start(&lab, "proxy", &flags), nodes, token, lab }
    }

    /// The ports of the proxy and of each node.
    fn ports(&self) -> impl Iterator<Item = u16> {
        PROXY_PORT..node_port(self.nodes.len())
    }

    /// Makes `python/venv` or `javascript/node_modules` available to scripts.
    fn install(&self, language: Language) {
        application(language, CLIENTS, &self.lab.path(&format!("{language:?}").to_lowercase()));
    }

    /// A bash script in the lab's directory, with libpq's variables for `port`.
    fn script(&self, port: u16, script: &str) -> Command {
        let mut command = self.lab.program_command(1, Path::new("bash"));
        command.args(["-euo", "pipefail", "-c", script]).current_dir(self.lab.path(""));
        command.envs([("PGHOST", "127.0.0.1"), ("PGUSER", "app"), ("PGDATABASE", "demo")]);
        command.env("PGPORT", port.to_string()).env("PGPASSWORD", &self.token);
        command.env("ROOT", ROOT).env("CLIENTS", format!("{ROOT}/{CLIENTS}"));
        command.env("CLASSPATH", JARS.map(|it| format!("/usr/share/java/{it}.jar")).join(":"));
        // Debian installs Go's libraries as sources, without modules.
        command.envs([("GOPATH", "/usr/share/gocode"), ("GO111MODULE", "off")]);
        command.env("GOCACHE", format!("{ROOT}/target/drivers/go")).env("PYTHONUTF8", "1");
        command.env("HOME", self.lab.path("")).env("LC_ALL", "C.UTF-8");
        command
    }

    /// Runs a script that must succeed, and returns its standard output.
    #[track_caller]
    fn run(&self, port: u16, script: &str) -> String {
        let output = self.script(port, script).output().expect("bash runs");
        let [out, errors] = [&output.stdout, &output.stderr].map(|it| String::from_utf8_lossy(it));
        assert!(
            output.status.success(),
            "port {port}, {script}: {}\n{errors}\n{out}",
            output.status
        );
        out.into_owned()
    }
}
