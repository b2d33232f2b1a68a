//! Writes backups of a real copy to a directory, damages them, and restores them.

use std::fs::File;
use std::path::PathBuf;
use std::sync::Arc;

use age::pq::Identity;
use age::secrecy::ExposeSecret as _;
use quorate_backup::{
    Audit, AuditDepth, BackupCall, BackupOp, BackupOutput, BackupResult, Catalog, DatabaseManifest,
    Loss, Manifest, ManifestName, RestoreTarget, Segment, SegmentName, SnapshotName, Stamp,
    Timeline, Uptime, Verdict, Watermark,
};
use quorate_configuration::BackupRecipients;
use quorate_engine::{Engine as _, SqlLimits, Work};
use quorate_raft::ids::{ClusterId, ConfigVersion, Generation, Index, LogId, NodeId, Term};
use quorate_raft::{Entry, Payload};
use quorate_sql::{Position, Statement};
use tempfile::TempDir;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

use super::*;
use quorate_copies::CopyFiles;
use quorate_sqlite::SqliteEngine;

const LOG: LogId = LogId(1);

fn timeline(cluster: u128, log: u64) -> Timeline {
    let (database, shard) = ("demo".to_owned(), "main".to_owned());
    Timeline { database, shard, cluster: ClusterId(cluster), log: LogId(log) }
}

fn put_snapshot(generation: u64) -> BackupOp {
    let wall = Stamp::certain(wall_clock());
    BackupOp::PutSnapshot(timeline(1, 1), Generation(generation), wall, Uptime(0), true)
}

/// Opens the store in `dir` with a private key.
fn reader(dir: &TempDir, key: Option<&Identity>) -> BackupReader {
    let file = key.map(|key| {
        let file = dir.path().join("key");
        std::fs::write(&file, key.to_string().expose_secret()).unwrap();
        file
    });
    let reader = BackupStore::open(&dir.path().join("store").display().to_string())
        .and_then(BackupReader::new)
        .unwrap();
    reader.with_identities(Identities::read(file.as_slice()).unwrap())
}

/// Runs a test without and with encryption, and passes it the suffix of snapshots.
fn with_each_format(test: fn(Fixture, &str)) {
    test(Fixture::new(), ".sqlite.zst");
    test(Fixture::encrypted_to(&[Identity::generate(), Identity::generate()]), ".sqlite.zst.age");
}

/// A copy whose every write becomes one segment.
struct Fixture {
    engine: SqliteEngine,
    worker: BackupWorker,
    recipients: BackupRecipients,
    results: UnboundedReceiver<BackupResult>,
    reader: BackupReader,
    dir: TempDir,
}

impl Fixture {
    /// A table, created by entry 1, and a snapshot of it.
    fn new() -> Self {
        Self::encrypted_to(&[])
    }

    /// The same with encryption. The reader has the last of the keys.
    fn encrypted_to(keys: &[Identity]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let files = CopyFiles::new(&dir.path().join("data"));
        let engine = files.create(LOG, Generation(1)).unwrap();
        let location = dir.path().join("store").display().to_string();
        let (sender, results) = unbounded_channel();
        let public: Vec<String> = keys.iter().map(|key| key.to_public().to_string()).collect();
        let store = BackupStore::open(&location).unwrap();
        let since = Some(ConfigVersion(1));
        let recipients = BackupRecipients { keys: recipient_keys(&public).unwrap(), since };
        let worker = BackupWorker::start(store, files, sender).unwrap();
        let reader = reader(&dir, keys.last());
        let mut fixture = Self { engine, worker, recipients, results, reader, dir };
        fixture.write("CREATE TABLE t (id INTEGER PRIMARY KEY, data)");
        fixture.snapshot();
        fixture
    }

    fn call(&mut self, op: BackupOp) -> BackupOutput {
        self.worker.begin_input();
        self.worker.call(BackupCall {
            cluster_version: quorate_raft::version::ClusterVersion::NEWEST,
            id: 1,
            op,
            recipients: self.recipients.clone(),
        });
        self.results.blocking_recv().unwrap().outcome.unwrap()
    }

