//! Tests of the in-memory engine.

use super::*;
use crate::conformance;
use crate::feed::{FeedOrder, FeedSettings};
use conformance::InMemory;
use quorate_raft::ids::{ClusterId, ConfigVersion, DatabaseId, Index, LogId, Term};
use quorate_sql::{ShardId, Statement};

fn sql(text: &str, args: &[i64]) -> Work {
    let args: Vec<Value> = args.iter().map(|arg| Value::Integer(*arg)).collect();
    Work::new(vec![Statement::with(text, args)])
}

fn at(index: u64) -> Position {
    Position { index: Index(index), term: Term(1) }
}

fn write(copy: &mut MemoryEngine, index: u64, transaction: Work) -> Bytes {
    let result = copy.execute(&[transaction], &SqlLimits::default()).unwrap();
    assert!(result.outcomes[0].result.is_ok(), "{result:?}");
    copy.commit(at(index), &[]).unwrap();
    result.effects
}

fn insert(key: i64) -> Work {
    sql("INSERT INTO t (k, v) VALUES (?, ?)", &[key, 1])
}

fn with_table() -> MemoryEngine {
    let mut copy = MemoryEngine::default();
    write(&mut copy, 1, sql("CREATE TABLE t (k INTEGER PRIMARY KEY, v)", &[]));
    copy
}

#[test]
fn power_failure_keeps_synced_data_and_a_prefix_of_later_commits() {
    let mut copy = with_table();
    copy.sync().unwrap();
    let mut hashes = vec![copy.content_hash().unwrap()];
    for key in 2..6 {
        write(&mut copy, u64::try_from(key).unwrap(), insert(key));
        hashes.push(copy.content_hash().unwrap());
    }
    for (kept, hash) in hashes.iter().enumerate() {
        let mut failed = copy.clone();
        failed.lose_power_after(kept);
        assert_eq!(failed.content_hash().as_ref(), Ok(hash));
        assert_eq!(failed.table("t").len(), kept);
    }
    copy.kill();
    assert_eq!(copy.table("t").len(), 4, "a process crash keeps unsynced commits");
}

#[test]
fn readers_see_neither_open_nor_failed_transactions() {
    let mut copy = with_table();
    let hash = copy.content_hash().unwrap();
    let duplicate = Work::new([insert(1).into_statements(), insert(1).into_statements()].concat());
    let result = copy.execute(&[insert(7), duplicate, insert(8)], &SqlLimits::default()).unwrap();
    assert_eq!(result.outcomes.iter().filter(|o| o.result.is_ok()).count(), 2);
    let all = sql("SELECT k, v FROM t ORDER BY k", &[]);
    let (_, outcome) = copy.query(&all, &SqlLimits::default()).unwrap();
    assert_eq!(outcome.result.unwrap()[0].rows.len(), 0);
    assert_eq!(copy.content_hash().unwrap(), hash);
    copy.commit(at(2), &[]).unwrap();
    assert_eq!(copy.table("t").into_keys().collect::<Vec<_>>(), [7, 8]);
    assert_ne!(copy.content_hash().unwrap().hash, hash.hash);
}

#[test]
fn apply_and_execute_produce_the_same_content() {
    let (mut one, mut other) = (with_table(), with_table());
    let statements = [
        insert(1),
        sql("UPDATE t SET v = v + ? WHERE k = ?", &[5, 1]),
        sql("UPDATE t SET v = ? WHERE k = ? AND v = ?", &[9, 1, 6]),
        insert(2),
        sql("DELETE FROM t WHERE k = ?", &[2]),
        sql("DROP TABLE t", &[]),
    ];
    for (index, statement) in (2..).zip(statements) {
        let effects = write(&mut one, index, statement);
        assert_eq!(other.apply(&[Effect { at: at(index), effects }], &[]), Ok(()));
        assert_eq!(one.content_hash(), other.content_hash());
    }
    let empty = MemoryEngine::default().content_hash().unwrap().hash;
    assert_eq!(one.content_hash().unwrap().hash, empty);
}

#[test]
fn conflicting_effects_are_rejected() {
    let (mut one, mut other) = (with_table(), with_table());
    let first = write(&mut one, 2, insert(1));
    write(&mut other, 2, insert(3));
    let effects = write(&mut one, 3, sql("UPDATE t SET v = ? WHERE k = ?", &[4, 1]));
    let hash = other.content_hash();
    let both = [Effect { at: at(3), effects: first }, Effect { at: at(4), effects }];
    assert_eq!(other.apply(&both[..1], &[]), Ok(()));
    let reapplied = other.clone().apply(&both[..1], &[]);
    assert_eq!(reapplied, Ok(()), "an entry at or before the position is skipped");
    let mut third = with_table();
    assert!(matches!(third.apply(&both[1..], &[]), Err(Fault::Conflict { .. })));
    assert_ne!(other.content_hash(), hash);
}

#[test]
fn failed_compare_and_swap_changes_nothing() {
    let mut copy = with_table();
    write(&mut copy, 2, insert(1));
    let swap = sql("UPDATE t SET v = ? WHERE k = ? AND v = ?", &[3, 1, 2]);
    let result = copy.execute(&[swap], &SqlLimits::default()).unwrap();
    assert_eq!(result.outcomes[0].result.as_ref().unwrap()[0].affected, 0);
    assert!(result.effects.is_empty() && !copy.is_open());
}

#[test]
fn file_round_trip_preserves_committed_content() {
    let mut copy = with_table();
    write(&mut copy, 2, insert(1));
    let hash = copy.content_hash();
    copy.execute(&[insert(2)], &SqlLimits::default()).unwrap();
    let mut loaded = MemoryEngine::from_file(&copy.to_file()).expect("the file is valid");
    assert_eq!(loaded.content_hash(), hash);
    loaded.lose_power();
    assert_eq!(loaded.content_hash(), hash, "a loaded copy is durable");
    let mut file = copy.to_file();
    file.push(0);
    assert!(MemoryEngine::from_file(&file).is_none());
}

#[test]
fn passes_the_conformance_suite() {
    for (name, case) in conformance::cases() {
        println!("{name}");
        case(&mut InMemory);
    }
    for seed in 0..200 {
        conformance::transcript(&mut InMemory, seed, 40);
    }
}

#[test]
fn feed_does_not_make_a_small_transaction_too_large() {
    let mut copy = with_table();
    let effect_bytes = write(&mut copy.clone(), 2, insert(1)).len();
    let shard = ShardId { cluster: ClusterId(1), database: DatabaseId(1), log: LogId(1) };
    let (version, settings) = (ConfigVersion(1), Some(FeedSettings::default()));
    write(
        &mut copy,
        2,
        Work::following(FeedOrder { shard, predecessor: None, version, settings }.into()),
    );
    let limits = SqlLimits { effect_bytes, ..SqlLimits::default() };
    let result = copy.execute(&[insert(1)], &limits).unwrap();
    assert!(result.outcomes[0].result.is_ok() && result.effects.len() > effect_bytes, "{result:?}");
}
