//! Decides which addresses to dial and when, with backoff and concurrency limits.
//!
//! Every node keeps a link to every other. The addresses come from the configuration, the seed list
//! and multicast announcements. The last two can name thousands of addresses where nothing listens,
//! so each source has its own limit on dials in flight, and cannot delay the dials to members.
//! Test: `large_seed_range_does_not_delay_connecting`.
//!
//! An address has at most one dial in flight. Its backoff starts at `Timings::redial` and doubles
//! with each failure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use crate::ids::{ClusterId, NodeId};
use crate::lifecycle::Discovery;
use crate::time::Time;
use crate::{Context, DialError, Event, Output, State, View};

/// The maximum number of tracked addresses; the one due longest ago is evicted. Larger than any
/// seed list, so that no seed is evicted before all were tried.
const ADDRESSES_MAX: usize = 8192;
/// The maximum backoff, per seed in the list, for an address that never responded. It keeps the
/// dial rate independent of the list's length.
const BACKOFF_PER_SEED: Duration = Duration::from_millis(25);
/// The longest backoff, as a multiple of `Timings::redial`: three doublings. A link that has lasted
/// this long counts as a success.
const BACKOFF_MAX: u32 = 8;
/// The same after a failed dial of a node that is not a member, which is waiting to find a cluster.
const SEEKING_BACKOFF_MAX: u32 = 4;
/// The most refused addresses that the status lists.
const REFUSED_LISTED_MAX: usize = 64;
/// Beyond this many announced clusters, those without a link are forgotten.
const ANNOUNCED_MAX: usize = 256;
/// How long a failed handshake counts as recent.
const REFUSAL_TTL: Duration = Duration::from_secs(5);
/// The backoff for an address that led to this node itself. It is retried because a load-balanced
/// address may lead to another node next time.
const SELF_DIAL_BACKOFF: Duration = Duration::from_secs(10);

/// Where an address came from, most trusted first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum AddressSource {
    /// The cluster configuration or an authenticated peer.
    Member,
    /// The seed list: addresses from the operator or from a discovery provider.
    Seed,
    /// A multicast announcement, or the address of a process with this node's id.
    Announcement,
}

/// Addresses to dial, each with its source and the node expected there.
type DialCandidates = BTreeMap<SocketAddr, (AddressSource, Option<NodeId>)>;

#[derive(Clone, Copy, Default, Debug)]
struct DialTarget {
    next_attempt: Time,
    /// The current backoff; zero if the last attempt did not fail.
    backoff: Duration,
    /// The address source of the dial in flight, if any.
    dialing: Option<AddressSource>,
    first_attempt: Option<Time>,
    /// The node that last responded at this address.
    node: Option<NodeId>,
    /// When the handshake last failed.
    refused_at: Option<Time>,
    /// Whether the address last led to this node itself.
    is_self: bool,
}

impl DialTarget {
    /// The backoff after one more failure.
    fn next_backoff(&self, base: Duration, max: Duration) -> Duration {
        if self.backoff.is_zero() { base } else { (self.backoff * 2).min(max) }
    }
}

#[derive(Default, Debug)]
pub(crate) struct Dialer {
    targets: BTreeMap<SocketAddr, DialTarget>,
    /// The number of dials in flight per source.
    in_flight: BTreeMap<AddressSource, usize>,
    /// When each inbound handshake failed.
    refused_peers: BTreeMap<SocketAddr, Time>,
    /// The clusters whose announcements this node has received.
    announced: BTreeSet<ClusterId>,
}

impl Dialer {
    /// Records an announcement of another `cluster`. Returns whether it is the first.
    pub(crate) fn on_announced(&mut self, cx: &View, cluster: ClusterId) -> bool {
        // Those that still exist are announced again within a second.
        let is_full = self.announced.len() >= ANNOUNCED_MAX;
        if is_full && !self.was_announced(cluster) {
            let linked = BTreeSet::from_iter(cx.links.infos().filter_map(|info| info.cluster));
            self.announced.retain(|it| linked.contains(it));
        }
        self.announced.insert(cluster)
    }

