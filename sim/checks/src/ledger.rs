//! The global history of one Raft log: every entry written on any node, and the committed prefix.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_node::ShardName;
use quorate_node::configuration::{ConfigCommand, Configuration, RemoveReason};
use quorate_node::raft::{Entry, Membership, Payload, Snapshot};
use quorate_node::shard::StageId;
use quorate_node::sql::Position;
use quorate_node::{
    ClusterId, ConfigVersion, Incarnation, Index, LogId, NodeId, Term, configuration,
};

use super::{ShardContent, StagedFiles, restored_stage};
use crate::disk::{Directory, EntrySummary, ShadowLog};
use crate::outcome::{CheckResult, Violation, ensure};
use crate::storage::Tier;

/// An entry that some node wrote, with the term of its predecessor.
#[derive(Clone, Debug)]
pub struct WrittenEntry {
    /// The term of the preceding entry.
    pub previous: Term,
    /// The entry's term and payload hash.
    pub summary: EntrySummary,
    pub entry: Entry,
}

/// The full history of one Raft log, as seen by an observer with access to every disk. The ledger
/// of a configuration log also holds the cluster's configuration history.
#[derive(Clone, Debug)]
pub struct Ledger {
    /// The cluster to which the log belongs.
    pub cluster: ClusterId,
    /// The log within the cluster.
    pub log: LogId,
    /// The expected content of a shard's copies. Empty for the configuration log.
    pub content: ShardContent,
    /// The content at the start of the history.
    initial_content: ShardContent,
    /// Files staged for a restore.
    pub stages: StagedFiles,
    /// The leader elected in each term.
    pub leaders: BTreeMap<Term, NodeId>,
    /// Every entry ever written, by index and term. Each has exactly one predecessor, which implies
    /// Log Matching.
    pub entries: BTreeMap<(Index, Term), WrittenEntry>,
    /// For each committed entry after the base: its term, and the term of the leader that committed
    /// it.
    committed: Vec<(Term, Term)>,
    /// When each of those entries was committed, in nanoseconds.
    commit_times: Vec<u64>,
    /// For each advance of the commit index, the voters that had the entry on disk at that time.
    /// Needed to check replies to retries after some of those voters have left.
    holders: BTreeMap<Index, BTreeSet<NodeId>>,
    /// The index after which the history starts. Nonzero after an unsafe recovery or an import.
    base: Index,
    base_term: Term,
    /// The configuration version before the first one in the history.
    base_version: ConfigVersion,
    /// The membership whose quorum made the last commit.
    pub commit_membership: Option<Arc<Membership>>,
    /// The current configuration, obtained by replaying the committed commands.
    config: Option<Configuration>,
    /// Every committed configuration, oldest first.
    history: Vec<Arc<Configuration>>,
    /// When each configuration was committed, in nanoseconds.
    times: Vec<u64>,
    removals: u64,
    /// The survivor and the former log of each recovered shard.
    pub salvaged: BTreeSet<(NodeId, LogId)>,
    /// The servers whose own request has removed them, each with its incarnation at that time.
    left: BTreeMap<NodeId, Option<Incarnation>>,
    /// Each removal of a dynamic server that had stopped or was unreachable, with the configuration before it.
    departures: Vec<(NodeId, Arc<Configuration>)>,
    /// Whether any node has advertised this cluster yet.
    pub announced: bool,
}

/// The static owner of each shard that has one. A database that is loading is left out, because it
/// goes with its import, for example when the importing server is recorded as away.
fn static_owners(config: &Configuration) -> BTreeMap<ShardName, String> {
    let shards = config.shards().filter(|shard| !config.loads.contains(shard.database_name));
    shards
        .filter_map(|shard| shard.shard.owner.clone().map(|owner| (shard.into(), owner)))
        .collect()
}

/// The shards that the dissolution in `config` says to archive.
pub fn archived_shards(
    config: &Configuration,
) -> impl Iterator<Item = configuration::ShardRef<'_>> {
    let archived = config.dissolved_into.as_ref().map(|dissolved| &dissolved.archived);
    config.shards().filter(move |it| archived.is_some_and(|ids| ids.contains(&it.database.id)))
}

/// Whether an operator command is allowed to change static owners.
fn may_change_owners(command: &ConfigCommand) -> bool {
    matches!(
        command,
        ConfigCommand::CreateDatabase { .. }
            | ConfigCommand::DropDatabase { .. }
            | ConfigCommand::Configure { .. }
            | ConfigCommand::AddShard { .. }
            | ConfigCommand::DropShard { .. }
            | ConfigCommand::SetOwner { .. }
            | ConfigCommand::RecoverShards { .. }
    )
}

