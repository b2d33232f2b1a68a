//! The state that a cluster lends to its components and to its host.
//!
//! A component owns its state and never sees the `Cluster`. It reads shared state through a [`View`]
//! and emits outputs through a [`Context`]. Any other dependency is an explicit parameter.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use rand_chacha::ChaCha8Rng;
use rand_core::Rng as _;

use crate::configuration::{ConfigCommand, Configuration, HostRules, Impairment, ServerStatus};
use crate::history::RECENT_INCARNATIONS_MAX;
use crate::ids::{ClusterId, CommandId, ConfigVersion, Index, LinkId, NodeId, Term};
use crate::raft::Raft;
use crate::schedule::Schedule;
use crate::time::Time;
use crate::wire::{self, Committed, Hello, Packet};
use crate::{
    ClusterOptions, CommandReply, Counters, Event, Links, LocalIdentity, Notice, Output, State,
    Transition,
};

/// The part of a cluster's state that all of its components use. It is one struct, so that it can
/// be borrowed whole beside any component.
#[derive(Debug)]
pub(crate) struct LocalNode {
    /// The time of the current input.
    pub now: Time,
    pub options: ClusterOptions,
    pub host_rules: &'static dyn HostRules,
    pub identity: LocalIdentity,
    /// Private, so that it changes only as [`State::TABLE`] allows.
    state: State,
    pub links: Links,
    /// The local replica of the configuration log, once the node has a cluster.
    pub raft: Option<Raft>,
    pub cluster_config: Option<Arc<Configuration>>,
    /// The configuration that peers relayed after this node's removal: see [`View::latest_config`].
    pub relayed_config: Option<Arc<Configuration>>,
    pub out: VecDeque<Output>,
    pub rng: ChaCha8Rng,
    pub counters: Counters,
    pub schedule: Schedule,
}

impl LocalNode {
    pub(crate) fn new(
        options: ClusterOptions,
        host_rules: &'static dyn HostRules,
        identity: LocalIdentity,
        rng: ChaCha8Rng,
        now: Time,
    ) -> Self {
        Self {
            now,
            options,
            host_rules,
            state: if identity.cluster.is_some() { State::Returning } else { State::Discovering },
            identity,
            links: Links::default(),
            raft: None,
            cluster_config: None,
            relayed_config: None,
            out: VecDeque::new(),
            rng,
            counters: Counters::default(),
            schedule: Schedule::new(now),
        }
    }

    #[inline]
    pub(crate) fn view(&self) -> View<'_> {
        let Self { now, ref options, host_rules, ref identity, state, ref links, .. } = *self;
        let (raft, cluster_config) = (self.raft.as_ref(), self.cluster_config.as_ref());
        let relayed_config = self.relayed_config.as_ref();
        View {
            now,
            options,
            host_rules,
            identity,
            state,
            links,
            raft,
            cluster_config,
            relayed_config,
        }
    }

    #[inline]
    pub(crate) fn context(&mut self) -> Context<'_> {
        // `Self::view` would borrow the mutable fields too.
        let Self { now, ref options, host_rules, ref identity, state, ref links, .. } = *self;
        let (raft, cluster_config) = (self.raft.as_ref(), self.cluster_config.as_ref());
        let relayed_config = self.relayed_config.as_ref();
        let view = View {
            now,
            options,
            host_rules,
            identity,
            state,
            links,
            raft,
            cluster_config,
            relayed_config,
        };
        Context { view, out: &mut self.out, rng: &mut self.rng, counters: &mut self.counters }
    }

    pub(crate) fn state(&self) -> State {
        self.state
    }

    /// Changes the state.
    ///
    /// # Panics
    /// If `transition` cannot occur in the current state.
    pub(crate) fn transition(&mut self, transition: Transition) {
        let Some(next) = self.state.after(transition) else {
            panic!("{transition:?} cannot occur in the state {:?}", self.state);
        };
        assert!(next != State::Member || self.raft.is_some(), "a member needs a log");
        self.state = next;
        self.notify(Notice::StateChanged);
        self.emit(Event::State(next));
        self.schedule.mark_dirty();
    }

    pub(crate) fn notify(&mut self, notice: Notice) {
        self.out.push_back(Output::Notice(notice));
    }

    pub(crate) fn emit(&mut self, event: Event) {
        self.out.push_back(Output::Event(event));
    }

    pub(crate) fn send_packet(&mut self, link: LinkId, packet: &Packet) {
        self.context().send_packet(link, packet);
    }

    /// Appends a command to the configuration log if this node leads it.
    pub(crate) fn propose(&mut self, command: &ConfigCommand) -> Option<(Index, Term)> {
        let entry = self.raft.as_mut()?.propose(quorate_codec::encode(command).into()).ok()?;
        self.schedule.mark_dirty();
        Some(entry)
    }
}

