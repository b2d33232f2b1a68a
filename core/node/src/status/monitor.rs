//! Assembles the list of conditions from this node's checks and those of its peers.
//!
//! The checks are pure functions of the node's state, and run whenever the list is requested. They
//! also run with every keepalive, to time the conditions that must persist and to tell the other
//! servers about changes. Requests never pay for them. They cover the shards that are awake or had a
//! condition, and a bounded number of the others in turn.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;

use super::advice::ConditionLog;
use super::cause::Cause;
use super::condition::{Condition, Subject};
use super::inspector::Inspector;
use crate::configuration::Configuration;
use crate::context::{Context, View};
use crate::ids::{LinkId, LogId, NodeId};
use crate::time::Time;
use crate::wire::{self, CONDITIONS_BYTES_MAX, Packet};
use crate::{Output, State};

/// Identifies a condition while its details change.
type Key = (&'static str, Subject);

/// The code of [`Cause::ShardNoOwner`].
const NO_OWNER: &str = "shard_no_owner";

/// The number of idle shards that are checked per keepalive interval.
const CHECKED_PER_ROUND: usize = 128;
/// A shard's lack of an owner counts as one outage across gaps of up to this many times [`delay`],
/// which is six election timeouts.
const NO_OWNER_GAP_DELAYS: u32 = 3;

/// How long a delayed condition must last before it is listed.
fn delay(cx: &View) -> Duration {
    // One timeout to notice the loss of a leader and one to elect the next, so that an ordinary
    // failover is not reported.
    cx.options.timings.election_max * 2
}

fn key(condition: &Condition) -> Key {
    (condition.kind().code, condition.subject.clone())
}

/// The key under which a delayed condition is timed. Electing an owner and waiting until it is
/// ready are phases of the same outage, which may alternate.
fn timer_key(condition: &Condition) -> Key {
    match condition.cause {
        Cause::OwnerNotReady { .. } => (NO_OWNER, condition.subject.clone()),
        _ => key(condition),
    }
}

/// The age of this node's delayed conditions, and the conditions exchanged with peers.
#[derive(Default, Debug)]
pub(crate) struct Monitor {
    /// When each began, and when it was last found.
    since: BTreeMap<Key, (Time, Time)>,
    /// Since when this node has been a member.
    member_since: Option<Time>,
    /// The shards that had a condition at the last keepalive.
    troubled: BTreeSet<LogId>,
    /// The last shard whose turn is over.
    checked: LogId,
    /// The conditions that peers should know.
    shared: Vec<Condition>,
    /// The links that were sent a list, and whether that list is still current.
    sent: BTreeMap<LinkId, bool>,
    /// The last list received on each link. It ends with the link, so it cannot outlive its sender.
    received: BTreeMap<LinkId, Vec<Condition>>,
    log: ConditionLog,
}

impl Monitor {
    /// The shards to check besides the awake ones.
    pub(super) fn watched(&self, config: &Configuration) -> impl Iterator<Item = LogId> {
        self.round_robin(config).chain(self.troubled.iter().copied())
    }

    fn round_robin(&self, config: &Configuration) -> impl Iterator<Item = LogId> {
        let from = |first| config.databases.logs_from(first);
        let count = CHECKED_PER_ROUND.min(config.databases.shard_count());
        from(self.checked.next()).chain(from(LogId::CONFIGURATION)).take(count)
    }

    fn is_listed(&self, cx: &View, condition: &Condition) -> bool {
        let has_persisted = |(since, _): &(Time, Time)| cx.now.since(*since) >= delay(cx);
        !condition.kind().is_delayed
            || self.since.get(&timer_key(condition)).is_some_and(has_persisted)
    }

    /// Records the current result of the checks, and sends it to the servers that lack it.
    pub(crate) fn update(&mut self, cx: &mut Context, mut own: Vec<Condition>) {
        let (now, delay) = (cx.now, delay(cx));
        self.member_since = (cx.state == State::Member).then(|| self.member_since.unwrap_or(now));
        if let Some(config) = cx.cluster_config {
            self.checked = self.round_robin(config).last().unwrap_or(self.checked);
            let names = own.iter().filter_map(|condition| condition.subject.shard());
            let shards = names.filter_map(|name| config.shard(&name.database, &name.shard));
            self.troubled = shards.map(|shard| shard.shard.log).collect();
        }
        for condition in own.iter().filter(|condition| condition.kind().is_delayed) {
            self.since.entry(timer_key(condition)).or_insert((now, now)).1 = now;
        }
        // A shard whose owners last only a moment is no better off than one that has none. Paced
        // elections take several timeouts to notice the loss of each.
        self.since.retain(|(code, _), (_, found)| {
            *found == now || *code == NO_OWNER && now.since(*found) < delay * NO_OWNER_GAP_DELAYS
        });
        let version = cx.identity.cluster_version;
        own.retain(|it| it.cause.is_shared_at(version) && self.is_listed(cx, it));
        keep_most_urgent(&mut own, CONDITIONS_BYTES_MAX);
        if own != self.shared {
            self.shared = own;
            self.sent.values_mut().for_each(|is_current| *is_current = false);
        }
        let (links, mut packet) = (cx.links, None);
        self.sent.retain(|link, _| links.all.contains_key(link));
        self.received.retain(|link, _| links.all.contains_key(link));
        for link in cx.links_within_cluster() {
            // A new link starts with an empty list.
            if !self.sent.get(&link).copied().unwrap_or(self.shared.is_empty()) {
                let encode =
                    || wire::encode_packet(&Packet::Conditions(self.shared.clone())).into();
                let bytes: &Bytes = packet.get_or_insert_with(encode);
                cx.out.push_back(Output::Packet { link, bytes: bytes.clone() });
                self.sent.insert(link, true);
            }
        }
    }

    /// Logs the changes of the conditions that status has `listed`.
    pub(crate) fn log(&mut self, cx: &mut Context, listed: &[Condition]) {
        self.log.update(cx.now, delay(cx), listed).into_iter().for_each(|event| cx.emit(event));
    }

    pub(crate) fn on_conditions(&mut self, link: LinkId, conditions: Vec<Condition>) {
        self.received.insert(link, conditions);
    }

    /// The conditions that `peer` has reported.
    pub(crate) fn of_peer(&self, cx: &View, peer: NodeId) -> &[Condition] {
        cx.links.usable(peer).and_then(|link| self.received.get(&link)).map_or(&[], Vec::as_slice)
    }
}

fn sort_by_urgency(conditions: &mut [Condition]) {
    conditions.sort_by_cached_key(|condition| {
        let kind = condition.kind();
        let rank = Cause::KINDS.iter().position(|other| other.code == kind.code);
        (kind.severity, rank, condition.subject.clone())
    });
}

/// Sorts the conditions, and drops the least urgent until the rest encode to at most `bytes_max`.
fn keep_most_urgent(conditions: &mut Vec<Condition>, bytes_max: usize) {
    sort_by_urgency(conditions);
    let mut bytes = 0;
    conditions.retain(|condition| {
        bytes += quorate_codec::encoded_len(condition);
        bytes <= bytes_max
    });
}

impl Inspector<'_> {
    /// The conditions that this node lists, most urgent first. See
    /// [`Node::conditions`](crate::Node::conditions).
    pub(super) fn conditions(&self) -> Vec<Condition> {
        self.listed_conditions(self.own_conditions(&[]))
    }

    /// The list for operators, given `all` that this node's checks have found.
    pub(crate) fn listed_conditions(&self, mut all: Vec<Condition>) -> Vec<Condition> {
        all.retain(|condition| self.monitor.is_listed(self, condition));
        // A node that needs a relay cannot tell its own broken link from the loss of a leader. Its
        // requests take the relay, which reports what they find.
        let servers = self.cluster_config.into_iter().flat_map(|config| config.servers.keys());
        for relay in servers.filter_map(|node| self.links.info(self.links.relay_to(*node)?)) {
            all.retain(|c| match c.cause {
                Cause::ShardNoOwner { .. } => false,
                Cause::NoQuorum { .. } => relay.coordinator.is_none(),
                _ => true,
            });
        }
        self.add_peer_conditions(&mut all);
        self.drop_futile_catch_ups(&mut all);
        // That a copy is catching up adds nothing to a condition that says why.
        let explained = all.iter().filter(|condition| condition.cause != Cause::CopyCatchingUp);
        let explained: BTreeSet<Subject> = explained.map(|c| c.subject.clone()).collect();
        all.retain(|c| c.cause != Cause::CopyCatchingUp || !explained.contains(&c.subject));
        // The symptoms of an unhealthy server come and go.
        let unhealthy = all.iter().filter(|c| matches!(c.cause, Cause::ServerUnhealthy { .. }));
        let unhealthy: BTreeSet<Subject> = unhealthy.map(|c| c.subject.clone()).collect();
        all.retain(|c| match &c.cause {
            Cause::ServerUnreachable { from }
                if unhealthy.contains(&Subject::Server(from.clone())) =>
            {
                false
            }
            Cause::CopyCatchingUp => !unhealthy.iter().any(|it| it.server() == c.subject.server()),
            Cause::ConfigurationBehind
            | Cause::DiskSlow { .. }
            | Cause::FollowerBehind { .. }
            | Cause::ServerUnreachable { .. } => !unhealthy.contains(&c.subject),
            _ => true,
        });
        sort_by_urgency(&mut all);
        all
    }

    /// Removes the claims that a copy of a lost shard is catching up, because waiting for it is in vain.
    pub(super) fn drop_futile_catch_ups(&self, all: &mut Vec<Condition>) {
        // Right after a start, a shard may only seem lost because some links are still missing.
        let has_settled = |since| self.is_long(self.now.since(since));
        if self.monitor.member_since.is_some_and(has_settled) || self.lifecycle.no_quorum.is_some()
        {
            let lost = all.iter().filter(|condition| condition.cause.is_shard_loss());
            let lost = BTreeSet::from_iter(lost.filter_map(|c| c.subject.shard().cloned()));
            let is_lost = |c: &Condition| c.subject.shard().is_some_and(|it| lost.contains(it));
            all.retain(|c| c.cause != Cause::CopyCatchingUp || !is_lost(c));
        }
    }

    /// The result of this node's checks, including conditions that have only just begun. They
    /// cover the `selected` shards even if those are idle.
    pub(crate) fn own_conditions(&self, selected: &[LogId]) -> Vec<Condition> {
        let mut found = Vec::new();
        self.check_shards(selected, &mut found);
        self.check_servers(&mut found);
        found
    }

    /// Adds what the reachable servers report, unless `all` already has it.
    pub(super) fn add_peer_conditions(&self, all: &mut Vec<Condition>) {
        let (cx, Some(config)) = (&self.view, self.cluster_config) else { return };
        for peer in self.links.peers().keys().filter(|peer| self.peer(**peer).is_reachable) {
            let is_server = config.servers.contains_key(peer);
            let reported = self.monitor.of_peer(cx, *peer);
            if reported.is_empty() {
                continue;
            }
            let known: BTreeSet<Key> = all.iter().map(key).collect();
            let is_credible = |condition: &Condition| {
                let Some(name) = condition.subject.shard() else { return is_server };
                let Some(shard) = config.shard(&name.database, &name.shard) else { return false };
                // Only the owner can say what blocks its shard. Any other server may be cut off from it.
                let owner = self.shards.reports.owner(cx, shard.shard.log);
                let is_undisputed = condition.subject.server().is_some()
                    || condition.kind().blocks.is_empty()
                    || owner.is_none();
                // A removed server may still own the shard.
                owner == Some(*peer) || is_server && is_undisputed
            };
            let news = reported.iter().filter(|c| is_credible(c) && !known.contains(&key(c)));
            all.extend(news.cloned());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_that_is_too_long_keeps_its_most_urgent_conditions() {
        let on = |name: &str, cause| Condition { subject: Subject::Server(name.to_owned()), cause };
        let damaged = on("z", Cause::LogDamaged);
        let mut conditions = vec![on("a", Cause::BackupOff); 1000];
        conditions.push(damaged.clone());
        keep_most_urgent(&mut conditions, 100);
        assert_eq!(conditions[0], damaged);
        assert!((90..=102).contains(&wire::encode_packet(&Packet::Conditions(conditions)).len()));
    }
}
