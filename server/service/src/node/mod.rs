//! Sets up a node from its settings, and runs it.

mod advertise;
mod backup;
mod directory;
mod discovery;
mod local_reads;
mod loopback;
mod password;
mod ports;
mod replaced;
mod run;
mod settings;
mod setup;
mod successor;

use std::sync::Arc;

pub use self::settings::{DATA_DEFAULT, Role, Settings, parse_zone};
use crate::Error;
use crate::api::node_info::NodeInfoFile;
use crate::http::{App, Tls};
use crate::shutdown::Phase;

/// A handle to a node in this process. Cloning is cheap.
#[derive(Clone)]
pub struct Node {
    app: App,
    info_file: Arc<NodeInfoFile>,
    tls: Option<Arc<Tls>>,
}

impl Node {
    /// Runs a node on the calling thread, which must not belong to a Tokio runtime, until the node stops.
    /// `prepared` is called within the node's runtime, once the node has its directory and its ports.
    ///
    /// # Errors
    /// Why the node could not start, or has stopped other than on request.
    pub fn run(
        settings: &Settings,
        prepared: impl FnOnce(Self) -> Result<(), Error>,
    ) -> Result<(), Error> {
        run::run(settings, prepared)
    }

    /// Begins a graceful shutdown, and returns at once.
    pub fn begin_stop(&self) {
        self.app.shutdown.advance(Phase::Announced);
    }

    /// Reads the TLS certificate and its key again now. The node also notices changed files by itself.
    pub fn reload_certificate(&self) {
        if let Some(tls) = &self.tls {
            tls.request_reload();
        }
    }

    /// Removes `node.json`, through which commands find the node. For a process that is about to exit
    /// without a graceful shutdown.
    pub fn remove_info_file(&self) {
        self.info_file.remove();
    }
}
