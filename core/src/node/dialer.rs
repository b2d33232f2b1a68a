//! Decides which addresses to dial and when, with backoff and concurrency limits.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use super::context::{Context, View};
use super::discovery::Discovery;
use super::{DialError, Event, Output, State};
use crate::ids::NodeId;
use crate::time::Time;

/// The maximum number of tracked addresses; the one due longest ago is evicted. Larger than any
/// seed list, so that no seed is evicted before all were tried.
const ADDRESSES_MAX: usize = 8192;
/// The maximum number of concurrent dials to seeds. A seed range may expand to thousands of unused
/// addresses, each taking seconds to time out.
const LISTED_MAX: usize = 256;
/// The maximum number of concurrent dials to addresses from announcements, which are
/// unauthenticated.
const ANNOUNCED_MAX: usize = 64;
/// The maximum backoff, per seed in the list, for an address that never responded. It keeps the
/// dial rate independent of the list's length.
const PER_LISTED: Duration = Duration::from_millis(25);
/// How long a failed handshake counts as recent.
const REFUSAL: Duration = Duration::from_secs(5);
/// The backoff for an address that led to this node itself. It is retried because a load-balanced
/// address may lead to another node next time.
const MYSELF: Duration = Duration::from_secs(10);

/// Where an address came from, most trusted first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Word {
    /// The cluster configuration or an authenticated peer.
    Member,
    /// The seed list.
    List,
    /// A multicast announcement.
    Datagram,
}

impl Word {
    /// The maximum number of concurrent dials to addresses from this source.
    fn dials_max(self) -> usize {
        match self {
            Self::Member => usize::MAX,
            Self::List => LISTED_MAX,
            Self::Datagram => ANNOUNCED_MAX,
        }
    }
}

/// Addresses to dial, each with its source and the node expected there.
type Wanted = BTreeMap<SocketAddr, (Word, Option<NodeId>)>;

#[derive(Clone, Copy, Debug)]
struct Target {
    next: Time,
    /// The current backoff; zero if the last attempt did not fail.
    wait: Duration,
    /// The address source of the dial in flight, if any.
    dialing: Option<Word>,
    first: Option<Time>,
    /// The node that last responded at this address.
    node: Option<NodeId>,
    /// When the handshake last failed.
    refused: Option<Time>,
    /// Whether the address last led to this node itself.
    myself: bool,
}

#[derive(Default, Debug)]
pub(super) struct Dialer {
    targets: BTreeMap<SocketAddr, Target>,
    /// The number of dials in flight per source.
    under_way: BTreeMap<Word, usize>,
    /// When each inbound handshake failed.
    refused_peers: BTreeMap<SocketAddr, Time>,
}

impl Dialer {
    /// The node that last responded at `addr`.
    pub(super) fn node_at(&self, addr: SocketAddr) -> Option<NodeId> {
        self.targets.get(&addr)?.node
    }

    fn target(&mut self, addr: SocketAddr) -> &mut Target {
        if self.targets.len() >= ADDRESSES_MAX && !self.targets.contains_key(&addr) {
            let idle = self.targets.iter().filter(|(_, t)| t.dialing.is_none());
            let oldest = idle.min_by_key(|(_, t)| t.next).map(|(a, _)| *a);
            oldest.map(|a| self.targets.remove(&a));
        }
        self.targets.entry(addr).or_insert(Target {
            next: Time::ZERO,
            wait: Duration::ZERO,
            dialing: None,
            first: None,
            node: None,
            refused: None,
            myself: false,
        })
    }

    fn begin(&mut self, now: Time, addr: SocketAddr, word: Word) {
        *self.under_way.entry(word).or_default() += 1;
        let target = self.target(addr);
        debug_assert_eq!(target.dialing, None, "only one dial per address may be in flight");
        target.dialing = Some(word);
        target.first.get_or_insert(now);
    }

    /// Records that the dial to `addr` is no longer in flight.
    fn answered(&mut self, addr: SocketAddr) -> &mut Target {
        if let Some(word) = self.target(addr).dialing.take() {
            let under_way = self.under_way.entry(word).or_default();
            *under_way = under_way.saturating_sub(1);
        }
        self.target(addr)
    }

    fn has_room(&self, word: Word) -> bool {
        self.under_way.get(&word).is_none_or(|under_way| *under_way < word.dials_max())
    }

    /// Since when a dial to `addr` has been due; `None` during backoff or while one is in flight.
    fn due(&self, now: Time, addr: SocketAddr) -> Option<Time> {
        let Some(target) = self.targets.get(&addr) else { return Some(Time::ZERO) };
        (target.dialing.is_none() && target.next <= now).then_some(target.next)
    }

