//! Runs the archivers of the shards that this node owns, limits their concurrency, and exchanges
//! their state with the other servers. See [`crate::backup`].

mod audits;
mod calls;
mod predecessor;
mod recipients;
mod requests;
mod watch;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use self::audits::Audits;
use self::calls::{Caller, Calls, Overdue};
use self::predecessor::PredecessorSearch;
use self::recipients::RecipientChoice;
use self::requests::SnapshotRequest;
use self::watch::Watch;
use crate::backup::{
    AgreedClock, Archiver, BackupCall, BackupMessage, BackupOp, BackupOutput, BackupReport,
    BackupResult, BackupSettings, BackupStatus, ManifestArchiver, READING_INTERVAL, Retry, Stamp,
    Timeline, UploadStep, WrongClock,
};
use crate::configuration::{ConfigCommand, HostState};
use crate::context::{Context, View};
use crate::ids::{ClusterId, Index, LinkId, LogId, NodeId, Term};
use crate::marks::sometimes;
use crate::time::{Time, WallTime};
use crate::wire::{LOGS_MAX, Packet};
use crate::{Event, Output};

/// The archivers run this many times per [`BackupSettings::interval`] or audit interval.
const TICKS_PER_INTERVAL: u32 = 5;
/// Watermarks are stored at most once per this many intervals.
const INTERVALS_PER_WATERMARK: u32 = 5;
/// A server counts as backing up until it has omitted this many requests for the wall clock.
const READINGS_MISSED_MAX: u32 = 10;

/// Shards that wait for a slot, in order of arrival and without duplicates.
#[derive(Default, Debug)]
struct WaitQueue {
    order: VecDeque<LogId>,
    members: BTreeSet<LogId>,
}

impl WaitQueue {
    fn push(&mut self, log: LogId) {
        if self.members.insert(log) {
            self.order.push_back(log);
        }
    }

    fn pop(&mut self) -> Option<LogId> {
        self.order.pop_front().inspect(|log| _ = self.members.remove(log))
    }
}

/// The node's continuous backup.
#[derive(Default, Debug)]
pub(crate) struct Backups {
    archivers: BTreeMap<LogId, Archiver>,
    /// The shards that each tick visits. The others *rest* until they change or the next renewal. One
    /// whose watermark is old only because it has rested has the time by which a new one is expected.
    active: BTreeMap<LogId, Option<Time>>,
    next_renewal: Time,
    /// The latest report about each shard in the configuration.
    reports: BTreeMap<LogId, BackupReport>,
    /// The reports of this node that have been updated since it last sent any.
    unsent: BTreeMap<LogId, BackupReport>,
    calls: Calls,
    overdue: Overdue,
    recipients: RecipientChoice,
    /// Since when the keys have kept this node from uploading.
    blocked_since: Option<Time>,
    /// Shards whose next segment is being read from disk. Each occupies an upload slot.
    reading: BTreeSet<LogId>,
    uploads: WaitQueue,
    maintenance: WaitQueue,
    watermarks: Retry,
    /// Present while this node is the coordinator.
    manifests: Option<ManifestArchiver>,
    predecessor: PredecessorSearch,
    watch: Watch,
    /// The trial of each kind of request, until it has succeeded.
    check: Retry,
    is_checked: bool,
    pruning_errors: BTreeMap<LogId, String>,
    errors: u64,
    next_tick: Option<Time>,
    next_report: Time,
    next_watermarks: Time,
    watermarks_stored: Time,
    /// If the watermarks are to be stored, until when that waits for their renewal.
    watermarks_due: Option<Time>,
    audits: Audits,
    requests: Vec<SnapshotRequest>,
    /// The driver's wall clock for the next input.
    wall: Option<WallTime>,
    clock: AgreedClock,
    /// When a server last showed that it backs up, by asking for the wall clock.
    last_asked: Option<Time>,
    next_reading: Option<Time>,
}

/// Sends a message, unless the link has closed.
fn send(cx: &mut Context, link: LinkId, message: BackupMessage) {
    if let Some(cluster) = cx.identity.known_cluster()
        && cx.links.all.contains_key(&link)
    {
        cx.send_packet(link, &Packet::Backups { cluster, message });
    }
}

