//! The manifests in the simulated backup store, and their invariants.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_node::WallTime;
use quorate_node::backup::{Manifest, ManifestName, Timeline};
use quorate_node::configuration::Configuration;

use crate::outcome::{CheckResult, Violation, ensure};

/// The manifests of one cluster.
#[derive(Debug, Default)]
pub struct StoredManifests(BTreeMap<ManifestName, Arc<Manifest>>);

impl StoredManifests {
    /// The names that a listing of the store returns.
    pub fn listed(&self) -> BTreeSet<ManifestName> {
        self.0.keys().copied().collect()
    }

    /// The latest stored manifest.
    pub fn newest(&self) -> Option<&Manifest> {
        self.0.values().next_back().map(Arc::as_ref)
    }

    /// Stores a manifest. Reports `uncommitted-manifest` unless it describes `committed`, the
    /// configuration of its version.
    pub fn put(
        &mut self,
        name: ManifestName,
        manifest: Arc<Manifest>,
        committed: Option<&Configuration>,
    ) -> CheckResult {
        let is_committed = committed.is_some_and(|config| Manifest::of(config) == *manifest);
        ensure(is_committed, "uncommitted-manifest", || format!("{name:?} is {manifest:?}"))?;
        self.0.insert(name, manifest);
        Ok(())
    }

    /// Deletes the manifests before `keep`, and returns the timelines that go with them. Reports
    /// `backup-pruned-too-far` if `keep` is later than `cutoff`, or if `config` has not dropped the
    /// shard of one of the timelines.
    pub fn prune(
        &mut self,
        (keep, cutoff): (ManifestName, Option<WallTime>),
        current: &Manifest,
        config: Option<&Configuration>,
    ) -> Result<BTreeSet<Timeline>, Violation> {
        let Some(kept) = self.0.get(&keep) else { return Ok(BTreeSet::new()) };
        let needed: BTreeSet<Timeline> = kept.timelines().chain(current.timelines()).collect();
        let mut dropped = BTreeSet::new();
        for (_, old) in self.0.extract_if(..keep, |_, _| true) {
            dropped.extend(old.timelines().filter(|timeline| !needed.contains(timeline)));
        }
        let is_dropped = |it: &Timeline| config.is_some_and(|config| config.is_dropped(it.log));
        let is_safe = cutoff.is_none_or(|at| keep.time <= at) && dropped.iter().all(is_dropped);
        ensure(is_safe, "backup-pruned-too-far", || {
            format!("pruning before {keep:?} deletes {dropped:?}; {cutoff:?} is retained")
        })?;
        Ok(dropped)
    }
}