fn check_static_owners_kept(
    owners: &BTreeMap<ShardName, String>,
    after: Option<&Configuration>,
    command: &ConfigCommand,
) -> CheckResult {
    let Some(after) = after else { return Ok(()) };
    for (name, owner) in owners {
        let current =
            after.shard(&name.database, &name.shard).and_then(|shard| shard.shard.owner.as_ref());
        ensure(current == Some(owner), "static-owner-replaced", || {
            format!(
                "the static owner of {name} changed from {owner} to {current:?} after {command:?}"
            )
        })?;
    }
    Ok(())
}

impl Ledger {
    pub(crate) fn new(cluster: ClusterId, log: LogId) -> Self {
        Self {
            cluster,
            log,
            content: ShardContent::default(),
            initial_content: ShardContent::default(),
            stages: StagedFiles::new(),
            leaders: BTreeMap::new(),
            entries: BTreeMap::new(),
            committed: Vec::new(),
            commit_times: Vec::new(),
            holders: BTreeMap::new(),
            base: Index::ZERO,
            base_term: Term::ZERO,
            base_version: ConfigVersion::ZERO,
            commit_membership: None,
            config: None,
            history: Vec::new(),
            times: Vec::new(),
            removals: 0,
            salvaged: BTreeSet::new(),
            left: BTreeMap::new(),
            departures: Vec::new(),
            announced: false,
        }
    }

    /// This ledger, for a shard whose entries hold the effects of `tier`.
    pub(super) fn on(mut self, tier: &'static dyn Tier) -> Self {
        (self.content.tier, self.initial_content.tier) = (tier, tier);
        self
    }

    /// Creates the configuration ledger of a cluster produced by an unsafe recovery. Its history
    /// starts with `base`.
    pub fn recovered(config: Configuration, base: &Snapshot) -> Self {
        let mut ledger = Self::new(config.cluster, LogId::CONFIGURATION);
        (ledger.base, ledger.base_term) = (base.index, base.term);
        ledger.base_version = config.version.previous();
        ledger.commit_membership = Some(Arc::new(base.membership.clone()));
        ledger.note_salvaged(&config);
        ledger.history.push(Arc::new(config.clone()));
        ledger.times.push(0);
        ledger.config = Some(config);
        ledger.announced = true;
        ledger
    }

    fn note_salvaged(&mut self, config: &Configuration) {
        let origins = config.shards().filter_map(|it| it.shard.unfinished_recovery());
        self.salvaged.extend(origins.map(|origin| (origin.node, origin.log)));
    }

    /// The last write in `held` that a leader has committed, and so may have acknowledged. An entry that
    /// only a later leader has committed does not count: nothing on this disk distinguishes it from one
    /// that was discarded.
    pub fn last_write_in(&self, held: &ShadowLog) -> Result<Position, Violation> {
        let (last, _) = self.committed_before(held.last_term().next()).unwrap_or_default();
        let mut committed =
            (0..=last.0).rev().filter_map(|it| Some((Index(it), self.committed_term(Index(it))?)));
        let (index, term) =
            committed.find(|(index, term)| held.covers(*index, *term)).unwrap_or_default();
        Ok(self.content_at(index, term)?.position())
    }

    /// Whether the log that ends at `end` contains `entry`.
    pub fn leads_to(&self, entry: Position, mut end: Position) -> bool {
        while end.index > entry.index
            && let Some(written) = self.entries.get(&(end.index, end.term))
        {
            end = Position { index: end.index.previous(), term: written.previous };
        }
        end == entry
    }

    /// Creates the ledger of a shard imported from this one. Its log starts after `base`, with this
    /// shard's current content.
    pub(crate) fn imported(&self, cluster: ClusterId, log: LogId, base: &Snapshot) -> Self {
        let mut ledger = Self::new(cluster, log);
        (ledger.base, ledger.base_term) = (base.index, base.term);
        ledger.commit_membership = Some(Arc::new(base.membership.clone()));
        ledger.content = self.content.imported_at(Position { index: base.index, term: base.term });
        ledger.initial_content = ledger.content.clone();
        ledger
    }

