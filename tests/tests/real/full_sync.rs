//! Full sync: a missing or corrupt copy is fetched from another server while writes continue, and
//! the old copy is archived only after its replacement is complete.

use std::os::unix::fs::FileExt as _;
use std::time::Duration;

use quorate_tests::{
    CheckOutput as _, Lab, Node, SETTLE_TIMEOUT, await_big_rows, await_exact_ids,
    await_listed_online, copy_dir, eventually, insert_big_rows, with_big_rows,
};
use serde_json::json;

/// Waits until all three copies are online and have `rows` rows.
fn await_all_rows(nodes: &[Node], rows: i64) {
    await_listed_online(&nodes[0], 3, SETTLE_TIMEOUT);
    await_big_rows(nodes, rows, SETTLE_TIMEOUT);
}

/// Waits until `node` has one archived copy and `live` copies in use.
#[track_caller]
fn await_archived(node: &Node, live: usize, timeout: Duration) {
    eventually("the old copy is archived and replaced", timeout, || {
        let dirs = (node.archived_copies(), node.copy_dirs());
        if (dirs.0.len(), dirs.1.len()) == (1, live) { Ok(()) } else { Err(format!("{dirs:?}")) }
    });
}

#[test]
fn missing_or_corrupt_copy_is_replaced_while_writes_continue() {
    let lab = Lab::loopback();
    let mut nodes = with_big_rows(&lab, 2000);
    await_all_rows(&nodes, 2000);
    // A missing copy.
    assert_eq!(nodes[2].stop(), 0);
    for copy in nodes[2].copy_dirs() {
        std::fs::remove_dir_all(copy).expect("removed");
    }
    nodes[2].start();
    insert_big_rows(&nodes[0], 2000, 500);
    await_all_rows(&nodes, 2500);
    let log = nodes[2].log();
    assert!(log.contains("the database file is missing"), "{log}");
    assert!(nodes[2].archived_copies().is_empty(), "a missing copy leaves nothing to archive");
    // A corrupt copy is archived, not deleted.
    assert_eq!(nodes[2].stop(), 0);
    let live = nodes[2].copy_dirs();
    assert_eq!(live.len(), 1, "{live:?}");
    std::fs::write(live[0].join("copy.sqlite"), b"this is no database").expect("written");
    nodes[2].start();
    insert_big_rows(&nodes[1], 2500, 500);
    await_all_rows(&nodes, 3000);
    await_archived(&nodes[2], 1, Duration::from_secs(10));
    let archived = nodes[2].archived_copies().remove(0).join("copy.sqlite");
    assert_eq!(std::fs::read(archived).expect("kept"), b"this is no database");
    await_exact_ids(&nodes, &[].into());
}

#[test]
fn damaged_page_of_a_donor_is_not_copied() {
    let lab = Lab::loopback();
    let mut nodes = with_big_rows(&lab, 500);
    await_all_rows(&nodes, 500);
    // Followers are the preferred donors.
    let owner = super::proxy::owner(&mut nodes).name.clone();
    nodes.sort_by_key(|node| node.name != owner);
    let (donor, receiver) = (&nodes[1], &nodes[2]);
    let full_sync = |node: &Node| {
        node.run_ok(&["sync", "demo", "--full", "--force"]);
        await_archived(node, 1, SETTLE_TIMEOUT);
        await_listed_online(&nodes[0], 3, SETTLE_TIMEOUT);
    };
    let back_up = |node: &Node| {
        let backup = lab.path_string("backup.sqlite");
        let _ = std::fs::remove_file(&backup);
        node.run(&["backup", "demo", &backup])
    };
    let await_equal = || {
        eventually("all copies are equal", SETTLE_TIMEOUT, || {
            let (code, output) = nodes[0].run(&["verify", "demo"]);
            if code == 0 { Ok(()) } else { Err(output) }
        });
    };
    // A fresh copy has all its pages in the file, and none in the WAL.
    full_sync(donor);
    // Otherwise the automatic comparison of the fresh copy may find the damage before the backup.
    await_equal();
    let damage = || {
        let file = std::fs::OpenOptions::new().write(true).open(donor.newest_copy());
        file.and_then(|file| file.write_all_at(&[0xff; 4096], 100 * 4096)).expect("written");
    };
    damage();
    eventually("the backup reports the damage", SETTLE_TIMEOUT, || {
        let (code, output) = back_up(donor);
        if code == 1 && output.contains("damaged page") { Ok(()) } else { Err(output) }
    });
    eventually("the damaged copy is replaced", SETTLE_TIMEOUT, || {
        let archived = donor.archived_copies();
        if archived.len() == 2 { Ok(()) } else { Err(format!("{archived:?}")) }
    });
    await_listed_online(&nodes[0], 3, SETTLE_TIMEOUT);

    damage();
    full_sync(receiver);
    // Check the file itself, because a query would find the damage and replace the copy.
    eventually("the receiver's copy is intact", SETTLE_TIMEOUT, || match back_up(receiver) {
        (0, _) => Ok(()),
        (_, output) => Err(output),
    });
    await_all_rows(&nodes, 500);
    await_equal();
}