    pub(crate) fn was_announced(&self, cluster: ClusterId) -> bool {
        self.announced.contains(&cluster)
    }

    /// Whether `node` advertises `addr`, or has answered there.
    pub(crate) fn leads_to(&self, cx: &View, addr: SocketAddr, node: NodeId) -> bool {
        cx.links.address(node) == Some(addr) || self.node_at(addr) == Some(node)
    }

    /// The same for this node.
    pub(crate) fn leads_to_self(&self, cx: &View, addr: SocketAddr) -> bool {
        addr == cx.options.addresses.node || self.is_own_address(addr)
    }

    fn node_at(&self, addr: SocketAddr) -> Option<NodeId> {
        self.targets.get(&addr)?.node
    }

    /// The state of `addr`, which is created if necessary. An address with a dial in flight is
    /// never evicted, because `in_flight` counts it.
    fn target(&mut self, addr: SocketAddr) -> &mut DialTarget {
        if self.targets.len() >= ADDRESSES_MAX && !self.targets.contains_key(&addr) {
            let idle = self.targets.iter().filter(|(_, t)| t.dialing.is_none());
            let oldest = idle.min_by_key(|(_, t)| t.next_attempt).map(|(a, _)| *a);
            oldest.map(|a| self.targets.remove(&a));
        }
        self.targets.entry(addr).or_default()
    }

    fn finish_dial(&mut self, addr: SocketAddr) -> &mut DialTarget {
        if let Some(source) = self.target(addr).dialing.take() {
            let in_flight = self.in_flight.entry(source).or_default();
            debug_assert!(*in_flight > 0, "every dial in flight is counted");
            *in_flight = in_flight.saturating_sub(1);
        }
        self.target(addr)
    }

    /// Since when a dial to `addr` has been due; `None` during backoff or while one is in flight.
    fn due(&self, now: Time, addr: SocketAddr) -> Option<Time> {
        let Some(target) = self.targets.get(&addr) else { return Some(Time::ZERO) };
        (target.dialing.is_none() && target.next_attempt <= now).then_some(target.next_attempt)
    }

    pub(crate) fn on_connected(&mut self, addr: SocketAddr, node: NodeId) {
        let target = self.finish_dial(addr);
        *target = DialTarget { node: Some(node), refused_at: None, is_self: false, ..*target };
    }

    /// Records that a process with this node's id runs at `addr`. The address is redialled slowly,
    /// because another server may replace that process.
    pub(crate) fn on_duplicate_id(&mut self, cx: &View, addr: SocketAddr) {
        let backoff = cx.options.timings.redial * BACKOFF_MAX;
        let (target, next_attempt) = (self.finish_dial(addr), cx.now + backoff);
        *target = DialTarget { next_attempt, backoff, refused_at: None, is_self: false, ..*target };
    }

    /// Schedules a redial after an outbound link closed. A long-lived link is redialled
    /// immediately. A short-lived one counts as a failure, or a peer that closes every link at once
    /// would be dialed without pause.
    pub(crate) fn on_link_lost(&mut self, cx: &View, addr: SocketAddr, opened: Time) {
        let (base, target) = (cx.options.timings.redial, self.target(addr));
        let max = base * BACKOFF_MAX;
        let was_stable = cx.now.since(opened) >= max;
        target.backoff = if was_stable { Duration::ZERO } else { target.next_backoff(base, max) };
        target.next_attempt = cx.now + target.backoff;
    }

    pub(crate) fn has_failed(&self, addr: SocketAddr) -> bool {
        self.targets.get(&addr).is_some_and(|t| !t.backoff.is_zero())
    }

    pub(crate) fn is_own_address(&self, addr: SocketAddr) -> bool {
        self.targets.get(&addr).is_some_and(|target| target.is_self)
    }

