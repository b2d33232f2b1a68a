//! Runs `quorate` commands against a node, and checks their results.

use std::fmt::Debug;
use std::io::Write as _;
use std::process::{Command, Stdio};

use crate::node::Node;
use crate::process::decode;

/// Checks on an exit code or HTTP status code, and the text that came with it.
pub trait CheckOutput<Code>: Sized {
    /// Returns the output if the code is `code` and the text contains all `fragments`. Otherwise
    /// the error describes the mismatch.
    fn check(self, code: Code, fragments: &[&str]) -> Result<String, String>;

    /// Like [`CheckOutput::check`], but panics on a mismatch.
    #[track_caller]
    fn assert(self, code: Code, fragments: &[&str]) -> String {
        match self.check(code, fragments) {
            Ok(output) => output,
            Err(mismatch) => panic!("{mismatch}"),
        }
    }
}

impl<Code: PartialEq + Debug> CheckOutput<Code> for (Code, String) {
    fn check(self, code: Code, fragments: &[&str]) -> Result<String, String> {
        let (actual, text) = self;
        if actual == code && fragments.iter().all(|fragment| text.contains(fragment)) {
            return Ok(text);
        }
        Err(format!("expected code {code:?} with {fragments:?}, got {actual:?}: {text}"))
    }
}

/// With separate streams, looks for the fragments in standard error and returns standard output.
impl CheckOutput<i32> for (i32, String, String) {
    fn check(self, code: i32, fragments: &[&str]) -> Result<String, String> {
        let (actual, stdout, stderr) = self;
        (actual, stderr).check(code, fragments).map_err(|error| error + &stdout)?;
        Ok(stdout)
    }
}

impl Node {
    /// Builds `quorate ARGS --data DIR`, to be run on this node's host.
    pub fn command(&self, args: &[&str]) -> Command {
        let mut command = self.namespace.command(&self.binary);
        command.args(args).arg("--data").arg(&self.data);
        command
    }

    /// Runs [`Node::command`]. Returns the exit code, and standard output followed by standard
    /// error.
    #[must_use]
    pub fn run(&self, args: &[&str]) -> (i32, String) {
        let (code, stdout, stderr) = self.run_with(args, &[], "");
        (code, stdout + &stderr)
    }

    /// Like [`Node::run`], with extra environment `variables` and `input` on standard input.
    /// Returns the exit code, standard output and standard error.
    #[must_use]
    pub fn run_with(
        &self,
        args: &[&str],
        variables: &[(&str, &str)],
        input: &str,
    ) -> (i32, String, String) {
        run(self.command(args).envs(variables.iter().copied()), input)
    }

    /// Runs a command that must succeed, and returns its standard output.
    #[track_caller]
    pub fn run_ok(&self, args: &[&str]) -> String {
        self.run_with(args, &[], "").assert(0, &[])
    }

    /// Runs `quorate sql`; see [`Node::run`].
    #[must_use]
    pub fn sql(&self, database: &str, statement: &str) -> (i32, String) {
        self.run(&["sql", database, statement])
    }
}

/// Runs `command` on `input`. Returns the exit code, standard output and standard error.
pub(crate) fn run(command: &mut Command, input: &str) -> (i32, String, String) {
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().expect("the program starts");
    // The process may exit without reading its input.
    let _ = child.stdin.take().expect("a pipe").write_all(input.as_bytes());
    decode(child.wait_with_output().expect("the process exits"))
}
