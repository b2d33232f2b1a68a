//! Flags of `quorate start` that control how the node joins a cluster.

use clap::builder::BoolishValueParser;
use clap::{Args, ValueEnum};
use quorate_core::configuration;
use quorate_core::configuration::Registration;
use quorate_core::node::JoinOptions;
use quorate_io::config::PublicAddress;

use super::Role;

/// The membership flags.
#[derive(Args, Debug)]
pub(crate) struct Membership {
    /// The address at which other nodes reach this one, for example behind NAT [default: a local
    /// address, and the node port]
    #[arg(long, env = "QUORATE_ADVERTISE", value_name = "HOST[:PORT]", value_parser = address)]
    pub(crate) advertise: Option<PublicAddress>,
    /// The HTTP address published to clients [default: --http, with the advertised host in place of
    /// 0.0.0.0]
    #[arg(long, env = "QUORATE_ADVERTISE_HTTP", value_name = "HOST[:PORT]", value_parser = address)]
    pub(crate) advertise_http: Option<PublicAddress>,
    /// The native-protocol address published to clients [default: --client, with the advertised
    /// host in place of 0.0.0.0]
    #[arg(long, env = "QUORATE_ADVERTISE_CLIENT", value_name = "HOST[:PORT]", value_parser = address)]
    pub(crate) advertise_client: Option<PublicAddress>,
    /// This server's role, applied at every start. A replica never bootstraps a cluster [default:
    /// its current role, or the cluster's default]
    #[arg(long, env = "QUORATE_ROLE", ignore_case = true)]
    role: Option<Role>,
    /// How this server is registered when it joins. If it bootstraps the cluster, this is also the
    /// default for all later servers [default: the cluster's default, initially static]
    #[arg(long, env = "QUORATE_NEW_NODE_STRATEGY", value_name = "STRATEGY", ignore_case = true)]
    new_node_strategy: Option<Strategy>,
    /// Never archive a database in order to join a cluster that has one of the same name; report a
    /// SPLIT and wait for `quorate merge` instead
    #[arg(long, env = "QUORATE_NO_AUTO_ARCHIVE", value_parser = BoolishValueParser::new())]
    no_auto_archive: bool,
}

/// How the cluster treats a server that stops or becomes unreachable.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum Strategy {
    /// A stopped server remains a member and counts towards the quorum.
    Static,
    /// A stopped server is removed, and the quorum shrinks.
    Dynamic,
}

fn address(text: &str) -> Result<PublicAddress, &'static str> {
    PublicAddress::parse(text).ok_or("expected HOST, HOST:PORT or [IPV6]:PORT")
}

impl Membership {
    pub(crate) fn join_options(&self) -> JoinOptions {
        let role = self.role.map(|role| match role {
            Role::Master => configuration::Role::Master,
            Role::Replica => configuration::Role::Replica,
        });
        let registration = self.new_node_strategy.map(|strategy| match strategy {
            Strategy::Static => Registration::Static,
            Strategy::Dynamic => Registration::Dynamic,
        });
        JoinOptions { auto_archive: !self.no_auto_archive, targets: Vec::new(), role, registration }
    }
}
