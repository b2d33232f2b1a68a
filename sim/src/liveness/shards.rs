//! Liveness conditions for shards: each has one leader, and all its copies are intact, identical
//! and `ONLINE`.

use std::collections::BTreeSet;

use quorate_core::configuration::{Configuration, CopyStatus, QuorumRule, Role, ShardRef};
use quorate_core::engine::Engine as _;
use quorate_core::node::{Cause, StuckShard};
use quorate_core::raft::Membership;
use quorate_core::shard::Shard;
use quorate_core::{ClusterId, Index, LogId, NodeId};

use super::conditions::blocks_writes;
use super::electability::{can_elect, can_elect_one_of};
use super::{Assessment, RunningNode};
use crate::checks::quorum::copies_needed;
use crate::disk::ShadowLog;
use crate::world::World;

/// Checks all shards of a cluster that has a quorum. Returns whether each has a leader with a copy.
pub(super) fn check(
    world: &World,
    cluster: ClusterId,
    config: &Configuration,
    members: &[&RunningNode<'_>],
    assessment: &mut Assessment,
) -> bool {
    if world.plan.databases.is_none() {
        // Without engines, no node opens the shards that operators create.
        return config.shards().next().is_none();
    }
    let mut all_served = true;
    // `members` includes removed servers that are still running, because they may still vote in
    // shards.
    for shard in config.shards() {
        let name = format!("{:?} ({}/{})", shard.shard.log, shard.database_name, shard.name);
        let check = ShardCheck { world, cluster, shard, members, name };
        check.check(assessment);
        all_served &= check.is_served();
    }
    all_served
}

struct ShardCheck<'a> {
    world: &'a World,
    cluster: ClusterId,
    shard: ShardRef<'a>,
    members: &'a [&'a RunningNode<'a>],
    /// The shard's log and name, for messages.
    name: String,
}

