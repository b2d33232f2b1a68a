//! The small file, such as `app.quorate`, that names a database of a cluster.
//!
//! It is recognized by its name alone. Frameworks empty or delete a database's file in order to reset
//! it, and a new local database must not then take the application's writes.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use percent_encoding::percent_decode;
use quorate_client::Options;

use crate::error::{Error, Result, code};

const BYTES_MAX: u64 = 64 * 1024;
const EXPECTED: &str = "it must have a line such as `url = quorate://host1,host2/database`";

/// A pointer file, as `sqlite3_open` names it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct PointerFile {
    pub(crate) path: PathBuf,
    pub(crate) is_read_only: bool,
}

/// The content of a pointer file.
#[derive(Clone, PartialEq, Debug)]
pub(crate) struct Target {
    pub(crate) database: String,
    pub(crate) shard: Option<String>,
    pub(crate) options: Options,
    /// The directory in which a node on this machine offers its copy.
    pub(crate) local_reads: Option<PathBuf>,
    /// The functions, collations and modules for which the server's version wins over the program's, in
    /// lower case. `*` stands for all.
    pub(crate) prefer_server: Vec<String>,
}

impl PointerFile {
    /// Interprets a file name or a [URI](https://www.sqlite.org/uri.html). `None` for any other file.
    pub(crate) fn named(name: &[u8]) -> Option<Self> {
        let (path, parameters) = match name.strip_prefix(b"file:") {
            Some(uri) => {
                let mut parts = uri.split(|it| *it == b'#').next()?.splitn(2, |it| *it == b'?');
                let path = parts.next()?;
                let path = path.strip_prefix(b"//localhost").unwrap_or(path);
                (percent_decode(path).collect(), parts.next().unwrap_or_default())
            }
            None => (name.to_vec(), &[][..]),
        };
        let has = |wanted: &[u8]| parameters.split(|it| *it == b'&').any(|it| it == wanted);
        (path.ends_with(b".quorate") && !has(b"mode=memory")).then(|| {
            let path = Path::new(OsStr::from_bytes(&path));
            let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
            Self { path, is_read_only: has(b"mode=ro") || has(b"immutable=1") }
        })
    }

    /// Reads the file and its token.
    pub(crate) fn read(&self) -> Result<Target> {
        self.check_not_emptied()?;
        self.parse().map_err(|problem| self.error(&problem))
    }

    /// Fails if the application has emptied the file, and therefore believes the database to be empty.
    pub(crate) fn check_not_emptied(&self) -> Result<()> {
        match self.path.metadata() {
            Ok(file) if file.len() == 0 => Err(self.error(&format!(
                "the file is empty. Emptying it does not change the cluster's database; {EXPECTED}"
            ))),
            _ => Ok(()),
        }
    }

    fn error(&self, problem: &str) -> Error {
        let path = self.path.display();
        Error::new(code::CANTOPEN, format!("unable to open database file {path}: {problem}"))
    }

