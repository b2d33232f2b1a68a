//! Renders the optional sections of `quorate status`: shards, latency and traffic.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;

use quorate_node::stats::PacketCount;
use quorate_service::api::cluster_stats::{
    COPY_LEGEND, LatencyView, MessageCounts, PairLatency, PairMessages, ShardRow, WriteAvailability,
};
use quorate_service::api::view::{ServerHealth, StatusView};

use super::grid::{Grid, Row, wrapped};

/// A wait that is still in progress is shown only once it has lasted this many microseconds.
const SHOWN_WAIT_US_MIN: u64 = 1_000;

/// The terminal's width, if there is a terminal, and whether to use colors.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Screen {
    pub(crate) width: Option<usize>,
    pub(crate) colors: bool,
}

/// Column headings: each server's name and its state, unless it is healthy.
fn servers(view: &StatusView) -> Vec<(String, String)> {
    let silent = |name: &str| view.gathered.unanswered.iter().any(|entry| entry.server == name);
    let state = |name: &str, status| match status {
        ServerHealth::Away => "AWAY",
        ServerHealth::Unreachable => "UNREACHABLE",
        ServerHealth::Online if silent(name) => "silent",
        ServerHealth::Online => "",
    };
    let all = view.servers.iter();
    all.map(|s| (s.name.clone(), state(&s.name, s.status).to_owned())).collect()
}

/// Renders owners and copies, with one table per database.
pub(super) fn shards(text: &mut String, view: &StatusView, screen: Screen) {
    let Some(shards) = &view.gathered.shards else { return };
    if shards.is_empty() {
        text.push_str("\nno databases\n");
        return;
    }
    let mut databases: BTreeMap<&str, Vec<&ShardRow>> = BTreeMap::new();
    for shard in shards {
        databases.entry(&shard.database).or_default().push(shard);
    }
    let mut marks: BTreeSet<&str> = BTreeSet::from(["X", "o"]);
    for (database, shards) in databases {
        let _ = writeln!(text, "\ndatabase {database}");
        let rows = shards.iter().map(|shard| shard_row(view, shard)).collect();
        let lead = vec!["SHARD", "WRITES", "W", "R"];
        let grid = Grid { lead, servers: servers(view), rows };
        let _ = writeln!(text, "{}", grid.render(screen.width, screen.colors));
        let _ = writeln!(text, "{}", last_scrubs(&shards, screen.width));
        marks.extend(shards.iter().flat_map(|shard| &shard.copies).map(|copy| copy.mark.as_str()));
    }
    let mut legend: Vec<String> = (COPY_LEGEND.iter())
        .filter(|(mark, _)| marks.contains(mark))
        .map(|(mark, meaning)| format!("{mark} {meaning}"))
        .collect();
    if marks.iter().any(|mark| mark.ends_with('%')) {
        legend.push("% full sync progress".to_owned());
    }
    legend.push("W, R write and read quorum".to_owned());
    let _ = writeln!(text, "\n{}", wrapped(&legend, screen.width));
}

/// Says when each shard of a database was last scrubbed.
fn last_scrubs(shards: &[&ShardRow], width: Option<usize>) -> String {
    let age = |shard: &&ShardRow| {
        let age = match shard.scrubbed_seconds? {
            seconds @ ..120 => format!("{seconds} s"),
            seconds @ ..7200 => format!("{} min", seconds / 60),
            seconds => format!("{} h", seconds / 3600),
        };
        Some(format!("{} {age} ago", shard.shard))
    };
    let mut ages: Vec<String> = shards.iter().filter_map(age).collect();
    match ages.first_mut() {
        Some(first) => first.insert_str(0, "last scrub: "),
        None => ages.push("last scrub: none since startup".to_owned()),
    }
    wrapped(&ages, width)
}

fn shard_row(view: &StatusView, shard: &ShardRow) -> Row {
    let writes = match shard.writes {
        WriteAvailability::Yes => "yes",
        WriteAvailability::NoInserts => "no inserts",
        WriteAvailability::No => "NO",
        WriteAvailability::Unknown => "?",
    };
    let write_quorum = format!("{}/{}", shard.write_quorum.copies, shard.write_quorum.of);
    let read_quorum = format!("{}/{}", shard.read_quorum.copies, shard.read_quorum.of);
    let lead = vec![shard.shard.clone(), writes.to_owned(), write_quorum, read_quorum];
    let cell = |name: &str| {
        let copy = shard.copies.iter().find(|copy| copy.server == name);
        copy.map(|copy| copy.mark.clone()).unwrap_or_default()
    };
    Row { lead, cells: view.servers.iter().map(|server| cell(&server.name)).collect() }
}

/// Renders a server-by-server matrix, calling `cell` for each pair of different servers.
fn matrix(view: &StatusView, screen: Screen, cell: impl Fn(&str, &str) -> String) -> String {
    let servers = servers(view);
    let row = |from: &String| {
        let cells = servers.iter().map(|(to, _)| match from == to {
            true => "\\".to_owned(),
            false => cell(from, to),
        });
        Row { lead: vec![from.clone()], cells: cells.collect() }
    };
    let rows = servers.iter().map(|(from, _)| row(from)).collect();
    Grid { lead: vec!["FROM \\ TO"], servers: servers.clone(), rows }
        .render(screen.width, screen.colors)
}

