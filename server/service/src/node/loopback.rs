//! The loopback default: unless the operator names a password or an address, a node stays on this machine.

use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::path::Path;

use quorate_config::Settings as FileSettings;
use quorate_net::NetConfig;
use quorate_node::NodeId;
use quorate_node::configuration::Configuration;
use tracing::info;

use super::Settings;
use crate::Error;

/// Whether the operator gave no password, no configuration file and no bind address.
pub(super) fn applies(args: &Settings) -> bool {
    args.password.is_none()
        && args.password_file.is_none()
        && args.config.is_none()
        && args.bind.is_none()
}

/// Refuses `--join` and `--discover` unless they lead only to loopback addresses.
///
/// # Errors
/// [`Error::Settings`] with the flag that is missing, and the `generated` file that it can name.
pub(super) fn check_discovery(settings: &FileSettings, generated: &Path) -> Result<(), Error> {
    let listed = settings.members.as_ref().and_then(|members| members.expand().ok());
    let lists_other_hosts = listed.is_some_and(|listed| {
        listed.addresses.iter().any(|address| !address.ip().is_loopback())
            || listed.hosts.iter().any(|(name, _)| name != "localhost")
    });
    if !lists_other_hosts && settings.providers.is_empty() {
        return Ok(());
    }
    Err(Error::Settings(format!(
        "--join and --discover cannot reach other hosts without --password-file; the node was not \
         started. Start every node with the same one, such as a copy of the first machine's {}",
        generated.display()
    )))
}

/// Confines links and multicast discovery to the loopback interface.
pub(super) fn confine(net: &mut NetConfig) {
    net.bind = Ipv4Addr::LOCALHOST.into();
    info!(
        "only this user's nodes on this machine can join (127.0.0.1); to span machines, start every \
         node with the same --password-file FILE"
    );
}

/// Refuses to cut off a node whose cluster already spans machines.
///
/// # Errors
/// [`Error::Settings`] if `cluster` has a member on another host.
pub(super) fn check_members(cluster: &Configuration, me: NodeId) -> Result<(), Error> {
    // The host's address may have changed since, so compare with the recorded one as well.
    let own_ip = cluster.servers.get(&me).map(|server| server.addresses.node.ip());
    if own_ip.is_some_and(|ip| ip.is_loopback()) {
        return Ok(());
    }
    let is_local = |ip: IpAddr| Some(ip) == own_ip || UdpSocket::bind((ip, 0)).is_ok();
    let remote: Vec<String> = (cluster.servers.values())
        .filter(|server| !is_local(server.addresses.node.ip()))
        .map(|server| format!("{} at {}", server.name, server.addresses.node))
        .collect();
    if remote.is_empty() {
        return Ok(());
    }
    Err(Error::Settings(format!(
        "this node's cluster has members on other hosts ({}), but without --password-file a \
         node stays on 127.0.0.1. The node was not started and its data is unchanged. Pass the \
         cluster's password with --password-file. If the nodes share a generated one, add \
         `--bind ::` (QUORATE_BIND=::) to listen on all interfaces",
        remote.join(", ")
    )))
}
