//! This node's last reports to its peers and its operator.
//!
//! The state that is reported is derived afresh in each turn. Comparing it with the last report
//! turns it into events and `PeerInfo` packets, so no code that changes the state has to announce
//! that. The time without a coordinator is kept here too, and the lifecycle bases decisions on it.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use crate::configuration::{Configuration, Rejection};
use crate::ids::{ClusterId, ConfigVersion, Index, NodeId};
use crate::raft::Raft;
use crate::time::Time;
use crate::{Event, NoQuorum, State, View};

/// The state that every `PeerInfo` derives from. Peers need an update only when it changes.
/// A new field of `PeerInfo` must follow from these, or whatever changes it must send the update.
#[derive(Clone, PartialEq, Debug)]
struct InfoInputs {
    cluster: Option<ClusterId>,
    state: State,
    version: ConfigVersion,
    coordinator: Option<(NodeId, SocketAddr)>,
    damaged: bool,
    membership: Option<Index>,
    conflicts: BTreeMap<ClusterId, Rejection>,
}

/// On a leader: the index of the current membership, if it is committed and not joint.
pub(crate) fn committed_membership_index(raft: &Raft) -> Option<Index> {
    (raft.is_established_leader() && raft.is_membership_committed())
        .then(|| raft.membership_index())
}

/// This node's last reports, kept so that only changes are reported again.
#[derive(Default, Debug)]
pub(crate) struct Reported {
    /// The checksum of the configuration at `checksum_version`. Computing it for every `PeerInfo`
    /// would be too expensive.
    pub checksum: u32,
    checksum_version: ConfigVersion,
    /// Since when the configuration log has had no known leader.
    leaderless_since: Option<Time>,
    no_quorum: Option<NoQuorum>,
    is_config_current: bool,
    is_impaired: bool,
    info_inputs: Option<InfoInputs>,
    /// The value of `PeerInfo::intends_to_stop` in the next packets.
    pub intends_to_stop: bool,
}

impl Reported {
    pub(crate) fn update_checksum(&mut self, config: Option<&Configuration>) {
        if let Some(config) = config.filter(|config| config.version != self.checksum_version) {
            (self.checksum_version, self.checksum) = (config.version, config.checksum());
        }
    }

    /// How long this node has known no coordinator.
    pub(crate) fn quorum_lost_for(&self, now: Time) -> Duration {
        self.leaderless_since.map_or(Duration::ZERO, |since| now.since(since))
    }

    /// Whether there is a coordinator and no loss of quorum remains to be retracted.
    pub(crate) fn has_quorum(&self) -> bool {
        self.leaderless_since.is_none() && self.no_quorum.is_none()
    }

    /// Whether the inputs of this node's `PeerInfo` changed since the last call. `conflicts` are
    /// the rejections of its imports.
    pub(crate) fn info_changed(
        &mut self,
        cx: &View,
        conflicts: BTreeMap<ClusterId, Rejection>,
    ) -> bool {
        let inputs = InfoInputs {
            cluster: cx.identity.known_cluster(),
            state: cx.state,
            version: cx.config_version(),
            coordinator: cx.known_coordinator(),
            damaged: cx.raft.is_some_and(|raft| raft.abstains()),
            membership: cx.raft.and_then(committed_membership_index),
            conflicts,
        };
        let previous = self.info_inputs.replace(inputs);
        previous != self.info_inputs
    }

    /// Records whether the configuration log has a leader.
    pub(super) fn track_leader(&mut self, cx: &View) {
        let leaderless = cx.raft.is_some_and(|raft| raft.leader().is_none());
        self.leaderless_since = leaderless.then(|| self.leaderless_since.unwrap_or(cx.now));
    }

    /// Returns an event if the configuration has caught up or may fall behind. Once it has caught
    /// up, the brief lag behind each further change does not count.
    /// Test: `configuration_is_current_only_once_it_has_the_changes_that_the_node_missed`.
    pub(super) fn update_currency(&mut self, cx: &View) -> Option<Event> {
        let has_caught_up = |leader| match cx.links.info(leader) {
            Some(info) => info.version <= cx.config_version(),
            None => cx.is_coordinator(),
        };
        let is_current = cx.raft.and_then(Raft::leader).is_some_and(|leader| {
            self.is_config_current || cx.is_listed_online() && has_caught_up(leader)
        });
        (std::mem::replace(&mut self.is_config_current, is_current) != is_current)
            .then_some(Event::ConfigurationCurrent(is_current))
    }

    /// Returns an event if the verdict on this node has changed.
    pub(super) fn update_impairment(&mut self, is_impaired: bool) -> Option<Event> {
        (std::mem::replace(&mut self.is_impaired, is_impaired) != is_impaired)
            .then_some(Event::Impaired(is_impaired))
    }

    /// Returns an event if the quorum was lost or restored, or the missing voters changed.
    pub(super) fn update_quorum(&mut self, lost: Option<NoQuorum>) -> Option<Event> {
        (lost != self.no_quorum).then(|| {
            self.no_quorum.clone_from(&lost);
            lost.map_or(Event::QuorumRestored, Event::NoQuorum)
        })
    }
}