fn server_links(view: &View) -> Vec<LinkId> {
    let servers = view.cluster_config.iter().flat_map(|config| config.servers.keys());
    servers.filter_map(|server| view.links.usable(*server)).collect()
}

fn unanswered(settings: BackupSettings) -> String {
    format!("the store has not answered for more than {} s", settings.store_patience.as_secs())
}

impl Backups {
    pub(crate) fn next(&self) -> Option<Time> {
        [self.next_tick, self.next_reading].into_iter().flatten().min()
    }

    pub(crate) fn set_wall_clock(&mut self, wall: WallTime) {
        self.wall = Some(wall);
    }

    /// The time of day of the input at `now`, if this node backs up.
    pub(crate) fn begin_input(
        &mut self,
        now: Time,
        settings: Option<&BackupSettings>,
    ) -> Option<Stamp> {
        if self.clock.advance(now, self.wall?, settings?) {
            self.next_reading = None;
        }
        self.clock.stamp()
    }

    /// Asks the peer behind `link` for its wall clock, and offers it this node's keys.
    pub(crate) fn greet(&self, cx: &mut Context, link: LinkId) {
        let Some(sent) = self.clock.raw() else { return };
        send(cx, link, BackupMessage::ReadClock { sent });
        if recipients::is_undecided(cx) {
            send(cx, link, BackupMessage::Recipients(cx.node_config.backup_recipients.clone()));
        }
    }

    fn forget_departed_clocks(&mut self, view: &View) {
        self.clock.retain_peers(|peer| view.is_server(peer) && view.peer(peer).is_connected);
    }

    fn greet_servers(&mut self, cx: &mut Context) {
        self.next_reading = Some(cx.now.after_multiple(READING_INTERVAL));
        self.forget_departed_clocks(cx);
        server_links(cx).into_iter().for_each(|link| self.greet(cx, link));
    }

    /// Handles a message from a node of this cluster.
    pub(crate) fn on_message(
        &mut self,
        cx: &mut Context,
        (link, peer): (LinkId, NodeId),
        message: BackupMessage,
    ) {
        match message {
            BackupMessage::ReadClock { sent } => {
                if cx.is_server(peer) {
                    self.last_asked = Some(cx.now);
                }
                if let Some((_, wall)) = self.clock.raw() {
                    send(cx, link, BackupMessage::Clock { sent, wall });
                }
            }
            BackupMessage::Clock { sent, wall } => {
                // A machine that returns under a new identity must not vote twice. After a power loss, the
                // link to its former identity looks open for a while, but both have the same address.
                self.forget_departed_clocks(&cx.view);
                let address = |node| Some(cx.cluster_config?.servers.get(&node)?.addresses.node);
                self.clock.retain_peers(|other| other == peer || address(other) != address(peer));
                if let Some(settings) = &cx.node_config.backup
                    && cx.is_server(peer)
                {
                    self.clock.on_reading(peer, sent, wall, settings);
                }
            }
            BackupMessage::Recipients(keys) => self.recipients.on_offer(cx, peer, keys),
            BackupMessage::Reports(reports) => self.on_reports(cx, peer, reports),
            BackupMessage::Audit { id, log, audit } => {
                self.run_audit(cx, Some(link), id, log, audit);
            }
            BackupMessage::Audited { id, outcome } => self.on_audited(cx, Some(link), id, outcome),
        }
    }

    pub(crate) fn report(&self, log: LogId) -> Option<&BackupReport> {
        self.reports.get(&log)
    }

    /// Whether the backup of a shard has been failing for so long that this is critical.
    pub(crate) fn is_down(&self, view: &View, log: LogId) -> bool {
        let patience = view.node_config.backup.unwrap_or_default().failure_patience;
        self.report(log).and_then(|it| self.watch.failing_for(view.now, log, it)) >= Some(patience)
    }

