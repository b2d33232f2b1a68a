//! Tests of nodes whose disks fill up.

use std::fs::{self, File};
use std::time::Duration;

use quorate_tests::{
    CheckOutput as _, Lab, SETTLE_TIMEOUT, SmallDisk, await_listed_online, eventually,
    with_database,
};

#[test]
fn node_exits_on_a_full_disk_and_rejoins_with_its_state() {
    let lab = Lab::loopback();
    let mut nodes = lab.nodes(3);
    let disk = SmallDisk::mount(&nodes[2].data, 4);
    let before = lab.start(&mut nodes);
    disk.fill();
    // Keep changing the cluster configuration until n3 has used up the space that its log has
    // allocated in advance. That takes a few hundred changes.
    let has_exited = ["set-dynamic", "set-static"].into_iter().cycle().take(2_000).any(|change| {
        eventually("the other nodes keep a quorum", SETTLE_TIMEOUT, || {
            let (code, output) = nodes[0].run(&["server", change, "n2"]);
            if code == 0 { Ok(()) } else { Err(output) }
        });
        !nodes[2].is_running()
    });
    assert!(has_exited, "n3 is still running");
    assert_eq!(nodes[2].exit_code(), 7, "{}", nodes[2].log());
    let log = nodes[2].log();
    assert!(log.contains("No space left") && log.contains(&nodes[2].name), "{log}");
    // Starting on a full disk fails with the same exit code.
    nodes[2].start();
    assert_eq!(nodes[2].exit_code(), 7, "{}", nodes[2].log());
    disk.free();
    nodes[2].start();
    let after = lab.await_cluster(&nodes);
    assert_eq!(after.server("n3").map(|s| &s.id), before.server("n3").map(|s| &s.id));
    assert!(after.version > before.version);
}

#[test]
fn nearly_full_disk_rejects_growth_but_allows_reads_and_drops() {
    let lab = Lab::loopback();
    // On a 64 MB disk, 4 MB are reserved for the logs.
    let disk = SmallDisk::mount(&lab.node(1).data, 64);
    let nodes = with_database(&lab, 1);
    let node = &nodes[0];
    let grow = "INSERT INTO big SELECT randomblob(1000000) FROM (VALUES (1), (2), (3))";
    for (database, statement) in [("demo", "CREATE TABLE big (b)"), ("demo", grow)] {
        assert_eq!(node.sql(database, statement).0, 0);
    }
    node.run_ok(&["db", "create", "other"]);
    assert_eq!(node.sql("other", "CREATE TABLE t (a)").0, 0);
    disk.fill_except(12 << 20);
    eventually("further growth is rejected", Duration::from_secs(60), || {
        let (code, output) = node.sql("demo", grow);
        let is_refused = output.contains("disk") && output.contains("no changes were made");
        if code != 0 && is_refused { Ok(()) } else { Err(output) }
    });
    eventually("reads still work", SETTLE_TIMEOUT, || {
        node.sql("demo", "SELECT count(*) > 3 FROM big").check(0, &[])
    });
    node.run_ok(&["db", "drop", "demo", "--yes"]);
    eventually("writes succeed after the drop", SETTLE_TIMEOUT, || {
        node.sql("other", "INSERT INTO t VALUES (1)").check(0, &[])
    });
}

/// If sorting could use the space reserved for the logs, any reader could crash one node after
/// another.
#[test]
fn oversized_sort_is_rejected_before_the_disk_fills() {
    let lab = Lab::loopback();
    let _disk = SmallDisk::mount(&lab.node(1).data, 64);
    let mut nodes = with_database(&lab, 1);
    assert_eq!(nodes[0].stop(), 0);
    let temp = nodes[0].data.join("tmp");
    fs::create_dir(&temp).expect("a directory");
    nodes[0].temp = Some(temp);
    nodes[0].start();
    lab.await_cluster(&nodes);
    let sort_query = |rows: u32| {
        format!(
            "SELECT length(x) FROM (WITH RECURSIVE n(i) AS (VALUES (1) UNION ALL SELECT i + 1 FROM n \
             WHERE i < {rows}) SELECT hex(randomblob(1000)) AS x FROM n) ORDER BY x LIMIT 1 OFFSET {}",
            rows / 2
        )
    };
    let create_query = |rows: u32| format!("CREATE TABLE sorted AS {}", sort_query(rows));
    for statement in [sort_query(60_000), create_query(60_000)] {
        let (code, output) = nodes[0].sql("demo", &statement);
        assert!(
            code != 0 && output.contains("for the statement's temporary files"),
            "{code} {output}"
        );
    }
    for statement in [sort_query(10_000), create_query(10_000)] {
        nodes[0].run_ok(&["sql", "demo", &statement]);
    }
}

#[test]
fn forced_full_sync_without_disk_space_reports_failure() {
    let lab = Lab::loopback();
    // On a 64 MB disk, an incoming snapshot must leave 4 MB free.
    let disk = SmallDisk::mount(&lab.node(2).data, 64);
    let nodes = with_database(&lab, 2);
    await_listed_online(&nodes[0], 2, SETTLE_TIMEOUT);
    let generation = || {
        let (_, copies) = nodes[1].get("/db/demo/copies")?;
        let on_n2 =
            copies.as_array().and_then(|list| list.iter().find(|copy| copy["server"] == "n2"));
        on_n2.and_then(|copy| copy["generation"].as_u64()).ok_or_else(|| copies.to_string())
    };
    let before = generation().expect("the generation of the copy");
    disk.fill_except(3 << 20);
    let sync_args = ["sync", "demo", "--full", "--force"];
    nodes[1].run(&sync_args).assert(1, &["No space left for the copy"]);
    assert_eq!(generation(), Ok(before));
    disk.free();
    nodes[1].run_ok(&sync_args);
    assert_eq!(generation(), Ok(before + 1));
}

#[test]
fn node_keeps_running_when_its_log_output_cannot_be_written() {
    let lab = Lab::loopback();
    let mut node = lab.node(1);
    node.start_logging_to(File::options().write(true).open("/dev/full").expect("a device"));
    lab.await_cluster([&node]);
    node.run_ok(&["db", "create", "demo"]);
    assert_eq!(node.stop(), 0, "the node must shut down gracefully");
}
