//! The health of the servers: one measure of how long each keeps others waiting.
//!
//! Once per keepalive interval, a server measures its own [delays](gauges) and the round trips on
//! its [links](round_trip), and sends them to its peers. Every node [scores](score) every server
//! from those reports, so that a new coordinator continues where the last one stopped. The
//! coordinator commits the verdict as an [`Impairment`].

mod gauges;
mod outages;
mod report;
mod round_trip;
mod score;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use self::gauges::Gauges;
use self::round_trip::{OVERDUE, RoundTrips};
use self::score::{Measure, Score};
use crate::configuration::{Ailment, Impairment};
use crate::ids::{ClusterId, ConfigVersion, LinkId, NodeId};
use crate::peers::links::Detours;
use crate::raft::Paces;
use crate::time::Time;
use crate::wire::{HEARD_MAX, Packet};
use crate::{Context, Link, Output, View};

pub use gauges::{Stall, Usage};
pub use report::{Delay, HealthReport, OwnDelays, PeerDelays};

/// The padding of a probe. With its headers, it exceeds an Ethernet frame.
const PROBE_BYTES: usize = 1_500;
/// The padding while either end is impaired by its network. A narrow link would otherwise look
/// healthy as soon as the shards have moved.
const BULK_PROBE_BYTES: usize = 16 * 1024;

/// How suitable a server is as a leader. The best is first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Fitness {
    /// Nothing is known against it.
    Healthy,
    /// It is impaired but has not been slow lately, has just had an outage, or needs an impaired server
    /// for its majority.
    OnProbation,
    /// It has been slow lately, or has stopped answering.
    Slow,
    /// It could not be elected, or this node is impaired or needs an impaired server, and so cannot
    /// wait for it to become reachable.
    Unreachable,
}

/// The measurements of this node, the reports of its peers, and the scores of all servers.
#[derive(Default, Debug)]
pub(crate) struct Health {
    gauges: Gauges,
    round_trips: BTreeMap<NodeId, RoundTrips>,
    /// The latest report of each node, including this one, and when it arrived.
    reports: BTreeMap<NodeId, (Time, HealthReport)>,
    scores: BTreeMap<NodeId, Score>,
    /// The silent owners whose shards this node has taken over in this interval.
    replaced: BTreeSet<NodeId>,
    /// This node's impairment in a peer's configuration, which it may be unable to receive.
    told: (Option<ClusterId>, ConfigVersion, Option<Impairment>),
    /// The fitness of each server, and whether the configuration was outdated.
    published: (BTreeMap<NodeId, Fitness>, bool),
    paces: Paces,
}

impl Health {
    pub(crate) fn gauges(&mut self) -> &mut Gauges {
        &mut self.gauges
    }

    /// The latest [`Usage::read_wait`].
    pub(crate) fn read_wait(&self) -> Duration {
        self.gauges.read_wait()
    }

    /// Keeps a pause of this process from counting as a delay of anything else.
    pub(crate) fn discount_pause(&mut self, now: Time, pause: Duration) {
        self.gauges.discount_pause(now, pause);
        self.round_trips.values_mut().for_each(|it| it.discount_pause(now));
    }

    /// Records that `successor` has taken a shard over because its `owner` was silent.
    pub(crate) fn on_replaced(&mut self, cx: &View, owner: NodeId, successor: NodeId) {
        self.replaced.extend((successor == cx.id()).then_some(owner));
        // The shard could otherwise be handed back before this interval ends.
        self.scores.entry(owner).and_modify(|score| score.on_replaced(cx.now, false));
    }

    /// Notices if the server behind `link` has restarted, or has announced its shutdown.
    pub(crate) fn observe_process(&mut self, now: Time, link: &Link) {
        let round_trips = self.round_trips.entry(link.peer).or_default();
        if let Some(restart) = round_trips.follow_process(link) {
            let score = self.scores.entry(link.peer).or_insert_with(|| Score::new(now));
            score.on_restart(now, restart);
        }
        if link.info.as_ref().is_some_and(|info| info.leaving) {
            round_trips.on_stopping();
        }
    }

