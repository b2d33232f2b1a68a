//! Finds the servers that are much slower than the others, so that they stop leading.
//!
//! Raft replaces a leader that is silent. One with a hung disk, a starved process or a lossy link
//! still sends heartbeats, and so would keep its shards and delay every write. This module detects
//! such a server. The times below are those of the default timings.
//!
//! # From a measurement to its effects
//!
//! 1. **Measurement.** Once per keepalive interval (500 ms), `review_health` in `advance.rs` calls
//!    [`Health::end_interval`]. The server samples its waits for its processor and its storage
//!    (`gauges.rs`), and the round trip to each peer (`round_trip.rs`). The raw values come from
//!    `cluster.rs` (late timers, log writes, `Input::Usage`, `Input::StorageProbed`) and from the
//!    host (`Replicas::stall`).
//! 2. **Report.** It sends the samples to every other server as a [`HealthReport`] (`report.rs`) in
//!    a `Packet::Probe`. The same packet measures the next round trip.
//! 3. **Score.** Every node, not only the coordinator, combines the recent reports into one
//!    [`Sample`] per server. The server is *slow* if its delay is at least a heartbeat interval and
//!    four times that of a typical other server. Its [`Score`] (`score.rs`) adds up the time for
//!    which it is slow, and jumps to the maximum at a repeated crash or loss of a shard
//!    (`outages.rs`). At 1 s the server is *doubted*, and its peers stop passing work to it.
//! 4. **Verdict.** At 2.5 s, [`Health::verdict`] returns an [`Impairment`], which
//!    `reconcile_health` in `control/coordinator.rs` commits as `ConfigCommand::SetImpairment`. A
//!    new coordinator has scores of its own, and so continues where the last one stopped. Without a
//!    coordinator, no verdict changes. Peers also tell a server its verdict directly, in case it
//!    cannot receive the log ([`Health::on_peer_verdict`]).
//! 5. **Probation.** The coordinator lifts the verdict once the server has been measured for the
//!    whole of [`Impairment::probation`] without being doubted: 5 s at first, and twice as long
//!    after each relapse. A graceful restart lifts it too.
//! 6. **Effects.** Each node combines verdicts and scores into a [`Fitness`] per server. An
//!    impaired server hands over the coordinator's role (`choose_transferee` in
//!    `control/coordinator.rs`) and its shards (`catalog/shard_ref.rs`, and
//!    `shards/policy.rs` in `quorate-node`), gets no new copies (`catalog/placement`), and is
//!    avoided by clients ([`Health::should_be_avoided`]). `quorate-node` also routes requests
//!    around it (`node/shards/sql_router/`) and names it in its status (`node/status/`).
//!
//! # Constraints
//!
//! * **Health never affects safety.** A verdict changes who is preferred as a leader. It removes no
//!   vote, copy or server, and an impaired server still leads if no other can. A wrong verdict
//!   therefore costs only handovers. Test: `unhealthy_dynamic_server_keeps_its_vote`.
//! * **Slowness is relative.** If all servers are slow, for example on shared storage, a handover
//!   would only add a pause. So every delay is measured twice. A server is *accused* by its delay
//!   in the last interval, less what its own work explains. It is *compared with* the others'
//!   `worst_ms`: their longest delay of any kind in three intervals, explained or not. A delay that
//!   all share raises that baseline as much as the accusation, and so blames none. Every kind of
//!   delay that can accuse a server must therefore enter `worst_ms` too. Only repeated crashes
//!   count without a comparison. Test: `nothing_moves_when_all_servers_are_slow`.
//! * **Load is not ill health.** Work follows the shards. If it counted, each new owner would be
//!   impaired in turn. Test: `disk_that_the_server_keeps_busy_is_not_ill_health`.
//! * **A fault must stay measurable on an idle server.** Otherwise the handover would hide it, the
//!   probation would end, and the shards would return. The storage probes and the padding of the
//!   network probes exist for that.
//! * **Prefer a delay to a flag.** A cause that makes a server late, such as swapping, should be
//!   reported as the time that it costs, so that the comparison and the excuse for load apply to
//!   it. What excuses it is the share that the server's own work explains, as `gauges.rs` computes
//!   for the processor and the disk. A cause that would follow the shards to any server, and has no
//!   such measure, must not lead to a verdict. A fact that is bad whatever the others do is not a
//!   measurement: crashes bypass the score in `outages.rs`, and a full disk is a field of the
//!   server.
//! * **One outage does not impair a server.** Elections and the failure detector deal with that. A
//!   silent server has no sample, so its score stands still and its probation does not run.
//! * **Scores are local and volatile.** They differ between nodes and are lost in a restart, so
//!   `configuration::apply` must never read one. It only stores the verdict in the command. The
//!   thresholds and rules of this module can therefore differ between releases without a gate.
//! * **Reports and verdicts are formats.** A node cannot decode a field or a variant that it does
//!   not know. A new field of a report, and a new [`Ailment`], must be appended to its type and
//!   written only once `Configuration::cluster_version` has reached a gate; see `version.rs` in
//!   `quorate-raft`. Until then the field must keep its default, which must mean "no delay" and
//!   which `#[serde(default, skip_serializing_if = "quorate_codec::is_default")]` leaves out of the
//!   encoding, and [`Health::verdict`] must return only the earlier ailments. The writers have to
//!   check that themselves: `check_gate` does not look into `SetImpairment`. The previous release
//!   would drop such a report, and stop at such a log entry. An ailment also travels in snapshots
//!   of the configuration, in `Hello` and `PeerInfo`, and in the conditions of `quorate-node`.
//! * **Reports may be missing or stale.** No rule may wait for the report of a particular server,
//!   and a report expires after about three intervals.

