//! `quorate server`: drains and removes servers, and changes their roles, registrations and copies.

use std::time::Duration;

use clap::Subcommand;
use quorate_node::configuration::{self, Registration};
use quorate_service::api::admin::{
    DrainRequest, RegistrationRequest, RoleRequest, TieBreakerRequest,
};
use quorate_service::api::confirmation::Hazard;
use quorate_service::api::databases::{CopyRequest, OwnerRequest};
use quorate_service::api::view::StatusView;
use quorate_service::escape::printable;
use quorate_service::node::Role;
use serde::Serialize;
use ureq::http::Method;

use super::commit_change;
use super::db::shard_path;
use super::db_config::{format_plan, preview};
use crate::api_client::{Client, segment};
use crate::args::Target;
use crate::exit::Failure;
use crate::output::print;

/// How often a command asks for the progress of a server that leaves.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Subcommands of `quorate server`.
#[derive(Subcommand, Debug)]
pub(crate) enum Server {
    /// List the servers with their roles, status and addresses
    List {
        /// Print JSON
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        target: Target,
    },
    /// Move a server's copies elsewhere, so that it can be stopped and removed
    #[command(after_help = "\
Examples:
  quorate server drain db4
  quorate server drain db4 --cancel    let it take copies again

This concerns the databases that have `copies`. The command returns when theirs have moved, which
continues if it is interrupted. The server keeps serving requests, and gets no further copies, even
after a restart.")]
    Drain {
        /// Server name or ID
        server: String,
        /// End the drain
        #[arg(long)]
        cancel: bool,
        #[command(flatten)]
        target: Target,
    },
    /// Remove a server from the cluster, leaving its data directory untouched
    #[command(after_help = "Example:\n  quorate server remove db3")]
    Remove {
        /// Server name or ID
        server: String,
        /// Remove it even if the cluster or a shard then has no quorum
        #[arg(long)]
        force: bool,
        /// Remove it even if it has the only complete copy of a shard
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        target: Target,
    },
    /// Make a server a master (votes and can lead) or a replica (non-voting)
    #[command(after_help = "Example:\n  quorate server set-role db3 replica")]
    SetRole {
        /// Server name or ID
        server: String,
        /// The new role
        role: Role,
        /// Change it even if the cluster or a shard then has no quorum
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        target: Target,
    },
    /// Keep a server in the cluster while it is down; it still counts towards the quorum
    #[command(after_help = "Example:\n  quorate server set-static db3")]
    SetStatic {
        /// Server name or ID
        server: String,
        #[command(flatten)]
        target: Target,
    },
    /// Choose which half of an even number of masters keeps the quorum in a partition
    #[command(after_help = "\
Examples:
  quorate server set-tie-breaker main1 main2    main2 takes over while main1 is down
  quorate server set-tie-breaker --none         return to an automatic choice

The first of the servers that is up and votes in a log becomes its tie-breaker. To accept writes
with half of its copies, a database also needs a writeQuorum of that number.")]
    SetTieBreaker {
        /// Names of masters, in order of preference
        #[arg(required_unless_present = "none", conflicts_with = "none")]
        servers: Vec<String>,
        /// Remove the preference
        #[arg(long)]
        none: bool,
        #[command(flatten)]
        target: Target,
    },
    /// Pin a shard's ownership to one server; inserts fail while that server is down
    #[command(after_help = "\
Examples:
  quorate server set-owner demo db3
  quorate server set-owner world/client_usa usa
  quorate server set-owner demo --none          return to automatic ownership")]
    SetOwner {
        /// DB or DB/SHARD [default shard: main]
        database: String,
        /// Name of a master that the shard is placed on
        #[arg(required_unless_present = "none", conflicts_with = "none")]
        server: Option<String>,
        /// Remove the static owner
        #[arg(long)]
        none: bool,
        #[command(flatten)]
        target: Target,
    },
    /// Take a copy of a shard offline: it keeps replicating, and serves only if no online copy can
    #[command(after_help = "\
Examples:
  quorate server set-offline demo db3
  quorate server set-offline world/client_usa usa
  quorate server set-online demo db3              bring it back online

The copy stays offline, even across restarts, until it is set online. Its vote still counts.")]
    SetOffline {
        /// DB or DB/SHARD [default shard: main]
        database: String,
        /// Server name or ID
        server: String,
        #[command(flatten)]
        target: Target,
    },
    /// Bring a copy back online after `set-offline`
    #[command(after_help = "Example:\n  quorate server set-online demo db3")]
    SetOnline {
        /// DB or DB/SHARD [default shard: main]
        database: String,
        /// Server name or ID
        server: String,
        #[command(flatten)]
        target: Target,
    },
    /// Remove a server automatically when it becomes unreachable, which shrinks the quorum
    #[command(after_help = "Example:\n  quorate server set-dynamic db3")]
    SetDynamic {
        /// Server name or ID
        server: String,
        #[command(flatten)]
        target: Target,
    },
}

