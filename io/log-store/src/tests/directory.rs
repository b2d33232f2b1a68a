//! Tests of the data directory: locking, archiving and offline operations.

use std::io::{BufRead, BufReader};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::mpsc::{channel, sync_channel};
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use quorate_raft::ids::{LogId, NodeId, PersistId, Term};
use quorate_raft::storage::{StorageOp, Window};
use quorate_raft::{Entry, Index, Payload};

use super::sim_fs::{Faults, SimFs};
use super::{append, data_dir, segments, small};
use crate as store;
use crate::directory::archive_contents;
use crate::fs::FileSystem;
use crate::{DataDir, Options, StoreError};

fn open_store(dir: &Path) -> Result<(store::Store, quorate_raft::storage::Recovered), StoreError> {
    store::open(dir, Options::default(), |_| {})
}

fn entry(index: u64) -> Vec<StorageOp> {
    let data = Bytes::from(index.to_string());
    let entry = Entry { index: Index(index), term: Term(1), payload: Payload::Data(data) };
    vec![StorageOp::Append { log: LogId::CONFIGURATION, entries: vec![entry] }]
}

#[test]
fn partly_archived_directory_is_recognized_as_a_data_directory() {
    let temp = tempfile::tempdir().expect("a scratch directory");
    let dir = temp.path();
    std::fs::create_dir(dir.join("shards")).expect("create the directory");
    assert!(!store::is_data_dir(dir), "an unrelated directory");
    // Simulate a kill after FORMAT was moved but before the shards were.
    std::fs::write(dir.join("MOVING"), "20260131T235959Z-5eaf00d").expect("write the marker");
    assert!(store::is_data_dir(dir));
}

#[test]
fn newest_archive_of_a_node_is_found() {
    let temp = tempfile::tempdir().expect("a scratch directory");
    let node = NodeId(0x5eaf_00d0 << 96);
    let clusters = temp.path().join("backup").join("clusters");
    let archives = [("20260131T235959Z-5eaf00d0", node), ("20260201T000000Z-5eaf00d0", node)];
    for (name, node) in archives.into_iter().chain([("20260301T000000Z-1", NodeId(1))]) {
        std::fs::create_dir_all(clusters.join(name)).expect("create the archive");
        let format = format!(
            "quorate cluster version {}\nnode {node}\n",
            quorate_raft::version::ClusterVersion::NEWEST
        );
        std::fs::write(clusters.join(name).join("FORMAT"), format).expect("write FORMAT");
    }
    let found = store::find_archive(temp.path(), node).expect("list the archives");
    assert_eq!(found, Some(clusters.join(archives[1].0)));
}

#[test]
fn new_directory_is_private_and_keeps_its_id() {
    let temp = tempfile::tempdir().expect("a scratch directory");
    let dir = temp.path().join("a/b");
    let (store, recovered) = open_store(&dir).unwrap();
    let node = recovered.identity.node;
    assert_eq!(recovered, quorate_raft::storage::Recovered::fresh(node));
    let mode = |path: &Path| std::fs::metadata(path).expect("the path exists").permissions().mode();
    assert_eq!(mode(&dir) & 0o777, 0o700);
    assert_eq!(mode(&dir.join("log")) & 0o777, 0o700);
    assert_eq!(mode(&dir.join("FORMAT")) & 0o777, 0o600);
    drop(store);
    let (_store, reopened) = open_store(&dir).unwrap();
    assert_eq!(reopened.identity.node, node);
    let other = temp.path().join("other");
    let (_store, other) = open_store(&other).unwrap();
    assert_ne!(other.identity.node, node, "two directories got the same id");
}

/// The test re-executes its own binary as the child process that holds the lock.
#[test]
fn a_second_process_is_refused_and_a_killed_one_loses_nothing_acknowledged() {
    const CHILD: &str = "QUORATE_TEST_STORE_CHILD";
    if let Some(dir) = std::env::var_os(CHILD) {
        write_until_killed(Path::new(&dir));
    }
    let temp = tempfile::tempdir().expect("a scratch directory");
    let full_name = concat!(
        module_path!(),
        "::a_second_process_is_refused_and_a_killed_one_loses_nothing_acknowledged"
    );
    // The test harness omits the crate name.
    let name = full_name.split_once("::").unwrap().1;
    let mut child = Command::new(std::env::current_exe().expect("the test binary's path"))
        .args([name, "--exact", "--nocapture"])
        .env(CHILD, temp.path())
        .stdout(Stdio::piped())
        .spawn()
        .expect("the child starts");
    let mut acknowledged = 0;
    let mut lines = BufReader::new(child.stdout.take().expect("stdout is piped")).lines();
    let mut next =
        || lines.by_ref().map_while(Result::ok).find_map(|l| l.strip_prefix("done ")?.parse().ok());
    while acknowledged < 200 {
        acknowledged = next().expect("the child writes until it is killed");
    }
    let error = open_store(temp.path()).err().expect("the directory is locked");
    let pid = Some(child.id());
    assert!(matches!(error, StoreError::Locked { holder, .. } if holder == pid), "{error}");
    let dir = temp.path().canonicalize().expect("the directory exists");
    assert!(error.to_string().contains(&dir.display().to_string()), "{error}");
    let error =
        store::read_only(temp.path(), Window::UNLIMITED).expect_err("a reader is refused too");
    assert!(matches!(error, StoreError::Locked { holder: Some(_), .. }), "{error}");
    child.kill().expect("kill the child");
    child.wait().expect("wait for the child");
    while let Some(latest) = next() {
        acknowledged = latest;
    }
    let (_store, recovered) = open_store(temp.path()).unwrap();
    let stored = recovered.logs[&LogId::CONFIGURATION].entries.len() as u64;
    assert!(stored >= acknowledged, "{acknowledged} were acknowledged, {stored} are there");
    assert!(recovered.logs.values().all(|log| !log.damaged));
}

