//! Network namespaces, created with iproute2 and removed when dropped.

use std::fs::File;
use std::net::{TcpStream, UdpSocket};
use std::path::Path;
use std::process::Command;
use std::sync::Once;
use std::sync::atomic::{AtomicU32, Ordering};

/// Namespaces are named `qrt-PID-N`.
const PREFIX: &str = "qrt-";

/// The network namespace in which a test runs the processes of one host.
#[derive(Debug)]
pub(crate) struct Namespace {
    pub(crate) name: String,
    /// False for the namespace of the test process, which is never entered, changed or removed.
    pub(crate) isolated: bool,
}

impl Namespace {
    /// The namespace of the test process. Using it needs no privileges.
    pub(crate) fn current() -> Self {
        Self { name: String::new(), isolated: false }
    }

    /// Creates an isolated namespace with only a loopback interface.
    pub(crate) fn new() -> Self {
        static SWEEP: Once = Once::new();
        static NEXT: AtomicU32 = AtomicU32::new(0);
        SWEEP.call_once(remove_stale_namespaces);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let name = format!("{PREFIX}{}-{number}", std::process::id());
        ip(&["netns", "add", &name]);
        let namespace = Self { name, isolated: true };
        namespace.ip(&["link", "set", "lo", "up"]);
        namespace
    }

    /// Runs `ip` in this namespace.
    pub(crate) fn ip(&self, args: &[&str]) {
        assert!(self.isolated, "tests must not reconfigure the host network");
        let mut all = vec!["-n", self.name.as_str()];
        all.extend_from_slice(args);
        ip(&all);
    }

    /// Builds a command that runs `program` in this namespace. `ip netns exec` replaces itself with
    /// the program, so the child's process id is the program's.
    pub(crate) fn command(&self, program: &Path) -> Command {
        let mut command = Command::new(if self.isolated { Path::new("ip") } else { program });
        // These steer the tests or name the developer's cluster, and a node would report them.
        for (name, _) in std::env::vars_os() {
            if name.as_encoded_bytes().starts_with(b"QUORATE_") {
                command.env_remove(name);
            }
        }
        if self.isolated {
            command.args(["netns", "exec", &self.name]).arg(program);
            // The networks of a lab have no other hosts.
            command.env("QUORATE_ALLOW_PLAINTEXT", "true");
        }
        command
    }

    /// Runs `work` on a thread in this namespace.
    pub(crate) fn inside<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        if !self.isolated {
            return work();
        }
        #[cfg_attr(not(target_os = "linux"), expect(unused_variables))]
        let file = File::open(Path::new("/run/netns").join(&self.name)).expect("the namespace");
        std::thread::scope(|scope| {
            let thread = scope.spawn(move || {
                #[cfg(target_os = "linux")]
                rustix::thread::move_into_link_name_space(
                    std::os::fd::AsFd::as_fd(&file),
                    Some(rustix::thread::LinkNameSpaceType::Network),
                )
                .expect("entering a namespace needs root");
                work()
            });
            thread.join().expect("the closure does not panic")
        })
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        if self.isolated {
            let _ = Command::new("ip").args(["netns", "del", &self.name]).output();
        }
    }
}

/// Reserves a loopback TCP port below the ephemeral range, so a node can restart on it.
pub(crate) fn free_port() -> u16 {
    let reserve = |port: &u16| {
        // Holding the UDP port of the same number until exit excludes other tests and processes.
        let address = ("127.0.0.1", *port);
        UdpSocket::bind(address).map(std::mem::forget).is_ok()
            && TcpStream::connect(address).is_err()
    };
    (12_000..20_000).find(reserve).expect("a free loopback port")
}

/// Runs `ip` and panics if it fails.
fn ip(args: &[&str]) {
    let output = Command::new("ip").args(args).output().unwrap_or_else(|error| {
        panic!("cannot run `ip` ({error}): these tests need iproute2 (apt-get install iproute2)")
    });
    let stderr = String::from_utf8_lossy(&output.stderr);
    let args = args.join(" ");
    assert!(
        output.status.success(),
        "`ip {args}` failed: {stderr}\nthese tests create network namespaces: run them as root (in \
         a container, with CAP_SYS_ADMIN and CAP_NET_ADMIN)"
    );
}

/// Removes namespaces left by test processes that no longer exist, and kills the processes in them.
fn remove_stale_namespaces() {
    let Ok(list) = Command::new("ip").args(["netns", "list"]).output() else { return };
    for line in String::from_utf8_lossy(&list.stdout).lines() {
        let name = line.split_whitespace().next().unwrap_or_default();
        let Some(owner) = name.strip_prefix(PREFIX).and_then(|n| n.split('-').next()) else {
            continue;
        };
        if Path::new("/proc").join(owner).exists() {
            continue;
        }
        let pids = Command::new("ip").args(["netns", "pids", name]).output();
        let pids = pids.map(|o| String::from_utf8_lossy(&o.stdout).into_owned());
        for pid in pids.unwrap_or_default().split_whitespace().filter_map(|p| p.parse().ok()) {
            if let Some(pid) = rustix::process::Pid::from_raw(pid) {
                let _ = rustix::process::kill_process(pid, rustix::process::Signal::KILL);
            }
        }
        let _ = Command::new("ip").args(["netns", "del", name]).output();
    }
}
