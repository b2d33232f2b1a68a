//! State shared between the playground's nodes, writer and observer, and shown by the display.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use quorate_core::NodeId;
use quorate_core::configuration::CopyStatus;
use quorate_io::client::View;

use super::DATABASE;
use super::nodes::Process;
use crate::shell::Used;

/// Number of events kept.
const EVENTS_MAX: usize = 200;
/// A write that takes at least this long counts as a stall.
pub(super) const STALL: Duration = Duration::from_millis(50);

/// The displayed state of one node.
#[derive(Clone, PartialEq, Debug)]
pub(super) struct Row {
    pub(super) name: String,
    pub(super) process: Process,
    /// Whether the server is online according to the layout. `None` if it is not a member.
    pub(super) online: Option<bool>,
    /// Status of its copy of the database, if it has one.
    pub(super) copy: Option<CopyStatus>,
    pub(super) owns: bool,
    /// The writer is connected to this node.
    pub(super) used: bool,
    /// Index of the last entry applied to its copy.
    pub(super) lsn: Option<u64>,
}

/// The writer's statistics.
#[derive(Clone, PartialEq, Debug, Default)]
pub(super) struct Tally {
    /// Acknowledged writes.
    pub(super) written: u64,
    /// Failed writes. The next field holds the last error.
    pub(super) errors: u64,
    pub(super) last_error: Option<String>,
    /// Attempts that were rejected for lack of a quorum and then retried.
    pub(super) refused: u64,
    /// Duration of the last stall. The next field holds the slowest write.
    pub(super) last_stall: Duration,
    pub(super) longest: Duration,
    /// Rows found by the last read-back, out of `expected` acknowledged ones.
    pub(super) found: u64,
    pub(super) expected: u64,
    /// Acknowledged writes that are missing.
    pub(super) lost: u64,
    /// Writes that were applied more than once.
    pub(super) twice: u64,
}

/// An injected fault, recorded to measure the failover time.
#[derive(Clone, PartialEq, Debug)]
struct Blow {
    node: String,
    at: Instant,
}

/// Everything that the playground displays.
pub(super) struct State {
    pub(super) rows: Vec<Row>,
    pub(super) tally: Tally,
    /// Events with their time since the start, oldest first.
    pub(super) events: VecDeque<(Duration, String)>,
    /// Start time of each lane's in-flight write.
    pub(super) waiting: Vec<Option<Instant>>,
    used: Option<Used>,
    owner: Option<NodeId>,
    blows: Vec<Blow>,
}

/// The shared state and the playground's start time.
pub(super) struct Board {
    pub(super) began: Instant,
    /// Print events as they happen (script mode).
    echo: bool,
    state: Mutex<State>,
}

impl Board {
    pub(super) fn new(names: Vec<String>, lanes: usize, echo: bool) -> Self {
        let row = |name| Row {
            name,
            process: Process::Running,
            online: None,
            copy: None,
            owns: false,
            used: false,
            lsn: None,
        };
        let state = State {
            rows: names.into_iter().map(row).collect(),
            tally: Tally::default(),
            events: VecDeque::new(),
            waiting: vec![None; lanes],
            used: None,
            owner: None,
            blows: Vec::new(),
        };
        Self { began: Instant::now(), echo, state: Mutex::new(state) }
    }

    /// Ignores poisoning: a panic cannot leave these counters in an unusable state.
    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records an event.
    pub(super) fn tell(&self, text: impl Into<String>) {
        self.note(&mut self.lock(), text.into());
    }

    /// Records an error.
    pub(super) fn failed(&self, problem: &str) {
        let mut state = self.lock();
        state.tally.errors += 1;
        state.tally.last_error = Some(problem.to_owned());
        self.note(&mut state, format!("ERROR: {problem}"));
    }

    fn note(&self, state: &mut State, text: String) {
        let at = self.began.elapsed();
        if self.echo {
            super::line(&format!("{:8.3} s  {text}", at.as_secs_f64()));
        }
        if state.events.len() == EVENTS_MAX {
            state.events.pop_front();
        }
        state.events.push_back((at, text));
    }

    /// Records a fault on `node`, from which the next failover is timed.
    pub(super) fn blow(&self, node: &str) {
        let mut state = self.lock();
        state.blows.retain(|blow| blow.node != node);
        state.blows.push(Blow { node: node.to_owned(), at: Instant::now() });
    }