    /// Ends an interval: takes the samples, sends them with the next probes, and updates the scores
    /// that no report has. `log` is when the oldest pending write was issued.
    pub(crate) fn end_interval(&mut self, cx: &mut Context, log: Option<Time>, engines: Stall) {
        let (now, me, floor) = (cx.now, cx.id(), floor_ms(cx));
        self.round_trips.retain(|node, _| cx.is_server(*node));
        self.scores.retain(|node, _| cx.is_server(*node));
        self.reports.retain(|_, (at, _)| now.since(*at) < interval(cx) * 5 / 2);
        let replaced = std::mem::take(&mut self.replaced);
        let Some(config) = cx.cluster_config else { return };

        let own = self.gauges.sample(now, log, engines);
        let (mut peers, mut probes) = (Vec::new(), Vec::new());
        for node in config.servers.keys().copied().filter(|node| *node != me) {
            let link = cx.links.usable(node).and_then(|id| Some((id, cx.links.all.get(&id)?)));
            link.into_iter().for_each(|(_, link)| self.observe_process(now, link));
            let round_trips = self.round_trips.entry(node).or_default();
            let theirs = self.reports.get(&node).map(|(_, report)| report);
            let return_trip = theirs
                .and_then(|report| report.peer(me)?.round_trip)
                .filter(|it| it.worst_ms >= floor);
            let theirs = theirs.map(|report| report.own);
            let is_busy = own.is_busy || theirs.is_some_and(|theirs| theirs.is_busy);
            let round_trip = round_trips.sample(now, interval(cx), link, is_busy);
            probes.extend(link.map(|(id, _)| (node, id, round_trips.begin_probe(now, id))));
            let own = theirs.filter(|theirs| theirs.worst_ms >= floor);
            let was_replaced = replaced.contains(&node);
            if round_trip.is_some() || own.is_some() || was_replaced {
                peers.push(PeerDelays { node, round_trip, own, return_trip, was_replaced });
            }
        }
        let linked = self.round_trips.iter().filter(|(node, _)| cx.peer(**node).is_connected);
        let expected = linked.map(|(node, it)| (*node, it.expected()));
        self.paces = Paces::new(cx.options.timings.election_min, expected);
        peers.truncate(HEARD_MAX);
        let report = HealthReport { own, peers };
        for (node, link, is_probe) in probes {
            let is_narrow =
                |node| self.impairment(cx, node).is_some_and(|it| it.ailment == Ailment::Network);
            let bytes =
                if is_narrow(node) || is_narrow(me) { BULK_PROBE_BYTES } else { PROBE_BYTES };
            let padding = vec![0; if is_probe { bytes } else { 0 }].into();
            cx.send_packet(link, &Packet::Probe { report: report.clone(), padding });
        }
        self.reports.insert(me, (now, report));

        for node in config.servers.keys().copied() {
            let has_reported = |(at, _): &(Time, _)| now.since(*at) <= interval(cx) * 5 / 4;
            if node == me
                || replaced.contains(&node)
                || !self.reports.get(&node).is_some_and(has_reported)
            {
                self.update_score(cx, node);
            }
        }
        // A slow server has to be compared with the others, even if those are idle.
        let is_needed = self.impairment(cx, me).is_some()
            || self.reports.values().any(|(_, report)| report.own.worst_ms >= floor);
        if self.gauges.begin_probe(now, is_needed) {
            cx.out.push_back(Output::ProbeStorage);
        }
    }

    /// Handles a peer's report, and answers it if it is a probe.
    pub(crate) fn on_probe(
        &mut self,
        cx: &mut Context,
        (link, peer): (LinkId, NodeId),
        report: HealthReport,
        is_padded: bool,
    ) {
        if is_padded {
            cx.send_packet(link, &Packet::Echo);
        }
        if cx.is_server(peer) {
            // The next report no longer names them, and they may send none of their own before it.
            let replaced = report.peers.iter().filter(|it| it.was_replaced).map(|it| it.node);
            let nodes: Vec<NodeId> =
                replaced.filter(|node| cx.is_server(*node)).chain([peer]).collect();
            self.reports.insert(peer, (cx.now, report));
            nodes.into_iter().for_each(|node| self.update_score(cx, node));
        }
    }

    /// Handles the answer to a probe. Returns whether that was overdue.
    pub(crate) fn on_echo(&mut self, now: Time, link: LinkId, peer: NodeId) -> bool {
        self.round_trips.get_mut(&peer).is_some_and(|it| it.on_echo(now, link))
    }

    /// Records how the configuration of a peer in this cluster lists this node. Returns whether that
    /// has changed.
    pub(crate) fn on_told(&mut self, cx: &View, told: (ConfigVersion, Option<Impairment>)) -> bool {
        let (cluster, version, before) = self.told;
        if cluster != cx.identity.cluster || told.0 > version {
            self.told = (cx.identity.cluster, told.0, told.1);
        }
        self.told.2 != before
    }

