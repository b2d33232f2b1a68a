//! Formats cluster information as tables for the shell's dot commands.

use std::path::Path;

use indicatif::HumanBytes;
use quorate_node::NodeId;
use quorate_node::client::{Layout, LayoutShard};
use quorate_node::configuration::CopyStatus;
use quorate_service::api::copy_status::CopyStatusView;

use crate::api_client::Client;
use crate::args::Target;
use crate::output::table;

fn owner(layout: &Layout, shard: &LayoutShard) -> String {
    shard.owner.map_or_else(|| "none".to_owned(), |owner| layout.name_of(owner))
}

/// The output of `.databases`.
pub(super) fn databases(layout: &Layout) -> String {
    if layout.shards.is_empty() {
        return "no databases; create one with `quorate db create NAME`\n".to_owned();
    }
    let mut output = table(&["DATABASE", "SHARD", "OWNER", "COPIES"]);
    for shard in &layout.shards {
        let copy =
            |(node, status): &(NodeId, CopyStatus)| format!("{} {status}", layout.name_of(*node));
        let copies: Vec<String> = shard.copies.iter().map(copy).collect();
        let row =
            [shard.database.clone(), shard.name.clone(), owner(layout, shard), copies.join(", ")];
        output.add_row(row);
    }
    format!("{}\n", output.trim_fmt())
}

/// The output of `.servers`.
pub(super) fn servers(layout: &Layout, connected: Option<&str>) -> String {
    let mut output = table(&["SERVER", "ID", "STATUS", "CLIENT ADDRESS", "DATA CENTRES", ""]);
    for server in &layout.servers {
        let status = if server.is_online { "ONLINE" } else { "AWAY" };
        let client_addr =
            server.address.map_or_else(|| "-".to_owned(), |address| address.to_string());
        let centers = server.data_centers.join(", ");
        let mark = if connected == Some(server.name.as_str()) { "in use" } else { "" };
        let id = server.node.short();
        output.add_row([server.name.as_str(), &id, status, &client_addr, &centers, mark]);
    }
    format!("{}\n", output.trim_fmt())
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
    let mut output = table(&columns);
    for shard in &layout.shards {
        let mut row = vec![format!("{}/{}", shard.database, shard.name)];
        row.extend(layout.servers.iter().map(|server| mark(shard, server.node)));
        output.add_row(row);
    }
    format!(
        "{head}\n{}\n\nX owner, o copy; a status is shown unless it is ONLINE\n",
        output.trim_fmt()
    )
}

fn mark(shard: &LayoutShard, server: NodeId) -> String {
    let copy = shard.copies.iter().find(|(node, _)| *node == server);
    let mark = if shard.owner == Some(server) { "X" } else { "o" };
    match copy {
        None => String::new(),
        Some((_, CopyStatus::Online)) => mark.to_owned(),
        Some((_, status)) => format!("{mark} {status}"),
    }
}

/// Fetches a database's copy status from the node running on `data`, if it responds.
pub(super) fn fetch_copies(data: &Path, database: &str) -> Option<Vec<CopyStatusView>> {
    let target = Target::for_data_dir(data);
    Client::find(&target).and_then(|client| client.get(&format!("/db/{database}/copies"))).ok()
}

/// The output of `.sync`.
pub(super) fn copies(copies: &[CopyStatusView]) -> String {
    let mut output = table(&["SHARD", "SERVER", "STATUS", "LSN", ""]);
    for copy in copies {
        let (lsn, note) = (copy.lsn.to_string(), progress_note(copy));
        output.add_row([&copy.shard, &copy.server, &copy.status, &lsn, &note]);
    }
    format!("{}\n", output.trim_fmt())
}

/// Describes the progress of an incomplete copy.
fn progress_note(copy: &CopyStatusView) -> String {
    match (&copy.progress, &copy.lacks) {
        (Some(progress), _) => {
            let eta = progress.seconds_left.map(|s| format!(", {s} s left")).unwrap_or_default();
            let (done, total) = (HumanBytes(progress.done), HumanBytes(progress.total));
            format!("{done} of {total} from {}{eta}", progress.donor)
        }
        (None, Some(why)) => format!("cannot catch up from the log: {why}"),
        (None, None) if copy.state == "whole" => String::new(),
        (None, None) => copy.state.clone(),
    }
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::test_support;

    fn cluster() -> Layout {
        let copies = [CopyStatus::Online, CopyStatus::Online, CopyStatus::Synchronizing];
        test_support::layout(4, 3, 2, &copies)
    }

    #[test]
    fn layout_shows_owner_copies_and_unusual_status() {
        let output = layout(&cluster());
        assert!(output.contains("configuration 7"), "{output}");
        let row = output.lines().find(|line| line.contains("demo/main")).unwrap();
        let words: Vec<&str> = row.split_whitespace().collect();
        assert_eq!(words, ["demo/main", "o", "X", "o", "SYNCHRONIZING"], "{output}");
    }

    #[test]
    fn servers_table_marks_away_and_connected_servers() {
        let output = servers(&cluster(), Some("n1"));
        let line = |name: &str| output.lines().find(|line| line.contains(name)).unwrap();
        assert!(line("n1").contains("ONLINE") && line("n1").contains("in use"), "{output}");
        assert!(line("n3").contains("AWAY") && !line("n3").contains("in use"), "{output}");
    }
}
