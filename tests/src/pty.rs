//! Runs a program in a pseudo-terminal, so that tests can type keys and read the screen.

use std::fs::{File, OpenOptions};
use std::io::{Read, Write};
use std::num::NonZero;
use std::os::unix::fs::OpenOptionsExt as _;
use std::process::{Command, ExitStatus};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use rustix::fs::OFlags;
use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
use rustix::termios::{Winsize, tcsetwinsize};

use crate::process::Process;
use crate::wait::eventually;

/// The timeout for every wait.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// A program in a terminal. Dropping it kills the program.
#[derive(Debug)]
pub struct Pty {
    size: (u16, u16),
    keys: File,
    output: Arc<Mutex<Vec<u8>>>,
    reader: JoinHandle<()>,
    process: Process,
}

impl Pty {
    /// Starts `command` in a terminal of the given size.
    #[must_use]
    pub fn start(mut command: Command, (columns, lines): (u16, u16)) -> Self {
        let master = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).expect("a terminal");
        grantpt(&master).and_then(|()| unlockpt(&master)).expect("a terminal");
        let path =
            ptsname(&master, Vec::new()).expect("the terminal's name").into_string().expect("text");
        let size = Winsize { ws_row: lines, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 };
        tcsetwinsize(&master, size).expect("a size");
        // `O_NOCTTY` keeps it from becoming the controlling terminal of the test process.
        let flags = i32::try_from(OFlags::NOCTTY.bits()).expect("a flag");
        let mut slave = OpenOptions::new();
        slave.read(true).write(true).custom_flags(flags);
        let slave = || slave.open(&path).expect("a terminal");
        command.stdin(slave()).stdout(slave()).stderr(slave()).env("TERM", "xterm-256color");
        let process = Process::spawn(&mut command);
        // Close our copies of the child's side, so that the reader stops when the program exits.
        drop(command);
        let keys = File::from(master);
        let output = Arc::new(Mutex::new(Vec::new()));
        let (mut reader, sink) = (keys.try_clone().expect("a second handle"), Arc::clone(&output));
        let reader = std::thread::spawn(move || {
            let mut buffer = [0; 4096];
            while let Ok(read @ 1..) = reader.read(&mut buffer) {
                sink.lock().expect("the lock is not poisoned").extend_from_slice(&buffer[..read]);
            }
        });
        Self { size: (columns, lines), keys, output, reader, process }
    }

    /// Sends `keys` to the program as if a user had typed them.
    pub fn send(&mut self, keys: &str) {
        self.keys.write_all(keys.as_bytes()).expect("the terminal accepts input");
    }

    /// Has the effect of Ctrl-C, which this terminal cannot send because it controls no process.
    pub fn interrupt(&mut self) {
        self.process.signal(rustix::process::Signal::INT);
    }

    /// All output so far, including escape sequences.
    #[must_use]
    pub fn output(&self) -> String {
        String::from_utf8_lossy(&self.output.lock().expect("the lock is not poisoned")).into_owned()
    }

    /// Waits until `text` appears in the output at or after byte offset `from`. Returns the offset
    /// just past the match.
    #[track_caller]
    pub fn wait_for_output(&self, from: usize, text: &str) -> usize {
        eventually(&format!("the terminal shows {text:?}"), WAIT_TIMEOUT, || {
            let output = self.output();
            let found = output.get(from..).and_then(|output| output.find(text));
            found.map(|at| from + at + text.len()).ok_or(output)
        })
    }

    /// The text that is currently on the screen.
    #[must_use]
    pub fn screen(&self) -> String {
        let (columns, lines) = self.size;
        let non_zero = |size| NonZero::new(size).expect("a terminal has columns and lines");
        let mut parser = vt100::Parser::new(non_zero(lines), non_zero(columns), 0);
        parser.process(&self.output.lock().expect("the lock is not poisoned"));
        parser.screen().contents()
    }

    /// Waits until `text` is on the screen.
    #[track_caller]
    pub fn wait_for_screen(&self, text: &str) {
        eventually(&format!("the screen shows {text:?}"), WAIT_TIMEOUT, || {
            let screen = self.screen();
            if screen.contains(text) { Ok(()) } else { Err(screen) }
        });
    }

    /// Waits until the program has exited and all of its output has been read.
    #[track_caller]
    pub fn wait_for_exit(&mut self) -> ExitStatus {
        eventually("the program exits", WAIT_TIMEOUT, || {
            let status = self.process.child.try_wait().expect("wait").ok_or("still running")?;
            self.reader.is_finished().then_some(status).ok_or("output is still being read".into())
        })
    }
}
