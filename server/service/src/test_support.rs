//! Fixtures shared by unit tests.

use std::net::SocketAddr;

use quorate_client::Options;
use quorate_node::configuration::{Addresses, ConfigCommand, Configuration, apply};
use quorate_node::{ClusterId, Incarnation, NodeId};
use quorate_runtime::{Inbox, channel};

use crate::auth::admin_token::AdminToken;
use crate::gateway::remote::Remote;
use crate::http::{App, AppState};

/// The HTTP state of a node that is not running, and the inbox through which a test acts as it.
pub(crate) fn app() -> (App, Inbox) {
    let (handle, inbox) = channel();
    let admin = AdminToken::load_or_generate(tempfile::tempdir().unwrap().path()).unwrap();
    let stats = crate::gateway::request_stats::RequestStats::new(None);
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

/// A cluster with no reachable server. `token` is used for requests without one.
pub(crate) fn remote(token: Option<&str>) -> std::sync::Arc<Remote> {
    let mut options = Options::new(vec![("127.0.0.1".to_owned(), 1)]);
    options.token = token.map(str::to_owned);
    Remote::new(options, None, Default::default())
}

/// A cluster of one server, without users.
pub(crate) fn bootstrapped() -> Configuration {
    let mut config = None;
    let node = SocketAddr::from(([127, 0, 0, 1], 2434));
    let bootstrap = ConfigCommand::Bootstrap {
        secret: quorate_node::ClusterSecret::default(),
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
