//! Formats cluster information as tables for the shell's dot commands.

use std::path::Path;

use indicatif::HumanBytes;
use quorate_core::NodeId;
use quorate_core::client::{Layout, LayoutShard};
use quorate_core::configuration::CopyStatus;

use crate::api::copy_status::CopyStatusView;
use crate::api_client::Client;
use crate::cli::Target;
use crate::output::table;

fn owner(layout: &Layout, shard: &LayoutShard) -> String {
    shard.owner.map_or_else(|| "none".to_owned(), |owner| layout.name_of(owner))
}

/// The output of `.databases`.
pub(super) fn databases(layout: &Layout) -> String {
    if layout.shards.is_empty() {
        return "no databases; create one with `quorate db create NAME`\n".to_owned();
    }
    let mut shown = table(&["DATABASE", "SHARD", "OWNER", "COPIES"]);
    for shard in &layout.shards {
        let copy =
            |(node, status): &(NodeId, CopyStatus)| format!("{} {status}", layout.name_of(*node));
        let copies: Vec<String> = shard.copies.iter().map(copy).collect();
        let row =
            [shard.database.clone(), shard.name.clone(), owner(layout, shard), copies.join(", ")];
        shown.add_row(row);
    }
    format!("{}\n", shown.trim_fmt())
}

/// The output of `.servers`.
pub(super) fn servers(layout: &Layout, used: Option<&str>) -> String {
    let mut shown = table(&["SERVER", "ID", "STATUS", "CLIENT ADDRESS", "DATA CENTRES", ""]);
    for server in &layout.servers {
        let status = if server.is_online { "ONLINE" } else { "AWAY" };
        let at = server.address.map_or_else(|| "-".to_owned(), |address| address.to_string());
        let centers = server.data_centers.join(", ");
        let mark = if used == Some(server.name.as_str()) { "in use" } else { "" };
        let id = server.node.short();
        shown.add_row([server.name.as_str(), &id, status, &at, &centers, mark]);
    }
    format!("{}\n", shown.trim_fmt())
}

/// The output of `.layout`: one row per shard and one column per server.
pub(super) fn layout(layout: &Layout) -> String {
    let Some(cluster) = layout.cluster else {
        return "the cluster layout has not been received yet\n".to_owned();
    };
    let head = format!("cluster {}  configuration {}\n", cluster.short(), layout.version.0);
    if layout.shards.is_empty() {
        return head + &databases(layout);
    }
    let mut columns = vec!["SHARD"];
    columns.extend(layout.servers.iter().map(|server| server.name.as_str()));
    let mut shown = table(&columns);
    for shard in &layout.shards {
        let mut row = vec![format!("{}/{}", shard.database, shard.name)];
        row.extend(layout.servers.iter().map(|server| mark(shard, server.node)));
        shown.add_row(row);
    }
    format!(
        "{head}\n{}\n\nX owner, o copy; a status is shown unless it is ONLINE\n",
        shown.trim_fmt()
    )
}

fn mark(shard: &LayoutShard, server: NodeId) -> String {
    let copy = shard.copies.iter().find(|(node, _)| *node == server);
    let owns = shard.owner == Some(server);
    match copy {
        None => String::new(),
        Some((_, CopyStatus::Online)) => if owns { "X" } else { "o" }.to_owned(),
        Some((_, status)) => format!("{} {status}", if owns { "X" } else { "o" }),
    }
}

/// Fetches a database's copy status from the node running on `data`, if it responds.
pub(super) fn fetch_copies(data: &Path, database: &str) -> Option<Vec<CopyStatusView>> {
    let target = Target::for_data_dir(data);
    Client::find(&target).and_then(|client| client.get(&format!("/db/{database}/copies"))).ok()
}

/// The output of `.sync`.
pub(super) fn copies(copies: &[CopyStatusView]) -> String {
    let mut shown = table(&["SHARD", "SERVER", "STATUS", "LSN", ""]);
    for copy in copies {
        let lsn = copy.lsn.to_string();
        shown.add_row([
            copy.shard.as_str(),
            &copy.server,
            &copy.status,
            &lsn,
            &progress_note(copy),
        ]);
    }
    format!("{}\n", shown.trim_fmt())
}

/// Describes the progress of an incomplete copy.
fn progress_note(copy: &CopyStatusView) -> String {
    match (&copy.progress, &copy.lacks) {
        (Some(progress), _) => {
            let left = progress.seconds_left.map(|s| format!(", {s} s left")).unwrap_or_default();
            let (done, total) = (HumanBytes(progress.done), HumanBytes(progress.total));
            format!("{done} of {total} from {}{left}", progress.donor)
        }
        (None, Some(why)) => format!("cannot catch up from the log: {why}"),
        (None, None) if copy.state == "whole" => String::new(),
        (None, None) => copy.state.clone(),
    }
}

#[cfg(test)]
mod tests {
    use quorate_core::client::LayoutServer;
    use quorate_core::{ClusterId, ConfigVersion, DatabaseId, LogId, Term};

    use super::*;

    fn cluster() -> Layout {
        let server = |number: u128| LayoutServer {
            node: NodeId(number),
            name: format!("n{number}"),
            address: None,
            data_centers: Vec::new(),
            is_online: number != 3,
        };
        let shard = LayoutShard {
            database: "demo".to_owned(),
            id: DatabaseId(1),
            name: "main".to_owned(),
            log: LogId(1),
            owner: Some(NodeId(2)),
            term: Term(1),
            is_linearizable: false,
            copies: vec![
                (NodeId(1), CopyStatus::Online),
                (NodeId(2), CopyStatus::Online),
                (NodeId(3), CopyStatus::Synchronizing),
            ],
        };
        let servers = (1..=4).map(server).collect();
        Layout {
            cluster: Some(ClusterId(1)),
            version: ConfigVersion(7),
            servers,
            shards: vec![shard],
        }
    }

    #[test]
    fn layout_shows_owner_copies_and_unusual_status() {
        let shown = layout(&cluster());
        assert!(shown.contains("configuration 7"), "{shown}");
        let row = shown.lines().find(|line| line.contains("demo/main")).unwrap();
        let words: Vec<&str> = row.split_whitespace().collect();
        assert_eq!(words, ["demo/main", "o", "X", "o", "SYNCHRONIZING"], "{shown}");
    }

    #[test]
    fn servers_table_marks_away_and_connected_servers() {
        let shown = servers(&cluster(), Some("n1"));
        let line = |name: &str| shown.lines().find(|line| line.contains(name)).unwrap();
        assert!(line("n1").contains("ONLINE") && line("n1").contains("in use"), "{shown}");
        assert!(line("n3").contains("AWAY") && !line("n3").contains("in use"), "{shown}");
    }
}
