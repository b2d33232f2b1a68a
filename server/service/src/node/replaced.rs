//! Keeps a data directory out of service once a recovery has replaced its cluster.
//!
//! At its next start the node might reach only the other servers that were left behind, and form the
//! former quorum with them. In another group it can meet neither the new cluster nor a server that has
//! its usual settings, so that is how an operator gets at its data.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::path::Path;

use quorate_node::ClusterId;

use crate::Error;
use crate::advice;

/// Holds the group that the directory may not start in. `new-identity` archives it with the rest.
const FILE: &str = "REPLACED";

/// Records that the cluster `by` has replaced that of `data`, and returns the failure to exit with.
pub(super) fn record(data: &Path, group: &str, by: ClusterId) -> Error {
    let write = || -> io::Result<()> {
        let mut file = File::create(data.join(FILE))?;
        file.write_all(group.as_bytes())?;
        file.sync_all()?;
        File::open(data)?.sync_all()
    };
    let message = format!("met cluster {}: {}", by.short(), refusal(data));
    Error::StaleDisk(match write() {
        Ok(()) => message,
        Err(error) => format!("cannot write {FILE} ({error}): {message}"),
    })
}

/// Checks that the directory may start in `group`.
///
/// # Errors
/// [`Error::StaleDisk`] if its cluster has been replaced there.
pub(super) fn check(data: &Path, group: &str) -> Result<(), Error> {
    match fs::read(data.join(FILE)) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Err(error) => Err(Error::Storage(format!("{}: {error}", data.join(FILE).display()))),
        // A crash or a full disk may have cut the content short.
        Ok(recorded) if group.as_bytes().starts_with(&recorded) => Err(refusal(data)),
        Ok(_) => Ok(()),
    }
}

fn refusal(data: &Path) -> Error {
    Error::StaleDisk(format!(
        "this server's cluster has already been recovered without it, so it no longer serves. The \
         directory {} may hold writes that the new cluster lacks. To save them, start the node with \
         its usual settings and `--group retired --http 127.0.0.1:0 --client off`, and run `quorate \
         backup DB FILE --allow-stale`; see docs/operations/recovery.md. To rejoin as a new server, \
         which deletes nothing, {}",
        data.display(),
        advice::rejoin(data)
    ))
}