    fn write(&mut self, sql: &str) {
        let after = self.engine.position();
        let (index, term) = (after.index.next(), Term(1));
        let batch = [Work::new(vec![Statement::new(sql)])];
        let effects = self.engine.execute(&batch, &SqlLimits::default()).unwrap().effects;
        self.engine.commit(Position { index, term }, &[]).unwrap();
        let payload = Payload::Data(quorate_shard::effects_entry(&effects));
        let entries = vec![Entry { index, term, payload }];
        self.call(BackupOp::PutSegment(
            timeline(1, 1),
            Segment { after, closed: wall_clock(), uptime: Uptime(0), entries },
        ));
    }

    fn insert(&mut self, count: usize) {
        (0..count).for_each(|_| self.write("INSERT INTO t (data) VALUES (1)"));
    }

    fn snapshot(&mut self) {
        self.call(put_snapshot(1));
    }

    fn newest(&self) -> SnapshotName {
        *self.history().catalog.snapshots.last().unwrap()
    }

    fn prune(&mut self) -> BackupOutput {
        self.call(BackupOp::Prune(timeline(1, 1), self.newest()))
    }

    /// The result of an audit at each depth.
    fn audit(&mut self, snapshot: SnapshotName) -> [Option<Loss>; 3] {
        [AuditDepth::Probe, AuditDepth::Names, AuditDepth::Content].map(|depth| {
            let audit =
                Audit { snapshot, end: self.engine.position().index, depth, read_until: None };
            match self.call(BackupOp::Audit(timeline(1, 1), audit)) {
                BackupOutput::Audited(Verdict::Intact { .. }) => None,
                BackupOutput::Audited(Verdict::Lost(loss)) => Some(loss),
                other => panic!("{other:?}"),
            }
        })
    }

    fn history(&self) -> History {
        self.reader.histories(self.reader.timelines(None).unwrap()).unwrap().remove(0)
    }

    /// The number of rows at `target`, or the error message.
    fn rows(&self, target: RestoreTarget) -> Result<i64, String> {
        let dir = tempfile::tempdir().unwrap();
        let restored = self.reader.restore(&self.history(), target, dir.path());
        let (file, _) = restored.map_err(|error| error.to_string())?;
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1, "no WAL remains");
        let conn = rusqlite::Connection::open(file).unwrap();
        Ok(conn.query_row("SELECT count(*) FROM t", [], |row| row.get(0)).unwrap())
    }

    fn problems(&self) -> Vec<String> {
        self.reader.verify(&self.history(), tempfile::tempdir().unwrap().path()).unwrap()
    }

    /// The object whose name starts with `index` and ends with `suffix`.
    fn object(&self, index: u64, suffix: &str) -> PathBuf {
        let mut paths = vec![self.dir.path().join("store")];
        loop {
            let path = paths.pop().unwrap();
            let name = path.file_name().unwrap().to_str().unwrap();
            if name.starts_with(&format!("{index:020}-")) && name.ends_with(suffix) {
                return path;
            }
            paths.extend(path.read_dir().into_iter().flatten().map(|entry| entry.unwrap().path()));
        }
    }
}

fn lsn(index: u64) -> RestoreTarget {
    RestoreTarget::Index(Index(index))
}

#[test]
fn any_damage_to_a_segment_is_detected() {
    with_each_format(|mut fixture, _| {
        fixture.insert(3);
        assert_eq!((fixture.rows(lsn(4)), fixture.problems()), (Ok(3), vec![]));
        let path = fixture.object(3, ".log.zst");
        let intact = std::fs::read(&path).unwrap();
        let mut flipped = intact.clone();
        flipped[intact.len() - 6] ^= 1;
        let other = std::fs::read(fixture.object(2, ".log.zst")).unwrap();
        for content in [&flipped[..], &intact[..intact.len() - 1], &[], &other] {
            std::fs::write(&path, content).unwrap();
            let error = fixture.rows(lsn(4)).unwrap_err();
            assert!(error.contains("is damaged") && error.contains("point is LSN 2 ("), "{error}");
            assert_eq!(fixture.problems(), [error]);
        }
        assert_eq!(fixture.rows(lsn(2)), Ok(1));
    });
}

