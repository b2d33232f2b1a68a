//! Archiving, including to a different file system.

use tempfile::TempDir;

use super::*;

const MAIN: &str = "main";

fn names(archive_dir: &Path) -> Vec<String> {
    list(archive_dir).unwrap().iter().map(|path| name_of(path).to_owned()).collect()
}

/// Creates a copy's directory. Copying a broken one fails partway.
fn copy(dir: &TempDir, broken: bool) -> PathBuf {
    let copy = dir.path().join("copy");
    make_dir(&copy).unwrap();
    std::fs::write(copy.join("copy.sqlite"), [7; 5000]).unwrap();
    let last = copy.join("copy.sqlite-wal");
    if broken {
        make_dir(&last).unwrap();
    } else {
        remove_dir(&last).unwrap();
    }
    copy
}

#[test]
fn unfinished_archive_does_not_displace_a_complete_one() {
    let dir = TempDir::new().unwrap();
    let archive_dir = dir.path().join("backups");
    let copy_file = |from: &Path, to: &Path| archive_eviction::copy(dir.path(), None, from, to);
    let complete: Vec<String> = (1..=3).map(|n| format!("2026010{n}T000000Z-main-{n}")).collect();
    complete.iter().for_each(|name| make_dir(&archive_dir.join(name)).unwrap());
    // Each attempt has its own timestamp, and thus its own name.
    for second in 0..5 {
        let to = archive_dir.join(format!("20260201T00000{second}Z-main-4"));
        assert!(copy_dir(&copy(&dir, true), &to, copy_file).is_err());
        assert_eq!(names(&archive_dir), complete, "the failed attempt leaves nothing behind");
    }
    // A killed process leaves its partial archive behind.
    for second in 0..5 {
        let on_disk = format!("20260202T00000{second}Z-main-4.{UNFINISHED}");
        make_dir(&archive_dir.join(on_disk)).unwrap();
    }
    make_dir(&archive_dir.join(format!("20260202T000000Z-main-eu-4.{UNFINISHED}"))).unwrap();
    prune_archives(&archive_dir, MAIN, &archive_dir.join(&complete[2])).unwrap();
    let on_disk = names(&archive_dir);
    assert!(complete.iter().all(|name| on_disk.contains(name)), "{on_disk:?}");
    remove_unfinished(&archive_dir, MAIN).unwrap();
    assert_eq!(names(&archive_dir).len(), 4, "another shard's unfinished archive is kept");
    let newest = archive_dir.join("20260203T000000Z-main-4");
    copy_dir(&copy(&dir, false), &newest, copy_file).unwrap();
    prune_archives(&archive_dir, MAIN, &newest).unwrap();
    let kept = names(&archive_dir).into_iter().filter(|name| !name.contains("main-eu"));
    assert_eq!(kept.collect::<Vec<_>>(), [&complete[1], &complete[2], "20260203T000000Z-main-4"]);
}

#[test]
fn newest_archive_is_kept_although_older_ones_have_future_timestamps() {
    let dir = TempDir::new().unwrap();
    let archive_dir = dir.path().join("backup").join("databases").join("demo");
    for n in 1..=3 {
        make_dir(&archive_dir.join(format!("2090010{n}T000000Z-main-{n}"))).unwrap();
    }
    let name = ("demo".to_owned(), MAIN.to_owned());
    archive_copy(dir.path(), &copy(&dir, false), &name, Generation(4)).unwrap();
    let on_disk = names(&archive_dir);
    assert_eq!(on_disk.len(), BACKUPS_MAX);
    assert!(on_disk[0].ends_with("-main-4"), "{on_disk:?}");
}

#[test]
fn archiving_fails_while_the_name_is_locked() {
    let dir = TempDir::new().unwrap();
    let name = ("demo".to_owned(), MAIN.to_owned());
    let archive_dir = dir.path().join("backup/databases/demo");
    let dropped = copy(&dir, false);
    let lock = ArchiveLock::acquire(archive_dir.join(MAIN)).unwrap();
    assert!(archive_copy(dir.path(), &dropped, &name, Generation(4)).is_err());
    assert!(dropped.join(FILE).exists() && !archive_dir.exists());
    drop(lock);
    archive_copy(dir.path(), &dropped, &name, Generation(4)).unwrap();
    assert!(!dropped.exists());
    assert_eq!(names(&archive_dir).len(), 1);
}
