//! Tests of positions and the filter. Those of the cursor need an engine, and are in `quorate-engine`.

use super::position::Progress;
use super::*;

/// Consumers have stored such texts. Add to this list, but never change it.
#[test]
fn positions_of_every_release_keep_their_meaning() {
    let at = FeedPosition { feed: 42, origin: 256, sequence: 7, checksum: 255 };
    let up_to = |rows| Progress::UpTo(Boundary { table: "t.".to_owned(), rows }.into(), None);
    let term = |part, collation, is_descending| KeyTerm { part, collation, is_descending };
    let key = vec![
        (term(0, Collation::NoCase, true), KeyValue::Text(b"k".into())),
        (term(1, Collation::Rtrim, false), KeyValue::Blob(vec![0, 255])),
        (term(2, Collation::Binary, false), KeyValue::Integer(-1)),
        (term(10, Collation::Binary, true), KeyValue::Real(1.5_f64.to_bits())),
    ];
    for (start, progress) in [
        ("e", Progress::Complete),
        ("u", Progress::Unknown),
        ("s.742e.n", up_to(Listed::Nothing)),
        ("s.742e.a", up_to(Listed::All)),
        ("s.742e.r-5", up_to(Listed::ThroughRowid(-5))),
        (
            "s.742e.k0_ndt6bk1_rab00ffk2_bai-1k10_bdr3ff8000000000000",
            up_to(Listed::ThroughKey(key)),
        ),
    ] {
        let text = format!("{start}.0000002a-100-7-00000000000000ff");
        assert_eq!(text.parse(), Ok(Bookmark { at, progress }));
        assert_eq!(text.parse().ok(), (start == "e").then_some(at));
        let too_large = text.replace("-7-", &format!("-{}-", u64::MAX));
        let signed = text.replace("-7", "-+7");
        let parts = (0..text.len()).flat_map(|cut| [&text[..cut], &text[cut + 1..]]);
        for bad in parts.chain([&too_large[..], &signed]) {
            assert_eq!(bad.parse::<Bookmark>(), Err(MalformedPosition), "{bad}");
        }
    }
}

#[test]
fn snapshot_resumes_only_with_the_same_tables() {
    let resumes = |start: &str, tables: &[&str]| {
        let position = format!("{start}.62.a.0000002a-100-7-00000000000000ff").parse().unwrap();
        let tables = Vec::from_iter(tables.iter().map(ToString::to_string));
        SnapshotCursor::new(&tables, std::num::NonZeroU32::MIN).resume(&position).is_ok()
    };
    let hash = u32::from_le_bytes(blake3::hash(b"\x02\x01b\x01c").as_bytes().as_chunks().0[0]);
    let some = format!("f.{hash:08x}");
    assert!(resumes("s", &[]) && resumes(&some, &["C", "b"]));
    assert!(!resumes("s", &["b"]) && !resumes(&some, &[]) && !resumes(&some, &["a", "b", "c"]));
}

#[test]
fn filter_marks_the_last_selected_event_of_each_transaction() {
    let mut filter = TableFilter::new(vec!["A".to_owned()]);
    let mut delivered = Vec::new();
    let events = [("a", false), ("a", false), ("b", true), ("b", true), ("a", true)];
    for (number, (table, is_last)) in events.into_iter().enumerate() {
        let event = filter.selects(Some(table)).then_some(number);
        delivered.extend(filter.push(event, is_last));
        assert_eq!(filter.is_holding(), !is_last);
    }
    assert_eq!(delivered, [(0, false), (1, true), (4, true)]);
}