    /// Why a kind of request fails that no upload has needed yet, or that only pruning needs.
    pub(crate) fn store_error(&self) -> Option<&String> {
        let pruning = self.pruning_errors.values().next();
        self.check.error().or(pruning).or_else(|| self.manifests.as_ref()?.upkeep_error())
    }

    /// Another cluster with databases in the backup location, while this one has never had any.
    pub(crate) fn predecessor(&self, view: &View) -> Option<ClusterId> {
        self.predecessor.found(view.cluster_config?)
    }

    /// Whether any shard is known to be backed up.
    pub(crate) fn has_reports(&self) -> bool {
        !self.reports.is_empty()
    }

    /// Whether another server backs up, even if it owns no shard.
    pub(crate) fn has_peer_that_backs_up(&self, now: Time) -> bool {
        let is_recent = |asked| now.since(asked) < READING_INTERVAL * READINGS_MISSED_MAX;
        self.has_reports() || self.last_asked.is_some_and(is_recent)
    }

    /// The wall clocks that differ from the time that this node goes by.
    pub(crate) fn wrong_clocks(&self, view: &View) -> Vec<WrongClock> {
        let settings = view.node_config.backup.iter();
        settings.flat_map(|settings| self.clock.wrong_clocks(view.id(), settings)).collect()
    }

    pub(crate) fn status(&self, view: &View) -> BackupStatus {
        let shards = self.reports.iter().map(|(log, report)| (*log, report.clone())).collect();
        BackupStatus {
            enabled: view.node_config.backup.is_some(),
            errors: self.errors,
            shards,
            time: self.clock.stamp().map(|stamp| stamp.time),
            recipients: self.recipients.expected(view),
        }
    }

    /// Whether this node backs up, and was started with other keys than the cluster has set.
    pub(crate) fn has_other_recipients(view: &View) -> bool {
        view.node_config.backup.is_some()
            && !recipients::is_undecided(view)
            && recipients::current(view).keys != view.node_config.backup_recipients
    }

    /// Whether the keys of the backup allow this node to upload content.
    pub(crate) fn may_upload(&self, view: &View) -> bool {
        self.recipients.obstacle(view).is_none()
    }

    /// Runs the work that is due. Called after every input. Returns a command for the coordinator.
    pub(crate) fn drive(&mut self, cx: &mut Context) -> Option<ConfigCommand> {
        let (settings, wall, mut command) = (cx.node_config.backup?, cx.shards.wall()?, None);
        if self.recipients.has_news(cx) || self.next_reading.is_none_or(|at| at <= cx.now) {
            self.greet_servers(cx);
            command = self.recipients.first_setting(cx);
            if self.recipients.begins_to_differ(cx) {
                cx.emit(Event::BackupRecipientsDiffer);
            }
            self.find_overdue_calls(cx, settings);
            self.drive_manifests(cx, settings, wall);
            self.drive_check(cx);
            // A joining node that replays the configuration log has not seen the databases yet.
            if let Some(config) = cx.cluster_config
                && cx.is_server(cx.id())
                && let Some(op) = self.predecessor.next(cx.now, config)
            {
                self.call(cx, Caller::Predecessor, op);
            }
        }
        if cx.shards.is_empty() {
            self.next_tick = None;
            return command;
        }
        if self.next_tick.is_none_or(|at| at <= cx.now) {
            let interval = settings.interval.min(settings.audit_interval);
            self.next_tick = Some(cx.now.after_multiple(interval / TICKS_PER_INTERVAL));
            self.find_overdue_calls(cx, settings);
            self.renew(cx, settings);
            self.follow_ownership(cx, settings);
            self.drive_audits(cx, settings);
            self.update_reports(cx, settings, wall);
            self.send_reports(cx, settings);
            cx.shards.share_backlog_budget(
                cx.view.id(),
                settings.backlog_bytes,
                self.active.keys(),
            );
            self.store_watermarks(cx);
            self.drive_manifests(cx, settings, wall);
        }
        let has_work = !self.uploads.order.is_empty() || !self.maintenance.order.is_empty();
        if has_work && self.may_upload(cx) {
            self.start_uploads(cx, wall.time);
            self.start_maintenance(cx, wall);
        }
        command
    }