/// Renders replication latency between owners and followers.
pub(super) fn latency(text: &mut String, view: &StatusView, screen: Screen) {
    let Some(pairs) = &view.gathered.latency else { return };
    let pairs: BTreeMap<(&str, &str), &PairLatency> =
        pairs.iter().map(|pair| ((pair.from.as_str(), pair.to.as_str()), pair)).collect();
    let cell = |from: &str, to: &str| match pairs.get(&(from, to)) {
        None => String::new(),
        Some(pair) => pair.measured.map_or_else(|| "?".to_owned(), latency_cell),
    };
    let table = matrix(view, screen, cell);
    let _ = writeln!(
        text,
        "\nlatency: from an owner sending entries until they are durable on the follower\n\
         average/worst of the last minute in ms; - no writes, + still waiting\n{table}"
    );
}

fn latency_cell(measured: LatencyView) -> String {
    let LatencyView { average_us, worst_us, waiting_us, .. } = measured;
    let worst = worst_us.unwrap_or_default();
    let average = average_us.map_or_else(|| "-".to_owned(), ms);
    match (average_us, waiting_us > worst && waiting_us >= SHOWN_WAIT_US_MIN) {
        (_, true) => format!("{average}/{}+", ms(waiting_us)),
        (Some(_), false) => format!("{average}/{}", ms(worst)),
        (None, false) => "-".to_owned(),
    }
}

/// Formats microseconds as milliseconds, with fewer decimals for larger values.
fn ms(us: u64) -> String {
    match us {
        0..1_000 => format!("0.{:02}", us / 10),
        1_000..10_000 => format!("{}.{}", us / 1_000, us % 1_000 / 100),
        _ => (us / 1_000).to_string(),
    }
}

/// Renders the traffic between servers.
pub(super) fn messages(text: &mut String, view: &StatusView, screen: Screen) {
    let Some(pairs) = &view.gathered.messages else { return };
    let by_pair: BTreeMap<(&str, &str), &PairMessages> =
        pairs.iter().map(|pair| ((pair.from.as_str(), pair.to.as_str()), pair)).collect();
    let table_of = |cell: &dyn Fn(&PairMessages) -> Option<String>| {
        matrix(view, screen, |from, to| {
            let pair = by_pair.get(&(from, to));
            pair.and_then(|pair| cell(pair)).unwrap_or_else(|| "?".to_owned())
        })
    };
    let total = |counts: &MessageCounts| {
        format!("{}/{}", short(counts.total.messages), short(counts.total.bytes))
    };
    let sent = table_of(&|pair| pair.sent.as_ref().map(|sent| total(&sent.written)));
    let received = table_of(&|pair| pair.received.as_ref().map(total));
    let links = table_of(&|pair| {
        let sent = pair.sent.as_ref()?;
        let (queued, dropped) = (sent.queued.messages, sent.dropped.messages);
        Some(format!("{}/{}/{}", sent.links, short(queued), short(dropped)))
    });
    let _ = writeln!(text, "\nmessages sent, counted by the sender: messages/bytes\n{sent}");
    let _ = writeln!(text, "\nmessages received, counted by the receiver\n{received}");
    let _ = writeln!(text, "\nlinks established/messages queued/messages dropped\n{links}");
    let _ = writeln!(text, "\n{}", by_kind(pairs, screen));
}

/// Renders the total traffic of all responding servers by message kind.
fn by_kind(pairs: &[PairMessages], screen: Screen) -> String {
    let mut kinds: BTreeMap<&str, [PacketCount; 2]> = BTreeMap::new();
    for pair in pairs {
        let sent = pair.sent.iter().map(|sent| &sent.written);
        let both = sent.map(|tally| (0, tally)).chain(pair.received.iter().map(|tally| (1, tally)));
        for (direction, counts) in both {
            for (kind, count) in &counts.kinds {
                let sums = kinds.entry(kind).or_default();
                sums[direction] = sums[direction] + *count;
            }
        }
    }
    let mut kinds: Vec<(&str, [PacketCount; 2])> = kinds.into_iter().collect();
    kinds.sort_by_key(|(kind, [sent, _])| (std::cmp::Reverse(sent.bytes), *kind));
    let row = |(kind, [sent, received]): (&str, [PacketCount; 2])| {
        let cells = [sent.messages, sent.bytes, received.messages, received.bytes];
        Row { lead: vec![kind.to_owned()], cells: cells.map(short).to_vec() }
    };
    let columns = ["SENT", "BYTES", "RECEIVED", "BYTES"];
    Grid {
        lead: vec!["KIND"],
        servers: columns.map(|column| (column.to_owned(), String::new())).to_vec(),
        rows: kinds.into_iter().map(row).collect(),
    }
    .render(screen.width, screen.colors)
}

/// Formats a number in at most four characters.
fn short(number: u64) -> String {
    const UNITS: [&str; 7] = ["", "k", "M", "G", "T", "P", "E"];
    let (mut unit, mut size) = (0, 1);
    while number / size >= 1_000 {
        (unit, size) = (unit + 1, size * 1_000);
    }
    let (whole, tenth) = (number / size, number % size / (size / 10).max(1));
    if unit > 0 && whole < 10 {
        format!("{whole}.{tenth}{}", UNITS[unit])
    } else {
        format!("{whole}{}", UNITS[unit])
    }
}
