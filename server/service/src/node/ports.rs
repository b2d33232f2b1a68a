//! `ports.json`, which records the ports of the last start so that the node can reuse them.
//!
//! By default a node takes the first free port of a range. Without this file, two nodes that
//! restart together could swap ports, and member lists, clients and monitors would reach the wrong
//! node.

use std::path::Path;
use std::{fs, io};

use serde::{Deserialize, Serialize};
use tracing::warn;

use crate::api::node_info::replace;

const FILE: &str = "ports.json";

/// The ports of the last start, which are tried first.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub(super) struct SavedPorts {
    pub(super) node: Option<u16>,

    pub(super) http: Option<u16>,

    pub(super) client: Option<u16>,
}

impl SavedPorts {
    /// Reads the file. The ports are only a hint, so any error yields the empty default.
    pub(super) fn read(data: &Path) -> Self {
        let read = || Ok(serde_json::from_slice(&fs::read(data.join(FILE))?)?);
        read().unwrap_or_else(|error: io::Error| {
            if error.kind() != io::ErrorKind::NotFound {
                let file = data.join(FILE);
                warn!(file = %file.display(), %error, "cannot read the saved ports; using the first free ports");
            }
            Self::default()
        })
    }

    /// Writes the file atomically.
    pub(super) fn write(self, data: &Path) -> io::Result<()> {
        replace(&data.join(FILE), &serde_json::to_vec(&self)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_round_trip_and_corrupt_file_is_ignored() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(SavedPorts::read(dir.path()), SavedPorts::default());
        let ports = SavedPorts { node: Some(2435), http: Some(2481), client: None };
        ports.write(dir.path()).unwrap();
        assert_eq!(SavedPorts::read(dir.path()), ports);
        fs::write(dir.path().join(FILE), "{ \"node\": 24").unwrap();
        assert_eq!(SavedPorts::read(dir.path()), SavedPorts::default());
        ports.write(dir.path()).unwrap();
        assert_eq!(SavedPorts::read(dir.path()), ports);
    }
}
