//! Full disks and corrupt logs.

use std::fs::{self, File};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use quorate_tests::{Lab, Node, eventually};

use super::databases::{SETTLE, data, ids, sql, with_database};
use super::returning::copy;

/// A small tmpfs, unmounted when dropped.
struct SmallDisk(PathBuf);

impl SmallDisk {
    fn mount(at: &Path, megabytes: u64) -> Self {
        fs::create_dir_all(at).expect("a directory");
        let options = format!("size={megabytes}m,mode=700");
        let mounted = Command::new("mount")
            .args(["-t", "tmpfs", "-o", &options, "quorate-test"])
            .arg(at)
            .status();
        assert!(mounted.is_ok_and(|s| s.success()), "this test mounts a tmpfs: run it as root");
        Self(at.to_owned())
    }

    /// Uses up all free space.
    fn fill(&self) {
        let file = self.0.join("lost+found");
        let _ = fs::write(&file, vec![1; 8 << 20]);
        let full = fs::write(self.0.join("more"), vec![1; 64 << 10]);
        let _ = fs::remove_file(self.0.join("more"));
        assert!(full.is_err(), "the disk must be full");
    }

    /// Uses up all free space except `left` bytes.
    fn fill_but(&self, left: u64) {
        let disk = rustix::fs::statvfs(&self.0).expect("a file system");
        let taken = (disk.f_bavail * disk.f_frsize).checked_sub(left).expect("enough free space");
        let taken = usize::try_from(taken).expect("a small disk");
        fs::write(self.0.join("lost+found"), vec![1; taken]).expect("the filler file is written");
    }

    fn free(&self) {
        fs::remove_file(self.0.join("lost+found")).expect("removed");
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(&self.0).status();
    }
}