impl ShardCheck<'_> {
    fn log(&self) -> LogId {
        self.shard.shard.log
    }

    /// The shard as a member's node runs it.
    fn local(&self, member: &RunningNode<'_>) -> Option<&Shard> {
        self.world.node(member.host)?.shard(self.log())
    }

    fn shadow(&self, member: &RunningNode<'_>) -> Option<&ShadowLog> {
        let directory = self.world.disks.get(self.world.hosts[member.host].dir?);
        directory.written(self.log()).filter(|log| log.last_index() > Index::ZERO)
    }

    /// Whether a member has lost an entry that neither its log nor its copy shows to be committed.
    fn awaits_lost_entry(&self, member: &RunningNode<'_>) -> bool {
        let commit = self.local(member).map_or(Index::ZERO, |local| local.log().commit());
        member.directory.lost_entries(self.log()).any(|lost| lost > commit)
    }

    /// Whether every voter's copy is stuck at an unreadable entry that no copy's position covers.
    /// If the entry has no content, only an owner with an open copy could move them past it.
    fn is_unreadable_for_all_voters(&self, leader: &ShadowLog) -> bool {
        let copies = self.members.iter().filter_map(|member| self.local(member));
        let best = copies.filter_map(Shard::servable_index).max();
        let votes = |id| leader.membership().is_some_and(|membership| membership.is_voter(id));
        let mut voters = self.members.iter().filter(|member| votes(member.id)).peekable();
        voters.peek().is_some()
            && voters.all(|member| {
                let needed = self.local(member).and_then(Shard::needs_full_sync);
                self.is_behind_unreadable_entry(member) && needed > best
            })
    }

    /// Whether the leader cannot read an entry that no other member has received and no copy's position
    /// covers, and reports the shard as stuck.
    fn is_sole_entry_unreadable(&self, leader: &RunningNode<'_>) -> bool {
        let needed = self.local(leader).and_then(Shard::needs_full_sync);
        let lacks_entry = |member: &&RunningNode<'_>| {
            self.local(member).is_none_or(|local| {
                local.servable_index() < needed
                    && (member.id == leader.id || Some(local.log().last_index()) < needed)
            })
        };
        let stuck =
            StuckShard::find(&leader.status.stuck, self.shard.database_name, self.shard.name);
        stuck.is_some()
            && self.is_behind_unreadable_entry(leader)
            && self.members.iter().all(lacks_entry)
    }

    /// Whether a member's copy is behind an entry that it cannot read.
    fn is_behind_unreadable_entry(&self, member: &RunningNode<'_>) -> bool {
        let applied = self.local(member).map_or(Index::ZERO, Shard::applied);
        member.directory.is_unreadable_after(self.log(), applied)
    }

    fn has_intact_copy(&self, member: &RunningNode<'_>) -> bool {
        member.directory.has_intact_copy(self.log()) != Some(false)
    }

    fn is_served(&self) -> bool {
        let mut copies = self.members.iter().filter_map(|member| self.local(member));
        copies.any(|copy| copy.log().is_leader() && copy.is_open() && !copy.copy().is_disputed())
    }

    fn check(&self, assessment: &mut Assessment) {
        let logs: Vec<(NodeId, &ShadowLog)> =
            self.members.iter().filter_map(|m| Some((m.id, self.shadow(m)?))).collect();
        if !can_elect(&logs) {
            if self.needs_departed_server(&logs, "left") && !self.has_lost_records() {
                assessment.fail(format!(
                    "{} has no quorum without a server that was allowed to leave",
                    self.name
                ));
            }
            if self.needs_departed_server(&logs, "removed") {
                // An operator removed the server while the shard had no leader. The removal does
                // not wait forever.
                assessment.excuse("shard-quorum-removed");
            }
            assessment.excuse(if logs.is_empty() {
                "shard-holders-away"
            } else {
                "shard-quorum-lost"
            });
            self.check_no_leader(assessment);
            self.check_reported(assessment);
            return;
        }
        // A server that is refused because its name was taken holds the log but never learns of
        // shards created since it was last admitted. Its operator is asked to restart it under
        // another name.
        let knows_shard = |member: &&&RunningNode<'_>| {
            let known = member.status.configuration.as_ref().map(|config| config.version);
            self.shard.config.servers.contains_key(&member.id)
                || known >= Some(self.shard.database.created)
        };
        let answering = self.members.iter().filter(knows_shard);
        let answering: Vec<(NodeId, &ShadowLog)> =
            answering.filter_map(|m| Some((m.id, self.shadow(m)?))).collect();
        if !can_elect(&answering) {
            assessment.excuse("shard-voter-refused");
            return;
        }
        if self.awaits_operator() {
            self.check_advice(assessment);
            assessment.excuse("copies-disputed");
            return;
        }
        let awaits = |id| self.members.iter().any(|m| m.id == id && self.awaits_lost_entry(m));
        if !can_elect_one_of(&answering, |id| !awaits(id)) {
            assessment.excuse("shard-entry-lost");
            return;
        }
        let leads =
            |member: &&&RunningNode<'_>| self.local(member).is_some_and(|s| s.log().is_leader());
        let leaders: Vec<&&RunningNode<'_>> = self.members.iter().filter(leads).collect();
        let [leader] = leaders.as_slice() else {
            let hosts: Vec<usize> = leaders.iter().map(|l| l.host).collect();
            assessment.fail(format!(
                "{} should have one leader, but has leaders on hosts {hosts:?}",
                self.name
            ));
            return;
        };
        let Some(log) = self.shadow(leader) else { return };
        assessment.hash = crate::hash::mix(assessment.hash, log.hard.term.0 + leader.host as u64);
        if self.is_unreadable_for_all_voters(log) || self.is_sole_entry_unreadable(leader) {
            assessment.excuse("shard-entry-lost");
            return;
        }
        let damaged = self.members.iter().any(|member| {
            !self.has_intact_copy(member)
                || self.has_lost_records()
                || self.is_behind_unreadable_entry(member)
        });
        if (damaged || self.intact_copy_departed() || self.was_recovered_without_content())
            && self.members.iter().all(|member| self.lacks_usable_copy(member, log))
        {
            // No donor is left. All servers with an intact copy were abandoned, removed or left
            // before the corruption was detected or repaired.
            let ledger = self.world.checks.shard(self.cluster, self.log());
            let recovered = ledger.is_some_and(|ledger| ledger.base() > Index::ZERO);
            let names = ["shard-intact-copies-gone", "recovered-without-content"];
            assessment.excuse(names[usize::from(recovered)]);
            return;
        }
        let before = assessment.problems.len();
        let mut accepts_writes = false;
        if let Some(membership) = log.membership() {
            self.check_voters(membership, assessment);
            accepts_writes = self.accepts_writes(membership, assessment);
        }
        for member in self.members {
            self.check_copy(member, log, accepts_writes, assessment);
        }
        self.check_copies_agree(assessment);
        if assessment.problems.len() > before {
            let listed = self.shard.config.servers.contains_key(&leader.id);
            let known_config = leader.status.configuration.as_ref().map(|config| config.version);
            assessment.fail(format!(
                "the leader of {} is host {} {:?} (in the configuration: {listed}, state {}, \
                 configuration version {known_config:?})",
                self.name, leader.host, leader.id, leader.status.state
            ));
        }
    }

    /// The injected flaw of a member's live copy, if it has a copy.
    fn flaw(&self, member: &RunningNode<'_>) -> Option<Option<u64>> {
        Some(member.directory.live_copy(self.log())?.flaw.as_ref().map(|flaw| flaw.value))
    }

    /// Whether injected flaws have left no majority of independent copies that agree and have
    /// applied the log, and a node says so.
    fn awaits_operator(&self) -> bool {
        let is_reported = |member: &&RunningNode<'_>| {
            StuckShard::find(&member.status.stuck, self.shard.database_name, self.shard.name)
                .is_some()
        };
        self.is_undecidable() && self.members.iter().any(is_reported)
    }

    /// Checks that no node leads the operator to a copy with an injected flaw, and away from one
    /// without.
    fn check_advice(&self, assessment: &mut Assessment) {
        let (config, placed) = (self.shard.config, &self.shard.shard.copies);
        let candidates = self.members.iter().filter(|member| {
            let is_disputed = self.local(member).is_some_and(|local| local.copy().is_disputed());
            placed.contains_key(&member.id) && is_disputed && self.has_intact_copy(member)
        });
        let (intact, flawed): (Vec<&&RunningNode<'_>>, Vec<_>) =
            candidates.partition(|member| self.flaw(member) == Some(None));
        for member in self.members.iter().filter(|member| config.servers.contains_key(&member.id)) {
            let stuck = &member.status.stuck;
            let stuck = StuckShard::find(stuck, self.shard.database_name, self.shard.name);
            let Some(advice) = stuck.map(|stuck| stuck.choices()) else { continue };
            // The sentence that tells the operator where to take the backup.
            let step = advice.split(". ").find(|step| step.contains("quorate backup"));
            let is_named = |other: &&&RunningNode<'_>| {
                let mut words = step.unwrap_or_default().split([' ', ',']);
                words.any(|word| word == config.name_of(other.id))
            };
            let is_omitted = |other: &&&RunningNode<'_>| {
                !is_named(other) && self.local(other).is_some_and(Shard::is_open)
            };
            if flawed.iter().any(is_named) && intact.iter().any(is_omitted) {
                let (name, host) = (&self.name, member.host);
                assessment.fail(format!("host {host} prefers a damaged copy of {name}: {advice}"));
            }
        }
    }

    /// Whether a value has been damaged, and no majority of the shard's copies can agree.
    fn is_undecidable(&self) -> bool {
        let voters = self.members.iter().filter_map(|member| self.shadow(member)?.membership());
        let mut holders: BTreeSet<NodeId> =
            voters.flat_map(|membership| membership.voters()).collect();
        holders.retain(|holder| self.shard.config.servers.contains_key(holder));
        holders.extend(self.shard.shard.copies.keys());
        // A copy cannot apply the log if one with the same flaw has rejected an entry ahead of it.
        let is_behind_rejection = |member: &RunningNode<'_>| {
            let position = self.local(member).map(|copy| copy.position().index);
            self.members.iter().any(|other| {
                let rejected = match self.local(other).and_then(|copy| copy.broken()) {
                    Some(quorate_core::engine::Fault::Conflict { at, .. }) => Some(at.index),
                    _ => None,
                };
                position < rejected && self.flaw(other) == self.flaw(member)
            })
        };
        // A copy that the log has excluded receives no marks, so no comparison counts it.
        let logs = self.members.iter().filter_map(|member| self.shadow(member));
        let latest = logs.max_by_key(|log| (log.last_term(), log.last_index()));
        let is_excluded = |node: NodeId| {
            !self.shard.shard.copies.contains_key(&node)
                && latest.and_then(ShadowLog::membership).is_some_and(|it| !it.contains(node))
        };
        let is_independent = |member: &&&RunningNode<'_>| {
            let record = member.directory.durable.logs.get(&self.log());
            holders.contains(&member.id)
                && !is_excluded(member.id)
                && self.has_intact_copy(member)
                && !is_behind_rejection(member)
                && self.local(member).is_some_and(|s| s.is_open() && s.needs_full_sync().is_none())
                && record.is_some_and(|record| record.trust.donor.is_none())
        };
        let flaws: Vec<_> =
            self.members.iter().filter(is_independent).map(|m| self.flaw(m)).collect();
        let count = |flaw| flaws.iter().filter(|other| *other == flaw).count();
        let has_majority = flaws.iter().any(|flaw| count(flaw) * 2 > holders.len().max(2));
        self.world.has_damaged_values() && !has_majority
    }

    /// Checks that scrubs have left no difference between the copies in use.
    fn check_copies_agree(&self, assessment: &mut Assessment) {
        let is_online = |member: &&&RunningNode<'_>| {
            self.shard.shard.copies.get(&member.id) == Some(&CopyStatus::Online)
        };
        let flaws: BTreeSet<_> =
            self.members.iter().filter(is_online).map(|m| self.flaw(m)).collect();
        if flaws.len() > 1 {
            assessment.fail(format!("the copies of {} have different flaws: {flaws:?}", self.name));
        }
    }

    /// Whether the shard would have a quorum with the unlisted servers that stopped for the given
    /// reason. That must not hold for a graceful leave, which completes only when no log needs the
    /// server.
    fn needs_departed_server(&self, logs: &[(NodeId, &ShadowLog)], reason: &str) -> bool {
        let stopped = self.world.hosts.iter().filter(|host| host.end_reason == Some(reason));
        let departed = stopped.filter_map(|host| {
            let directory = self.world.disks.get(host.dir?);
            let in_cluster = directory.durable.identity.cluster == Some(self.cluster);
            let log = directory.written(self.log()).filter(|_| in_cluster)?;
            let listed = self.shard.config.servers.contains_key(&directory.node);
            (!listed && log.last_index() > Index::ZERO).then_some((directory.node, log))
        });
        let combined: Vec<(NodeId, &ShadowLog)> = logs.iter().copied().chain(departed).collect();
        combined.len() > logs.len() && can_elect(&combined)
    }

    /// Whether any node of the cluster has lost records of its log, which may have happened after
    /// others relied on it.
    fn has_lost_records(&self) -> bool {
        let mut directories = self.world.disks.iter().map(|(_, directory)| directory);
        directories.any(|directory| directory.abstains() && directory.retired.is_none())
    }

    /// Whether a permanently stopped server had an intact copy.
    fn intact_copy_departed(&self) -> bool {
        let ended = self.world.hosts.iter().filter(|host| host.end_reason.is_some());
        let mut directories = ended.filter_map(|host| Some(self.world.disks.get(host.dir?)));
        directories.any(|directory| directory.has_intact_copy(self.log()) == Some(true))
    }

    /// Whether the cluster comes from an unsafe recovery, and no copy has ever had the content that
    /// the survivor's log describes. That log may restore a file that the survivor never received.
    fn was_recovered_without_content(&self) -> bool {
        let checks = &self.world.checks;
        let Some(ledger) = checks.shard(self.cluster, self.log()) else { return false };
        let lacks_content = |member: &&RunningNode<'_>| {
            let copy = member.directory.live_copy(self.log());
            copy.map_or(Index::ZERO, |copy| copy.position().index) < ledger.initial_position().index
        };
        checks.config_ledger(self.cluster).is_some_and(|config| config.base() > Index::ZERO)
            && self.members.iter().all(lacks_content)
    }

    /// Whether a member's copy is corrupt, missing, or behind the leader's compacted log. The last
    /// case is checked directly, because a node outside the membership is not told that it needs a
    /// full sync.
    fn lacks_usable_copy(&self, member: &RunningNode<'_>, leader: &ShadowLog) -> bool {
        let local = self.local(member);
        let base = leader.base;
        let lacks =
            local.is_none_or(|local| local.needs_full_sync().is_some() || local.applied() < base);
        !self.has_intact_copy(member) || lacks
    }

    /// Checks that every server gives a specific reason why the shard is not writable.
    fn check_reported(&self, assessment: &mut Assessment) {
        let name = self.shard.into();
        for member in self.members.iter().filter(|m| self.shard.config.servers.contains_key(&m.id))
        {
            let conditions = &member.status.conditions;
            let mut reasons = conditions.iter().filter(|c| blocks_writes(c, &name));
            if reasons.all(|c| {
                matches!(c.cause, Cause::ShardNoOwner { .. } | Cause::OwnerNotReady { .. })
            }) {
                let (name, host) = (&self.name, member.host);
                assessment.fail(format!(
                    "{name} is not writable, but host {host} reports only {conditions:?}"
                ));
            }
        }
    }

    /// Checks that no node acts as established leader of a shard that has no quorum.
    fn check_no_leader(&self, assessment: &mut Assessment) {
        for member in self.members {
            let shard = self.local(member);
            if shard.is_some_and(|shard| shard.log().is_established_leader()) {
                let host = member.host;
                assessment.fail(format!("host {host} is leader of {} without a quorum", self.name));
            }
        }
    }

    /// Checks that a copy is `ONLINE` and up to date, unless a known reason prevents it.
    fn check_copy(
        &self,
        member: &RunningNode<'_>,
        leader: &ShadowLog,
        accepts_writes: bool,
        assessment: &mut Assessment,
    ) {
        let Some(status) = self.shard.shard.copies.get(&member.id) else { return };
        let host = member.host;
        if *status == CopyStatus::Offline {
            assessment.excuse("copy-offline");
            return;
        }
        // The other copies missed the verdict, and the one that differed has not returned.
        if self.local(member).is_some_and(|local| local.copy().is_disputed())
            && self.is_undecidable()
        {
            assessment.excuse("copy-disputed");
            return;
        }
        if !self.has_intact_copy(member) {
            // Corruption is detected only when the file is accessed.
            if accepts_writes {
                assessment
                    .problems_after_probes
                    .push(format!("host {host} has a corrupt copy of {}", self.name));
            } else {
                assessment.excuse("copy-corruption-undetected");
            }
        }
        if *status != CopyStatus::Online {
            let local = self.local(member);
            let state =
                local.map(|local| (local.is_open(), local.blocked_reason(), local.applied()));
            assessment.fail(format!(
                "the copy of {} on host {host} is {status}, expected ONLINE; local state \
                 {state:?}, membership {:?}",
                self.name,
                leader.membership()
            ));
            return;
        }
        let content = self.world.checks.shard(self.cluster, self.log()).map(|l| &l.content);
        let local = self.local(member);
        let at = local.map(|shard| shard.position());
        if at != content.map(|content| content.position()) {
            assessment.fail(format!(
                "the copy of {} on host {host} is at {at:?}, expected {:?}",
                self.name,
                content.map(|content| content.position())
            ));
        }
        if !leader.membership().is_some_and(|membership| membership.contains(member.id)) {
            assessment.fail(format!("host {host} is not in the Raft membership of {}", self.name));
        }
    }

    /// Checks that running masters with an `ONLINE` copy are voters, and that other servers vote
    /// only while they are still needed.
    fn check_voters(&self, membership: &Membership, assessment: &mut Assessment) {
        if membership.is_joint() {
            assessment.fail(format!("a membership change of {} is still in progress", self.name));
        }
        let masters: BTreeSet<NodeId> = self.shard.masters().map(|(id, _)| id).collect();
        let find_member = |id: &NodeId| self.members.iter().find(|m| m.id == *id);
        for id in masters.difference(&membership.incoming.voters) {
            let status = self.shard.shard.copies.get(id);
            if find_member(id).is_some() && status == Some(&CopyStatus::Online) {
                assessment.fail(format!("{id:?} is ONLINE but not a voter of {}", self.name));
            }
        }
        let is_running = |id: &NodeId| find_member(id).is_some();
        // An `OFFLINE` copy becomes a voter only after an operator brings it back.
        let offline = |id: NodeId| self.shard.shard.copies.get(&id) == Some(&CopyStatus::Offline);
        let may_vote = |id: &&NodeId| membership.incoming.voters.contains(id) || !offline(**id);
        let to_vote: Vec<&NodeId> = masters.iter().filter(may_vote).collect();
        let change_blocked =
            to_vote.iter().filter(|id| is_running(id)).count() * 2 <= to_vote.len();
        if !change_blocked {
            let is_online = |id| self.shard.shard.copies.get(&id) == Some(&CopyStatus::Online);
            let is_healthy = |id| is_running(&id) && is_online(id);
            let config = self.shard.config;
            super::health::check_chosen_tie_breaker(config, membership, is_healthy, assessment);
        }
        for id in membership.incoming.voters.difference(&masters) {
            let server = self.shard.config.servers.get(id);
            let replica =
                server.is_some_and(|server| self.shard.database.role_of(server) == Role::Replica);
            // A replaced server votes until its successor can, which requires the successor to be
            // running with a complete copy.
            let mut servers = self.shard.config.servers.iter();
            let awaits_successor = servers
                .find(|(_, server)| server.replaces == Some(*id))
                .is_some_and(|(successor, _)| {
                    let status = self.shard.shard.copies.get(successor);
                    !is_running(successor) || status == Some(&CopyStatus::Offline)
                });
            if server.is_none() && (awaits_successor || change_blocked) {
                assessment.needed.insert(*id);
            }
            if awaits_successor {
                assessment.excuse("successor-away");
            } else if change_blocked {
                let names = ["shard-masters-away", "shard-masters-offline"];
                assessment.excuse(names[usize::from(to_vote.len() < masters.len())]);
            } else {
                assessment.fail(format!(
                    "{id:?} (in the configuration: {}, replica: {replica}) is a voter of {} but \
                     not one of its masters: placement {:?}, {membership:?}",
                    server.is_some(),
                    self.name,
                    self.shard.shard.placements
                ));
            }
        }
    }

    /// Whether the shard can acknowledge writes. If so, schedules a probe write through every
    /// member.
    fn accepts_writes(&self, membership: &Membership, assessment: &mut Assessment) -> bool {
        let rule = self.shard.write_quorum();
        let is_live = |id: &&NodeId| self.members.iter().any(|m| m.id == **id);
        let voter_set = &membership.incoming;
        let absent = self.shard.away_masters().filter(|id| !membership.is_voter(*id)).count();
        let awaited = if rule == QuorumRule::All { absent } else { 0 };
        let needed = copies_needed(rule, voter_set.voters.len() + awaited);
        if voter_set.voters.iter().filter(is_live).count() < needed {
            assessment.excuse("write-quorum-away");
            self.check_reported(assessment);
            return false;
        }
        let servers = &self.shard.config.servers;
        let in_use = |(id, _): (NodeId, _)| {
            let status = self.shard.shard.copies.get(&id);
            is_live(&&id) && status != Some(&CopyStatus::Offline)
        };
        if !self.shard.masters().any(in_use) {
            assessment.excuse("copies-offline");
            return false;
        }
        let owner = self.shard.shard.owner.as_ref();
        let is_running = |name: &String| {
            self.members.iter().any(|m| servers.get(&m.id).is_some_and(|s| s.name == *name))
        };
        if owner.is_some_and(|owner| !is_running(owner)) {
            assessment.excuse("owner-away");
            self.check_reported(assessment);
            return false;
        }
        let is_ineligible = |name: &String| {
            let found = self.shard.config.by_name(name);
            found.is_none_or(|(id, server)| {
                let status = self.shard.shard.copies.get(&id);
                self.shard.database.role_of(server) == Role::Replica
                    || status.is_none_or(|status| *status == CopyStatus::Offline)
            })
        };
        if owner.is_some_and(is_ineligible) {
            assessment.excuse("owner-ineligible");
            return false;
        }
        for member in self.members.iter().filter(|member| servers.contains_key(&member.id)) {
            assessment.probes.push((member.host, self.cluster, self.log()));
        }
        true
    }
}
