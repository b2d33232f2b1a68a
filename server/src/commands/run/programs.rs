//! Finds programs, and tells whether the client library can reach them.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{BufRead as _, BufReader, Read as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::{env, fs};

use memchr::memmem;

/// A message that every build of SQLite has, and that its drivers have no reason to repeat.
const SQLITE_MARK: &[u8] = b"malformed database schema (%s)";
/// Linux reads no more of a script's first line.
const SHEBANG_BYTES_MAX: u64 = 256;

/// The file that a shell would run for `name`, apart from this binary.
pub(crate) fn find(name: &OsStr) -> Option<PathBuf> {
    let own = env::current_exe().ok();
    let is_other_program = |path: &PathBuf| {
        path.metadata().is_ok_and(|it| it.is_file() && it.permissions().mode() & 0o111 != 0)
            && path.canonicalize().ok() != own
    };
    match name.as_encoded_bytes().contains(&b'/') {
        true => Some(name.into()).filter(is_other_program),
        false => {
            env::split_paths(&env::var_os("PATH")?).map(|it| it.join(name)).find(is_other_program)
        }
    }
}

/// The interpreter of `program`, if that is a script.
pub(super) fn interpreter(program: &Path) -> Option<PathBuf> {
    let line =
        BufReader::new(File::open(program).ok()?.take(SHEBANG_BYTES_MAX)).lines().next()?.ok()?;
    let mut words = line.strip_prefix("#!")?.split_whitespace();
    find(words.find(|word| !word.ends_with("/env") && !word.starts_with('-'))?.as_ref())
}

/// Whether the file of `program` contains SQLite. The modules that it may load later are not examined.
pub(super) fn bundles_sqlite(program: &Path) -> bool {
    fs::read(program).is_ok_and(|content| memmem::find(&content, SQLITE_MARK).is_some())
}
