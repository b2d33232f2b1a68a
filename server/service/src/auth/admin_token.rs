//! The node's admin token. Anyone who can read the data directory can administer the node.

use std::io::Write;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::{fs, io};

use quorate_client::wire::ADMIN_TOKEN_DIGITS;
pub(crate) use quorate_client::wire::has_admin_format;
use quorate_node::configuration::TokenHash;

use crate::random::random_bytes;

/// File name in the data directory.
pub(crate) const FILE: &str = "admin.token";

/// An admin token of 64 hexadecimal digits. It is generated at the first start and kept, so that
/// clients and copies of the file remain valid across restarts. To rotate it, delete the file and
/// restart the node.
#[derive(Clone)]
pub(crate) struct AdminToken(String);

impl AdminToken {
    /// Loads the token from `data`. Generates a new one if the file is missing, invalid or
    /// accessible to other users.
    pub(crate) fn load_or_generate(data: &Path) -> io::Result<Self> {
        Self::read(&path(data)).map_or_else(|| random_hex().map(Self), Ok)
    }

    fn read(file: &Path) -> Option<Self> {
        let private = fs::metadata(file).ok()?.permissions().mode() & 0o077 == 0;
        let text = quorate_text::read(file).ok()?;
        let token = text.trim_end();
        (private && has_admin_format(token)).then(|| Self(token.to_owned()))
    }

    /// Writes the token to the data directory with mode 0600.
    pub(crate) fn write(&self, data: &Path) -> io::Result<()> {
        // Write and rename, so that readers never see a partial file.
        let temporary = data.join(format!("{FILE}.new"));
        let _ = fs::remove_file(&temporary);
        let mut file =
            fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(&temporary)?;
        writeln!(file, "{}", self.0)?;
        fs::rename(&temporary, path(data))
    }

    pub(crate) fn expose(&self) -> &str {
        &self.0
    }

    /// The hash by which other members on this host recognize the token.
    pub(crate) fn hash(&self) -> TokenHash {
        hash(&self.0)
    }

    /// Compares `given` with the token in constant time.
    pub(crate) fn matches(&self, given: &str) -> bool {
        let (a, b) = (self.0.as_bytes(), given.as_bytes());
        a.len() == b.len() && a.iter().zip(b).fold(0, |diff, (x, y)| diff | (x ^ y)) == 0
    }
}

/// The hash under which a token is stored and compared.
pub(crate) fn hash(token: &str) -> TokenHash {
    TokenHash(*blake3::hash(token.as_bytes()).as_bytes())
}

/// Generates 256 random bits as hexadecimal digits.
pub fn random_hex() -> io::Result<String> {
    let random: [u8; ADMIN_TOKEN_DIGITS / 2] = random_bytes()?;
    Ok(random.iter().map(|b| format!("{b:02x}")).collect())
}

/// The path of the token file in `data`.
pub fn path(data: &Path) -> PathBuf {
    data.join(FILE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_file_is_private_and_survives_restart() {
        let data = tempfile::tempdir().unwrap();
        let first = AdminToken::load_or_generate(data.path()).unwrap();
        assert!(
            !AdminToken::load_or_generate(data.path()).unwrap().matches(&first.0),
            "an unwritten token is not persisted"
        );
        first.write(data.path()).unwrap();
        let written = fs::read_to_string(path(data.path())).unwrap();
        assert!(first.matches(written.trim()) && !first.matches(""));
        let mode = fs::metadata(path(data.path())).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        let reloaded = AdminToken::load_or_generate(data.path()).unwrap();
        assert!(reloaded.matches(&first.0));
        reloaded.write(data.path()).unwrap();
        assert!(AdminToken::load_or_generate(data.path()).unwrap().matches(&first.0));
    }

    #[test]
    fn exposed_or_malformed_token_is_replaced() {
        let data = tempfile::tempdir().unwrap();
        let first = AdminToken::load_or_generate(data.path()).unwrap();
        first.write(data.path()).unwrap();
        fs::set_permissions(path(data.path()), fs::Permissions::from_mode(0o644)).unwrap();
        let second = AdminToken::load_or_generate(data.path()).unwrap();
        assert!(!second.matches(&first.0));
        second.write(data.path()).unwrap();
        fs::write(path(data.path()), &second.0[1..]).unwrap();
        assert!(!AdminToken::load_or_generate(data.path()).unwrap().matches(&second.0));
        fs::write(path(data.path()), "").unwrap();
        assert_eq!(AdminToken::load_or_generate(data.path()).unwrap().0.len(), ADMIN_TOKEN_DIGITS);
    }
}
