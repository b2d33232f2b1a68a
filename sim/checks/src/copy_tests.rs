//! Tests that the copy and client checks reject invalid histories.

use std::collections::BTreeSet;

use quorate_node::configuration::QuorumRule;
use quorate_node::engine::memory::MemoryEngine;
use quorate_node::engine::{Engine as _, SqlLimits, Work};
use quorate_node::raft::{Entry, Membership, Payload, Snapshot, VoterSet};
use quorate_node::shard::StageId;
use quorate_node::sql::{Consistency, Position, Reply, RequestError, SessionId, Statement};
use quorate_node::{
    ClusterId, ConfigVersion, Index, LogId, NodeId, PersistId, Recovered, StorageOp, Term,
};

use super::copies::WriteAck;
use super::workloads::{APPENDS, Operation, RequestRecord, ShardProgress};
use super::{Checks, ShardContent, StagedFiles};
use crate::disk::{Batch, DirId, Directory, Disks, ShadowLog};
use crate::outcome::assert_violates;

const LOG: LogId = LogId(3);
const CLUSTER: ClusterId = ClusterId(77);

fn at(index: u64) -> Position {
    Position { index: Index(index), term: Term(2) }
}

/// Returns entries, from index 2 on, that create a table and insert `keys`, and the copy that
/// executed them.
fn history(keys: &[i64]) -> (Vec<Entry>, MemoryEngine) {
    let mut copy = MemoryEngine::default();
    let table = Statement::new(format!("CREATE TABLE {APPENDS} (k INTEGER PRIMARY KEY, v)"));
    let insert = |key: &i64| {
        let sql = format!("INSERT INTO {APPENDS} (k, v) VALUES (?, ?)");
        let args = [*key, 1].map(quorate_node::sql::Value::Integer);
        Statement::with(sql, args)
    };
    let statements = std::iter::once(table).chain(keys.iter().map(insert));
    let mut entries = Vec::new();
    for (index, statement) in (2..).zip(statements) {
        let batch = [Work::new(vec![statement])];
        let executed = copy.execute(&batch, &SqlLimits::default()).expect("it runs");
        copy.commit(at(index), &[]).expect("it commits");
        let data = quorate_node::shard::effects_entry(&executed.effects);
        let payload = Payload::Data(data);
        entries.push(Entry { index: Index(index), term: Term(2), payload });
    }
    (entries, copy)
}

fn first_entry() -> Entry {
    let voters: BTreeSet<NodeId> = [1, 2].map(NodeId).into();
    let incoming = VoterSet { voters, tie_breaker: Some(NodeId(1)) };
    let membership = Membership { incoming, version: ConfigVersion(1), ..Membership::default() };
    Entry { index: Index(1), term: Term(1), payload: Payload::Membership(membership) }
}

/// Two directories and a fully committed log, which the first `holding` of them store.
fn fixture(keys: &[i64], holding: usize) -> (Checks, Disks) {
    let (mut checks, mut disks) = (Checks::default(), Disks::default());
    let entries: Vec<Entry> = [vec![first_entry()], history(keys).0].concat();
    for node in 1..=2 {
        let mut recovered = Recovered::fresh(NodeId(node));
        recovered.identity.cluster = Some(CLUSTER);
        let dir = disks.add(Directory::new(recovered));
        if dir.0 < holding {
            let op = StorageOp::Append { log: LOG, entries: entries.clone() };
            disks.get_mut(dir).write(&op);
            disks.get_mut(dir).enqueue(Batch { id: PersistId(1), ops: vec![op] });
            disks.get_mut(dir).sync();
            checks.record_durable_logs(disks.get(dir));
        }
    }
    let ledger = checks.ledger_mut(CLUSTER, LOG);
    let mut previous = Term::ZERO;
    for entry in &entries {
        ledger.record_entry(previous, entry).expect("one history");
        ledger.commit_next(entry.term, entry.term, 0).expect("in order");
        previous = entry.term;
    }
    (checks, disks)
}

fn request_record(operation: Operation, floor: u64) -> RequestRecord {
    let before = ShardProgress { acknowledged: Index(floor), committed: Index(floor) };
    RequestRecord { cluster: CLUSTER, log: LOG, operation, before }
}

fn done(index: u64) -> Reply {
    let rows = quorate_node::sql::Rows { affected: 1, ..Default::default() };
    Reply::Done { at: at(index), rows: vec![rows] }
}

#[test]
fn detects_copy_with_wrong_content_or_position() {
    let (entries, mut copy) = history(&[5, 6]);
    let mut content = ShardContent::default();
    entries
        .iter()
        .for_each(|entry| content.apply_entry(entry, &StagedFiles::new()).expect("valid"));
    let actual = copy.content_hash().expect("a hash");
    content.check_copy("it", &actual).expect("equal");
    copy.corrupt_row(APPENDS, 5);
    let corrupted = copy.content_hash().expect("a hash");
    assert_violates(content.check_copy("it", &corrupted), "copies-differ");
    let mut ahead = actual;
    ahead.at = at(9);
    assert_violates(content.check_copy("it", &ahead), "copy-ahead");
}

