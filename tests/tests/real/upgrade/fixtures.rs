//! Data directories, backups, batons and feed positions that each release has left behind.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use quorate_node::{ClusterVersion, Versions};
use quorate_tests::{CheckOutput as _, Lab, Node, eventually, files_under};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{DEADLINE, hashes};
use crate::continuous_backup::await_current;

/// The only write that the data directory has, and the exported `demo.sqlite` lacks.
pub(super) const LAST_WRITE: &str = "INSERT INTO vectors VALUES (vector32('[-1, 0]'))";

/// What the recording release has observed.
#[derive(Serialize, Deserialize)]
pub(super) struct Expected {
    /// Holds wherever the data and the users are restored.
    pub(super) content: Vec<Exchange>,
    /// Uses a baton, a session or a position of the original cluster.
    pub(super) continuations: Vec<Exchange>,
    /// The result of [`exercise`].
    pub(super) files: BTreeSet<String>,
}

/// A request, and the part of its response at `pointer`.
#[derive(Serialize, Deserialize)]
pub(super) struct Exchange {
    pub(super) authorization: String,
    pub(super) path: String,
    pub(super) body: Value,
    pub(super) pointer: String,
    pub(super) expected: Value,
}

impl Exchange {
    fn repeat(&self, lab: &Lab, node: &Node) {
        let Self { authorization, path, body, pointer, expected } = self;
        let response = eventually(path, DEADLINE, || send(lab, node, authorization, path, body));
        let found = response.pointer(pointer).is_some_and(|found| includes(found, expected));
        assert!(found, "{path} {body}: expected {expected} in {response}");
    }
}

/// Equality, except that a later release may add keys.
fn includes(found: &Value, expected: &Value) -> bool {
    match (found, expected) {
        (_, Value::Object(keys)) => keys.iter().all(|(key, it)| includes(&found[key], it)),
        (Value::Array(a), Value::Array(b)) => {
            a.len() == b.len() && a.iter().zip(b).all(|(a, b)| includes(a, b))
        }
        _ => found == expected,
    }
}

/// Posts `body`, or gets `path` if that is null.
pub(super) fn send(
    lab: &Lab,
    node: &Node,
    authorization: &str,
    path: &str,
    body: &Value,
) -> Result<Value, String> {
    let address = node.http()?;
    lab.inside(1, || super::request(&address, authorization, path, body))
}

pub(super) fn archive(version: ClusterVersion) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("fixtures/{version}/cluster.tar.xz"))
}

/// The fixture's node, which backs up to the directory `store`.
pub(super) fn node_of(lab: &Lab, store: &str) -> Node {
    lab.node(1).with([
        "--zone",
        "east",
        "--backup-interval",
        "200ms",
        "--backup-to",
        &lab.path_string(store),
    ])
}

fn unpack(version: ClusterVersion) -> (Lab, Expected) {
    let (lab, archive) = (Lab::loopback(), archive(version).display().to_string());
    lab.run_program(1, Path::new("tar"), &["-xf", &archive, "-C", &lab.path_string("")])
        .assert(0, &[]);
    let expected = fs::read(lab.path("expected.json")).expect("a fixture");
    (lab, serde_json::from_slice(&expected).expect("JSON"))
}

/// Makes a node write all kinds of files, and returns its [`layout`].
pub(super) fn exercise(lab: &Lab, node: &Node) -> BTreeSet<String> {
    await_current(node);
    // `db create --from` needs an upgrade to be finalized.
    node.run_ok(&["db", "create", "again"]);
    node.run_ok(&["restore", "again", &lab.path_string("demo.sqlite"), "--yes"]);
    for database in ["demo", "again"] {
        node.run_ok(&["sql", database, "UPDATE t SET x = x + 1"]);
        node.run_ok(&["verify", database]);
    }
    node.run_ok(&["backups", "snapshot", "demo"]);
    await_current(node);
    layout(lab, node)
}

/// The paths of the files in `directory`, with `#` for numbers and ids.
fn kinds_of_files(lab: &Lab, directory: &Path) -> BTreeSet<String> {
    let variable =
        regex_lite::Regex::new(r"\b(demo|tenant|again|dropped)\b|\w*\d\w*([-.:_]+\w*\d\w*)*")
            .expect("valid");
    let files = files_under(directory);
    let names = files.iter().filter_map(|path| path.strip_prefix(lab.path("")).ok()?.to_str());
    names.map(|it| variable.replace_all(it, "#").into_owned()).collect()
}

/// The kinds of files in the data directory and the backup, followed by the directory's version and the
/// keys of `node.json`.
fn layout(lab: &Lab, node: &Node) -> BTreeSet<String> {
    let mut layout =
        &kinds_of_files(lab, &node.data) | &kinds_of_files(lab, &lab.path("encrypted"));
    let read = |name| fs::read_to_string(node.data.join(name)).expect(name);
    layout.extend(read("FORMAT").lines().next().map(str::to_owned));
    let info: BTreeMap<String, Value> = serde_json::from_str(&read("node.json")).expect("JSON");
    layout.extend(info.keys().map(|key| format!("node.json: {key}")));
    layout
}