    /// Addresses with a recently failed handshake, inbound or outbound.
    pub(crate) fn refused(&self, now: Time) -> Vec<SocketAddr> {
        let recent = |at: Time| now.since(at) < REFUSAL_TTL;
        let dialed = self.targets.iter().filter(|(_, t)| t.refused_at.is_some_and(recent));
        let inbound = self.refused_peers.iter().filter(|(_, at)| recent(**at));
        dialed.map(|(a, _)| *a).chain(inbound.map(|(a, _)| *a)).take(REFUSED_LISTED_MAX).collect()
    }

    /// Whether an outbound handshake failed recently.
    pub(crate) fn was_refused(&self, now: Time) -> bool {
        self.targets.values().any(|t| t.refused_at.is_some_and(|at| now.since(at) < REFUSAL_TTL))
    }

    /// Dials `addr`, where `node` is expected, unless a link exists or backoff applies.
    pub(crate) fn dial_if_needed(
        &mut self,
        cx: &mut Context,
        source: AddressSource,
        addr: SocketAddr,
        node: Option<NodeId>,
    ) {
        let dials_max = match source {
            AddressSource::Member => usize::MAX,
            AddressSource::Seed => cx.options.cluster_limits.seed_dials_max,
            AddressSource::Announcement => cx.options.cluster_limits.announced_dials_max,
        };
        let has_capacity = self.in_flight.get(&source).is_none_or(|n| *n < dials_max);
        if self.due(cx.now, addr).is_some() && has_capacity && self.lacks_link(cx, addr, node) {
            *self.in_flight.entry(source).or_default() += 1;
            let target = self.target(addr);
            debug_assert_eq!(target.dialing, None, "only one dial per address may be in flight");
            target.dialing = Some(source);
            target.first_attempt.get_or_insert(cx.now);
            cx.out.push_back(Output::Dial(addr));
        }
    }

    /// Whether `addr` may lead to a peer that this node has no link to.
    fn lacks_link(&self, cx: &View, addr: SocketAddr, node: Option<NodeId>) -> bool {
        if addr == cx.options.addresses.node || addr.port() == 0 {
            return false;
        }
        if node.or(self.node_at(addr)).is_some_and(|it| it == cx.id() || cx.links.has_link(it)) {
            return false;
        }
        // Another node may be connected from that address, such as a wiped server with a new id.
        // Test: `address_taken_over_by_another_server_is_not_redialled`.
        let mut usable = cx.links.all.values().filter(|link| link.usable());
        !usable.any(|l| l.hello.as_ref().is_some_and(|h| h.addresses.node == addr))
    }

    /// Whether a seed may still lead to a cluster, so that this node should not bootstrap one yet.
    /// A dial that hangs counts as tried after one redial interval.
    pub(crate) fn has_untried_seeds(&self, cx: &View) -> bool {
        let was_tried = |target: &DialTarget| {
            let waited = target.first_attempt.map(|first| cx.now.since(first));
            waited.is_some_and(|it| target.dialing.is_none() || it >= cx.options.timings.redial)
        };
        let is_untried = |seed: &&SocketAddr| !self.targets.get(*seed).is_some_and(was_tried);
        cx.options.seeds.iter().filter(is_untried).any(|seed| self.lacks_link(cx, *seed, None))
    }

    pub(crate) fn on_dial_failed(&mut self, cx: &mut Context, addr: SocketAddr, error: DialError) {
        let (now, base) = (cx.now, cx.options.timings.redial);
        let factor = if cx.state == State::Member { BACKOFF_MAX } else { SEEKING_BACKOFF_MAX };
        // Up to half of the base is added, so that nodes that failed together do not retry
        // together.
        let jitter = cx.random_duration(base / 2);
        let seed_count = u32::try_from(cx.options.seeds.len()).unwrap_or(u32::MAX);
        let to_member = self.target(addr).dialing == Some(AddressSource::Member);
        let target = self.finish_dial(addr);
        let mut backoff_max = base * factor;
        if !to_member && target.node.is_none() {
            backoff_max = backoff_max.max(BACKOFF_PER_SEED.saturating_mul(seed_count));
        }
        target.backoff = target.next_backoff(base, backoff_max);
        match error {
            DialError::Unreachable => {}
            DialError::Myself => (target.is_self, target.backoff) = (true, SELF_DIAL_BACKOFF),
            DialError::Refused => {
                target.refused_at = Some(now);
                target.backoff = base * BACKOFF_MAX;
                cx.counters.refused += 1;
                cx.emit(Event::Refused { peer: addr });
            }
        }
        target.next_attempt = now + target.backoff + jitter;
    }