mod gauges;
mod outages;
mod report;
mod round_trip;
mod score;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use self::gauges::Gauges;
use self::round_trip::{OVERDUE, RoundTrips};
use self::score::{Sample, Score};
use crate::configuration::{Ailment, Impairment};
use crate::ids::{ClusterId, ConfigVersion, LinkId, NodeId};
use crate::peers::links::RelayRoutes;
use crate::raft::{Paces, Raft};
use crate::time::Time;
use crate::wire::{HEARD_MAX, Packet, PeerInfo};
use crate::{Context, Link, Output, View};

pub use gauges::{Stall, Usage};
pub use report::HealthReport;
pub(crate) use report::{Delay, PeerDelays};

/// The padding of a probe. With its headers, it exceeds an Ethernet frame, so a path that loses
/// only large packets loses the probe too. Test:
/// `server_that_loses_large_packets_is_named_steadily_by_every_node`.
const PROBE_BYTES: usize = 1_500;
/// The padding while either end is impaired by its network. A narrow link would otherwise look
/// healthy as soon as the shards have moved.
const BULK_PROBE_BYTES: usize = 16 * 1024;
/// The highest pace of a healthy server. A pace of *n* means that *n* minimum election timeouts
/// span two round trips, so above 2 a single round trip exceeds that timeout.
const HEALTHY_PACE_MAX: u32 = 2;

/// A server's impairment, if any, in the configuration with this version.
type Verdict = (ConfigVersion, Option<Impairment>);

/// How suitable a server is as a leader, in one node's opinion. The best is first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Fitness {
    /// Nothing is known against it.
    Healthy,
    /// It is impaired but has not been slow lately, has just had an outage, has a very long round
    /// trip, needs an impaired server for its majority, or cannot follow the configuration.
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
    pub gauges: Gauges,
    round_trips: BTreeMap<NodeId, RoundTrips>,
    /// The latest report of each node, including this one, and when it arrived.
    reports: BTreeMap<NodeId, (Time, HealthReport)>,
    scores: BTreeMap<NodeId, Score>,
    /// The silent owners whose shards this node has taken over in this interval.
    replaced: BTreeSet<NodeId>,
    /// This node's impairment in the latest configuration that a peer has described to it, with the
    /// cluster and the version of that configuration.
    peer_verdict: (Option<ClusterId>, Verdict),
    /// The state of the last notice to the host: the servers that are not healthy, and whether a
    /// peer had a later configuration.
    published: (BTreeMap<NodeId, Fitness>, bool),
    /// The factors by which the Raft timeouts for each peer are stretched.
    pub paces: Paces,
}

