//! Compiles the SQLite amalgamation that ships with `libsqlite3-sys`.

use std::path::PathBuf;

/// See <https://www.sqlite.org/compile.html>.
const OPTIONS: &[&str] = &[
    // Replication captures row changes through this hook.
    "SQLITE_ENABLE_PREUPDATE_HOOK",
    // The transfer optimization copies raw records. For a row older than one of its columns, the
    // hook would then report NULL instead of the column's default.
    "SQLITE_OMIT_XFER_OPT",
    // The engine accounts for memory per thread and does not need the process-wide lock.
    "SQLITE_DEFAULT_MEMSTATUS=0",
    // A table can have 2,000 columns, and the engine selects them together with the rowid.
    "SQLITE_MAX_COLUMN=2001",
    // Enabled in the sqlite3 shell, so restored schemas may depend on them.
    "SQLITE_ENABLE_MATH_FUNCTIONS",
    // The rest matches the bundled build of `libsqlite3-sys`.
    "SQLITE_CORE",
    "SQLITE_DEFAULT_FOREIGN_KEYS=1",
    "SQLITE_ENABLE_API_ARMOR",
    "SQLITE_ENABLE_COLUMN_METADATA",
    "SQLITE_ENABLE_DBSTAT_VTAB",
    "SQLITE_ENABLE_FTS3",
    "SQLITE_ENABLE_FTS3_PARENTHESIS",
    "SQLITE_ENABLE_FTS5",
    "SQLITE_ENABLE_RTREE",
    "SQLITE_ENABLE_STAT4",
    "SQLITE_SOUNDEX",
    "SQLITE_THREADSAFE=1",
    "SQLITE_USE_URI",
    "HAVE_ISNAN",
    "HAVE_LOCALTIME_R",
    "HAVE_USLEEP=1",
];

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    let directory = std::env::var_os("DEP_SQLITE3_INCLUDE")
        .expect("the bundled SQLite source is required; unset LIBSQLITE3_SYS_USE_PKG_CONFIG");
    cc::Build::new()
        .file(PathBuf::from(directory).join("sqlite3.c"))
        .flags(OPTIONS.iter().map(|option| format!("-D{option}")))
        .warnings(false)
        .link_lib_modifier("+whole-archive")
        .compile("quorate_sqlite");
}
