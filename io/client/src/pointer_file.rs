//! The paths at which the client library finds a database of a cluster instead of a file: a *pointer file* such
//! as `app.quorate`, a path that `quorate run` has [mapped](Mapping), or a symbolic link to either.
//!
//! They are recognized by their names alone. Frameworks empty or delete a database's file in order to reset
//! it, and a new local database must not then take the application's writes.

use std::ffi::OsStr;
use std::fs;
use std::io::{self, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use percent_encoding::{NON_ALPHANUMERIC, percent_decode, percent_encode};

use crate::Options;

/// The environment variable with the cluster of the databases that are given only by name.
pub const URL_VARIABLE: &str = "QUORATE_LIBRARY_URL";
/// The environment variable with the [`Mapping`]s.
pub const MAP_VARIABLE: &str = "QUORATE_LIBRARY_MAP";

/// Linux follows no more symbolic links.
const LINKS_MAX: usize = 40;
const PLACEHOLDER: &str =
    "This file has no data. `quorate run --map` leads its path to a cluster's database.\n";
const BYTES_MAX: u64 = 64 * 1024;
const EXPECTED: &str = "it must have a line such as `url = quorate://host1,host2/database`";

/// Why a path leads to no database.
#[derive(Debug, thiserror::Error)]
#[error("unable to open database file {}: {problem}", path.display())]
pub struct OpenError {
    path: PathBuf,
    problem: String,
}

/// A path that leads to a database, whatever happens to the file there.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Mapping {
    /// The absolute path that a program opens to reach the database.
    pub path: PathBuf,
    /// `DB`, `DB/SHARD`, or the absolute path of a pointer file.
    pub target: PathBuf,
}

impl Mapping {
    /// The mappings in [`MAP_VARIABLE`].
    #[must_use]
    pub fn inherited() -> Vec<Self> {
        let decode =
            |text: &str| OsStr::from_bytes(&Vec::from_iter(percent_decode(text.as_bytes()))).into();
        let all = std::env::var(MAP_VARIABLE).unwrap_or_default();
        let pairs = all.split(':').filter_map(|it| it.split_once('='));
        pairs.map(|(path, target)| Self { path: decode(path), target: decode(target) }).collect()
    }

    /// The value of [`MAP_VARIABLE`] for `all`. The first mapping of a path counts.
    #[must_use]
    pub fn encode(all: &[Self]) -> String {
        let encode =
            |it: &Path| percent_encode(it.as_os_str().as_bytes(), NON_ALPHANUMERIC).to_string();
        Vec::from_iter(all.iter().map(|it| format!("{}={}", encode(&it.path), encode(&it.target))))
            .join(":")
    }
}

/// Writes a note to a mapped path, unless the file there has content. Programs check that their database
/// exists, and one that does not use the client library must fail instead of creating a local database.
///
/// # Errors
/// The file cannot be written.
pub fn write_placeholder(path: &Path) -> io::Result<()> {
    if path.metadata().is_ok_and(|it| it.len() > 0) {
        return Ok(());
    }
    // Another process must not find the new file empty, so it gets its name last.
    let path = links(path).last().unwrap_or_else(|| path.to_owned());
    let temporary = path.with_added_extension(getrandom::u64().unwrap_or_default().to_string());
    let written = fs::File::create_new(&temporary)?.write_all(PLACEHOLDER.as_bytes());
    written
        .and_then(|()| fs::rename(&temporary, path))
        .inspect_err(|_| _ = fs::remove_file(&temporary))
}

/// `path`, and each path to which its symbolic links lead. None of them has to exist.
fn links(path: &Path) -> impl Iterator<Item = PathBuf> {
    let next = |link: &PathBuf| Some(link.parent()?.join(link.read_link().ok()?));
    std::iter::successors(Some(path.to_owned()), next).take(LINKS_MAX)
}

/// Whether two absolute paths name the same entry of a directory.
fn is_same_entry(a: &Path, b: &Path) -> bool {
    let directory = |path: &Path| path.parent()?.canonicalize().ok();
    a == b
        || a.file_name() == b.file_name() && directory(a).is_some_and(|it| Some(it) == directory(b))
}

/// Whether `path` has the name of a pointer file.
#[must_use]
pub fn is_pointer_name(path: &Path) -> bool {
    path.as_os_str().as_bytes().ends_with(b".quorate")
}

/// A pointer file or a mapped path, as `sqlite3_open` names it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PointerFile {
    /// The absolute path of the pointer file, or the mapped path.
    pub path: PathBuf,
    /// Whether it is opened only for reading.
    pub is_read_only: bool,
    /// The [target](Mapping::target) of a mapped path, or `None` for a pointer file.
    mapped_to: Option<PathBuf>,
}