    fn drive_check(&mut self, cx: &mut Context) {
        if self.watch.take_recovery() {
            self.check.expedite();
        }
        if !self.is_checked && self.check.is_ready(cx.now) {
            self.check.begin();
            self.call(cx, Caller::Check, BackupOp::Check(cx.id()));
        }
    }

    fn find_overdue_calls(&mut self, cx: &mut Context, settings: BackupSettings) {
        let (patience, slots) =
            (settings.store_patience, cx.node_config.node_limits.backup_uploads_max);
        let overdue = self.calls.overdue(cx.now, patience, slots);
        if self.overdue.is_empty() && !overdue.is_empty() {
            sometimes!(BackupStoreHangs);
            self.errors += 1;
            cx.emit(Event::BackupStoreHangs { seconds: patience.as_secs() });
        }
        self.overdue = overdue;
    }

    /// Why this coordinator cannot store the manifest, unless the report of a shard says so.
    pub(crate) fn unreported_manifest_error(&self, view: &View) -> Option<String> {
        if !self.archivers.is_empty() {
            return None;
        }
        let archiver = self.manifests.as_ref()?;
        match view.node_config.backup {
            Some(settings) if self.overdue.affects_manifests() => Some(unanswered(settings)),
            _ => archiver.error().cloned(),
        }
    }

    fn drive_manifests(&mut self, cx: &mut Context, settings: BackupSettings, wall: Stamp) {
        let term = cx.raft.filter(|raft| raft.is_established_leader()).map(|raft| raft.term());
        self.manifests.take_if(|archiver| Some(archiver.term()) != term);
        let (Some(term), Some(config)) = (term, cx.cluster_config) else { return };
        let may_upload = self.may_upload(cx);
        let archiver = self.manifests.get_or_insert_with(|| ManifestArchiver::new(term, settings));
        if !may_upload {
            return archiver.cancel_retry();
        }
        // Upkeep waits until the latest manifest is stored, so it must come before that is renewed.
        let upkeep = archiver.next_upkeep(cx.now, wall);
        let op = archiver.next(cx.now, wall, config);
        op.into_iter().for_each(|op| self.call(cx, Caller::Manifests(term), op));
        upkeep.into_iter().for_each(|op| self.call(cx, Caller::Upkeep(term), op));
    }

    /// Ends the rest of a shard. Must follow every change to the shard or to its archiver.
    pub(crate) fn activate(&mut self, view: &View, log: LogId) {
        if let Some(settings) = &view.node_config.backup {
            self.active.entry(log).or_insert(Some(view.now + settings.interval));
        }
    }

    /// Ends the rest of all archivers when their watermarks are due, or the store fails.
    fn renew(&mut self, view: &View, settings: BackupSettings) {
        if view.now < self.next_renewal && self.overdue.is_empty() && self.shared_error().is_none()
        {
            return;
        }
        if view.now >= self.next_watermarks {
            self.next_watermarks = view.now + settings.interval * INTERVALS_PER_WATERMARK;
            let due = self.watch.watermarks_due(self.watermarks_stored);
            if view.now >= due || self.watermarks.error().is_some() {
                self.watermarks_due = Some(view.now + settings.interval);
            }
        }
        self.next_renewal = self.next_watermarks.min(view.now + BackupReport::REST_MAX);
        for log in Vec::from_iter(self.archivers.keys().copied()) {
            self.activate(view, log);
        }
    }

    fn shared_error(&self) -> Option<&String> {
        self.watermarks.error().or_else(|| self.manifests.as_ref()?.error())
    }

