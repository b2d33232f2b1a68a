//! Guarantees that a failover client has on any server: read-your-writes, monotonic reads,
//! monotonic writes, writes-follow-reads, and a cluster layout that never regresses.

use std::collections::BTreeMap;

use quorate_node::client::Layout;
use quorate_node::{ClusterId, ConfigVersion, Index, LogId, NodeId, Term};

use super::ShardKey;
use super::{Checks, ShardContent};
use crate::outcome::{CheckResult, Violation};

/// The highest indexes at which a client has written to and read from a shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct ObservedIndexes {
    wrote: Index,
    read: Index,
}

/// Tracks the positions that a client has observed in its shard.
///
/// If two clusters have a database of the same name, only the one that replied last is tracked.
/// There are no guarantees across clusters.
#[derive(Clone, Debug, Default)]
pub struct SessionGuarantees {
    seen: Option<(ShardKey, ObservedIndexes)>,
    /// Incremented whenever the tracked positions are reset.
    epoch: u64,
}

/// The positions that a client had observed when it sent a request: the lower bound for the reply.
#[derive(Clone, Copy, Debug, Default)]
pub struct SessionBound {
    seen: Option<(ShardKey, ObservedIndexes)>,
    epoch: u64,
}

impl SessionGuarantees {
    /// The lower bound for a request sent now.
    pub fn bound(&self) -> SessionBound {
        SessionBound { seen: self.seen, epoch: self.epoch }
    }

    /// Records a reply from index `at` of a shard.
    pub fn record_reply(&mut self, shard_key: ShardKey, at: Index, is_read: bool) {
        if self.seen.is_none_or(|(known, _)| known != shard_key) {
            self.epoch += 1;
            self.seen = Some((shard_key, ObservedIndexes::default()));
        }
        let Some((_, seen)) = &mut self.seen else { return };
        let known = if is_read { &mut seen.read } else { &mut seen.wrote };
        *known = (*known).max(at);
    }

    /// Discards the observed positions, after the client's consistency token was rejected.
    pub fn reset(&mut self) {
        self.seen = None;
        self.epoch += 1;
    }
}

impl SessionBound {
    /// Whether this bound still applies, that is, there was no reset since it was taken.
    pub fn is_current(&self, guarantees: &SessionGuarantees) -> bool {
        self.epoch == guarantees.epoch
    }

    /// Checks a reply from index `at` against this bound.
    /// Reports `read-your-writes`, `monotonic-reads`, `monotonic-writes` or `writes-follow-reads`
    /// if the reply is older than the bound.
    pub fn check_reply(
        &self,
        describe: impl Fn() -> String,
        shard_key: ShardKey,
        at: Index,
        content: &ShardContent,
        is_read: bool,
    ) -> CheckResult {
        let Some((_, seen)) = self.seen.filter(|(known, _)| *known == shard_key) else {
            return Ok(());
        };
        let names = if is_read {
            [("read-your-writes", seen.wrote), ("monotonic-reads", seen.read)]
        } else {
            [("monotonic-writes", seen.wrote), ("writes-follow-reads", seen.read)]
        };
        for (name, min_index) in names {
            // A copy's position is its last entry with content, so ignore trailing entries without
            // any.
            if at < min_index && content.position_at(min_index) > at {
                let detail = format!(
                    "{}: reply is from index {at} of {shard_key:?}, but the client had already \
                     observed {min_index}",
                    describe()
                );
                return Err(Violation::new(name, detail));
            }
        }
        Ok(())
    }
}

/// The newest layout information that a client has received.
#[derive(Clone, Debug, Default)]
pub struct LayoutHistory {
    cluster: Option<ClusterId>,
    version: ConfigVersion,
    /// The latest term and owner of each shard.
    owners: BTreeMap<LogId, (Term, Option<NodeId>)>,
}

impl LayoutHistory {
    /// Checks and records a layout that the client adopts.
    /// Reports `layout-regressed` if its version or a term is older than before,
    /// `two-owners-in-a-term` if an owner changed within a term.
    pub fn check_update(&mut self, layout: &Layout) -> CheckResult {
        if layout.cluster != self.cluster {
            *self = Self { cluster: layout.cluster, ..Self::default() };
        }
        let regressed = |detail: String| Err(Violation::new("layout-regressed", detail));
        if layout.version < self.version {
            return regressed(format!(
                "layout version regressed to {} from {}",
                layout.version, self.version
            ));
        }
        self.version = layout.version;
        for shard in &layout.shards {
            let current = (shard.term, shard.owner);
            let before = self.owners.insert(shard.log, current).unwrap_or_default();
            if current.0 < before.0 {
                return regressed(format!(
                    "(term, owner) of {:?} regressed to {current:?} from {before:?}",
                    shard.log
                ));
            }
            if current.0 == before.0 && current.1 != before.1 && before.1.is_some() {
                let detail = format!(
                    "(term, owner) of {:?} changed to {current:?} from {before:?}",
                    shard.log
                );
                return Err(Violation::new("two-owners-in-a-term", detail));
            }
        }
        Ok(())
    }
}

