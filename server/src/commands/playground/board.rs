//! State shared between the playground's nodes, writer and observer, and shown by the display.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use quorate_client::ClusterView;
use quorate_node::NodeId;
use quorate_node::configuration::CopyStatus;
use quorate_node::{Blocked, ConditionReport};

use super::DATABASE;
use super::nodes::ProcessState;
use crate::commands::shell::ServerTracker;

/// Number of events kept.
const EVENTS_MAX: usize = 200;
/// A write that takes at least this long counts as a stall.
pub(super) const STALL: Duration = Duration::from_millis(50);

/// The displayed state of one node.
#[derive(Clone, PartialEq, Debug, Default)]
pub(super) struct NodeRow {
    pub(super) name: String,
    pub(super) process: ProcessState,
    /// Whether the server is online according to the layout. `None` if it is not a member.
    pub(super) online: Option<bool>,
    /// Status of its copy of the database, if it has one.
    pub(super) copy: Option<CopyStatus>,
    pub(super) owns: bool,
    /// The writer is connected to this node.
    pub(super) has_writer: bool,
    /// Index of the last entry applied to its copy.
    pub(super) lsn: Option<u64>,
}

impl NodeRow {
    pub(super) fn is_up(&self) -> bool {
        matches!(self.process, ProcessState::Running | ProcessState::Leaving)
    }

    /// The status of the copy. Without a quorum, the cluster cannot record that a server is away.
    pub(super) fn copy_label(&self) -> String {
        match self.copy {
            None => "-".to_owned(),
            Some(_) if !self.is_up() && self.online == Some(true) => "UNREACHABLE".to_owned(),
            Some(status) => status.to_string(),
        }
    }
}

/// The outcomes of the playground's writes so far.
#[derive(Clone, PartialEq, Debug, Default)]
pub(super) struct WriterStats {
    /// The number of writes that the cluster has acknowledged.
    pub(super) written: u64,
    /// Failed writes. The next field holds the last error.
    pub(super) errors: u64,
    pub(super) last_error: Option<String>,
    /// Attempts that were rejected for lack of a quorum and then retried.
    pub(super) refused: u64,
    /// How often the running nodes ceased to be a majority. Writes in flight then wait.
    pub(super) outages: u64,
    /// Duration of the last stall. The next field holds the slowest write.
    pub(super) last_stall: Duration,
    pub(super) longest: Duration,
    /// Rows found by the last read-back, out of `expected` acknowledged ones.
    pub(super) found: u64,
    pub(super) expected: u64,
    /// Acknowledged writes that are missing.
    pub(super) lost: u64,
    /// Writes that were applied more than once.
    pub(super) duplicated: u64,
}

/// Everything that the playground displays.
#[derive(Default)]
pub(super) struct BoardState {
    pub(super) rows: Vec<NodeRow>,
    pub(super) stats: WriterStats,
    /// Events with their time since the start, oldest first.
    pub(super) events: VecDeque<(Duration, String)>,
    /// Start time of each lane's in-flight write.
    pub(super) waiting: Vec<Option<Instant>>,
    /// The condition that blocks writes to the database, if any.
    pub(super) obstacle: Option<ConditionReport>,
    server_tracker: Option<ServerTracker>,
    owner: Option<NodeId>,
    /// When a fault was last injected into each node, to measure the failover time.
    faults: BTreeMap<String, Instant>,
}

impl BoardState {
    pub(super) fn has_majority(&self) -> bool {
        2 * self.rows.iter().filter(|row| row.is_up()).count() > self.rows.len()
    }

    /// Whether `row` acts as the owner. The writer's layout keeps the last one until an election.
    pub(super) fn is_owner(&self, row: &NodeRow) -> bool {
        let mut blocked = self.obstacle.iter().flat_map(|obstacle| &obstacle.blocks);
        row.owns && row.is_up() && !blocked.any(|what| *what == Blocked::LinearizableReads)
    }
}

/// The shared state and the playground's start time.
pub(super) struct Board {
    pub(super) started: Instant,
    /// Print events as they happen (script mode).
    echo: bool,
    state: Mutex<BoardState>,
}

impl Board {
    pub(super) fn new(names: Vec<String>, lanes: usize, echo: bool) -> Self {
        let rows = names.into_iter().map(|name| NodeRow { name, ..NodeRow::default() }).collect();
        let state = BoardState { rows, waiting: vec![None; lanes], ..BoardState::default() };
        Self { started: Instant::now(), echo, state: Mutex::new(state) }
    }

