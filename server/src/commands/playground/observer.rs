//! Tracks the cluster for the display: the layout seen by the writer's client, and each copy's log
//! position.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use quorate_io::client;

use super::DATABASE;
use super::board::Board;
use super::nodes::ProcessState;
use crate::api::copy_status::CopyStatusView;
use crate::api_client::Client;
use crate::cli::Target;

/// Interval and timeout for polling each node's log position.
const POLL_INTERVAL: Duration = Duration::from_millis(300);
const POLL_TIMEOUT: Duration = Duration::from_millis(500);

/// Updates the board on every layout change, until the client is closed.
pub(super) async fn follow(client: client::Client, board: Arc<Board>) {
    let mut view = client.watch();
    // Holding the client would keep the channel open forever.
    drop(client);
    board.update(&view.borrow_and_update().clone());
    while view.changed().await.is_ok() {
        let current = view.borrow_and_update().clone();
        board.update(&current);
    }
}

/// A thread that polls each node's log position until it is dropped.
pub(super) struct StatusPoller {
    stopped: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl StatusPoller {
    pub(super) fn spawn(nodes: Vec<PathBuf>, board: Arc<Board>) -> std::io::Result<Self> {
        let stopped = Arc::new(AtomicBool::new(false));
        let stop = Arc::clone(&stopped);
        let poll_loop = move || {
            while !stop.load(Ordering::Relaxed) {
                for (index, data) in nodes.iter().enumerate() {
                    poll_node(index, data, &board);
                }
                std::thread::sleep(POLL_INTERVAL);
            }
        };
        let thread =
            std::thread::Builder::new().name("status-poller".to_owned()).spawn(poll_loop)?;
        Ok(Self { stopped, thread: Some(thread) })
    }
}

impl Drop for StatusPoller {
    fn drop(&mut self) {
        self.stopped.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// Polls one node, keeping the previous value if it does not respond.
fn poll_node(index: usize, data: &std::path::Path, board: &Board) {
    if board.lock().rows[index].process != ProcessState::Running {
        return;
    }
    let path = format!("/db/{DATABASE}/copies");
    let response = Client::find(&Target::for_data_dir(data))
        .and_then(|client| client.get_with_timeout::<Vec<CopyStatusView>>(&path, POLL_TIMEOUT));
    let mut state = board.lock();
    let row = &mut state.rows[index];
    let node_copy =
        response.ok().and_then(|copies| copies.into_iter().find(|copy| copy.server == row.name));
    row.lsn = node_copy.map(|node_copy| node_copy.lsn).or(row.lsn);
}
