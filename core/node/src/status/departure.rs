//! Predicts which quorums end if a server stops or is removed, in order to warn the operator first.
//!
//! Several servers may be asked to stop at once. Each therefore announces its intention, exchanges a
//! message with the others, and only then predicts. Of any two, at least one sees the other's.

use std::collections::BTreeSet;
use std::fmt;

use super::condition::ShardName;
use super::inspector::Inspector;
use crate::configuration::{Configuration, CopyStatus, QuorumRule, Registration, ShardRef};
use crate::ids::NodeId;

/// The number of shards that a message names.
const NAMED_SHARDS_MAX: usize = 5;

/// A way in which a server ceases to vote.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Departure {
    /// This node stops gracefully.
    Stop,
    /// The server with this name or id is removed, or becomes a replica.
    Removal(String),
}

/// The quorums that a [`Departure`] would end. Its text also says how to avoid that.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct QuorumLoss {
    /// The name of the departing server.
    pub server: String,
    /// Whether the configuration log would have no quorum.
    pub configuration: bool,
    /// The shards that would refuse writes.
    pub shards: Vec<ShardName>,
    /// The other servers that count towards these quorums, and are down or stopping.
    pub missing: Vec<String>,
    /// The running servers that count towards these quorums, but whose copy needs a full sync or has
    /// no room for entries.
    pub behind: Vec<String>,
    /// Whether all these quorums would remain if `missing` and `server` were removed.
    pub removal_helps: bool,
}

impl fmt::Display for QuorumLoss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { server, shards, missing, behind, .. } = self;
        let mut logs = Vec::from_iter(self.configuration.then(|| "the cluster".to_owned()));
        logs.extend(shards.iter().take(NAMED_SHARDS_MAX).map(|shard| format!("writes to {shard}")));
        if let more @ 1.. = shards.len().saturating_sub(NAMED_SHARDS_MAX) {
            logs.push(format!("{more} more shards"));
        }
        write!(f, "without {server} there is no quorum for {}", logs.join(", "))?;
        if !missing.is_empty() {
            let names = missing.join(", ");
            write!(f, ", because servers that are down or stopping still count: {names}")?;
            write!(f, ". Start them, or remove those that will not return")?;
            for (number, name) in missing.iter().enumerate() {
                write!(
                    f,
                    "{} `quorate server remove {name}`",
                    if number == 0 { ':' } else { ',' }
                )?;
            }
        }
        if !behind.is_empty() {
            let names = behind.join(", ");
            write!(
                f,
                ". A copy on {names} cannot keep up yet; wait until `quorate db list` shows it ONLINE"
            )?;
        }
        if !self.removal_helps {
            write!(
                f,
                ". Add a master to these shards or lower their writeQuorum, with `quorate db config`. \
                 Those of databases with `copies` move elsewhere after `quorate server drain {server}`"
            )?;
        }
        Ok(())
    }
}

/// The servers that one log depends on.
struct Electorate {
    /// `None` for the configuration log.
    shard: Option<(ShardName, QuorumRule)>,
    voters: BTreeSet<NodeId>,
    /// Masters that do not vote yet. A write quorum other than a majority counts them while away.
    awaited: BTreeSet<NodeId>,
    /// Voters that cannot be relied on to store entries, although they may be running.
    behind: BTreeSet<NodeId>,
}

impl Electorate {
    /// Whether the log accepts writes once it has excluded the servers in `removed`.
    fn is_writable(&self, up: &BTreeSet<NodeId>, removed: &BTreeSet<NodeId>) -> bool {
        let voters = self.voters.difference(removed);
        let (present, total) =
            (voters.clone().filter(|id| up.contains(id)).count(), voters.count());
        let absent = self.awaited.difference(removed).filter(|id| !up.contains(id)).count();
        let needed = self.shard.as_ref().map_or(1, |(_, rule)| rule.copies(total + absent));
        // Half is enough for Raft, because the tie-breaker moves before a server departs.
        present * 2 >= total && present >= needed
    }
}

