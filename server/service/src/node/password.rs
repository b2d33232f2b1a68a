//! The cluster password: the operator's, or else one that is generated for the node's Unix user.

use std::fs::{self, DirBuilder};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use quorate_config::Secret;
use quorate_text::Invisible;
use rustix::process::geteuid;
use tempfile::NamedTempFile;
use tracing::info;

use crate::Error;
use crate::auth::admin_token::random_hex;

/// The passwords in OrientDB's stock file, and of a 0.3.0 cluster that was started without one.
const WELL_KNOWN: [&str; 2] = ["orientdb", "quorate"];

/// The passwords of a node.
#[derive(Debug)]
pub(super) struct Passwords {
    /// The one with which it connects to others.
    pub(super) own: Secret,
    /// Another that it accepts, while the password is being changed.
    pub(super) second: Option<Secret>,
    /// The user's file that they come from, if the operator has named no password.
    pub(super) generated_in: Option<PathBuf>,
}

impl Passwords {
    /// Takes them from `file`, or else the one `configured` in XML, or else those of the Unix user.
    ///
    /// # Errors
    /// [`Error::Settings`] if a file is unreadable or invalid, or the user's cannot be created.
    pub(super) fn find(file: Option<&Path>, configured: Option<Secret>) -> Result<Self, Error> {
        match (file, configured) {
            (Some(file), _) => read(file).map_err(|problem| {
                Error::Settings(format!("--password-file {}: {problem}", file.display()))
            }),
            (None, Some(own)) => Ok(Self { own, second: None, generated_in: None }),
            (None, None) => of_user(&user_directories()),
        }
    }

    /// A character in one of them that the operator probably does not know of.
    pub(super) fn invisible(&self) -> Option<Invisible> {
        [&self.own].into_iter().chain(&self.second).find_map(|it| Invisible::find(it.expose()))
    }

    pub(super) fn has_well_known(&self) -> bool {
        [&self.own].into_iter().chain(&self.second).any(|it| WELL_KNOWN.contains(&it.expose()))
    }
}

fn read(file: &Path) -> Result<Passwords, String> {
    let bytes = fs::read(file).map_err(|error| error.to_string())?;
    // A byte order mark or a space is part of the password in 0.3.0. Without it, an upgraded node
    // could not rejoin. Test: `invisible_characters_stay_in_the_password_and_are_named`.
    let text = quorate_text::decode_verbatim(&bytes).map_err(|error| error.to_string())?;
    let mut lines = text.lines();
    let first = lines.next().unwrap_or_default();
    if first.is_empty() {
        return Err("the first line is empty; it must contain the cluster password".to_owned());
    }
    let mut others = lines.filter(|line| !line.trim().is_empty());
    let second = others.next().map(|line| Secret::new(line.to_owned()));
    if others.next().is_some() {
        return Err("expected one password, or two while it is being changed".to_owned());
    }
    crate::secret_file::warn_if_exposed(file, "password file");
    Ok(Passwords { own: Secret::new(first.to_owned()), second, generated_in: None })
}

/// The places for the user's password, best first. Service accounts and containers often have no home
/// directory, or another user's in `HOME`.
fn user_directories() -> Vec<PathBuf> {
    let user = geteuid().as_raw();
    let is_own =
        |home: &PathBuf| home.is_absolute() && home.metadata().is_ok_and(|it| it.uid() == user);
    let home = std::env::home_dir().filter(is_own).map(|home| home.join(".quorate"));
    home.into_iter().chain([format!("/var/tmp/quorate-{user}").into()]).collect()
}

/// Uses the first of `directories` that exists or can be created.
fn of_user(directories: &[PathBuf]) -> Result<Passwords, Error> {
    let failure = |place: &Path, problem: &str| {
        Error::Settings(format!(
            "cannot keep a generated cluster password in {}: {problem}. The node was not started; \
             correct that, or pass --password-file",
            place.display()
        ))
    };
    let mut last = Error::settings("there is no place for a password; pass --password-file");
    for directory in directories {
        if let Err(error) = DirBuilder::new().mode(0o700).create(directory)
            && error.kind() != ErrorKind::AlreadyExists
        {
            last = failure(directory, &error.to_string());
            continue;
        }
        let file = directory.join("password");
        generate(directory, &file).map_err(|error| failure(&file, &error.to_string()))?;
        let passwords = read(&file).map_err(|problem| failure(&file, &problem))?;
        info!(
            file = %file.display(),
            "using this user's generated cluster password; a node of another user or machine needs \
             a copy of that file as its --password-file"
        );
        return Ok(Passwords { generated_in: Some(file), ..passwords });
    }
    Err(last)
}

