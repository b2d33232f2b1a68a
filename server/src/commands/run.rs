//! `quorate run`: starts a program with the client library in place of `libsqlite3.so.0`.

use std::ffi::OsString;
use std::io::ErrorKind;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs, iter};

use clap::Args;

use crate::exit::Failure;

/// The name that Cargo gives the library.
const LIBRARY: &str = "libquorate_sqlite3.so";
/// The name under which programs look for SQLite.
const SONAME: &str = "libsqlite3.so.0";
const SEARCH_PATH: &str = "LD_LIBRARY_PATH";

#[derive(Args, Debug)]
#[command(after_help = "\
Example:
  echo 'url = quorate://db1,db2,db3/shop' > shop.quorate
  quorate run -- sqlite3 shop.quorate 'SELECT count(*) FROM orders'

The program must use the system's shared SQLite library. All other files open as usual.")]
pub(crate) struct Run {
    /// The program and its arguments
    #[arg(required = true, trailing_var_arg = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

/// Replaces this process with the program, so it returns only an error.
pub(crate) fn run(Run { command }: &Run) -> Result<(), Failure> {
    let binary = env::current_exe().map_err(Failure::refused)?;
    let directory = library_directory(binary.parent().unwrap_or(&binary))?;
    let inherited = env::var_os(SEARCH_PATH).filter(|path| !path.is_empty());
    let path = iter::once(directory).chain(inherited.iter().flat_map(env::split_paths));
    let path = env::join_paths(path).map_err(Failure::refused)?;
    let error = Command::new(&command[0]).args(&command[1..]).env(SEARCH_PATH, path).exec();
    Err(Failure::Usage(format!("cannot run {}: {error}", command[0].display())))
}

/// The directory in which the library has SQLite's name: that of an installation, or else one that is
/// created in Cargo's output.
fn library_directory(binaries: &Path) -> Result<PathBuf, Failure> {
    let installed = binaries.with_file_name("lib").join("quorate");
    if installed.join(SONAME).exists() {
        return Ok(installed);
    }
    if !binaries.join(LIBRARY).exists() {
        return Err(Failure::Usage(format!(
            "the client library is not installed in {}; in Quorate's source, run: \
             packaging/install-library.sh {}",
            installed.display(),
            binaries.parent().unwrap_or(binaries).display()
        )));
    }
    let directory = binaries.join("quorate-lib");
    let link =
        |()| std::os::unix::fs::symlink(Path::new("..").join(LIBRARY), directory.join(SONAME));
    match fs::create_dir_all(&directory).and_then(link) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => {
            Err(Failure::Refused(format!("cannot create {}: {error}", directory.display())))
        }
        _ => Ok(directory),
    }
}
