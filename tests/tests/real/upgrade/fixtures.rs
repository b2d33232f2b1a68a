//! Data directories, backups, batons and feed positions that each release has left behind.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use quorate_core::{ClusterVersion, Versions};
use quorate_tests::{CheckOutput as _, Lab, Node, eventually, files_under};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{DEADLINE, hash, hashes};
use crate::continuous_backup::await_current;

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

fn extract(archive: &Path) -> Lab {
    let (lab, archive) = (Lab::loopback(), archive.display().to_string());
    lab.run_program(1, Path::new("tar"), &["-xf", &archive, "-C", &lab.path_string("")])
        .assert(0, &[]);
    lab
}

fn unpack(version: ClusterVersion) -> (Lab, Expected) {
    let lab = extract(&archive(version));
    let expected = fs::read(lab.path("expected.json")).expect("a fixture");
    (lab, serde_json::from_slice(&expected).expect("JSON"))
}

/// Makes a node write all kinds of files, and returns its [`layout`].
pub(super) fn exercise(lab: &Lab, node: &Node) -> BTreeSet<String> {
    await_current(node);
    node.run_ok(&["db", "create", "again", "--from", &lab.path_string("demo.sqlite")]);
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
fn directory_of_an_unsupported_version_is_refused_and_not_changed() {
    let (lab, _) = unpack(ClusterVersion::NEWEST);
    let mut node = lab.node(1);
    for (format, advice) in
        [("cluster version 200", "run a newer release"), ("15", "`quorate backup`")]
    {
        fs::write(node.data.join("FORMAT"), format!("quorate {format}\n")).expect("written");
        super::assert_refused(&mut node, advice);
    }
}

/// The directory and the backups that a build with cluster version 1 has written.
fn unpack_earlier_build() -> Lab {
    extract(&Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures/earlier-build.tar.xz"))
}

const EARLIER_BUILD: &str = "comes from a build before the first release; export each database";

#[test]
fn directory_of_an_earlier_build_is_refused_and_not_changed() {
    let lab = unpack_earlier_build();
    let mut node = lab.node(1);
    super::assert_refused(&mut node, EARLIER_BUILD);
}

#[test]
fn backup_of_an_earlier_build_is_refused_and_not_changed() {
    for name in ["plain", "encrypted"] {
        let lab = unpack_earlier_build();
        let [store, key, file] = [name, "backup.key", "out.sqlite"].map(|it| lab.path_string(it));
        let before = hashes(&lab.path(name));
        // An operator who moves to a new cluster may well keep the location of the backup.
        let mut node = lab.node(2).with(["--backup-to", &store]);
        node.start();
        lab.await_cluster([&node]);
        // The last state of `tenant` in the plain backup is a snapshot, which states no version.
        for command in [
            &["restore", "demo", "--output", &file][..],
            &["restore", "tenant", "--output", &file],
            &["restore-cluster", "--yes"],
            &["backups", "verify"],
        ] {
            node.run(&[command, &["--from", &store, "--identity", &key]].concat())
                .assert(1, &[EARLIER_BUILD]);
        }
        assert!(!Path::new(&file).exists());
        node.run_ok(&["db", "create", "demo"]);
        await_current(&node);
        for (path, expected) in before {
            assert_eq!(hash(&path), expected, "{} has changed", path.display());
        }
    }
}
