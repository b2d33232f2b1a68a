//! Recent joins, leaves, elections and syncs, derived from the changes of this node's layout, and
//! the conditions that began and ended.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use imbl::ordmap::DiffItem;
use quorate_node::configuration::{
    Configuration, ConfigurationQueries as _, CopyStatus, MAIN, ServerStatus, ShardRef,
};
use quorate_node::transfer::{CopyReport, CopyState};
use quorate_node::{Condition, Severity, Subject};
use quorate_node::{LogId, NodeId};
use quorate_runtime::{Handle, Layout};
use serde::Serialize;

/// Older events are discarded.
const EVENTS_MAX: usize = 200;
/// Changes of one kind within this many milliseconds become one event. A failover can change
/// thousands of shards.
const MERGE_MS: u64 = 3000;
/// A merged event names this many of its subjects.
const SUBJECTS_NAMED: usize = 3;
/// How often the conditions are compared.
const CONDITIONS_INTERVAL: Duration = Duration::from_millis(500);
/// A condition has ended once it is missing from this many comparisons. Those of a server vanish when it dies,
/// a moment before its death is a condition.
const COMPARISONS_TO_END: u32 = 6;

/// One line of the timeline.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub(crate) struct TimelineEvent {
    /// When this node learned of it, in milliseconds since the Unix epoch.
    unix_ms: u64,
    text: String,
}

/// An event description, and the server, database or shard that it concerns.
type Change = (String, String);

#[derive(Debug)]
struct MergedChanges {
    unix_ms: u64,
    what: String,
    named: Vec<String>,
    unnamed: usize,
}

/// The events since the process started.
#[derive(Clone, Default, Debug)]
pub(crate) struct Timeline(Arc<Mutex<VecDeque<MergedChanges>>>);

impl Timeline {
    /// Spawns tasks that record events until the node stops.
    pub(crate) fn spawn(handle: Handle) -> Self {
        let (timeline, mut previous) = (Self::default(), Layout::default());
        let recorder = timeline.clone();
        tokio::spawn(timeline.clone().follow_conditions(handle.clone()));
        tokio::spawn(handle.follow_layout(move |layout| {
            recorder.record(unix_ms(), changes(&previous, layout));
            previous.clone_from(layout);
        }));
        timeline
    }

    async fn follow_conditions(self, handle: Handle) {
        let mut open = OpenConditions::default();
        while let Ok(conditions) = handle.conditions().await {
            // A node that is still looking for its cluster has no events.
            if let Some(config) = handle.configuration() {
                let is_member = |name: &str| config.servers.values().any(|it| it.name == name);
                self.record(unix_ms(), open.update(&active(conditions), is_member));
            }
            tokio::time::sleep(CONDITIONS_INTERVAL).await;
        }
    }

    fn record(&self, unix_ms: u64, changes: Vec<Change>) {
        let mut events = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        for (what, subject) in changes {
            let mut recent = events.iter_mut().rev().take_while(|e| e.unix_ms + MERGE_MS > unix_ms);
            // Look no further back than the subject's last event, so that its events stay in order.
            let last = recent.find(|event| event.what == what || event.named.contains(&subject));
            match last.filter(|event| event.what == what) {
                Some(event) if event.named.contains(&subject) => {}
                Some(event) if event.named.len() < SUBJECTS_NAMED => event.named.push(subject),
                Some(event) => event.unnamed += 1,
                None => {
                    events.push_back(MergedChanges {
                        unix_ms,
                        what,
                        named: vec![subject],
                        unnamed: 0,
                    });
                }
            }
            if events.len() > EVENTS_MAX {
                events.pop_front();
            }
        }
    }

    /// The recorded events, oldest first.
    pub(crate) fn events(&self) -> Vec<TimelineEvent> {
        let events = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let describe = |MergedChanges { unix_ms, what, named, unnamed }: &MergedChanges| {
            let more = if *unnamed > 0 { format!(" and {unnamed} more") } else { String::new() };
            TimelineEvent { unix_ms: *unix_ms, text: format!("{what}: {}{more}", named.join(", ")) }
        };
        events.iter().map(describe).collect()
    }
}

fn unix_ms() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(now.as_millis()).unwrap_or(u64::MAX)
}