pub(crate) fn run(args: &Server) -> Result<(), Failure> {
    match args {
        Server::List { json, target } => super::status::list_servers(target, *json),
        Server::Drain { server, cancel: false, target } => {
            drain(&Client::find(target)?, server)?;
            print(&format!(
                "{server} is drained. Stop it, and run `quorate server remove {server}`\n"
            ))
        }
        Server::Drain { server, cancel: true, target } => {
            let request = DrainRequest { draining: false };
            change(
                &Client::find(target)?,
                (Method::PUT, server, "/drain"),
                &request,
                "is not being drained, and may take copies",
            )
        }
        Server::Remove { server, force, yes, target } => {
            let hazards = [force.then_some(Hazard::EndsQuorum), yes.then_some(Hazard::DropsData)];
            let client = Client::find(target)?.confirming(hazards.into_iter().flatten());
            change(&client, (Method::DELETE, server, ""), &(), "was removed from the cluster")
        }
        Server::SetRole { server, role, force, target } => {
            let (role, outcome) = match role {
                Role::Master => (configuration::Role::Master, "is a master"),
                Role::Replica => (configuration::Role::Replica, "is a replica"),
            };
            let client = Client::find(target)?.confirming(force.then_some(Hazard::EndsQuorum));
            change(&client, (Method::PUT, server, "/role"), &RoleRequest { role }, outcome)
        }
        Server::SetStatic { server, target } => {
            let request = RegistrationRequest { registration: Registration::Static };
            let outcome = "is static: it remains a member while it is down";
            change(
                &Client::find(target)?,
                (Method::PUT, server, "/registration"),
                &request,
                outcome,
            )
        }
        Server::SetDynamic { server, target } => {
            let request = RegistrationRequest { registration: Registration::Dynamic };
            let outcome = "is dynamic: it is removed when it goes down";
            change(
                &Client::find(target)?,
                (Method::PUT, server, "/registration"),
                &request,
                outcome,
            )
        }
        Server::SetTieBreaker { servers, target, .. } => set_tie_breakers(servers, target),
        Server::SetOwner { database, server, target, .. } => {
            set_owner(database, server.as_deref(), target)
        }
        Server::SetOffline { database, server, target } => {
            set_offline(database, server, true, target)
        }
        Server::SetOnline { database, server, target } => {
            set_offline(database, server, false, target)
        }
    }
}

fn change(
    client: &Client,
    (method, server, resource): (Method, &str, &str),
    request: &impl Serialize,
    outcome: &str,
) -> Result<(), Failure> {
    let path = format!("/admin/servers/{}{resource}", segment(server));
    let version = commit_change(client, method, &path, request)?;
    println!("{server} {outcome} (configuration version {version})");
    Ok(())
}

/// Drains `server`, and reports the progress until nothing is left to move.
pub(super) fn drain(client: &Client, server: &str) -> Result<(), Failure> {
    let path = format!("/admin/servers/{}/drain", segment(server));
    let since = commit_change(client, Method::PUT, &path, &DrainRequest { draining: true })?;
    let mut reported = String::new();
    loop {
        let status = client.get::<StatusView>("/status");
        let StatusView { version, servers, conditions, .. } = status.map_err(|failure| {
            failure.with_context("the drain continues, but its progress is unknown")
        })?;
        let named = servers.iter().find(|it| it.name == server);
        let found = named.or_else(|| servers.iter().find(|it| it.id.starts_with(server)));
        let progress = match found.and_then(|it| Some((&it.name, it.draining?))) {
            _ if version < since => String::new(),
            None => return Err(Failure::Refused(format!("{server} is no longer being drained"))),
            Some((_, 0)) => return Ok(()),
            Some((name, left)) => {
                let blocked = conditions.iter().filter(|it| it.code == "drain_blocked");
                let obstacles = blocked.map(|it| format!("\n{}. {}", it.message, it.next_step));
                format!(
                    "waiting for the copies left on {name}: {left}{}",
                    String::from_iter(obstacles)
                )
            }
        };
        if progress != reported {
            progress.lines().for_each(|line| eprintln!("{}", printable(line)));
            reported = progress;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn set_tie_breakers(servers: &[String], target: &Target) -> Result<(), Failure> {
    let request = TieBreakerRequest { servers: servers.to_vec() };
    let version =
        commit_change(&Client::find(target)?, Method::PUT, "/admin/tie-breakers", &request)?;
    // The cluster keeps only the first mention of a name.
    let first = servers.iter().enumerate().filter(|(at, name)| !servers[..*at].contains(name));
    let names = Vec::from_iter(first.map(|(_, name)| name.as_str()));
    let choice = if names.is_empty() { "none".to_owned() } else { names.join(", then ") };
    println!("preferred tie-breaker: {choice} (configuration version {version})");
    Ok(())
}

fn set_owner(database: &str, server: Option<&str>, target: &Target) -> Result<(), Failure> {
    let path = shard_path(database, "owner")?;
    let request = |dry_run| OwnerRequest { server: server.map(str::to_owned), dry_run };
    let client = Client::find(target)?;
    let plan = preview(&client, Method::PUT, &path, &request(true))?;
    print(&format_plan(database, &plan))?;
    if plan.moves.is_empty() {
        return Ok(());
    }
    let version = commit_change(&client, Method::PUT, &path, &request(false))?;
    match server {
        Some(server) => {
            println!("{server} is the static owner of {database} (configuration version {version})")
        }
        None => println!("{database} has no static owner (configuration version {version})"),
    }
    Ok(())
}

/// Runs `quorate server set-offline` or `set-online`.
fn set_offline(
    database: &str,
    server: &str,
    offline: bool,
    target: &Target,
) -> Result<(), Failure> {
    let path = shard_path(database, &format!("copies/{}", segment(server)))?;
    let version =
        commit_change(&Client::find(target)?, Method::PATCH, &path, &CopyRequest { offline })?;
    let outcome = match offline {
        true => "is offline until you run `quorate server set-online`",
        false => "is enabled and comes online as soon as it is up to date",
    };
    println!("the copy of {database} on {server} {outcome} (configuration version {version})");
    Ok(())
}