impl Health {
    /// Keeps a pause of this process from counting as a delay of anything else.
    pub(crate) fn discount_pause(&mut self, now: Time, pause: Duration) {
        self.gauges.discount_pause(now, pause);
        self.round_trips.values_mut().for_each(|it| it.discount_pause(now));
    }

    /// Records that `new_owner` has taken a shard over because its `owner` was silent.
    pub(crate) fn on_replaced(&mut self, cx: &View, owner: NodeId, new_owner: NodeId) {
        // Only the new owner reports the loss, so that it is counted from one source.
        self.replaced.extend((new_owner == cx.id()).then_some(owner));
        // Delay the failback at once, or the shard could be handed back before this interval ends.
        // Whether the owner is at fault is decided later, in `update_score`.
        self.scores.entry(owner).and_modify(|score| score.on_replaced(cx.now, false));
    }

    /// Notices if the server behind `link` has restarted, or has announced its shutdown.
    pub(crate) fn observe_process(&mut self, now: Time, link: &Link) {
        let round_trips = self.round_trips.entry(link.peer).or_default();
        if let Some(restart) = round_trips.follow_process(link) {
            let score = self.scores.entry(link.peer).or_insert_with(|| Score::new(now));
            score.on_restart(now, restart);
        }
        round_trips.is_stopping |= link.is_leaving();
    }

    /// Ends an interval: takes the samples, sends them with the next probes, and updates the scores
    /// that no arriving report has updated. `log` is when the oldest pending log write was issued.
    pub(crate) fn end_interval(&mut self, cx: &mut Context, log: Option<Time>, engines: Stall) {
        let (now, me, floor) = (cx.now, cx.id(), floor_ms(cx));
        let interval = cx.options.timings.keepalive_interval();
        self.round_trips.retain(|node, _| cx.is_server(*node));
        self.scores.retain(|node, _| cx.is_server(*node));
        // Two and a half intervals outlast one lost report, even if the next is a little late.
        self.reports.retain(|_, (at, _)| now.since(*at) < interval * 5 / 2);
        let replaced = std::mem::take(&mut self.replaced);
        let Some(config) = cx.cluster_config else { return };

        let own = self.gauges.sample(now, log, engines);
        let (mut peers, mut probes) = (Vec::new(), Vec::new());
        for node in config.servers.keys().copied().filter(|node| *node != me) {
            if let Some(link) = cx.links.primary_link(node) {
                self.observe_process(now, link);
            }
            let theirs = self.reports.get(&node).map(|(_, report)| report);
            let is_busy = own.is_busy || theirs.is_some_and(|it| it.own.is_busy);
            let round_trips = self.round_trips.entry(node).or_default();
            let round_trip = round_trips.sample(cx, node, is_busy);
            if let Some(link) = cx.links.usable(node) {
                probes.push((node, link, round_trips.begin_probe(now, link)));
            }
            // Pass on the peer's own measurements, because the coordinator may have no link to it.
            // Those below the floor accuse no server, and are left out.
            let own = theirs.map(|it| it.own).filter(|it| it.worst_ms >= floor);
            let return_trip = theirs.and_then(|it| it.peer(me)?.round_trip);
            let return_trip = return_trip.filter(|it| it.worst_ms >= floor);
            let was_replaced = replaced.contains(&node);
            if round_trip.is_some() || own.is_some() || was_replaced {
                peers.push(PeerDelays { node, round_trip, own, return_trip, was_replaced });
            }
        }
        // A coordinator behind a narrow link can neither commit the verdict on itself nor hand
        // over, and its delayed heartbeats keep arriving. Such a coordinator gets no extra time, so
        // that an election replaces it. Test: `coordinator_with_a_growing_backlog_is_replaced`.
        let coordinator = cx.raft.and_then(Raft::leader);
        let owes_verdict = |node: NodeId| {
            coordinator == Some(node)
                && cx.impairment(node).is_none()
                && self.verdict(cx, node).is_some()
        };
        let linked = self.round_trips.iter();
        let linked =
            linked.filter(|(node, _)| cx.peer(**node).is_connected && !owes_verdict(**node));
        let expected = linked.map(|(node, it)| (*node, it.expected));
        self.paces = Paces::new(cx.options.timings.election_min, expected);

        peers.truncate(HEARD_MAX);
        debug_assert!(peers.is_sorted_by_key(|it| it.node), "receivers search a report by node");
        let report = HealthReport { own, peers };
        for (node, link, is_probe) in probes {
            let is_narrow =
                |node| self.impairment(cx, node).is_some_and(|it| it.ailment == Ailment::Network);
            let bytes =
                if is_narrow(node) || is_narrow(me) { BULK_PROBE_BYTES } else { PROBE_BYTES };
            // While a probe is unanswered, the report goes without padding and asks for no echo.
            // It then passes even a link that loses large packets.
            let padding = vec![0; if is_probe { bytes } else { 0 }].into();
            cx.send_packet(link, &Packet::Probe { report: report.clone(), padding });
        }
        self.reports.insert(me, (now, report));

        // A peer's score is updated when its report arrives. That leaves this node, the peers whose
        // report is more than a quarter of an interval late, and those that have just lost a shard
        // to this node. The loss is in this one report only, and would be missed if the peer sent
        // none before the next.
        // Test: `owner_that_keeps_losing_its_shard_in_brief_outages_is_impaired`.
        for node in servers(cx) {
            let is_late = |(at, _): &(Time, _)| now.since(*at) > interval * 5 / 4;
            if node == me || replaced.contains(&node) || self.reports.get(&node).is_none_or(is_late)
            {
                self.update_score(cx, node);
            }
        }
        // An idle disk shows no delay. Probe it in every interval while this server has to prove
        // its recovery, or while any server is slow and has to be compared with this one.
        let is_needed = self.impairment(cx, me).is_some()
            || self.reports.values().any(|(_, report)| report.own.worst_ms >= floor);
        if self.gauges.begin_probe(now, is_needed) {
            cx.out.push_back(Output::ProbeStorage);
        }
    }