#[test]
fn watermark_extends_an_idle_backup_and_reveals_a_missing_last_segment() {
    let mut fixture = Fixture::new();
    fixture.insert(2);
    let time = WallTime(wall_clock().0 + 1);
    assert!(fixture.rows(RestoreTarget::Time(time)).unwrap_err().contains("ends before"));
    let marks = vec![Watermark { log: LOG, index: Index(3), time }];
    fixture.call(BackupOp::PutWatermarks(ClusterId(1), NodeId(1), marks));
    assert_eq!(fixture.rows(RestoreTarget::Time(time)), Ok(2));
    std::fs::remove_file(fixture.object(3, ".log.zst")).unwrap();
    let error = fixture.rows(RestoreTarget::Time(time)).unwrap_err();
    assert!(error.contains("LSN 3 is missing; the last restorable point is LSN 2"), "{error}");
}

#[test]
fn damaged_snapshot_is_bypassed_and_pruning_keeps_later_points() {
    let mut fixture = Fixture::new();
    fixture.insert(2);
    fixture.snapshot();
    fixture.insert(1);
    let path = fixture.object(3, ".sqlite.zst");
    let intact = std::fs::read(&path).unwrap();
    assert!(zstd::decode_all(&intact[..]).unwrap().starts_with(b"SQLite format 3"));
    std::fs::write(&path, &intact[..intact.len() - 1]).unwrap();
    assert_eq!((fixture.rows(lsn(4)), fixture.problems().len()), (Ok(3), 1));
    let refusal = Verdict::Lost(Loss::DamagedSnapshot(fixture.newest()));
    assert_eq!((fixture.prune(), fixture.rows(lsn(4))), (BackupOutput::Audited(refusal), Ok(3)));

    std::fs::write(&path, intact).unwrap();
    fixture.prune();
    assert_eq!((fixture.rows(lsn(4)), fixture.problems()), (Ok(3), vec![]));
    assert!(fixture.rows(lsn(2)).unwrap_err().contains("first restorable point is LSN 3"));
    let catalog = fixture.history().catalog;
    assert_eq!((catalog.snapshots.len(), catalog.segments.len()), (1, 1));
    assert_eq!(fixture.call(BackupOp::List(timeline(1, 1))), BackupOutput::Listed(catalog));
}

#[test]
fn audit_finds_each_loss_from_the_depth_that_reads_it() {
    with_each_format(|mut fixture, suffix| {
        fixture.insert(3);
        let snapshot = fixture.newest();
        assert_eq!(fixture.audit(snapshot), [None; 3]);
        let flip_last_byte = |path: &PathBuf| {
            let mut content = std::fs::read(path).unwrap();
            *content.last_mut().unwrap() ^= 1;
            std::fs::write(path, content).unwrap();
        };

        let (path, name) =
            (fixture.object(4, ".log.zst"), fixture.history().catalog.segments.pop_last());
        flip_last_byte(&path);
        assert_eq!(fixture.audit(snapshot), [None, None, name.map(Loss::DamagedSegment)]);
        std::fs::remove_file(path).unwrap();
        let missing = Some(Loss::MissingEntry(Index(4)));
        assert_eq!(fixture.audit(snapshot), [None, missing, missing]);

        let (path, damaged) = (fixture.object(1, suffix), Some(Loss::DamagedSnapshot(snapshot)));
        flip_last_byte(&path);
        assert_eq!(fixture.audit(snapshot), [None, missing, damaged]);
        std::fs::write(&path, []).unwrap();
        assert_eq!(fixture.audit(snapshot), [damaged; 3]);
        std::fs::remove_file(path).unwrap();
        assert_eq!(fixture.audit(snapshot), [Some(Loss::MissingSnapshot(snapshot)); 3]);
    });
}

#[test]
fn large_snapshot_is_transferred_in_parts() {
    with_each_format(|mut fixture, _| {
        let bytes = crate::worker::PART_BYTES / 4;
        let insert = format!("INSERT INTO t (data) VALUES (randomblob({bytes}))");
        (0..9).for_each(|_| fixture.write(&insert));
        fixture.snapshot();
        assert_eq!(fixture.prune(), BackupOutput::Done);
        assert_eq!(fixture.rows(lsn(10)), Ok(9));
    });
}

