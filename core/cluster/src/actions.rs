//! Carries out the actions of the lifecycle, which change the node's state and identity.
//!
//! Bootstrapping and joining each take several writes, and a crash may preserve any prefix of them.
//! Their order ensures that a directory with a cluster id never holds the configuration log of
//! another cluster, and that the founder's directory never has the id without the first entries.

use crate::control::requests::Purpose;
use crate::ids::{ClusterId, LogId};
use crate::lifecycle::{Action, Lifecycle, LifecycleContext};
use crate::persist::AfterPersist;
use crate::raft::Entry;
use crate::storage::{HardState, RecoveredLog, StorageOp};
use crate::wire::CoordinatorRequest;
use crate::{Cluster, Notice, Replicas, Transition};

impl Cluster {
    /// Borrows the lifecycle together with what it may use.
    pub(super) fn lend<'a>(
        &'a mut self,
        replicas: &'a mut dyn Replicas,
    ) -> (&'a mut Lifecycle, LifecycleContext<'a>) {
        let Self { lifecycle, node, requests, dialer, .. } = self;
        let quorum_lost_for = self.reported.quorum_lost_for(node.now);
        (lifecycle, LifecycleContext { node, replicas, requests, dialer, quorum_lost_for })
    }

    /// Runs a task of the lifecycle, and carries out the actions that it returns.
    pub(super) fn run<A: IntoIterator<Item = Action>>(
        &mut self,
        host: &mut dyn Replicas,
        task: impl FnOnce(&mut Lifecycle, &mut LifecycleContext) -> A,
    ) {
        let (lifecycle, cx) = &mut self.lend(host);
        let actions = task(lifecycle, cx);
        self.carry_out(host, actions);
    }

    pub(super) fn carry_out(
        &mut self,
        host: &dyn Replicas,
        actions: impl IntoIterator<Item = Action>,
    ) {
        for action in actions {
            match action {
                Action::Transition(transition) => self.node.transition(transition),
                Action::Stop(reason) => self.stop(reason),
                Action::Bootstrap(id, state, entries) => self.bootstrap(id, state, entries),
                Action::Join(cluster) => self.join(cluster),
                Action::GiveUpShards => self.node.notify(Notice::ServerLeaving),
                Action::ReportShutdown => {
                    self.submit_request(CoordinatorRequest::Leave, Purpose::Leave)
                }
                Action::RequestChange(command) => self.submit_background_request(command),
                Action::RunCoordinator => self.coordinator.schedule_now(),
                Action::SendInfo(link) => self.send_info(host, link),
            }
        }
    }

    fn bootstrap(&mut self, cluster: ClusterId, state: HardState, entries: Vec<Entry>) {
        self.node.transition(Transition::Bootstrap);
        self.node.identity.enter_cluster(cluster, self.node.view().name());
        let log = LogId::CONFIGURATION;
        // Discard entries left by an earlier bootstrap that crashed.
        self.persist.push(StorageOp::DropLog { log }, None);
        self.persist.push(StorageOp::Append { log, entries }, None);
        self.persist.push(StorageOp::HardState { log, state }, None);
        // Write the identity last, so that a directory with a cluster id always has the first
        // entries.
        self.persist.push(self.node.identity.storage_op(), Some(AfterPersist::Bootstrapped));
    }

    /// Completes the bootstrap once it is durable. From here on the cluster exists.
    pub(super) fn on_bootstrapped(&mut self) {
        let Some(recovered) = self.lifecycle.discovery.finish_bootstrap(self.node.now) else {
            return;
        };
        self.node.identity.mark_cluster_durable();
        self.open_log(recovered);
        self.node.transition(Transition::Bootstrapped);
    }

    /// Enters the cluster that has admitted this node. The coordinator sends it the log.
    fn join(&mut self, cluster: ClusterId) {
        self.node.identity.enter_cluster(cluster, self.node.view().name());
        // Discard entries left by a bootstrap that crashed. Recovered under this cluster's
        // identity, they would let the node elect itself.
        self.persist.push(StorageOp::DropLog { log: LogId::CONFIGURATION }, None);
        self.persist.push(self.node.identity.storage_op(), Some(AfterPersist::Joined));
        // Open the log now, so that no message from the coordinator is missed. Outgoing messages
        // wait until the identity is durable.
        self.open_log(RecoveredLog::default());
        self.node.transition(Transition::Admitted);
    }
}