    /// Stores the report of `peer`, and updates its score.
    pub(crate) fn on_report(&mut self, cx: &View, peer: NodeId, report: HealthReport) {
        if cx.is_server(peer) {
            // Also score the servers that have lost a shard to the peer. The peer's next report no
            // longer names those servers, and they may send no report of their own before then.
            let replaced = report.peers.iter().filter(|it| it.was_replaced).map(|it| it.node);
            let nodes = Vec::from_iter(replaced.filter(|node| cx.is_server(*node)).chain([peer]));
            self.reports.insert(peer, (cx.now, report));
            nodes.into_iter().for_each(|node| self.update_score(cx, node));
        }
    }

    /// Handles the answer to a probe. Returns whether that was overdue.
    pub(crate) fn on_echo(&mut self, now: Time, link: LinkId, peer: NodeId) -> bool {
        self.round_trips.get_mut(&peer).is_some_and(|it| it.on_echo(now, link))
    }

    /// The latest time after which `peer` is known to have been running. The arrival of a packet
    /// does not show that, because the packet may have outlived its sender.
    pub(crate) fn running_after(&self, peer: NodeId) -> Option<Time> {
        self.round_trips.get(&peer)?.running_after
    }

    /// Whether a probe of `peer` has been unanswered for longer than a link may be silent. Its
    /// packets may still arrive, but say no more about the present than silence would.
    pub(crate) fn is_backlogged(&self, cx: &View, peer: NodeId) -> bool {
        let limit = cx.options.timings.link_timeout();
        self.round_trips.get(&peer).is_some_and(|it| it.backlog(cx.now) > limit)
    }

    /// Records the verdict on this node in a peer's configuration, unless a later version is known.
    /// Returns whether the verdict has changed. The peer must belong to this cluster.
    ///
    /// An impaired server is often the one that cannot reach the coordinator, and would otherwise
    /// never learn that it should hand over its shards and send its clients away.
    /// Test: `server_that_cannot_reach_the_coordinator_tells_its_clients_that_it_is_impaired`.
    pub(crate) fn on_peer_verdict(&mut self, cx: &View, (version, verdict): Verdict) -> bool {
        let (cluster, (known_version, known)) = self.peer_verdict;
        let is_newer = cluster != cx.identity.cluster || version > known_version;
        if is_newer {
            self.peer_verdict = (cx.identity.cluster, (version, verdict));
        }
        is_newer && verdict != known
    }