    /// The verdict on this node in a peer's configuration, if that is later than its own.
    pub(crate) fn later_verdict(&self, cx: &View) -> Option<Option<Impairment>> {
        let (cluster, version, impairment) = self.told;
        (cluster == cx.identity.cluster && version > cx.config_version()).then_some(impairment)
    }

    /// The committed verdict on `node`.
    pub(crate) fn impairment(&self, cx: &View, node: NodeId) -> Option<Impairment> {
        self.later_verdict(cx).filter(|_| node == cx.id()).unwrap_or_else(|| cx.impairment(node))
    }

    /// Whether clients should prefer even a server on probation to this one: it is impaired and still
    /// slow, it has not received its verdict with the configuration, or it has several peers and none
    /// answers.
    pub(crate) fn should_be_avoided(&self, cx: &View) -> bool {
        let is_cut_off =
            self.round_trips.len() > 1 && self.round_trips.values().all(RoundTrips::is_silent);
        let is_only_told =
            self.impairment(cx, cx.id()).is_some() && cx.impairment(cx.id()).is_none();
        is_cut_off || is_only_told || self.fitness(cx, cx.id()) == Fitness::Slow
    }

    /// The verdict that the configuration should have on `node`.
    pub(crate) fn verdict(&self, cx: &View, node: NodeId) -> Option<Impairment> {
        let current = cx.impairment(node);
        let first_probation = cx.options.timings.max_no_heartbeat;
        self.scores.get(&node).map_or(current, |it| it.verdict(cx.now, current, first_probation))
    }

    /// Why this node suspects `node`, whether or not there is a verdict.
    pub(crate) fn suspicion(&self, node: NodeId) -> Option<Ailment> {
        self.scores.get(&node).filter(|score| score.is_suspect()).map(Score::ailment)
    }

    /// This node's opinion of `node`. It gives up work only after a committed verdict, but does not
    /// wait for one before it stops passing work to another.
    pub(crate) fn fitness(&self, cx: &View, node: NodeId) -> Fitness {
        let (me, is_impaired) = (cx.id(), self.impairment(cx, node).is_some());
        let is_held_up = || self.impairment(cx, me).is_some() || self.needs_impaired_peer(cx, me);
        if node != me && !cx.peer(node).is_answering && is_held_up() {
            return Fitness::Unreachable;
        }
        if self.reaches_majority(cx, node) == Some(false)
            && self.reaches_majority(cx, me) == Some(true)
        {
            return Fitness::Unreachable;
        }
        let score = self.scores.get(&node);
        match (score.is_some_and(Score::is_suspect), is_impaired) {
            (true, _) if is_impaired || node != me => Fitness::Slow,
            (_, true) => Fitness::OnProbation,
            _ if node != me && score.is_some_and(Score::delays_failback) => Fitness::OnProbation,
            // Its round trip exceeds the election timeout, so a handover would stop writes for seconds.
            _ if self.paces.of(node) > 2 => Fitness::OnProbation,
            _ if self.needs_impaired_peer(cx, node) => Fitness::OnProbation,
            (_, false) => Fitness::Healthy,
        }
    }

    pub(crate) fn paces(&self) -> &Paces {
        &self.paces
    }

    /// Whether anything by which leaders are chosen has changed since the last call.
    pub(crate) fn has_fitness_changed(&mut self, cx: &View) -> bool {
        let all = servers(cx).map(|node| (node, self.fitness(cx, node)));
        let unfit = all.filter(|(_, fitness)| *fitness != Fitness::Healthy).collect();
        let current = (unfit, self.later_verdict(cx).is_some());
        std::mem::replace(&mut self.published, current) != self.published
    }

    /// The servers without a working link, and the peers through which they can be reached.
    pub(crate) fn detours(&self, cx: &View) -> Detours {
        let overdue = self.round_trips.iter().filter(|(_, it)| it.is_overdue());
        let overdue: BTreeSet<NodeId> = overdue.map(|(node, _)| *node).collect();
        let is_direct = |node: &NodeId| cx.links.usable(*node).is_some() && !overdue.contains(node);
        let relay_to = |target: NodeId| {
            let peers = self.reports.iter().filter(|(peer, _)| is_direct(peer));
            let delays = peers.filter_map(|(peer, (_, report))| {
                let onward = report.peer(target)?.round_trip?.worst_ms;
                let first = report::millis(self.round_trips.get(peer)?.expected());
                // A relay also serves reads, and its verdict may not reach this node.
                let rank = (self.fitness(cx, *peer), first + onward);
                (onward < report::millis(OVERDUE)).then_some((rank, *peer))
            });
            Some((target, delays.min()?.1))
        };
        let targets = servers(cx).filter(|node| *node != cx.id() && !is_direct(node));
        let relays = targets.filter_map(relay_to).collect();
        Detours { overdue, relays }
    }

