//! Tests of the cursor. Those of the engines cover the table.

use std::sync::Arc;

use super::*;
use crate::engine::memory::MemoryEngine;
use crate::engine::{Engine as _, Reader as _, SqlLimits, Work};
use crate::ids::{ClusterId, DatabaseId, Index, LogId, Term};
use crate::sql::{Consistency, Op, Position, Reply, Statement, Statements, Value};

fn commit(copy: &mut MemoryEngine, transaction: Work) {
    let at = Position { index: copy.position().index.next(), term: Term(1) };
    let executed = copy.execute(&[transaction], &SqlLimits::default()).unwrap();
    assert_eq!(executed.outcomes[0].error(), None);
    copy.commit(at, &[]).unwrap();
}

fn insert(copy: &mut MemoryEngine, key: i64) {
    let args = [key, 0].map(Value::Integer);
    commit(copy, Work::new(vec![Statement::with("INSERT INTO t (k, v) VALUES (?, ?)", args)]));
}

fn with_feed(settings: FeedSettings) -> MemoryEngine {
    let mut copy = MemoryEngine::default();
    let create = Statement::new("CREATE TABLE t (k INTEGER PRIMARY KEY, v)");
    commit(&mut copy, Work::new(vec![create]));
    let shard = ShardId { cluster: ClusterId(1), database: DatabaseId(1), log: LogId(1) };
    let order =
        FeedOrder { shard, predecessor: None, version: ConfigVersion(1), settings: Some(settings) };
    commit(&mut copy, Work::following(Arc::new(order)));
    copy
}

/// The number of events in one read.
fn read(cursor: &mut Cursor, copy: &mut MemoryEngine) -> Result<Option<usize>, FeedError> {
    let query = Work::of(&cursor.read(), Statements::default(), None);
    let (at, outcome) = copy.query(&query, &SqlLimits::default()).unwrap();
    let events = cursor.on_reply(Reply::Done { at, rows: outcome.result.unwrap() })?;
    Ok(events.map(|events| events.len()))
}

#[test]
fn lagging_copy_makes_the_cursor_ask_the_owner() {
    let mut owner = with_feed(FeedSettings::default());
    let (mut lagging, mut cursor) = (owner.clone(), Cursor::new(Start::Now));
    assert_eq!(read(&mut cursor, &mut owner), Ok(Some(0)));
    insert(&mut owner, 1);
    assert_eq!(read(&mut cursor, &mut owner), Ok(Some(1)));
    let next_page = FeedQuery::Page(cursor.position().map(FeedPosition::sequence));
    assert_eq!(cursor.read(), Op::ReadFeed(Consistency::After(Index(3)), next_page.clone()));
    assert_eq!(read(&mut cursor, &mut lagging), Ok(None));
    assert_eq!(cursor.read(), Op::ReadFeed(Consistency::Linearizable, next_page));
    assert_eq!(read(&mut cursor.clone(), &mut owner), Ok(Some(0)));
    assert_eq!(read(&mut cursor, &mut lagging), Err(FeedError::OtherHistory));
}

#[test]
fn old_events_are_pruned_and_recent_ones_are_kept() {
    // This engine's clock advances by 10 ms with each entry.
    let mut copy = with_feed(FeedSettings { max_age_seconds: 1, ..FeedSettings::default() });
    let mut cursors = [(); 2].map(|()| Cursor::new(Start::Now));
    for (cursor, keys) in cursors.iter_mut().zip([0..60, 60..150]) {
        read(cursor, &mut copy).unwrap();
        keys.for_each(|key| insert(&mut copy, key));
    }
    let [old, recent] = &mut cursors;
    assert_eq!(read(recent, &mut copy), Ok(Some(7)));
    assert_eq!([(); 2].map(|()| read(old, &mut copy)), [Ok(None), Err(FeedError::Pruned)]);
}

#[test]
fn numbers_of_a_new_feed_exceed_those_of_the_feed_that_it_replaces() {
    let head = |copy: &mut MemoryEngine| {
        let mut cursor = Cursor::new(Start::Now);
        read(&mut cursor, copy).unwrap();
        cursor.position().unwrap().lsn()
    };
    let follow = |copy: &mut MemoryEngine, log| {
        let shard = ShardId { cluster: ClusterId(1), database: DatabaseId(1), log: LogId(log) };
        let settings = Some(FeedSettings::default());
        let order = FeedOrder { shard, predecessor: None, version: ConfigVersion(1), settings };
        commit(copy, Work::following(Arc::new(order)));
    };
    let mut copy = with_feed(FeedSettings::default());
    let first = head(&mut copy);
    insert(&mut copy, -1);
    assert_eq!(head(&mut copy), first + 1);
    let mut restored = copy.clone().without_feed();
    follow(&mut restored, 1);
    assert!(head(&mut restored) > first + 1);
    follow(&mut copy, 2);
    assert!(head(&mut copy) > first + 1);
}

#[test]
fn feed_outlasts_its_cluster_only_with_its_log() {
    for (log, expected) in [(1, Ok(Some(1))), (2, Err(FeedError::OtherHistory))] {
        let mut copy = with_feed(FeedSettings::default());
        let mut cursor = Cursor::new(Start::Now);
        let mut next = |copy: &mut MemoryEngine| {
            (0..3).map(|_| read(&mut cursor, copy)).find(|it| *it != Ok(None)).unwrap()
        };
        assert_eq!(next(&mut copy), Ok(Some(0)));
        let order = FeedOrder {
            shard: ShardId { cluster: ClusterId(2), database: DatabaseId(1), log: LogId(log) },
            predecessor: Some(ClusterId(1)),
            version: ConfigVersion(1),
            settings: Some(FeedSettings::default()),
        };
        commit(&mut copy, Work::following(Arc::new(order)));
        insert(&mut copy, 1);
        assert_eq!(next(&mut copy), expected);
    }
}
