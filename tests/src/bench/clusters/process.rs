//! Third-party server processes, each on its own loopback address.

use std::fs;
use std::fs::File;
use std::path::PathBuf;
use std::process::{Child, Stdio};

use quorate_tests::Lab;

/// Processes and their log files. Dropping kills the processes; a panic also prints their logs.
#[derive(Default)]
pub(super) struct Servers(Vec<(Child, PathBuf)>);

/// Returns the IP address of `server`.
pub(super) fn ip(server: usize) -> String {
    format!("127.0.0.{}", 11 + server)
}

impl Servers {
    /// Starts the next server in the lab's directory. `args` are separated by whitespace.
    pub(super) fn start(&mut self, lab: &Lab, program: &str, args: &str) {
        let path = lab.path(&format!("n{}.log", self.0.len()));
        let log = File::create(&path).expect("create a log file");
        let mut command = lab.program_command(1, program.as_ref());
        command.args(args.split_whitespace()).current_dir(lab.path("")).stdin(Stdio::null());
        command.stderr(log.try_clone().expect("duplicate the log file")).stdout(log);
        self.0.push((command.spawn().expect("start a server"), path));
    }

    pub(super) fn pids(&self) -> Vec<u32> {
        self.0.iter().map(|(child, _)| child.id()).collect()
    }

    pub(super) fn kill(&mut self, server: usize) {
        let (child, _) = &mut self.0[server];
        let _ = child.kill();
        let _ = child.wait();
    }
}

impl Drop for Servers {
    fn drop(&mut self) {
        for server in 0..self.0.len() {
            self.kill(server);
            if std::thread::panicking() {
                let log = fs::read_to_string(&self.0[server].1).unwrap_or_default();
                let lines = Vec::from_iter(log.lines());
                let tail = lines[lines.len().saturating_sub(40)..].join("\n");
                eprintln!("---- server {server} ----\n{tail}");
            }
        }
    }
}