fn write_until_killed(dir: &Path) -> ! {
    // Keep eight batches in flight.
    let (permits, in_flight) = sync_channel(8);
    let on_complete = move |completion: store::Completion| {
        completion.result.expect("the write succeeds");
        println!("done {}", completion.id.0);
        in_flight.recv().expect("the submitter is running");
    };
    let (store, _) =
        store::open(dir, Options::default(), on_complete).expect("the directory is new");
    for index in 1..u64::MAX {
        permits.send(()).expect("the thread runs");
        store.submit(PersistId(index), &entry(index)).expect("the thread runs");
    }
    unreachable!("the loop runs until the process is killed")
}

#[test]
fn offline_read_append_and_new_identity() {
    let temp = tempfile::tempdir().expect("a scratch directory");
    let dir = temp.path().join("data");
    assert!(matches!(store::read_only(&dir, Window::UNLIMITED), Err(StoreError::NoNode { .. })));
    assert!(matches!(store::append_offline(&dir, &entry(1)), Err(StoreError::NoNode { .. })));
    assert!(!dir.exists(), "a failed offline operation created the directory");

    let (tx, completions) = channel();
    let (opened, fresh) =
        store::open(&dir, Options::default(), move |c| tx.send(c).expect("heard")).expect("new");
    opened.submit(PersistId(1), &entry(1)).expect("the thread runs");
    completions.recv().expect("the batch completes").result.expect("the write succeeds");
    drop(opened);
    store::append_offline(&dir, &entry(2)).unwrap();
    let before: Vec<_> = std::fs::read_dir(dir.join("log")).expect("there").flatten().collect();
    let view = store::read_only(&dir, Window::UNLIMITED).unwrap();
    let after: Vec<_> = std::fs::read_dir(dir.join("log")).expect("there").flatten().collect();
    assert_eq!(before.len(), after.len(), "the read-only open modified the log directory");
    assert_eq!(view.findings, []);
    assert!(view.log_bytes > 0);
    assert_eq!(view.recovered.identity, fresh.identity);
    assert_eq!(view.recovered.logs[&LogId::CONFIGURATION].entries.len(), 2);

    std::fs::write(dir.join("token"), "secret").expect("write a token file");
    let (node, archive) = store::new_identity(&dir).unwrap();
    let archive = archive.expect("there was something to move");
    assert_ne!(node, fresh.identity.node);
    assert!(archive.starts_with(dir.canonicalize().expect("there").join("backup/clusters")));
    assert_eq!(std::fs::read_to_string(archive.join("token")).expect("moved"), "secret");
    let old = store::read_only(&archive, Window::UNLIMITED)
        .expect("the archive is a complete data directory");
    assert_eq!(old.recovered, view.recovered);
    let new = store::read_only(&dir, Window::UNLIMITED).unwrap();
    assert_eq!(new.recovered, quorate_raft::storage::Recovered::fresh(node));
}

#[test]
fn lock_is_held_while_archiving() {
    let temp = tempfile::tempdir().expect("a scratch directory");
    let (opened, first) = open_store(temp.path()).expect("new");
    let dir = opened.close();
    let locked = || matches!(DataDir::lock(temp.path()), Err(StoreError::Locked { .. }));
    assert!(locked());
    let archive = dir.archive_contents().unwrap().expect("there was something to move");
    assert_eq!(dir.archive_contents().unwrap(), None, "nothing is left to move");
    let (opened, second) = dir.open(Options::default(), |_| {}).unwrap();
    assert!(locked());
    assert_ne!(first.identity.node, second.identity.node);
    assert_eq!(store::read_only(&archive, Window::UNLIMITED).expect("whole").recovered, first);
    drop(opened);
    assert!(!locked());
}