    /// The same with the content at `at`, whether that is committed or not.
    pub(crate) fn recovered_at(
        &self,
        at: Position,
        log: LogId,
        base: &Snapshot,
    ) -> Result<Self, Violation> {
        let mut source = Self::new(self.cluster, self.log);
        source.content = match at.index {
            Index::ZERO => self.initial_content.clone(),
            _ => self.content_at(at.index, at.term)?,
        };
        Ok(source.imported(self.cluster, log, base))
    }

    /// Whether the history continues another, after an unsafe recovery or an import.
    pub(super) fn is_continuation(&self) -> bool {
        self.base > Index::ZERO
    }

    /// Replays the log that ends with the given entry, whether committed or not. An empty log
    /// yields empty content, because such a node never received the base either.
    fn content_at(&self, index: Index, term: Term) -> Result<ShardContent, Violation> {
        if index == Index::ZERO {
            return Ok(ShardContent::default());
        }
        ensure(index >= self.base, "log-of-unknown-entries", || {
            format!("entry {index} of term {term} precedes the log's base {}", self.base)
        })?;
        let (mut at, mut entries) = ((index, term), Vec::new());
        while at.0 > self.base {
            let Some(written) = self.entries.get(&at) else {
                let detail = format!("entry {} of term {} was never written", at.0, at.1);
                return Err(Violation::new("log-of-unknown-entries", detail));
            };
            entries.push(&written.entry);
            at = (at.0.previous(), written.previous);
        }
        let mut content = self.initial_content.clone();
        content.sessions = content.sessions.with_requests_of(&self.content.sessions);
        entries.into_iter().rev().try_for_each(|entry| content.apply_entry(entry, &self.stages))?;
        Ok(content)
    }

    /// The stage that the entry at a position restores, if it is a restore entry.
    pub(crate) fn restored_at(&self, at: Position) -> Option<StageId> {
        restored_stage(&self.entries.get(&(at.index, at.term))?.entry.payload)
    }

    /// Whether a committed entry restored a file whose hash satisfies the predicate.
    pub(crate) fn has_restored(&self, matches_hash: impl Fn([u8; 32]) -> bool) -> bool {
        let files = self.content.restore_indexes().filter_map(|index| {
            let term = self.committed_term(index)?;
            self.stages.get(&self.restored_at(Position { index, term })?)
        });
        files.into_iter().any(|file| matches_hash(file.hash().hash))
    }

    /// The index after which the history starts. Earlier entries are not checked.
    pub fn base(&self) -> Index {
        self.base
    }

    /// The last committed index.
    pub fn commit(&self) -> Index {
        Index(self.base.0 + self.committed.len() as u64)
    }

    /// The term of a committed entry.
    pub fn committed_term(&self, index: Index) -> Option<Term> {
        if index == self.base && index > Index::ZERO {
            return Some(self.base_term);
        }
        let offset = usize::try_from(index.0.checked_sub(self.base.0 + 1)?).ok()?;
        self.committed.get(offset).map(|(term, _)| *term)
    }

    /// When an entry after the base was committed.
    pub fn committed_at(&self, index: Index) -> Option<u64> {
        let offset = usize::try_from(index.0.checked_sub(self.base.0 + 1)?).ok()?;
        self.commit_times.get(offset).copied()
    }

    /// The configurations that have been current at or after `time`.
    pub fn configs_since(&self, time: u64) -> impl Iterator<Item = &Configuration> {
        self.history().skip(self.times.partition_point(|at| *at < time).saturating_sub(1))
    }

    /// Records the voters that had entry `to` on disk when it was committed.
    pub(crate) fn record_holders(&mut self, to: Index, holders: BTreeSet<NodeId>) {
        self.holders.insert(to, holders);
    }

    /// Whether the disk of `node` held an entry when it was committed.
    pub(crate) fn was_held_by(&self, index: Index, node: NodeId) -> bool {
        self.holders.range(index..).next().is_some_and(|(_, holders)| holders.contains(&node))
    }

    /// The index and term of the last entry committed by a leader of a term before `term`. The
    /// leader of `term` must have this entry.
    pub(crate) fn committed_before(&self, term: Term) -> Option<(Index, Term)> {
        let count = self.committed.partition_point(|(_, leader_term)| *leader_term < term);
        let last = self.committed[..count].last().map(|(last, _)| *last);
        let last = last.or_else(|| (self.base > Index::ZERO).then_some(self.base_term))?;
        Some((Index(self.base.0 + count as u64), last))
    }

