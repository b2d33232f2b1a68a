//! Tests of positions and the filter. Those of the cursor need an engine, and are in `quorate-core`.

use super::*;

#[test]
fn only_the_exact_text_of_a_position_is_accepted() {
    let text = "0000002a-7-00000000000000ff";
    assert_eq!(text.parse(), Ok(FeedPosition { feed: 42, sequence: 7, checksum: 255 }));
    let too_large = text.replace("-7-", &format!("-{}-", u64::MAX));
    for bad in ["", "7", &text[..26], &text[1..], &text.replace("-7", "-+7"), &too_large] {
        assert_eq!(bad.parse::<FeedPosition>(), Err(MalformedPosition), "{bad}");
    }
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
