//! Fixtures shared by unit tests.

use std::net::SocketAddr;

use quorate_client::Options;
use quorate_core::client::{Layout, LayoutServer, LayoutShard};
use quorate_core::configuration::{Addresses, ConfigCommand, Configuration, CopyStatus, apply};
use quorate_core::{ClusterId, ConfigVersion, DatabaseId, Incarnation, LogId, NodeId, Term};
use quorate_io::runtime::{Inbox, channel};

use crate::auth::admin_token::AdminToken;
use crate::http::{App, AppState};
use crate::proxy::{Proxy, ProxyState};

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

/// The HTTP state of a node that is not running, and the inbox through which a test acts as it.
pub(crate) fn app() -> (App, Inbox) {
    let (handle, inbox) = channel();
    let admin = AdminToken::load_or_generate(tempfile::tempdir().unwrap().path()).unwrap();
    let stats = crate::request_stats::RequestStats::new(None);
    (
        AppState::new(
            handle,
            admin,
            Vec::new(),
            Default::default(),
            Default::default(),
            stats,
            None,
        )
        .unwrap(),
        inbox,
    )
}

/// A proxy with no reachable server. `token` is used for requests without one.
pub(crate) fn proxy(token: Option<&str>) -> Proxy {
    let mut options = Options::new(vec![("127.0.0.1".to_owned(), 1)]);
    options.token = token.map(str::to_owned);
    ProxyState::new(options, None, Default::default()).unwrap()
}

/// A cluster of one server, without users.
pub(crate) fn bootstrapped() -> Configuration {
    let mut config = None;
    let node = SocketAddr::from(([127, 0, 0, 1], 2434));
    let bootstrap = ConfigCommand::Bootstrap {
        secret: quorate_core::ClusterSecret::default(),
        cluster: ClusterId(1),
        group: "demo".to_owned(),
        node: NodeId(1),
        name: "n1".to_owned(),
        addresses: Addresses::of_node(node),
        incarnation: Incarnation::new(1, 1),
        defaults: Box::default(),
        dissolved_from: Vec::new(),
    };
    apply(&mut config, &bootstrap).unwrap();
    config.unwrap()
}
