//! Decides from the survivors' reports which logs are recovered, and from what.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::{
    ClusterPlan, CopyPlan, RecoveryError, RecoveryPlan, RecoveryRequest, ReplicaReport, ShardPlan,
    Source, SurvivingCopy, Survivor,
};
use crate::configuration::{
    self, ConfigCommand, Configuration, ImportOrigin, Predecessor, RecoveredContent, Role, Server,
    ShardRecovery, ShardRef,
};
use crate::ids::{ClusterId, Index, LogId, NodeId, Term};
use crate::raft::{Membership, Quorum, Snapshot, VoterSet};
use crate::sql::Position;

/// The gap between the last term of the configuration log and the new cluster's first, so that no new
/// entry shares an index and a term with one of the old cluster.
const TERM_GAP: u64 = 1 << 32;

/// The single step that carries a plan out.
#[derive(Debug)]
pub(crate) enum Decision {
    /// Commit this command, which closes these logs.
    Commit(Box<ConfigCommand>, BTreeSet<LogId>),
    /// Start the configuration log of a new cluster from this snapshot, on each of its members.
    Replace(Box<Snapshot>),
}

/// Plans a recovery on the node `me`, which has `applied` a configuration. All `survivors` belong to its
/// cluster. If that has to be replaced, the new one gets the id `successor`.
pub(crate) fn plan(
    (me, applied): (NodeId, Option<&Configuration>),
    survivors: &BTreeMap<NodeId, Survivor>,
    request: &RecoveryRequest,
    successor: ClusterId,
) -> Result<(RecoveryPlan, Decision), RecoveryError> {
    // A server that only this node cannot reach is not stopped, and may have the best copy.
    let mut running = survivors.values().flat_map(|survivor| &survivor.peers);
    if let Some(node) = running.find(|node| !survivors.contains_key(node)) {
        return Err(RecoveryError::Silent(applied.map_or(node.short(), |it| it.name_of(*node))));
    }
    let voting = survivors.iter().filter(|(_, it)| !it.abstains).map(|(node, _)| *node).collect();
    let planner = Planner { me, survivors, request, voting, damaged: BTreeSet::new() };
    let within = match applied.filter(|_| planner.voting.contains(&me)) {
        _ if !planner.has_quorum(LogId::CONFIGURATION) => Err(RecoveryError::ClusterLost),
        Some(config) => planner.within_cluster(config),
        None => Err(RecoveryError::NoConfiguration),
    };
    let (mut plan, decision) = match within {
        Err(RecoveryError::ClusterLost | RecoveryError::SourceDamaged(_))
            if request.may_replace_cluster =>
        {
            planner.replace_cluster(successor)?
        }
        other => other?,
    };
    plan.survivors = survivors.values().map(|survivor| survivor.name.clone()).collect();
    plan.has_backup = survivors.values().any(|survivor| survivor.has_backup);
    let sources = Vec::from_iter(plan.shards.iter().map(|shard| (shard.log, &shard.source)));
    let promises = (&plan.cluster, &plan.missing, sources, &plan.leaving_zone, &plan.promoted);
    plan.id = crc32c::crc32c(&quorate_codec::encode(&promises));
    Ok((plan, decision))
}

/// Orders the ends of logs as a Raft election does. A longer log of an earlier term ends in entries that
/// a later leader has discarded.
fn recency(end: Position) -> (Term, Index) {
    (end.term, end.index)
}

struct Planner<'a> {
    me: NodeId,
    survivors: &'a BTreeMap<NodeId, Survivor>,
    request: &'a RecoveryRequest,
    /// The survivors that count towards a quorum.
    voting: BTreeSet<NodeId>,
    /// The survivors that will vote again although they have lost records. No log in which they have
    /// made promises can be left alone.
    damaged: BTreeSet<NodeId>,
}

impl<'a> Planner<'a> {
    fn within_cluster(
        &self,
        config: &Configuration,
    ) -> Result<(RecoveryPlan, Decision), RecoveryError> {
        let mut selected = BTreeSet::new();
        for name in &self.request.shards {
            let shards = match name.split_once('/') {
                Some((database, shard)) => Vec::from_iter(config.shard(database, shard)),
                None => config.shards_of(name).collect(),
            };
            if shards.is_empty() {
                return Err(RecoveryError::UnknownShard(name.clone()));
            }
            selected.extend(shards.iter().map(|it| it.shard.log));
        }
        let is_selected =
            |it: &ShardRef<'_>| selected.is_empty() || selected.contains(&it.shard.log);
        let (mut plan, shards) = self.plan_shards(config.shards().filter(is_selected))?;
        if let Some(node) = self.abstaining_sources(&shards).first() {
            return Err(RecoveryError::SourceDamaged(self.survivors[node].name.clone()));
        }
        plan.missing = plan.shards.iter().flat_map(|shard| shard.missing.clone()).collect();
        let logs = shards.iter().map(|shard| shard.log).collect();
        let absent = config.servers.keys().filter(|node| !self.survivors.contains_key(node));
        let command = ConfigCommand::RecoverShards { shards, absent: absent.copied().collect() };
        note_changed_settings(&mut plan, config, &after(config.clone(), &command)?);
        Ok((plan, Decision::Commit(Box::new(command), logs)))
    }

