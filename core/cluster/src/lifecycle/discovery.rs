//! Multicast discovery, and bootstrapping a new cluster when there is none to join.
//!
//! Nodes announce themselves by multicast. An announcement is not authenticated, so it only
//! supplies an address to dial and may delay a bootstrap for a bounded time. Everything else is
//! learned over links.
//!
//! Without a list of servers, nothing can keep nodes that do not reach each other from bootstrapping
//! separate clusters.
//! That is safe, because each has its own id and they merge when they meet. But a merge restarts
//! nodes, and may need an operator once both clusters have data. So a node bootstraps only after it
//! has searched for `Timings::bootstrap_wait` and has no sign that another cluster exists or is
//! about to. Test: `three_nodes_started_together_become_one_cluster`.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use bytes::Bytes;

use super::Action;
use crate::configuration::{ConfigCommand, Role};
use crate::ids::{ClusterId, ClusterSecret, ConfigVersion, NodeId};
use crate::peers::dialer::Dialer;
use crate::peers::seeds::RollCall;
use crate::raft::Raft;
use crate::storage::RecoveredLog;
use crate::time::Time;
use crate::wire::Announce;
use crate::{BootstrapBlocker, Context, Output, State, View, encode_command, wire};

/// How long an announcement is remembered.
const SIGHTING_TTL: Duration = Duration::from_secs(3);

/// The recent announcements of one node.
#[derive(Clone, Copy, Debug)]
struct Sighting {
    address: SocketAddr,
    cluster: Option<ClusterId>,
    first_seen: Time,
    last_seen: Time,
}

/// The announcements that this node sends and receives, and its search for a cluster.
#[derive(Default, Debug)]
pub(crate) struct Discovery {
    sightings: BTreeMap<NodeId, Sighting>,
    /// When the current search began.
    since: Time,
    /// Whether a [`BootstrapBlocker`] applied at the last check.
    blocked: bool,
    /// Peers with a smaller id, and until when each has priority to bootstrap.
    deferred: BTreeMap<NodeId, Time>,
    pub next_announce: Time,
    /// When this node last answered a seeking node's announcement with its own.
    last_answer: Option<Time>,
    /// The address in the last announcement that carried this node's own id, and when that arrived.
    duplicate: Option<(SocketAddr, Time)>,
    /// The first entries of a new cluster, until they are durable.
    bootstrap_log: Option<RecoveredLog>,
}

impl Discovery {
    /// The address at which another process has recently announced this node's id.
    pub(crate) fn duplicate_address(&self, now: Time) -> Option<SocketAddr> {
        self.duplicate.filter(|(_, at)| now.since(*at) <= SIGHTING_TTL).map(|(address, _)| address)
    }

    /// The recently announced nodes that a node in `cluster` should dial.
    pub(crate) fn dial_candidates(
        &self,
        now: Time,
        cluster: Option<ClusterId>,
    ) -> impl Iterator<Item = (NodeId, SocketAddr)> {
        // A member does not dial nodes without a cluster; they dial the member.
        let wanted = move |s: &Sighting| {
            now.since(s.last_seen) <= SIGHTING_TTL && (cluster.is_none() || s.cluster.is_some())
        };
        self.sightings.iter().filter(move |(_, s)| wanted(s)).map(|(id, s)| (*id, s.address))
    }

    /// Takes the first entries of the new cluster, now that they are durable.
    pub(crate) fn finish_bootstrap(&mut self, now: Time) -> Option<RecoveredLog> {
        let log = self.bootstrap_log.take()?;
        self.announce_soon(now);
        Some(log)
    }

    /// Starts the search again, with its full waiting times.
    pub(crate) fn begin(&mut self, now: Time) {
        self.since = now;
        self.deferred.clear();
        self.next_announce = now;
    }

    /// The earliest time at which this node may bootstrap.
    pub(super) fn search_end(&self, cx: &View) -> Time {
        self.since + cx.options.timings.bootstrap_wait
    }

    pub(crate) fn announce_soon(&mut self, now: Time) {
        self.next_announce = now;
    }

    fn record_sighting(&mut self, cx: &View, announce: &Announce, address: SocketAddr) {
        let now = cx.now;
        self.sightings.retain(|_, s| now.since(s.last_seen) <= SIGHTING_TTL);
        let known = self.sightings.get(&announce.node).map(|s| s.first_seen);
        if known.is_none() && self.sightings.len() >= cx.options.cluster_limits.sightings_max {
            // Nodes that keep announcing would otherwise hide all others forever. Each keeps its
            // place long enough to be dialled. Test: `full_table_of_sightings_hides_no_cluster`.
            let oldest = self.sightings.iter().map(|(id, s)| (s.first_seen, *id)).min();
            match oldest.filter(|(first_seen, _)| now.since(*first_seen) > SIGHTING_TTL) {
                Some((_, node)) => self.sightings.remove(&node),
                None => return,
            };
        }
        let (cluster, first_seen) = (announce.cluster, known.unwrap_or(now));
        let sighting = Sighting { address, cluster, first_seen, last_seen: now };
        self.sightings.insert(announce.node, sighting);
    }

    pub(crate) fn announce(&mut self, cx: &mut Context) {
        let seeking = cx.is_seeking();
        let timings = &cx.options.timings;
        let interval = if seeking { timings.announce_seeking } else { timings.announce_member };
        // Up to a quarter more keeps nodes that started together from announcing in step.
        let jitter = cx.random_duration(interval / 4);
        self.next_announce = cx.now + interval + jitter;
        send_announce(cx);
    }

