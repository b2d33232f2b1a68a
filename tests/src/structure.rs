//! Checks the rules of ARCHITECTURE.md that the compiler does not.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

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
    let skipped = ["tests", "target"];
    let paths = paths.filter(|path| skipped.iter().all(|it| path.file_stem() != Some(it.as_ref())));
    paths.flat_map(|path| if path.is_dir() { sources(&path) } else { vec![path] }).collect()
}

/// The names of the crates in a top-level folder, and their directories.
fn crates_in(folder: &str) -> BTreeMap<String, String> {
    let names = fs::read_dir(Path::new(ROOT).join(folder)).unwrap();
    let names = names.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let crates = names.map(|name| (name.clone(), format!("{folder}/{name}")));
    crates.filter(|(_, path)| Path::new(ROOT).join(path).join("Cargo.toml").exists()).collect()
}

#[test]
fn each_crate_depends_only_on_the_layers_below_it() {
    let check = |directory: &str, allowed: &[&str]| {
        for name in dependencies(directory).into_iter().filter(|name| name != "codec") {
            assert!(allowed.contains(&name.as_str()), "{directory} depends on quorate-{name}");
        }
    };
    let (core, io) = (crates_in("core"), crates_in("io"));
    let pure = Vec::from_iter(core.keys().map(String::as_str));
    let below_server = Vec::from_iter(core.keys().chain(io.keys()).map(String::as_str));
    core.values().for_each(|directory| check(directory, &pure));
    // The fuzz targets are tests, also of the server's parsers.
    io.values().filter(|it| *it != "io/fuzz").for_each(|it| check(it, &below_server));
    for (directory, below) in [
        ("sim/plan", &[][..]),
        ("sim/checks", &["sim-plan"]),
        ("sim/trace", &["sim-plan", "sim-checks"]),
        ("sim", &["sim-plan", "sim-checks", "sim-trace"]),
    ] {
        check(directory, &[&pure, below].concat());
    }

    check("core/codec", &[]);
    check("core/raft", &[]);
    check("core/cluster", &["raft"]);
    check("core/sql", &["raft"]);
    check("io/text", &[]);
    check("io/client", &["raft", "sql", "text"]);
    check("io/client/libsqlite3", &["client", "sql"]);
    check("server/http", &[]);
    check("server/postgres", &["client", "sql", "text"]);
    check("sim/model", &["raft"]);
}

/// Checks that each module of the crate in `directory` imports only those before it in `order`.
fn check_layers(directory: &str, order: &str) {
    let order = Vec::from_iter(order.split_whitespace());
    let import = regex_lite::Regex::new(r"\bcrate::(?:\{([^;]*)\}|(\w+))").unwrap();
    let root = Path::new(ROOT).join(directory).join("src");
    for path in sources(&root) {
        let module = path.strip_prefix(&root).unwrap().iter().next().unwrap();
        let module = module.to_str().unwrap().trim_end_matches(".rs");
        if ["lib", "main", "test_support"].contains(&module) {
            continue;
        }
        let layer = order.iter().position(|it| *it == module);
        let above = &order[layer.unwrap_or_else(|| panic!("give {module} its layer")) + 1..];
        let text = fs::read_to_string(&path).unwrap();
        let code = text.split("mod tests {").next().unwrap().lines();
        let code = String::from_iter(code.filter(|line| !line.trim_start().starts_with("//")));
        for found in import.captures_iter(&code) {
            let names = found.get(1).or(found.get(2)).unwrap().as_str();
            for name in names.split(',').filter_map(|it| it.trim().split("::").next()) {
                assert!(!above.contains(&name), "{} imports {name}", path.display());
            }
        }
    }
}

#[test]
fn no_module_of_the_server_imports_one_above_it() {
    check_layers(
        "server/service",
        "blob_text clock counted error escape plaintext random secret_file shutdown timeouts own_defaults undo
         admission advice listener api web auth gateway changes hrana postgres native http proxy node",
    );
    check_layers("server", "exit output args api_client commands cli reference");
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
    for directory in ["core", "io", "server"] {
        for path in sources(&Path::new(ROOT).join(directory)) {
            let text = fs::read_to_string(&path).unwrap_or_default();
            let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
            assert_eq!(comparison.find(code).map(|it| it.as_str()), None, "{}", path.display());
        }
    }
}

