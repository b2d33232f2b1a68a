//! Compiles the SQLite amalgamation that ships with `libsqlite3-sys`.

use std::path::PathBuf;

/// See <https://www.sqlite.org/compile.html>.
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

/// Changes to the source: a text that occurs exactly once, and the code to insert before it. Each
/// adds a condition that SQLite has no option for. None affects the file format.
const PATCHES: &[(&str, &str)] = &[
    // The transfer optimization copies raw records. For a row older than one of its columns, the
    // preupdate hook would then report NULL instead of the column's default. `SQLITE_OMIT_XFER_OPT`
    // would also remove it from VACUUM, which needs it to preserve rowids and generated values.
    ("&& xferOptimization(pParse, pTab,", "&& (db->mDbFlags & DBFLAG_Vacuum)!=0 "),
    // With the `automerge` setting, FTS3 and FTS4 merge segments during COMMIT, after the effects
    // of the transaction have been taken. The setting is stored, but never acted on.
    ("&& p->nAutoincrmerge && p->nAutoincrmerge!=0xff", "&& 0 "),
    // In aggregate mode, dbstat reads a whole table without checking for an interrupt.
    (
        "if( pCsr->isAgg ) goto statNextRestart;",
        "if( sqlite3_is_interrupted(pTab->db) ) return SQLITE_INTERRUPT; ",
    ),
];

fn main() -> std::io::Result<()> {
    println!("cargo::rerun-if-changed=build.rs");
    let directory = std::env::var_os("DEP_SQLITE3_INCLUDE")
        .expect("the bundled SQLite source is required; unset LIBSQLITE3_SYS_USE_PKG_CONFIG");
    let mut source = std::fs::read_to_string(PathBuf::from(directory).join("sqlite3.c"))?;
    for (anchor, insertion) in PATCHES {
        let found: Vec<usize> = source.match_indices(anchor).map(|(at, _)| at).collect();
        let [at] = found[..] else { panic!("this SQLite needs a new patch in place of {anchor}") };
        source.insert_str(at, insertion);
    }
    let output = std::env::var_os("OUT_DIR").expect("Cargo sets OUT_DIR");
    let patched = PathBuf::from(output).join("sqlite3.c");
    std::fs::write(&patched, source)?;
    cc::Build::new()
        .file(patched)
        .flags(OPTIONS.iter().map(|option| format!("-D{option}")))
        .warnings(false)
        .link_lib_modifier("+whole-archive")
        .compile("quorate_sqlite");
    Ok(())
}
