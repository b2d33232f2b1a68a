//! The rule for votes: no move or replacement of a copy lowers its shard's [`Resilience`].
//!
//! The rule is applied at two levels. The coordinator drops a copy from the configuration only if
//! the remaining ones give voters that are as resilient. The shard's leader then checks the change
//! again, because a server may have failed in between, and until it passes the former voter keeps
//! its vote.
//!
//! A shard has one copy too many during a move, but never a voter too many. Three voters in three
//! zones survive the loss of a zone, whereas four voters in three zones do not. The additional copy
//! is therefore a *standby*, which follows the log until it takes over a vote in one joint change.

use std::collections::BTreeMap;

use crate::configuration::{PlacementEntry, Role, Server, Settings, ShardRef};
use crate::ids::NodeId;

/// The failures that a set of voters survives.
///
/// A failure is survived if a strict majority of the voters is left with complete copies. The
/// tie-breaker does not count: it can elect an owner, but not complete a majority for a write. A
/// joint membership survives exactly the failures that both of its sets survive, so a change
/// between two sets is at no moment weaker than the weaker of them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Resilience {
    /// The number of voters, from which the write quorum follows.
    pub voters: usize,
    /// How many more servers may fail. Negative if that many are missing from a majority already.
    pub servers: isize,
    /// How many more zones may fail. The servers without a zone count as one zone.
    pub zones: usize,
}

impl Resilience {
    /// Takes the zone of each voter, and whether its copy is complete.
    pub fn of<'a>(voters: impl IntoIterator<Item = (Option<&'a str>, bool)>) -> Self {
        let (mut count, mut complete_by_zone) = (0_usize, BTreeMap::new());
        for (zone, is_complete) in voters {
            count += 1;
            *complete_by_zone.entry(zone).or_insert(0) += isize::from(is_complete);
        }
        let mut sizes = Vec::from_iter(complete_by_zone.into_values());
        sizes.sort_unstable();
        // A majority of `count` voters is `count / 2 + 1`; the complete copies beyond it are spare.
        let servers = sizes.iter().sum::<isize>() - (count / 2 + 1).cast_signed();
        // Assume the worst case, in which the zones with the most complete copies fail first.
        let (mut zones, mut spare) = (0, servers);
        while let Some(largest) = sizes.pop_if(|largest| *largest <= spare) {
            (zones, spare) = (zones + 1, spare - largest);
        }
        Self { voters: count, servers, zones }
    }

    /// The rule for votes: whether voters with this resilience may take over from those with
    /// `before`.
    pub(crate) fn may_replace(self, before: Self) -> bool {
        before.limited_to(self) == before
    }

    /// The lower of the two in each respect.
    pub(crate) fn limited_to(self, other: Self) -> Self {
        Self {
            voters: self.voters.min(other.voters),
            servers: self.servers.min(other.servers),
            zones: self.zones.min(other.zones),
        }
    }
}

impl<'a> ShardRef<'a> {
    /// The [`ShardRef::servers`] that should vote, and may own the shard: those with the role of a
    /// master in its database, except the standbys.
    pub fn masters(self) -> impl Iterator<Item = (NodeId, &'a Server)> {
        self.choose_voters(self.servers())
    }

    /// The number of voters that the settings ask for. The cluster may have too few servers for it.
    #[must_use]
    pub fn wanted_voters(self) -> usize {
        self.masters().count().max(self.voters_min())
    }

    /// The resilience of `voters`, by the recorded status of their copies.
    pub(crate) fn resilience(self, voters: impl IntoIterator<Item = NodeId>) -> Resilience {
        Resilience::of(voters.into_iter().map(|it| (self.zone_of(it), self.is_complete_on(it))))
    }

    /// The zone that `node` has for this shard's database.
    #[must_use]
    pub fn zone_of(self, node: NodeId) -> Option<&'a str> {
        self.database.settings.zone_of(self.config.servers.get(&node)?)
    }

    /// Whether `node` is recorded as having a complete copy.
    #[must_use]
    pub fn is_complete_on(self, node: NodeId) -> bool {
        self.shard.copies.get(&node).is_some_and(|status| status.is_complete())
    }

    /// The resilience of the masters that the shard would have without the copy on `dropped`.
    pub(crate) fn resilience_without(self, dropped: Option<NodeId>) -> Resilience {
        let rest = self.servers().filter(move |(id, _)| Some(*id) != dropped);
        self.resilience(self.choose_voters(rest).map(|(id, _)| id))
    }

    /// Whether the servers that are not draining span enough zones to take over from the masters.
    pub(crate) fn has_zones_to_move_to(self) -> bool {
        let all = self.config.servers.iter().map(|(id, server)| (*id, server));
        let best = self.choose_voters(all.filter(|(_, server)| !server.is_draining));
        let complete = |(id, _)| (self.zone_of(id), true);
        Resilience::of(best.map(complete)).zones
            >= Resilience::of(self.masters().map(complete)).zones
    }

    /// The number of votes that the placer gives out; zero if the shard is placed by its list
    /// alone.
    fn voters_min(self) -> usize {
        match self.database.settings.commits_in_zone {
            true => Settings::ZONE_VOTERS_MIN,
            false => self.wanted_copies().unwrap_or(0),
        }
    }

    /// Those of `servers` that would vote if all of them had a copy.
    fn choose_voters(
        self,
        servers: impl Iterator<Item = (NodeId, &'a Server)> + Clone,
    ) -> impl Iterator<Item = (NodeId, &'a Server)> {
        let eligible = servers.filter(move |(_, it)| self.database.role_of(it) == Role::Master);
        // Requests come through here, so the usual case does not allocate.
        let has_surplus =
            self.wanted_copies().is_some() && eligible.clone().count() > self.voters_min();
        let standbys =
            if has_surplus { self.standbys(eligible.clone().collect()) } else { Vec::new() };
        eligible.filter(move |(id, _)| !standbys.contains(id))
    }

    /// Those of `eligible` that are left once all votes have been given out.
    ///
    /// The servers that the shard's list names come first. Spreading over zones then comes before
    /// the state of a copy, so that a brief outage does not move a vote into a zone that has one
    /// already. Among equals, the copy that was placed first keeps its vote. Test:
    /// `brief_outage_during_a_move_does_not_cost_a_zone`.
    fn standbys(self, eligible: Vec<(NodeId, &Server)>) -> Vec<NodeId> {
        let is_named = |server: &Server| {
            let mut places = self.shard.placements.iter();
            places.any(|it| matches!(it, PlacementEntry::Named(name) if *name == server.name))
        };
        let (mut voters, mut rest): (Vec<_>, Vec<_>) =
            eligible.into_iter().partition(|(_, server)| is_named(server) && !server.is_draining);
        while voters.len() < self.voters_min() {
            let rank = |(id, server): (NodeId, &Server)| {
                let in_zone = voters.iter().filter(|(it, _)| self.zone_of(*it) == self.zone_of(id));
                (in_zone.count(), !self.is_complete_on(id), server.is_draining)
            };
            let Some(best) = (0..rest.len()).min_by_key(|at| rank(rest[*at])) else { break };
            voters.push(rest.remove(best));
        }
        rest.into_iter().map(|(id, _)| id).collect()
    }
}
