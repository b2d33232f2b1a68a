//! Resolves a [`Target`] to the cluster's client ports, and finds either kind of port through the
//! other, so that one URL serves every command.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr, TcpStream, ToSocketAddrs as _};
use std::path::Path;
use std::time::Duration;

use quorate_client::Options;
use serde::Deserialize;
use ureq::http::Uri;

use super::Client;
use super::credentials::resolve_token;
use super::endpoint::{Endpoint, connect_address, running_node};
use crate::cli::Target;
use crate::commands::shell::connect_failure;
use crate::exit::Failure;
use crate::output::terminal;

const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// How to connect to the client ports, and what the URL names besides.
pub(crate) struct NativeTarget {
    pub(crate) options: Options,
    pub(crate) database: Option<String>,
    pub(crate) shard: Option<String>,
}

impl NativeTarget {
    /// Resolves `target`. Only an HTTP URL causes a request.
    pub(crate) fn find(target: &Target) -> Result<Self, Failure> {
        let (mut options, database, shard) = match (target.cluster_url(), target.url()) {
            (Some(url), _) => Options::parse_cluster(&url).map_err(|it| connect_failure(&it))?,
            (None, Some(url)) => (published_options(&url, target)?, None, None),
            (None, None) => (local_node_options(&target.data_dir())?, None, None),
        };
        if options.token.is_none() {
            let without_user = Target { user: None, ..target.clone() };
            options.token = resolve_token(&without_user, false)?;
            options.token_is_local &= options.token.is_none();
        }
        if options.token.is_none() && target.user.is_some() {
            return Err(Failure::usage(
                "--user: the client port accepts no passwords; pass a token from `quorate user \
                 token add` with QUORATE_TOKEN or --token-file",
            ));
        }
        if options.token_is_local {
            options.token = resolve_token(target, true)?;
        }
        options.tls |= target.tls || target.tls_ca.is_some();
        options.tls_ca = target.tls_ca.clone().or(options.tls_ca);
        options.allows_plaintext |= target.allow_plaintext;
        Ok(Self { options, database, shard })
    }
}

/// Asks the node or proxy at `url` for the client ports.
fn published_options(url: &str, target: &Target) -> Result<Options, Failure> {
    #[derive(Deserialize)]
    struct Layout {
        servers: Vec<Server>,
    }
    #[derive(Deserialize)]
    struct Server {
        client: Option<SocketAddr>,
        certificate_name: Option<String>,
    }

    let endpoint = Endpoint::from_address(url, target)?;
    let layout: Layout = Client::find(target)?.get("/layout")?;
    let uri = endpoint.url.parse::<Uri>().unwrap_or_default();
    let tls = uri.scheme_str() == Some("https");
    let given = uri.host().unwrap_or_default().trim_matches(['[', ']']);
    let seeds = layout.servers.iter().filter_map(|Server { client, certificate_name }| {
        let client = (*client)?;
        let host = match certificate_name {
            Some(name) if tls && resolves_to(name, client.ip()) => name.clone(),
            // The user's name has just passed for one port, and may be that of a balancer or a
            // Kubernetes Service. The client learns the others from the server that it reaches.
            Some(_) if tls => given.to_owned(),
            _ => client.ip().to_string(),
        };
        Some((host, client.port()))
    });
    let mut options = Options::new(BTreeSet::from_iter(seeds).into_iter().collect());
    if options.servers.is_empty() {
        return Err(closed_port("client", "--client :2424"));
    }
    (options.tls, options.token_is_local) = (tls, endpoint.local);
    Ok(options)
}

/// Turns a target with a cluster URL into one for the HTTP port of a running server.
pub(super) fn http_target(target: &Target) -> Result<Target, Failure> {
    let options = NativeTarget::find(target)?.options;
    let view = terminal::runtime()?.block_on(async {
        let client = quorate_client::Client::connect_with(options.clone(), "", None).await;
        let client = client.map_err(|error| connect_failure(&error))?;
        let mut watch = client.watch();
        let has_layout = watch.wait_for(|view| view.layout.cluster.is_some());
        let _ = tokio::time::timeout(options.timeout, has_layout).await;
        Ok::<_, Failure>(client.view())
    })?;
    let mut servers = Vec::from_iter(&view.layout.servers);
    servers.sort_by_key(|server| (Some(server.node) != view.current_server, !server.is_online));
    let (server, http) = (servers.iter().filter_map(|server| Some((server, server.http?))))
        .find(|(_, http)| TcpStream::connect_timeout(http, PROBE_TIMEOUT).is_ok())
        .ok_or_else(|| closed_port("HTTP", "--http :2480"))?;
    let url = match &server.certificate_name {
        Some(name) if options.tls => format!("{name}:{}", http.port()),
        _ => http.to_string(),
    };
    let Options { token, tls, tls_ca, allows_plaintext: allow_plaintext, .. } = options;
    let (url, address) = (Some(url), Some(http));
    Ok(Target { url, address, token, tls, tls_ca, allow_plaintext, ..target.clone() })
}

fn resolves_to(name: &str, ip: IpAddr) -> bool {
    (name, 0).to_socket_addrs().is_ok_and(|mut all| all.any(|it| it.ip() == ip))
}

fn closed_port(port: &str, flag: &str) -> Failure {
    Failure::NoNode(format!(
        "this command needs a server's {port} port, but none is open to this host; start the \
         nodes with {flag}, or use --data on a node's host"
    ))
}

/// Client options for the node that runs on `data`. The caller adds the token.
///
/// # Errors
/// [`Failure::NoNode`] if the node is not running or has no client port.
fn local_node_options(data: &Path) -> Result<Options, Failure> {
    let info = running_node(data)?;
    let dir = data.display();
    let Some(listening) = info.client else {
        return Err(Failure::NoNode(format!(
            "the node on {dir} (process {}) was started with --client off: restart it with a \
             client port, or connect to another node with --url",
            info.pid
        )));
    };
    let address = connect_address(listening);
    let mut options = Options::new(vec![(address.ip().to_string(), address.port())]);
    (options.tls, options.trusted_local_server) = (info.tls, Some(address));
    options.token_is_local = true;
    Ok(options)
}