    /// Updates the state from the writer's view of the cluster and records what changed.
    pub(super) fn seen(&self, view: &View) {
        let mut state = self.lock();
        let shard = view.layout.shard(DATABASE, None);
        let mut news = Vec::new();
        for row in &mut state.rows {
            let server = view.layout.servers.iter().find(|server| server.name == row.name);
            let node = server.map(|server| server.node);
            let copies = shard.map(|shard| shard.copies.as_slice()).unwrap_or_default();
            let copy = copies.iter().find(|(of, _)| Some(*of) == node).map(|(_, status)| *status);
            let online = server.map(|server| server.is_online);
            news.extend(changes(row, online, copy));
            (row.online, row.copy) = (online, copy);
            row.owns = node.is_some() && shard.and_then(|shard| shard.owner) == node;
            row.used = node.is_some() && view.using == node;
        }
        let owner = shard.and_then(|shard| shard.owner);
        if owner.is_some() && owner != state.owner {
            let name = |node| view.layout.server(node).map(|server| server.name.clone());
            let before = state.owner.and_then(name);
            if let Some(now) = owner.and_then(name) {
                let blow = state.blows.iter().position(|blow| Some(&blow.node) == before.as_ref());
                let after = blow.map(|at| state.blows.remove(at).at.elapsed().as_millis());
                let after = after.map(|ms| format!(" after {ms} ms")).unwrap_or_default();
                news.push(format!("{now} became the owner of {DATABASE}{after}"));
            }
            state.owner = owner;
        }
        match &mut state.used {
            // Usually brief. A longer outage shows up as write latency.
            _ if view.using.is_none() => {}
            Some(used) => {
                news.extend(used.follow(view).map(|said| format!("writer: {said}")));
            }
            none => *none = Some(Used::new(view)),
        }
        for text in news {
            self.note(&mut state, text);
        }
    }
}

/// Describes the changes in a node's status.
fn changes(row: &Row, online: Option<bool>, copy: Option<CopyStatus>) -> Vec<String> {
    let mut news = Vec::new();
    let name = &row.name;
    match (row.online, online) {
        (Some(true), Some(false)) => {
            news.push(format!("{name} is AWAY and still counts towards the quorum"))
        }
        (Some(false), Some(true)) => news.push(format!("{name} is ONLINE again")),
        (Some(_), None) => news.push(format!("{name} is no longer a cluster member")),
        (None, Some(_)) if row.copy.is_some() || row.lsn.is_some() => {
            news.push(format!("{name} rejoined the cluster"));
        }
        _ => {}
    }
    if let (Some(before), Some(now)) = (row.copy, copy)
        && before != now
    {
        news.push(format!("the copy on {name} is {now}"));
    }
    news
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use quorate_core::client::{Layout, LayoutServer, LayoutShard};
    use quorate_core::{ClusterId, ConfigVersion, DatabaseId, LogId, Term};

    use super::*;

    fn view(owner: u128, using: u128, away: u128, copy: CopyStatus) -> View {
        let server = |number: u128| LayoutServer {
            node: NodeId(number),
            name: format!("n{number}"),
            address: None,
            data_centers: Vec::new(),
            is_online: number != away,
        };
        let shard = LayoutShard {
            database: DATABASE.to_owned(),
            id: DatabaseId(1),
            name: "main".to_owned(),
            log: LogId(1),
            owner: Some(NodeId(owner)),
            term: Term(1),
            is_linearizable: false,
            copies: vec![(NodeId(1), copy), (NodeId(2), CopyStatus::Online)],
        };
        let layout = Layout {
            cluster: Some(ClusterId(1)),
            version: ConfigVersion(1),
            servers: vec![server(1), server(2)],
            shards: vec![shard],
        };
        View { layout: Arc::new(layout), using: Some(NodeId(using)), ..View::default() }
    }

    #[test]
    fn changes_are_reported_once_with_failover_time() {
        let board = Board::new(vec!["n1".to_owned(), "n2".to_owned()], 1, false);
        let online = CopyStatus::Online;
        board.seen(&view(1, 1, 0, online));
        let told = |board: &Board| -> Vec<String> {
            board.lock().events.drain(..).map(|(_, text)| text).collect()
        };
        assert_eq!(told(&board), ["n1 became the owner of demo"]);
        assert!(board.lock().rows[0].owns && !board.lock().rows[1].owns);
        board.seen(&view(1, 1, 0, online));
        assert!(told(&board).is_empty());
        board.blow("n1");
        board.seen(&view(2, 2, 0, online));
        let said = told(&board);
        assert!(
            said[0].starts_with("n2 became the owner of demo after ") && said[0].ends_with(" ms"),
            "{said:?}"
        );
        assert_eq!(said[1], "writer: n1 is unavailable; now using n2");
        board.seen(&view(2, 2, 1, CopyStatus::Synchronizing));
        let said = told(&board);
        assert_eq!(
            said,
            ["n1 is AWAY and still counts towards the quorum", "the copy on n1 is SYNCHRONIZING"]
        );
        // No fault was injected into n2, so there is no failover time.
        board.seen(&view(1, 2, 0, online));
        assert!(told(&board).contains(&"n1 became the owner of demo".to_owned()));
    }

    #[test]
    fn event_history_is_bounded() {
        let board = Board::new(Vec::new(), 0, false);
        for number in 0..=EVENTS_MAX {
            board.tell(number.to_string());
        }
        let state = board.lock();
        assert_eq!((state.events.len(), state.events[0].1.as_str()), (EVENTS_MAX, "1"));
    }
}