#[test]
fn directory_of_a_supported_release_is_continued_without_new_kinds_of_files() {
    for version in
        ClusterVersion::of_releases().filter(|version| Versions::SUPPORTED.contains(*version))
    {
        let (lab, mut expected) = unpack(version);
        // Whether an import leaves a segment depends on timing. The other backup has one.
        let plain = kinds_of_files(&lab, &lab.path("plain"));
        let segments = plain.iter().filter(|kind| kind.contains("/log/"));
        expected.files.extend(segments.map(|kind| kind.replacen("plain", "encrypted", 1)));
        let mut node = node_of(&lab, "encrypted");
        node.start();
        expected
            .continuations
            .iter()
            .chain(&expected.content)
            .for_each(|it| it.repeat(&lab, &node));
        exercise(&lab, &node);
        // Temporary files come and go.
        let await_additions = |additions: &[&str]| {
            eventually("the earlier release knows all other files", DEADLINE, || {
                let found = &layout(&lab, &node) - &expected.files;
                found.iter().eq(additions).then_some(()).ok_or(format!("{found:?}"))
            });
        };
        await_additions(&[]);
        fs::write(node.data.join("ungated.json"), "{}").expect("written");
        await_additions(&["#/ungated.json"]);
    }
}

#[test]
fn directory_of_a_supported_release_opens_whole() {
    for version in
        ClusterVersion::of_releases().filter(|version| Versions::SUPPORTED.contains(*version))
    {
        let (lab, _) = unpack(version);
        let mut node = node_of(&lab, "encrypted");
        let files = |node: &Node| {
            (BTreeSet::from_iter(node.copy_dirs()), hashes(&node.data.join("backup")))
        };
        let before = files(&node);
        node.start();
        node.run_ok(&["status", "--wait"]);
        node.run(&["upgrade", "status"]).assert(0, &[&format!("cluster version {version};")]);
        node.run(&["user", "list"]).assert(0, &["root", "app", "ten*"]);
        node.run(&["key", "list"]).assert(0, &["signer"]);
        for database in ["demo", "tenant"] {
            node.run_ok(&["verify", database]);
        }
        assert_eq!(files(&node), before, "a copy was replaced, or an archive changed");

        node.run_ok(&["db", "create", "again"]);
        node.run_ok(&["restore", "again", &lab.path_string("demo.sqlite"), "--yes"]);
        node.run_ok(&["sql", "again", LAST_WRITE]);
        let dump = |database| node.run_with(&["shell", database], &[], ".dump\n").assert(0, &[]);
        assert_eq!(dump("demo"), dump("again"));
    }
}

#[test]
fn backups_of_every_release_rebuild_a_cluster() {
    for (version, store) in
        ClusterVersion::of_releases().flat_map(|it| [(it, "plain"), (it, "encrypted")])
    {
        let (lab, expected) = unpack(version);
        let mut node = lab.node(2).with(["--zone", "east"]);
        node.start();
        lab.await_cluster([&node]);
        let [store, key, file] = [store, "backup.key", "demo.sqlite"].map(|it| lab.path_string(it));
        node.run_ok(&["restore-cluster", "--yes", "--from", &store, "--identity", &key]);
        expected.content.iter().for_each(|it| it.repeat(&lab, &node));
        node.run_ok(&["restore", "demo", &file, "--yes"]);
        expected.content.iter().for_each(|it| it.repeat(&lab, &node));
    }
}

#[test]
fn backups_of_every_release_are_listed_and_restored_before_a_transaction() {
    for version in ClusterVersion::of_releases() {
        let (lab, _) = unpack(version);
        let [store, file] = ["plain", "before.sqlite"].map(|it| lab.path_string(it));
        let run = |line: &str| {
            let args = Vec::from_iter(line.split(' ').chain(["--from", &store]));
            lab.run_with(1, &args, &[], "").assert(0, &[])
        };
        let listed = run("backups transactions demo --since 2020-01-01 --table large --json");
        let listed: Value = serde_json::from_str(&listed).expect("JSON");
        let deletion = &listed[1];
        assert_eq!(deletion["tables"]["large"]["deleted"], 49, "{listed}");
        assert_eq!(deletion["whole_entry"], version < ClusterVersion::SAFE_DEFAULTS);
        let id = deletion["id"].as_str().expect("an ID");
        run(&format!("restore demo --before {id} --output {file}"));
        let restored = rusqlite::Connection::open(&file).expect("a database");
        let rows = restored.query_row("SELECT count(*) FROM large", [], |row| row.get(0));
        assert_eq!(rows, Ok(50));
    }
}

#[test]
fn directory_of_an_unsupported_version_is_refused_and_not_changed() {
    let (lab, _) = unpack(ClusterVersion::NEWEST);
    let mut node = lab.node(1);
    for (number, advice) in [(200, "run a newer release"), (15, "one release at a time")] {
        fs::write(node.data.join("FORMAT"), format!("quorate cluster version {number}\n"))
            .expect("written");
        super::assert_refused(&mut node, advice);
    }
}
