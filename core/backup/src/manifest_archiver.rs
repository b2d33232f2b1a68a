//! The coordinator's part of the backup: it stores a [`Manifest`] after each change, and prunes old
//! manifests together with the timelines of the shards that were dropped before them. It also sweeps
//! unfinished uploads and the backup of the cluster that this one continues.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::{
    BackupOp, BackupOutput, BackupSettings, Manifest, ManifestName, Retry, Stamp, Sweep, Uptime,
};
use quorate_configuration::{Configuration, HostState};
use quorate_raft::ids::{ConfigVersion, Term};
use quorate_raft::time::{Time, WallTime};
use quorate_shard::micros;

/// The store is swept this many times per retention period.
const SWEEPS_PER_RETENTION: u32 = 8;

/// The operation in flight.
#[derive(Clone, Copy, Debug)]
enum Operation {
    List,
    PutOrigin,
    Put(ManifestName),
    Find(ManifestName),
}

/// Decides the operations on a cluster's manifests during one term of its configuration log.
#[derive(Debug)]
pub struct ManifestArchiver {
    term: Term,
    settings: BackupSettings,
    /// The manifests in the store; `None` until they are listed.
    stored: Option<BTreeSet<ManifestName>>,
    /// The uptime at a time of this node.
    base: (Uptime, Time),
    /// The version that was last compared with `latest`.
    seen: ConfigVersion,
    latest: Option<(ManifestName, Arc<Manifest>)>,
    /// Whether this term has recorded which cluster this one continues.
    has_put_origin: bool,
    /// When the latest manifest was last stored or read, and when it was last found.
    last_put: Option<Time>,
    last_found: Time,
    operation: Option<Operation>,
    attempts: Retry,
    /// The deletions, which run beside the other operations and delay none.
    upkeep: Retry,
    /// The manifest before which they are pruning, unless they are sweeping.
    pruning: Option<ManifestName>,
    next_sweep: Time,
}

impl ManifestArchiver {
    /// Creates the archiver of the coordinator of `term`.
    pub fn new(term: Term, settings: BackupSettings) -> Self {
        Self {
            term,
            settings,
            stored: None,
            base: Default::default(),
            seen: ConfigVersion::ZERO,
            latest: None,
            has_put_origin: false,
            last_put: None,
            last_found: Time::ZERO,
            operation: None,
            attempts: Retry::default(),
            upkeep: Retry::default(),
            pruning: None,
            next_sweep: Time::ZERO,
        }
    }

    /// The term of the coordinator that runs this archiver.
    pub fn term(&self) -> Term {
        self.term
    }

    /// Why the last operation failed.
    pub fn error(&self) -> Option<&String> {
        self.attempts.error()
    }

    /// Why old objects cannot be deleted.
    pub fn upkeep_error(&self) -> Option<&String> {
        self.upkeep.error()
    }

    /// Forgets the last failure while no call may be made.
    pub fn cancel_retry(&mut self) {
        self.attempts.cancel_retry();
    }

    fn uptime(&self, now: Time) -> Uptime {
        self.base.0 + now.since(self.base.1)
    }

    /// The next operation, if one is due. Report its outcome with [`Self::on_outcome`].
    pub fn next(&mut self, now: Time, wall: Stamp, config: &Configuration) -> Option<BackupOp> {
        self.observe(now, wall, config);
        if !self.attempts.is_ready(now) {
            return None;
        }
        let (operation, op) = match &self.stored {
            None => (Operation::List, BackupOp::ListManifests(config.cluster)),
            Some(stored) => self.due(now, stored, config)?,
        };
        self.attempts.begin();
        self.operation = Some(operation);
        Some(op)
    }

    /// The last operation before a shutdown.
    pub fn finish(mut self, now: Time, wall: Stamp, config: &Configuration) -> Option<BackupOp> {
        self.observe(now, wall, config);
        let (name, manifest) = self.latest?;
        (!self.stored?.contains(&name)).then_some(BackupOp::PutManifest(name, manifest))
    }

    /// Names a new manifest if the content has changed. An unchanged one is renewed like a
    /// snapshot, so that the next coordinator finds a recent uptime.
    fn observe(&mut self, now: Time, wall: Stamp, config: &Configuration) {
        let (Some(stored), uptime) = (&self.stored, self.uptime(now)) else { return };
        let is_old = |name: &ManifestName| {
            stored.contains(name) && uptime.since(name.uptime) >= self.settings.snapshot_interval
        };
        let needs_renewal = self.latest.as_ref().is_some_and(|(name, _)| is_old(name));
        let is_unused = stored.is_empty()
            && config.databases.is_empty()
            && HostState::of(config).users.is_empty();
        let has_changed = std::mem::replace(&mut self.seen, config.version) != config.version;
        // An unfinished restoration must not look like a cluster that could be restored.
        let is_skipped =
            is_unused && self.latest.is_none() || HostState::of(config).restoration.is_some();
        if is_skipped || !has_changed && !needs_renewal {
            return;
        }
        let manifest = Manifest::of(config);
        if needs_renewal || self.latest.as_ref().is_none_or(|(_, latest)| **latest != manifest) {
            let name = ManifestName { version: config.version, uptime, time: wall.time };
            self.latest = Some((name, Arc::new(manifest)));
        }
    }