/// Read-only access to the time, the settings, the links and the cluster configuration.
#[derive(Clone, Copy)]
pub struct View<'a> {
    /// The time of the current input.
    pub now: Time,
    /// The options, with the current addresses and seeds.
    pub options: &'a ClusterOptions,
    pub(crate) host_rules: &'static dyn HostRules,
    /// This node's id, incarnation and cluster.
    pub identity: &'a LocalIdentity,
    /// The node's lifecycle state, such as joining or shutting down.
    pub state: State,
    /// The open links to other nodes, including those that are not usable yet.
    pub links: &'a Links,
    /// The local replica of the configuration log.
    pub raft: Option<&'a Raft>,
    /// The applied cluster configuration.
    pub cluster_config: Option<&'a Arc<Configuration>>,
    /// A configuration relayed by a peer. Read it through [`View::latest_config`].
    pub relayed_config: Option<&'a Arc<Configuration>>,
}

impl<'a> View<'a> {
    /// The id of this node, which stays the same for the life of its data directory.
    pub fn id(&self) -> NodeId {
        self.identity.node
    }

    /// The newest committed configuration that this node knows: the applied one, or a newer one
    /// relayed after the node's removal.
    pub fn latest_config(&self) -> Option<&'a Arc<Configuration>> {
        let applied = self.cluster_config;
        let newer = |relayed: &&Arc<Configuration>| {
            Some(relayed.cluster) == self.identity.cluster
                && applied.is_none_or(|applied| applied.version < relayed.version)
        };
        self.relayed_config.filter(newer).or(applied)
    }

    /// The version of the applied configuration; zero without one.
    pub fn config_version(&self) -> ConfigVersion {
        self.cluster_config.map(|config| config.version).unwrap_or_default()
    }

    /// Whether the applied configuration lists this run of the node as online, and so contains every
    /// change from before its start.
    pub(crate) fn is_listed_online(&self) -> bool {
        let entry = self.cluster_config.and_then(|config| config.servers.get(&self.id()));
        entry.is_some_and(|entry| {
            entry.status == ServerStatus::Online
                && entry.incarnation == Some(self.identity.incarnation())
        })
    }

    /// Whether a peer that reports `cluster` is in the same one as this node.
    pub(crate) fn is_own_cluster(&self, cluster: Option<ClusterId>) -> bool {
        cluster.is_some() && cluster == self.identity.cluster
    }

    /// Whether the latest known configuration lists `node`.
    pub fn is_server(&self, node: NodeId) -> bool {
        self.latest_config().is_some_and(|config| config.servers.contains_key(&node))
    }

    /// The impairment of `node` in the applied configuration.
    pub fn impairment(&self, node: NodeId) -> Option<Impairment> {
        self.cluster_config?.servers.get(&node)?.impairment
    }

    /// Whether this node leads the configuration log and has applied everything committed in it.
    pub fn is_coordinator(&self) -> bool {
        self.raft.is_some_and(|raft| {
            raft.is_established_leader()
                && !raft.is_transferring()
                && raft.applied() == raft.commit()
        }) && self.cluster_config.is_some()
    }

    /// The leader of the configuration log and its address, if both are known.
    pub fn known_coordinator(&self) -> Option<(NodeId, SocketAddr)> {
        let node = self.raft?.leader()?;
        if node == self.id() {
            return Some((node, self.options.addresses.node));
        }
        let advertised = self.links.address(node);
        let listed = self.cluster_config.and_then(|c| c.servers.get(&node));
        Some((node, advertised.or(listed.map(|s| s.addresses.node))?))
    }

    /// Whether an entry that this node proposed in the current term is still unapplied.
    pub(super) fn is_entry_pending(&self, (index, term): (Index, Term)) -> bool {
        self.raft.is_some_and(|r| r.term() == term && r.applied() < index)
    }

    pub(super) fn is_seeking(&self) -> bool {
        matches!(self.state, State::Discovering | State::Joining | State::Returning)
    }

    /// This node's name: the configured one, else the previous one, else one made from its id.
    pub fn name(&self) -> String {
        let previous = || self.identity.name.clone();
        let generated = || format!("node-{}", self.identity.node.short());
        self.options.name.clone().or_else(previous).unwrap_or_else(generated)
    }

    /// Whether this node is a member and knows a coordinator.
    pub(super) fn is_active_member(&self) -> bool {
        self.state == State::Member && self.raft.is_some_and(|raft| raft.leader().is_some())
    }

    /// This node's hello, with the write count at which it started.
    pub(super) fn hello(&self) -> Hello {
        let count = self.identity.incarnations.len();
        let raft = self.raft;
        let intact = raft.filter(|raft| !raft.abstains()).zip(self.identity.known_cluster());
        let committed = intact.and_then(|(raft, cluster)| {
            let index = raft.commit();
            Some(Committed { cluster, term: raft.term_at(index)?, index })
        });
        Hello {
            zone: self.options.join.zone.clone(),
            name: self.name(),
            incarnation: self.identity.incarnation(),
            recent: self.identity.incarnations[count.saturating_sub(RECENT_INCARNATIONS_MAX)..]
                .to_vec(),
            writes: self.identity.incarnation().writes_before,
            is_active: self.is_active_member(),
            last_index: raft.map(|r| r.last_index()).unwrap_or_default(),
            term: raft.map(|r| r.term()).unwrap_or_default(),
            committed,
            addresses: self.options.addresses.clone(),
            your_impairment: Default::default(),
        }
    }
}

