//! Decides from the survivors' reports which logs are recovered, and from what.
//!
//! The planner first tries to stay within the cluster. If the configuration log has a quorum, one
//! entry in it gives each lost shard a new log. Otherwise, and only if the request allows it, the
//! planner builds the first snapshot of a new cluster, which includes the same change.
//!
//! # Invariants
//!
//! - The plan is a pure function of its arguments. It is computed for the operator, again when it
//!   is approved, and once more with the logs frozen, and the results are compared by their id.
//! - No plan is made while a node that is known to be running has not reported, or while a copy
//!   that has to be compared is still opening. Either might have the latest writes.
//! - A node that has lost records never votes again in a log in which it has made promises.
//! - The source of every recovered shard is a survivor that stays in the cluster.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::{
    ClusterPlan, CopyPlan, RecoveryError, RecoveryPlan, RecoveryRequest, ReplicaReport, ShardPlan,
    Source, SurvivingCopy, Survivor,
};
use quorate_configuration::{
    self as configuration, ConfigCommand, Configuration, ConfigurationQueries as _, CopyStatus,
    ImportOrigin, Predecessor, RecoveredContent, Role, Server, ShardRecovery, ShardRef,
};
use quorate_raft::ids::{ClusterId, Index, LogId, NodeId, Term};
use quorate_raft::{Membership, Quorum, Snapshot, VoterSet};
use quorate_sql::Position;

/// The gap between the last term of the configuration log and the new cluster's first, so that no
/// new entry shares an index and a term with one of the old cluster. The missing servers may have
/// reached later terms than any survivor, but not by this many elections.
const TERM_GAP: u64 = 1 << 32;

/// The single step that carries a plan out.
#[derive(Debug)]
pub enum Decision {
    /// Commit this command, which closes these logs.
    Commit(Box<ConfigCommand>, BTreeSet<LogId>),
    /// Start the configuration log of a new cluster from this snapshot, on each of its members.
    Replace(Box<Snapshot>),
}

/// Plans a recovery on the node `me`, which has `applied` a configuration. All `survivors` belong
/// to its cluster, and `me` is one of them. If the cluster has to be replaced, the new one gets the
/// id `successor`.
pub fn plan(
    (me, applied): (NodeId, Option<&Configuration>),
    survivors: &BTreeMap<NodeId, Survivor>,
    request: &RecoveryRequest,
    successor: ClusterId,
) -> Result<(RecoveryPlan, Decision), RecoveryError> {
    debug_assert!(survivors.contains_key(&me), "the planner has reported too");
    // A server that only this node cannot reach is not stopped, and may have the best copy. Test:
    // `plan_is_refused_unless_it_is_confirmed_and_still_true`.
    let mut running = survivors.values().flat_map(|survivor| &survivor.peers);
    if let Some(node) = running.find(|node| !survivors.contains_key(node)) {
        return Err(RecoveryError::Silent(applied.map_or(node.short(), |it| it.name_of(*node))));
    }
    let voting = survivors.iter().filter(|(_, it)| !it.abstains).map(|(node, _)| *node).collect();
    let planner = Planner { me, survivors, request, voting, damaged: BTreeSet::new() };
    // A node that abstains no longer applies the configuration log. Its configuration may be
    // outdated, so it cannot plan a change to a cluster that still works.
    let within = match applied {
        _ if !planner.has_quorum(LogId::CONFIGURATION) => Err(RecoveryError::ClusterLost),
        Some(config) if planner.voting.contains(&me) => planner.within_cluster(config),
        _ => Err(RecoveryError::NoConfiguration),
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
    // The id covers what the operator agrees to: the content that is kept, the servers that are
    // given up, and the settings that change. It leaves out the id of the successor, which is
    // random and differs for each survey.
    let sources = Vec::from_iter(plan.shards.iter().map(|shard| (shard.log, &shard.source)));
    let settings = (&plan.leaving_zone, &plan.promoted, &plan.undrained, &plan.resumed);
    let promises = (&plan.cluster, &plan.missing, sources, settings);
    plan.id = crc32c::crc32c(&quorate_codec::encode(&promises));
    Ok((plan, decision))
}

/// Orders the ends of logs as a Raft election does. A longer log of an earlier term ends in entries
/// that a later leader has discarded.
///
/// Test: `later_term_wins_over_a_longer_log`.
fn recency(end: Position) -> (Term, Index) {
    (end.term, end.index)
}

struct Planner<'a> {
    /// The node that plans, or another survivor if that one will not be in the new cluster. It
    /// starts the shards whose content does not come from a copy.
    me: NodeId,
    survivors: &'a BTreeMap<NodeId, Survivor>,
    request: &'a RecoveryRequest,
    /// The survivors that count towards a quorum.
    voting: BTreeSet<NodeId>,
    /// The survivors that will vote again although they have lost records. No log in which they
    /// have made promises can be left alone.
    damaged: BTreeSet<NodeId>,
}

