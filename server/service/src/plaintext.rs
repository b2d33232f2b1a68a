//! The rule for listeners that a token crosses a network without TLS only if the operator has asked
//! for that.

use std::net::SocketAddr;

use crate::Error;

/// Whether other hosts can reach the listener without TLS that `flag` puts at `address`.
///
/// # Errors
/// [`Error::Settings`] if they can, unless that `is_allowed`. Refusing each request would come too
/// late, because its token has been sent by then.
pub fn check_listener(flag: &str, address: SocketAddr, is_allowed: bool) -> Result<bool, Error> {
    let is_exposed = !address.ip().to_canonical().is_loopback();
    if is_exposed && !is_allowed {
        return Err(Error::Settings(format!(
            "{flag} {address}: tokens and data would cross the network unencrypted; nothing was \
             started. Set --tls-cert and --tls-key, or on a trusted network --allow-plaintext \
             (QUORATE_ALLOW_PLAINTEXT=true)"
        )));
    }
    Ok(is_exposed)
}