#[test]
fn timeline_is_selected_only_if_it_is_unambiguous() {
    let history = |cluster, log, times: [u64; 2]| {
        let snapshot = |time| SnapshotName {
            is_confirmed: true,
            keys: None,
            at: Position::default(),
            uptime: Uptime(time),
            taken: Stamp::certain(WallTime(time)),
        };
        let catalog = Catalog { snapshots: times.map(snapshot).into(), ..Catalog::default() };
        History { timeline: timeline(cluster, log), catalog, watermarks: Vec::new() }
    };
    // A recreated database, a cluster that replaces the first, and one that runs beside that.
    let all = [(1, 1, [10, 20]), (1, 2, [19, 30]), (2, 1, [40, 60]), (3, 1, [50, 70])];
    let all = all.map(|(cluster, log, times)| history(cluster, log, times));
    let select = |time| select_history(&all, Some(WallTime(time)));
    let expected = [None, Some(&all[0]), Some(&all[1]), Some(&all[2]), None, None];
    assert_eq!([5, 15, 25, 45, 55, 65].map(select), expected);
    assert_eq!(select_history(&all, None), None);
}

#[test]
fn names_rule_out_the_points_in_a_gap_and_after_a_restore_without_a_snapshot() {
    let at = |index| Position { index: Index(index), term: Term(1) };
    let snapshot = |index| SnapshotName {
        is_confirmed: true,
        keys: None,
        at: at(index),
        uptime: Uptime(index),
        taken: Stamp::certain(WallTime(index)),
    };
    let segment = |(first, last, ends_with_restore)| SegmentName {
        first: Index(first),
        last: at(last),
        first_committed: Some(WallTime(first)),
        committed: WallTime(last),
        closed: WallTime(last),
        uptime: Uptime(last),
        ends_with_restore,
    };
    let segments = [(3, 4, false), (8, 9, true)].map(segment).into();
    let catalog = Catalog { snapshots: [2, 7].map(snapshot).into(), segments };
    let history = History { timeline: timeline(1, 1), catalog, watermarks: Vec::new() };
    for target in [lsn, |time| RestoreTarget::Time(WallTime(time))] {
        let restorable = (0..12).filter(|point| history.snapshot_for(target(*point)).is_ok());
        assert_eq!(Vec::from_iter(restorable), [2, 3, 4, 7, 8]);
    }
}

/// Overwrites the header of the last page.
fn damage_last_page(file: &mut [u8]) {
    let start = file.len() - 4096;
    file[start..start + 8].fill(0xff);
}

#[test]
fn copy_with_a_damaged_page_is_reported_and_not_uploaded() {
    let mut fixture = Fixture::new();
    let mut file = zstd::decode_all(File::open(fixture.object(1, ".sqlite.zst")).unwrap()).unwrap();
    damage_last_page(&mut file);
    let files = CopyFiles::new(&fixture.dir.path().join("data"));
    drop(files.create(LOG, Generation(2)).unwrap());
    for content in [file, vec![b'x'; 8192]] {
        std::fs::write(files.copy(LOG, Generation(2)), content).unwrap();
        let output = fixture.call(put_snapshot(2));
        assert!(matches!(output, BackupOutput::CorruptCopy(Generation(2), _)), "{output:?}");
    }
    assert_eq!(fixture.history().catalog.snapshots.len(), 1);
}

#[test]
fn snapshot_with_a_damaged_page_is_bypassed() {
    let mut fixture = Fixture::new();
    fixture.insert(2);
    fixture.snapshot();
    let path = fixture.object(3, ".sqlite.zst");
    let mut file = zstd::decode_all(File::open(&path).unwrap()).unwrap();
    damage_last_page(&mut file);
    std::fs::write(&path, zstd::encode_all(&file[..], 1).unwrap()).unwrap();
    assert_eq!(fixture.rows(lsn(3)), Ok(2));
    let problems = fixture.problems();
    assert!(matches!(&problems[..], [only] if only.contains(".zst is damaged")), "{problems:?}");
}

#[test]
fn page_check_accepts_virtual_tables_and_functions_in_the_schema() {
    let mut fixture = Fixture::new();
    fixture.write("CREATE VIRTUAL TABLE words USING fts5(text)");
    fixture.write("INSERT INTO words VALUES ('some text')");
    fixture.write("CREATE TABLE g (a CHECK (a REGEXP 'x'), b NOT NULL AS (a REGEXP 'y'))");
    fixture.write("INSERT INTO g VALUES ('x')");
    let output = fixture.call(put_snapshot(1));
    assert!(matches!(output, BackupOutput::Snapshot(_)), "{output:?}");
    assert_eq!((fixture.rows(lsn(5)), fixture.problems()), (Ok(0), vec![]));
}

