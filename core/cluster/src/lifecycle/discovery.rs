//! Multicast discovery, and bootstrapping a new cluster when there is none to join.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use bytes::Bytes;

use super::action::Action;
use crate::configuration::{ConfigCommand, Role};
use crate::ids::{ClusterId, ClusterSecret, ConfigVersion, NodeId};
use crate::peers::dialer::Dialer;
use crate::raft::Raft;
use crate::storage::RecoveredLog;
use crate::time::Time;
use crate::wire::Announce;
use crate::{BootstrapBlocker, Context, Output, State, View, encode_command, wire};

/// How long an announcement is remembered.
const SIGHTING_TTL: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, Debug)]
struct Sighting {
    address: SocketAddr,
    cluster: Option<ClusterId>,
    first_seen: Time,
    last_seen: Time,
}

#[derive(Default, Debug)]
pub(crate) struct Discovery {
    sightings: BTreeMap<NodeId, Sighting>,
    since: Time,
    /// Whether a [`BootstrapBlocker`] applied at the last check.
    blocked: bool,
    /// Peers with a smaller id, and until when each has priority to bootstrap.
    deferred: BTreeMap<NodeId, Time>,
    next_announce: Time,
    last_answer: Option<Time>,
    /// The address in the last announcement that carried this node's own id.
    duplicate_address: Option<SocketAddr>,
    /// The first entries of a new cluster, until they are durable.
    bootstrap_log: Option<RecoveredLog>,
}

impl Discovery {
    /// The recently announced nodes that a node in `cluster` should dial.
    pub(crate) fn dial_candidates(
        &self,
        cluster: Option<ClusterId>,
    ) -> impl Iterator<Item = (NodeId, SocketAddr)> {
        // A member does not dial nodes without a cluster; they dial the member.
        let wanted = move |s: &Sighting| cluster.is_none() || s.cluster.is_some();
        self.sightings.iter().filter(move |(_, s)| wanted(s)).map(|(id, s)| (*id, s.address))
    }

    pub(crate) fn duplicate_address(&self) -> Option<SocketAddr> {
        self.duplicate_address
    }

    /// Takes the first entries of the new cluster, now that they are durable.
    pub(crate) fn finish_bootstrap(&mut self, now: Time) -> Option<RecoveredLog> {
        let log = self.bootstrap_log.take()?;
        self.announce_soon(now);
        Some(log)
    }

    pub(crate) fn begin(&mut self, now: Time) {
        self.since = now;
        self.deferred.clear();
        self.next_announce = now;
    }

    pub(crate) fn next(&self) -> Time {
        self.next_announce
    }

    pub(super) fn bootstrap_deadline(&self, bootstrap_wait: Duration) -> Time {
        self.since + bootstrap_wait
    }

    pub(crate) fn announce_soon(&mut self, now: Time) {
        self.next_announce = now;
    }

    fn record_sighting(&mut self, cx: &View, announce: &Announce, address: SocketAddr) {
        let now = cx.now;
        self.sightings.retain(|_, s| now.since(s.last_seen) <= SIGHTING_TTL);
        if self.sightings.len() >= cx.options.cluster_limits.sightings_max
            && !self.sightings.contains_key(&announce.node)
        {
            // Nodes that keep announcing would otherwise hide all others forever.
            let oldest = self.sightings.iter().map(|(id, s)| (s.first_seen, *id)).min();
            match oldest.filter(|(first_seen, _)| now.since(*first_seen) > SIGHTING_TTL) {
                Some((_, node)) => self.sightings.remove(&node),
                None => return,
            };
        }
        let cluster = announce.cluster;
        let seen = self.sightings.entry(announce.node);
        let seen = seen.or_insert(Sighting { address, cluster, first_seen: now, last_seen: now });
        (seen.address, seen.cluster, seen.last_seen) = (address, cluster, now);
    }

