//! Applies a command to the cluster configuration by dispatching it to its transition.

use super::command::{change, server_mut};
use super::{
    Addresses, Applied, ConfigCommand, Configuration, Database, DatabaseChange, Defaults,
    HostRules, Rejection, Server, check_server_name, merge, namesakes, servers, upgrade,
};
use crate::catalog::placement::by_count as placer;
use crate::catalog::validation::Validation;
use crate::catalog::{archiving, bootstrap, changes, import, loading, shard_recovery};
use crate::ids::{ClusterId, ClusterSecret, ConfigVersion, Incarnation, LogId, NodeId};

/// Applies `command` to the configuration, which is `None` before the cluster is bootstrapped.
///
/// Every release must give the same result, for ever. A new rule or limit may therefore apply only from
/// a [`Configuration::cluster_version`] on: see `version.rs` in `quorate-raft`.
///
/// # Errors
/// A [`Rejection`], which is the same on every node. The configuration is then unchanged.
pub fn apply(
    state: &mut Option<Configuration>,
    command: &ConfigCommand,
    host: &dyn HostRules,
) -> Result<Applied, Rejection> {
    if let ConfigCommand::Bootstrap {
        cluster,
        secret,
        group,
        node,
        name,
        addresses,
        incarnation,
        defaults,
        dissolved_from,
    } = command
    {
        if state.is_some() {
            return Err(Rejection::InvalidBootstrapState);
        }
        check_server_name(name)?;
        let first_server = (*node, name.as_str(), addresses.clone(), *incarnation);
        let mut config = initial_config((*cluster, *secret), group, first_server, defaults);
        for dissolved in dissolved_from {
            merge::mark_absorbed(&mut config, *dissolved)?;
        }
        *state = Some(config);
        return Ok(Applied::Changed);
    }
    let Some(config) = state.as_mut() else { return Err(Rejection::InvalidBootstrapState) };
    if let Some(dissolved) = &config.dissolved_into {
        return Err(Rejection::Dissolved { into: dissolved.into });
    }
    config.check_gate(command)?;
    // A restriction that was added after the reservation would end with this cluster.
    // Test: `dissolution_is_rejected_after_a_revocation_that_the_target_lacks`.
    if let ConfigCommand::DissolveImporting { restrictions, .. } = command
        && *restrictions != host.restrictions(config)
    {
        return Err(Rejection::ImportMismatch);
    }
    let applied = if command.concerns_host() {
        // Work on a copy, because the host's rules or the size may still reject the command.
        let mut trial = config.clone();
        let applied = transition(&mut trial, command)?;
        let applied = applied.or(apply_host_rules(config, &mut trial, command, host)?);
        check_size(config, &trial)?;
        *config = trial;
        applied
    } else {
        transition(config, command)?
    };
    if applied == Applied::Changed {
        loading::discard_orphans(config);
        config.version = config.version.next();
        let count = u32::try_from(config.servers.len()).unwrap_or(u32::MAX);
        config.expect_met = config.expect_met || count >= config.defaults.expect;
    }
    Ok(applied)
}

/// Brings the host's values in `after` up to date with `command`, which has turned `before` into
/// it.
fn apply_host_rules(
    before: &Configuration,
    after: &mut Configuration,
    command: &ConfigCommand,
    host: &dyn HostRules,
) -> Result<Applied, Rejection> {
    let state = host.apply(after, command)?;
    let (databases, version) = (after.databases.clone(), after.version.next());
    for DatabaseChange { name, before, after: new } in databases.changes_since(&before.databases) {
        if let Some(new) = new
            && before.is_none_or(|old| old.settings.host_settings != new.settings.host_settings)
            && let host_record = host.database_record(before, new, version)
            && host_record != new.host_record
        {
            after.databases.insert(name, Database { host_record, ..new.clone() });
        }
    }
    Ok(change(&mut after.host_state, state))
}

/// The configuration, including all reserved imports, must fit in one snapshot packet. A
/// configuration that is already too large may still shrink.
fn check_size(before: &Configuration, after: &Configuration) -> Result<(), Rejection> {
    let (bytes, max) = (after.encoded_bytes_with_reserved(), Configuration::BYTES_MAX);
    if bytes > max && bytes > before.encoded_bytes_with_reserved() {
        return Err(Rejection::ConfigTooLarge { bytes, max });
    }
    Ok(())
}

