//! The audits in flight: those of this node's shards, and those that it runs for other owners.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{Backups, Caller, send};
use crate::Event;
use crate::backup::{
    Audit, AuditBudget, AuditOutcome, BackupMessage, BackupOp, BackupSettings, Lane, Timeline,
    shortened,
};
use crate::context::Context;
use crate::ids::{LinkId, LogId, Term};
use crate::time::Time;

/// An audit of presence fails after this many audit intervals, or [`TIMEOUT_MIN`] if that is longer.
const TIMEOUT_INTERVALS: u32 = 2;
const TIMEOUT_MIN: Duration = Duration::from_secs(20);

/// An audit of a shard that this node owns.
#[derive(Clone, Copy, Debug)]
struct Running {
    log: LogId,
    term: Term,
    lane: Lane,
    /// The link to the auditor; `None` for this node.
    link: Option<LinkId>,
    since: Time,
}

/// The audits of this node's shards, by ID.
#[derive(Default, Debug)]
pub(super) struct Audits {
    running: BTreeMap<u64, Running>,
    last_id: u64,
    /// When this node last began an audit in its store, for any owner.
    last_call: Time,
}

impl Backups {
    /// Ends the audits that will get no response, and starts those that are due, oldest first.
    pub(super) fn drive_audits(&mut self, cx: &mut Context, settings: BackupSettings) {
        let timeout = (settings.audit_interval * TIMEOUT_INTERVALS).max(TIMEOUT_MIN);
        for (id, running) in self.audits.running.clone() {
            if running.link.is_some_and(|link| !cx.links.all.contains_key(&link)) {
                self.on_audited(cx, running.link, id, None);
            } else if running.lane == Lane::Presence && cx.now.since(running.since) > timeout {
                let error = format!("the store did not answer within {} s", timeout.as_secs());
                self.on_audited(cx, running.link, id, Some(Err(error)));
            }
        }
        let mut peers = self.clock.peers();
        peers.retain(|peer| cx.links.usable(*peer).is_some());
        let limits = [
            (Lane::Presence, settings.presence_audits_max),
            (Lane::Content, settings.content_audits_max),
        ];
        for (lane, running_max) in limits {
            let running = self.audits.running.values().filter(|audit| audit.lane == lane).count();
            let archivers = self.active.keys().filter_map(|log| self.archivers.get_key_value(log));
            let mut due: Vec<(Time, LogId)> = archivers
                .filter_map(|(log, archiver)| Some((archiver.audit_due(cx.now, lane)?, *log)))
                .collect();
            due.sort_unstable();
            for (_, log) in due.into_iter().take(running_max.saturating_sub(running)) {
                let Some(archiver) = self.archivers.get_mut(&log) else { continue };
                let Some((audit, peer)) =
                    archiver.begin_audit(cx.now, lane, (&peers, cx.identity.cluster_version))
                else {
                    continue;
                };
                self.audits.last_id += 1;
                let (id, link) = (self.audits.last_id, peer.and_then(|peer| cx.links.usable(peer)));
                let running = Running { log, term: archiver.term(), lane, link, since: cx.now };
                self.audits.running.insert(id, running);
                match link {
                    Some(link) => send(cx, link, BackupMessage::Audit { id, log, audit }),
                    None => self.run_audit(cx, None, id, log, audit),
                }
            }
        }
    }

    /// Runs an audit in this node's store, for the owner behind `link` or for this node.
    pub(super) fn run_audit(
        &mut self,
        cx: &mut Context,
        link: Option<LinkId>,
        id: u64,
        log: LogId,
        audit: Audit,
    ) {
        if cx.node_config.backup.is_none() {
            return self.answer_audit(cx, link, id, None);
        }
        let known = cx.identity.known_cluster().zip(cx.view.listed_shard(log));
        let Some((cluster, shard)) = known else {
            return self.answer_audit(cx, link, id, None);
        };
        let running = self.calls.count(|caller| matches!(caller, Caller::Audit(..)));
        if running >= cx.node_config.node_limits.backup_audits_max {
            // A burst of audits says nothing about the store, so the owner asks again later.
            let hangs = cx.now.since(self.audits.last_call) > TIMEOUT_MIN;
            let error = || Err("earlier requests to the store have not returned".to_owned());
            return self.answer_audit(cx, link, id, hangs.then(error));
        }
        self.audits.last_call = cx.now;
        let (database, shard) = (shard.database_name.to_owned(), shard.name.to_owned());
        let op = BackupOp::Audit(Timeline { database, shard, cluster, log }, audit);
        self.call(cx, Caller::Audit(link, id), op);
    }

    /// Passes the outcome of [`Backups::run_audit`] to the owner.
    pub(super) fn answer_audit(
        &mut self,
        cx: &mut Context,
        link: Option<LinkId>,
        id: u64,
        outcome: AuditOutcome,
    ) {
        let outcome = outcome.map(|outcome| outcome.map_err(shortened));
        match link {
            Some(link) => send(cx, link, BackupMessage::Audited { id, outcome }),
            None => self.on_audited(cx, None, id, outcome),
        }
    }

    /// Ends an audit of one of this node's shards.
    pub(super) fn on_audited(
        &mut self,
        cx: &mut Context,
        link: Option<LinkId>,
        id: u64,
        outcome: AuditOutcome,
    ) {
        let running = self.audits.running.get(&id).filter(|running| running.link == link);
        let (Some(&Running { log, term, lane, .. }), Some(settings)) =
            (running, cx.node_config.backup)
        else {
            return;
        };
        self.audits.running.remove(&id);
        self.activate(cx, log);
        let budget = AuditBudget { settings, shards: self.archivers.len() as u64 };
        if let Some(archiver) = self.archivers.get_mut(&log).filter(|found| found.term() == term)
            && let Some(loss) = archiver.end_audit(cx.now, (cx.id(), lane), outcome, budget)
        {
            self.errors += 1;
            self.uploads.push(log);
            let (database, shard) = cx.shards.name_of(log);
            cx.emit(Event::BackupLost { database, shard, loss });
        }
    }
}