    /// Starts and ends archivers as this node gains and loses shards.
    fn follow_ownership(&mut self, cx: &mut Context, settings: BackupSettings) {
        let Some(cluster) = cx.identity.known_cluster() else { return };
        // Until a restoration or a load has finished, the shards hold nothing that its source lacks.
        let is_restoring =
            cx.cluster_config.is_some_and(|config| HostState::of(config).restoration.is_some());
        for log in Vec::from_iter(self.active.keys().copied()) {
            let is_restoring = is_restoring || cx.is_loading(log);
            let Some(shard) = cx.shards.bookkeeping(log) else {
                self.active.remove(&log);
                continue;
            };
            let leads = shard.log().is_established_leader();
            let term = (leads && !is_restoring).then(|| shard.log().term());
            match (self.archivers.get(&log).map(Archiver::term), term) {
                (Some(started), _) if Some(started) != term => self.finish(cx, log),
                (None, Some(term)) => {
                    let (database, name) = cx.shards.name_of(log);
                    let timeline = Timeline { database, shard: name, cluster, log };
                    let uptime = self.reports.get(&log).map(|report| report.uptime);
                    let uptime = (uptime.unwrap_or_default(), cx.view.now);
                    self.archivers.insert(log, Archiver::new(timeline, term, settings, uptime));
                }
                (None, None) => {
                    // Discard a read that completed after its archiver had ended.
                    shard.log_mut().take_backup_entries();
                    match leads || shard.backlog_bytes() > 0 {
                        true => self.active.insert(log, None),
                        false => self.active.remove(&log),
                    };
                }
                (Some(_), _) => {}
            }
        }
    }

    /// Ends the archiver of a shard, if there is one, and uploads its remaining entries.
    pub(crate) fn finish(&mut self, cx: &mut Context, log: LogId) {
        self.reading.remove(&log);
        self.pruning_errors.remove(&log);
        let Some(archiver) = self.archivers.remove(&log) else { return };
        self.activate(cx, log);
        let caller = Caller::Upload(log, archiver.term());
        if let (Some(wall), Some(shard)) = (cx.shards.wall(), cx.shards.shard(log))
            && self.may_upload(cx)
            && let Some(op) = archiver.finish(cx.now, wall.time, shard.log())
        {
            self.call(cx, caller, op);
        }
    }

    /// Ends all archivers because the node is shutting down gracefully.
    pub(crate) fn finish_all(&mut self, cx: &mut Context) {
        self.put_watermarks(cx);
        while let Some(log) = self.archivers.keys().next().copied() {
            self.finish(cx, log);
        }
        if let (Some(archiver), Some(wall), Some(config)) =
            (self.manifests.take(), cx.shards.wall(), cx.cluster_config)
            && self.may_upload(cx)
            && let Some(op) = archiver.finish(cx.now, wall, config)
        {
            self.call(cx, Caller::Manifests(Term::default()), op);
        }
    }

    /// Forgets the reports about shards that no longer exist.
    pub(crate) fn retain_shards(&mut self, exists: impl Fn(&LogId) -> bool) {
        self.reports.retain(|log, _| exists(log));
        self.watch.retain_shards(exists);
    }

    fn update_reports(&mut self, cx: &mut Context, settings: BackupSettings, wall: Stamp) {
        let (now, shared_error) = (cx.now, self.shared_error().cloned());
        let rest = self.next_renewal.since(now);
        let (keys, obstacle) = (recipients::current(cx).id(), self.recipients.obstacle(cx));
        self.blocked_since = obstacle.and(self.blocked_since.or(Some(now)));
        let has_lasted = |since| now.since(since) > settings.store_patience;
        let obstacle = if self.blocked_since.is_some_and(has_lasted) { obstacle } else { None };
        self.active.retain(|log, renewal| {
            let watermarks_max = cx.node_config.node_limits.backup_watermarks_max;
            let Some(archiver) = self.archivers.get_mut(log) else { return true };
            let Some(shard) = cx.shards.bookkeeping(*log) else { return true };
            archiver.note_keys(keys, shard.log().commit());
            let is_renewed = archiver.track_commit(wall, shard.log(), watermarks_max);
            renewal.take_if(|by| is_renewed || *by <= now);
            let is_up_to_date = archiver.is_up_to_date(now, wall, shard);
            if is_up_to_date {
                archiver.cancel_retries(now, wall);
            }
            match archiver.pruning_error() {
                Some(error) => self.pruning_errors.insert(*log, error.clone()),
                None => self.pruning_errors.remove(log),
            };
            if !shard.is_idle() || !is_up_to_date {
                self.uploads.push(*log);
                self.maintenance.push(*log);
            }
            let report = self.reports.entry(*log).or_default();
            if report.term > archiver.term() {
                return true;
            }
            let before = watch::progress(report);
            archiver.update_report(now, report);
            let hang = self.overdue.affects(*log).then(|| unanswered(settings));
            let own_error = hang.or(obstacle.map(str::to_owned)).or(report.error.take());
            report.error = own_error.or_else(|| shared_error.clone());
            self.watch.observe(now, *log, before, report);
            let may_rest = is_renewed && report.error.is_none() && rest > settings.interval;
            let rests = may_rest && archiver.rest_until(now + rest, wall + rest, shard);
            // A rest is no lag, so the report keeps its time while it has the watermark from before.
            if renewal.is_none() {
                (report.time, report.is_resting) = (wall.time, rests);
                self.unsent.insert(*log, report.clone());
            }
            if shard.set_archived(report.archived) {
                cx.shards.wake_soon(*log);
            }
            !rests
        });
    }