    /// The number of servers removed from the configuration so far.
    pub fn removals(&self) -> u64 {
        self.removals
    }

    /// Whether the last process on `directory` has had its server removed by asking to leave.
    pub(crate) fn has_left(&self, directory: &Directory) -> bool {
        let last = directory.durable.identity.incarnations.last().copied();
        self.left.get(&directory.node) == Some(&last)
            && self.config().is_some_and(|config| !config.servers.contains_key(&directory.node))
    }

    /// Whether a dynamic server that held `log` has been removed after `version`, because it had stopped or
    /// was unreachable.
    pub fn has_departure(&self, log: LogId, version: ConfigVersion) -> bool {
        self.departures.iter().any(|(node, before)| {
            let has_copy =
                before.shard_of(log).is_some_and(|it| it.shard.copies.contains_key(node));
            before.version >= version && (log == LogId::CONFIGURATION || has_copy)
        })
    }

    /// Checks and records a removal that no operator has asked for. Reports `last-copy-removed` if no
    /// other server has a complete copy of one of its shards.
    fn record_removal(&mut self, node: NodeId, reason: RemoveReason) -> CheckResult {
        let Some(before) = self.history.last() else { return Ok(()) };
        if reason == RemoveReason::Left {
            self.left.insert(node, before.last_incarnation(node));
        }
        if matches!(reason, RemoveReason::Left | RemoveReason::Unreachable) {
            self.departures.push((node, Arc::clone(before)));
        }
        before.shards().try_for_each(|shard| {
            let copies = &shard.shard.copies;
            let has_other = copies.iter().any(|(id, status)| *id != node && status.is_complete());
            ensure(has_other || !copies.contains_key(&node), "last-copy-removed", || {
                format!("{node:?} is removed, but {:?} has only {copies:?}", shard.shard.log)
            })
        })
    }

    /// The configuration after the last committed entry.
    pub fn config(&self) -> Option<&Configuration> {
        self.config.as_ref()
    }

    /// The configuration with the given version, if that version is committed.
    pub fn version(&self, version: ConfigVersion) -> Option<&Arc<Configuration>> {
        let offset = usize::try_from(version.0.checked_sub(self.base_version.0 + 1)?).ok()?;
        self.history.get(offset)
    }

    /// Like [`Self::version`]. For a version from before a recovery, it returns the first one after that, which
    /// has inherited the shards that were left alone.
    pub(crate) fn version_or_first(&self, version: ConfigVersion) -> Option<&Arc<Configuration>> {
        if self.predates_history(version) { self.history.first() } else { self.version(version) }
    }

    /// The latest committed configuration.
    pub fn latest(&self) -> Option<&Arc<Configuration>> {
        self.history.last()
    }

    /// The latest configuration that contains the shard with this log.
    pub fn last_config_with(&self, log: LogId) -> Option<&Configuration> {
        self.history.iter().map(AsRef::as_ref).rfind(|config| config.shard_of(log).is_some())
    }

    /// Whether a version belongs to the abandoned cluster from which this one was recovered.
    pub(crate) fn predates_history(&self, version: ConfigVersion) -> bool {
        version <= self.base_version
    }

    /// When a version was committed, in nanoseconds. The first version after a recovery has time 0.
    pub(crate) fn version_committed_at(&self, version: ConfigVersion) -> Option<u64> {
        let offset = usize::try_from(version.0.checked_sub(self.base_version.0 + 1)?).ok()?;
        self.times.get(offset).copied()
    }

    /// Records an entry that a node writes after an entry of term `previous`, and returns whether it is
    /// the first to do so.
    /// Reports `log-matching` if an entry with the same index and term has a different payload or
    /// predecessor.
    pub(crate) fn record_entry(
        &mut self,
        previous: Term,
        entry: &Entry,
    ) -> Result<bool, Violation> {
        let summary = EntrySummary::of(entry);
        if let Some(known) = self.entries.get(&(entry.index, entry.term)) {
            if known.summary == summary && known.previous == previous {
                return Ok(false);
            }
            let detail = format!(
                "entry {} of term {} is {:?} after term {} in one log, and {:?} after term {} in \
                 another",
                entry.index,
                entry.term,
                known.entry.payload,
                known.previous,
                entry.payload,
                previous
            );
            return Err(Violation::new("log-matching", detail));
        }
        let written = WrittenEntry { previous, summary, entry: entry.clone() };
        self.entries.insert((entry.index, entry.term), written);
        Ok(true)
    }