    fn replace_cluster(
        mut self,
        successor: ClusterId,
    ) -> Result<(RecoveryPlan, Decision), RecoveryError> {
        let (newest, found) = self.newest_configuration()?;
        let config =
            self.covering_all_survivors(found.clone(), self.survivors[&newest].abstains)?;
        self.voting.retain(|node| config.servers.contains_key(node));
        // A damaged server stays only if it is needed. The others rejoin under new identities.
        self.damaged.extend(self.voting.is_empty().then_some(newest));
        if !self.voting.contains(&self.me) {
            self.me = self.voting.first().copied().unwrap_or(newest);
        }
        let (mut plan, shards) = loop {
            let (plan, shards) = self.plan_shards(config.shards())?;
            let needed = self.abstaining_sources(&shards);
            if needed.is_subset(&self.damaged) {
                break (plan, shards);
            }
            self.damaged.extend(needed);
        };
        let survivors = &self.voting | &self.damaged;
        plan.missing = self.missing(&config, config.servers.keys().copied());
        plan.cluster = Some(ClusterPlan {
            id: config.cluster.to_string(),
            servers: survivors.iter().map(|node| config.name_of(*node)).collect(),
            configuration_from: self.survivors[&newest].name.clone(),
            configuration_version: found.version,
        });
        let absent = config.servers.keys().copied().filter(|it| !survivors.contains(it)).collect();
        let mut next = after(config.clone(), &ConfigCommand::RecoverShards { shards, absent })?;
        // A shard that was moving to the missing servers stays with its voters.
        let is_stranded =
            |it: &ShardRef<'_>| it.servers().all(|(node, _)| !survivors.contains(&node));
        for log in Vec::from_iter(next.shards().filter(is_stranded).map(|it| it.shard.log)) {
            let mut voters = survivors.clone();
            voters.retain(|node| self.replicas(log).any(|(_, it)| it.membership.is_voter(*node)));
            configuration::take_over(&mut next, log, &voters);
        }
        let mut next = after(next, &ConfigCommand::Recover { cluster: successor, survivors })?;
        let Configuration { cluster, version, last_log, .. } = config;
        next.predecessor =
            Some(Predecessor { cluster, version, last_log, damaged: self.damaged.clone() });
        note_changed_settings(&mut plan, &config, &next);
        Ok((plan, Decision::Replace(Box::new(self.first_snapshot(next)))))
    }

    /// The survivor whose configuration log ends last, and the configuration there.
    fn newest_configuration(&self) -> Result<(NodeId, &'a Configuration), RecoveryError> {
        let all = self.replicas(LogId::CONFIGURATION).filter_map(|(node, replica)| {
            let survivor = &self.survivors[&node];
            let rank = (recency(replica.last), !survivor.abstains);
            Some((rank, (node, survivor.configuration.as_ref()?)))
        });
        let newest = all.max_by_key(|(rank, _)| *rank).map(|(_, newest)| newest);
        newest.ok_or(match self.voting.is_empty() {
            true => RecoveryError::ConfigurationDamaged,
            false => RecoveryError::NoConfiguration,
        })
    }

    /// Extends `config` to the log ids, versions and nodes that the survivors know and it does not.
    fn covering_all_survivors(
        &self,
        mut config: Configuration,
        is_damaged: bool,
    ) -> Result<Configuration, RecoveryError> {
        config.dissolved_into = None;
        for (node, survivor) in self.survivors {
            for (log, replica) in &survivor.replicas {
                if *log > config.last_log && is_damaged {
                    return Err(RecoveryError::ConfigurationDamaged);
                }
                config.last_log = config.last_log.max(*log);
                // A lost owner may have acted on a version that reached no survivor, and a membership
                // never follows an older configuration than its own.
                config.version = config.version.max(replica.membership.version);
            }
            // A dynamic server that was removed while it was down has returned with its copies.
            if !config.servers.contains_key(node) && config.by_name(&survivor.name).is_none() {
                let join = ConfigCommand::Join {
                    node: *node,
                    name: survivor.name.clone(),
                    addresses: survivor.addresses,
                    incarnation: None,
                    dissolved_from: Vec::new(),
                    importer_id: None,
                };
                config = after(config, &join)?;
            }
        }
        Ok(config)
    }