impl Inspector<'_> {
    /// The quorums that exist now and that `departure` would end, if any. See
    /// [`Node::quorum_loss`](crate::Node::quorum_loss).
    pub(super) fn quorum_loss(&self, departure: &Departure) -> Option<QuorumLoss> {
        let config: &Configuration = self.cluster_config?;
        let server = match departure {
            Departure::Stop => self.id(),
            Departure::Removal(name) => config.identify(name)?,
        };
        let is_running = |id: &NodeId| {
            self.can_vote(*id) && self.links.info(*id).is_none_or(|info| !info.leaving)
        };
        let running = BTreeSet::from_iter(config.servers.keys().copied().filter(is_running));
        // The last server takes nothing away from any other.
        if running.iter().all(|id| *id == server) {
            return None;
        }
        let departs = |id: &NodeId| {
            *id == server || self.links.info(*id).is_some_and(|info| info.intends_to_stop)
        };
        let staying = BTreeSet::from_iter(running.iter().copied().filter(|id| !departs(id)));
        let leaves_for_good = |id: &NodeId| {
            *id == server && *departure != Departure::Stop
                || config.servers.get(id).is_some_and(|it| it.registration == Registration::Dynamic)
                    && departs(id)
                    && self.can_vote(*id)
                    && config.is_auto_removable(*id, |_| true)
        };
        let removed = BTreeSet::from_iter(config.servers.keys().copied().filter(leaves_for_good));
        let voters = self.raft?.membership().incoming.voters.clone();
        let cluster =
            Electorate { shard: None, voters, awaited: BTreeSet::new(), behind: BTreeSet::new() };
        let logs = [cluster].into_iter().chain(config.shards().map(|it| self.electorate(it)));
        let lost = Vec::from_iter(logs.filter(|log| {
            (log.voters.contains(&server) || log.awaited.contains(&server))
                && log.is_writable(&running, &BTreeSet::new())
                && !log.is_writable(&(&staying - &log.behind), &removed)
        }));
        let counted = lost.iter().flat_map(|log| log.voters.union(&log.awaited).copied());
        let gone = BTreeSet::from_iter(counted.filter(|id| !staying.contains(id)));
        let missing = gone.iter().filter(|id| **id != server && self.is_server(**id));
        let mut missing = Vec::from_iter(missing.map(|id| config.name_of(*id)));
        missing.sort();
        let behind = lost.iter().flat_map(|log| log.behind.intersection(&staying));
        let behind = BTreeSet::from_iter(behind.map(|id| config.name_of(*id)));
        (!lost.is_empty()).then(|| QuorumLoss {
            server: config.name_of(server),
            configuration: lost.iter().any(|log| log.shard.is_none()),
            shards: lost.iter().filter_map(|log| Some(log.shard.as_ref()?.0.clone())).collect(),
            missing,
            behind: Vec::from_iter(behind),
            removal_helps: lost.iter().all(|log| log.is_writable(&staying, &gone)),
        })
    }

    fn electorate(&self, shard: ShardRef<'_>) -> Electorate {
        let masters = BTreeSet::from_iter(shard.masters().map(|(id, _)| id));
        // A shard without a report has no quorum to lose.
        let voters = self.shards.reports.voters(self, shard.shard.log);
        let voters = voters.map(|it| it.incoming.voters.clone());
        let (voters, rule) = (voters.unwrap_or_default(), shard.write_quorum());
        let is_awaited = |id: &NodeId| {
            rule != QuorumRule::Majority
                && shard.database.settings.auto_deploy
                && shard.shard.copies.get(id) != Some(&CopyStatus::Offline)
        };
        let awaited = masters.difference(&voters).copied().filter(is_awaited).collect();
        let is_behind = |id: &NodeId| {
            let report = self.copies.report_of(self, self.shards, shard.shard.log, *id);
            report.is_some_and(|it| it.state.awaits_sync())
        };
        let behind = voters.iter().copied().filter(is_behind).collect();
        Electorate { shard: Some((shard.into(), rule)), voters, awaited, behind }
    }
}