#[test]
fn file_of_another_database_is_not_accepted_as_a_copy() {
    let lab = Lab::loopback();
    let mut nodes = with_big_rows(&lab, 500);
    await_all_rows(&nodes, 500);
    nodes[0].run_ok(&["db", "create", "other"]);
    // Same schema, more rows: only the file's metadata distinguishes it from the correct one.
    for sql in [
        "CREATE TABLE big (id INTEGER PRIMARY KEY, v TEXT)",
        "WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 900) \
         INSERT INTO big SELECT i, hex(randomblob(1000)) FROM n",
    ] {
        nodes[0].execute("other", sql).unwrap();
    }
    await_listed_online(&nodes[0], 6, SETTLE_TIMEOUT);
    assert_eq!(nodes[2].stop(), 0);
    let live = nodes[2].copy_dirs();
    let [demo, other] = live.as_slice() else { panic!("{live:?}") };
    assert!(demo.ends_with("shards/1/1") && other.ends_with("shards/2/1"), "{live:?}");
    std::fs::remove_dir_all(demo).expect("removed");
    copy_dir(other, demo);
    nodes[2].start();
    await_archived(&nodes[2], 2, SETTLE_TIMEOUT);
    let log = nodes[2].log();
    assert!(log.contains("the database file belongs to a different shard: found log 2"), "{log}");
    await_exact_ids(&nodes, &[].into());
    assert_eq!(nodes[2].query("demo", "SELECT count(*) FROM big"), Ok(vec![json!([500])]));
}

#[test]
fn sync_command_forces_a_full_sync_and_backup_writes_a_sqlite_file() {
    let lab = Lab::loopback();
    let nodes = with_big_rows(&lab, 500);
    await_all_rows(&nodes, 500);
    nodes[1].run(&["sync", "demo"]).assert(0, &["demo/main is up to date"]);
    nodes[1].run(&["sync", "demo", "--full"]).assert(0, &["is up to date"]);
    assert_eq!(nodes[1].copy_dirs().len(), 1);
    nodes[1].run(&["sync", "demo", "--full", "--force"]).assert(0, &["starting a full sync"]);
    await_archived(&nodes[1], 1, Duration::from_secs(10));
    await_all_rows(&nodes, 500);
    nodes[1].run_ok(&["verify", "demo"]);
    let (code, output) = nodes[1].run(&["sync", "other"]);
    assert!(code != 0 && output.contains("there is no database 'other'"), "{code} {output}");
    let (code, output) = nodes[1].run(&["sync", "demo", "--shard", "no"]);
    assert!(code != 0 && output.contains("no shard 'no'"), "{code} {output}");
    let (code, output) = nodes[1].post("/db/demo/sync?shard=no", &json!({})).expect("a response");
    assert!(code == 404 && output.to_string().contains("no shard 'no'"), "{code} {output}");
    // Backups, and their error cases.
    let file = lab.path_string("demo.sqlite");
    let (code, output) = nodes[1].run(&["backup", "demo", &file]);
    assert!(code == 0 && !output.contains("warning"), "{code} {output}");
    let content = std::fs::read(&file).expect("the backup exists");
    assert!(content.starts_with(b"SQLite format 3\0"), "{} bytes", content.len());
    assert!(content.len() > 500 * 2000, "{} bytes", content.len());
    nodes[1].run(&["backup", "demo", &file]).assert(2, &["already exists"]);
    let (code, output) = nodes[1].run(&["backup", "other", "x.sqlite"]);
    assert!(code != 0 && output.contains("there is no database 'other'"), "{code} {output}");
    let (code, output) = nodes[1].run(&["backup", "demo/no", "x.sqlite"]);
    assert!(code != 0 && output.contains("no shard 'no'"), "{code} {output}");
}