    /// Ignores poisoning: a panic cannot leave these counters in an unusable state.
    pub(super) fn lock(&self) -> MutexGuard<'_, BoardState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn event(&self, text: impl Into<String>) {
        self.note(&mut self.lock(), text.into());
    }

    pub(super) fn record_error(&self, problem: &str) {
        let mut state = self.lock();
        state.stats.errors += 1;
        state.stats.last_error = Some(problem.to_owned());
        self.note(&mut state, format!("ERROR: {problem}"));
    }

    fn note(&self, state: &mut BoardState, text: String) {
        let at = self.started.elapsed();
        if self.echo {
            super::print_line(&format!("{:8.3} s  {text}", at.as_secs_f64()));
        }
        if state.events.len() == EVENTS_MAX {
            state.events.pop_front();
        }
        state.events.push_back((at, text));
    }

    /// Records a fault on `node`, from which the next failover is timed.
    pub(super) fn record_fault(&self, node: &str) {
        self.lock().faults.insert(node.to_owned(), Instant::now());
    }

    /// Updates the reason why writes wait, from the conditions that each running node reports. A
    /// node that has just started knows little, so a reason counts only if all of them have one.
    pub(super) fn update_conditions(&self, by_node: Vec<Vec<ConditionReport>>) {
        let blocks_writes = |condition: &ConditionReport| {
            condition.database.as_deref() == Some(DATABASE)
                && condition.blocks.contains(&Blocked::Writes)
        };
        let obstacles = by_node.into_iter().map(|all| all.into_iter().find(blocks_writes));
        let obstacle = obstacles.collect::<Option<Vec<_>>>().and_then(|all| all.into_iter().next());
        let mut state = self.lock();
        let message = |obstacle: &Option<ConditionReport>| Some(obstacle.as_ref()?.message.clone());
        if let Some(text) = message(&obstacle)
            && message(&state.obstacle).as_ref() != Some(&text)
        {
            self.note(&mut state, text);
        }
        state.obstacle = obstacle;
    }

    /// Updates the state from the writer's view of the cluster and records what changed.
    pub(super) fn update(&self, view: &ClusterView) {
        let mut state = self.lock();
        let shard = view.layout.shard(DATABASE, None);
        let mut events = Vec::new();
        for row in &mut state.rows {
            let server = view.layout.servers.iter().find(|server| server.name == row.name);
            let node = server.map(|server| server.node);
            let copies = shard.map(|shard| shard.copies.as_slice()).unwrap_or_default();
            let copy =
                copies.iter().find(|(holder, _)| Some(*holder) == node).map(|(_, status)| *status);
            let online = server.map(|server| server.is_online);
            events.extend(changes(row, online, copy));
            (row.online, row.copy) = (online, copy);
            row.owns = node.is_some() && shard.and_then(|shard| shard.owner) == node;
            row.has_writer = node.is_some() && view.current_server == node;
        }
        let owner = shard.and_then(|shard| shard.owner);
        if owner.is_some() && owner != state.owner {
            let name = |node| view.layout.server(node).map(|server| server.name.clone());
            let old_owner = state.owner.and_then(name);
            if let Some(new_owner) = owner.and_then(name) {
                let fault = old_owner.and_then(|node| state.faults.remove(&node));
                let after = fault.map(|at| at.elapsed().as_millis());
                let after = after.map(|ms| format!(" after {ms} ms")).unwrap_or_default();
                events.push(format!("{new_owner} became the owner of {DATABASE}{after}"));
            }
            state.owner = owner;
        }
        match &mut state.server_tracker {
            // Usually brief. A longer outage shows up as write latency.
            _ if view.current_server.is_none() => {}
            Some(tracker) => {
                events.extend(tracker.update(view).map(|notice| format!("writer: {notice}")));
            }
            slot => *slot = Some(ServerTracker::new(view)),
        }
        for text in events {
            self.note(&mut state, text);
        }
    }
}

/// Describes the changes in a node's status.
fn changes(row: &NodeRow, online: Option<bool>, copy: Option<CopyStatus>) -> Vec<String> {
    let mut events = Vec::new();
    let name = &row.name;
    match (row.online, online) {
        (Some(true), Some(false)) => {
            events.push(format!("{name} is AWAY and still counts towards the quorum"))
        }
        (Some(false), Some(true)) => events.push(format!("{name} is ONLINE again")),
        (Some(_), None) => events.push(format!("{name} is no longer a cluster member")),
        (None, Some(_)) if row.copy.is_some() || row.lsn.is_some() => {
            events.push(format!("{name} rejoined the cluster"));
        }
        _ => {}
    }
    if let (Some(before), Some(after)) = (row.copy, copy)
        && before != after
    {
        events.push(format!("the copy on {name} is {after}"));
    }
    events
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::test_support;

    fn view(owner: u128, connected: u128, away: u128, copy: CopyStatus) -> ClusterView {
        let layout = Arc::new(test_support::layout(2, away, owner, &[copy, CopyStatus::Online]));
        ClusterView { layout, current_server: Some(NodeId(connected)), ..ClusterView::default() }
    }

    #[test]
    fn changes_are_reported_once_with_failover_time() {
        let board = Board::new(vec!["n1".to_owned(), "n2".to_owned()], 1, false);
        let online = CopyStatus::Online;
        board.update(&view(1, 1, 0, online));
        let take_events = |board: &Board| -> Vec<String> {
            board.lock().events.drain(..).map(|(_, text)| text).collect()
        };
        assert_eq!(take_events(&board), ["n1 became the owner of demo"]);
        assert!(board.lock().rows[0].owns && !board.lock().rows[1].owns);
        board.update(&view(1, 1, 0, online));
        assert!(take_events(&board).is_empty());
        board.record_fault("n1");
        board.update(&view(2, 2, 0, online));
        let messages = take_events(&board);
        let failover = &messages[0];
        assert!(failover.starts_with("n2 became the owner of demo after "), "{failover}");
        assert!(failover.ends_with(" ms"), "{failover}");
        assert_eq!(messages[1], "writer: n1 is unavailable; now using n2");
        board.update(&view(2, 2, 1, CopyStatus::Synchronizing));
        let away = "n1 is AWAY and still counts towards the quorum";
        assert_eq!(take_events(&board), [away, "the copy on n1 is SYNCHRONIZING"]);
        // No fault was injected into n2, so there is no failover time.
        board.update(&view(1, 2, 0, online));
        assert!(take_events(&board).contains(&"n1 became the owner of demo".to_owned()));
    }

    #[test]
    fn event_history_is_bounded() {
        let board = Board::new(Vec::new(), 0, false);
        for number in 0..=EVENTS_MAX {
            board.event(number.to_string());
        }
        let state = board.lock();
        assert_eq!((state.events.len(), state.events[0].1.as_str()), (EVENTS_MAX, "1"));
    }
}