    /// Whether a dial to `addr` has finished, or has been in flight for at least `moment`.
    fn was_tried(&self, now: Time, addr: SocketAddr, moment: Duration) -> bool {
        self.targets.get(&addr).is_some_and(|target| {
            let long_ago = |first: Time| target.dialing.is_none() || now.since(first) >= moment;
            target.first.is_some_and(long_ago)
        })
    }

    pub(super) fn reached(&mut self, addr: SocketAddr, node: NodeId) {
        let target = self.answered(addr);
        target.node = Some(node);
        target.refused = None;
        target.myself = false;
    }

    /// Records that a process with this node's id runs at `addr`. The address is redialled slowly,
    /// because another server may replace that process.
    pub(super) fn met_twin(&mut self, now: Time, addr: SocketAddr, first: Duration) {
        let target = self.answered(addr);
        target.refused = None;
        target.myself = false;
        target.wait = first * 8;
        target.next = now + target.wait;
    }

    /// Schedules a redial after an outbound link, open since `up`, closed. A long-lived link is
    /// redialled immediately; a short-lived one counts as a failure and increases the backoff.
    pub(super) fn lost(&mut self, now: Time, addr: SocketAddr, up: Time, first: Duration) {
        let target = self.target(addr);
        target.wait = if now.since(up) >= first * 8 {
            Duration::ZERO
        } else if target.wait.is_zero() {
            first
        } else {
            (target.wait * 2).min(first * 8)
        };
        target.next = now + target.wait;
    }

    pub(super) fn has_failed(&self, addr: SocketAddr) -> bool {
        self.targets.get(&addr).is_some_and(|t| !t.wait.is_zero())
    }

    /// Whether `addr` is known to lead to this node.
    pub(super) fn is_myself(&self, addr: SocketAddr) -> bool {
        self.targets.get(&addr).is_some_and(|target| target.myself)
    }

    /// Addresses with a recently failed handshake, inbound or outbound.
    pub(super) fn refused(&self, now: Time) -> Vec<SocketAddr> {
        let recent = |at: Time| now.since(at) < REFUSAL;
        let dialed = self.targets.iter().filter(|(_, t)| t.refused.is_some_and(recent));
        let came = self.refused_peers.iter().filter(|(_, at)| recent(**at));
        dialed.map(|(a, _)| *a).chain(came.map(|(a, _)| *a)).take(64).collect()
    }

    /// Whether an outbound handshake failed recently.
    pub(super) fn was_refused(&self, now: Time) -> bool {
        self.targets.values().any(|t| t.refused.is_some_and(|at| now.since(at) < REFUSAL))
    }

    /// Dials `addr`, where a trusted source expects `node`, unless a link exists or backoff
    /// applies.
    pub(super) fn want(&mut self, cx: &mut Context<'_>, addr: SocketAddr, node: Option<NodeId>) {
        self.want_on(cx, Word::Member, addr, node);
    }

    fn want_on(
        &mut self,
        cx: &mut Context<'_>,
        word: Word,
        addr: SocketAddr,
        node: Option<NodeId>,
    ) {
        let now = cx.now;
        let due = self.due(now, addr).is_some() && self.has_room(word);
        if due && self.is_missing(cx, addr, node) {
            self.begin(now, addr, word);
            cx.out.push_back(Output::Dial { addr });
        }
    }

    /// Whether `addr` may lead to a peer that this node has no link to.
    fn is_missing(&self, cx: &View<'_>, addr: SocketAddr, node: Option<NodeId>) -> bool {
        if addr == cx.config.addresses.node || addr.port() == 0 {
            return false;
        }
        let linked = |peer: NodeId| cx.links.any(peer);
        let known = self.targets.get(&addr);
        let there = node.or(known.and_then(|t| t.node));
        if there.is_some_and(linked) || there == Some(cx.id()) {
            return false;
        }
        // Another node may be connected from that address, such as a wiped server with a new id.
        let mut usable = cx.links.all.values().filter(|link| link.usable());
        !usable.any(|l| l.hello.as_ref().is_some_and(|h| h.addresses.node == addr))
    }

    /// Whether any seed has not been tried yet.
    pub(super) fn has_untried_seeds(&self, cx: &View<'_>) -> bool {
        let moment = cx.config.timings.redial;
        let mut seeds = cx.config.seeds.iter();
        seeds.any(|seed| !self.was_tried(cx.now, *seed, moment) && self.is_missing(cx, *seed, None))
    }

