//! Resolves a [`Target`] to the cluster's client ports, and finds either kind of port through the
//! other, so that one URL serves every command.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};
use std::path::Path;
use std::time::Duration;

use quorate_client::{ClusterView, Options};
use serde::Deserialize;
use ureq::http::Uri;

use super::Client;
use super::credentials::resolve_token;
use super::endpoint::{Endpoint, connect_address, running_node};
use super::other_port::{self, Candidate, Port};
use crate::args::Target;
use crate::exit::Failure;
use crate::output::terminal;
use quorate_client::ConnectError;
use quorate_service::native::is_version_refusal;

/// How long an open port has to show that it is one of the cluster's client ports.
const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(5);

/// How to connect to the client ports, and what the URL names besides.
pub(crate) struct NativeTarget {
    pub(crate) options: Options,
    pub(crate) database: Option<String>,
    pub(crate) shard: Option<String>,
}

impl NativeTarget {
    /// Resolves `target`. Only an HTTP URL causes a request.
    pub(crate) fn find(target: &Target) -> Result<Self, Failure> {
        let mut forwarding = None;
        let (mut options, database, shard) = match (target.cluster_url(), target.url()) {
            (Some(url), _) => Options::parse_cluster(&url).map_err(|it| connect_failure(&it))?,
            (None, Some(url)) => {
                let options;
                (options, forwarding) = published_options(&url, target)?;
                (options, None, None)
            }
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
        if let Some(forwarding) = forwarding {
            options.servers = forwarding.servers(&options)?;
        }
        Ok(Self { options, database, shard })
    }
}

/// The ports to try if an HTTP URL has reached a cluster at an address that the cluster does not list.
struct Forwarding {
    cluster: Option<String>,
    candidates: Vec<Candidate>,
}

impl Forwarding {
    /// The `listed` servers if one of them can be reached, or else a forwarded port.
    fn servers(self, listed: &Options) -> Result<Vec<(String, u16)>, Failure> {
        let server = |it: &Candidate| (it.host.clone(), it.address.port());
        let candidates = [other_port::resolve(&listed.servers), self.candidates].concat();
        let found = Port::Client.find(&candidates, listed.tls || listed.allows_plaintext, |it| {
            let (servers, timeout) = (vec![server(it)], IDENTIFY_TIMEOUT);
            let options = Options { servers, timeout, ..listed.clone() };
            // The token is sent only to a port that has answered in Quorate's protocol.
            let view = match view_of(Options { token: None, ..options.clone() }) {
                Err(Failure::PermissionDenied(_)) => view_of(options),
                anonymous => anonymous,
            };
            Ok(cluster_id(&view?) == self.cluster)
        });
        let found = server(found?);
        Ok(if listed.servers.contains(&found) { listed.servers.clone() } else { vec![found] })
    }
}

/// The parts of `/layout` that lead to the ports.
#[derive(Deserialize)]
pub(super) struct Layout {
    cluster: Option<String>,
    servers: Vec<Server>,
}

#[derive(Deserialize)]
struct Server {
    client: Option<SocketAddr>,
    http: Option<SocketAddr>,
    certificate_name: Option<String>,
}

/// Asks the node or proxy at `url` for the client ports.
fn published_options(url: &str, target: &Target) -> Result<(Options, Option<Forwarding>), Failure> {
    let endpoint = Endpoint::from_address(url, target)?;
    let layout: Layout = Client::find(target)?.get("/layout")?;
    let uri = endpoint.url.parse::<Uri>().unwrap_or_default();
    let tls = uri.scheme_str() == Some("https");
    let given = uri.host().unwrap_or_default().trim_matches(['[', ']']);
    let seeds = layout.servers.iter().filter_map(|Server { client, certificate_name, .. }| {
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
        return Err(Port::Client.closed());
    }
    (options.tls, options.token_is_local) = (tls, endpoint.local);
    let given = [(given.to_owned(), uri.port_u16().unwrap_or(if tls { 443 } else { 80 }))];
    let ports = layout.servers.iter().filter_map(|server| server.http.zip(server.client));
    let candidates = other_port::forwarded(&given, ports);
    // The local node's admin token must not go to a port that is only a guess.
    let is_forwarded = !candidates.is_empty() && !endpoint.local;
    Ok((options, is_forwarded.then_some(Forwarding { cluster: layout.cluster, candidates })))
}

/// Turns a target with a cluster URL into one for the HTTP port of a running server.
pub(super) fn http_target(target: &Target) -> Result<Target, Failure> {
    let options = NativeTarget::find(target)?.options;
    let view = view_of(options.clone())?;
    let Options { servers: given, token, tls, tls_ca, allows_plaintext, .. } = options;
    let target = Target { token, tls, tls_ca, allow_plaintext: allows_plaintext, ..target.clone() };
    let target_at = |Candidate { host, address }: &Candidate| {
        let url = match host.parse::<IpAddr>() {
            Ok(_) => address.to_string(),
            Err(_) => format!("{host}:{}", address.port()),
        };
        Target { url: Some(url), address: Some(*address), ..target.clone() }
    };
    let mut servers = Vec::from_iter(&view.layout.servers);
    servers.sort_by_key(|server| (Some(server.node) != view.current_server, !server.is_online));
    let listed = servers.iter().filter_map(|server| {
        let address = server.http?;
        let name = if tls { server.certificate_name.clone() } else { None };
        Some(Candidate { host: name.unwrap_or_else(|| address.ip().to_string()), address })
    });
    let ports = servers.iter().filter_map(|server| server.address.zip(server.http));
    let forwarded = other_port::forwarded(&given, ports);
    let is_direct = forwarded.is_empty();
    let candidates = Vec::from_iter(listed.chain(forwarded));
    // The HTTP client refuses to send a token to another host, with better advice for a direct URL.
    let found = Port::Http.find(&candidates, is_direct || tls || allows_plaintext, |it| {
        if is_direct {
            return Ok(true);
        }
        let client = Client::find(&target_at(it))?;
        client.check_is_node()?;
        Ok(client.get::<Layout>("/layout")?.cluster == cluster_id(&view))
    });
    found.map(target_at)
}

/// Connects to a client port and waits for the layout.
fn view_of(options: Options) -> Result<ClusterView, Failure> {
    let connect = async {
        let timeout = options.timeout;
        let client = quorate_client::Client::connect_with(options, "", None).await;
        let client = client.map_err(|error| connect_failure(&error))?;
        let mut watch = client.watch();
        let has_layout = watch.wait_for(|view| view.layout.cluster.is_some());
        let _ = tokio::time::timeout(timeout, has_layout).await;
        Ok(client.view())
    };
    // The caller may be on a runtime already, where it cannot block on another.
    std::thread::scope(|scope| scope.spawn(|| terminal::runtime()?.block_on(connect)).join())
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

fn cluster_id(view: &ClusterView) -> Option<String> {
    view.layout.cluster.map(|cluster| cluster.to_string())
}

fn resolves_to(name: &str, ip: IpAddr) -> bool {
    (name, 0).to_socket_addrs().is_ok_and(|mut all| all.any(|it| it.ip() == ip))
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

/// Converts a connection error, adding advice.
pub(crate) fn connect_failure(error: &ConnectError) -> Failure {
    match error {
        ConnectError::InvalidUrl { .. } | ConnectError::Tls { .. } => {
            Failure::Usage(error.to_string())
        }
        ConnectError::Refused { reason } if is_version_refusal(reason) => {
            Failure::Refused(format!("the cluster rejected this client: {reason}"))
        }
        ConnectError::Refused { reason } => Failure::PermissionDenied(format!(
            "the cluster rejected this client: {reason}. Pass a user token with QUORATE_TOKEN, \
             --token or --token-file, or use --data on a node's host"
        )),
        ConnectError::Resolve { .. } | ConnectError::NoServer { .. } => Failure::NoNode(format!(
            "{error}. Check that the nodes are running (`quorate status`) and that this is their \
             client address (`quorate start --client`, port 2424 by default)"
        )),
        ConnectError::Random => Failure::Refused(error.to_string()),
    }
}
