//! Carries out the actions of the lifecycle, which change the node's state and identity.

use super::context::view;
use super::control::requests::Purpose;
use super::lifecycle::Action;
use super::persist::AfterPersist;
use super::{Node, Transition};
use crate::ids::{ClusterId, LogId};
use crate::raft::Entry;
use crate::storage::{HardState, RecoveredLog, StorageOp};
use crate::wire::Request;

impl Node {
    pub(super) fn carry_out(&mut self, actions: impl IntoIterator<Item = Action>) {
        for action in actions {
            match action {
                Action::Transition(transition) => self.transition(transition),
                Action::Stop(reason) => self.stop(reason),
                Action::Bootstrap { cluster, hard_state, entries } => {
                    self.bootstrap(cluster, hard_state, entries)
                }
                Action::Join(cluster) => self.join(cluster),
                Action::GiveUpShards => self.on_peer_leaving(),
                Action::RequestLeave => self.submit_request(Request::Leave, Purpose::Leave),
                Action::RequestChange(command) => {
                    self.submit_shard_request(Request::Change(command))
                }
                Action::RunCoordinator => self.coordinator.schedule_now(),
                Action::SendInfo(link) => self.send_info(link),
            }
        }
    }

    fn bootstrap(&mut self, cluster: ClusterId, state: HardState, entries: Vec<Entry>) {
        self.transition(Transition::Bootstrap);
        self.identity.enter_cluster(cluster, view!(self).name());
        let log = LogId::CONFIGURATION;
        // Discard entries left by an earlier bootstrap that crashed.
        self.persist.push(StorageOp::DropLog { log }, None);
        self.persist.push(StorageOp::Append { log, entries }, None);
        self.persist.push(StorageOp::HardState { log, state }, None);
        // Write the identity last, so that a directory with a cluster id always has the first
        // entries.
        self.persist.push(self.identity.storage_op(), Some(AfterPersist::Bootstrapped));
    }

    /// Completes the bootstrap once it is durable. From here on the cluster exists.
    pub(super) fn on_bootstrapped(&mut self) {
        let Some(recovered) = self.lifecycle.finish_bootstrap(self.now) else { return };
        self.identity.mark_cluster_durable();
        self.open_log(recovered);
        self.transition(Transition::Bootstrapped);
    }

    fn join(&mut self, cluster: ClusterId) {
        self.identity.enter_cluster(cluster, view!(self).name());
        // Discard entries left by a bootstrap that crashed. Recovered under this cluster's
        // identity, they would let the node elect itself.
        self.persist.push(StorageOp::DropLog { log: LogId::CONFIGURATION }, None);
        self.persist.push(self.identity.storage_op(), Some(AfterPersist::Joined));
        // Open the log now, so that no message from the coordinator is missed. Outgoing messages
        // wait until the identity is durable.
        self.open_log(RecoveredLog::default());
        self.transition(Transition::Admitted);
    }
}