#[test]
fn detects_inapplicable_effects() {
    let (entries, _) = history(&[5, 6]);
    let mut content = ShardContent::default();
    content.apply_entry(&entries[0], &StagedFiles::new()).expect("the table");
    content.apply_entry(&entries[1], &StagedFiles::new()).expect("a key");
    let mut again = entries[1].clone();
    again.index = Index(9);
    assert_violates(
        content.apply_entry(&again, &StagedFiles::new()),
        "committed-effects-inapplicable",
    );
}

#[test]
fn detects_write_acknowledged_below_its_quorum() {
    let write_ack = |rule, asynchronous| WriteAck {
        log: LOG,
        at: at(3),
        known_from: Index::ZERO,
        rule,
        asynchronous,
    };
    for (holding, enough) in [(1, false), (2, true)] {
        let (checks, disks) = fixture(&[5], holding);
        let owner = disks.get(DirId(0));
        let result = checks.check_write_ack(&disks, owner, write_ack(QuorumRule::Majority, false));
        assert_eq!(result.is_ok(), enough, "{holding} disks");
        checks
            .check_write_ack(&disks, owner, write_ack(QuorumRule::Majority, true))
            .expect("committed");
        checks.check_write_ack(&disks, owner, write_ack(QuorumRule::Count(1), false)).expect("one");
    }
    let (checks, disks) = fixture(&[5], 2);
    let later = WriteAck { at: at(4), ..write_ack(QuorumRule::Count(1), true) };
    let result = checks.check_write_ack(&disks, disks.get(DirId(0)), later);
    assert_violates(result, "replied-before-commit");
}

#[test]
fn repeated_reply_counts_voters_that_held_the_entry_at_commit() {
    let (mut checks, disks) = fixture(&[5], 1);
    let owner = disks.get(DirId(0));
    let at = at(3);
    let rule = QuorumRule::Majority;
    let again = WriteAck { log: LOG, at, known_from: Index::ZERO, rule, asynchronous: false };
    let ledger = checks.ledger_mut(CLUSTER, LOG);
    ledger.record_holders(Index(2), [NodeId(1), NodeId(2)].into());
    ledger.record_holders(Index(3), [NodeId(1)].into());
    let result = checks.check_write_ack(&disks, owner, again);
    assert_violates(result, "acknowledged-below-quorum");
    checks.ledger_mut(CLUSTER, LOG).record_holders(Index(3), [NodeId(1), NodeId(2)].into());
    checks.check_write_ack(&disks, owner, again).expect("both held it");
}

#[test]
fn detects_lost_acknowledged_writes_and_applied_rejected_writes() {
    let (mut checks, _) = fixture(&[5], 2);
    checks.check_reply(&request_record(Operation::Append(5), 0), &done(3)).expect("the key exists");
    let lost = checks.check_reply(&request_record(Operation::Append(6), 0), &done(3));
    assert_violates(lost, "acknowledged-lost");
    let early = checks.check_reply(&request_record(Operation::Append(5), 0), &done(4));
    assert_violates(early, "replied-before-commit");
    let behind = checks.check_reply(&request_record(Operation::Append(5), 9), &done(3));
    assert_violates(behind, "stale-reply");
    let refused = Reply::Failed(RequestError::Busy);
    let applied_anyway = checks.check_reply(&request_record(Operation::Append(5), 0), &refused);
    assert_violates(applied_anyway, "rejected-but-applied");
}

#[test]
fn detects_reinitialized_log() {
    let (checks, disks) = fixture(&[], 1);
    let empty = ShadowLog::empty(LOG, Some(CLUSTER));
    let reinitialized = checks.check_not_reinitialized(disks.get(DirId(0)), &empty);
    assert_violates(reinitialized, "log-reinitialized");
    checks
        .check_not_reinitialized(disks.get(DirId(1)), &empty)
        .expect("this node never stored the log");
}

#[test]
fn recovery_owes_imported_content_only_if_the_survivor_received_it() {
    let (mut checks, _) = fixture(&[5], 2);
    let Payload::Membership(membership) = first_entry().payload else { unreachable!() };
    let base = Snapshot { index: Index(1), term: Term(1), membership, data: bytes::Bytes::new() };
    let imported = checks.ledger_mut(CLUSTER, LOG).imported(ClusterId(78), LOG, &base);
    let mut held = ShadowLog::empty(LOG, Some(ClusterId(78)));
    assert_eq!(imported.last_write_in(&held).expect("known entries"), Position::default());
    held.apply(&StorageOp::Snapshot { log: LOG, snapshot: base, reset: true });
    let owed = imported.last_write_in(&held).expect("known entries");
    assert_eq!(owed, Position { index: Index(1), term: Term(1) });
    assert!(imported.leads_to(owed, owed) && !imported.leads_to(owed, Position::default()));
}

#[test]
fn detects_two_swaps_of_the_same_value() {
    let (mut checks, _) = fixture(&[5], 2);
    let swap = |new| request_record(Operation::Swap { key: 0, old: 7, new }, 0);
    checks.check_reply(&swap(8), &done(3)).expect("the first");
    assert_violates(checks.check_reply(&swap(9), &done(3)), "write-result-mismatch");
}