    pub(crate) fn on_peer_refused(&mut self, cx: &mut Context, from: SocketAddr) {
        cx.counters.refused += 1;
        self.refused_peers.retain(|_, at| cx.now.since(*at) < REFUSAL_TTL);
        if self.refused_peers.len() < cx.options.cluster_limits.refused_peers_max {
            self.refused_peers.insert(from, cx.now);
        }
        cx.emit(Event::Refused { peer: from });
    }

    /// Dials unconnected peers that are due, most trusted source first, then longest waiting.
    /// Returns whether any peer is unconnected, even if it is not due.
    pub(crate) fn dial_missing(&mut self, cx: &mut Context, discovery: &Discovery) -> bool {
        if !cx.identity.incarnation_durable() {
            return true;
        }
        let due = |(addr, (source, node))| {
            // Break ties by port, so that a range tries the default port on every host first.
            self.due(cx.now, addr).map(|since| (source, since, addr.port(), addr, node))
        };
        let candidates = dial_candidates(cx, discovery);
        let missing = candidates.iter().any(|(addr, (_, node))| self.lacks_link(cx, *addr, *node));
        let mut due: Vec<_> = candidates.into_iter().filter_map(due).collect();
        due.sort_unstable();
        for (source, _, _, addr, node) in due {
            self.dial_if_needed(cx, source, addr, node);
        }
        missing
    }
}

/// All addresses at which this node may find a peer, each with its most trusted source.
fn dial_candidates(cx: &View, discovery: &Discovery) -> DialCandidates {
    let mut candidates = DialCandidates::new();
    if let Some(config) = cx.cluster_config {
        for (node, server) in config.servers.iter().filter(|(id, _)| **id != cx.id()) {
            candidates.insert(server.addresses.node, (AddressSource::Member, Some(*node)));
        }
    }
    let mut add = |source: AddressSource, addr: SocketAddr, node: Option<NodeId>| {
        let known = candidates.entry(addr).or_insert((source, node));
        known.0 = known.0.min(source);
    };
    for (node, sighting) in discovery.dial_candidates(cx.now, cx.identity.cluster) {
        add(AddressSource::Announcement, sighting, Some(node));
    }
    for seed in &cx.options.seeds {
        add(AddressSource::Seed, *seed, None);
    }
    // If a clone of this data directory runs at the recorded address, the two must decide which one
    // stops.
    let listed = cx.cluster_config.and_then(|config| config.servers.get(&cx.id()));
    if let Some(server) = listed {
        add(AddressSource::Member, server.addresses.node, None);
    }
    if let Some(duplicate) = discovery.duplicate_address(cx.now) {
        add(AddressSource::Announcement, duplicate, None);
    }
    // Coordinators named by peers, which this node may not know otherwise.
    for (node, addr) in cx.links.infos().filter_map(|info| info.coordinator) {
        add(AddressSource::Member, addr, Some(node));
    }
    candidates
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::context::LocalNode;

    #[test]
    fn a_failed_seed_is_dialed_again_after_a_backoff() {
        let (mut node, mut dialer) = (LocalNode::fixture(), Dialer::default());
        let seed = SocketAddr::from(([10, 0, 0, 2], 2434));
        node.options.seeds = vec![seed];
        let dials = |dialer: &mut Dialer, node: &mut LocalNode| {
            dialer.dial_missing(&mut node.context(), &Discovery::default());
            node.outputs().len()
        };
        assert_eq!(dials(&mut dialer, &mut node), 1);
        dialer.on_dial_failed(&mut node.context(), seed, DialError::Unreachable);
        assert_eq!(dials(&mut dialer, &mut node), 0);
        node.now = node.now + node.options.timings.redial * 2;
        assert_eq!(dials(&mut dialer, &mut node), 1);
    }
}