    /// The verdict on this node in a peer's configuration, if that is later than its own.
    /// `Some(None)` means that the later configuration lists it as healthy.
    pub(crate) fn later_verdict(&self, cx: &View) -> Option<Option<Impairment>> {
        let (cluster, (version, impairment)) = self.peer_verdict;
        (cluster == cx.identity.cluster && version > cx.config_version()).then_some(impairment)
    }

    /// The latest committed verdict on `node` that this node knows.
    pub(crate) fn impairment(&self, cx: &View, node: NodeId) -> Option<Impairment> {
        let later = if node == cx.id() { self.later_verdict(cx) } else { None };
        later.unwrap_or_else(|| cx.impairment(node))
    }

    /// Whether clients should prefer even a server on probation to this one.
    pub(crate) fn should_be_avoided(&self, cx: &View) -> bool {
        // No verdict can reach a server that is cut off, so it has to judge for itself. A single
        // silent peer does not show which end has failed. Test:
        // `server_that_restarts_behind_a_partition_sends_its_clients_away`.
        //
        // A server measures nothing until its start is durable, and serves nothing either. Test:
        // `server_that_restarts_on_a_hung_disk_sends_its_clients_away`.
        let peers = || servers(cx).filter(|node| *node != cx.id());
        let is_silent = |node| self.round_trips.get(&node).is_none_or(RoundTrips::is_silent);
        let is_cut_off = peers().count() > 1 && peers().all(is_silent);
        // Clients read verdicts from the configuration, and this node's does not have it.
        let is_verdict_missed =
            self.impairment(cx, cx.id()).is_some() && cx.impairment(cx.id()).is_none();
        is_cut_off || is_verdict_missed || self.fitness(cx, cx.id()) == Fitness::Slow
    }

    /// The verdict that the configuration should have on `node`. Without a score, this node has no
    /// grounds to change the current one.
    pub(crate) fn verdict(&self, cx: &View, node: NodeId) -> Option<Impairment> {
        let current = cx.impairment(node);
        self.scores.get(&node).map_or(current, |it| it.verdict(cx, current))
    }

    /// Why this node doubts `node`, whether or not there is a verdict.
    pub(crate) fn suspicion(&self, node: NodeId) -> Option<Ailment> {
        self.scores.get(&node).filter(|score| score.is_doubted()).map(|score| score.ailment)
    }

    /// This node's opinion of `node` as a leader.
    ///
    /// A node gives up its own work only after a committed verdict, but does not wait for one
    /// before it stops passing work to another. Declining a handover costs little, whereas making
    /// one pauses the shard's writes. Hence the conditions on `node != me`.
    pub(crate) fn fitness(&self, cx: &View, node: NodeId) -> Fitness {
        let (me, is_impaired) = (cx.id(), self.impairment(cx, node).is_some());
        // A healthy owner can wait for its preferred transferee to become reachable. One that delays
        // every write must choose among those that answer now. Test:
        // `owner_that_needs_an_impaired_peer_does_not_wait_for_an_unreachable_transferee`.
        let is_held_up = || self.impairment(cx, me).is_some() || self.needs_impaired_peer(cx, me);
        if node != me && !cx.peer(node).is_answering && is_held_up() {
            return Fitness::Unreachable;
        }
        // A server without a majority cannot be elected, and each attempt to hand over to it pauses
        // writes. That counts only if this node does better. Test:
        // `shard_is_not_offered_to_a_server_that_reaches_no_majority`.
        if self.reaches_majority(cx, node) == Some(false)
            && self.reaches_majority(cx, me) == Some(true)
        {
            return Fitness::Unreachable;
        }
        let misses_changes =
            |info: &PeerInfo| info.coordinator.is_none() && info.version < cx.config_version();
        let score = self.scores.get(&node);
        match (score.is_some_and(Score::is_doubted), is_impaired) {
            (true, _) if is_impaired || node != me => Fitness::Slow,
            (_, true) => Fitness::OnProbation,
            _ if node != me && score.is_some_and(Score::delays_failback) => Fitness::OnProbation,
            // Its round trip exceeds the election timeout, so a handover would stop writes for
            // seconds. Test:
            // `shard_returns_to_its_preferred_owner_only_once_round_trips_are_short_again`.
            _ if self.paces.of(node) > HEALTHY_PACE_MAX => Fitness::OnProbation,
            // As a leader it would be as slow as that peer. Test:
            // `owner_that_needs_an_impaired_peer_for_its_majority_hands_over`.
            _ if self.needs_impaired_peer(cx, node) => Fitness::OnProbation,
            // It would judge by outdated verdicts, and might hand the shard straight back. Test:
            // `shard_is_not_offered_to_a_server_that_misses_the_verdicts`.
            _ if cx.links.info(node).is_some_and(misses_changes) => Fitness::OnProbation,
            (_, false) => Fitness::Healthy,
        }
    }

