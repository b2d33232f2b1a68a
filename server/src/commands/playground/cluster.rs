//! Sets up the playground's cluster: nodes, a database, and a user for the writer.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use quorate_client::Options;
use quorate_node::State;
use quorate_node::configuration::{Grants, UserRole};
use quorate_service::api::databases::CreateRequest;
use quorate_service::api::users::{NewToken, UserRequest};
use quorate_service::api::view::{ServerHealth, StatusView};
use quorate_service::auth::admin_token::random_hex;
use ureq::http::Method;

use super::nodes::{NodeProcess, ProcessState};
use super::{DATABASE, ports};
use crate::api_client::Client;
use crate::args::Target;
use crate::commands::{commit_change, db};
use crate::exit::Failure;

/// Timeout for the nodes to form a cluster.
const FORMATION_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for one status request.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// The writer's user name.
const USER: &str = "playground";
/// How often the status is requested while the nodes form their cluster.
const FORMATION_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The timeout for each call of the playground's client.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(30);

/// Starts `count` nodes in `dir` and waits until they form a cluster.
///
/// # Errors
/// A node failed or the cluster did not form in time; [`Failure::Killed`] if `interrupted` is set
/// first.
pub(super) fn start(
    dir: &Path,
    count: usize,
    interrupted: &AtomicBool,
) -> Result<Vec<NodeProcess>, Failure> {
    let mut nodes = prepare_nodes(dir, count)?;
    for node in &mut nodes {
        node.start().map_err(|error| Failure::Refused(format!("{}: {error}", node.name)))?;
    }
    let deadline = Instant::now() + FORMATION_TIMEOUT;
    loop {
        if interrupted.load(Ordering::Relaxed) {
            return Err(Failure::Killed("interrupted".to_owned()));
        }
        for node in &mut nodes {
            node.poll();
            if node.process == ProcessState::Exited {
                return Err(node.exit_failure());
            }
        }
        let status = Client::find(&Target::for_data_dir(&nodes[0].data))
            .and_then(|client| client.get_with_timeout::<StatusView>("/status", STATUS_TIMEOUT));
        match status {
            Ok(view) if is_formed(&view, count) => return Ok(nodes),
            _ if Instant::now() < deadline => std::thread::sleep(FORMATION_POLL_INTERVAL),
            Ok(_) => {
                return Err(Failure::Refused(format!(
                    "the nodes did not form a cluster within {} s; their logs are in {} (use \
                     --dir to keep them)",
                    FORMATION_TIMEOUT.as_secs(),
                    dir.display()
                )));
            }
            Err(failure) => return Err(failure),
        }
    }
}

fn is_formed(view: &StatusView, count: usize) -> bool {
    view.state == State::Member
        && view.servers.len() == count
        && view.servers.iter().all(|server| server.voter && server.status == ServerHealth::Online)
        && view.no_quorum.is_none()
        && view.coordinator.is_some()
}

/// Writes the password and returns the nodes, not yet started. They find each other through a
/// static member list on loopback.
fn prepare_nodes(dir: &Path, count: usize) -> Result<Vec<NodeProcess>, Failure> {
    let write_error = |error: std::io::Error| {
        Failure::Storage(format!("cannot write to {}: {error}", dir.display()))
    };
    let ports = ports::free(3 * count)?;
    let password = dir.join("password");
    let mut file = fs::OpenOptions::new();
    let mut file =
        file.write(true).create_new(true).mode(0o600).open(&password).map_err(write_error)?;
    writeln!(file, "{}", random_hex().map_err(Failure::refused)?).map_err(write_error)?;
    let password = password.to_str().ok_or_else(|| {
        Failure::Usage(format!("--dir {}: the path is not valid UTF-8", dir.display()))
    })?;
    let members = Vec::from_iter(ports[..count].iter().map(|port| format!("127.0.0.1:{port}")));
    let node = |index: usize| {
        let (port, http, client) = (ports[index], ports[count + index], ports[2 * count + index]);
        let args = [
            ("--bind", "127.0.0.1".to_owned()),
            ("--join", members.join(",")),
            ("--group", "playground".to_owned()),
            ("--password-file", password.to_owned()),
            ("--port", port.to_string()),
            ("--http", http.to_string()),
            ("--client", client.to_string()),
            // Keeps a node from settling on a cluster of its own while another is slow to start.
            ("--expect", count.to_string()),
        ];
        let args = args.into_iter().flat_map(|(flag, value)| [flag.to_owned(), value]).collect();
        NodeProcess::new(format!("n{}", index + 1), dir, (http, client), args)
    };
    Ok((0..count).map(node).collect())
}

/// Creates the database and the users. Returns client options for the writer, and an admin's token
/// for the console.
pub(super) fn provision(nodes: &[NodeProcess]) -> Result<(Options, String), Failure> {
    let client = Client::find(&Target::for_data_dir(&nodes[0].data))?;
    db::create(&client, DATABASE, &CreateRequest::default())?;
    let add_user = |user: &str, role| {
        let path = format!("/admin/users/{user}");
        let request = UserRequest { grants: Grants::cluster(role), password: None };
        commit_change(&client, Method::PUT, &path, &request)?;
        client.change::<NewToken>(Method::POST, &format!("{path}/tokens"), &()).map(|it| it.token)
    };
    let admin_token = add_user("admin", UserRole::Admin)?;
    let address = |node: &NodeProcess| ("127.0.0.1".to_owned(), node.client_port);
    let mut options = Options::new(nodes.iter().map(address).collect());
    options.token = Some(add_user(USER, UserRole::Writer)?);
    options.timeout = CLIENT_TIMEOUT;
    // The screen marks the one server that the writer uses, so that the user can kill it.
    options.strategy = quorate_client::Strategy::Sticky;
    Ok((options, admin_token))
}
