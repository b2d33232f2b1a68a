//! Checks who can read a file that holds a secret.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use rustix::process::{getegid, geteuid};

/// Warns if the file, which holds `what`, is accessible to users other than its owner and a
/// group of this process.
pub(crate) fn warn_if_exposed(path: &Path, what: &str) {
    let Ok(meta) = path.metadata() else { return };
    let mode = meta.mode() & if meta.gid() == getegid().as_raw() { !0o070 } else { !0 };
    if let Some(chmod) = remedy(mode, meta.uid() == geteuid().as_raw()) {
        let file = path.display();
        tracing::warn!(%file, "{what} is accessible to other users; restrict it with chmod {chmod}");
    }
}

/// A process reads a file of another owner through its group, which must keep that right.
fn remedy(mode: u32, is_own: bool) -> Option<&'static str> {
    match is_own {
        true => (mode & 0o077 != 0).then_some("600"),
        false => (mode & 0o007 != 0).then_some("640, and give it the node's group"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advice_never_locks_the_node_out() {
        assert_eq!([0o600, 0o640].map(|mode| remedy(mode, true)), [None, Some("600")]);
        assert_eq!([0o640, 0o440].map(|mode| remedy(mode, false)), [None, None]);
        assert!(remedy(0o644, false).is_some_and(|advice| advice.starts_with("640")));
    }
}
