//! Random bytes from the operating system, for keys and IDs.

use std::io;

/// Returns `N` bytes that are suitable for keys. The error message names the generator.
pub fn random_bytes<const N: usize>() -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    let failed =
        |error| io::Error::other(format!("the OS random number generator failed: {error}"));
    getrandom::fill(&mut bytes).map_err(failed)?;
    Ok(bytes)
}
