//! A backup includes every write that was acknowledged before it began, or fails.

use std::path::Path;

use quorate_tests::faults::{Fault, FaultyCluster, Role};
use quorate_tests::{CheckOutput as _, Lab, await_exact_ids, insert_all, with_database};

fn row_count(file: &str) -> i64 {
    let copy = rusqlite::Connection::open(file).expect("the backup opens");
    copy.query_row("SELECT count(*) FROM t", [], |row| row.get(0)).expect("a count")
}

#[test]
fn node_whose_copy_is_behind_sends_one_with_every_acknowledged_write() {
    for fault in [Fault::SlowCopies, Fault::HungCopies] {
        let cluster = FaultyCluster::start(fault, Role::Follower);
        let (behind, other) = (cluster.victim(), cluster.healthy().next().expect("a server"));
        let file = format!("{}.sqlite", behind.data_dir());
        cluster.with_fault(|| {
            // Even the slow copy needs more than half a minute to write this.
            other.run_ok(&["sql", "demo", "INSERT INTO t (number) VALUES (randomblob(2000000))"]);
            let output = behind.run(&["backup", "demo", &file]).assert(0, &[]);
            assert_eq!(row_count(&file), 1, "{output}");
        });
    }
}

#[test]
fn backup_without_a_quorum_fails_unless_it_may_be_stale() {
    let lab = Lab::loopback();
    let mut nodes = with_database(&lab, 3);
    insert_all(&nodes[0], 0..3);
    await_exact_ids(&nodes, &(0..3).collect());
    nodes[1].kill();
    nodes[2].kill();
    let file = lab.path_string("demo.sqlite");
    nodes[0].run(&["backup", "demo", &file]).assert(4, &["--allow-stale"]);
    assert!(!Path::new(&file).exists());
    nodes[0].run(&["backup", "demo", &file, "--allow-stale"]).assert(0, &["may lack"]);
    assert_eq!(row_count(&file), 3);
}