/// A [`View`] plus the node's outbox, random number generator and counters.
pub(crate) struct Context<'a> {
    pub view: View<'a>,
    pub out: &'a mut VecDeque<Output>,
    pub rng: &'a mut ChaCha8Rng,
    pub counters: &'a mut Counters,
}

impl<'a> Deref for Context<'a> {
    type Target = View<'a>;

    fn deref(&self) -> &View<'a> {
        &self.view
    }
}

impl Context<'_> {
    pub(super) fn send_packet(&mut self, link: LinkId, packet: &Packet) {
        self.out.push_back(Output::Packet(link, wire::encode_packet(packet).into()));
    }

    pub(super) fn reply(&mut self, id: CommandId, reply: CommandReply) {
        self.out.push_back(Output::Reply(id, reply));
    }

    pub(super) fn emit(&mut self, event: Event) {
        self.out.push_back(Output::Event(event));
    }

    pub(super) fn random_id(&mut self) -> u128 {
        u128::from(self.rng.next_u64()) << 64 | u128::from(self.rng.next_u64())
    }

    /// A random duration between zero and `max`.
    pub(super) fn random_duration(&mut self, max: Duration) -> Duration {
        let nanos = u64::try_from(max.as_nanos()).unwrap_or(u64::MAX).max(1);
        Duration::from_nanos(self.rng.next_u64() % nanos)
    }
}
