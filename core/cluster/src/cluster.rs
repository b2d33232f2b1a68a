//! One node's part in a cluster: routes each input to the component that handles it.
//!
//! A component owns private state and never sees the `Cluster`: it borrows what it needs through
//! `context`, and returns whatever another component must act on. The `impl Cluster` blocks connect
//! the components, and hold the logic that spans several of them, such as the link handshake.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rand_chacha::ChaCha8Rng;
use rand_core::{Rng as _, SeedableRng as _};

use crate::advance::Turn;
use crate::configuration::{Configuration, HostRules};
use crate::context::LocalNode;
use crate::control::coordinator::CoordinatorState;
use crate::control::requests::Requests;
use crate::health::Health;
use crate::history::LOST_WRITES_GAP;
use crate::ids::{ClusterId, Index, LinkId, LogId, NodeId, PersistId};
use crate::lifecycle::Lifecycle;
use crate::peers::dialer::Dialer;
use crate::peers::duplicate_id::DuplicateLinks;
use crate::peers::failure_detector::FailureDetector;
use crate::peers::witness::Witness;
use crate::persist::AfterPersist;
use crate::raft::{Raft, RaftSettings, SnapshotData};
use crate::reported::Reported;
use crate::storage::{Recovered, RecoveredLog};
use crate::time::Time;
use crate::wire::{self, Packet, PeerInfo, WireError};
use crate::{
    ClusterOptions, Event, Input, Link, LocalIdentity, Notice, Output, PersistQueue, Replicas,
    State, StopReason, View,
};

/// One node's part in a cluster. See the crate's documentation for the contract.
#[derive(Debug)]
pub struct Cluster {
    pub(crate) node: LocalNode,
    pub(crate) turn: Turn,
    /// The stop reason, held back so that [`Output::Stop`] is the last output of the current turn.
    pub(crate) stopping: Option<StopReason>,

    pub(crate) persist: PersistQueue,
    pub(crate) lifecycle: Lifecycle,

    pub(crate) coordinator: CoordinatorState,
    pub(crate) requests: Requests,

    pub(crate) dialer: Dialer,
    pub(crate) detector: FailureDetector,
    pub(crate) health: Health,
    pub(crate) witness: Witness,
    pub(crate) duplicates: DuplicateLinks,
    pub(crate) reported: Reported,
}

impl Cluster {
    /// Starts a node on the `recovered` storage state. All its randomness derives from `seed`. This
    /// begins its first turn, which the driver must complete.
    ///
    /// `host_rules` must be the same on all nodes. `&()` keeps nothing in the configuration.
    #[must_use]
    pub fn new(
        config: ClusterOptions,
        host_rules: &'static dyn HostRules,
        recovered: Recovered,
        seed: [u8; 32],
        now: Time,
    ) -> Self {
        let mut rng = ChaCha8Rng::from_seed(seed);
        let Recovered { identity, write_count, peers: records, mut logs } = recovered;
        let is_damaged = logs.values().any(|log| log.damaged);
        let began_at = identity.incarnations.last().map_or(0, |last| last.writes_before);
        let gap = if is_damaged { LOST_WRITES_GAP } else { 0 };
        let writes = write_count.max(began_at).saturating_add(gap);
        let identity = LocalIdentity::new(identity, &config, rng.next_u64(), writes);
        let member = identity.cluster.is_some();
        let stored = if member { logs.get(&LogId::CONFIGURATION) } else { None };
        let commit =
            stored.map_or(Index::ZERO, |log| log.hard_state.commit.max(log.snapshot.index));
        let mut cluster = Self {
            node: LocalNode::new(config, host_rules, identity, rng, now),
            turn: Turn::Inputs,
            stopping: None,
            persist: PersistQueue::new(writes, commit),
            lifecycle: Lifecycle::new(now, logs.keys().copied().collect()),
            coordinator: CoordinatorState::default(),
            requests: Requests::default(),
            dialer: Dialer::default(),
            detector: FailureDetector::default(),
            health: Health::default(),
            witness: Witness::new(records),
            duplicates: DuplicateLinks::default(),
            reported: Reported::default(),
        };
        cluster.node.emit(Event::State(cluster.state()));
        let write = cluster.node.identity.storage_op();
        cluster.persist.push(write, Some(AfterPersist::IncarnationDurable));
        if member {
            let mut configuration = logs.remove(&LogId::CONFIGURATION).unwrap_or_default();
            // A node abstains in all logs or in none, so that replacing it changes no quorum.
            if is_damaged {
                logs.values_mut().chain([&mut configuration]).for_each(|log| log.damaged = true);
                // Apply nothing more: a lost record may have overwritten entries that remain.
                logs.values_mut().for_each(|log| log.hard_state.commit = Index::ZERO);
                cluster.node.emit(Event::Damaged);
            }
            cluster.node.notify(Notice::Recovered(logs));
            cluster.open_log(configuration);
        }
        cluster
    }