/// Creates `file` in `directory` unless it exists, and checks that no other user can know its content.
fn generate(directory: &Path, file: &Path) -> io::Result<()> {
    // Anyone can create the directory in /var/tmp first, or a link in its place.
    let (user, place) = (geteuid().as_raw(), directory.metadata()?);
    if place.uid() != user || directory.symlink_metadata()?.uid() != user {
        return Err(io::Error::other("its directory belongs to another user"));
    }
    if place.mode() & 0o002 != 0 {
        return Err(io::Error::other("other users can write to its directory"));
    }
    if !file.try_exists()? {
        // The file has mode 600, and gets its name only when it is complete. Of several nodes that
        // start at once, one succeeds, and all read its password.
        let mut new = NamedTempFile::new_in(directory)?;
        writeln!(new, "{}", random_hex()?)?;
        new.as_file().sync_all()?;
        match new.persist_noclobber(file) {
            Err(failed) if failed.error.kind() != ErrorKind::AlreadyExists => {
                return Err(failed.error);
            }
            _ => fs::File::open(directory)?.sync_all()?,
        }
    }
    let stored = file.metadata()?;
    if stored.uid() != user || stored.mode() & 0o077 != 0 {
        return Err(io::Error::other("the file must belong to this user, and have mode 600"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;
    use std::sync::Barrier;

    use super::*;

    #[test]
    fn concurrent_first_starts_agree_on_one_private_password() {
        let home = tempfile::tempdir().unwrap();
        let (places, barrier) = ([home.path().join("a")], Barrier::new(8));
        let start = || {
            barrier.wait();
            of_user(&places).unwrap().own
        };
        let all = std::thread::scope(|scope| {
            [(); 8].map(|()| scope.spawn(start)).map(|thread| thread.join().unwrap())
        });
        assert!(all.iter().all(|password| *password == all[0]));
        assert_eq!(places[0].join("password").metadata().unwrap().mode() & 0o777, 0o600);
        assert_eq!(places[0].read_dir().unwrap().count(), 1);
        assert_ne!(of_user(&[home.path().join("b")]).unwrap().own, all[0]);
    }

    #[test]
    fn invisible_characters_stay_in_the_password_and_are_named() {
        let file = NamedTempFile::new().unwrap();
        for (text, password, invisible) in [
            ("secret\r\n\r\n", "secret", None),
            ("\u{feff}secret\r\n", "\u{feff}secret", Some(Invisible::ByteOrderMark)),
            ("secret \n", "secret ", Some(Invisible::Padding)),
            ("secret\nnext\u{a0}\n", "secret", Some(Invisible::Other('\u{a0}'))),
        ] {
            fs::write(&file, text).unwrap();
            let found = read(file.path()).unwrap();
            assert_eq!((found.own.expose(), found.invisible()), (password, invisible));
        }
        fs::write(&file, b"\xff\xfes\0").unwrap();
        assert!(read(file.path()).unwrap_err().contains("save the file in UTF-8"));
    }

    #[test]
    fn place_that_cannot_be_created_is_skipped_and_an_exposed_one_is_refused() {
        let home = tempfile::tempdir().unwrap();
        let places = [home.path().join("missing/a"), home.path().join("b")];
        let file = of_user(&places).unwrap().generated_in.unwrap();
        assert_eq!(file, places[1].join("password"));
        for (path, mode, problem) in [(&file, 0o644, "mode 600"), (&places[1], 0o777, "can write")]
        {
            fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
            let message = of_user(&places).unwrap_err().to_string();
            assert!(message.contains(problem) && message.contains("--password-file"), "{message}");
        }
    }
}