/// The files under `directory` with an extension, apart from hidden files, build output and dependencies.
fn files(directory: &Path, extension: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).unwrap().map(Result::unwrap);
    let found = entries.flat_map(|entry| match entry.file_name().to_string_lossy().as_ref() {
        name if name.starts_with('.') || ["target", "node_modules"].contains(&name) => Vec::new(),
        _ if entry.file_type().unwrap().is_dir() => files(&entry.path(), extension),
        name if name.ends_with(extension) => vec![entry.path()],
        _ => Vec::new(),
    });
    found.collect()
}

/// The path and the text of each Rust file under `directory`.
fn rust_files(directory: &str) -> Vec<(PathBuf, String)> {
    let paths = files(&Path::new(ROOT).join(directory), ".rs");
    paths.into_iter().map(|path| (path.clone(), fs::read_to_string(path).unwrap())).collect()
}

/// The lifecycle does not know the program that runs on it, so advice belongs to that program.
#[test]
fn the_lifecycle_names_no_command_of_its_host() {
    for (path, text) in rust_files("core/cluster/src") {
        assert!(!text.contains("`quorate "), "{} names a command", path.display());
    }
}

/// A program that embeds a node keeps control of its process.
#[test]
fn a_node_leaves_the_process_to_its_host() {
    let takes = r"process::(exit|abort)|tokio::signal|\be?print(ln)?!|set_hook|set_global_default";
    let takes = regex_lite::Regex::new(takes).unwrap();
    let mut crates = Vec::from_iter(crates_in("io").into_values());
    crates.extend(["server/http", "server/postgres", "server/service"].map(str::to_owned));
    for directory in crates.iter().filter(|it| !["io/client", "io/fuzz"].contains(&it.as_str())) {
        for path in sources(&Path::new(ROOT).join(directory).join("src")) {
            let text = fs::read_to_string(&path).unwrap_or_default();
            let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
            assert_eq!(takes.find(code).map(|it| it.as_str()), None, "{}", path.display());
        }
    }
}

/// Running rustdoc on a crate takes time even if it has no example, so those crates turn it off.
#[test]
fn every_example_in_a_doc_comment_is_tested() {
    let fence = regex_lite::Regex::new(r"^ *//[/!] ```(.*)").unwrap();
    for manifest in files(Path::new(ROOT), "Cargo.toml") {
        if !fs::read_to_string(&manifest).unwrap().contains("doctest = false") {
            continue;
        }
        for path in files(&manifest.with_file_name("src"), ".rs") {
            let text = fs::read_to_string(&path).unwrap();
            let fences =
                text.lines().filter(|it| it.contains("```")).filter_map(|it| fence.captures(it));
            let has_example = fences.step_by(2).any(|it| ["", "rust", "no_run"].contains(&&it[1]));
            assert!(!has_example, "{} has an example that no test runs", path.display());
        }
    }
}

/// On macOS, `fsync` leaves the data in the drive's cache. `File::sync_all` and `File::sync_data` flush it.
#[test]
fn every_sync_flushes_the_drive_on_macos() {
    let weak = regex_lite::Regex::new(r"\bf(data)?sync\(|SQLITE_SYNC_NORMAL").unwrap();
    for (path, text) in ["io", "server"].into_iter().flat_map(rust_files) {
        assert_eq!(weak.find(&text).map(|it| it.as_str()), None, "{}", path.display());
    }
}

#[test]
fn no_filter_stands_for_a_condition() {
    let filter = regex_lite::Regex::new(r"\.filter\(\s*(move )?\|_\|").unwrap();
    for (path, text) in rust_files(".") {
        assert!(!filter.is_match(&text), "{} has a filter that ignores its item", path.display());
    }
}

/// The comment on a rule names the test that shows why it is needed.
#[test]
fn the_tests_that_comments_name_exist() {
    let pattern = |text| regex_lite::Regex::new(text).unwrap();
    let citation = pattern(r"\bTests?:((?:(?:[\s/!,]|and)*`\w+`)+)");
    let (quoted, function) = (pattern(r"`(\w+)`"), pattern(r"\bfn (\w+)"));
    let files = [rust_files("core"), rust_files("sim")].concat();
    let functions = files.iter().flat_map(|(_, text)| function.captures_iter(text));
    let functions = BTreeSet::from_iter(functions.map(|found| found[1].to_owned()));
    let mut checked = 0;
    for (path, text) in &files {
        for names in citation.captures_iter(text) {
            for name in quoted.captures_iter(&names[1]) {
                assert!(functions.contains(&name[1]), "{} names {}", path.display(), &name[1]);
                checked += 1;
            }
        }
    }
    assert!(checked > 100, "only {checked} names were found");
}