#[test]
fn node_exits_on_a_full_disk_and_rejoins_with_its_state() {
    let lab = Lab::loopback();
    let mut nodes = lab.nodes(3);
    let disk = SmallDisk::mount(&nodes[2].data, 4);
    nodes.iter_mut().for_each(Node::start);
    let before = lab.one_cluster(&nodes);
    disk.fill();
    // Keep changing the cluster configuration until n3 cannot append to its log.
    let data = nodes[0].data.display().to_string();
    let mut changes = ["set-dynamic", "set-static"].into_iter().cycle();
    eventually("n3 exits", Duration::from_secs(90), || {
        let change = changes.next().unwrap_or_default();
        let (code, said) = lab.run(1, &["server", change, "n2", "--data", &data]);
        assert_eq!(code, 0, "the other nodes must keep a quorum: {said}");
        if nodes[2].is_running() { Err("still running".to_owned()) } else { Ok(()) }
    });
    assert_eq!(nodes[2].exit_code(), 7, "{}", nodes[2].log());
    let log = nodes[2].log();
    assert!(log.contains("No space left") && log.contains(&nodes[2].name), "{log}");
    // Starting on a full disk fails with the same exit code.
    nodes[2].start();
    assert_eq!(nodes[2].exit_code(), 7, "{}", nodes[2].log());
    disk.free();
    nodes[2].start();
    let after = lab.one_cluster(&nodes);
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
        assert_eq!(sql(&lab, node, database, statement).0, 0);
    }
    let (code, said) = lab.run(1, &["db", "create", "other", "--data", &data(node)]);
    assert_eq!(code, 0, "{said}");
    assert_eq!(sql(&lab, node, "other", "CREATE TABLE t (a)").0, 0);
    disk.fill_but(12 << 20);
    eventually("further growth is rejected", Duration::from_secs(60), || {
        let (code, said) = sql(&lab, node, "demo", grow);
        if code != 0 && said.contains("nearly full") { Ok(()) } else { Err(said) }
    });
    eventually("reads still work", SETTLE, || {
        let (code, said) = sql(&lab, node, "demo", "SELECT count(*) > 3 FROM big");
        if code == 0 { Ok(()) } else { Err(said) }
    });
    let (code, said) = lab.run(1, &["db", "drop", "demo", "--data", &data(node)]);
    assert_eq!(code, 0, "{said}");
    eventually("writes succeed after the drop", SETTLE, || {
        let (code, said) = sql(&lab, node, "other", "INSERT INTO t VALUES (1)");
        if code == 0 { Ok(()) } else { Err(said) }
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
    lab.one_cluster(&nodes);
    let sorts = |rows: u32| {
        format!(
            "SELECT length(x) FROM (WITH RECURSIVE n(i) AS (VALUES (1) UNION ALL SELECT i + 1 FROM n \
             WHERE i < {rows}) SELECT hex(randomblob(1000)) AS x FROM n) ORDER BY x LIMIT 1 OFFSET {}",
            rows / 2
        )
    };
    let creates = |rows: u32| format!("CREATE TABLE sorted AS {}", sorts(rows));
    for statement in [sorts(60_000), creates(60_000)] {
        let (code, said) = sql(&lab, &nodes[0], "demo", &statement);
        assert!(code != 0 && said.contains("for the statement's temporary files"), "{code} {said}");
    }
    for statement in [sorts(10_000), creates(10_000)] {
        let (code, said) = sql(&lab, &nodes[0], "demo", &statement);
        assert_eq!(code, 0, "{said}");
    }
}

#[test]
fn forced_full_sync_without_disk_space_reports_failure() {
    let lab = Lab::loopback();
    // On a 64 MB disk, an incoming snapshot must leave 4 MB free.
    let disk = SmallDisk::mount(&lab.node(2).data, 64);
    let nodes = with_database(&lab, 2);
    eventually("both copies are online", SETTLE, || {
        let (_, list) = lab.run(1, &["db", "list", "--data", &data(&nodes[0])]);
        if list.matches("ONLINE").count() == 2 { Ok(()) } else { Err(list) }
    });
    let live = || {
        let (_, copies) = nodes[1].get("/db/demo/copies")?;
        let own = copies.as_array().and_then(|all| all.iter().find(|copy| copy["server"] == "n2"));
        own.and_then(|copy| copy["generation"].as_u64()).ok_or_else(|| copies.to_string())
    };
    let before = live().expect("the generation of the copy");
    disk.fill_but(3 << 20);
    let order = ["sync", "demo", "--full", "--force", "--data", &data(&nodes[1])];
    let (code, said) = lab.run(1, &order);
    assert!(code == 1 && said.contains("No space left for the copy"), "{code} {said}");
    assert_eq!(live(), Ok(before));
    disk.free();
    let (code, said) = lab.run(1, &order);
    assert_eq!(code, 0, "{said}");
    assert_eq!(live(), Ok(before + 1));
}

#[test]
fn node_keeps_running_when_its_log_output_cannot_be_written() {
    let lab = Lab::loopback();
    let mut node = lab.node(1);
    node.start_printing_to(File::options().write(true).open("/dev/full").expect("a device"));
    lab.one_cluster([&node]);
    let (code, said) = lab.run(1, &["db", "create", "demo", "--data", &data(&node)]);
    assert_eq!(code, 0, "{said}");
    assert_eq!(node.stop(), 0, "the node must shut down gracefully");
}

/// Inserts rows that contain `mark-N`, so that their log entries can be found.
fn insert(lab: &Lab, node: &Node, numbers: Range<u64>) {
    for number in numbers {
        let statement = format!("INSERT INTO t(id, writer) VALUES({number}, 'mark-{number}')");
        let (code, said) = sql(lab, node, "demo", &statement);
        assert_eq!(code, 0, "{said}");
    }
}

/// Flips one bit in the log entry that contains `mark`. The node must be stopped.
fn rot(node: &Node, mark: &str) {
    let listed = fs::read_dir(node.data.join("log")).expect("a log");
    let holds = |path: &Path| -> Option<(Vec<u8>, usize)> {
        let bytes = fs::read(path).ok()?;
        let place = bytes.windows(mark.len()).position(|part| part == mark.as_bytes())?;
        Some((bytes, place))
    };
    let mut segments = listed.map(|segment| segment.expect("a directory entry").path());
    let found = segments.find_map(|path| holds(&path).map(|(bytes, place)| (path, bytes, place)));
    let (path, mut bytes, place) = found.expect("the mark is in the log");
    bytes[place] ^= 1;
    fs::write(path, bytes).expect("the segment is written");
}

/// Runs `quorate recover` on a stopped node, starts it, and waits until it accepts writes.
fn recover(lab: &Lab, node: &mut Node, cluster: &str) {
    let at = data(node);
    let (code, said) = lab.run(1, &["recover", "--unsafe", "--data", &at, "--confirm", cluster]);
    assert_eq!(code, 0, "{said}");
    node.start();
    lab.one_cluster([&*node]);
    eventually("the node accepts writes", SETTLE, || {
        match sql(lab, node, "demo", "INSERT OR IGNORE INTO t(id) VALUES(8)") {
            (0, _) => Ok(()),
            (_, said) => Err(said),
        }
    });
}

/// With no other server, the node's own copy is the only source of data.
#[test]
fn single_server_with_a_corrupt_log_recovers_all_data() {
    let lab = Lab::loopback();
    let mut nodes = with_database(&lab, 1);
    insert(&lab, &nodes[0], 0..8);
    nodes[0].kill();
    rot(&nodes[0], "mark-3");
    nodes[0].start();
    let view = lab.one_cluster(&nodes);
    let at = data(&nodes[0]);
    let (_, said) = lab.run(1, &["status", "--data", &at]);
    assert!(said.contains("DAMAGED") && said.contains("quorate recover"), "{said}");
    nodes[0].kill();
    let cluster = view.cluster.as_deref().and_then(|c| c.get(..8)).expect("a cluster");
    recover(&lab, &mut nodes[0], cluster);
    assert_eq!(ids(&nodes[0]), Ok((0..9).collect()));
}

/// Imitates a power failure that loses the copy's unsynced writes. The log still has them, after a
/// corrupt entry that the copy has already applied.
#[test]
fn recovery_keeps_log_entries_after_a_corrupt_entry() {
    let lab = Lab::loopback();
    let mut nodes = with_database(&lab, 1);
    let view = lab.one_cluster(&nodes);
    insert(&lab, &nodes[0], 0..4);
    nodes[0].kill();
    let (shards, synced) = (nodes[0].data.join("shards"), nodes[0].data.join("synced"));
    copy(&shards, &synced);
    nodes[0].start();
    lab.one_cluster(&nodes);
    insert(&lab, &nodes[0], 4..8);
    nodes[0].kill();
    fs::remove_dir_all(&shards).expect("removed");
    fs::rename(&synced, &shards).expect("renamed");
    rot(&nodes[0], "mark-1");
    let cluster = view.cluster.as_deref().and_then(|c| c.get(..8)).expect("a cluster");
    recover(&lab, &mut nodes[0], cluster);
    assert_eq!(ids(&nodes[0]), Ok((0..9).collect()));
}