/// The code and subject of each condition that is more than routine.
type ActiveConditions = BTreeSet<(&'static str, Subject)>;

fn active(conditions: Vec<Condition>) -> ActiveConditions {
    let notable = conditions.into_iter().filter(|c| c.kind().severity < Severity::Info);
    notable.map(|condition| (condition.kind().code, condition.subject)).collect()
}

/// The conditions that have begun and not ended, each with the number of comparisons that have missed it since.
#[derive(Default)]
struct OpenConditions(BTreeMap<(&'static str, Subject), u32>);

impl OpenConditions {
    /// Describes the conditions that began, and those that were resolved. One that ends is not resolved if its
    /// subject has another, or if its server is down or gone.
    fn update(
        &mut self,
        current: &ActiveConditions,
        is_member: impl Fn(&str) -> bool,
    ) -> Vec<Change> {
        let describe = |prefix: &str, (code, subject): &(&str, Subject)| {
            (format!("{prefix} ({})", code.replace('_', " ")), subject.to_string())
        };
        let troubled = BTreeSet::from_iter(current.iter().map(|(_, subject)| subject));
        let is_sound =
            |name: &str| is_member(name) && !troubled.contains(&Subject::Server(name.to_owned()));
        self.0.values_mut().for_each(|missed| *missed += 1);
        let began = current.iter().filter(|it| self.0.insert((*it).clone(), 0).is_none());
        let mut changes = Vec::from_iter(began.map(|it| describe("Problem", it)));
        for (ended, _) in self.0.extract_if(.., |_, missed| *missed >= COMPARISONS_TO_END) {
            if !troubled.contains(&ended.1) && ended.1.server().is_none_or(is_sound) {
                changes.push(describe("Resolved", &ended));
            }
        }
        changes
    }
}

fn changes(old: &Layout, new: &Layout) -> Vec<Change> {
    let Some(config) = &new.configuration else { return Vec::new() };
    let mut changes = Vec::new();
    match old.configuration.as_ref().filter(|old| old.cluster == config.cluster) {
        Some(old) if Arc::ptr_eq(old, config) => {}
        Some(old) => configuration_changes(old, config, &mut changes),
        None => changes.push(("This node is in cluster".to_owned(), config.cluster.short())),
    }
    if let Some(node) = new.coordinator
        && (old.coordinator, old.term) != (new.coordinator, new.term)
    {
        changes.push(("Coordinator elected".to_owned(), config.name_of(node)));
    }
    let mut add = |what: String, log: &LogId| {
        changes.extend(config.shard_of(*log).map(|shard| (what, shard_name(shard))));
    };
    for item in old.owners.diff(&new.owners) {
        if let DiffItem::Add(log, owner) | DiffItem::Update { new: (log, owner), .. } = item {
            add(format!("{} elected owner", config.name_of(owner.0)), log);
        }
    }
    let is_receiving = |report: &CopyReport| matches!(report.state, CopyState::Receiving(_));
    let was_receiving = |log: &LogId, node: &NodeId| {
        old.copies.iter().any(|(l, n, report)| (l, n) == (log, node) && is_receiving(report))
    };
    for (log, node, report) in &new.copies {
        if is_receiving(report) && !was_receiving(log, node) {
            add(format!("Full sync started on {}", config.name_of(*node)), log);
        }
    }
    changes
}

fn configuration_changes(old: &Configuration, new: &Configuration, changes: &mut Vec<Change>) {
    let mut add = |what: &str, subject: &str| changes.push((what.to_owned(), subject.to_owned()));
    for (_, server) in old.servers.iter().filter(|(id, _)| !new.servers.contains_key(id)) {
        add("Server left", &server.name);
    }
    for (id, server) in &new.servers {
        match (old.servers.get(id), server.status) {
            (None, _) => add("Server joined", &server.name),
            (Some(before), ServerStatus::Away) if before.status != server.status => {
                add("Server down", &server.name);
            }
            (Some(before), ServerStatus::Online)
                if (before.status, before.incarnation) != (server.status, server.incarnation) =>
            {
                add("Server back", &server.name);
            }
            _ => {}
        }
    }
    let databases = new.databases.changes_since(&old.databases);
    for change in &databases {
        if change.before.is_none() {
            add("Database created", change.name);
        } else if change.after.is_none() {
            add("Database dropped", change.name);
        }
    }
    for shard in databases.iter().flat_map(|change| new.shards_of(change.name)) {
        let Some(before) = old.shard(shard.database_name, shard.name) else { continue };
        for (node, status) in &shard.shard.copies {
            let what = match (before.shard.copies.get(node), status) {
                (Some(before), _) if before == status => continue,
                (_, CopyStatus::Synchronizing) => "Sync started",
                (
                    Some(CopyStatus::Synchronizing | CopyStatus::NotAvailable),
                    CopyStatus::Online,
                ) => "Copy in sync",
                (_, CopyStatus::Offline) => "Copy taken offline",
                _ => continue,
            };
            add(&format!("{what} on {}", new.name_of(*node)), &shard_name(shard));
        }
    }
}

fn shard_name(shard: ShardRef<'_>) -> String {
    match shard.name {
        MAIN => shard.database_name.to_owned(),
        name => format!("{}/{name}", shard.database_name),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_is_resolved_by_the_death_or_removal_of_its_server() {
        let only = |code| ActiveConditions::from([(code, Subject::Server("n1".to_owned()))]);
        let (mut open, none) = (OpenConditions::default(), ActiveConditions::new());
        let mut hold = |current: &ActiveConditions, comparisons, is_member| {
            let changes = (0..comparisons).flat_map(|_| open.update(current, |_| is_member));
            Vec::from_iter(changes.map(|(what, _)| what)).join(", ")
        };
        assert_eq!(hold(&only("disk_low"), 10, true), "Problem (disk low)");
        assert_eq!(hold(&none, 2, true), "");
        assert_eq!(hold(&only("server_unreachable"), 10, true), "Problem (server unreachable)");
        assert_eq!(hold(&only("server_away"), 10, true), "Problem (server away)");
        assert_eq!(hold(&none, 10, true), "Resolved (server away)");
        assert_eq!(hold(&only("server_unreachable"), 10, true), "Problem (server unreachable)");
        assert_eq!(hold(&none, 10, false), "");
    }

    #[test]
    fn bursts_are_merged_but_one_subject_keeps_its_order() {
        let timeline = Timeline::default();
        let change = |what: &str, subject: &str| (what.to_owned(), subject.to_owned());
        timeline.record(0, (0..1000).map(|n| change("owner", &format!("d{n}"))).collect());
        timeline.record(1, vec![change("down", "n1"), change("back", "n1"), change("down", "n1")]);
        timeline.record(MERGE_MS, vec![change("owner", "d0")]);
        let texts = Vec::from_iter(timeline.events().into_iter().map(|event| event.text));
        let merged = "owner: d0, d1, d2 and 997 more";
        assert_eq!(texts, [merged, "down: n1", "back: n1", "down: n1", "owner: d0"]);
        timeline.record(9000, (0..1000).map(|n| change(&n.to_string(), "n1")).collect());
        assert_eq!(timeline.events().len(), EVENTS_MAX);
    }
}
