//! Tests of the shard, latency and traffic sections of `quorate status`.

use quorate_service::api::cluster_stats::{
    ClusterStats, CopyCell, QuorumView, SentTraffic, UnresponsiveServer,
};

use super::*;
use crate::output::status::{Parts, render, tests};

/// A cluster of `count` servers, of which the last does not respond and the one before it is away.
fn view(count: u16) -> StatusView {
    let server = |number: u16| {
        let status = if number + 1 == count { ServerHealth::Away } else { ServerHealth::Online };
        tests::server(&format!("db{number}"), number, status)
    };
    let last =
        UnresponsiveServer { server: format!("db{count}"), why: "no answer in time".to_owned() };
    let gathered = ClusterStats { unanswered: vec![last], ..ClusterStats::default() };
    StatusView { servers: (1..=count).map(server).collect(), gathered, ..tests::view() }
}

fn shard(name: &str, owner: usize, marks: &[&str]) -> ShardRow {
    let cell = |(index, mark): (usize, &&str)| CopyCell {
        server: format!("db{}", index + 1),
        mark: (*mark).to_owned(),
        status: String::new(),
        progress: None,
    };
    let copies = marks.iter().enumerate().filter(|(_, mark)| !mark.is_empty()).map(cell);
    ShardRow {
        database: "shop".to_owned(),
        shard: name.to_owned(),
        owner: Some(format!("db{owner}")),
        term: Some(3),
        writes: WriteAvailability::Yes,
        why: None,
        scrubbed_seconds: (owner > 0).then_some(150),
        write_quorum: QuorumView { rule: "majority".to_owned(), copies: 2, of: 3 },
        read_quorum: QuorumView { rule: "1".to_owned(), copies: 1, of: 3 },
        copies: copies.collect(),
        awaited: Vec::new(),
    }
}

fn rendered(view: &StatusView, width: Option<usize>) -> String {
    let text =
        render(view, Parts { servers: false, internals: false }, Screen { width, colors: false });
    let lines: Vec<&str> = text.lines().map(str::trim_end).collect();
    // Skip the summary lines, which are tested elsewhere.
    lines[4..].join("\n")
}

#[test]
fn shard_table_shows_owners_copies_and_legend() {
    let mut view = view(4);
    let unwritable = ShardRow {
        owner: None,
        writes: WriteAvailability::No,
        why: Some("no owner, because 2 of its 3 masters are missing: db3, db4".to_owned()),
        ..shard("west", 0, &["", "42%", "-", "?"])
    };
    let no_inserts = ShardRow {
        writes: WriteAvailability::NoInserts,
        awaited: vec!["db9".to_owned()],
        ..shard("index", 1, &["X", "b", "off", ""])
    };
    view.gathered.shards =
        Some(vec![shard("main", 1, &["X", "o", "-", "?"]), unwritable, no_inserts]);
    let expected = "\
database shop
SHARD  WRITES      W    R    db1  db2   db3    db4
                                       AWAY  silent
main   yes         2/3  1/3   X    o     -      ?
west   NO          2/3  1/3       42%    -      ?
index  no inserts  2/3  1/3   X    b    off
last scrub: main 2 min ago   index 2 min ago

X owner   o copy   b backing up   - not available   off set offline   ? server not responding   % full sync progress   W, R write and read quorum

! NO ANSWER: db4 (no answer in time). Their values are shown as `?`.";
    assert_eq!(rendered(&view, None), expected);
}

#[test]
fn fifteen_servers_fit_eighty_columns() {
    let mut view = view(15);
    let marks = ["X", "o", "o", "o", "o", "o", "o", "o", "o", "o", "o", "o", "o", "-", "?"];
    view.gathered.shards = Some(vec![shard("main", 1, &marks)]);
    view.gathered.latency = Some(vec![]);
    let text = rendered(&view, Some(80));
    let table = text.lines().take_while(|line| !line.starts_with('!'));
    let long: Vec<&str> = table.filter(|line| line.chars().count() > 80).collect();
    assert!(long.is_empty(), "{long:#?}\n{text}");
    let row = text.lines().find(|line| line.starts_with("main")).unwrap();
    let online = row.split_whitespace().filter(|cell| *cell == "o").count();
    assert_eq!(online, 12, "all in one row:\n{text}");
    let wide = rendered(&view, Some(160));
    assert!(wide.contains(" db14  "), "names are shown if they fit:\n{wide}");
    let narrow = rendered(&view, Some(30));
    let rows: Vec<&str> = narrow.lines().filter(|line| line.starts_with("main")).collect();
    assert!(rows.len() > 1, "the table is split between columns:\n{narrow}");
    assert_eq!(rows.iter().map(|row| row.matches('o').count()).sum::<usize>(), 12, "{narrow}");
}