    pub(crate) fn announce(&mut self, cx: &mut Context) {
        let seeking = cx.is_seeking();
        let timings = &cx.options.timings;
        let interval = if seeking { timings.announce_seeking } else { timings.announce_member };
        let jitter = cx.random_duration(interval / 4);
        self.next_announce = cx.now + interval + jitter;
        send_announce(cx);
    }

    /// Handles an announcement. Returns whether there is a new address to dial.
    pub(crate) fn on_datagram(
        &mut self,
        cx: &mut Context,
        dialer: &Dialer,
        from: SocketAddr,
        bytes: &[u8],
    ) -> bool {
        let Ok(announce) = wire::decode_announce(bytes) else {
            cx.counters.datagrams_bad += 1;
            return false;
        };
        if announce.group != wire::group_hash(&cx.options.group) {
            cx.counters.datagrams_other_group += 1;
            return false;
        }
        if !cx.options.multicast {
            return false;
        }
        let mut address = announce.address;
        if address.ip().is_unspecified() {
            address.set_ip(from.ip());
        }
        if announce.node == cx.id() {
            // Either this node's own announcement or one from a clone of its data directory.
            let is_other = !dialer.is_own_address(address);
            if is_other {
                self.duplicate_address = Some(address);
            }
            return is_other;
        }
        self.record_sighting(cx, &announce, address);

        let answer = announce.seeking && !cx.is_seeking();
        let due = self
            .last_answer
            .is_none_or(|at| cx.now.since(at) >= cx.options.timings.announce_seeking / 4);
        if answer && due {
            self.last_answer = Some(cx.now);
            send_announce(cx);
        }
        !cx.links.has_link(announce.node)
    }

    /// Whether the search has ended without finding a cluster or a better node to bootstrap one.
    fn should_bootstrap(&mut self, cx: &View, dialer: &Dialer) -> bool {
        if bootstrap_blocker(cx, dialer).is_some() {
            self.blocked = true;
            return false;
        }
        if std::mem::take(&mut self.blocked) {
            // The search starts only now: give the new addresses the full time to answer.
            self.begin(cx.now);
        }
        let (now, timings) = (cx.now, &cx.options.timings);
        let waited = now.since(self.since);
        if cx.state != State::Discovering
            || !cx.identity.incarnation_durable()
            || waited < timings.bootstrap_wait
        {
            return false;
        }
        if cx.options.join.role == Some(Role::Replica) {
            return false; // The first server of a cluster is necessarily a master.
        }
        if cx.identity.import.is_some() {
            return false; // A node with databases to import must join the cluster that reserved them.
        }
        let peers = cx.links.peers();
        if peers.values().any(|(_, info)| info.cluster.is_some()) {
            return false; // There is a cluster to join.
        }
        if peers.is_empty() && dialer.was_refused(now) {
            return false; // A node of this group exists, but the handshake with it fails.
        }
        // An announced node that is not connected yet may be a member. The wait is bounded because
        // announcements can be forged.
        let max_wait = timings.bootstrap_wait + timings.defer_wait;
        let awaits_link = self.sightings.iter().any(|(node, s)| {
            !peers.contains_key(node)
                && now.since(s.last_seen) <= timings.bootstrap_wait
                && now.since(s.first_seen) <= max_wait
                && !dialer.has_failed(s.address)
        });
        // A link may be open but not usable yet, because a disk at one end is slow.
        let mut links = cx.links.all.values();
        let handshaking =
            links.any(|l| !peers.contains_key(&l.peer) && now.since(l.opened_at) <= max_wait);
        // The seed list may have more addresses than are dialled at once.
        let untried = dialer.has_untried_seeds(cx);
        if (awaits_link || handshaking || untried) && waited < max_wait * 2 {
            return false;
        }
        // No peer has a cluster yet, as checked above. The smallest id bootstraps first.
        let mut waits = false;
        for node in peers.into_keys().filter(|node| *node < cx.id()) {
            let until = self.deferred.entry(node).or_insert(now + timings.defer_wait);
            waits |= now < *until;
        }
        !waits
    }