/// The content of a pointer file.
#[derive(Clone, PartialEq, Debug)]
pub struct Target {
    /// The name of the database.
    pub database: String,
    /// The name of the shard; `None` means `main`.
    pub shard: Option<String>,
    /// The servers and the credentials.
    pub options: Options,
    /// The directory in which a node on this machine offers its copy.
    pub local_reads: Option<PathBuf>,
    /// The functions, collations and modules for which the server's version wins over the program's, in
    /// lower case. `*` stands for all.
    pub prefer_server: Vec<String>,
}

impl PointerFile {
    /// Interprets a file name or a [URI](https://www.sqlite.org/uri.html). `None` for any other file.
    #[must_use]
    pub fn named(name: &[u8]) -> Option<Self> {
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
        if has(b"mode=memory") || path == b":memory:" {
            return None;
        }
        let is_read_only = has(b"mode=ro") || has(b"immutable=1");
        let mappings = Mapping::inherited();
        links(&std::path::absolute(OsStr::from_bytes(&path)).ok()?).find_map(|path| {
            let mapping =
                mappings.iter().find(|it| links(&it.path).any(|it| is_same_entry(&it, &path)));
            let mapped_to = mapping.map(|it| it.target.clone());
            (mapping.is_some() || is_pointer_name(&path)).then_some(Self {
                path,
                is_read_only,
                mapped_to,
            })
        })
    }

    /// Finds the database and its token.
    ///
    /// # Errors
    /// A file is unreadable or invalid, or see [`Self::check_not_emptied`].
    pub fn read(&self) -> Result<Target, OpenError> {
        self.check_not_emptied()?;
        let Some(target) = &self.mapped_to else {
            return self.parse().map_err(|problem| self.error(problem));
        };
        // The mapping holds without the note.
        let _ = write_placeholder(&self.path);
        match target.is_absolute() {
            true => Self { path: target.clone(), mapped_to: None, ..*self }.read(),
            false => self
                .parse_text(&format!("database = {}", target.display()), true)
                .map_err(|problem| self.error(problem)),
        }
    }

    /// # Errors
    /// The application has emptied the file, and therefore believes the database to be empty. For a mapped path,
    /// that is reported once.
    pub fn check_not_emptied(&self) -> Result<(), OpenError> {
        if !self.path.metadata().is_ok_and(|file| file.len() == 0) {
            return Ok(());
        }
        let advice = match self.mapped_to.as_ref().map(|_| write_placeholder(&self.path)) {
            Some(Ok(())) => "drop its tables instead",
            Some(Err(_)) => "delete the file",
            None => EXPECTED,
        };
        Err(self.error(format!(
            "the file is empty. Emptying it does not change the cluster's database; {advice}"
        )))
    }

    fn error(&self, problem: String) -> OpenError {
        OpenError { path: self.path.clone(), problem }
    }

    fn parse(&self) -> Result<Target, String> {
        let unreadable = |error| format!("{error}; {EXPECTED}");
        let metadata = self.path.metadata().map_err(unreadable)?;
        if metadata.len() > BYTES_MAX {
            return Err(format!("the file is too large; {EXPECTED}"));
        }
        let text = fs::read_to_string(&self.path).map_err(unreadable)?;
        let others_access = metadata.mode() & 0o077;
        self.parse_text(&text, others_access == 0)
    }

    fn parse_text(&self, text: &str, is_private: bool) -> Result<Target, String> {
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
        if url.is_some() && options.token.is_some() && !is_private {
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
        let is_main_shard = shard.as_deref().is_none_or(|name| name == "main");
        let local_reads = match local_reads {
            Some(root) if is_main_shard => Some(self.path.with_file_name(root).join(&database)),
            _ => None,
        };
        let names = prefer_server.into_iter().flat_map(|list| list.split(','));
        let prefer_server = names.map(|name| name.trim().to_ascii_lowercase()).collect();
        Ok(Target { database, shard, options, local_reads, prefer_server })
    }
}

/// Finds `DB` or `DB/SHARD` in the cluster that `quorate run` has selected.
fn in_inherited_cluster(name: &str) -> Result<(Options, String, Option<String>), String> {
    let url = std::env::var(URL_VARIABLE)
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
        let file = |is_read_only| {
            Some(PointerFile { path: "/a b.quorate".into(), is_read_only, mapped_to: None })
        };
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
        let file = PointerFile {
            path: directory.path().join("a.quorate"),
            is_read_only: false,
            mapped_to: None,
        };
        fs::write(directory.path().join("token"), "secret\n").unwrap();
        let token = |text, mode| {
            fs::write(&file.path, text).unwrap();
            fs::set_permissions(&file.path, fs::Permissions::from_mode(mode)).unwrap();
            file.read().map(|target| target.options.token.unwrap()).map_err(|error| error.problem)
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
