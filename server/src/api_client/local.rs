//! Builds the options for connecting to the native client port.

use std::path::Path;

use quorate_client::Options;

use super::credentials::resolve_token;
use super::endpoint::{connect_address, running_node};
use crate::cli::Target;
use crate::exit::Failure;

/// Client options for the node that runs on `data`. The caller adds the token.
///
/// # Errors
/// [`Failure::NoNode`] if the node is not running or has no client port.
pub(crate) fn local_node_options(data: &Path) -> Result<Options, Failure> {
    let info = running_node(data)?;
    let dir = data.display();
    let Some(listening) = info.client else {
        return Err(Failure::NoNode(format!(
            "the node on {dir} (process {}) was started with --client off: restart it with a \
             client port, or connect to another node by URL, quorate://HOST:PORT/DATABASE",
            info.pid
        )));
    };
    let address = connect_address(listening);
    let mut options = Options::new(vec![(address.ip().to_string(), address.port())]);
    (options.tls, options.trusted_local_server) = (info.tls, Some(address));
    options.token_is_local = true;
    Ok(options)
}

/// Adds the token that `target` selects, unless the URL gave one, and the CA certificates of
/// `--tls-ca`. The node's admin token is used only if the node is `local`.
pub(crate) fn add_credentials(
    options: &mut Options,
    target: &Target,
    local: bool,
) -> Result<(), Failure> {
    if options.token.is_none() {
        options.token = resolve_token(target, local)?;
        options.token_is_local &= target.token.is_none() && target.token_file.is_none();
    }
    if let Some(file) = &target.tls_ca {
        (options.tls, options.tls_ca) = (true, Some(file.clone()));
    }
    Ok(())
}
