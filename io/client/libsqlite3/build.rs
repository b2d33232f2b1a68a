//! Gives the library SQLite's name, and makes it depend on the system's SQLite by path. The loader then
//! finds there every function that this library does not replace.

use std::env;
use std::path::PathBuf;

/// The unusual spelling lets `quorate-loader` tell this dependency from the program's own.
const FILE: &str = "/././libsqlite3.so.0";
/// The loader expands `$LIB` to the distribution's directory, such as `lib64`; see ld.so(8).
const DEFAULT_DIRECTORY: &str = "/usr/$LIB";

fn main() -> std::io::Result<()> {
    println!("cargo::rerun-if-env-changed=QUORATE_SYSTEM_SQLITE_DIR");
    let path = env::var("QUORATE_SYSTEM_SQLITE_DIR")
        .unwrap_or_else(|_| DEFAULT_DIRECTORY.to_owned())
        + FILE;
    println!("cargo::rustc-env=SYSTEM_SQLITE={path}");
    if env::var("CARGO_CFG_TARGET_OS").is_ok_and(|os| os != "linux") {
        return Ok(());
    }
    // A linker records a dependency under that library's own name, so link an empty one named `path`.
    let empty = PathBuf::from(env::var_os("OUT_DIR").expect("Cargo sets OUT_DIR")).join("empty.so");
    let mut compiler = cc::Build::new().warnings(false).get_compiler().to_command();
    compiler
        .args(["-shared", "-xc", "/dev/null", &format!("-Wl,-soname,{path}"), "-o"])
        .arg(&empty);
    assert!(compiler.status()?.success(), "the C compiler has failed");
    // The library runs a thread, so it must never be unloaded.
    println!("cargo::rustc-cdylib-link-arg=-Wl,-soname,libsqlite3.so.0,-z,nodelete,--no-as-needed");
    println!("cargo::rustc-cdylib-link-arg={}", empty.display());
    Ok(())
}
