//! Three-server clusters of Quorate, etcd and MariaDB Galera.
//!
//! All run with full durability. Quorate and etcd acknowledge a write once it is on the disks of a
//! majority. Galera does so once it is on one server's disk and in the memory of the others.

mod etcd;
mod galera;
mod process;
mod quorate;

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use quorate_tests::Lab;

pub(crate) use self::quorate::Quorate;
use crate::writers::{Error, Writer};

/// How long a cluster may take to start or to elect a leader on a busy machine.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);

/// Running servers, numbered from 0. Dropping the cluster kills them.
///
/// The calling thread must be inside the cluster's network namespace.
pub(crate) trait Cluster {
    fn pids(&self) -> Vec<u32>;

    /// Waits for a leader and returns its number.
    fn leader(&self) -> usize;

    /// Opens a connection to `server`.
    fn writer(&self, server: usize) -> Result<Writer, Error>;

    /// Counts the inserted rows on `server`.
    fn rows(&self, server: usize) -> Result<u64, Error>;

    /// Sends `SIGKILL` to `server`.
    fn kill(&mut self, server: usize);
}

#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) enum System {
    Quorate,
    Etcd,
    Galera,
}

impl System {
    /// Returns the installed version and relevant settings, or how to install the system.
    pub(crate) fn describe(self) -> Result<String, &'static str> {
        let version = |program: &Path| {
            let output = Command::new(program).arg("--version").output().ok()?;
            Some(String::from_utf8_lossy(&output.stdout).lines().next()?.trim().to_owned())
        };
        match self {
            Self::Quorate => version(quorate_tests::quorate()).ok_or("the binary does not run"),
            Self::Etcd => version(etcd::PROGRAM.as_ref()).ok_or("install etcd-server"),
            Self::Galera => version(galera::PROGRAM.as_ref())
                .filter(|_| Path::new(galera::PROVIDER).exists())
                .map(|version| format!("{version}; {}", galera::TUNING))
                .ok_or("install mariadb-server, galera-4 and rsync"),
        }
    }

    /// Starts a cluster in `lab` and waits until it accepts writes.
    pub(crate) fn start(self, lab: &Lab) -> Box<dyn Cluster + '_> {
        match self {
            Self::Quorate => Box::new(Quorate::start(lab)),
            Self::Etcd => Box::new(etcd::Etcd::start(lab)),
            Self::Galera => Box::new(galera::Galera::start(lab)),
        }
    }
}