    fn first_snapshot(&self, config: Configuration) -> Snapshot {
        let ends = || self.replicas(LogId::CONFIGURATION).map(|(_, replica)| replica.last);
        let index = ends().map(|end| end.index).max().unwrap_or_default().next();
        let term = ends().map(|end| end.term.0).max().unwrap_or_default().saturating_add(TERM_GAP);
        let voters = BTreeSet::from_iter(config.masters().map(|(node, _)| node));
        let tie_breaker = voters.get(&self.me).or(voters.first()).copied();
        let membership = Membership {
            learners: config.servers.keys().copied().filter(|it| !voters.contains(it)).collect(),
            incoming: VoterSet { voters, tie_breaker },
            outgoing: None,
            announced: None,
            version: config.version,
        };
        let data = quorate_codec::encode(&Some(config)).into();
        Snapshot { index, term: Term(term), membership, data }
    }

    fn plan_shards<'c>(
        &self,
        shards: impl Iterator<Item = ShardRef<'c>>,
    ) -> Result<(RecoveryPlan, Vec<ShardRecovery>), RecoveryError> {
        let (mut plan, mut recoveries) = (RecoveryPlan::default(), Vec::new());
        for shard in shards {
            let log = shard.shard.log;
            let is_working = self.has_quorum(log) || self.can_start(shard);
            if !is_working || self.members(shard, log).any(|node| self.damaged.contains(&node)) {
                let (planned, origin) = self.plan_shard(shard)?;
                plan.shards.push(planned);
                recoveries.push(ShardRecovery { log, origin });
            } else if shard.shard.unfinished_recovery().is_some() {
                plan.starting += 1;
            } else {
                plan.unaffected += 1;
            }
        }
        Ok((plan, recoveries))
    }

    fn plan_shard(&self, shard: ShardRef<'_>) -> Result<(ShardPlan, ImportOrigin), RecoveryError> {
        let (mut cluster, mut log) = (shard.config.cluster, shard.shard.log);
        // If an earlier recovery has left nothing, the history that it closed is still the latest.
        if let Some(earlier) = shard.shard.unfinished_recovery()
            && self.ranked_copies(shard, log)?.is_empty()
        {
            (cluster, log) = (earlier.cluster, earlier.log);
        }
        let mut copies = self.ranked_copies(shard, log)?;
        let backup = self.request.backups.get(&log).filter(|backup| {
            let loses =
                |copy: &CopyPlan| copy.is_damaged || recency(copy.end) < recency(backup.end);
            ClusterId::parse(&backup.cluster) == Some(cluster)
                && copies.iter().all(|it| loses(&it.1))
        });
        let (node, content, source) = match backup {
            Some(backup) => (self.me, RecoveredContent::Awaited, Source::Backup(backup.end)),
            None if copies.is_empty() => (self.me, RecoveredContent::Awaited, Source::Nothing),
            None => {
                let (node, best) = copies.remove(0);
                if !shard.config.servers.contains_key(&node) {
                    return Err(RecoveryError::SourceRemoved(best.server));
                }
                (node, RecoveredContent::Copy(best.end.index), Source::Copy(best))
            }
        };
        let kept = match &source {
            Source::Copy(CopyPlan { end, .. }) | Source::Backup(end) => *end,
            Source::Nothing => Position::ZERO,
        };
        let unusable = self.replicas(log).filter(|(_, replica)| {
            replica.copy == SurvivingCopy::Unusable && recency(replica.last) > recency(kept)
        });
        let plan = ShardPlan {
            database: shard.database_name.to_owned(),
            shard: shard.name.to_owned(),
            cluster: cluster.to_string(),
            log,
            source,
            archived: copies.into_iter().map(|(_, copy)| copy).collect(),
            unusable: unusable.map(|(node, _)| self.survivors[&node].name.clone()).collect(),
            missing: self.missing(shard.config, self.members(shard, log)),
        };
        Ok((plan, ImportOrigin { cluster, node, log, recovered: Some(content) }))
    }

    /// The surviving copies of `log`, best first. Roles and placement only break ties.
    fn ranked_copies(
        &self,
        shard: ShardRef<'_>,
        log: LogId,
    ) -> Result<Vec<(NodeId, CopyPlan)>, RecoveryError> {
        let mut copies = Vec::new();
        for (node, replica) in self.replicas(log) {
            let name = self.survivors[&node].name.clone();
            let (end, is_damaged) = match replica.copy {
                SurvivingCopy::Opening => return Err(RecoveryError::Opening(name)),
                SurvivingCopy::Unusable => continue,
                SurvivingCopy::Reaches { end, is_damaged } => (end, is_damaged),
            };
            let suitability = shard.config.servers.get(&node).map(|server| {
                let is_master = shard.masters().any(|(master, _)| master == node);
                let votes = replica.membership.is_voter(node);
                // A copy that was refilled after the loss of a disk only descends from an older one.
                (self.voting.contains(&node), is_master, votes, Reverse(server.joined))
            });
            let rank = (!is_damaged, recency(end), suitability);
            copies.push((rank, (node, CopyPlan { server: name, end, is_damaged })));
        }
        copies.sort_by_key(|(rank, _)| Reverse(*rank));
        Ok(copies.into_iter().map(|(_, copy)| copy).collect())
    }

    fn replicas(&self, log: LogId) -> impl Iterator<Item = (NodeId, &ReplicaReport)> {
        self.survivors.iter().filter_map(move |(node, it)| Some((*node, it.replicas.get(&log)?)))
    }

    /// Whether a survivor can win an election in `log`. A replica with an empty log does not vote.
    fn has_quorum(&self, log: LogId) -> bool {
        let mut electors = BTreeMap::from_iter(self.replicas(log));
        electors.retain(|node, it| self.voting.contains(node) && it.last.index > Index::ZERO);
        electors.values().filter(|candidate| candidate.can_lead).any(|candidate| {
            Quorum::of(&candidate.membership).is_met(|node| {
                electors.get(&node).is_some_and(|it| recency(it.last) <= recency(candidate.last))
            })
        })
    }

    /// Whether the shard's log is new, and will have a quorum once the survivors have initialized it.
    fn can_start(&self, shard: ShardRef<'_>) -> bool {
        let (log, Some(bootstrap)) = (shard.shard.log, &shard.shard.bootstrap) else {
            return false;
        };
        let starts =
            |node| self.voting.contains(&node) && !self.survivors[&node].failed.contains(&log);
        let is_new = |(node, it): (NodeId, &ReplicaReport)| {
            it.last.index == Index::ZERO
                || it.membership == bootstrap.first && (it.can_lead || !starts(node))
        };
        !shard.shard.awaits_content()
            && self.replicas(log).all(is_new)
            && Quorum::of(&bootstrap.first).is_met(starts)
    }

    /// The nodes that may hold entries of `log`, with repetitions.
    fn members(&self, shard: ShardRef<'_>, log: LogId) -> impl Iterator<Item = NodeId> {
        let known = self
            .replicas(log)
            .flat_map(|(node, replica)| replica.membership.members().into_iter().chain([node]));
        known.chain(shard.shard.copies.keys().chain(&shard.shard.outgoing).copied())
    }

    /// The names of those of `nodes` that are servers and have not reported.
    fn missing(
        &self,
        config: &Configuration,
        nodes: impl Iterator<Item = NodeId>,
    ) -> BTreeSet<String> {
        let missing = nodes.filter(|node| !self.survivors.contains_key(node));
        missing.filter_map(|node| Some(config.servers.get(&node)?.name.clone())).collect()
    }

    fn abstaining_sources(&self, shards: &[ShardRecovery]) -> BTreeSet<NodeId> {
        shards
            .iter()
            .map(|it| it.origin.node)
            .filter(|node| self.survivors[node].abstains)
            .collect()
    }
}

fn after(config: Configuration, command: &ConfigCommand) -> Result<Configuration, RecoveryError> {
    let mut state = Some(config);
    configuration::apply(&mut state, command)?;
    state.ok_or(RecoveryError::NoConfiguration)
}

fn note_changed_settings(plan: &mut RecoveryPlan, before: &Configuration, after: &Configuration) {
    let pairs = || before.databases.iter().zip(after.databases.values());
    let leaving = pairs().filter(|((_, old), new)| old.settings.zone != new.settings.zone);
    plan.leaving_zone = leaving.map(|((name, _), _)| name.clone()).collect();
    let is_promoted = |(node, server): &(&NodeId, &Server)| {
        before.servers[*node].role == Role::Replica && server.role == Role::Master
            || pairs()
                .any(|((_, old), new)| old.configured_role(server) != new.configured_role(server))
    };
    plan.promoted =
        after.servers.iter().filter(is_promoted).map(|(_, it)| it.name.clone()).collect();
}