impl<'a> Planner<'a> {
    /// Plans the recovery of the requested shards as one change of the configuration.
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
        // The source becomes the first voter of the new log, and a node that abstains cannot vote.
        // Only the replacement of the cluster ends an abstention without discarding the node's
        // data. Test: `damaged_server_supplies_what_no_other_has`.
        if let Some(node) = self.abstaining_sources(&shards).first() {
            return Err(RecoveryError::SourceDamaged(self.survivors[node].name.clone()));
        }
        plan.missing = plan.shards.iter().flat_map(|shard| shard.missing.clone()).collect();
        let logs = shards.iter().map(|shard| shard.log).collect();
        let absent = config.servers.keys().filter(|node| !self.survivors.contains_key(node));
        let command = ConfigCommand::RecoverShards { shards, absent: absent.copied().collect() };
        self.note_changed_settings(&mut plan, config, after(config.clone(), &command)?)?;
        Ok((plan, Decision::Commit(Box::new(command), logs)))
    }

    /// Plans a new cluster that consists of the survivors, with every lost shard recovered.
    fn replace_cluster(
        mut self,
        successor: ClusterId,
    ) -> Result<(RecoveryPlan, Decision), RecoveryError> {
        let (newest, found) = self.newest_configuration()?;
        let config =
            self.covering_all_survivors(found.clone(), self.survivors[&newest].abstains)?;
        self.voting.retain(|node| config.servers.contains_key(node));
        // A damaged server stays only if it is needed: because no other is left, or because it has
        // the best copy of a shard. The others rejoin under new identities.
        if self.voting.is_empty() {
            self.damaged.insert(newest);
        }
        if !self.voting.contains(&self.me) {
            self.me = self.voting.first().copied().unwrap_or(newest);
        }
        // Keeping a damaged server closes all of its logs, and the best copy of one of those may be
        // on another damaged server. Repeat until no further one is needed. The set only grows, so
        // the loop ends.
        let (mut plan, shards) = loop {
            let (plan, shards) = self.plan_shards(config.shards())?;
            let needed = self.abstaining_sources(&shards);
            if needed.is_subset(&self.damaged) {
                break (plan, shards);
            }
            self.damaged.extend(needed);
        };
        let survivors = &self.voting | &self.damaged;
        debug_assert!(
            shards.iter().all(|shard| survivors.contains(&shard.origin.node)),
            "every source stays in the cluster"
        );
        plan.missing = self.missing(&config, config.servers.keys().copied());
        plan.cluster = Some(ClusterPlan {
            id: config.cluster.to_string(),
            servers: survivors.iter().map(|node| config.name_of(*node)).collect(),
            configuration_from: self.survivors[&newest].name.clone(),
            configuration_version: found.version,
        });
        let absent = config.servers.keys().copied().filter(|it| !survivors.contains(it)).collect();
        let mut next = after(config.clone(), &ConfigCommand::RecoverShards { shards, absent })?;
        // A shard that was moving to the missing servers may still have a quorum of its former
        // voters, and so was not recovered. It would be placed on no server of the new cluster, so
        // it stays with those voters. Test:
        // `survivor_keeps_a_shard_that_was_moving_to_lost_servers`.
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
        self.note_changed_settings(&mut plan, &config, next.clone())?;
        Ok((plan, Decision::Replace(Box::new(self.first_snapshot(next)))))
    }

    /// Lists in `plan` the settings that the recovery has to override, so that the operator sees them
    /// before approving it. Both configurations must have the same databases.
    ///
    /// Tests: `replica_is_promoted_if_no_master_survives`,
    /// `database_that_committed_in_a_lost_zone_gets_its_voters_in_another`.
    fn note_changed_settings(
        &self,
        plan: &mut RecoveryPlan,
        before: &Configuration,
        next: Configuration,
    ) -> Result<(), RecoveryError> {
        // Before `ClusterVersion::SAFE_DEFAULTS`, it is the upload of a file that changes them.
        let uploads = next.shards().filter(|it| it.shard.awaits_content()).filter_map(|it| {
            let (node, recovered) = (self.me, Some(RecoveredContent::Upload(0)));
            let origin = ImportOrigin { node, recovered, ..it.shard.unfinished_recovery()? };
            Some(ShardRecovery { log: it.shard.log, origin })
        });
        let absent = next.servers.keys().copied().filter(|it| !self.survivors.contains_key(it));
        let uploads =
            ConfigCommand::RecoverShards { shards: uploads.collect(), absent: absent.collect() };
        let resumed = before.shards().flat_map(|old| {
            let offline = old.shard.copies.iter().filter(|(_, it)| **it == CopyStatus::Offline);
            let new = next.shard(old.database_name, old.name);
            let is_back = move |node| {
                let status = new.and_then(|it| it.shard.copies.get(node));
                status.is_some_and(|it| *it != CopyStatus::Offline)
            };
            offline.filter(move |(node, _)| is_back(*node)).map(move |(node, _)| {
                format!("{}/{} on {}", old.database_name, old.name, before.name_of(*node))
            })
        });
        plan.resumed = resumed.collect();
        let after = after(next, &uploads)?;
        let pairs = || before.databases.iter().zip(after.databases.values());
        let leaving = pairs().filter(|((_, old), new)| old.settings.zone != new.settings.zone);
        plan.leaving_zone = leaving.map(|((name, _), _)| name.clone()).collect();
        let servers = |is_changed: &dyn Fn(&Server, &Server) -> bool| {
            let all = after.servers.iter().filter(|(id, it)| is_changed(&before.servers[*id], it));
            all.map(|(_, server)| server.name.clone()).collect()
        };
        plan.promoted = servers(&|was, server| {
            was.role == Role::Replica && server.role == Role::Master
                || pairs().any(|((_, old), new)| {
                    old.configured_role(server) != new.configured_role(server)
                })
        });
        plan.undrained = servers(&|was, server| was.is_draining && !server.is_draining);
        Ok(())
    }

    /// The survivor whose configuration log ends last, and the configuration there. An intact log
    /// wins a tie.
    ///
    /// The planning node may have missed changes, such as the revocation of a token, which must not
    /// be undone. Test: `configuration_comes_from_the_survivor_that_has_the_newest`.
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
    /// `is_damaged` says that it comes from a log that has lost records.
    fn covering_all_survivors(
        &self,
        mut config: Configuration,
        is_damaged: bool,
    ) -> Result<Configuration, RecoveryError> {
        config.dissolved_into = None;
        for (node, survivor) in self.survivors {
            for (log, replica) in &survivor.replicas {
                // A survivor has a log that the configuration has never assigned. If the
                // configuration is damaged, the record of that shard is among the lost ones, and
                // going on would give up its data. Otherwise it is enough that no new shard gets
                // the same id.
                if *log > config.last_log && is_damaged {
                    return Err(RecoveryError::ConfigurationDamaged);
                }
                config.last_log = config.last_log.max(*log);
                // A lost owner may have acted on a version that reached no survivor. A log rejects
                // a membership for an older version than its current one, so the new cluster must
                // not start below it, or it could not change that shard's voters.
                config.version = config.version.max(replica.membership.version);
            }
            // A dynamic server that was removed while it was down has returned with its copies.
            if !config.servers.contains_key(node) && config.by_name(&survivor.name).is_none() {
                let join = ConfigCommand::Join {
                    node: *node,
                    name: survivor.name.clone(),
                    addresses: survivor.addresses.clone(),
                    incarnation: None,
                    dissolved_from: Vec::new(),
                    importer_id: None,
                };
                config = after(config, &join)?;
            }
        }
        Ok(config)
    }

    /// The snapshot from which the configuration log of the new cluster starts. It lies beyond the
    /// end of every survivor's log, and makes the masters of `config` the voters.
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

    /// Plans the recovery of those of `shards` that need one, and counts the others.
    fn plan_shards<'c>(
        &self,
        shards: impl Iterator<Item = ShardRef<'c>>,
    ) -> Result<(RecoveryPlan, Vec<ShardRecovery>), RecoveryError> {
        let (mut plan, mut recoveries) = (RecoveryPlan::default(), Vec::new());
        for shard in shards {
            let log = shard.shard.log;
            let is_working = self.has_quorum(log) || self.can_start(shard);
            // A recovery ends a shard's sessions, tokens and change feed, so a shard that works is
            // left alone. The exception is one with a damaged member that is going to vote again:
            // it could contradict a vote or an acknowledgement that it has forgotten. Tests:
            // `every_database_that_any_survivor_holds_comes_back`,
            // `damaged_server_supplies_what_no_other_has`.
            if !is_working || self.members(shard, log).any(|node| self.damaged.contains(&node)) {
                let (planned, origin) = self.plan_shard(shard)?;
                plan.shards.push(planned);
                recoveries.push(ShardRecovery { log, origin });
            } else if shard.shard.unfinished_recovery().is_some() || self.regains_voters(shard) {
                plan.starting += 1;
            } else {
                plan.unaffected += 1;
            }
        }
        Ok((plan, recoveries))
    }

    /// Chooses the source of one shard: its best copy, its backup, or nothing.
    fn plan_shard(&self, shard: ShardRef<'_>) -> Result<(ShardPlan, ImportOrigin), RecoveryError> {
        let (mut cluster, mut log) = (shard.config.cluster, shard.shard.log);
        // An earlier recovery may have given the shard a new log and then lost its source. If no
        // copy of that log exists, the history that it closed is still the latest, and the
        // survivors have kept it for this case. Test:
        // `next_best_copy_is_used_if_the_chosen_server_is_lost`.
        if let Some(earlier) = shard.shard.unfinished_recovery()
            && self.ranked_copies(shard, log)?.is_empty()
        {
            (cluster, log) = (earlier.cluster, earlier.log);
        }
        let mut copies = self.ranked_copies(shard, log)?;
        // The backup wins only if every copy is damaged or ends earlier. It must also be of the
        // same cluster, because positions in different histories cannot be compared. Test:
        // `backup_wins_only_if_it_ends_later_in_the_same_history`.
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
                // Only a server can start the new log. Taking the next copy instead could lose
                // writes that this one has, so the operator has to decide.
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
        // These survivors have later entries than the source, but no file to apply them to. Test:
        // `copy_without_a_file_loses_although_its_log_ends_last`.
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

    /// The surviving copies of `log`, best first: sound ones before damaged ones, and then by where
    /// they end. Roles and placement only break ties, because a replica or a copy that was moving
    /// away may be the only one with an acknowledged write.
    ///
    /// Test: `replica_with_the_best_log_supplies_the_shard_and_stays_a_replica`.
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
                // The last criterion prefers the server that joined first. One that has lost its
                // disk and joined again has only a copy that was refilled from an older one. Test:
                // `wiped_server_is_not_chosen_over_the_survivor`.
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

    /// Whether a survivor can win an election in `log`.
    ///
    /// This follows Raft's rules, because counting the running voters is not enough. Each candidate
    /// goes by the membership in its own log, and gets only the votes of replicas whose logs end no
    /// later. A replica with an empty log does not vote.
    fn has_quorum(&self, log: LogId) -> bool {
        let mut electors = BTreeMap::from_iter(self.replicas(log));
        electors.retain(|node, it| self.voting.contains(node) && it.last.index > Index::ZERO);
        electors.values().filter(|candidate| candidate.can_lead).any(|candidate| {
            Quorum::of(&candidate.membership).is_met(|node| {
                electors.get(&node).is_some_and(|it| recency(it.last) <= recency(candidate.last))
            })
        })
    }

    /// Whether the shard's log is new, and will have a quorum once the survivors have initialized
    /// it. Such a shard has no quorum yet, but needs no recovery.
    fn can_start(&self, shard: ShardRef<'_>) -> bool {
        let (log, Some(bootstrap)) = (shard.shard.log, &shard.shard.bootstrap) else {
            return false;
        };
        // A survivor that has tried to start the log and failed does not count, so that the next
        // plan can choose another source. Test:
        // `copy_that_falls_short_of_the_plan_does_not_start_the_shard`.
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

    /// Whether a recovered shard accepts no writes yet, and will once the running masters vote again.
    fn regains_voters(&self, shard: ShardRef<'_>) -> bool {
        let needed = shard.write_quorum().copies(shard.surviving_masters().count());
        let running = shard.surviving_masters().filter(|node| self.voting.contains(node));
        let suffices = |it: &Membership| !it.is_joint() && it.incoming.voters.len() >= needed;
        running.count() >= needed
            && !self.replicas(shard.shard.log).any(|(_, it)| suffices(&it.membership))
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

    /// The nodes that would have to start one of `shards` although they have lost records.
    fn abstaining_sources(&self, shards: &[ShardRecovery]) -> BTreeSet<NodeId> {
        shards
            .iter()
            .map(|it| it.origin.node)
            .filter(|node| self.survivors[node].abstains)
            .collect()
    }
}

/// The configuration that results from applying `command` to `config`.
fn after(config: Configuration, command: &ConfigCommand) -> Result<Configuration, RecoveryError> {
    let mut state = Some(config);
    configuration::apply(&mut state, command)?;
    state.ok_or(RecoveryError::NoConfiguration)
}