#[test]
fn segment_of_an_unsupported_version_is_refused_with_advice() {
    let mut fixture = Fixture::new();
    fixture.insert(1);
    let stored = zstd::encode_all(&b"QRTLOG\0\xc8"[..], 1).unwrap();
    std::fs::write(fixture.object(2, ".log.zst"), stored).unwrap();
    let message = fixture.rows(RestoreTarget::Index(Index(2))).unwrap_err();
    assert!(message.contains("supports version 200"), "{message}");
}

#[test]
fn only_a_recipients_key_restores_an_encrypted_backup() {
    let keys = [Identity::generate(), Identity::generate()];
    let mut fixture = Fixture::encrypted_to(&keys);
    fixture.insert(2);
    let snapshot = std::fs::read(fixture.object(1, ".age")).unwrap();
    let compressed = age::decrypt(&keys[0], &snapshot).unwrap();
    assert!(zstd::decode_all(&compressed[..]).unwrap().starts_with(b"SQLite format 3"));
    let mut rows = |key| {
        fixture.reader = reader(&fixture.dir, key);
        fixture.rows(lsn(3))
    };
    assert_eq!(rows(Some(&keys[0])), Ok(2));
    assert!(rows(None).unwrap_err().contains("is encrypted; pass"));
    let other = Identity::generate();
    assert!(rows(Some(&other)).unwrap_err().contains("no key given"));
    let check = |key| reader(&fixture.dir, Some(key)).check_key(&timeline(1, 1), fixture.newest());
    assert!(check(&keys[1]).is_ok() && matches!(check(&other), Err(BackupError::Key(_))));
    let private = other.to_string().expose_secret().to_owned();
    let error = recipient_keys(std::slice::from_ref(&private)).unwrap_err();
    assert!(!error.to_string().contains(&private));
}

/// A manifest of a cluster, in which `demo` has this log.
fn manifest(cluster: u128, version: u64, log: u64) -> (ManifestName, Arc<Manifest>) {
    let logs = [("main".to_owned(), LogId(log))].into();
    let databases =
        [("demo".to_owned(), DatabaseManifest { rules: Default::default(), logs })].into();
    let (group, restored_from, servers, tie_breakers, credentials, recipients) = Default::default();
    let cluster = ClusterId(cluster);
    let name =
        ManifestName { version: ConfigVersion(version), uptime: Uptime(0), time: WallTime(1) };
    (
        name,
        Arc::new(Manifest {
            allowed_origins: Default::default(),
            cluster_version: quorate_raft::version::ClusterVersion::NEWEST,
            cluster,
            group,
            restored_from,
            servers,
            tie_breakers,
            databases,
            credentials,
            recipients,
        }),
    )
}

#[test]
fn timeline_is_deleted_only_if_an_intact_manifest_of_its_cluster_has_dropped_it() {
    with_each_format(|mut fixture, _| {
        let (live, dropped) = (manifest(1, 5, 1), manifest(1, 6, 2));
        let foreign = [manifest(2, 7, 1), manifest(2, 8, 2)];
        for (name, manifest) in [&live, &dropped].into_iter().chain(&foreign).cloned() {
            fixture.call(BackupOp::PutManifest(name, manifest));
        }
        let prune = |fixture: &mut Fixture, (name, manifest)| {
            fixture.call(BackupOp::PruneManifests(name, manifest));
            fixture.reader.timelines(None).unwrap().len()
        };
        assert_eq!(prune(&mut fixture, foreign[1].clone()), 1);
        std::fs::write(fixture.object(6, ".json.zst"), "damaged").unwrap();
        assert_eq!(prune(&mut fixture, dropped.clone()), 1);
        fixture.call(BackupOp::PutManifest(dropped.0, dropped.1.clone()));
        assert_eq!(fixture.reader.manifest(ClusterId(1), dropped.0).as_ref(), Ok(&*dropped.1));
        assert_eq!(prune(&mut fixture, dropped.clone()), 0);
        assert_eq!(fixture.reader.manifests().unwrap()[&ClusterId(1)], [dropped.0].into());
    });
}