    fn send_reports(&mut self, cx: &mut Context, settings: BackupSettings) {
        if cx.now < self.next_report || self.unsent.is_empty() {
            return;
        }
        self.next_report = cx.now + settings.interval;
        let outgoing = Vec::from_iter(std::mem::take(&mut self.unsent));
        for link in server_links(cx) {
            for reports in outgoing.chunks(LOGS_MAX).map(<[_]>::to_vec) {
                send(cx, link, BackupMessage::Reports(reports));
            }
        }
    }

    /// Stores the reports of another owner.
    fn on_reports(&mut self, cx: &mut Context, peer: NodeId, reports: Vec<(LogId, BackupReport)>) {
        let view = cx.view;
        if !view.is_server(peer) {
            return;
        }
        for (log, report) in
            reports.into_iter().filter(|(log, _)| view.listed_shard(*log).is_some())
        {
            let known = self.reports.entry(log).or_default();
            if report.term >= known.term {
                let shard = cx.shards.bookkeeping(log);
                if shard.is_some_and(|shard| shard.set_archived(report.archived)) {
                    cx.shards.wake_soon(log);
                }
                self.watch.observe(view.now, log, watch::progress(known), &report);
                *known = report;
            }
        }
    }

    fn store_watermarks(&mut self, cx: &mut Context) {
        let is_renewed = |due| self.active.values().flatten().all(|by| *by > due);
        if self.watermarks_due.is_some_and(is_renewed) {
            self.put_watermarks(cx);
        }
    }

    fn put_watermarks(&mut self, cx: &mut Context) {
        if !self.watermarks.is_ready(cx.now) {
            return;
        }
        let marks: Vec<_> = self.archivers.values().filter_map(Archiver::watermark).collect();
        if !marks.is_empty()
            && let Some(cluster) = cx.identity.known_cluster()
        {
            (self.watermarks_due, self.watermarks_stored) = (None, cx.now);
            self.watermarks.begin();
            let op = BackupOp::PutWatermarks(cluster, cx.id(), marks);
            self.call(cx, Caller::Watermarks, op);
        } else {
            self.watermarks.cancel_retry();
        }
    }

    fn start_uploads(&mut self, cx: &mut Context, wall: WallTime) {
        let now = cx.now;
        while self.reading.len() + self.calls.count(|caller| matches!(caller, Caller::Upload(..)))
            < cx.node_config.node_limits.backup_uploads_max
            && let Some(log) = self.uploads.pop()
        {
            let Some(archiver) = self.archivers.get_mut(&log) else { continue };
            let Some(shard) = cx.shards.touch(log) else { continue };
            match archiver.next_upload(now, wall, shard) {
                UploadStep::Idle => {}
                UploadStep::Reading => _ = self.reading.insert(log),
                UploadStep::Call(op) => {
                    let caller = Caller::Upload(log, archiver.term());
                    self.call(cx, caller, op);
                }
            }
        }
    }

