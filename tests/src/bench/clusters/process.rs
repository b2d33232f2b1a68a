//! Third-party server processes, each on its own loopback address.

use quorate_tests::{Lab, Process};

/// The server processes of one cluster.
#[derive(Default)]
pub(super) struct Servers(Vec<Process>);

/// Returns the IP address of `server`.
pub(super) fn ip(server: usize) -> String {
    format!("127.0.0.{}", 11 + server)
}

impl Servers {
    /// Starts the next server in the lab's directory. `args` are separated by whitespace.
    pub(super) fn start(&mut self, lab: &Lab, program: &str, args: &str) {
        let path = lab.path(&format!("n{}.log", self.0.len()));
        let mut command = lab.program_command(1, program.as_ref());
        command.args(args.split_whitespace()).current_dir(lab.path(""));
        self.0.push(Process::spawn_logged(&mut command, &path));
    }

    pub(super) fn pids(&self) -> Vec<u32> {
        self.0.iter().map(|server| server.child.id()).collect()
    }

    pub(super) fn kill(&mut self, server: usize) {
        self.0[server].kill();
    }
}
