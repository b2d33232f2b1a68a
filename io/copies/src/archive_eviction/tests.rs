//! Which archives are evicted when disk space runs out, and which never are.

use quorate_raft::ids::Generation;
use quorate_transfer::ChunkLayout;
use tempfile::TempDir;

use super::*;
use crate::IncomingFile;

const LOG: LogId = LogId(7);
const LIVE: Generation = Generation(3);
/// The size of each archive.
const BYTES: u64 = 1 << 20;

fn shard_name() -> (String, String) {
    ("demo".to_owned(), "main".to_owned())
}

/// A server with one live copy and several archives, the oldest of which belongs to another shard.
struct Server {
    dir: TempDir,
    files: CopyFiles,
}

const ARCHIVES: [&str; 7] = [
    "databases/dropped/20200101T000000Z-main-1",
    "databases/demo/20200102T000000Z-eu-1",
    "databases/demo/20200103T000000Z-eu-2",
    "databases/demo/20200104T000000Z-main-1",
    "databases/demo/20200105T000000Z-main-2",
    "databases/demo/by hand-main-1",
    "clusters/20190101T000000Z-5eaf00d0",
];

impl Server {
    fn new() -> Self {
        let dir = TempDir::new().unwrap();
        let files = CopyFiles::new(dir.path());
        drop(files.create(LOG, LIVE).unwrap());
        files.archive_old_generations(LOG, Some(LIVE), false, &shard_name()).unwrap();
        let server = Self { dir, files };
        for name in ARCHIVES {
            std::fs::create_dir_all(server.path(name)).unwrap();
            std::fs::write(server.path(name).join(FILE), [7; 1 << 20]).unwrap();
        }
        mark_removed(&server.path(ARCHIVES[0]));
        server
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join("backup").join(name)
    }

    /// The indexes in [`ARCHIVES`] of the archives that still exist.
    fn remaining(&self) -> Vec<usize> {
        (0..ARCHIVES.len()).filter(|index| self.path(ARCHIVES[*index]).exists()).collect()
    }

    /// Starts receiving a copy while the disk is `missing` bytes short.
    fn receive(&self, missing: u64) -> Result<(), Fault> {
        let layout = ChunkLayout { bytes: 5 * BYTES, chunk: 4096 };
        disk_space::FREE.set(Some(0));
        let needed = disk_space::missing(self.dir.path(), layout.bytes).unwrap();
        disk_space::FREE.set(Some(needed - missing));
        let incoming = IncomingFile::begin(&self.files, LOG, layout);
        disk_space::FREE.set(None);
        incoming.map(drop)
    }
}

#[test]
fn oldest_archives_are_evicted_for_an_incoming_copy() {
    let server = Server::new();
    server.receive(0).unwrap();
    assert_eq!(server.remaining(), [0, 1, 2, 3, 4, 5, 6]);
    // The shard's own archives go first, and no more than necessary.
    server.receive(1).unwrap();
    assert_eq!(server.remaining(), [0, 1, 2, 4, 5, 6]);
    server.receive(BYTES + 1).unwrap();
    assert_eq!(server.remaining(), [1, 2, 5, 6]);
    // Then other archives that are not the last of their shard.
    server.receive(BYTES).unwrap();
    assert_eq!(server.remaining(), [2, 5, 6]);
    let result = server.receive(1);
    assert!(matches!(result, Err(Fault::Full(_))), "{result:?}");
    assert_eq!(server.remaining(), [2, 5, 6]);
}

#[test]
fn nothing_is_evicted_if_that_would_not_free_enough() {
    let server = Server::new();
    let result = server.receive(4 * BYTES + 1);
    assert!(matches!(result, Err(Fault::Full(_))), "{result:?}");
    assert_eq!(server.remaining(), [0, 1, 2, 3, 4, 5, 6]);
    server.receive(4 * BYTES).unwrap();
    assert_eq!(server.remaining(), [2, 5, 6]);
}