    fn start_maintenance(&mut self, cx: &mut Context, wall: Stamp) {
        let now = cx.now;
        while self.calls.count(|caller| matches!(caller, Caller::Maintenance(..)))
            < cx.node_config.node_limits.backup_maintenance_max
            && let Some(log) = self.maintenance.pop()
        {
            if let Some(archiver) = self.archivers.get_mut(&log)
                && let Some(shard) = cx.shards.touch(log)
                && let Some(op) = archiver.next_maintenance(now, wall, shard)
            {
                let caller = Caller::Maintenance(log, archiver.term());
                self.call(cx, caller, op);
            }
        }
    }

    fn call(&mut self, cx: &mut Context, caller: Caller, op: BackupOp) {
        let id = self.calls.begin(cx.now, caller, &op);
        let recipients = recipients::current(cx);
        let cluster_version = cx.identity.cluster_version;
        cx.out.push_back(Output::Backup(BackupCall { id, op, recipients, cluster_version }));
    }

    /// Advances the next tick to `now` if the open copy of `log` has just applied the restore entry
    /// at `index`, so that its snapshot starts with the next input.
    pub(crate) fn on_restored(&mut self, now: Time, log: LogId, index: Index) {
        if self.archivers.get_mut(&log).is_some_and(|archiver| archiver.note_restore(index)) {
            self.next_tick = Some(now);
        }
    }

    /// Resumes the shard's archiver if it waits for a disk read. It goes first, because it already
    /// had a slot and holds the entries in memory.
    pub(crate) fn on_log_read(&mut self, log: LogId) {
        if self.reading.remove(&log) {
            self.uploads.order.retain(|queued| *queued != log);
            self.uploads.order.push_front(log);
            self.uploads.members.insert(log);
        }
    }

    pub(crate) fn on_result(
        &mut self,
        cx: &mut Context,
        BackupResult { id, mut outcome }: BackupResult,
    ) {
        let (Some(caller), Some(settings)) = (self.calls.end(id), cx.node_config.backup) else {
            return;
        };
        if let (Caller::Maintenance(log, _), Ok(BackupOutput::CorruptCopy(live, fault))) =
            (caller, &outcome)
        {
            // Otherwise the snapshot keeps failing until a query happens to read the bad page.
            if let Some(shard) = cx.shards.touch(log) {
                shard.record_corruption(*live, fault.clone());
            }
            outcome = Err(fault.to_string());
        }
        self.errors += u64::from(outcome.is_err());
        let now = cx.now;
        let (log, term) = match caller {
            Caller::Upload(log, term) | Caller::Maintenance(log, term) => (log, term),
            Caller::Audit(link, id) => {
                let verdict = outcome.map(|output| match output {
                    BackupOutput::Audited(verdict) => Some(verdict),
                    _ => None,
                });
                return self.answer_audit(cx, link, id, verdict.transpose());
            }
            Caller::Predecessor => return self.predecessor.on_outcome(now, settings, outcome),
            Caller::Manifests(term) | Caller::Upkeep(term) => {
                return match (self.manifests.as_mut().filter(|it| it.term() == term), caller) {
                    (Some(archiver), Caller::Upkeep(_)) => archiver.on_upkeep(now, outcome),
                    (Some(archiver), _) => archiver.on_outcome(now, outcome),
                    (None, _) => {}
                };
            }
            Caller::Check => {
                self.is_checked = outcome.is_ok();
                return match outcome {
                    Ok(_) => self.check.succeed(),
                    Err(error) => self.check.postpone(now, &settings, error),
                };
            }
            Caller::Watermarks => {
                return match outcome {
                    Ok(_) => self.watermarks.succeed(),
                    Err(error) => self.watermarks.fail(now, settings.interval, error),
                };
            }
        };
        let archiver = self.archivers.get_mut(&log).filter(|archiver| archiver.term() == term);
        let (Some(archiver), Some(shard)) = (archiver, cx.shards.shard(log)) else { return };
        match caller {
            Caller::Upload(..) => archiver.on_upload(cx.now, outcome, shard.log()),
            _ => archiver.on_maintenance(cx.now, outcome),
        }
        self.activate(cx, log);
        self.uploads.push(log);
        self.maintenance.push(log);
    }
}
