//! `quorate new-identity`: turns a stopped node's directory into that of a new server.
//!
//! It does not start the node, because only the service or script that usually does so knows the
//! node's settings. Without those, the node would found a cluster of its own.

use std::path::PathBuf;

use clap::Args;
use quorate_log_store::{self as log_store, DataDir, Predecessor, StoreError};
use quorate_node::Window;
use quorate_service::advice;

use super::start::switch_to_owner;
use crate::args::default_data_dir;
use crate::exit::Failure;
use crate::output::print;

/// Arguments of `quorate new-identity`.
#[derive(Args, Debug)]
#[command(after_help = "\
The contents move to backup/clusters in the same directory; nothing is deleted. The server keeps its \
name. At its next start it replaces its former self, and downloads the data from the other servers.")]
pub(crate) struct NewIdentity {
    /// Data directory of the stopped node [env: QUORATE_DATA] [default: ./quorate-data, or else
    /// /var/lib/quorate]
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
}

pub(crate) fn run(args: &NewIdentity) -> Result<(), Failure> {
    let data = &args.data.clone().unwrap_or_else(default_data_dir);
    if !log_store::is_data_dir(data) {
        return Err(Failure::Usage(format!("{} is not a Quorate data directory", data.display())));
    }
    switch_to_owner(data)?;
    let unusable = |error: StoreError| Failure::Storage(error.to_string());
    let dir = DataDir::lock(data).map_err(unusable)?;
    // The log may be unreadable: that is one reason to run this command.
    let predecessor = dir.read(Window::default()).ok().and_then(|view| {
        let identity = view.recovered.identity;
        let (node_id, name) = (identity.node, identity.name?);
        Some(Predecessor { node_id, name, dissolved_clusters: Vec::new(), imports_into: None })
    });
    let (name, created) = match &predecessor {
        Some(it) => (format!("keeps the name {}", it.name), dir.new_identity_after(it)),
        None => ("takes its name from --name or its host".to_owned(), dir.new_identity()),
    };
    if let (_, Some(archive)) = created.map_err(unusable)? {
        print(&format!("moved the contents to {}\n", archive.display()))?;
    }
    print(&format!("the server has a new identity and {name}. Now {}\n", advice::start(data)))
}
