//! Checks the rules of ARCHITECTURE.md that the compiler does not.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

/// The workspace's crates on which the crate in `directory` depends, also in its tests.
fn dependencies(directory: &str) -> BTreeSet<String> {
    let text = fs::read_to_string(Path::new(ROOT).join(directory).join("Cargo.toml")).unwrap();
    let manifest: toml::Table = toml::from_str(&text).unwrap();
    let tables = manifest.iter().filter(|(section, _)| section.ends_with("dependencies"));
    let names = tables.flat_map(|(_, table)| table.as_table().unwrap().keys());
    names.filter_map(|name| name.strip_prefix("quorate-")).map(str::to_owned).collect()
}

/// The Rust files under `directory`, apart from tests.
fn sources(directory: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    let paths = paths.filter(|path| path.file_stem() != Some("tests".as_ref()));
    paths.flat_map(|path| if path.is_dir() { sources(&path) } else { vec![path] }).collect()
}

#[test]
fn each_crate_depends_only_on_the_layers_below_it() {
    let layers: [(&str, &[&str]); 9] = [
        ("core/codec", &[]),
        ("core/raft", &[]),
        ("core/cluster", &["raft"]),
        ("core/sql", &["raft"]),
        ("core", &["raft", "cluster", "sql"]),
        ("io/client", &["raft", "sql"]),
        ("io/libsqlite3", &["client", "sql"]),
        ("sim", &["raft", "cluster", "sql", "core"]),
        ("sim/model", &["raft"]),
    ];
    for (directory, allowed) in layers {
        for name in dependencies(directory).into_iter().filter(|name| name != "codec") {
            assert!(allowed.contains(&name.as_str()), "{directory} depends on quorate-{name}");
        }
    }
}

/// A skipped field reaches a local copy, but is lost when the request is forwarded.
#[test]
fn requests_have_no_skipped_fields() {
    let sources = sources(&Path::new(ROOT).join("core/sql/src"));
    assert!(sources.iter().any(|path| path.ends_with("request.rs")));
    // A `Connection` is encoded only as a baton.
    for path in sources.iter().filter(|path| !path.ends_with("connection/mod.rs")) {
        let text = fs::read_to_string(path).unwrap();
        assert!(!text.contains("serde(skip"), "{} has a skipped field", path.display());
    }
}

/// Whatever is not SQL must be an `Op`. Only the lexer and the engines interpret a statement.
#[test]
fn no_statement_is_recognized_by_its_exact_text() {
    let comparison =
        regex_lite::Regex::new(r"\.sql(\.as_str\(\))? *[=!]=|match [\w.]*\.sql\.as_str").unwrap();
    for directory in ["core/sql/src", "core/src", "io/client/src", "io/src", "server/src"] {
        for path in sources(&Path::new(ROOT).join(directory)) {
            let text = fs::read_to_string(&path).unwrap_or_default();
            let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
            assert_eq!(comparison.find(code).map(|it| it.as_str()), None, "{}", path.display());
        }
    }
}

/// The Markdown files under `directory`, apart from hidden files, build output and dependencies.
fn documents(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).unwrap().map(Result::unwrap);
    let found = entries.flat_map(|entry| match entry.file_name().to_string_lossy().as_ref() {
        name if name.starts_with('.') || ["target", "node_modules"].contains(&name) => Vec::new(),
        _ if entry.file_type().unwrap().is_dir() => documents(&entry.path()),
        _ => Vec::from_iter(Some(entry.path()).filter(|it| it.extension() == Some("md".as_ref()))),
    });
    found.collect()
}

#[test]
fn documents_link_to_files_that_exist() {
    let link = regex_lite::Regex::new(r"\]\(([\w./-]+)[#)]").unwrap();
    let mut checked = 0;
    for path in documents(Path::new(ROOT)) {
        for found in link.captures_iter(&fs::read_to_string(&path).unwrap()) {
            let target = path.with_file_name(&found[1]);
            assert!(target.exists(), "{} links to {}", path.display(), &found[1]);
            checked += 1;
        }
    }
    assert!(checked > 100, "only {checked} links were found");
}

#[test]
fn the_dist_profile_optimizes_every_package() {
    let manifest: toml::Table = toml::from_str(include_str!("../../Cargo.toml")).unwrap();
    let overrides = |profile: &str| manifest["profile"][profile]["package"].as_table().unwrap();
    let (dist, release) = (overrides("dist"), overrides("release"));
    for name in dist.keys().chain(release.keys()) {
        let level = [dist, release].into_iter().find_map(|it| it.get(name)?.get("opt-level"));
        let level = level.and_then(toml::Value::as_integer);
        assert!(level.is_none_or(|it| it >= 2), "optimize {name} in [profile.dist.package]");
    }
}

#[test]
fn the_chart_has_the_version_of_the_crates() {
    let chart = include_str!("../../packaging/helm/quorate/Chart.yaml");
    let lines = format!("\nversion: {0}\nappVersion: {0}\n", env!("CARGO_PKG_VERSION"));
    assert!(chart.contains(&lines), "run packaging/release.sh version=X.Y.Z");
}