#[test]
fn the_tests_that_patches_of_sqlite_name_exist() {
    let sources = String::from_iter(rust_files("io").into_iter().map(|(_, text)| text));
    let mut checked = 0;
    for path in files(&Path::new(ROOT).join("io/sqlite-sys/patches"), ".patch") {
        let text = fs::read_to_string(&path).unwrap();
        for name in text.lines().filter_map(|line| line.strip_prefix("Test: `")?.strip_suffix("`."))
        {
            assert!(sources.contains(&format!("fn {name}(")), "{} names {name}", path.display());
            checked += 1;
        }
    }
    assert!(checked > 30, "only {checked} names were found");
}

/// proptest finds the failures that it has saved by the path of the test's source file. If that file
/// moves, they are silently no longer replayed.
#[test]
fn saved_failures_of_property_tests_belong_to_a_source_file() {
    for path in files(Path::new(ROOT), ".txt") {
        let name = path.with_extension("rs").display().to_string();
        let Some((package, module)) = name.split_once("/proptest-regressions/") else { continue };
        let source = fs::read_to_string(format!("{package}/src/{module}")).unwrap_or_default();
        assert!(source.contains("proptest!"), "move {} along with its test", path.display());
    }
}

/// The anchors of a page's headings, as GitHub derives them.
fn anchors(page: &Path) -> BTreeSet<String> {
    let text = fs::read_to_string(page).unwrap();
    let prose = text.split("```").step_by(2).flat_map(str::lines);
    let headings =
        prose.filter_map(|line| line.strip_prefix('#')?.trim_start_matches('#').strip_prefix(' '));
    let is_kept = |it: &char| it.is_alphanumeric() || " -_".contains(*it);
    headings
        .map(|it| String::from_iter(it.to_lowercase().chars().filter(is_kept)).replace(' ', "-"))
        .collect()
}

#[test]
fn documents_link_to_files_and_headings_that_exist() {
    let link = regex_lite::Regex::new(r"\]\(([\w./-]*)(?:#([\w-]+))?\)").unwrap();
    let mut checked = 0;
    for path in files(Path::new(ROOT), ".md") {
        for found in link.captures_iter(&fs::read_to_string(&path).unwrap()) {
            let target =
                if found[1].is_empty() { path.clone() } else { path.with_file_name(&found[1]) };
            let exists = target.exists()
                && found.get(2).is_none_or(|it| anchors(&target).contains(it.as_str()));
            assert!(exists, "{} links to {}", path.display(), &found[0]);
            checked += 1;
        }
    }
    assert!(checked > 100, "only {checked} links were found");
}

/// Each package of the workspace's dependency graph with its features, as `cargo tree` lists it.
fn resolved_features(arguments: &[&str]) -> BTreeSet<String> {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["tree", "--frozen", "--workspace", "--prefix", "none", "--format", "{p} {f}"]);
    let output = cargo.args(arguments).current_dir(ROOT).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let text = String::from_utf8(output.stdout).unwrap();
    text.lines().map(|line| line.trim_end_matches(" (*)").to_owned()).collect()
}

/// If the tests enabled one more feature of a package, Cargo would compile that package again for them,
/// and all that depend on it. See "Build times" in CONTRIBUTING.md.
#[test]
fn tests_reuse_the_packages_that_cargo_run_has_built() {
    let (running, testing) =
        (resolved_features(&["--edges", "normal,build"]), resolved_features(&[]));
    assert!(running.iter().any(|line| line.starts_with("tokio ")));
    let rebuilt = Vec::from_iter(running.difference(&testing));
    assert!(rebuilt.is_empty(), "dev-dependencies add features to {rebuilt:#?}");
}

#[test]
fn the_dist_profile_optimizes_every_package_that_is_linked() {
    let manifest: toml::Table = toml::from_str(include_str!("../../Cargo.toml")).unwrap();
    let overrides = |profile: &str| manifest["profile"][profile]["package"].as_table().unwrap();
    let (dist, release) = (overrides("dist"), overrides("release"));
    // `quorate-sqlite-sys` replaces all of this package's code.
    for name in dist.keys().chain(release.keys()).filter(|name| *name != "libsqlite3-sys") {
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