    fn due(
        &self,
        now: Time,
        stored: &BTreeSet<ManifestName>,
        config: &Configuration,
    ) -> Option<(Operation, BackupOp)> {
        let (name, manifest) = self.latest.clone()?;
        let former = config.predecessor.as_ref().map(|it| it.cluster).or(manifest.restored_from);
        if let Some(former) = former
            && stored.is_empty()
            && !self.has_put_origin
        {
            return Some((Operation::PutOrigin, BackupOp::PutOrigin(manifest, former, name.time)));
        }
        // A repeated upload reads the stored manifest, and replaces a manifest that the store has
        // damaged.
        let BackupSettings { interval, audit_interval, reread_interval, .. } = self.settings;
        let is_stored = stored.contains(&name);
        let pause = if is_stored { reread_interval.max(audit_interval) } else { interval };
        if self.last_put.is_none_or(|at| now.since(at) >= pause) {
            return Some((Operation::Put(name), BackupOp::PutManifest(name, manifest)));
        }
        let find = (Operation::Find(name), BackupOp::FindManifest(manifest.cluster, name));
        (is_stored && now.since(self.last_found) >= audit_interval).then_some(find)
    }

    /// The next deletion, if one is due. Report its outcome with [`Self::on_upkeep`].
    pub fn next_upkeep(&mut self, now: Time, wall: Stamp) -> Option<BackupOp> {
        let (stored, (name, current)) = (self.stored.as_ref()?, self.latest.clone()?);
        if !self.upkeep.is_ready(now) || !stored.contains(&name) {
            return None;
        }
        let (retention, uptime) = (self.settings.retention, self.uptime(now));
        let is_old = |old: &&ManifestName| {
            wall.earliest.since(old.time).min(uptime.since(old.uptime)) >= retention
        };
        let keep = stored.range(..=name).rfind(is_old).copied();
        self.pruning = keep.filter(|keep| stored.first() < Some(keep));
        let op = match self.pruning {
            Some(keep) => BackupOp::PruneManifests(keep, current),
            None if now < self.next_sweep && self.upkeep.error().is_none() => return None,
            None => {
                let start = WallTime(wall.earliest.0.saturating_sub(micros(retention)));
                // An old manifest shows that the monotonic clocks have seen the whole period too.
                let continued_before = keep.map_or(WallTime(0), |keep| keep.time);
                BackupOp::Sweep(Sweep { current, unfinished_before: start, continued_before })
            }
        };
        self.upkeep.begin();
        Some(op)
    }

    /// Handles the outcome of the operation from [`Self::next_upkeep`].
    pub fn on_upkeep(&mut self, now: Time, outcome: Result<BackupOutput, String>) {
        let BackupSettings { interval, retention, .. } = self.settings;
        if let Err(error) = outcome {
            return self.upkeep.postpone(now, &self.settings, error);
        }
        self.upkeep.succeed();
        match (self.pruning, &mut self.stored) {
            (Some(keep), Some(stored)) => *stored = stored.split_off(&keep),
            _ => self.next_sweep = now + (retention / SWEEPS_PER_RETENTION).max(interval),
        }
    }

    /// Handles the outcome of the operation from [`Self::next`].
    pub fn on_outcome(&mut self, now: Time, outcome: Result<BackupOutput, String>) {
        let Some(operation) = self.operation.take() else { return };
        let output = match outcome {
            Ok(output) => output,
            Err(error) => return self.attempts.fail(now, self.settings.interval, error),
        };
        self.attempts.succeed();
        match (operation, output, &mut self.stored) {
            (Operation::List, BackupOutput::Manifests(names), stored) => {
                self.base = (names.iter().map(|name| name.uptime).max().unwrap_or_default(), now);
                (*stored, self.seen) = (Some(names), ConfigVersion::ZERO);
            }
            (Operation::Put(name), _, Some(stored)) => {
                stored.insert(name);
                (self.last_put, self.last_found) = (Some(now), now);
            }
            (Operation::Find(name), BackupOutput::Manifests(found), _) => {
                if !found.contains(&name) {
                    self.last_put = None;
                }
                self.last_found = now;
            }
            (Operation::PutOrigin, ..) => self.has_put_origin = true,
            _ => {}
        }
    }
}