#[test]
fn unknown_latency_is_not_shown_as_a_number() {
    let mut view = view(4);
    let pair = |from: &str, to: &str, measured: Option<LatencyView>| PairLatency {
        from: from.to_owned(),
        to: to.to_owned(),
        measured,
    };
    let measured = |average_us, worst_us, waiting_us, behind| {
        let acknowledged = u64::from(average_us > 0);
        let if_acked = |us| (acknowledged > 0).then_some(us);
        let (average_us, worst_us) = (if_acked(average_us), if_acked(worst_us));
        Some(LatencyView { acknowledged, average_us, worst_us, waiting_us, behind })
    };
    view.gathered.latency = Some(vec![
        pair("db1", "db2", measured(850, 12_345, 0, 0)),
        pair("db1", "db3", measured(1_950, 2_000, 61_000_000, 7)),
        pair("db1", "db4", measured(0, 0, 0, 0)),
        pair("db2", "db3", measured(0, 0, 5_000_000, 1)),
        pair("db4", "db1", None),
        pair("db4", "db2", None),
        pair("db4", "db3", None),
    ]);
    let expected = "\
latency: from an owner sending entries until they are durable on the follower
average/worst of the last minute in ms; - no writes, + still waiting
FROM \\ TO  db1    db2        db3       db4
                            AWAY     silent
db1         \\   0.85/12  1.9/61000+     -
db2                \\       -/5000+
db3                           \\
db4         ?      ?          ?         \\

! NO ANSWER: db4 (no answer in time). Their values are shown as `?`.";
    assert_eq!(rendered(&view, None), expected);
}

#[test]
fn traffic_of_unresponsive_server_is_unknown_not_zero() {
    let mut view = view(3);
    let count = |messages, bytes| PacketCount { messages, bytes };
    let counts = |messages, bytes| MessageCounts {
        total: count(messages, bytes),
        kinds: [("entries".to_owned(), count(messages, bytes))].into(),
    };
    let sent = |messages, bytes, links| SentTraffic {
        written: counts(messages, bytes),
        queued: count(2, 200),
        dropped: count(0, 0),
        links,
    };
    let pair = |from: &str, to: &str, sent, received| PairMessages {
        from: from.to_owned(),
        to: to.to_owned(),
        sent,
        received,
    };
    view.gathered.messages = Some(vec![
        pair("db1", "db2", Some(sent(1_234_567, 9_876_543_210, 3)), Some(counts(1_234_000, 9))),
        pair("db1", "db3", Some(sent(0, 0, 0)), None),
        pair("db2", "db1", Some(sent(999, 1_000, 1)), Some(counts(999, 1_000))),
        pair("db3", "db1", None, Some(counts(5, 60))),
    ]);
    let text = rendered(&view, None);
    let expected = "\
messages sent, counted by the sender: messages/bytes
FROM \\ TO     db1       db2       db3
                        AWAY    silent
db1            \\     1.2M/9.8G    0/0
db2        999/1.0k      \\         ?
db3            ?         ?         \\

messages received, counted by the receiver
FROM \\ TO     db1      db2     db3
                      AWAY   silent
db1            \\     1.2M/9     ?
db2        999/1.0k     \\       ?
db3          5/60       ?       \\

links established/messages queued/messages dropped
FROM \\ TO   db1    db2     db3
                   AWAY  silent
db1          \\    3/2/0   0/2/0
db2        1/2/0    \\       ?
db3          ?      ?       \\

KIND     SENT  BYTES  RECEIVED  BYTES
entries  1.2M   9.8G    1.2M     1.0k

! NO ANSWER: db3 (no answer in time). Their values are shown as `?`.";
    assert_eq!(text, expected);
}

#[test]
fn numbers_and_times_are_abbreviated() {
    let numbers = [0, 999, 1_000, 9_999, 10_000, 999_999, 1_000_000, u64::MAX];
    assert_eq!(numbers.map(short), ["0", "999", "1.0k", "9.9k", "10k", "999k", "1.0M", "18E"]);
    let times = [0, 9, 850, 1_000, 9_999, 10_000, 61_000_000];
    assert_eq!(times.map(ms), ["0.00", "0.00", "0.85", "1.0", "9.9", "10", "61000"]);
}