/// Regression test for seed 8052037. A token from another cluster may have the same index and term
/// as an entry that is committed while the reply is in flight.
#[test]
fn token_may_be_rejected_if_its_entry_was_committed_after_the_request() {
    let (mut checks, _) = fixture(&[5], 2);
    let read = Operation::Read(5, Consistency::AtLeast(at(3)));
    let refused = Reply::Failed(RequestError::TokenOfAnotherHistory { at: at(3) });
    assert_violates(
        checks.check_reply(&request_record(read.clone(), 3), &refused),
        "own-token-refused",
    );
    checks
        .check_reply(&request_record(read, 2), &refused)
        .expect("the entry was committed after the request");
}

#[test]
fn checks_session_replies_against_committed_entries() {
    let (mut checks, _) = fixture(&[5], 2);
    let append = |key| request_record(Operation::Append(key), 0);
    let already_done = |index| Reply::Failed(RequestError::AlreadyDone { at: at(index) });
    checks.check_reply(&append(5), &already_done(3)).expect("the entry is committed");
    assert_violates(checks.check_reply(&append(5), &already_done(4)), "replied-before-commit");
    let id = SessionId { at: at(3), number: 0 };
    let open = request_record(Operation::OpenSession, 0);
    let session = |id| Reply::Session { session: id };
    checks.check_reply(&open, &session(id)).expect("its entry is committed");
    assert_violates(checks.check_reply(&open, &session(id)), "duplicate-session-id");
    let early = SessionId { at: at(4), number: 0 };
    assert_violates(checks.check_reply(&open, &session(early)), "replied-before-commit");
    assert_violates(checks.check_reply(&append(5), &session(id)), "wrong-reply-type");
    checks.check_session_expired((CLUSTER, LOG), id).expect("the session does not exist");
}

const STAGE: StageId = StageId { term: Term(2), number: 7 };

/// An entry that restores [`STAGE`].
fn restore_entry(index: u64) -> Entry {
    let data = quorate_node::shard::restore_entry(None, STAGE);
    Entry { index: Index(index), term: Term(2), payload: Payload::Data(data) }
}

/// A history in which entry 3 inserts key 5 and entry 4 restores a file that contains key 9.
fn restored() -> Checks {
    let (mut checks, _) = fixture(&[5], 2);
    let (_, file) = history(&[9]);
    checks.record_upload((CLUSTER, LOG), 70, &file);
    checks.check_staged_file((CLUSTER, LOG), STAGE, &file).expect("the file was uploaded");
    let ledger = checks.ledger_mut(CLUSTER, LOG);
    ledger.record_entry(Term(2), &restore_entry(4)).expect("it is new");
    ledger.commit_next(Term(2), Term(2), 0).expect("it was staged");
    checks
}

#[test]
fn detects_restore_of_an_unstaged_file() {
    let result = ShardContent::default().apply_entry(&restore_entry(4), &StagedFiles::new());
    assert_violates(result, "restore-of-unstaged-file");
}

#[test]
fn detects_staged_file_that_was_not_uploaded_or_differs_between_nodes() {
    let (mut checks, _) = fixture(&[5], 2);
    let [(_, nine), (_, eight)] = [9, 8].map(|key| history(&[key]));
    assert_violates(checks.check_staged_file((CLUSTER, LOG), STAGE, &nine), "staged-file-mismatch");
    let mut checks = restored();
    checks.record_upload((CLUSTER, LOG), 71, &eight);
    assert_violates(
        checks.check_staged_file((CLUSTER, LOG), STAGE, &eight),
        "staged-file-mismatch",
    );
}

#[test]
fn acknowledged_keys_must_survive_only_until_the_next_restore() {
    let mut checks = restored();
    let append = |key| request_record(Operation::Append(key), 0);
    checks.check_reply(&append(5), &done(3)).expect("the key existed until the restore");
    assert_violates(checks.check_reply(&append(6), &done(3)), "acknowledged-lost");
    let lost = checks.check_reply(&append(5), &done(4));
    assert_violates(lost, "acknowledged-lost");
    checks.check_reply(&append(9), &done(4)).expect("the restored file contains the key");
    let refused = Reply::Failed(RequestError::Busy);
    assert_violates(checks.check_reply(&append(5), &refused), "rejected-but-applied");
}

#[test]
fn detects_wrong_restore_replies() {
    let mut checks = restored();
    let restore = |file| request_record(Operation::Restore(file), 0);
    checks.check_reply(&restore(70), &done(4)).expect("the file was restored");
    let another = checks.check_reply(&restore(71), &done(4));
    assert_violates(another, "restored-wrong-file");
    let elsewhere = checks.check_reply(&restore(70), &done(3));
    assert_violates(elsewhere, "restored-wrong-file");
    let refused = checks.check_reply(&restore(70), &Reply::Failed(RequestError::Busy));
    assert_violates(refused, "rejected-but-applied");
}