#[test]
fn archiving_handles_lost_and_found_and_a_backup_on_another_device() {
    let now = UNIX_EPOCH + Duration::from_secs(1_769_904_000);
    for backup_on_other_device in [false, true] {
        let fs = SimFs::new();
        let node = super::open(&fs, &small()).unwrap().recovered.identity.node;
        FileSystem::make_dir(&fs, &data_dir().join("lost+found")).expect("create lost+found");
        fs.set_faults(Faults { backup_on_other_device, ..Faults::default() });
        let archive = archive_contents(&fs, &data_dir(), now).unwrap().expect("moved");
        let in_backup = archive.starts_with(data_dir().join("backup"));
        assert_eq!(in_backup, !backup_on_other_device, "{archive:?}");
        assert!(fs.names(&archive).contains(&"FORMAT".to_owned()));
        assert_eq!(archive_contents(&fs, &data_dir(), now).unwrap(), None, "nothing is left");
        let next = super::open(&fs, &small()).unwrap().recovered.identity.node;
        assert_ne!(next, node);
    }
}

/// `sudo quorate recover` must not lock out a node that runs as another user.
#[test]
#[ignore = "needs root; run by tests/system.sh"]
fn files_written_by_root_inherit_the_directory_owner() {
    use std::os::unix::fs::{MetadataExt, chown};
    let temp = tempfile::tempdir().expect("a scratch directory");
    let dir = temp.path().join("node");
    let (opened, _) = open_store(&dir).expect("new");
    drop(opened);
    let all = || {
        let log = std::fs::read_dir(dir.join("log")).expect("there");
        let files = log.flatten().map(|entry| entry.path());
        files.chain([dir.clone(), dir.join("log")]).collect::<Vec<_>>()
    };
    for path in all() {
        chown(path, Some(4711), Some(4712)).expect("this test requires root");
    }
    let before = all().len();
    store::append_offline(&dir, &entry(2)).unwrap();
    assert!(all().len() > before, "there is a new segment");
    for path in all() {
        let stored = path.metadata().expect("there");
        assert_eq!((stored.uid(), stored.gid()), (4711, 4712), "{path:?}");
    }
}

/// Returns the contents of all segments and FORMAT files in `dirs`.
fn contents(fs: &SimFs, dirs: &[PathBuf]) -> Vec<Vec<u8>> {
    let mut all: Vec<Vec<u8>> = Vec::new();
    for dir in dirs {
        for name in fs.names(dir).iter().filter(|n| n.ends_with(".seg") || *n == "FORMAT") {
            all.push(fs.content(&dir.join(name)));
        }
    }
    all.sort();
    all
}

#[test]
fn crash_while_archiving_leaves_the_old_node_or_a_complete_archive() {
    archive_and_crash(false);
}

#[test]
fn crash_while_archiving_a_mounted_log_directory_is_safe() {
    archive_and_crash(true);
}

fn archive_and_crash(log_is_mounted: bool) {
    let now = UNIX_EPOCH + Duration::from_secs(1_769_904_000);
    let fs = SimFs::new();
    let mut opened = super::open(&fs, &small()).unwrap();
    append(&mut opened.log, &entry(1)).unwrap();
    opened.log.sync_trailer().unwrap();
    let node = opened.recovered.identity.node;
    let before = contents(&fs, &[data_dir(), data_dir().join("log")]);
    let start = fs.counts().0;
    let dry_run = fs.copy();
    let mounted = Faults { log_is_mounted, ..Faults::default() };
    dry_run.set_faults(mounted.clone());
    let target = archive_contents(&dry_run, &data_dir(), now).unwrap().expect("moved");
    let expected = format!("/data/backup/clusters/20260201T000000Z-{}", node.short());
    assert_eq!(target, PathBuf::from(expected));
    assert_eq!(dry_run.names(&data_dir()).contains(&"log".to_owned()), log_is_mounted);
    let steps = dry_run.counts().0 - start;
    assert_eq!(archive_contents(&dry_run, &data_dir(), now).unwrap(), None, "nothing is left");
    let (mut kept, mut moved) = (0, 0);
    for die_at in 0..=steps {
        for seed in 0..8 {
            let crashed = fs.copy();
            crashed.set_faults(Faults { crash_at: Some(start + die_at), ..mounted.clone() });
            let _ = archive_contents(&crashed, &data_dir(), now);
            crashed.lose_power(seed ^ (die_at << 8));
            crashed.set_faults(mounted.clone());
            let opened =
                super::open(&crashed, &small()).expect("the directory opens in either state");
            if opened.recovered.identity.node == node {
                kept += 1;
                assert_eq!(opened.recovered.logs[&LogId::CONFIGURATION].entries.len(), 1);
            } else {
                moved += 1;
                let archive_dirs = [target.clone(), target.join("log")];
                assert_eq!(contents(&crashed, &archive_dirs), before, "stopped at change {die_at}");
                assert_eq!(segments(&crashed).len(), 1);
            }
        }
    }
    assert!(kept > 0 && moved > 0, "{kept} kept, {moved} moved");
}
