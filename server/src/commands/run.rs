//! `quorate run`: starts a program with the client library in place of `libsqlite3.so.0`.

use std::ffi::OsString;
use std::io::ErrorKind;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs, iter};

use clap::Args;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use crate::api_client::NativeTarget;
use crate::cli::Target;
use crate::exit::Failure;

/// The name that Cargo gives the library.
const LIBRARY: &str = "libquorate_sqlite3.so";
/// The name under which programs look for SQLite.
const SONAME: &str = "libsqlite3.so.0";
const SEARCH_PATH: &str = "LD_LIBRARY_PATH";
/// Gives the library the cluster of the pointer files that name only a database.
const LIBRARY_URL: &str = "QUORATE_LIBRARY_URL";

#[derive(Args, Debug)]
#[command(after_help = "\
Example:
  echo 'database = shop' > shop.quorate
  quorate run --url quorate://db1,db2 -- sqlite3 shop.quorate 'SELECT count(*) FROM orders'

A file with `url = quorate://db1,db2/shop` names its own cluster, and ignores the flags. The program
needs a user's token; it never gets a node's admin token.

The program must use the system's shared SQLite library. All other files open as usual.")]
pub(crate) struct Run {
    /// The program and its arguments
    #[arg(required = true, trailing_var_arg = true, value_name = "COMMAND")]
    command: Vec<OsString>,
    #[command(flatten)]
    target: Target,
}

/// Replaces this process with the program, so it returns only an error.
pub(crate) fn run(Run { command, target }: &Run) -> Result<(), Failure> {
    let binary = env::current_exe().map_err(Failure::refused)?;
    let directory = library_directory(binary.parent().unwrap_or(&binary))?;
    let inherited = env::var_os(SEARCH_PATH).filter(|path| !path.is_empty());
    let path = iter::once(directory).chain(inherited.iter().flat_map(env::split_paths));
    let path = env::join_paths(path).map_err(Failure::refused)?;
    let mut program = Command::new(&command[0]);
    match cluster_url(target) {
        Ok(url) => _ = program.env(LIBRARY_URL, url),
        Err(failure) if target.url().is_some() || target.data.is_some() => return Err(failure),
        // There need not be a node on this machine.
        Err(_) => {}
    }
    let error = program.args(&command[1..]).env(SEARCH_PATH, path).exec();
    Err(Failure::Usage(format!("cannot run {}: {error}", command[0].display())))
}

/// The servers and credentials of `target` as one URL.
fn cluster_url(target: &Target) -> Result<String, Failure> {
    let options = NativeTarget::find(target)?.options;
    let mut url = target.cluster_url().unwrap_or_else(|| {
        let servers = options.servers.iter().map(|(host, port)| match host.contains(':') {
            true => format!("[{host}]:{port}"),
            false => format!("{host}:{port}"),
        });
        format!("quorate://{}", Vec::from_iter(servers).join(","))
    });
    let tls_ca = options.tls_ca.map(std::path::absolute).transpose().map_err(Failure::refused)?;
    for (key, value) in [
        ("tls", Some(options.tls.to_string())),
        ("tls-ca", tls_ca.map(|file| file.display().to_string())),
        ("token", options.token.filter(|_| !options.token_is_local)),
    ] {
        let Some(value) = value else { continue };
        let separator = if url.contains('?') { '&' } else { '?' };
        url = format!("{url}{separator}{key}={}", utf8_percent_encode(&value, NON_ALPHANUMERIC));
    }
    Ok(url)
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
             packaging/install.sh {}",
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