    /// The next output, or `None` when all are drained.
    #[inline]
    pub fn poll_output(&mut self) -> Option<Output> {
        self.node.out.pop_front()
    }

    /// When [`Input::Timer`] is due; `None` once stopped.
    #[inline]
    #[must_use]
    pub fn next_timeout(&self) -> Option<Time> {
        self.node.schedule.due
    }

    /// The id by which the cluster knows this node.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.node.identity.node
    }

    /// The node's current state in the lifecycle.
    #[must_use]
    pub fn state(&self) -> State {
        self.node.state()
    }

    /// All that a driver or host may read: the node's identity and state, its links and the
    /// configuration.
    #[inline]
    #[must_use]
    pub fn view(&self) -> View<'_> {
        self.node.view()
    }

    /// The applied cluster configuration.
    #[must_use]
    pub fn configuration(&self) -> Option<&Arc<Configuration>> {
        self.view().cluster_config
    }

    /// The cluster id, once it is durable.
    #[must_use]
    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.view().identity.known_cluster()
    }

    /// Whether the node has stopped, and so ignores all inputs.
    #[inline]
    pub fn is_stopped(&self) -> bool {
        self.state() == State::Left
    }

    /// Begins a turn at time `now`, unless one is in progress. [`Cluster::handle`] does that
    /// itself, so this is for an input that concerns only the host.
    pub fn begin_turn(&mut self, now: Time) {
        if self.turn == Turn::Ended {
            debug_assert!(self.node.out.is_empty(), "drain all outputs before the next turn");
            (self.turn, self.node.now) = (Turn::Inputs, self.node.now.max(now));
            self.node.schedule.begin_input(self.node.now, Duration::ZERO);
            self.detect_pause();
        }
    }

    /// Processes one input at time `now`. The work that follows from it is left to
    /// [`Cluster::advance`].
    pub fn handle(&mut self, now: Time, input: Input, host: &mut dyn Replicas) {
        if self.is_stopped() {
            return;
        }
        self.begin_turn(now);
        // A late input does not set the clock back.
        let now = self.node.now;
        // These inputs usually affect only the host. Their handlers set the flag when needed.
        use Input::{Datagram, Packet, Persisted, StorageProbed, Timer, Usage};
        if !matches!(
            input,
            Timer | Datagram { .. } | Packet { .. } | Persisted { .. } | StorageProbed | Usage(_)
        ) {
            self.node.schedule.mark_dirty();
        }
        match input {
            // Periodic work that is almost due shares this wakeup.
            Input::Timer => {
                self.node.schedule.begin_input(now, self.node.options.timings.timer_slack())
            }
            Input::Datagram { from, bytes } => {
                let cx = &mut self.node.context();
                if self.lifecycle.discovery.on_datagram(cx, &mut self.dialer, from, &bytes) {
                    self.node.schedule.dial_at(now);
                    self.node.schedule.mark_dirty();
                }
            }
            Input::LinkUp { link, peer, dialed, same_host } => {
                self.on_link_up(host, link, peer, dialed, same_host)
            }
            Input::LinkDown { link } => self.on_link_down(host, link),
            Input::DialFailed { addr, error } => {
                self.dialer.on_dial_failed(&mut self.node.context(), addr, error)
            }
            Input::PeerRefused { from } => {
                self.dialer.on_peer_refused(&mut self.node.context(), from)
            }
            Input::Packet { link, bytes } => self.on_bytes(host, link, bytes),
            Input::Receiving { link } => {
                self.node.links.all.entry(link).and_modify(|link| link.last_progress = now);
            }
            Input::Persisted { id } => self.on_persisted(host, id),
            Input::StorageProbed => self.health.gauges.on_storage_probed(now),
            Input::Usage(usage) => self.health.gauges.on_usage(now, usage),
            Input::StorageFailed { reason } => self.stop(StopReason::StorageFailed(reason)),
            Input::AddressesChanged { addresses } => self.on_addresses_changed(addresses),
            Input::Seeds { addrs, sources, listed_servers } => {
                self.node.options.listed_servers = listed_servers;
                self.node.options.seed_sources = sources;
                self.node.options.seeds = addrs;
                self.node.schedule.dial_at(now);
            }
            Input::Command { id, command } => self.on_command(host, id, command),
            Input::SpaceChecked { is_sufficient } => {
                self.lifecycle.merging.import.on_disk_space_checked(now, is_sufficient)
            }
            Input::Outlined { log, outline } => {
                self.lifecycle.merging.import.resolver.outlines.record(log, outline)
            }
            Input::Compared { link, log, is_included } => {
                self.lifecycle.merging.import.resolver.comparisons.record(link, log, is_included)
            }
        }
    }

    fn on_bytes(&mut self, host: &mut dyn Replicas, link: LinkId, bytes: Bytes) {
        self.health.gauges.on_received(bytes.len());
        if self.duplicates.contains(link) {
            let writes = self.persist.synced();
            if let Some(reason) =
                self.duplicates.on_packet(&mut self.node.context(), writes, link, &bytes)
            {
                self.stop(reason);
            }
            return;
        }
        match wire::decode_packet(&bytes) {
            Ok(packet) => self.on_packet(host, link, packet),
            Err(WireError::Foreign) => self.node.notify(Notice::Packet(link, bytes)),
            Err(_) => self.reject_packet(host, link),
        }
    }

    /// Records that a valid packet has arrived on `link`. Returns the link, if it is open.
    #[inline]
    pub fn record_packet(&mut self, link: LinkId) -> Option<&Link> {
        self.hear(link).map(|link| &*link)
    }

    fn hear(&mut self, link: LinkId) -> Option<&mut Link> {
        let link = self.node.links.all.get_mut(&link)?;
        link.last_heard = self.node.now;
        let cluster = link.cluster();
        // A peer that has moved to another cluster does not count as alive in this one.
        let foreign =
            cluster.is_some() && self.node.raft.is_some() && cluster != self.node.identity.cluster;
        if link.accepted && !foreign {
            self.detector.record_heard(link.peer, self.node.now);
        }
        Some(link)
    }

    /// Records that an invalid packet has arrived on `link`.
    pub(crate) fn reject_packet(&mut self, host: &dyn Replicas, link: LinkId) {
        let Some(state) = self.node.links.all.get(&link) else { return };
        self.node.counters.packets_bad += 1;
        // Keep an accepted link, so that its other packets are not lost.
        if !state.accepted {
            self.close(host, link);
        }
    }

    fn on_packet(&mut self, host: &mut dyn Replicas, link: LinkId, packet: Packet) {
        let Some(link_state) = self.hear(link) else { return };
        let (peer, accepted) = (link_state.peer, link_state.accepted);
        if let Packet::Raft { writes, .. }
        | Packet::Logs { writes, .. }
        | Packet::Witnessed { writes, .. } = packet
        {
            link_state.writes = link_state.writes.max(writes);
        }
        // Routine packets are most of the traffic. They change nothing that the coordinator must
        // react to before its next timer.
        let routine = match &packet {
            Packet::Alive { .. }
            | Packet::Probe { .. }
            | Packet::Echo
            | Packet::Witnessed { .. }
            | Packet::Logs { .. } => true,
            Packet::Raft { .. } => {
                self.node.raft.as_ref().is_some_and(|raft| raft.membership().is_voter(peer))
            }
            _ => false,
        };
        if !routine {
            self.wake();
        } else if matches!(packet, Packet::Raft { log: LogId::CONFIGURATION, .. }) {
            self.node.schedule.mark_dirty();
        }
        let own_cluster = self.node.identity.cluster;
        match packet {
            Packet::Hello(hello) => self.on_hello(host, link, hello),
            Packet::Welcome { incarnation } => self.on_welcome(host, link, incarnation),
            Packet::Stale(reason) => self.on_stale(host, link, reason),
            Packet::Witnessed { reports, .. } => self.on_witnessed(host, link, &reports),
            Packet::Challenge => self.on_challenge(),
            Packet::Conflict { log, index } => self.on_conflict(link, log, index),
            // All other packets require that the peer's incarnation is durably recorded.
            _ if !accepted => self.node.counters.messages_dropped += 1,
            Packet::PeerInfo(info) => self.on_peer_info(host, link, peer, &info),
            Packet::Merge(message) => {
                let (lifecycle, cx) = &mut self.lend(host);
                lifecycle.merging.import.resolver.on_message(cx, link, peer, message)
            }
            Packet::RelayedConfig(config) => self.on_relayed_config(*config),
            Packet::Raft { cluster, log, message, .. } => match &mut self.node.raft {
                Some(raft) if Some(cluster) == own_cluster => match log {
                    LogId::CONFIGURATION => raft.receive(self.node.now, peer, message),
                    _ => self.node.notify(Notice::Message { log, peer, message }),
                },
                _ => self.node.counters.messages_dropped += 1,
            },
            Packet::Logs { cluster, .. } if Some(cluster) != own_cluster => {}
            Packet::Logs { messages, .. } => {
                for (log, message) in messages {
                    self.node.notify(Notice::Message { log, peer, message });
                }
            }
            Packet::Alive { heard, missed } => {
                self.detector.record_report(peer, &heard, missed, self.node.now)
            }
            Packet::Probe { report, padding } => {
                if !padding.is_empty() {
                    self.node.send_packet(link, &Packet::Echo);
                }
                self.health.on_report(&self.node.view(), peer, report);
            }
            Packet::Echo => {
                if self.health.on_echo(self.node.now, link, peer) {
                    self.node.links.routes = self.health.relay_routes(&self.node.view());
                }
            }
            Packet::Request { id, request } => self.on_peer_request(host, link, peer, id, request),
            Packet::Response { id, response } => self.on_response(host, link, peer, id, response),
        }
    }

    fn on_peer_info(
        &mut self,
        host: &mut dyn Replicas,
        link: LinkId,
        peer: NodeId,
        info: &PeerInfo,
    ) {
        if info.cluster.is_some()
            && info.cluster == self.node.identity.cluster
            && info.cluster_version > self.node.options.release.versions.newest
        {
            return self.stop(StopReason::NewerRelease);
        }
        let is_server = self.node.view().is_server(peer);
        if let Some(link_state) = self.node.links.all.get_mut(&link) {
            link_state.info = Some(info.clone());
            if is_server {
                self.health.observe_process(self.node.now, link_state);
            }
        }
        // A shard may follow at once, if this node's probation has ended.
        if info.cluster == self.node.identity.cluster
            && self.health.on_peer_verdict(&self.node.view(), (info.version, info.your_impairment))
            && self.health.has_fitness_changed(&self.node.view())
        {
            self.node.notify(Notice::FitnessChanged);
        }
        if info.leaving {
            self.node.notify(Notice::ServerLeaving);
        }
        self.node.schedule.dial_at(self.node.now);
        let action = self.lifecycle.on_peer_info(&self.node.view(), info);
        self.carry_out(host, action);
        if !self.is_stopped() {
            self.run(host, |_, cx| crate::merging::follow_dissolution(cx, peer));
            self.send_info(host, link);
            self.node.notify(Notice::PeerInfo(link));
        }
    }

    fn on_persisted(&mut self, host: &dyn Replicas, id: PersistId) {
        if let Some(issued) = self.persist.waiting_since() {
            self.health.gauges.on_log_write(self.node.now, issued);
        }
        let (mut tickets, actions) = self.persist.complete(id);
        // A batch begins with the configuration log, if it has writes of that.
        if let (Some(raft), Some((LogId::CONFIGURATION, _))) =
            (&mut self.node.raft, tickets.first())
        {
            raft.persisted(self.node.now, tickets.remove(0).1);
            self.node.schedule.mark_dirty();
        }
        self.node.notify(Notice::Persisted(tickets));
        for action in actions {
            self.node.schedule.mark_dirty();
            match action {
                AfterPersist::IncarnationDurable => {
                    self.node.identity.mark_incarnation_durable();
                    self.lifecycle.discovery.begin(self.node.now);
                    self.node.schedule.dial_at(self.node.now);
                    self.send_hellos();
                    self.review_links(host);
                }
                AfterPersist::PeerIncarnationDurable(peer) => {
                    self.on_incarnation_persisted(host, peer)
                }
                AfterPersist::MarksSaved => self.witness.on_saved(),
                AfterPersist::ChallengeAnswered => self.send_hellos(),
                AfterPersist::Bootstrapped => self.on_bootstrapped(),
                AfterPersist::Joined => self.node.identity.mark_cluster_durable(),
                AfterPersist::ShardLogInitialized(log) => {
                    self.node.notify(Notice::LogInitialized(log))
                }
            }
        }
    }

    /// Detects a pause of the process from a late input, and keeps it from counting as silence of
    /// the peers.
    fn detect_pause(&mut self) {
        let now = self.node.now;
        let late = self.node.schedule.due.map_or(Duration::ZERO, |due| now.since(due));
        if late <= self.node.options.timings.pause {
            // Every timer is a little late.
            if late > self.node.options.timings.timer_slack() {
                self.health.gauges.on_late_timer(late);
            }
            return;
        }
        self.node.schedule.mark_dirty();
        let ms = u64::try_from(late.as_millis()).unwrap_or(u64::MAX);
        self.node.emit(Event::Paused { ms });
        self.detector.discount_pause(now, late);
        self.health.discount_pause(now, late);
        self.coordinator.discount_pause(now, late);
        for link in self.node.links.all.values_mut() {
            for at in [&mut link.last_heard, &mut link.last_progress] {
                *at = now.min(*at + late);
            }
        }
        if let Some(raft) = &mut self.node.raft {
            raft.paused(now);
        }
        self.node.notify(Notice::Paused);
        if self.state() == State::Discovering {
            self.lifecycle.discovery.begin(now);
        }
    }

    pub(crate) fn open_log(&mut self, recovered: RecoveredLog) {
        assert!(self.node.raft.is_none(), "the configuration log is already open");
        assert!(self.node.identity.cluster.is_some(), "a configuration log needs a cluster");
        self.node.raft = Some(self.new_raft(LogId::CONFIGURATION, recovered));
    }

    /// Creates the Raft instance of a log with this node's settings.
    pub fn new_raft(&mut self, log: LogId, recovered: RecoveredLog) -> Raft {
        let timings = &self.node.options.timings;
        let settings = RaftSettings {
            node: self.id(),
            log,
            snapshot_data: match log {
                LogId::CONFIGURATION => SnapshotData::Inline,
                _ => SnapshotData::External,
            },
            heartbeat: timings.heartbeat,
            election_min: timings.election_min,
            election_max: timings.election_max,
            limits: self.node.options.limits,
        };
        let mut seed = [0; 32];
        self.node.rng.fill_bytes(&mut seed);
        Raft::new(settings, recovered, ChaCha8Rng::from_seed(seed), self.node.now)
    }

    /// Stops the node at once. [`Output::Stop`] follows at the end of the current turn.
    pub(crate) fn stop(&mut self, reason: StopReason) {
        if self.is_stopped() {
            return;
        }
        if let StopReason::CommittedEntryLost { log, index } = reason {
            for link in self.node.links.matching(|link| link.usable()) {
                self.node.send_packet(link, &Packet::Conflict { log, index });
            }
        }
        self.node.transition(reason.transition());
        self.stopping = Some(reason);
    }
}