    pub(super) fn on_dial_failed(
        &mut self,
        cx: &mut Context<'_>,
        addr: SocketAddr,
        error: DialError,
    ) {
        let (now, first) = (cx.now, cx.config.timings.redial);
        let slow = cx.state == State::Member;
        let spread = cx.random(first / 2);
        let listed = u32::try_from(cx.config.seeds.len()).unwrap_or(u32::MAX);
        let known = self.target(addr).dialing == Some(Word::Member);
        let target = self.answered(addr);
        let wait = if target.wait.is_zero() { first } else { target.wait * 2 };
        let most = if slow { first * 8 } else { first * 4 };
        let most = match known || target.node.is_some() {
            true => most,
            false => most.max(PER_LISTED.saturating_mul(listed)),
        };
        target.wait = wait.min(most);
        target.next = now + target.wait + spread;
        match error {
            DialError::Unreachable => {}
            DialError::Myself => {
                target.myself = true;
                target.wait = MYSELF;
                target.next = now + target.wait + spread;
            }
            DialError::Refused => {
                target.refused = Some(now);
                target.wait = first * 8;
                target.next = now + target.wait + spread;
                cx.counters.refused += 1;
                cx.out.push_back(Output::Event(Event::Refused { peer: addr }));
            }
        }
    }

    pub(super) fn on_peer_refused(&mut self, cx: &mut Context<'_>, from: SocketAddr) {
        cx.counters.refused += 1;
        let now = cx.now;
        self.refused_peers.retain(|_, at| now.since(*at) < REFUSAL);
        if self.refused_peers.len() < 64 {
            self.refused_peers.insert(from, now);
        }
        cx.out.push_back(Output::Event(Event::Refused { peer: from }));
    }

    /// Dials unconnected peers that are due, most trusted source first, then longest waiting.
    /// Returns whether any peer is unconnected, even if it is not due.
    pub(super) fn dial_missing(&mut self, cx: &mut Context<'_>, discovery: &Discovery) -> bool {
        if !cx.identity.started() {
            return true;
        }
        let now = cx.now;
        let due = |(addr, (word, node))| {
            // Break ties by port, so that a range tries the default port on every host first.
            self.due(now, addr).map(|since| (word, since, addr.port(), addr, node))
        };
        let wanted = wanted(cx, discovery);
        let missing = wanted.iter().any(|(addr, (_, node))| self.is_missing(cx, *addr, *node));
        let mut due: Vec<_> = wanted.into_iter().filter_map(due).collect();
        due.sort_unstable();
        for (word, _, _, addr, node) in due {
            self.want_on(cx, word, addr, node);
        }
        missing
    }
}

fn wanted(cx: &View<'_>, discovery: &Discovery) -> Wanted {
    let me = cx.id();
    let mut wanted = Wanted::new();
    if let Some(document) = cx.document {
        for (node, server) in document.servers.iter().filter(|(id, _)| **id != me) {
            wanted.insert(server.addresses.node, (Word::Member, Some(*node)));
        }
    }
    let mut add = |word: Word, addr: SocketAddr, node: Option<NodeId>| {
        let known = wanted.entry(addr).or_insert((word, node));
        known.0 = known.0.min(word);
    };
    for (node, sighting) in discovery.worth_dialing(cx.identity.cluster) {
        add(Word::Datagram, sighting, Some(node));
    }
    for seed in &cx.config.seeds {
        add(Word::List, *seed, None);
    }
    // If a clone of this data directory runs at the recorded address, the two must decide which one
    // stops.
    let listed = cx.document.and_then(|document| document.servers.get(&me));
    if let Some(server) = listed {
        add(Word::Member, server.addresses.node, None);
    }
    if let Some(twin) = discovery.twin {
        add(Word::Datagram, twin, None);
    }
    // Coordinators named by peers, which this node may not know otherwise.
    for (_, info) in cx.links.peers().values() {
        if let Some((node, addr)) = info.coordinator {
            add(Word::Member, addr, Some(node));
        }
    }
    wanted
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::tests::fixture::Fixture;

    #[test]
    fn a_failed_seed_is_dialed_again_after_a_backoff() {
        let (mut node, mut dialer) = (Fixture::new(), Dialer::default());
        let seed = SocketAddr::from(([10, 0, 0, 2], 2434));
        node.config.seeds = vec![seed];
        let dials = |dialer: &mut Dialer, node: &mut Fixture| {
            dialer.dial_missing(&mut node.context(), &Discovery::default());
            node.outputs().len()
        };
        assert_eq!(dials(&mut dialer, &mut node), 1);
        dialer.on_dial_failed(&mut node.context(), seed, DialError::Unreachable);
        assert_eq!(dials(&mut dialer, &mut node), 0);
        node.now = node.now + node.config.timings.redial * 2;
        assert_eq!(dials(&mut dialer, &mut node), 1);
    }
}