    /// Handles an announcement. Returns whether there is a new address to dial.
    pub(crate) fn on_datagram(
        &mut self,
        cx: &mut Context,
        dialer: &mut Dialer,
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
                self.duplicate = Some((address, cx.now));
            }
            return is_other;
        }
        self.record_sighting(cx, &announce, address);
        // Two clusters that meet should both know at once that they have found each other.
        let other = announce.cluster.filter(|it| Some(*it) != cx.identity.cluster);
        let is_news = other.is_some_and(|cluster| dialer.on_announced(cx, cluster));

        // Members announce themselves less often than a new node waits before it bootstraps, so
        // they answer it at once. One multicast answer serves all seekers, so at most four are sent
        // per announcement interval, however many there are.
        let gap = cx.options.timings.announce_seeking / 4;
        let is_due = self.last_answer.is_none_or(|at| cx.now.since(at) >= gap);
        if (announce.seeking || is_news) && !cx.is_seeking() && is_due {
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
        let (waited, peers) = (now.since(self.since), cx.links.peers());
        let is_searching = cx.state == State::Discovering && cx.identity.incarnation_durable();
        if !is_searching || waited < timings.bootstrap_wait {
            return false;
        }
        // The first server of a cluster is necessarily a master. A node with databases to import
        // must join the cluster that has reserved them.
        // Test: `isolated_importer_never_bootstraps_a_cluster`.
        let must_join = cx.options.join.role == Some(Role::Replica) || cx.identity.import.is_some();
        // A failed handshake shows that a node of this group exists. A mistyped password must not
        // result in a second cluster.
        // Test: `wrong_password_is_refused_without_affecting_the_cluster`.
        // A generated one cannot be mistyped, and another user's nodes must not block this user's.
        // Test: `refused_node_with_a_generated_password_forms_its_own_cluster`.
        let is_locked_out =
            peers.is_empty() && dialer.was_refused(now) && !cx.options.generated_password;
        if must_join || is_locked_out || peers.values().any(|(_, info)| info.cluster.is_some()) {
            return false;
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
        // Each sighting or link delays the bootstrap by at most `max_wait`. New ones may keep
        // arriving, so all of them together get twice that.
        if (awaits_link || handshaking || untried) && waited < max_wait * 2 {
            return false;
        }
        // No peer has a cluster yet, as checked above. The smallest id bootstraps first. That
        // peer may be unable to, for example as a replica, so its priority expires.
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
        let mut defaults = Box::new(cx.options.defaults.clone());
        // A peer that this node has counted may still join another cluster.
        if let Some(listed) = RollCall::take(cx, dialer) {
            defaults.expect = listed.majority();
        }
        let command = ConfigCommand::Bootstrap {
            cluster,
            secret: ClusterSecret(cx.random_id()),
            group: cx.options.group.clone(),
            node: cx.id(),
            name: cx.name(),
            addresses: cx.options.addresses.clone(),
            incarnation: cx.identity.incarnation(),
            defaults,
            // Stragglers of this machine's former clusters may find no other record of their end.
            // Test: `straggler_follows_a_server_that_bootstrapped_after_the_dissolution`.
            dissolved_from: cx.identity.dissolved_from.clone(),
        };
        let data = encode_command(&command);
        let (hard_state, entries) = Raft::bootstrap_log(cx.id(), data, ConfigVersion(1));
        let log = RecoveredLog { hard_state, entries: entries.clone(), ..RecoveredLog::default() };
        assert!(self.bootstrap_log.is_none(), "a node bootstraps at most once");
        self.bootstrap_log = Some(log);
        Some(Action::Bootstrap(cluster, hard_state, entries))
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
    if cx.state != State::Discovering {
        return None;
    }
    let is_listed = cx.options.seeds.iter().any(|seed| dialer.leads_to_self(cx, *seed));
    let has_peers = !cx.links.peers().is_empty();
    BootstrapBlocker::find(&cx.options.seed_sources, has_peers, is_listed).or_else(|| {
        let is_minority = !RollCall::take(cx, dialer)?.has_majority();
        is_minority.then_some(BootstrapBlocker::MajorityUnreachable)
    })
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
        node.now = discovery.search_end(&node.view());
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
            seen.extend(discovery.dial_candidates(node.now, None).map(|(id, _)| id.0));
            node.now = node.now + SIGHTING_TTL / 3;
        }
        assert_eq!(seen, [2, 2, 2, 2, 3, 3]);
    }

    #[test]
    fn node_that_no_longer_announces_itself_is_not_dialled() {
        let (mut node, mut discovery) = (LocalNode::fixture(), Discovery::default());
        let (group, address) = (wire::group_hash("demo"), node.options.addresses.node);
        let announce = Announce { group, node: NodeId(2), cluster: None, address, seeking: true };
        discovery.record_sighting(&node.context(), &announce, address);
        let count = |age| discovery.dial_candidates(node.now + age, None).count();
        assert_eq!([SIGHTING_TTL, SIGHTING_TTL * 2].map(count), [1, 0]);

        // A damaged datagram may also carry this node's own id with a wrong address.
        discovery.duplicate = Some((address, node.now));
        let dials = |age| discovery.duplicate_address(node.now + age).is_some();
        assert_eq!([SIGHTING_TTL, SIGHTING_TTL * 2].map(dials), [true, false]);
    }
}
