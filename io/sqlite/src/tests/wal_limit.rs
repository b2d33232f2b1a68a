//! Tasks that pin the WAL beyond its limit.

use super::*;
use crate::{PinnedFile, ReadPurpose};

#[test]
fn tasks_are_ended_at_the_limit_without_harming_the_copy() {
    let mut copies = Copies::with(&["CREATE TABLE t(a)", "INSERT INTO t VALUES(0)"]);
    let (path, owner) = (copies.owner.path().to_owned(), &mut copies.owner);
    let wal_bytes = || with_suffix(&path, "-wal").metadata().unwrap().len();
    let pinned = PinnedFile::open(&path).unwrap().unwrap();
    let view = owner.view().unwrap();
    let mut ended = Vec::new();
    std::thread::scope(|scope| {
        let hashing = scope.spawn(move || {
            let deadline = std::time::Instant::now() + std::time::Duration::from_secs(300);
            while view.scrub().is_ok() && std::time::Instant::now() < deadline {
                std::thread::sleep(std::time::Duration::from_millis(20));
            }
            view.scrub()
        });
        for index in 2..200 {
            let rewrite = transaction(&["UPDATE t SET a = randomblob(2000000)"]);
            owner.execute(&[rewrite], &SqlLimits::default()).unwrap();
            owner.commit(at(index), &[]).unwrap();
            owner.enforce_wal_limit(&|_| (), &mut |reader| ended.push(reader.purpose)).unwrap();
            assert!(wal_bytes() <= 256 << 20);
            if !ended.is_empty() {
                break;
            }
        }
        let hash = hashing.join().unwrap();
        assert!(matches!(hash, Err(Fault::ReaderEnded { .. })), "{hash:?}");
    });
    assert!(matches!(ended[..], [ReadPurpose::Task(_), ReadPurpose::Task(_)]), "{ended:?}");
    let read = pinned.read(0, &mut [0; 4096]);
    assert!(matches!(read, Err(Fault::ReaderEnded { .. })), "{read:?}");
    assert_eq!(wal_bytes(), 0);
    assert_eq!(query(owner, "PRAGMA integrity_check"), [[text("ok")]]);
}
