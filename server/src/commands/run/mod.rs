//! `quorate run`: starts a program with the client library in place of `libsqlite3.so.0`.

pub(crate) mod programs;

use std::ffi::{OsStr, OsString};
use std::io::ErrorKind;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use clap::Args;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use quorate_client::pointer_file::{MAP_VARIABLE, Mapping, URL_VARIABLE, is_pointer_name};

use super::shell::sqlite3;
use crate::api_client::NativeTarget;
use crate::args::{Target, parse_database_name};
use crate::exit::Failure;

/// The name that Cargo gives the library.
const LIBRARY: &str = "libquorate_sqlite3.so";
/// The name under which programs look for SQLite.
const SONAME: &str = "libsqlite3.so.0";
/// The library of `quorate-loader`.
const LOADER: &str = "libquorate_loader.so";
/// With an auditing library, glibc sizes the static thread-local storage before it has seen the program's
/// libraries. Its default reserve is too small for some, such as jemalloc, and the program would not start.
const TLS_RESERVE: &str = "glibc.rtld.optional_static_tls=8192";

#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  quorate run -- sqlite3 'quorate://db1,db2/shop?tls' 'SELECT count(*) FROM orders'
  echo 'database = shop' > shop.quorate
  quorate run --url quorate://db1,db2 --tls -- sqlite3 shop.quorate 'SELECT count(*) FROM orders'
  quorate run --url quorate://db1,db2 --tls --map db/production.sqlite3=shop -- bin/rails server

A file with `url = quorate://db1,db2/shop` names its own cluster, and ignores the flags. The program
needs a user's token; it never gets a node's admin token.

The program must load SQLite as a shared library, which still opens all its other files.")]
pub(crate) struct Run {
    /// The program and its arguments
    #[arg(required = true, trailing_var_arg = true, value_name = "COMMAND")]
    command: Vec<OsString>,
    /// Lead a path to DB, DB/SHARD or the database of a pointer file, whatever the program does to the
    /// file at that path. May be repeated
    #[arg(long, value_name = "PATH=DATABASE", value_parser = parse_mapping)]
    map: Vec<(PathBuf, PathBuf)>,
    #[command(flatten)]
    target: Target,
}

fn parse_mapping(text: &str) -> Result<(PathBuf, PathBuf), String> {
    let (path, target) = text.rsplit_once('=').ok_or("expected PATH=DATABASE")?;
    let absolute = |path| std::path::absolute(path).map_err(|error| error.to_string());
    let target = match is_pointer_name(target.as_ref()) {
        true => absolute(target)?,
        false => parse_database_name(target).map(|_| target.into()).map_err(|it| it.to_string())?,
    };
    Ok((absolute(path)?, target))
}

/// Replaces this process with the program, so it returns only an error.
pub(crate) fn run(Run { command, map, target }: &Run) -> Result<(), Failure> {
    let directory = library_directory(&env::current_exe().map_err(Failure::refused)?)?;
    let mut program = Command::new(&command[0]);
    let needs_cluster = target.url().is_some()
        || target.data.is_some()
        || map.iter().any(|(_, target)| target.is_relative());
    match cluster_url(target) {
        Ok(url) => _ = program.env(URL_VARIABLE, url),
        Err(failure) if needs_cluster => return Err(failure),
        // There need not be a node on this machine.
        Err(_) => {}
    }
    if !map.is_empty() {
        let all = map.iter().cloned().map(prepare_mapped).chain(Mapping::inherited());
        program.env(MAP_VARIABLE, Mapping::encode(&Vec::from_iter(all)));
    }
    prepend(&mut program, "LD_AUDIT", directory.join(LOADER).as_ref())?;
    prepend(&mut program, "GLIBC_TUNABLES", TLS_RESERVE.as_ref())?;
    if programs::find(sqlite3::NAME.as_ref()).is_none_or(|it| programs::bundles_sqlite(&it)) {
        prepend(&mut program, "PATH", directory.join("bin").as_ref())?;
    }
    if command[0] != sqlite3::NAME {
        warn_if_unreachable(&command[0]);
    }
    let error = program.args(&command[1..]).exec();
    Err(Failure::Usage(format!("cannot run {}: {error}", command[0].display())))
}

/// Puts `first` at the start of the colon-separated list in `variable`.
fn prepend(program: &mut Command, variable: &str, first: &OsStr) -> Result<(), Failure> {
    let inherited = env::var_os(variable).filter(|list| !list.is_empty());
    let rest = inherited.iter().flat_map(env::split_paths).filter(|it| it != first);
    program.env(
        variable,
        env::join_paths([first.into()].into_iter().chain(rest)).map_err(Failure::refused)?,
    );
    Ok(())
}

fn warn_if_unreachable(name: &OsStr) {
    let file = programs::find(name).map(|file| programs::interpreter(&file).unwrap_or(file));
    if let Some(file) = file.filter(|it| programs::bundles_sqlite(it)) {
        eprintln!(
            "quorate: warning: {} has its own SQLite built in, which cannot open a cluster's database. \
             Use a build or a module that loads {SONAME}; see docs/reference/programs.md",
            file.display()
        );
    }
}

fn prepare_mapped((path, target): (PathBuf, PathBuf)) -> Mapping {
    let mapping = Mapping::prepare(path, target);
    if mapping.had_database {
        eprintln!(
            "quorate: warning: {} holds a local database, which is ignored. Import it with `quorate db create \
             --from` if you have not, and move it away, so that no other program uses it",
            mapping.path.display()
        );
    }
    mapping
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
        ("tls", (options.tls || options.allows_plaintext).then(|| options.tls.to_string())),
        ("tls-ca", tls_ca.map(|file| file.display().to_string())),
        ("token", if options.token_is_local { None } else { options.token }),
    ] {
        let Some(value) = value else { continue };
        let separator = if url.contains('?') { '&' } else { '?' };
        url = format!("{url}{separator}{key}={}", utf8_percent_encode(&value, NON_ALPHANUMERIC));
    }
    Ok(url)
}

/// The directory in which the library has SQLite's name: that of an installation, or else one that is
/// created in Cargo's output.
fn library_directory(binary: &Path) -> Result<PathBuf, Failure> {
    let binaries = binary.parent().unwrap_or(binary);
    let installed = binaries.with_file_name("lib").join("quorate");
    if [SONAME, LOADER].iter().all(|name| installed.join(name).exists()) {
        return Ok(installed);
    }
    if ![LIBRARY, LOADER].iter().all(|name| binaries.join(name).exists()) {
        return Err(Failure::Usage(format!(
            "the client library is not installed in {}; in Quorate's source, run: \
             packaging/install.sh {}",
            installed.display(),
            binaries.parent().unwrap_or(binaries).display()
        )));
    }
    let directory = binaries.join("quorate-lib");
    let shell = Path::new("..").join(binary.file_name().unwrap_or_default());
    for (name, file) in
        [(SONAME, LIBRARY.as_ref()), (LOADER, LOADER.as_ref()), ("bin/sqlite3", shell.as_path())]
    {
        let link =
            |()| std::os::unix::fs::symlink(Path::new("..").join(file), directory.join(name));
        if let Err(error) = fs::create_dir_all(directory.join("bin")).and_then(link)
            && error.kind() != ErrorKind::AlreadyExists
        {
            return Err(Failure::Refused(format!(
                "cannot create {}: {error}",
                directory.display()
            )));
        }
    }
    Ok(directory)
}
