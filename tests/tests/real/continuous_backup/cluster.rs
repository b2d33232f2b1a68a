//! `quorate restore-cluster`, encryption, and the pruning of dropped databases.

use std::os::unix::fs::PermissionsExt as _;

use quorate_tests::{add_token, add_user_with_token, quorate};

use super::*;

const RUNBOOK: &str = include_str!("../../../../docs/operations/disaster-recovery.md");

/// A configuration whose shard `usa` is on two servers and owned by the second.
fn world(first: &str, second: &str) -> String {
    let usa = json!({ "servers": [first, second], "owner": second });
    let clusters = json!({ "*": { "servers": ["<NEW_NODE>"] }, "usa": usa });
    json!({ "writeQuorum": "all", "readQuorum": 2, "maxSize": 50, "clusters": clusters })
        .to_string()
}

/// Runs the commands of a section of the runbook, and returns their standard output.
fn follow(store: &Store, section: &str, variables: &[(&str, &str)]) -> String {
    let (_, rest) = RUNBOOK.split_once(&format!("\n## {section}\n")).expect("the section");
    let blocks = rest.split("\n## ").next().unwrap_or(rest).split("```").skip(1).step_by(2);
    let script: String = blocks.map(|block| block.strip_prefix("sh").expect("commands")).collect();
    let script = format!("quorate() {{ \"$BINARY\" \"$@\"; }}\n{script}");
    let mut shell = store.lab.program_command(1, Path::new("bash"));
    shell.args(["-euo", "pipefail", "-c", &script]).current_dir(store.lab.path(""));
    shell.envs(S3_VARIABLES).envs(variables.iter().copied()).env("BACKUP", &store.url);
    let output = shell.env("BINARY", quorate()).output().expect("bash runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).expect("text")
}

fn destroy(nodes: Vec<Node>) {
    for mut node in nodes {
        node.kill();
        fs::remove_dir_all(&node.data).expect("removed");
    }
}

/// Waits until a dry run at a new cluster describes the newest manifest with all of `parts`.
fn await_manifest(store: &Store, flags: &[&str], parts: &[&str]) {
    eventually("the manifest is stored", DEADLINE, || {
        store.run(&[&["restore-cluster", "--dry-run"], flags].concat()).check(0, parts)
    });
}

fn opens(lab: &Lab, node: &Node, token: &str) -> bool {
    let (address, token) = (node.http().expect("an address"), format!("Bearer {token}"));
    lab.inside(1, || exchange(&address, "GET", "/db/demo", &token, "")).expect("a response").0
        == 200
}

fn config(node: &Node, database: &str) -> Value {
    node.get(&format!("/db/{database}")).expect("a response").1["settings"].take()
}

fn rebuild_by_the_runbook(store: &Store) {
    let (lab, recipient) = (store.lab, follow(store, "Prepare", &[]));
    let node = |name: &str, group| {
        store.node(name).with(["--backup-recipient", recipient.trim(), "--group", group])
    };
    let old = with_database_on(lab, ["n1", "n2", "n3"].map(|name| node(name, "old")).into());
    old[0].run_ok(&["db", "create", "world", "--db-config", &lab.file("w", &world("n1", "n2"))]);
    old[0].run_ok(&[
        "db",
        "create",
        "loose",
        "--foreign-keys",
        "off",
        "--statement-timeout",
        "2.5",
    ]);
    old[0].run_ok(&["server", "set-tie-breaker", "n3"]);
    old[0].run_ok(&["sql", "world/usa", "CREATE TABLE cities AS SELECT 'Reno' AS name"]);
    insert_all(&old[0], 0..20);
    let token = add_user_with_token(&old[0], "root", "admin");
    let settings = ["demo", "world", "loose"].map(|name| (name, config(&old[0], name).to_string()));
    let mut new = ["m1", "m2", "m3"].map(|name| node(name, "new"));
    lab.start(&mut new);
    let (data, key) = (new[0].data_dir(), lab.path_string("backup.key"));
    await_current(&old[0]);
    await_manifest(store, &["--data", &data, "--identity", &key], &["tokens: 1"]);
    destroy(old);

    let wrong = lab.path_string("wrong.key");
    lab.run_program(1, Path::new("age-keygen"), &["-o", &wrong]).assert(0, &[]);
    let restore = ["restore-cluster", "--yes", "--data", &data];
    store.run(&restore).assert(1, &["is encrypted"]);
    store.run(&[&restore[..], &["--identity", &wrong]].concat()).assert(1, &["no key given"]);
    let by_group = [&restore[..], &["--identity", &wrong, "--cluster", "production"]].concat();
    store.run(&by_group).assert(1, &["no key given with --identity can decrypt the backup"]);
    new[0].run(&["db", "list"]).assert(0, &["no databases"]);

    let output = follow(store, "Rebuild", &[("QUORATE_DATA", &data)]);
    assert!(output.contains("n1 -> m1, n2 -> m2") && output.contains("preferring m3"), "{output}");
    await_exact_ids(&new, &(0..20).collect());
    new[2].run(&["sql", "world/usa", "SELECT name FROM cities"]).assert(0, &["Reno"]);
    assert_eq!(new[1].query("loose", "PRAGMA foreign_keys"), Ok(vec![json!([0])]));
    for (name, before) in settings {
        assert_eq!(config(&new[0], name).to_string(), before.replace("\"n", "\"m"));
    }
    assert!(opens(lab, &new[1], &token));
    insert_all(&new[0], 20..21);
    store.run(&[&restore[..], &["--identity", &key]].concat()).assert(1, &["has databases"]);
}

#[test]
fn empty_cluster_names_the_backup_of_its_predecessor_until_that_is_restored() {
    let lab = Lab::loopback();
    let store = Store { lab: &lab, url: lab.path_string("store") };
    fs::create_dir(&store.url).expect("a directory");
    let mut old = with_database_on(&lab, vec![store.node("n1")]);
    insert_all(&old[0], 0..3);
    await_current(&old[0]);
    old[0].stop();
    let mut new = [store.node("m1")];
    lab.start(&mut new);
    let conditions = || Ok::<_, String>(new[0].get("/status")?.1["conditions"].to_string());
    let advice = eventually("the condition is listed", DEADLINE, || {
        (0, conditions()?).check(0, &["backup_of_other_cluster", "mounted", "restore-cluster"])
    });
    let id = advice.split("--cluster ").nth(1).and_then(|rest| rest.split('`').next());
    let (id, data) = (id.expect("a cluster"), new[0].data_dir());
    store.run(&["restore-cluster", "--cluster", id, "--yes", "--data", &data]).assert(0, &[]);
    await_exact_ids(&new, &(0..3).collect());
    assert!(!conditions().expect("a status").contains("backup_of_other_cluster"));
}

#[test]
fn runbook_rebuilds_a_cluster_from_an_encrypted_directory() {
    let lab = Lab::loopback();
    let store = Store { lab: &lab, url: lab.path_string("store") };
    fs::create_dir(&store.url).expect("a directory");
    rebuild_by_the_runbook(&store);

    let files = files_under(&lab.path("store"));
    for file in &files {
        // The new cluster may just be renaming a temporary file.
        let (Ok(meta), Ok(content)) = (file.metadata(), fs::read(file)) else { continue };
        assert_eq!(meta.permissions().mode() & 0o777, 0o600, "{file:?}");
        let is_compressed = file.extension().is_some_and(|extension| extension == "zst");
        assert!(!is_compressed || content.starts_with(b"age-") || content.starts_with(b"QRTAGE"));
    }
    let snapshot = files.iter().find(|file| file.extension().is_some_and(|it| it == "age"));
    follow(&store, "Without Quorate", &[("SNAPSHOT", &snapshot.expect("one").to_string_lossy())]);
    assert!(fs::read(lab.path("rescued.sqlite")).expect("a file").starts_with(b"SQLite format 3"));
}

#[test]
fn runbook_rebuilds_a_cluster_from_an_encrypted_bucket() {
    let lab = Lab::loopback();
    let _seaweedfs = start_seaweedfs(&lab);
    rebuild_by_the_runbook(&Store { lab: &lab, url: "s3://backups/cluster".to_owned() });
}

#[test]
fn restore_to_a_time_keeps_later_revocations_and_continues_after_a_failure() {
    let lab = Lab::loopback();
    let store = Store { lab: &lab, url: lab.path_string("store") };
    let old = with_database_on(&lab, vec![store.node("n1").with(["--group", "old"])]);
    let mut new = [lab.named("m1", 1).with(["--group", "new"])];
    lab.start(&mut new);
    let (kept, data) = (add_user_with_token(&old[0], "root", "admin"), new[0].data_dir());
    let revoked = add_token(&old[0], "root", "leaked");
    for name in ["dropped_before", "dropped_after", "broken", "broken_too"] {
        old[0].run_ok(&["db", "create", name]);
        await_current(&old[0]);
        old[0].run_ok(&["sql", name, "CREATE TABLE notes AS SELECT 'a note' AS text"]);
    }
    old[0].run_ok(&["db", "drop", "dropped_before", "--yes"]);
    insert_all(&old[0], 0..5);
    await_current(&old[0]);
    await_manifest(&store, &["--data", &data], &["databases:  4"]);
    let (_, time) = now();
    insert_all(&old[0], 5..10);
    old[0].run_ok(&["db", "drop", "dropped_after", "--yes"]);
    old[0].run_ok(&["db", "create", "created_after"]);
    // The next tenant of that name must not get the former one's rows.
    old[0].run_ok(&["db", "create", "dropped_after"]);
    old[0].run_ok(&["user", "add", "next", "--role", "reader", "--db", "dropped_after"]);
    old[0].run_ok(&["user", "token", "drop", "root", "leaked"]);
    await_current(&old[0]);
    await_manifest(&store, &["--data", &data, "--at", &time], &["tokens: 1"]);
    destroy(old);

    let snapshots = ["broken", "broken_too"].map(|name| {
        let mut files = files_under(&lab.path("store").join(name)).into_iter();
        let file = files.find(|file| file.to_string_lossy().ends_with("sqlite.zst")).expect("one");
        let content = fs::read(&file).expect("readable");
        fs::write(&file, "damaged").expect("written");
        (file, content)
    });
    let restore = ["restore-cluster", "--yes", "--data", &data, "--at", &time];
    store.run(&restore).assert(1, &["restored demo", "2 of 4 databases", "is damaged"]);
    new[0].run(&["status"]).assert(0, &["accepts no writes"]);
    assert!(insert(&new[0], 99).expect("a response").1.to_string().contains("accepts no writes"));
    store.run(&restore[..4]).assert(1, &["another time"]);

    new[0].run_ok(&["db", "create", "broken", "--max-size", "7"]);
    fs::write(&snapshots[0].0, &snapshots[0].1).expect("repaired");
    // A shard that has been restored is not read again.
    let is_segment = |file: &PathBuf| file.to_string_lossy().ends_with(".log.zst");
    for file in files_under(&lab.path("store/demo")).into_iter().filter(is_segment) {
        fs::write(file, "damaged").expect("written");
    }
    store
        .run(&[&restore[..], &["--skip", "broken_too"]].concat())
        .assert(0, &["databases: 3", "the grants for dropped_after"]);
    let users = new[0].run_ok(&["user", "list"]);
    assert!(users.contains("next") && !users.contains("dropped_after"), "{users}");
    let databases = new[0].get("/status").expect("a status").1["databases"].take();
    assert_eq!(databases, json!(["broken", "demo", "dropped_after"]));
    assert_eq!(config(&new[0], "broken")["maxSize"], Value::Null);
    await_exact_ids(&new, &(0..5).collect());
    for name in ["broken", "dropped_after"] {
        new[0].run(&["sql", name, "SELECT text FROM notes"]).assert(0, &["a note"]);
    }
    assert!(opens(&lab, &new[0], &kept) && !opens(&lab, &new[0], &revoked));
}

#[test]
fn runbook_restores_the_lost_cluster_and_not_a_rehearsal_that_has_a_backup() {
    let lab = Lab::loopback();
    let store = Store { lab: &lab, url: lab.path_string("store") };
    let recipient = follow(&store, "Prepare", &[]);
    let start = |name, group| {
        let flags = ["--backup-recipient", recipient.trim(), "--group", group];
        let mut nodes = vec![store.node(name).with(flags)];
        lab.start(&mut nodes);
        nodes
    };
    let flags = ["--backup-recipient", recipient.trim(), "--group", "shop"];
    let old = with_database_on(&lab, vec![store.node("n1").with(flags)]);
    let (id, key) = (old[0].get("/status").expect("a status").1, lab.path_string("backup.key"));
    let origin = format!("restored from: {}", id["cluster"].as_str().expect("an id"));
    insert_all(&old[0], 0..1);
    await_current(&old[0]);
    let rehearsal = start("r1", "rehearsal");
    let flags = ["--data", &rehearsal[0].data_dir(), "--identity", &key];
    await_manifest(&store, &flags, &["databases:  1"]);
    follow(&store, "Rebuild", &[("QUORATE_DATA", flags[1])]);
    await_current(&rehearsal[0]);

    // Neither a cluster of a third group nor the next rehearsal restores it by default.
    let other = start("r2", "other");
    let flags = ["--data", &other[0].data_dir(), "--identity", &key];
    await_manifest(&store, &[&flags[..], &["--cluster", "rehearsal"]].concat(), &["is a copy of"]);
    destroy(rehearsal);
    insert_all(&old[0], 1..2);
    await_current(&old[0]);
    let listed = ["group shop", "group rehearsal", &origin, "1 (demo)", "last write:    20"];
    store.run(&[&["restore-cluster", "--yes"], &flags[..]].concat()).assert(2, &listed);
    destroy(other);
    let again = start("r3", "rehearsal");
    let restore = ["restore-cluster", "--yes", "--data", &again[0].data_dir(), "--identity", &key];
    store.run(&restore).assert(2, &["is a copy of"]);
    destroy(again);

    destroy(old);
    let new = start("m1", "shop");
    let output = follow(&store, "Rebuild", &[("QUORATE_DATA", &new[0].data_dir())]);
    assert!(output.contains("(group shop)"), "{output}");
    await_exact_ids(&new, &(0..2).collect());
}

#[test]
fn database_that_no_manifest_lists_yet_is_reported() {
    let lab = Lab::loopback();
    let store = Store { lab: &lab, url: lab.path_string("store") };
    let old = with_database_on(&lab, vec![store.node("n1").with(["--group", "old"])]);
    let mut new = [lab.named("m1", 1).with(["--group", "new"])];
    lab.start(&mut new);
    let flags = ["--data", &new[0].data_dir()];
    await_manifest(&store, &flags, &["databases:  1"]);
    let manifests = lab.path("store/quorate.manifests");
    let earlier = files_under(&manifests);
    old[0].run_ok(&["db", "create", "late"]);
    await_manifest(&store, &flags, &["databases:  2"]);
    destroy(old);
    for file in files_under(&manifests).into_iter().filter(|file| !earlier.contains(file)) {
        fs::remove_file(file).expect("removed");
    }
    await_manifest(&store, &flags, &["databases:  1", "left out:   late"]);
}

#[test]
fn checks_name_a_database_whose_backup_lacks_the_snapshot_of_its_content() {
    let lab = Lab::loopback();
    let store = Store { lab: &lab, url: lab.path_string("store") };
    let old = with_database_on(&lab, vec![store.node("n1").with(["--group", "old"])]);
    let mut new = [lab.named("m1", 1).with(["--group", "new"])];
    lab.start(&mut new);
    let dry_run = ["restore-cluster", "--dry-run", "--data", &new[0].data_dir()];
    let file = lab.path_string("demo.sqlite");
    old[0].run_ok(&["backup", "demo", &file]);
    old[0].run_ok(&["db", "create", "copy"]);
    await_current(&old[0]);
    let earlier = files_under(&lab.path("store/copy"));
    old[0].run_ok(&["restore", "copy", &file, "--yes"]);
    await_current(&old[0]);
    await_manifest(&store, &dry_run[2..], &["databases:  2"]);
    destroy(old);

    // The state before the upload of the new snapshot.
    fs::remove_dir_all(lab.path("store/quorate.watermarks")).expect("removed");
    let is_snapshot = |file: &PathBuf| file.to_string_lossy().ends_with(".sqlite.zst");
    for file in files_under(&lab.path("store/copy")).into_iter().filter(is_snapshot) {
        if !earlier.contains(&file) {
            fs::remove_file(file).expect("removed");
        }
    }
    let expected = ["copy/main", "a restore replaced the content"];
    store.run(&dry_run).assert(1, &expected);
    store.run(&["backups", "verify", "copy"]).assert(1, &expected);
    store.run(&[&dry_run[..], &["--skip", "copy"]].concat()).assert(0, &[]);

    fs::remove_dir_all(lab.path("store/copy")).expect("removed");
    store.run(&dry_run).assert(1, &["copy/main", "no snapshot"]);
    store.run(&["backups", "verify"]).assert(1, &["copy/main", "no snapshot"]);
}

#[test]
fn only_the_cluster_that_dropped_a_database_prunes_its_backup() {
    let lab = Lab::loopback();
    let store = Store { lab: &lab, url: lab.path_string("store") };
    let start = |name| {
        let node = store.node(name).with(["--group", name, "--backup-retention", "2s"]);
        let node = with_database_on(&lab, vec![node]).remove(0);
        await_current(&node);
        node
    };
    let (other, own) = (start("other"), start("own"));
    let cluster = other.get("/status").expect("a status").1["cluster"].take();
    destroy(vec![other]);
    own.run_ok(&["db", "drop", "demo", "--yes"]);
    let remaining = eventually("the backup is pruned", DEADLINE, || {
        <[Value; 1]>::try_from(store.timelines()).map_err(|all| format!("{all:?}"))
    });
    assert!(remaining[0]["timeline"].to_string().contains(cluster.as_str().expect("an id")));
}

#[test]
fn after_a_rebuild_restore_chooses_the_timeline_with_the_latest_data() {
    let lab = Lab::loopback();
    let store = Store { lab: &lab, url: lab.path_string("store") };
    let old = with_database_on(&lab, vec![store.node("n1")]);
    old[0].run_ok(&["db", "create", "gone"]);
    old[0].run_ok(&["sql", "gone", "CREATE TABLE notes AS SELECT 'a note'"]);
    await_current(&old[0]);
    old[0].run_ok(&["db", "drop", "gone", "--yes"]);
    eventually("the drop is listed", DEADLINE, || {
        old[0].run(&["backups", "list", "gone"]).check(0, &["dropped"])
    });
    destroy(old);

    let mut new = [store.node("m1")];
    lab.start(&mut new);
    new[0].run_ok(&["restore-cluster", "--yes"]);
    let dump = lab.file("dump.sql", "");
    new[0].run(&["restore", "gone", &dump]).assert(1, &["db create gone --from"]);
    new[0].run(&["db", "create", "gone", "--from", &store.url]).assert(2, &["quorate restore"]);
    new[0].run_ok(&["db", "create", "gone"]);
    insert_all(&new[0], 0..3);
    await_current(&new[0]);
    eventually("the rebuild is listed", DEADLINE, || {
        store.run(&["backups", "list", "demo"]).check(0, &["continued"])
    });
    assert_eq!(store.ids(&[]), (0..3).collect());
    store.run(&["restore", "gone", "--yes", "--data", &new[0].data_dir()]).assert(0, &[]);
    new[0].sql("gone", "SELECT * FROM notes").assert(0, &["a note"]);
}
