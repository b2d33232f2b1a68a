//! Tracks the cluster for the display: the layout seen by the writer's client, each copy's log
//! position, and the conditions that the nodes report.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use quorate_client as client;
use quorate_node::ConditionReport;
use quorate_service::api::copy_status::CopyStatusView;
use quorate_service::api::view::StatusView;

use super::DATABASE;
use super::board::Board;
use super::nodes::ProcessState;
use crate::api_client::Client;
use crate::args::Target;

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

/// A thread that polls each node's log position and conditions until it is dropped.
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
                let nodes = nodes.iter().enumerate();
                let reports = nodes.filter_map(|(index, data)| poll_node(index, data, &board));
                board.update_conditions(reports.collect());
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

/// Updates one node's log position and returns its conditions. `None` if it does not respond.
fn poll_node(index: usize, data: &std::path::Path, board: &Board) -> Option<Vec<ConditionReport>> {
    if board.lock().rows[index].process != ProcessState::Running {
        return None;
    }
    let client = Client::find(&Target::for_data_dir(data)).ok()?;
    let status: StatusView = client.get_with_timeout("/status", POLL_TIMEOUT).ok()?;
    let path = format!("/db/{DATABASE}/copies");
    let copies: Vec<CopyStatusView> = client.get_with_timeout(&path, POLL_TIMEOUT).ok()?;
    if let Some(copy) = copies.iter().find(|copy| copy.server == status.name) {
        board.lock().rows[index].lsn = Some(copy.lsn);
    }
    Some(status.conditions)
}
