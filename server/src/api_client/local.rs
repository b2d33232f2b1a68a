//! Connects to the client port of a node that is named by its data directory.

use std::path::Path;

use quorate_io::client::Options;

use super::{connect_address, running_node};
use crate::exit::Failure;

/// Client options for the node that runs on `data`. The caller adds the token.
///
/// # Errors
/// [`Failure::NoNode`] if the node is not running or has no client port.
pub(crate) fn local_node_options(data: &Path) -> Result<Options, Failure> {
    let present = running_node(data)?;
    let shown = data.display();
    let Some(listening) = present.client else {
        return Err(Failure::NoNode(format!(
            "the node on {shown} (process {}) was started with --client off: restart it with a \
             client port, or connect to another node by URL, quorate://HOST:PORT/DATABASE",
            present.pid
        )));
    };
    let at = connect_address(listening);
    let mut options = Options::new(vec![(at.ip().to_string(), at.port())]);
    (options.tls, options.trusted_local_server) = (present.tls, Some(at));
    options.token_is_local = true;
    Ok(options)
}
