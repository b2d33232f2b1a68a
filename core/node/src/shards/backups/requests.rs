//! The snapshots that operators have requested of the shards that this node owns.

use super::Backups;
use crate::backup::{SnapshotFailure, SnapshotTicket};
use crate::context::Context;
use crate::ids::{LogId, Term};
use crate::shards::owner_commands::{Completion, Requester};
use crate::sql::RequestError;
use crate::wire::OwnerOutcome;

/// A snapshot that an operator waits for.
#[derive(Debug)]
pub(super) struct SnapshotRequest {
    requester: Requester,
    log: LogId,
    term: Term,
    ticket: SnapshotTicket,
}

impl Backups {
    /// Starts a snapshot, whose outcome [`Self::finished_snapshots`] returns.
    pub(crate) fn request_snapshot(
        &mut self,
        cx: &Context,
        requester: Requester,
        log: LogId,
    ) -> Result<(), OwnerOutcome> {
        if cx.node_config.backup.is_none() {
            return Err(OwnerOutcome::BackupSnapshot(Err(SnapshotFailure::Disabled)));
        }
        if self.requests.len() >= cx.node_config.cluster_limits.commands_max {
            return Err(OwnerOutcome::BackupSnapshot(Err(SnapshotFailure::Busy)));
        }
        let (Some(archiver), Some(shard)) = (self.archivers.get_mut(&log), cx.shards.shard(log))
        else {
            return Err(RequestError::NotOwner { owner: None }.into());
        };
        let ticket = archiver.request_snapshot(shard.log());
        self.requests.push(SnapshotRequest { requester, log, term: archiver.term(), ticket });
        self.activate(cx, log);
        self.maintenance.push(log);
        Ok(())
    }

    /// Takes the requests whose outcome is known.
    pub(crate) fn finished_snapshots(&mut self) -> Vec<Completion> {
        let mut done = Vec::new();
        self.requests.retain(|request| {
            let archiver = self.archivers.get(&request.log);
            let outcome = match archiver.filter(|archiver| archiver.term() == request.term) {
                Some(archiver) => {
                    archiver.requested_snapshot(request.ticket).map(OwnerOutcome::BackupSnapshot)
                }
                None => Some(RequestError::NotOwner { owner: None }.into()),
            };
            outcome.map(|outcome| done.push((request.requester, outcome))).is_none()
        });
        done
    }
}
