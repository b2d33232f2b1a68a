//! Applies a command to the cluster configuration by dispatching it to its transition.

use super::command::{Applied, ConfigCommand, change, server_mut};
use super::document::{Absorption, Configuration, Defaults};
use super::rejection::{Rejection, check_server_name};
use super::server::{Addresses, Role, Server, ServerStatus};
use super::{archiving, bringing, databases, merging, servers, users};
use crate::ids::{ClusterId, ConfigVersion, LogId, NodeId, Start};

/// Applies `command` to the configuration, which is `None` before the cluster is bootstrapped.
///
/// # Errors
/// A [`Rejection`], which is the same on every node. The configuration is then unchanged.
pub fn apply(
    document: &mut Option<Configuration>,
    command: &ConfigCommand,
) -> Result<Applied, Rejection> {
    if let ConfigCommand::Found { cluster, group, node, name, addresses, start, defaults } = command
    {
        if document.is_some() {
            return Err(Rejection::NotFounding);
        }
        check_server_name(name)?;
        let founder = (*node, name.as_str(), *addresses, *start);
        *document = Some(found(*cluster, group, founder, defaults));
        return Ok(Applied::Changed);
    }
    let Some(held) = document.as_mut() else { return Err(Rejection::NotFounding) };
    if let Some(dissolved) = &held.dissolved_into {
        return Err(Rejection::Dissolved { into: dissolved.into });
    }
    let applied = if command.lengthens() {
        let mut trial = held.clone();
        let applied = transition(&mut trial, command)?;
        check_length(held, &trial)?;
        *held = trial;
        applied
    } else {
        transition(held, command)?
    };
    if applied == Applied::Changed {
        held.version = held.version.next();
        let online = u32::try_from(held.servers.len()).unwrap_or(u32::MAX);
        held.expect_met = held.expect_met || online >= held.defaults.expect;
    }
    Ok(applied)
}

/// The configuration, including all reserved imports, must fit in one snapshot packet. A
/// configuration that is already too large may still shrink.
fn check_length(before: &Configuration, after: &Configuration) -> Result<(), Rejection> {
    let (bytes, max) = (after.bytes_promised(), Configuration::BYTES_MAX);
    if bytes > max && bytes > before.bytes_promised() {
        return Err(Rejection::DocumentFull { bytes, max });
    }
    Ok(())
}

fn found(
    cluster: ClusterId,
    group: &str,
    (node, name, addresses, start): (NodeId, &str, Addresses, Start),
    defaults: &Defaults,
) -> Configuration {
    let version = ConfigVersion(1);
    let founder = Server {
        name: name.to_owned(),
        // The first server must vote, so it is a master whatever the defaults say.
        role: Role::Master,
        registration: defaults.registration_of(name),
        status: ServerStatus::Online,
        addresses,
        joined: version,
        start: Some(start),
        replaces: None,
    };
    Configuration {
        cluster,
        origin: cluster,
        group: group.to_owned(),
        version,
        servers: [(node, founder)].into(),
        defaults: defaults.clone(),
        expect_met: defaults.expect <= 1,
        turns: vec![node],
        databases: Default::default(),
        last_log: LogId::CONFIGURATION,
        absorbed: Default::default(),
        bringing: Default::default(),
        expelled: Default::default(),
        departed: Default::default(),
        dissolved_into: None,
        users: Default::default(),
    }
}

fn transition(held: &mut Configuration, command: &ConfigCommand) -> Result<Applied, Rejection> {
    match command {
        ConfigCommand::Found { .. } => Err(Rejection::NotFounding),
        ConfigCommand::Join { node, name, addresses, start, dissolved_from, brings } => {
            let from = dissolved_from.map(|cluster| (cluster, *brings));
            servers::join(held, *node, name, (*addresses, *start), from)
        }
        ConfigCommand::SetStatus { node, status, addresses, start } => {
            servers::set_status(held, *node, (*status, *addresses), *start)
        }
        ConfigCommand::Operator { node, name, change } => {
            servers::operate(held, *node, name.as_deref(), *change)
        }
        ConfigCommand::Remove { node, reason } => servers::remove(held, *node, *reason),
        ConfigCommand::SetRole { node, role } => servers::set_role(held, *node, *role),
        ConfigCommand::SetRegistration { node, registration } => {
            Ok(change(&mut server_mut(held, *node)?.registration, *registration))
        }
        ConfigCommand::Absorb { cluster } => merging::absorb(held, *cluster),
        ConfigCommand::WithdrawAbsorb { cluster } => match held.absorbed.get(cluster) {
            // An offer with a reservation is released only by the source cluster or an operator.
            Some(Absorption::Offered) if held.bringing.contains_key(cluster) => {
                Ok(Applied::Unchanged)
            }
            Some(Absorption::Offered) => {
                held.absorbed.remove(cluster);
                Ok(Applied::Changed)
            }
            Some(Absorption::Done | Absorption::Abandoned) | None => Ok(Applied::Unchanged),
        },
        ConfigCommand::Absorbed { cluster } => merging::absorbed(held, *cluster),
        ConfigCommand::Dissolve { into, addresses } => merging::dissolve(held, *into, addresses),
        ConfigCommand::Reserve { cluster, bringing: what } => {
            bringing::reserve(held, *cluster, what)
        }
        ConfigCommand::Release { cluster, attempt } => bringing::release(held, *cluster, *attempt),
        ConfigCommand::DissolveBringing { into, addresses, databases } => {
            bringing::dissolve(held, *into, addresses, databases)
        }
        ConfigCommand::DissolveArchiving { into, addresses, databases, archived } => {
            archiving::dissolve(held, *into, addresses, databases, archived)
        }
        ConfigCommand::Readmit { cluster } => Ok(archiving::readmit(held, *cluster)),
        ConfigCommand::Recover { cluster, survivor } => merging::recover(held, *cluster, *survivor),
        ConfigCommand::User { name, change } => users::transition(held, name, change),
        ConfigCommand::DropDatabase { name } => match held.databases.remove(name) {
            Some(_) => Ok(Applied::Changed),
            None => bringing::give_up(held, name)
                .ok_or_else(|| Rejection::UnknownDatabase { name: name.clone() }),
        },
        of_databases => databases::transition(held, of_databases),
    }
}