    /// Whether anything by which leaders are chosen has changed since the last call.
    pub(crate) fn has_fitness_changed(&mut self, cx: &View) -> bool {
        let all = servers(cx).map(|node| (node, self.fitness(cx, node)));
        let unfit = all.filter(|(_, fitness)| *fitness != Fitness::Healthy).collect();
        let current = (unfit, self.later_verdict(cx).is_some());
        std::mem::replace(&mut self.published, current) != self.published
    }

    /// The servers without a working link, and the peers through which they can be reached.
    pub(crate) fn relay_routes(&self, cx: &View) -> RelayRoutes {
        let overdue = self.round_trips.iter().filter(|(_, it)| it.is_overdue);
        let overdue: BTreeSet<NodeId> = overdue.map(|(node, _)| *node).collect();
        let is_direct = |node: &NodeId| cx.links.usable(*node).is_some() && !overdue.contains(node);
        let relay_to = |target: NodeId| {
            let peers = self.reports.iter().filter(|(peer, _)| is_direct(peer));
            let delays = peers.filter_map(|(peer, (_, report))| {
                let onward = report.peer(target)?.round_trip?.worst_ms;
                let first = report::millis(self.round_trips.get(peer)?.expected);
                // Fitness comes before distance, because a relay also serves reads. It includes
                // this node's own suspicion, since a node that needs a relay may receive no
                // verdicts. Test: `read_avoids_a_slow_relay_without_a_verdict`.
                let rank = (self.fitness(cx, *peer), first.saturating_add(onward));
                (onward < report::millis(OVERDUE)).then_some((rank, *peer))
            });
            Some((target, delays.min()?.1))
        };
        let targets = servers(cx).filter(|node| *node != cx.id() && !is_direct(node));
        let relays = targets.filter_map(relay_to).collect();
        RelayRoutes { overdue, relays }
    }

    /// Whether `node` has working links to a majority of the servers, if it has reported lately.
    fn reaches_majority(&self, cx: &View, node: NodeId) -> Option<bool> {
        let (_, report) = self.reports.get(&node)?;
        let reached = report.peers.iter().filter(|peer| peer.round_trip.is_some()).count();
        // With `node` itself, half of the servers, rounded down, are a majority. A full report may
        // have been truncated, and then proves nothing against it.
        Some(report.peers.len() == HEARD_MAX || reached >= cx.cluster_config?.servers.len() / 2)
    }

    /// Whether `node` would wait for an impaired peer to commit, while another server would not.
    /// Test: `peer_with_an_impaired_network_does_not_complete_a_majority`.
    ///
    /// If no server has a healthy majority, a handover gains nothing and this is false.
    fn needs_impaired_peer(&self, cx: &View, node: NodeId) -> bool {
        let reached = |from: NodeId| {
            let peers = self.reports.get(&from).into_iter().flat_map(|(_, report)| &report.peers);
            peers.filter(|peer| peer.round_trip.is_some()).map(|peer| peer.node)
        };
        let is_healthy = |other: &NodeId| *other != node && cx.impairment(*other).is_none();
        let has_majority = |from| {
            // The other server's majority may include `node`, if both report that their link works.
            // Test: `shard_moves_to_the_only_server_that_reaches_a_healthy_majority`.
            let is_linked = cx.impairment(node).is_none() && reached(node).any(|it| it == from);
            let counts = |it: &NodeId| is_healthy(it) || *it == node && is_linked;
            reached(from).filter(counts).count() >= servers(cx).count() / 2
        };
        !reached(node).all(|peer| is_healthy(&peer))
            && !has_majority(node)
            && servers(cx).filter(is_healthy).any(has_majority)
    }

