//! The pages that another process reads without a lock.

use std::fs::File;
use std::os::fd::AsFd as _;
use std::os::unix::fs::FileExt as _;
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex};

use quorate_raft::ids::{ClusterId, DatabaseId, Generation, Index, LogId};
use quorate_raft::time::Time;
use quorate_shard::LocalPermit;
use quorate_sql::ShardId;

use super::*;
use crate::ffi::view_vfs;
use crate::local::offer::{Offer, SharedCopy};
use crate::local::view::PageView;

/// A checkpointed copy, and a view of it.
struct Viewed {
    copies: Copies,
    offer: Offer,
    view: Arc<Mutex<PageView>>,
}

impl Viewed {
    fn new() -> Self {
        let mut copies = Copies::with(&["CREATE TABLE t (v)", "INSERT INTO t VALUES (1)"]);
        copies.owner.release_idle_resources().unwrap();
        // This restarts the WAL, so that `t` is only in the database file.
        copies.run(&["CREATE TABLE other (v)"]);
        let shard = ShardId { cluster: ClusterId(1), database: DatabaseId(1), log: LogId(1) };
        let (generation, at_least, confirmed) = (Generation::ZERO, Index::ZERO, Time::ZERO);
        let permit = LocalPermit { shard, generation, epoch: 1, at_least, confirmed };
        let offer = Offer::new(copies.owner.path().to_owned(), permit).unwrap();
        let (node, reader) = UnixStream::pair().unwrap();
        offer.send(node.as_fd(), rustix::process::getegid().as_raw()).unwrap();
        let view = PageView::new(Arc::new(SharedCopy::receive(reader.as_fd()).unwrap()));
        Self { copies, offer, view: Arc::new(Mutex::new(view)) }
    }

    fn checkpoint(&mut self) {
        self.copies.owner.release_idle_resources().unwrap();
    }

    /// Reads `t` from the view's commit, with an empty cache.
    fn read(&self) -> Option<i64> {
        let conn = view_vfs::connect(Arc::clone(&self.view)).unwrap();
        conn.query_row("SELECT v FROM t", [], |row| row.get(0)).ok()
    }

    fn read_latest(&self) -> Option<i64> {
        self.view.lock().unwrap().advance().ok()?;
        self.read()
    }
}

#[test]
fn view_never_shows_a_page_of_a_later_commit() {
    let mut it = Viewed::new();
    it.view.lock().unwrap().advance().unwrap();
    it.copies.run(&["UPDATE t SET v = 2"]);
    it.checkpoint();
    assert_eq!(it.read(), None, "the checkpoint has overwritten the page and its checksum");
    assert_eq!(it.read_latest(), Some(2), "the WAL is truncated");

    it.copies.run(&["INSERT INTO other VALUES (1)"]);
    it.view.lock().unwrap().advance().unwrap();
    it.copies.run(&["UPDATE t SET v = 3"]);
    it.checkpoint();
    it.copies.run(&["INSERT INTO other VALUES (2)"]);
    assert_eq!(it.read(), None, "the WAL has restarted");
    assert_eq!(it.read_latest(), Some(3));
    it.offer.withdraw();
    assert_eq!(it.read(), None);
}

#[test]
fn view_skips_the_frames_of_an_open_transaction() {
    let mut it = Viewed::new();
    let wal = with_suffix(it.copies.owner.path(), "-wal");
    let before = wal.metadata().unwrap().len();
    let executed = it.copies.execute(&["UPDATE t SET v = 2"]);
    it.copies.owner.executor.conn.cache_flush().unwrap();
    assert!(wal.metadata().unwrap().len() > before);
    assert_eq!(it.read_latest(), Some(1));
    it.copies.replicate(executed.effects);
    assert_eq!(it.read_latest(), Some(2));
}

#[test]
fn view_refuses_a_damaged_page_and_an_old_version() {
    let mut it = Viewed::new();
    let file = File::options().read(true).write(true).open(it.copies.owner.path()).unwrap();
    // The schema and the two internal tables come first.
    let (offset, mut old, mut new) = (3 * 4096, [0; 4096], [0; 4096]);
    file.read_exact_at(&mut old, offset).unwrap();
    it.copies.run(&["UPDATE t SET v = 2"]);
    it.checkpoint();
    it.copies.run(&["INSERT INTO other VALUES (1)"]);
    file.read_exact_at(&mut new, offset).unwrap();
    let mut damaged = new;
    damaged[4091] ^= 1;
    for (page, expected) in [(old, None), (damaged, None), (new, Some(2))] {
        file.write_all_at(&page, offset).unwrap();
        assert_eq!(it.read_latest(), expected);
    }
}
