//! The coordinator's part of the backup: it stores a [`Manifest`] after each change, and prunes old
//! manifests together with the timelines of the shards that were dropped before them.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::{
    Attempts, BackupOp, BackupOutput, BackupSettings, Manifest, ManifestName, Stamp, Uptime,
};
use crate::configuration::{Configuration, HostState};
use crate::ids::{ConfigVersion, Term};
use crate::time::Time;

/// The operation in flight.
#[derive(Clone, Copy, Debug)]
enum Operation {
    List,
    Put(ManifestName),
    Prune(ManifestName),
}

/// Decides the operations on a cluster's manifests during one term of its configuration log.
#[derive(Debug)]
pub(crate) struct ManifestArchiver {
    term: Term,
    settings: BackupSettings,
    /// The manifests in the store; `None` until they are listed.
    stored: Option<BTreeSet<ManifestName>>,
    /// The uptime at a time of this node.
    base: (Uptime, Time),
    /// The version that was last compared with `latest`.
    seen: ConfigVersion,
    latest: Option<(ManifestName, Arc<Manifest>)>,
    last_put: Option<Time>,
    operation: Option<Operation>,
    attempts: Attempts,
}

impl ManifestArchiver {
    pub(crate) fn new(term: Term, settings: BackupSettings) -> Self {
        Self {
            term,
            settings,
            stored: None,
            base: Default::default(),
            seen: ConfigVersion::ZERO,
            latest: None,
            last_put: None,
            operation: None,
            attempts: Attempts::default(),
        }
    }

    pub(crate) fn term(&self) -> Term {
        self.term
    }

    /// Why the last operation failed.
    pub(crate) fn error(&self) -> Option<&String> {
        self.attempts.error()
    }

    /// Forgets the last failure while no call may be made.
    pub(crate) fn cancel_retry(&mut self) {
        self.attempts.cancel_retry();
    }

    fn uptime(&self, now: Time) -> Uptime {
        self.base.0 + now.since(self.base.1)
    }

    /// The next operation, if one is due. Report its outcome with [`Self::on_outcome`].
    pub(crate) fn next(
        &mut self,
        now: Time,
        wall: Stamp,
        config: &Configuration,
    ) -> Option<BackupOp> {
        self.observe(now, wall, config);
        if !self.attempts.is_ready(now) {
            return None;
        }
        let (operation, op) = match &self.stored {
            None => (Operation::List, BackupOp::ListManifests(config.cluster)),
            Some(stored) => self.due(now, wall, stored)?,
        };
        self.attempts.begin();
        self.operation = Some(operation);
        Some(op)
    }

    /// The last operation before a shutdown.
    pub(crate) fn finish(
        mut self,
        now: Time,
        wall: Stamp,
        config: &Configuration,
    ) -> Option<BackupOp> {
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
        wall: Stamp,
        stored: &BTreeSet<ManifestName>,
    ) -> Option<(Operation, BackupOp)> {
        let (name, manifest) = self.latest.clone()?;
        // Storing it again replaces it if the store has lost or damaged it.
        let BackupSettings { interval, audit_interval, retention, .. } = self.settings;
        let pause = if stored.contains(&name) { audit_interval } else { interval };
        if self.last_put.is_none_or(|at| now.since(at) >= pause) {
            return Some((Operation::Put(name), BackupOp::PutManifest(name, manifest)));
        }
        let is_old = |old: &&ManifestName| {
            wall.earliest.since(old.time).min(self.uptime(now).since(old.uptime)) >= retention
        };
        let keep = *stored.range(..=name).rfind(is_old)?;
        let prune = (Operation::Prune(keep), BackupOp::PruneManifests(keep, manifest));
        (*stored.first()? < keep).then_some(prune)
    }

    /// Handles the outcome of the operation from [`Self::next`].
    pub(crate) fn on_outcome(&mut self, now: Time, outcome: Result<BackupOutput, String>) {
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
                self.last_put = Some(now);
            }
            (Operation::Prune(keep), _, Some(stored)) => *stored = stored.split_off(&keep),
            _ => {}
        }
    }
}
