//! Tests that the receive pool isolates shards from each other and keeps each shard's order.

use std::fs;
use std::path::Path;

use nix::sys::stat::Mode;
use quorate_node::Term;
use quorate_node::transfer::ChunkLayout;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

use super::*;

const LARGE: LogId = LogId(1);
const OTHER: LogId = LogId(2);

fn receivers(dir: &Path) -> (ReceivePool, UnboundedReceiver<CopyResponse>) {
    let (tx, responses) = unbounded_channel();
    (ReceivePool::new(CopyFiles::new(dir), tx).unwrap(), responses)
}

/// Creates an uploaded file as a FIFO, so that reading it blocks until the test releases it.
fn blocking_upload(dir: &Path, log: LogId, upload: u64) -> std::path::PathBuf {
    let dir = dir.join(format!("shards/{}/upload-{upload}", log.0));
    fs::create_dir_all(&dir).unwrap();
    let path = dir.join("copy.sqlite");
    nix::unistd::mkfifo(&path, Mode::S_IRUSR | Mode::S_IWUSR).unwrap();
    path
}

fn stage(number: u64) -> StageId {
    StageId { term: Term(1), number }
}

fn is_staged(response: Option<CopyResponse>, log: LogId, number: u64) -> bool {
    matches!(response, Some((from_log, CopyResult::Staged { stage: staged, result: Err(_) }))
        if from_log == log && staged == stage(number))
}

#[test]
fn slow_shard_blocks_no_other_and_keeps_its_order() {
    let dir = tempfile::tempdir().unwrap();
    let (receivers, mut responses) = receivers(dir.path());
    let slow = blocking_upload(dir.path(), LARGE, 5);
    receivers.call(LARGE, CopyCall::StageUpload { stage: stage(1), upload: 5 });
    receivers.call(LARGE, CopyCall::StageUpload { stage: stage(2), upload: 6 });
    for number in 1..=3 {
        receivers.call(OTHER, CopyCall::StageUpload { stage: stage(number), upload: 7 });
        assert!(is_staged(responses.blocking_recv(), OTHER, number));
    }
    assert!(responses.try_recv().is_err(), "the slow shard is still blocked");
    // Opening and closing the FIFO gives its reader an end of file.
    drop(fs::OpenOptions::new().write(true).open(slow).unwrap());
    assert!(is_staged(responses.blocking_recv(), LARGE, 1));
    assert!(is_staged(responses.blocking_recv(), LARGE, 2));
}

#[test]
fn shutdown_finishes_all_jobs_and_leaves_no_state() {
    let dir = tempfile::tempdir().unwrap();
    let (mut receivers, mut responses) = receivers(dir.path());
    let logs = || (1..=50).map(LogId);
    for _ in 0..3 {
        logs().for_each(|log| receivers.call(log, CopyCall::CheckSpace { copies: Vec::new() }));
    }
    let shape = ChunkLayout { bytes: 10, chunk: 10 };
    receivers.call(OTHER, CopyCall::Receive { transfer: 1, shape, stage: None });
    receivers.shutdown().into_iter().for_each(|thread| thread.join().unwrap());
    let mut checks = BTreeMap::new();
    while let Ok((log, response)) = responses.try_recv() {
        match response {
            CopyResult::SpaceChecked { .. } => *checks.entry(log).or_insert(0) += 1,
            CopyResult::Receiving { transfer, .. } => assert_eq!((log, transfer), (OTHER, 1)),
            other => panic!("{other:?}"),
        }
    }
    assert_eq!(checks, logs().map(|log| (log, 3)).collect());
    let work = receivers.shared.work();
    assert!(work.jobs.is_empty() && work.ready.is_empty() && work.transfers.is_empty());
}