    /// Every committed version of the configuration, oldest first.
    pub fn history(&self) -> impl Iterator<Item = &Configuration> {
        self.history.iter().map(AsRef::as_ref)
    }

    /// Commits and applies the next entry. `term` is the entry's term and `leader_term` the term of the
    /// committing leader.
    /// Reports `commit-of-unknown-entry` if no node ever wrote the entry, or any violation found
    /// while applying it.
    pub(crate) fn commit_next(&mut self, term: Term, leader_term: Term, now: u64) -> CheckResult {
        let index = self.commit().next();
        let Some(written) = self.entries.get(&(index, term)) else {
            let detail = format!("entry {index} of term {term} is committed but was never written");
            return Err(Violation::new("commit-of-unknown-entry", detail));
        };
        self.committed.push((term, leader_term));
        self.commit_times.push(now);
        if self.log != LogId::CONFIGURATION {
            return self.content.apply_entry(&written.entry, &self.stages);
        }
        if let Payload::Data(bytes) = &written.entry.payload {
            let Ok(command) = quorate_codec::decode::<ConfigCommand>(bytes) else {
                let detail = format!("committed entry {index} of term {term} cannot be decoded");
                return Err(Violation::new("committed-entry-does-not-decode", detail));
            };
            // A rejected command is a no-op on every node.
            let before = self.config.as_ref().map_or(0, |current| current.version.0);
            let owners = self.config.as_ref().map(static_owners).unwrap_or_default();
            let _refused = configuration::apply(&mut self.config, &command);
            if !may_change_owners(&command) {
                check_static_owners_kept(&owners, self.config.as_ref(), &command)?;
            }
            if let Some(config) = self.config.as_ref().filter(|current| current.version.0 > before)
            {
                let config = config.clone();
                if let ConfigCommand::Remove { node, reason } = command
                    && reason != RemoveReason::Operator
                {
                    self.record_removal(node, reason)?;
                }
                match &command {
                    ConfigCommand::RecoverShards { .. } => self.note_salvaged(&config),
                    ConfigCommand::Place(_) => self.check_copies_kept(&config)?,
                    _ => {}
                }
                let archives = matches!(command, ConfigCommand::DissolveImporting { .. });
                return self.new_version(config, archives, now);
            }
        }
        Ok(())
    }

    /// Reports `copy-dropped-early` if a move has left a shard with fewer complete copies than it had
    /// and than it asks for.
    fn check_copies_kept(&self, after: &Configuration) -> CheckResult {
        let complete = |config: &Configuration, log| {
            let copies = config.shard_of(log).into_iter().flat_map(|it| it.shard.copies.values());
            copies.filter(|status| status.is_complete()).count()
        };
        self.history.last().map_or(Ok(()), |before| super::votes::check_drops(before, after))?;
        after.shards().try_for_each(|shard| {
            let log = shard.shard.log;
            let had = self.history.last().map_or(0, |before| complete(before, log));
            let wanted = shard.database.settings.copies.map_or(had, usize::from);
            ensure(complete(after, log) >= had.min(wanted), "copy-dropped-early", || {
                format!("{log:?} had {had} complete copies, and has {:?}", shard.shard.copies)
            })
        })
    }

    fn new_version(&mut self, config: Configuration, archives: bool, now: u64) -> CheckResult {
        let imports_databases =
            config.dissolved_into.as_ref().is_some_and(|dissolution| dissolution.imports_databases);
        // `World::check_archives` verifies the archived shards.
        let archived = archived_shards(&config).count();
        if (imports_databases || archives) && config.servers.len() != 1 {
            let detail = format!(
                "cluster {:?} dissolves to import or archive its databases but does not have \
                 exactly one server",
                self.cluster
            );
            return Err(Violation::new("import-from-multi-server-cluster", detail));
        }
        if config.dissolved_into.is_some()
            && !imports_databases
            && config.shards().count() > archived
        {
            let detail = format!(
                "cluster {:?} dissolved with databases that were neither imported nor archived",
                self.cluster
            );
            return Err(Violation::new("dissolved-with-databases", detail));
        }
        if let Some(before) = self.history.last() {
            let removed = before.servers.keys().filter(|id| !config.servers.contains_key(id));
            self.removals += removed.count() as u64;
        }
        self.history.push(Arc::new(config));
        self.times.push(now);
        Ok(())
    }
}