    /// Whether `node` has working links to a majority of the servers, if it has reported lately.
    fn reaches_majority(&self, cx: &View, node: NodeId) -> Option<bool> {
        let (_, report) = self.reports.get(&node)?;
        let reached = report.peers.iter().filter(|peer| peer.round_trip.is_some()).count();
        Some(report.peers.len() == HEARD_MAX || reached >= cx.cluster_config?.servers.len() / 2)
    }

    /// Whether `node` would wait for an impaired peer to commit, while another server has a healthy
    /// majority. That may include `node`, if both report that their link works.
    fn needs_impaired_peer(&self, cx: &View, node: NodeId) -> bool {
        let reached = |from: NodeId| {
            let peers = self.reports.get(&from).into_iter().flat_map(|(_, report)| &report.peers);
            peers.filter(|peer| peer.round_trip.is_some()).map(|peer| peer.node)
        };
        let is_healthy = |other: &NodeId| *other != node && cx.impairment(*other).is_none();
        let has_majority = |from| {
            let is_linked = cx.impairment(node).is_none() && reached(node).any(|it| it == from);
            let counts = |it: &NodeId| is_healthy(it) || *it == node && is_linked;
            reached(from).filter(counts).count() >= servers(cx).count() / 2
        };
        !reached(node).all(|peer| is_healthy(&peer))
            && !has_majority(node)
            && servers(cx).filter(is_healthy).any(has_majority)
    }

    fn update_score(&mut self, cx: &View, node: NodeId) {
        let measure = self.measure(cx, node);
        let typical = || {
            let others = servers(cx).filter(|other| *other != node);
            lower_median(others.filter_map(|it| Some(self.measure(cx, it)?.worst_ms)))
        };
        let is_slow = measure.is_some_and(|measure| measure.is_outlier(floor_ms(cx), typical));
        let mut opinions = self.reports.values().filter_map(|(_, report)| report.peer(node));
        let was_replaced = opinions.any(|it| it.was_replaced);
        let is_at_fault = was_replaced && typical().is_some_and(|typical| typical < floor_ms(cx));
        let score = self.scores.entry(node).or_insert_with(|| Score::new(cx.now));
        score.update(
            (cx.now, &cx.options.timings),
            measure.map(|it| (it, is_slow)),
            cx.impairment(node),
        );
        if was_replaced {
            score.on_replaced(cx.now, is_at_fault);
        }
    }

    /// The delays of `node` according to the recent reports, if any.
    fn measure(&self, cx: &View, node: NodeId) -> Option<Measure> {
        let report_of = |node: NodeId| self.reports.get(&node).map(|(_, report)| report);
        let relayed = || self.reports.values().find_map(|(_, report)| report.peer(node)?.own);
        let own = report_of(node).map(|report| report.own).or_else(relayed);
        let round_trip = |from, to| match report_of(from) {
            Some(report) => report.peer(to)?.round_trip,
            None => report_of(to)?.peer(from)?.return_trip,
        };
        let links = servers(cx).filter_map(|other| {
            [round_trip(node, other), round_trip(other, node)]
                .into_iter()
                .flatten()
                .reduce(Delay::max)
        });
        // A slow link is slow at both ends, so only a server with mostly slow links is at fault.
        let links: Vec<Delay> = links.collect();
        let network = lower_median(links.iter().map(|link| link.ms))
            .zip(lower_median(links.iter().map(|link| link.worst_ms)));
        let network = network.map(|(ms, worst_ms)| Delay { ms, worst_ms });
        (own.is_some() || network.is_some())
            .then(|| Measure::new(own.unwrap_or_default(), network.unwrap_or_default()))
    }
}

fn servers<'a>(cx: &View<'a>) -> impl Iterator<Item = NodeId> + use<'a> {
    cx.cluster_config.into_iter().flat_map(|config| config.servers.keys().copied())
}

fn interval(cx: &View) -> Duration {
    cx.options.timings.keepalive_interval()
}

/// A delay of less than a heartbeat interval is never ill health.
fn floor_ms(cx: &View) -> u32 {
    report::millis(cx.options.timings.heartbeat)
}

fn lower_median(values: impl Iterator<Item = u32>) -> Option<u32> {
    let mut values: Vec<u32> = values.collect();
    let middle = values.len().checked_sub(1)? / 2;
    Some(*values.select_nth_unstable(middle).1)
}
