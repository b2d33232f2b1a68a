//! Checks that the coordinator applies to a request before proposing it.
//!
//! Unlike the rules in `configuration::apply`, they depend on links and on replication progress, so
//! their result is not the same on every node. They therefore run once, before the entry is
//! proposed, and never when it is applied. A server can fail just after a check has passed, so they
//! protect against mistakes but cannot guarantee an invariant of the configuration.

use bytes::Bytes;

use super::config_log::unapplied_commands;
use crate::View;
use crate::configuration::{
    ConfigCommand, Configuration, OperatorChange, Rejection, Role, ServerStatus,
};
use crate::ids::{Index, LogId, NodeId};
use crate::raft::{self, Raft};
use crate::wire::CoordinatorRequest;

/// Rejects a command that does not fit in a log entry. Imported databases can have very many rules.
pub(crate) fn reject_too_large(encoded: &Bytes) -> Option<Rejection> {
    let (bytes, max) = (encoded.len(), raft::ENTRY_BYTES_MAX);
    (bytes > max).then_some(Rejection::ConfigTooLarge { bytes, max })
}

/// Whether `from` may make this request. Any node may ask to join. Only servers may make operator
/// changes, and only nodes of this cluster may report as a shard's leader. A merge request must
/// come from a member of the cluster that it names.
pub(crate) fn is_authorized(cx: &View, from: NodeId, request: &CoordinatorRequest) -> bool {
    let is_server = cx.is_server(from);
    match request {
        CoordinatorRequest::Join { .. } => true,
        CoordinatorRequest::Leave => is_server,
        CoordinatorRequest::Change(
            ConfigCommand::SetCopies(_)
            | ConfigCommand::LogInitialized { .. }
            | ConfigCommand::MovesEnded { .. },
        ) => {
            // A removed server may lead a shard until another can take over.
            let known = cx.identity.known_cluster();
            is_server || cx.links.info(from).is_some_and(|info| info.cluster == known)
        }
        CoordinatorRequest::Change(command) => is_server && command.is_operator_command(),
        CoordinatorRequest::Dissolve { into: cluster, .. }
        | CoordinatorRequest::ReserveImport { cluster, .. }
        | CoordinatorRequest::Yield { cluster, .. }
        | CoordinatorRequest::CancelImport { cluster, .. } => {
            cx.links.info(from).is_some_and(|info| info.cluster == Some(*cluster))
        }
    }
}

/// Rejects a join while this cluster is about to dissolve. The node joins the surviving cluster or
/// retries. A finalization would make the versions of the two differ.
pub(crate) fn reject_during_merge(command: &ConfigCommand, gives_way: bool) -> Option<Rejection> {
    let interferes = matches!(command, ConfigCommand::Join { .. } | ConfigCommand::Finalize(_));
    (interferes && gives_way).then_some(Rejection::MergeInProgress)
}

/// Rejects a finalization if a server has gone back to an older release, and the configuration does
/// not say so yet.
pub(crate) fn reject_after_rollback(cx: &View, command: &ConfigCommand) -> Option<Rejection> {
    let ConfigCommand::Finalize(version) = *command else { return None };
    let older = cx.cluster_config?.servers.iter().filter(|(node, _)| {
        let own = (**node == cx.id()).then_some(cx.options.release);
        let release = own.or_else(|| Some(cx.links.hello(**node)?.incarnation.release));
        release.is_some_and(|release| release.versions.newest < version)
    });
    let servers = Vec::from_iter(older.map(|(_, server)| server.name.clone()));
    (!servers.is_empty()).then_some(Rejection::UpgradeIncomplete { version, servers })
}

/// Rejects a join under the name of a connected server. A new node may replace only a server that
/// is away and disconnected, whose disk is presumed lost. A connected server is never replaced,
/// even if it is marked AWAY: it may still hold the last copy of a shard.
/// Test: `stopping_server_keeps_its_name_until_it_has_stopped`.
pub(crate) fn reject_name_in_use(cx: &View, command: &ConfigCommand) -> Option<Rejection> {
    let ConfigCommand::Join { node, name, .. } = command else { return None };
    let (holder, server) = cx.cluster_config?.by_name(name)?;
    (holder != *node && cx.peer(holder).is_connected)
        .then(|| Rejection::DuplicateName { name: name.clone(), holder: server.addresses.node })
}

/// Protects the last copy of a shard, unless its server is unreachable: then only the operator
/// knows whether it will return.
pub(crate) fn reject_last_copy(cx: &View, command: &ConfigCommand) -> Option<Rejection> {
    match command {
        ConfigCommand::Operator { node, .. } if !cx.raft?.is_active(cx.now, *node) => None,
        _ => cx.cluster_config?.check_last_copy(command).err(),
    }
}