#[test]
fn last_archive_is_kept_if_the_shard_has_no_live_copy() {
    let server = Server::new();
    std::fs::remove_dir_all(server.files.shard(LOG).join(LIVE.to_string())).unwrap();
    server.receive(3 * BYTES).unwrap();
    assert_eq!(server.remaining(), [2, 4, 5, 6]);
    assert!(server.receive(1).is_err());
}

#[test]
fn archive_of_a_dropped_database_is_marked_evictable() {
    let server = Server::new();
    server.files.archive_old_generations(LOG, None, false, &shard_name()).unwrap();
    let archives = list(&server.path("databases/demo")).unwrap();
    let last = archives.iter().rfind(|path| name_of(path).ends_with("-main-3")).unwrap();
    assert!(last.join(REMOVED_MARKER).exists() && last.join(FILE).exists());
}

#[test]
fn archives_are_evicted_to_restore_the_log_reserve() {
    let server = Server::new();
    disk_space::FREE.set(Some(0));
    let needed = disk_space::missing(server.dir.path(), 0).unwrap();
    for (missing, expected) in [(0, &[0, 1, 2, 3, 4, 5, 6][..]), (1, &[1, 2, 3, 4, 5, 6])] {
        disk_space::FREE.set(Some(needed - missing));
        server.files.try_evict_archives(0).unwrap();
        assert_eq!(server.remaining(), expected);
    }
    // The last archive of a shard that is still here and the operator's files are never evicted.
    disk_space::FREE.set(Some(0));
    server.files.try_evict_archives(0).unwrap();
    disk_space::FREE.set(None);
    assert_eq!(server.remaining(), [2, 4, 5, 6]);
}

#[test]
fn copy_file_checks_space_and_never_overwrites() {
    let server = Server::new();
    let [from, to, third, empty] = ["a", "b", "c", "d"].map(|name| server.dir.path().join(name));
    let content = vec![7; (1 << 20) + 5];
    std::fs::write(&from, &content).unwrap();
    let copy = |to: &Path| server.files.copy_file(LOG, &from, to);
    copy(&to).unwrap();
    assert!(std::fs::read(&to).unwrap() == content);
    assert!(matches!(copy(&to), Err(Fault::Io(_))));
    // A file that is far too large allocates nothing and evicts no archive.
    File::create(&from).and_then(|file| file.set_len(1 << 43)).unwrap();
    assert!(matches!(copy(&third), Err(Fault::Full(_))));
    assert_eq!(third.metadata().unwrap().blocks(), 0);
    assert_eq!(server.remaining(), [0, 1, 2, 3, 4, 5, 6]);
    std::fs::write(&from, "").unwrap();
    copy(&empty).unwrap();
}

#[test]
fn no_wait_for_free_space_if_nothing_was_evicted() {
    let dir = TempDir::new().unwrap();
    disk_space::FREE.set(Some(0));
    let start = std::time::Instant::now();
    (0..10).for_each(|_| CopyFiles::new(dir.path()).try_evict_archives(0).unwrap());
    disk_space::FREE.set(None);
    assert!(start.elapsed() < 5 * FREE_SPACE_TIMEOUT, "{:?}", start.elapsed());
}

#[test]
fn eviction_is_suspended_until_the_space_of_the_last_one_appears() {
    let server = Server::new();
    let huge_archive = |index: usize| {
        vec![EvictableArchive { path: server.path(ARCHIVES[index]), bytes: 1 << 50 }]
    };
    // Ask for far more than the disk holds, so that the eviction appears to free nothing.
    let (needed, mut suspension) = ((server.dir.path(), 1 << 45), None);
    evict(&mut suspension, huge_archive(0), needed, "a test").unwrap();
    evict(&mut suspension, huge_archive(1), needed, "a test").unwrap();
    assert_eq!(server.remaining(), [1, 2, 3, 4, 5, 6]);

    // The process that had the first archive open closes it, but more space is needed by now.
    disk_space::FREE.set(Some(1 << 46));
    evict(&mut suspension, huge_archive(1), (server.dir.path(), 1 << 47), "a test").unwrap();
    disk_space::FREE.set(None);
    assert_eq!(server.remaining(), [2, 3, 4, 5, 6]);
}