    /// Compares `node` with the other servers, and adds the result to its score.
    fn update_score(&mut self, cx: &View, node: NodeId) {
        let sample = self.sample(cx, node);
        // The baseline is a median, so that a second slow server among many does not excuse this
        // one. Of two others, the lower median is the faster. It visits every link of the cluster,
        // and so is computed only when it is needed.
        let typical = || {
            let others = servers(cx).filter(|other| *other != node);
            lower_median(others.filter_map(|it| Some(self.sample(cx, it)?.worst_ms)))
        };
        let is_slow = sample.is_some_and(|sample| sample.is_outlier(floor_ms(cx), typical));
        let mut opinions = self.reports.values().filter_map(|(_, report)| report.peer(node));
        let was_replaced = opinions.any(|it| it.was_replaced);
        // While all servers are late, any owner may lose an election through no fault of its own.
        let is_at_fault = was_replaced && typical().is_some_and(|typical| typical < floor_ms(cx));
        let lacks_healthy_majority = self.needs_impaired_peer(cx, node);
        let score = self.scores.entry(node).or_insert_with(|| Score::new(cx.now));
        score.update(cx, node, sample, is_slow);
        // That costs it its shards too, and may depend on a link that comes and goes. Test:
        // `shard_does_not_return_to_a_server_that_keeps_losing_its_healthy_majority`.
        if lacks_healthy_majority {
            score.delay_failback(cx.now);
        }
        if was_replaced {
            score.on_replaced(cx.now, is_at_fault);
        }
    }

    /// The delays of `node` according to the recent reports. `None` if none of them has measured
    /// it, which means that it is silent.
    fn sample(&self, cx: &View, node: NodeId) -> Option<Sample> {
        let report_of = |node: NodeId| self.reports.get(&node).map(|(_, report)| report);
        let relayed = || self.reports.values().find_map(|(_, report)| report.peer(node)?.own);
        let own = report_of(node).map(|report| report.own).or_else(relayed);
        // Without a report from one end, use the copy of its measurement that the other end passes
        // on. Test: `slow_link_is_noticed_although_only_a_restarted_peer_hears_its_server`.
        let round_trip = |from, to| match report_of(from) {
            Some(report) => report.peer(to)?.round_trip,
            None => report_of(to)?.peer(from)?.return_trip,
        };
        let worse_direction = |other| {
            let both = [round_trip(node, other), round_trip(other, node)];
            both.into_iter().flatten().reduce(Delay::max)
        };
        // A slow link is slow at both ends, so only a server with mostly slow links is at fault.
        let links = Vec::from_iter(servers(cx).filter_map(worse_direction));
        let median = |of: fn(&Delay) -> u32| lower_median(links.iter().map(of)).unwrap_or(0);
        let network = Delay { ms: median(|it| it.ms), worst_ms: median(|it| it.worst_ms) };
        (own.is_some() || !links.is_empty()).then(|| Sample::new(own.unwrap_or_default(), network))
    }
}

fn servers<'a>(cx: &View<'a>) -> impl Iterator<Item = NodeId> + use<'a> {
    cx.cluster_config.into_iter().flat_map(|config| config.servers.keys().copied())
}

/// A delay of less than a heartbeat interval is never ill health. Without this floor, 4 ms would be
/// an outlier among servers that take 1 ms.
fn floor_ms(cx: &View) -> u32 {
    report::millis(cx.options.timings.heartbeat)
}

/// The middle value, or the lower of the two in the middle. `None` without values.
fn lower_median(values: impl Iterator<Item = u32>) -> Option<u32> {
    let mut values: Vec<u32> = values.collect();
    let middle = values.len().checked_sub(1)? / 2;
    Some(*values.select_nth_unstable(middle).1)
}