/// Rejects the first database until the expected servers have durably recorded their membership. A
/// node that never learned of its admission could join another cluster and be counted there too.
/// Test: `server_unaware_of_its_admission_does_not_count_for_expect`.
pub(crate) fn reject_below_expected(cx: &View, command: &ConfigCommand) -> Option<Rejection> {
    let (raft, config) = (cx.raft?, cx.cluster_config?);
    // Log ids are never reused, so this is false for good once a database has existed. A cluster
    // that has shrunk since can still create one. Test:
    // `expect_does_not_apply_again_after_the_only_database_is_dropped`.
    let is_first = config.last_log == LogId::CONFIGURATION;
    let creates =
        matches!(command, ConfigCommand::CreateDatabase { .. } | ConfigCommand::BeginLoad { .. });
    if !is_first || !creates {
        return None;
    }
    let present = config.servers.keys().filter(|id| knows_its_membership(raft, **id)).count();
    let (expected, present) = (config.defaults.expect, u32::try_from(present).unwrap_or(u32::MAX));
    (present < expected).then_some(Rejection::ExpectNotMet { expected, present })
}

/// Whether the command has to wait, because it would start a log with a voter that has not learned
/// of its admission. Such a node may form another cluster and give up its id, and the log could
/// then lack a quorum for good. The wait ends when the node responds or is recorded as away. Test:
/// `server_unaware_of_its_admission_is_no_initial_voter`.
pub(crate) fn awaits_new_server(cx: &View, command: &ConfigCommand, after: &Configuration) -> bool {
    let (Some(raft), Some(before)) = (cx.raft, cx.cluster_config) else { return false };
    if !command.is_operator_command() {
        return false;
    }
    let new = after.databases.logs_from(before.last_log.next());
    let firsts = new.filter_map(|log| Some(&after.shard_of(log)?.shard.bootstrap.as_ref()?.first));
    // The log starts without a voter that is away.
    let is_online = |node: &&NodeId| after.servers[*node].status == ServerStatus::Online;
    let mut voters = firsts.flat_map(|first| &first.incoming.voters).filter(is_online).peekable();
    // A join that is applied before this command could add another such voter.
    let is_join = |command| matches!(command, Some(ConfigCommand::Join { .. }));
    voters.peek().is_some()
        && (voters.any(|node| !knows_its_membership(raft, *node))
            || unapplied_commands(cx).any(is_join))
}

/// Whether a server has acknowledged the log, which it does only after its membership is durable.
fn knows_its_membership(raft: &Raft, node: NodeId) -> bool {
    raft.membership().is_voter(node) || raft.matched(node).is_some_and(|it| it > Index::ZERO)
}

/// Rejects removing or demoting a reachable master unless the remaining masters form a quorum. Half
/// of them suffice, because the tie-breaker can move to a reachable one.
/// Test: `removal_that_leaves_only_dead_servers_is_rejected`.
pub(crate) fn reject_quorum_loss(
    cx: &View,
    command: &ConfigCommand,
    after: &Configuration,
    is_shutting_down: impl Fn(NodeId) -> bool,
) -> Option<Rejection> {
    use OperatorChange::{Remove, Role as SetRole};
    let node = match *command {
        ConfigCommand::Remove { node, .. }
        | ConfigCommand::Operator { node, change: Remove | SetRole(Role::Replica), .. } => node,
        _ => return None,
    };
    let (raft, before, now) = (cx.raft?, cx.cluster_config?, cx.now);
    // An unreachable server contributes to no quorum now, so its removal cannot cost one.
    if !raft.is_active(now, node) {
        return None;
    }
    // A master that neither votes nor has caught up cannot take over.
    let eligible = |id: NodeId| raft.membership().is_voter(id) || raft.is_caught_up(now, id);
    let reachable = |id: NodeId| raft.is_active(now, id) && eligible(id);
    // Servers that are shutting down do not count, except this node, which still commits the
    // change.
    let stays = |id: NodeId| id == cx.id() || reachable(id) && !is_shutting_down(id);
    let (available, missing): (Vec<_>, Vec<_>) = after.masters().partition(|(id, _)| stays(*id));
    if available.len() >= missing.len() && !available.is_empty() {
        return None;
    }
    let missing = missing.into_iter().map(|(_, s)| s.name.clone()).collect();
    Some(Rejection::MastersAway { name: before.name_of(node), missing })
}
