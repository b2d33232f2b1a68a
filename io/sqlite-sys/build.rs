//! Compiles the SQLite amalgamation that ships with `libsqlite3-sys`, with the changes in `patches/`.

use std::path::{Path, PathBuf};
use std::{fs, io};

const PATCHES: &str = "patches";

/// SQLite's compile-time options, which <https://www.sqlite.org/compile.html> describes.
const OPTIONS: &[&str] = &[
    // Replication captures row changes through this hook.
    "SQLITE_ENABLE_PREUPDATE_HOOK",
    // The engine accounts for memory per thread and does not need the process-wide lock.
    "SQLITE_DEFAULT_MEMSTATUS=0",
    // A table can have 2,000 columns, and the engine selects them together with the rowid.
    "SQLITE_MAX_COLUMN=2001",
    // Enabled in the sqlite3 shell, so restored schemas may depend on them.
    "SQLITE_ENABLE_MATH_FUNCTIONS",
    "SQLITE_ENABLE_PERCENTILE",
    "SQLITE_ENABLE_GEOPOLY",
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

/// The limits that an application can lower for its own statements.
#[rustfmt::skip]
const LIMITS: [&str; 8] = [
    "LENGTH", "COLUMN", "EXPR_DEPTH", "COMPOUND_SELECT", "VDBE_OP", "FUNCTION_ARG", "LIKE_PATTERN_LENGTH",
    "TRIGGER_DEPTH",
];

/// Replaces each `DB->aLimit[LIMIT]` by `quorateLimit(DB, LIMIT)`. Unlike a patch, this also covers the
/// checks that a new version of SQLite adds.
/// Test: `lowered_limits_hold_for_their_own_client_only`.
fn redirect_limits(source: &mut String) {
    for limit in LIMITS {
        let access = format!("->aLimit[SQLITE_LIMIT_{limit}]");
        let found: Vec<usize> = source.match_indices(&access).map(|(at, _)| at).collect();
        assert!(!found.is_empty(), "this SQLite does not check the limit {limit}");
        for at in found.into_iter().rev() {
            let start = without_operand(&source[..at]).len();
            let call = format!("quorateLimit({}, SQLITE_LIMIT_{limit})", &source[start..at]);
            source.replace_range(start..at + access.len(), &call);
        }
    }
}

/// Removes the chain of fields at the end of `code`. The chain may start with a call, as in `f(p->a)->b`.
fn without_operand(code: &str) -> &str {
    let code = match code.strip_suffix(')').and_then(|call| call.rsplit_once('(')) {
        Some((function, _arguments)) => function,
        None => code,
    };
    let before = code.trim_end_matches(|c: char| c.is_alphanumeric() || c == '_');
    before.strip_suffix("->").map_or(before, without_operand)
}

/// Applies the patch files in the order of their names. A hunk may have moved, but its context must match.
fn patched(mut source: String) -> io::Result<String> {
    let entries = fs::read_dir(PATCHES)?.map(|entry| Ok(entry?.path()));
    let mut paths = entries.collect::<io::Result<Vec<_>>>()?;
    paths.retain(|path| path.extension().is_some_and(|extension| extension == "patch"));
    paths.sort();
    for path in paths {
        let failure = |error: String| io::Error::other(format!("{}: {error}", path.display()));
        let text = fs::read_to_string(&path)?;
        let patch = diffy::Patch::from_str(&text).map_err(|error| failure(error.to_string()))?;
        source = diffy::apply(&source, &patch).map_err(|error| failure(error.to_string()))?;
    }
    Ok(source)
}

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-changed={PATCHES}");
    let directory = std::env::var_os("DEP_SQLITE3_INCLUDE")
        .expect("the bundled SQLite source is required; unset LIBSQLITE3_SYS_USE_PKG_CONFIG");
    let mut source = patched(fs::read_to_string(Path::new(&directory).join("sqlite3.c"))?)?;
    redirect_limits(&mut source);
    let output = std::env::var_os("OUT_DIR").expect("Cargo sets OUT_DIR");
    let file = PathBuf::from(output).join("sqlite3.c");
    fs::write(&file, source)?;
    // For profile guidance. Unlike `CFLAGS`, this does not rebuild the other C libraries.
    println!("cargo::rerun-if-env-changed=QUORATE_SQLITE_CFLAGS");
    let extra_flags = std::env::var("QUORATE_SQLITE_CFLAGS").unwrap_or_default();
    cc::Build::new()
        .file(file)
        .include(PATCHES)
        .flags(OPTIONS.iter().map(|option| format!("-D{option}")))
        .flags(cfg!(feature = "debug").then_some("-DSQLITE_DEBUG"))
        .flags(extra_flags.split_whitespace())
        // Compilers for ARM would otherwise fuse multiplications with additions, which rounds
        // differently, and make `char` unsigned.
        .flags(["-ffp-contract=off", "-fsigned-char"])
        .warnings(false)
        .link_lib_modifier("+whole-archive")
        .compile("quorate_sqlite");
    Ok(())
}
