//! An authenticated client, and the one decision on what it may do.

use crate::api::view::Visibility;
use imbl::ordmap::DiffItem;
use quorate_node::configuration::HostState;
use quorate_runtime::Layout;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use quorate_node::configuration::{Caller, Configuration, Rights, TokenHash, UserRole};

use super::{has_users, unix_time};

/// The access that a request requires.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Need<'a> {
    /// Valid credentials. The response names only the databases that the client
    /// [sees](Principal::visibility).
    Identity,
    /// The status of the cluster and of all its databases.
    Monitor,
    /// The placement and the settings of a database.
    Inspect(&'a str),
    /// A role on a database.
    Database(&'a str, UserRole),
    /// The admin role on some database. The handler must check the one that the request names.
    SomeAdmin,
    /// The admin role on the whole cluster.
    Admin,
}

impl<'a> Need<'a> {
    /// The database that the request concerns, unless that is the cluster.
    pub(super) fn database(self) -> Option<&'a str> {
        match self {
            Self::Inspect(database) | Self::Database(database, _) => Some(database),
            Self::Identity | Self::Monitor | Self::SomeAdmin | Self::Admin => None,
        }
    }

    pub(crate) fn role(self) -> UserRole {
        match self {
            Self::Identity | Self::Monitor | Self::Inspect(_) => UserRole::Monitor,
            Self::Database(_, role) => role,
            Self::SomeAdmin | Self::Admin => UserRole::Admin,
        }
    }
}

/// Why a client lacks the access that it needs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Denial {
    /// It has sent no credentials.
    Anonymous,
    /// Its credentials have been revoked or have expired.
    Revoked,
    /// It has no role on the database, and must be told that this does not exist. The decision does
    /// not depend on whether it does.
    Hidden,
    /// Its role is too low, or covers only some databases.
    Role,
}

/// How a client has authenticated.
#[derive(Clone, Debug)]
pub(super) enum Identity {
    /// An anonymous local connection, while the cluster has no users.
    Local,
    /// The node's admin token.
    AdminToken,
    /// The admin token of another member on this host. Valid for SQL on the client port only.
    PeerAdminToken(TokenHash),
    /// A user's token or password, or a signed token.
    Caller(Arc<Caller>),
}

/// An authenticated client. Its rights are looked up on every use, because they can change.
#[derive(Clone, Debug)]
pub(crate) struct Principal {
    pub(super) identity: Identity,
    pub(crate) address: IpAddr,
}

impl Principal {
    /// The holder of the admin token.
    #[cfg(test)]
    pub(crate) fn admin() -> Self {
        Self { identity: Identity::AdminToken, address: [127, 0, 0, 1].into() }
    }

    /// The name for messages and logs.
    pub(crate) fn name(&self) -> &str {
        match &self.identity {
            Identity::Local => "anonymous local client",
            Identity::AdminToken => "admin token",
            Identity::PeerAdminToken(_) => "admin token of another node",
            Identity::Caller(caller) => caller.name(),
        }
    }

    /// The credentials that accompany the client's SQL requests.
    pub(crate) fn caller(&self) -> Option<&Arc<Caller>> {
        if let Identity::Caller(caller) = &self.identity { Some(caller) } else { None }
    }

    /// The role on the whole cluster, if any.
    pub(crate) fn cluster_role(&self, config: Option<&Configuration>) -> Option<UserRole> {
        match &self.identity {
            Identity::AdminToken => Some(UserRole::Admin),
            _ => self.rights(config)?.cluster_role(),
        }
    }

    pub(crate) fn is_anonymous(&self) -> bool {
        matches!(self.identity, Identity::Local)
    }

    /// The role on a database, if any.
    pub(crate) fn role_on(&self, database: &str, config: &Configuration) -> Option<UserRole> {
        match self.rights(Some(config)) {
            Some(rights) => rights.role_on(database),
            None => self.cluster_role(Some(config)),
        }
    }

    /// Decides whether the client has the access `need`.
    pub(crate) fn check(
        &self,
        need: Need<'_>,
        config: Option<&Configuration>,
    ) -> Result<(), Denial> {
        let role = match (&self.identity, need) {
            (Identity::AdminToken, _) => Some(UserRole::Admin),
            (Identity::PeerAdminToken(_), _) => Some(UserRole::Writer),
            (Identity::Local, _) if has_users(config) => return Err(Denial::Revoked),
            (Identity::Local, Need::Database(..) | Need::SomeAdmin | Need::Admin) => {
                return Err(Denial::Anonymous);
            }
            (Identity::Local, _) => Some(UserRole::Monitor),
            (Identity::Caller(_), _) => {
                let rights = self.rights(config).ok_or(Denial::Revoked)?;
                match need.database() {
                    Some(database) => Some(rights.role_on(database).ok_or(Denial::Hidden)?),
                    None if need == Need::Identity => return Ok(()),
                    None if need == Need::SomeAdmin && rights.administers_any() => return Ok(()),
                    None => rights.cluster_role(),
                }
            }
        };
        if role >= Some(need.role()) { Ok(()) } else { Err(Denial::Role) }
    }

    /// The databases that a response may name.
    pub(crate) fn visibility<'a>(&'a self, config: Option<&'a Configuration>) -> Visibility<'a> {
        match self.check(Need::Monitor, config) {
            Ok(()) => Visibility::All,
            Err(_) => self.rights(config).map_or(Visibility::Nothing, Visibility::Granted),
        }
    }

    fn rights<'a>(&'a self, config: Option<&'a Configuration>) -> Option<Rights<'a>> {
        let rights = self.caller()?.rights(config?)?;
        rights.expires().is_none_or(|expires| unix_time() < expires).then_some(rights)
    }
}

/// The databases that `principal` may see and whose shards or owners differ in two layouts. `None` if
/// the others may look different too. The time depends only on the size of the difference.
pub(crate) fn changed_databases(
    principal: &Principal,
    old: &Layout,
    new: &Layout,
) -> Option<BTreeSet<String>> {
    let (before, after) = old.configuration.as_deref().zip(new.configuration.as_deref())?;
    let visible = principal.visibility(Some(after));
    let has_same_rights = match (principal.visibility(Some(before)), visible) {
        (Visibility::All, Visibility::All) => true,
        _ => {
            (&HostState::of(before).users, &HostState::of(before).signed_tokens)
                == (&HostState::of(after).users, &HostState::of(after).signed_tokens)
        }
    };
    let has_same_names = before.servers.iter().all(|(node, it)| after.name_of(*node) == it.name);
    if before.cluster != after.cluster || !has_same_rights || !has_same_names {
        return None;
    }
    let elected = old.owners.diff(&new.owners).filter_map(|item| {
        let (DiffItem::Add(log, _)
        | DiffItem::Remove(log, _)
        | DiffItem::Update { new: (log, _), .. }) = item;
        Some(after.shard_of(*log)?.database_name)
    });
    let configured = after.databases.changes_since(&before.databases).into_iter().map(|it| it.name);
    Some(
        configured
            .chain(elected)
            .filter(|name| visible.includes(name))
            .map(str::to_owned)
            .collect(),
    )
}
