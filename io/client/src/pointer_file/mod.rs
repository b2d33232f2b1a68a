//! The names under which the client library finds a database of a cluster instead of a file: a `quorate://` URL,
//! a *pointer file* such as `app.quorate`, a path that `quorate run` has [mapped](Mapping), or a symbolic link to
//! one of the last two.
//!
//! They are recognized by their names alone. Frameworks empty or delete a database's file in order to reset
//! it, and a new local database must not then take the application's writes.

mod mapping;
mod stamp;
mod target;
#[cfg(test)]
mod tests;

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use percent_encoding::percent_decode;

pub use self::mapping::{MAP_VARIABLE, Mapping};
use self::target::Settings;
pub use self::target::Target;

/// The environment variable with the cluster of the databases that are given only by name.
pub const URL_VARIABLE: &str = "QUORATE_LIBRARY_URL";

/// Linux follows no more symbolic links.
const LINKS_MAX: usize = 40;
const BYTES_MAX: u64 = 64 * 1024;
const EXPECTED: &str = "it must have a line such as `url = quorate://host1,host2/database`";
const EMPTIED: &str = "the file is empty. Emptying it does not change the cluster's database";

/// Why a path leads to no database.
#[derive(Debug, thiserror::Error)]
#[error("unable to open database file {}: {problem}", path.display())]
pub struct OpenError {
    path: PathBuf,
    problem: String,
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

/// A database of a cluster, as `sqlite3_open` names it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PointerFile {
    /// The absolute path of the pointer file, the mapped path, or the URL without its options.
    pub path: PathBuf,
    /// Whether it is opened only for reading.
    pub is_read_only: bool,
    /// The VFS that its URI asks for.
    pub vfs: Option<String>,
    source: Source,
    /// The file's inode and the time of its last change, when it was last checked.
    checked: Option<(u64, i64, i64)>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum Source {
    File,
    Mapped(Mapping),
    /// With its options, which may have a token.
    Url(String),
}

impl PointerFile {
    /// Interprets a URL, a file name or a [URI](https://www.sqlite.org/uri.html). `None` for any other file.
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
        let parameters = String::from_utf8_lossy(parameters);
        let has = |wanted| parameters.split('&').any(|it| it == wanted);
        if has("mode=memory") || path == b":memory:" {
            return None;
        }
        let mut is_read_only = has("mode=ro") || has("immutable=1");
        let (path, source) = match split_url(&String::from_utf8_lossy(&path)) {
            Some((place, query)) => {
                is_read_only |= query.split('&').any(|it| it == "mode=ro");
                (place.into(), Source::Url(query.to_owned()))
            }
            None => find_file(OsStr::from_bytes(&path).as_ref())?,
        };
        let vfs = parameters.split('&').find_map(|it| it.strip_prefix("vfs=")).map(str::to_owned);
        Some(Self { path, is_read_only, vfs, source, checked: None })
    }

    /// Finds the database and its token.
    ///
    /// # Errors
    /// A file is unreadable or invalid, or see [`Self::check_unchanged`].
    pub fn read(&mut self) -> Result<Target, OpenError> {
        let here = std::path::absolute(".").unwrap_or_default();
        let target = match &self.source {
            Source::Url(query) => Settings::of_url(&self.path.to_string_lossy(), query)
                .and_then(|it| it.resolve(&here, true)),
            Source::File => read_pointer(&self.path),
            Source::Mapped(mapping) => {
                mapping.check_file(&self.path).map_err(|problem| self.error(problem))?;
                match &mapping.target {
                    path if path.is_absolute() => Ok(read_pointer(path)
                        .map_err(|problem| OpenError { path: path.clone(), problem })?),
                    name => Settings::of_text(&format!("database = {}", name.display()))
                        .and_then(|it| it.resolve(&here, true)),
                }
            }
        };
        self.checked = self.last_change();
        target.map_err(|problem| self.error(problem))
    }

    /// # Errors
    /// The application has emptied the file or copied another over it, and therefore believes that the database
    /// has changed. If the file can be repaired, that is reported once.
    pub fn check_unchanged(&mut self) -> Result<(), OpenError> {
        let change = self.last_change();
        if change.is_none() || change == self.checked {
            return Ok(());
        }
        let checked = match &self.source {
            Source::Url(_) => Ok(()),
            Source::File => check_pointer(&self.path).map(drop),
            Source::Mapped(mapping) => mapping.check_file(&self.path),
        };
        checked.map(|()| self.checked = change).map_err(|problem| self.error(problem))
    }

    fn last_change(&self) -> Option<(u64, i64, i64)> {
        let file =
            matches!(self.source, Source::File | Source::Mapped(_)).then(|| self.path.metadata());
        file?.ok().map(|it| (it.ino(), it.ctime(), it.ctime_nsec()))
    }

    fn error(&self, problem: String) -> OpenError {
        OpenError { path: self.path.clone(), problem }
    }
}

/// Splits a URL before its options. Many drivers take the URL for a relative path, so they prepend
/// a directory and merge the slashes.
fn split_url(name: &str) -> Option<(String, &str)> {
    let (directory, rest) = name.split_once("quorate:")?;
    // A URL that lacks its slashes must not become a local file either.
    let rest = rest.strip_prefix('/').unwrap_or(rest);
    let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
    let slashes = match rest {
        _ if !directory.is_empty() && !directory.ends_with('/') => return None,
        _ if rest.starts_with('/') => "/",
        _ if rest.contains('/') => "//",
        _ => "///",
    };
    Some((format!("quorate:{slashes}{rest}"), query))
}

fn find_file(path: &Path) -> Option<(PathBuf, Source)> {
    let mappings = Mapping::inherited();
    links(&std::path::absolute(path).ok()?).find_map(|path| {
        let mapping =
            mappings.iter().find(|it| links(&it.path).any(|it| is_same_entry(&it, &path)));
        match mapping {
            Some(mapping) => Some((path, Source::Mapped(mapping.clone()))),
            None => is_pointer_name(&path).then_some((path, Source::File)),
        }
    })
}

/// Reads a file that gets a stamp. That covers its exact bytes, and is appended in UTF-8, so it would
/// ruin a file in UTF-16. Test: `pointer_file_in_utf16_is_refused_and_stays_as_it_is`.
fn read_small(path: &Path) -> io::Result<String> {
    match path.metadata()?.len() {
        0..=BYTES_MAX => Ok(quorate_text::decode_verbatim(&fs::read(path)?)?.into_owned()),
        _ => Err(io::Error::other("the file is too large")),
    }
}

/// The settings of a pointer file that is not a copy.
fn check_pointer(path: &Path) -> Result<Settings, String> {
    let text = read_small(path).map_err(|problem| format!("{problem}; {EXPECTED}"))?;
    if text.is_empty() {
        return Err(format!("{EMPTIED}; {EXPECTED}"));
    }
    // Only a file that is known to be a pointer file may be changed.
    let settings = Settings::of_text(&quorate_text::decode_lossy(text.as_bytes()))?;
    stamp::check(path, &text).map_err(|problem| problem.to_string())?;
    Ok(settings)
}

fn read_pointer(path: &Path) -> Result<Target, String> {
    let others_access = path.metadata().map_or(0, |file| file.mode() & 0o077);
    check_pointer(path)?.resolve(path.parent().unwrap_or(path), others_access == 0)
}
