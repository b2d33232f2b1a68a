//! Tests of the cursor. Those of the engines cover the table.

use std::sync::Arc;

use super::*;
use crate::memory::MemoryEngine;
use crate::{Engine as _, Reader as _, SqlLimits, Work};
use quorate_raft::ids::{ClusterId, DatabaseId, Index, LogId, Term};
use quorate_sql::{Consistency, Op, Position, Reply, Statement, Statements, Value};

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

/// Follows the table `t` to the end of the feed, and returns the positions of its events.
fn follow_t(cursor: &mut Cursor, copy: &mut MemoryEngine) -> Result<Vec<FeedPosition>, FeedError> {
    let mut ask = |op: Op| {
        let query = Work::of(&op, Statements::default(), None);
        let (at, outcome) = copy.query(&query, &SqlLimits::default()).unwrap();
        Reply::Done { at, rows: outcome.result.unwrap() }
    };
    let mut positions = Vec::new();
    loop {
        match cursor.on_reply(ask(cursor.read())) {
            Err(FeedError::Pruned) => {
                let query = SkipQuery { tables: ["T".to_owned()].into(), after: cursor.position() };
                let end = SkipQuery::on_reply(ask(query.read(Consistency::Linearizable)))?;
                *cursor = Cursor::new(Start::After(end.ok_or(FeedError::Pruned)?));
            }
            events => {
                let events = events?.into_iter().flatten();
                let selected = events.filter(|event| event.change.table() == Some("t"));
                positions.extend(selected.map(|event| event.position));
            }
        }
        if cursor.caught_up_at().is_some() {
            return Ok(positions);
        }
    }
}

proptest::proptest! {
    /// Each step writes some rows to `t` and to `u`, and the consumer may then read. It resumes after its
    /// last event, which those of `u` may follow in the same transaction.
    #[test]
    fn consumer_starts_again_only_if_it_has_lost_an_event_of_its_tables(
        steps in proptest::collection::vec((0..8_i64, 0..60_i64, proptest::bool::weighted(0.3)), 1..40),
    ) {
        let mut copy = with_feed(FeedSettings { max_bytes: 1_000, ..FeedSettings::default() });
        let create = Statement::new("CREATE TABLE u (k INTEGER PRIMARY KEY, v)");
        commit(&mut copy, Work::new(vec![create]));
        let (mut cursor, mut keys, mut unread) = (Cursor::new(Start::Now), 0.., 0);
        follow_t(&mut cursor, &mut copy).unwrap();
        for (in_t, in_u, reads) in steps {
            let in_t = (in_t - 5).max(0);
            let tables = (0..in_t).map(|_| "t").chain((0..in_u).map(|_| "u"));
            let inserts = Vec::from_iter(tables.zip(&mut keys).map(|(table, key)| {
                let sql = format!("INSERT INTO {table} (k, v) VALUES (?, ?)");
                Statement::with(sql, [key, 0].map(Value::Integer))
            }));
            if !inserts.is_empty() {
                commit(&mut copy, Work::new(inserts));
            }
            unread += usize::try_from(in_t).unwrap();
            if !reads {
                continue;
            }
            match follow_t(&mut cursor, &mut copy) {
                Ok(positions) => {
                    assert_eq!(positions.len(), unread);
                    if let Some(last) = positions.last() {
                        cursor = Cursor::new(Start::After(*last));
                    }
                }
                Err(error) => {
                    assert!(error == FeedError::Pruned && unread > 0, "{error}");
                    cursor = Cursor::new(Start::Earliest);
                    follow_t(&mut cursor, &mut copy).unwrap();
                }
            }
            unread = 0;
        }
    }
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
