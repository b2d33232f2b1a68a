//! The pool of workspaces, and their hold on the WAL.

use quorate_node::engine::{PrivateOptions, PrivateResult, SnapshotKey, Work};
use quorate_node::sql::{Journal, JournalStep, Value};

use super::*;

/// A transaction in the workspace `key`.
struct Concurrent {
    key: SnapshotKey,
    is_writer: bool,
    steps: Vec<JournalStep>,
}

impl Concurrent {
    fn new(key: u64, is_writer: bool) -> Self {
        Self { key: SnapshotKey(key), is_writer, steps: Vec::new() }
    }

    fn continued(&self, step: Work) -> Work {
        step.after(Arc::new(Journal::from(self.steps.clone())))
    }

    /// Runs a statement that must succeed. Returns the index of its snapshot, and its rows.
    #[track_caller]
    fn run(&mut self, fixture: &mut Fixture, sql: &str) -> (u64, Vec<Vec<Value>>) {
        let (limits, is_writer) = (SqlLimits::default(), self.is_writer);
        let options = Box::new(PrivateOptions {
            limits,
            may_write: true,
            is_writer,
            ends: Vec::new(),
            inputs: None,
        });
        let transaction = transaction(&[sql]);
        let step = self.continued(transaction.clone());
        let response =
            fixture.call(EngineCallKind::PrivateStep(RequestId(1), self.key, step, options));
        let EngineResponse::PrivateStepped(_, Ok((at, PrivateResult::Ran(ran)))) = response else {
            panic!("{sql}: {response:?}")
        };
        let transaction = (*transaction).clone();
        self.steps.push(JournalStep { transaction, digest: ran.digest, inputs: ran.result.inputs });
        (at.index.0, ran.result.outcome.result.unwrap().remove(0).rows)
    }

    #[track_caller]
    fn commit(self, fixture: &mut Fixture) {
        let kind = EngineCallKind::CloseSnapshot(self.key);
        send(&mut fixture.engines, EngineCall { epoch: 1, kind });
        let batch = vec![self.continued(Work::default())];
        let response = fixture.call(EngineCallKind::Execute(batch, SqlLimits::default()));
        let EngineResponse::Executed(executed) = response else { panic!("{response:?}") };
        assert_eq!(executed.outcomes[0].error(), None);
        fixture.index += 1;
        let committed = fixture.call(EngineCallKind::Commit(at(fixture.index), Vec::new()));
        assert_eq!(committed, EngineResponse::Committed);
    }
}

#[test]
fn overlapping_workspaces_do_not_keep_the_wal_from_restarting() {
    let mut fixture = Fixture::new();
    fixture.run(&["CREATE TABLE t(a)"]);
    let wal = fixture.path().with_file_name("copy.sqlite-wal");
    let insert = "INSERT INTO t(rowid, a) VALUES(random(), zeroblob(200000))";
    let mut open = std::collections::VecDeque::new();
    for key in 0..200 {
        let mut txn = Concurrent::new(key, true);
        txn.run(&mut fixture, insert);
        open.push_back(txn);
        if open.len() > 3 {
            let mut oldest = open.pop_front().unwrap();
            oldest.run(&mut fixture, "INSERT INTO t(rowid) VALUES(random())");
            oldest.commit(&mut fixture);
            let synced = fixture.call(EngineCallKind::Sync);
            assert!(matches!(synced, EngineResponse::Synced(..)), "{synced:?}");
        }
    }
    // 40 MB were written, and a checkpoint is due after 4 MB.
    let bytes = wal.metadata().unwrap().len();
    assert!(bytes < 20_000_000, "{bytes}");
}

#[test]
fn idle_workspace_does_not_keep_the_wal_from_restarting_between_syncs() {
    let mut fixture = Fixture::new();
    fixture.run(&["CREATE TABLE t(a)"]);
    let wal = fixture.path().with_file_name("copy.sqlite-wal");
    // A restart changes the header.
    let header = || {
        let mut header = [0; 32];
        std::io::Read::read_exact(&mut std::fs::File::open(&wal).unwrap(), &mut header).unwrap();
        header
    };
    Concurrent::new(1, true).run(&mut fixture, "INSERT INTO t VALUES(1)");
    let before = header();
    assert!((0..600).any(|_| {
        // The background checkpoint must be able to catch up.
        std::thread::sleep(Duration::from_millis(20));
        fixture.run(&["INSERT INTO t VALUES(zeroblob(100000))"]);
        header() != before
    }));
}

#[test]
fn reader_keeps_its_snapshot_across_a_checkpoint_and_a_writer_is_rebased() {
    let mut fixture = Fixture::new();
    fixture.run(&["CREATE TABLE t(a)"]);
    let (mut reader, mut writer) = (Concurrent::new(1, false), Concurrent::new(2, true));
    reader.run(&mut fixture, "SELECT count(*) FROM t");
    writer.run(&mut fixture, "SELECT 1");
    (0..3).for_each(|_| _ = fixture.run(&["INSERT INTO t VALUES(zeroblob(2000000))"]));
    fixture.call(EngineCallKind::Sync);
    let counts =
        [&mut reader, &mut writer].map(|it| it.run(&mut fixture, "SELECT count(*) FROM t"));
    assert_eq!(counts, [(1, vec![vec![Value::Integer(0)]]), (4, vec![vec![Value::Integer(3)]])]);
}
