//! Replaces a node whose log is damaged, once the other servers can do without it.
//!
//! A node that has lost records of its log has forgotten votes and acknowledgements, so it abstains
//! in every log. The node's directory may still hold the last copy of some write, so the node
//! starts afresh only on evidence that other servers have every write.
//!
//! Each leader that meets it *vouches* for its log when a quorum has answered a heartbeat that was
//! sent afterwards, and its own copy has everything that was committed by then. The coordinator
//! names the logs that have started. With a voucher for each, the node stops, and its driver
//! archives the directory and joins again under a new identity.
//!
//! Those quorums contain neither the node nor any that abstained before it. So however many nodes
//! are damaged, the last one keeps its data unless every log has a quorum without all of them.
//! Test: `damaged_node_with_the_only_copy_of_a_shard_stays`.

use std::collections::BTreeMap;

use super::{Action, LifecycleContext};
use crate::ids::{Index, LinkId, LogId, Term};
use crate::marks::sometimes;
use crate::raft::Raft;
use crate::wire::{PeerInfo, Voucher};
use crate::{Replicas, State, StopReason, View};

/// A leader's first heartbeat round after it met a damaged peer, and its commit index at that time.
#[derive(Clone, Copy, Debug)]
struct Probe {
    term: Term,
    round: u64,
    commit: Index,
}

/// This node's progress in vouching for one damaged peer.
#[derive(Default, Debug)]
struct Evidence {
    probes: BTreeMap<LogId, Probe>,
    voucher: Voucher,
}

impl Evidence {
    /// Starts or checks the probe of a log. Returns its commit index once a quorum has answered.
    fn confirmed_commit(&mut self, log: LogId, raft: &Raft) -> Option<Index> {
        // Only a leader that has committed an entry of its own term knows the true commit index.
        if !raft.is_established_leader() {
            return None;
        }
        let fresh = Probe { term: raft.term(), round: raft.next_round()?, commit: raft.commit() };
        let probe = self.probes.entry(log).or_insert(fresh);
        if probe.term != fresh.term {
            *probe = fresh;
        }
        let is_confirmed = raft.is_round_confirmed(probe.round) && raft.is_membership_committed();
        is_confirmed.then_some(probe.commit)
    }

    fn update(&mut self, cx: &View, replicas: &dyn Replicas) {
        self.probes
            .retain(|log, _| *log == LogId::CONFIGURATION || replicas.replica(*log).is_some());
        let held = replicas.iter().filter(|(log, replica)| {
            let commit = self.confirmed_commit(*log, replica.log);
            commit.is_some_and(|commit| replica.is_usable && replica.applied >= commit)
        });
        let held = held.map(|(log, _)| log).collect();
        let coordinates = cx.raft.is_some_and(|raft| {
            let commit = self.confirmed_commit(LogId::CONFIGURATION, raft);
            commit.is_some_and(|commit| raft.applied() >= commit)
        });
        // A log that awaits its start has no writes, and may be waiting for the peer's
        // replacement.
        // Test: `damaged_node_rejoins_although_a_new_shard_is_placed_only_on_it`.
        let is_known = coordinates && cx.cluster_config.is_some();
        let required = is_known.then(|| cx.started_logs());
        self.voucher = Voucher { held, required };
    }
}

/// This node's vouchers for its damaged peers. They are kept by link, so that none outlives the
/// process that it was established for.
#[derive(Default, Debug)]
pub(crate) struct Vouchers {
    by_link: BTreeMap<LinkId, Evidence>,
}

impl Vouchers {
    /// The voucher to send on `link`, which is empty unless the peer is damaged.
    pub(crate) fn get(&self, link: LinkId) -> Voucher {
        self.by_link.get(&link).map(|evidence| evidence.voucher.clone()).unwrap_or_default()
    }

    /// Brings the vouchers up to date, and returns the links to damaged peers.
    pub(super) fn update(&mut self, cx: &View, replicas: &dyn Replicas) -> Vec<LinkId> {
        let is_damaged = |info: &PeerInfo| info.damaged && cx.is_own_cluster(info.cluster);
        let links = cx.links.matching(|link| link.info.as_ref().is_some_and(is_damaged));
        self.by_link.retain(|link, _| links.contains(link));
        for link in &links {
            self.by_link.entry(*link).or_default().update(cx, replicas);
        }
        links
    }
}

/// Stops a damaged node once a coordinator has named the logs, and each of them is vouched for.
pub(super) fn rejoin_if_damaged(cx: &LifecycleContext) -> Option<Action> {
    if !cx.raft.as_ref()?.abstains() || cx.state() == State::Leaving {
        return None;
    }
    let members = Vec::from_iter(cx.peers_in(cx.identity.cluster?));
    let vouchers = || members.iter().filter_map(|node| Some(&cx.links.info(*node)?.voucher));
    let is_held = |log: &LogId| vouchers().any(|voucher| voucher.held.contains(log));
    let mut required = vouchers().filter_map(|voucher| voucher.required.as_ref()).peekable();
    required.peek()?;
    if !required.flatten().all(is_held) {
        return None;
    }
    sometimes!(DamagedNodeRejoins);
    let addresses = members.iter().filter_map(|node| cx.links.address(*node)).collect();
    Some(Action::Stop(StopReason::Rejoining { addresses }))
}