impl Checks {
    /// Checks that a client's layout matches the committed configuration of its version, and that
    /// each owner in it was elected in the stated term.
    /// Reports `layout-mismatch` otherwise.
    pub fn check_layout(&self, layout: &Layout) -> CheckResult {
        let Some(cluster) = layout.cluster else { return Ok(()) };
        let mismatch = |detail: String| Err(Violation::new("layout-mismatch", detail));
        let mut owners = BTreeMap::new();
        for shard in &layout.shards {
            let Some(owner) = shard.owner else { continue };
            owners.insert(shard.log, (owner, shard.term));
            let ledger = self.shard(cluster, shard.log);
            let elected = ledger.and_then(|ledger| ledger.leaders.get(&shard.term));
            if elected != Some(&owner) {
                let (log, term) = (shard.log, shard.term);
                return mismatch(format!(
                    "layout lists {owner:?} as owner of {log:?} in term {term}, but the elected \
                     leader is {elected:?}"
                ));
            }
        }
        let ledger = self.config_ledger(cluster);
        let Some(config) = ledger.and_then(|ledger| ledger.version(layout.version)) else {
            let predates = ledger.is_some_and(|ledger| ledger.predates_history(layout.version));
            if predates {
                return Ok(());
            }
            return mismatch(format!(
                "layout version {} of {cluster:?} is not committed",
                layout.version
            ));
        };
        let expected = quorate_node::layout::from_config(config, |log| owners.get(&log).copied());
        if expected == *layout {
            return Ok(());
        }
        mismatch(format!(
            "layout version {} should be {expected:?}, but the client has {layout:?}",
            layout.version
        ))
    }

    /// Whether default reads of a shard are linearizable under the latest committed configuration.
    pub fn has_linearizable_reads(&self, cluster: ClusterId, log: LogId) -> bool {
        let config = self.config_ledger(cluster).and_then(|ledger| ledger.latest());
        let shard = config.and_then(|config| config.shard_of(log));
        shard.is_some_and(|s| s.read_quorum().copies(s.masters().count()) > 1)
    }

    /// Checks that no shard contains a key whose write was reported as definitely failed.
    /// Reports `rejected-but-applied` if one does.
    pub fn check_key_absent(&self, key: i64) -> CheckResult {
        match self.shards().find(|ledger| ledger.content.ever_had_key(key)) {
            None => Ok(()),
            Some(ledger) => {
                let shard_key = (ledger.cluster, ledger.log);
                let detail = format!(
                    "{shard_key:?} contains key {key}, but the client was told that the write \
                     failed"
                );
                Err(Violation::new("rejected-but-applied", detail))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::outcome::assert_violates;
    use quorate_node::DatabaseId;
    use quorate_node::client::LayoutShard;

    fn layout(version: u64, term: u64, owner: u128) -> Layout {
        let shard = LayoutShard {
            database: "d".to_owned(),
            id: DatabaseId(1),
            name: "main".to_owned(),
            log: LogId(7),
            owner: Some(NodeId(owner)),
            term: Term(term),
            is_linearizable: false,
            copies: Vec::new(),
        };
        let cluster = Some(ClusterId(1));
        let version = ConfigVersion(version);
        Layout { cluster, version, shards: vec![shard], ..Layout::default() }
    }

    #[test]
    fn detects_regressed_layout_version_and_owner() {
        let mut seen = LayoutHistory::default();
        assert_eq!(seen.check_update(&layout(3, 5, 1)), Ok(()));
        assert_eq!(seen.check_update(&layout(4, 6, 2)), Ok(()));
        assert_violates(seen.clone().check_update(&layout(3, 6, 2)), "layout-regressed");
        assert_violates(seen.clone().check_update(&layout(5, 5, 1)), "layout-regressed");
        assert_violates(seen.clone().check_update(&layout(4, 6, 1)), "two-owners-in-a-term");
        // Versions and terms of different clusters are unrelated.
        let other = Layout { cluster: Some(ClusterId(2)), ..layout(1, 1, 1) };
        assert_eq!(seen.check_update(&other), Ok(()));
    }

    #[test]
    fn bound_covers_only_observed_content_of_the_same_shard() {
        let shard_key = (ClusterId(1), LogId(7));
        let mut guarantees = SessionGuarantees::default();
        let before = guarantees.bound();
        guarantees.record_reply(shard_key, Index(9), false);
        // No entry has content, so a copy at any position is up to date.
        let content = ShardContent::default();
        let describe = || "a client".to_owned();
        assert!(before.check_reply(describe, shard_key, Index(1), &content, true).is_ok());
        assert!(
            guarantees.bound().check_reply(describe, shard_key, Index(1), &content, true).is_ok()
        );
        let other_shard = (ClusterId(1), LogId(8));
        assert!(
            guarantees.bound().check_reply(describe, other_shard, Index(1), &content, true).is_ok()
        );
    }
}