    fn parse(&self) -> std::result::Result<Target, String> {
        let unreadable = |error| format!("{error}; {EXPECTED}");
        let metadata = self.path.metadata().map_err(unreadable)?;
        if metadata.len() > BYTES_MAX {
            return Err(format!("the file is too large; {EXPECTED}"));
        }
        let text = fs::read_to_string(&self.path).map_err(unreadable)?;
        let [mut url, mut name, mut token_file, mut local_reads, mut prefer_server] = [None; 5];
        for (number, line) in (1..).zip(text.lines().map(str::trim)) {
            let setting = line.split_once('=').map(|(key, value)| (key.trim(), value.trim()));
            let (slot, value) = match setting {
                _ if line.is_empty() || line.starts_with('#') => continue,
                Some(("url", value)) => (&mut url, value),
                Some(("database", value)) => (&mut name, value),
                Some(("token-file", value)) => (&mut token_file, value),
                Some(("local-reads", value)) => (&mut local_reads, value),
                Some(("prefer-server", value)) => (&mut prefer_server, value),
                // The line may hold a token, so it is not quoted.
                _ => {
                    return Err(format!(
                        "line {number} must set `url`, `database`, `token-file`, `local-reads` or \
                         `prefer-server`"
                    ));
                }
            };
            if slot.replace(value).is_some() {
                return Err(format!("line {number} repeats a setting"));
            }
        }
        let (mut options, database, shard) = match (url, name) {
            (Some(url), None) => Options::parse(url).map_err(|error| error.to_string())?,
            (None, Some(name)) => in_inherited_cluster(name)?,
            (None, None) => return Err(EXPECTED.to_owned()),
            (Some(_), Some(_)) => return Err("it has both `url` and `database`".to_owned()),
        };
        if url.is_some() && options.token.is_some() && metadata.mode() & 0o077 != 0 {
            return Err(
                "it holds a token, but other users have access to it; run `chmod 600` on it, \
                        or use `token-file`"
                    .to_owned(),
            );
        }
        if let Some(path) = token_file.map(|name| self.path.with_file_name(name)) {
            let unreadable = |error| format!("cannot read {}: {error}", path.display());
            options.token = Some(fs::read_to_string(&path).map_err(unreadable)?.trim().to_owned());
        }
        options.token = options.token.or_else(|| std::env::var("QUORATE_TOKEN").ok());
        options.keeps_alive = true;
        options.tls_ca = options.tls_ca.map(|name| self.path.with_file_name(name));
        let local_reads = local_reads
            .filter(|_| shard.as_deref().is_none_or(|name| name == "main"))
            .map(|root| self.path.with_file_name(root).join(&database));
        let names = prefer_server.into_iter().flat_map(|list| list.split(','));
        let prefer_server = names.map(|name| name.trim().to_ascii_lowercase()).collect();
        Ok(Target { database, shard, options, local_reads, prefer_server })
    }
}

/// Finds `DB` or `DB/SHARD` in the cluster that `quorate run` has selected.
fn in_inherited_cluster(
    name: &str,
) -> std::result::Result<(Options, String, Option<String>), String> {
    let url = std::env::var("QUORATE_LIBRARY_URL")
        .map_err(|_| "it names no cluster; start the program with `quorate run --url URL`")?;
    let (options, ..) = Options::parse_cluster(&url).map_err(|error| error.to_string())?;
    Ok(match name.split_once('/') {
        Some((database, shard)) => (options, database.to_owned(), Some(shard.to_owned())),
        None => (options, name.to_owned(), None),
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn names_and_uris_are_recognized_by_their_extension() {
        let named = |name: &str| PointerFile::named(name.as_bytes());
        let file = |is_read_only| Some(PointerFile { path: "/a b.quorate".into(), is_read_only });
        assert_eq!(named("/a b.quorate"), file(false));
        assert_eq!(named("file://localhost/a%20b.quorate#x"), file(false));
        assert_eq!(named("file:///a%20b.quorate?cache=shared&mode=ro"), file(true));
        for other in
            ["", ":memory:", "a.quorate/b", "file:a?b=c.quorate", "file:a.quorate?mode=memory"]
        {
            assert_eq!(named(other), None, "{other}");
        }
    }

    #[test]
    fn token_is_accepted_only_from_a_private_or_separate_file() {
        let directory = tempfile::tempdir().unwrap();
        let file = PointerFile { path: directory.path().join("a.quorate"), is_read_only: false };
        fs::write(directory.path().join("token"), "secret\n").unwrap();
        let token = |text, mode| {
            fs::write(&file.path, text).unwrap();
            fs::set_permissions(&file.path, fs::Permissions::from_mode(mode)).unwrap();
            file.read().map(|target| target.options.token.unwrap()).map_err(|error| error.message)
        };
        assert_eq!(
            token("# Shop\nurl=quorate://a/b\ntoken-file = token", 0o644).unwrap(),
            "secret"
        );
        assert_eq!(token("url = quorate://a/b?token=secret", 0o600).unwrap(), "secret");
        assert!(
            token("url = quorate://a/b?token=secret", 0o640).unwrap_err().contains("chmod 600")
        );
        assert!(!token("token = secret", 0o600).unwrap_err().contains("secret"));
    }
}