fn initial_config(
    (cluster, secret): (ClusterId, ClusterSecret),
    group: &str,
    (node, name, addresses, incarnation): (NodeId, &str, Addresses, Incarnation),
    defaults: &Defaults,
) -> Configuration {
    let version = ConfigVersion(1);
    // The first server must vote, so it is a master whatever the defaults say.
    let mut first_server = Server::new(name, addresses, version);
    first_server.registration = defaults.registration_of(name);
    first_server.incarnation = Some(incarnation);
    Configuration {
        cluster,
        origin: cluster,
        secret,
        group: group.to_owned(),
        version,
        cluster_version: incarnation.release.versions.newest,
        servers: [(node, first_server)].into(),
        defaults: defaults.clone(),
        expect_met: defaults.expect <= 1,
        owner_slots: vec![node],
        databases: Default::default(),
        last_log: LogId::CONFIGURATION,
        absorbed: Default::default(),
        reservations: Default::default(),
        expelled: Default::default(),
        departed: Default::default(),
        dissolved_into: None,
        tie_breakers: Vec::new(),
        predecessor: None,
        host_state: None,
        namesakes: Default::default(),
        loads: Default::default(),
    }
}

fn transition(config: &mut Configuration, command: &ConfigCommand) -> Result<Applied, Rejection> {
    use ConfigCommand::*;
    match command {
        Bootstrap { .. } => Err(Rejection::InvalidBootstrapState),
        Join { node, name, addresses, incarnation, dissolved_from, importer_id } => {
            let from = (&dissolved_from[..], *importer_id);
            servers::join(config, *node, name, (addresses.clone(), *incarnation), from)
        }
        SetStatus { node, status, addresses, incarnation } => {
            servers::set_status(config, *node, (*status, addresses.clone()), *incarnation)
        }
        Operator { node, name, change } => {
            servers::apply_operator_change(config, *node, name.as_deref(), *change)
        }
        Remove { node, reason } => servers::remove(config, *node, *reason),
        SetImpairment { node, impairment } => {
            Ok(change(&mut server_mut(config, *node)?.impairment, *impairment))
        }
        SetZone { node, zone } => servers::set_zone(config, *node, zone.as_deref()),
        RecordNamesake { node, holder } => Ok(namesakes::record(config, *node, *holder)),
        Finalize(version) => upgrade::finalize(config, *version),
        SetShortOfSpace { node, is_short } => {
            Ok(change(&mut server_mut(config, *node)?.is_short_of_space, *is_short))
        }
        RestartShards(logs) => Ok(bootstrap::restart(config, logs)),
        Place(steps) => Ok(placer::apply_steps(config, steps)),
        MovesEnded { logs, observed_version } => {
            Ok(changes::end_moves(config, logs, *observed_version))
        }
        RecoverShards { shards, absent } => {
            let before = config.databases.clone();
            let applied = shard_recovery::recover(config, shards, absent)?;
            loading::discard_recovered(config, &before);
            Ok(applied)
        }
        Absorb { cluster } => merge::absorb(config, *cluster),
        WithdrawAbsorb { cluster } => Ok(merge::withdraw(config, *cluster)),
        Absorbed { cluster } => merge::mark_absorbed(config, *cluster),
        Dissolve { into, addresses } => merge::dissolve(config, *into, addresses),
        Reserve { cluster, reservation } => import::reserve(config, *cluster, reservation),
        Release { cluster, attempt } => import::release(config, *cluster, *attempt),
        DissolveImporting { into, addresses, databases, archived, .. } => {
            config.loads.check_none()?;
            import::dissolve(config, *into, addresses, databases, archived)
        }
        Readmit { cluster } => Ok(archiving::readmit(config, *cluster)),
        Recover { cluster, survivors } => {
            merge::recover(config, *cluster, survivors).inspect(|_| loading::drop_all(config))
        }
        SetTieBreakers(names) => servers::set_tie_breakers(config, names),
        // Only the host's rules know what it means.
        Host { .. } => Ok(Applied::Unchanged),
        BeginLoad { name, id, rules, loader } => {
            loading::begin(config, (name, *id, rules), *loader)
        }
        FinishLoad { name, id } => loading::finish(config, name, *id),
        AbandonLoad { name, id } => Ok(loading::abandon(config, name, *id)),
        DropDatabase { name } if config.loads.contains(name) => Ok(loading::discard(config, name)),
        DropDatabase { name } => match config.databases.remove(name) {
            true => Ok(Applied::Changed),
            false => import::drop_reserved_name(config, name)
                .ok_or_else(|| Rejection::UnknownDatabase { name: name.clone() }),
        },
        CreateDatabase { name, id, rules } => {
            changes::create(config, name, *id, rules, Validation::Strict)
        }
        Configure { name, id, rules, drop, based_on } => {
            changes::configure(config, name, *id, (rules, drop), *based_on)
        }
        AddShard { name, id, shard, rules } => {
            changes::add_shard(config, name, *id, (shard, rules))
        }
        DropShard { name, id, shard } => changes::drop_shard(config, name, *id, shard),
        SetOwner { name, id, shard, owner } => {
            changes::set_owner(config, name, *id, (shard, owner.as_deref()))
        }
        SetCopies(updates) => changes::set_copies(config, updates),
        SetOffline { log, node, offline } => changes::set_offline(config, *log, *node, *offline),
        LogInitialized { log, nodes } => changes::mark_log_initialized(config, *log, nodes),
    }
}
