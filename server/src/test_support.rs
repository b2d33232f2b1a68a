//! Fixtures shared by unit tests.

use quorate_node::client::{Layout, LayoutServer, LayoutShard};
use quorate_node::configuration::CopyStatus;
use quorate_node::{ClusterId, ConfigVersion, DatabaseId, LogId, NodeId, Term};

/// Version 7 of a layout with servers `n1` to `n{count}` and the shard `demo/main`, whose `copies`
/// are on the first servers. `away` and `owner` are server numbers.
pub(crate) fn layout(count: u128, away: u128, owner: u128, copies: &[CopyStatus]) -> Layout {
    let server = |number| LayoutServer {
        node: NodeId(number),
        name: format!("n{number}"),
        address: None,
        http: None,
        certificate_name: None,
        data_centers: Vec::new(),
        is_online: number != away,
        is_impaired: false,
    };
    let shard = LayoutShard {
        database: "demo".to_owned(),
        id: DatabaseId(1),
        name: "main".to_owned(),
        log: LogId(1),
        owner: Some(NodeId(owner)),
        term: Term(1),
        is_linearizable: false,
        copies: (1..).map(NodeId).zip(copies.iter().copied()).collect(),
    };
    let servers = (1..=count).map(server).collect();
    Layout {
        cluster: Some(ClusterId(1)),
        version: ConfigVersion(7),
        servers,
        shards: vec![shard],
        ..Layout::default()
    }
}