    /// Bootstraps a cluster if there is none to join and no peer with a smaller id is about to
    /// bootstrap one.
    pub(crate) fn maybe_bootstrap(&mut self, cx: &mut Context, dialer: &Dialer) -> Option<Action> {
        if !self.should_bootstrap(cx, dialer) {
            return None;
        }
        let cluster = ClusterId(cx.random_id());
        let command = ConfigCommand::Bootstrap {
            cluster,
            secret: ClusterSecret(cx.random_id()),
            group: cx.options.group.clone(),
            node: cx.id(),
            name: cx.name(),
            addresses: cx.options.addresses,
            incarnation: cx.identity.incarnation(),
            defaults: Box::new(cx.options.defaults.clone()),
            dissolved_from: cx.identity.dissolved_from.clone(),
        };
        let data = encode_command(&command);
        let (hard_state, entries) = Raft::bootstrap_log(cx.id(), data, ConfigVersion(1));
        let log = RecoveredLog { hard_state, entries: entries.clone(), ..RecoveredLog::default() };
        assert!(self.bootstrap_log.is_none(), "a node bootstraps at most once");
        self.bootstrap_log = Some(log);
        Some(Action::Bootstrap { cluster, hard_state, entries })
    }
}

fn send_announce(cx: &mut Context) {
    if !cx.options.multicast || !cx.identity.incarnation_durable() || cx.state == State::Leaving {
        return;
    }
    let mut address = cx.options.addresses.node;
    if cx.options.use_announce_source_ip {
        address.set_ip(Ipv4Addr::UNSPECIFIED.into());
    }
    let announce = Announce {
        group: wire::group_hash(&cx.options.group),
        node: cx.id(),
        cluster: cx.identity.known_cluster(),
        address,
        seeking: cx.is_seeking(),
    };
    let bytes = Bytes::from(wire::encode_announce(&announce));
    cx.out.push_back(Output::Datagram(bytes));
}

/// Why the discovery sources keep this node from bootstrapping, if they do.
pub(crate) fn bootstrap_blocker(cx: &View, dialer: &Dialer) -> Option<BootstrapBlocker> {
    if cx.state != State::Discovering || cx.options.seed_sources.is_empty() {
        return None;
    }
    let is_own =
        |seed: &SocketAddr| *seed == cx.options.addresses.node || dialer.is_own_address(*seed);
    let is_listed = cx.options.seeds.iter().any(is_own);
    BootstrapBlocker::find(&cx.options.seed_sources, !cx.links.peers().is_empty(), is_listed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::context::LocalNode;

    #[test]
    fn a_lone_node_bootstraps_after_the_wait_unless_it_is_a_replica() {
        let (mut node, mut discovery, dialer) =
            (LocalNode::fixture(), Discovery::default(), Dialer::default());
        assert!(!discovery.should_bootstrap(&node.context(), &dialer));
        node.now = discovery.bootstrap_deadline(node.options.timings.bootstrap_wait);
        assert!(discovery.should_bootstrap(&node.context(), &dialer));
        node.options.join.role = Some(Role::Replica);
        assert!(!discovery.should_bootstrap(&node.context(), &dialer));
    }

    #[test]
    fn full_table_of_sightings_hides_no_cluster() {
        let (mut node, mut discovery) = (LocalNode::fixture(), Discovery::default());
        node.options.cluster_limits.sightings_max = 1;
        let (group, address) = (wire::group_hash("demo"), node.options.addresses.node);
        let mut seen = Vec::new();
        while node.now.since(Time::ZERO) < SIGHTING_TTL * 2 {
            for (id, cluster) in [(2, None), (3, Some(ClusterId(1)))] {
                let seeking = cluster.is_none();
                let announce = Announce { group, node: NodeId(id), cluster, address, seeking };
                discovery.record_sighting(&node.context(), &announce, address);
            }
            seen.extend(discovery.dial_candidates(None).map(|(id, _)| id.0));
            node.now = node.now + SIGHTING_TTL / 3;
        }
        assert_eq!(seen, [2, 2, 2, 2, 3, 3]);
    }
}
