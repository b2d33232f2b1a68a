//! Effects that are truncated, malformed or from a newer version are rejected and change nothing.

use bytes::Bytes;
use proptest::prelude::*;
use rusqlite::types::ValueRef;

use super::*;
use crate::auto_vacuum::AutoVacuum;
use crate::replicate::effects::{self, Decoder, RowKey, Segment};

fn sample() -> Bytes {
    let mut copies = Copies::with(&["CREATE TABLE t(id INTEGER PRIMARY KEY AUTOINCREMENT, v, w)"]);
    copies.run(&[
        "INSERT INTO t(v, w) VALUES('a', 1.5), (x'00', NULL)",
        "UPDATE t SET w = 'long text'",
        "DELETE FROM t WHERE id = 1",
        "PRAGMA default_foreign_keys = OFF",
        "CREATE TABLE u(k PRIMARY KEY, s AS (upper(k)) STORED) WITHOUT ROWID",
        "INSERT INTO u VALUES('k'), ('l')",
        "DELETE FROM u WHERE k = 'l'",
        "ANALYZE",
    ]);
    copies.log.pop().unwrap().effects
}

fn count_segments(bytes: &[u8]) -> usize {
    let Ok(mut decoder) = Decoder::new(bytes) else { return 0 };
    let mut count = 0;
    while let Ok(Some(_)) = decoder.next() {
        count += 1;
    }
    count
}

#[test]
fn sample_contains_every_kind_of_segment_that_changes_content() {
    let sample = sample();
    let mut decoder = Decoder::new(&sample).unwrap();
    let mut kinds = std::collections::BTreeSet::new();
    while let Some(segment) = decoder.next().unwrap() {
        kinds.insert(match segment {
            Segment::Table { .. } => 1,
            Segment::Insert { .. } => 2,
            Segment::Delete { .. } => 3,
            Segment::Update { .. } => 4,
            Segment::Script(_) => 5,
            Segment::Sequences { .. } => 6,
            Segment::ForeignKeys(_) => 7,
            Segment::Statistics(_) => 8,
            Segment::Vacuum(_) | Segment::ReleasePages(_) => panic!("unexpected {segment:?}"),
        });
    }
    assert_eq!(kinds.len(), 8);
}

#[test]
fn vacuum_requests_are_segments_of_their_own() {
    let mut copies = Copies::with(&["CREATE TABLE t(a)"]);
    copies.run(&["PRAGMA auto_vacuum = incremental"]);
    for (sql, bytes, segment) in [
        ("VACUUM", &[1, 10, 2][..], Segment::Vacuum(AutoVacuum::Incremental)),
        ("PRAGMA incremental_vacuum(300)", &[1, 11, 0xac, 2], Segment::ReleasePages(300)),
    ] {
        copies.run(&[sql]);
        assert_eq!(copies.log.last().unwrap().effects, bytes);
        assert_eq!(Decoder::new(bytes).unwrap().next(), Ok(Some(segment)));
    }
    assert_eq!(count_segments(&[1, 10, 3]), 0, "unknown mode");
    assert_eq!(count_segments(&[1, 11, 0x80, 0x80, 0x80, 0x80, 0x10]), 0, "too many pages");
}

#[test]
fn effects_of_a_newer_version_are_rejected() {
    let mut copies = Copies::with(&["CREATE TABLE t(a)"]);
    let effects = Bytes::from_static(&[2, 1, 2, 3]);
    let before = copies.follower.content_hash().unwrap();
    let fault = copies.follower.apply(&[Effect { at: at(2), effects }], &[]).unwrap_err();
    let Fault::Unreadable { at: entry, reason } = &fault else { panic!("{fault}") };
    assert!(*entry == at(2) && reason.contains("newer version"), "{fault}");
    assert_eq!(SqliteEngine::open(copies.follower.path()).unwrap().content_hash().unwrap(), before);
}

#[test]
fn truncated_effects_change_nothing() {
    let effects = sample();
    let mut copies = Copies::with(&["CREATE TABLE t(id INTEGER PRIMARY KEY AUTOINCREMENT, v, w)"]);
    let before = copies.follower.content_hash().unwrap();
    for length in (1..effects.len()).step_by(7) {
        let entries = [Effect { at: at(2), effects: effects.slice(..length) }];
        // Truncation at a segment boundary is undetectable here; the log's checksums catch it.
        if copies.follower.apply(&entries, &[]).is_err() {
            reopen(&mut copies.follower);
            assert_eq!(copies.follower.content_hash().unwrap(), before);
        } else {
            let path = copies.dir.path().join(format!("again{length}.db"));
            copies.follower = SqliteEngine::create(&path).unwrap();
            copies.follower.apply(&copies.log, &[]).unwrap();
        }
    }
}

#[test]
fn huge_length_does_not_allocate() {
    let huge = [0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x01];
    for tag in 1..=8 {
        let mut bytes = vec![1, tag];
        bytes.extend_from_slice(&huge);
        assert_eq!(count_segments(&bytes), 0, "tag {tag}");
        bytes.extend_from_slice(&huge);
        assert_eq!(count_segments(&bytes), 0, "tag {tag}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2_000))]
    #[test]
    fn decoder_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
        count_segments(&bytes);
        let mut versioned = vec![1];
        versioned.extend_from_slice(&bytes);
        count_segments(&versioned);
    }

    #[test]
    fn values_round_trip(integer: i64, real: f64, blob: Vec<u8>, checksum: u32) {
        let mut bytes = vec![1];
        effects::put_table(&mut bytes, "t", 5, 0);
        effects::put_insert(&mut bytes, 0, Some(integer));
        let values = [ValueRef::Null, ValueRef::Integer(integer), ValueRef::Real(real),
            ValueRef::Text(&blob), ValueRef::Blob(&blob)];
        values.iter().for_each(|value| effects::put_value(&mut bytes, *value));
        let key = RowKey::Rowid(integer);
        effects::put_delete(&mut bytes, 0, &key, checksum);
        let mut decoder = Decoder::new(&bytes).unwrap();
        decoder.next().unwrap();
        match decoder.next().unwrap() {
            Some(Segment::Insert { rowid, values: read, .. }) => {
                prop_assert_eq!(rowid, Some(integer));
                prop_assert_eq!(format!("{read:?}"), format!("{values:?}"));
            }
            other => prop_assert!(false, "{:?}", other),
        }
        prop_assert_eq!(decoder.next().unwrap(), Some(Segment::Delete { table: 0, key, checksum }));
        prop_assert_eq!(decoder.next().unwrap(), None);
    }
}
