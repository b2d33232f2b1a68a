//! Runs one link: a read loop and a write task.

use std::io;
use std::sync::Arc;

use quorate_core::LinkId;
use thiserror::Error;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::events::{NetEvent, NetNotice};
use super::frame::{FrameError, FrameReader, FrameWriter};
use super::handshake::session::Session;
use super::links::{AbortReason, LinkParts, WriteQueue};
use super::shared::TransportState;
use super::traffic::{BatchTally, PeerTraffic};

/// Queued packets are coalesced into one write until it reaches this size.
const BATCH_BYTES: usize = 256 * 1024;
/// Write buffer capacity retained while more packets are queued: enough for a batch followed by a
/// large packet.
const WRITE_BUSY_BYTES: usize = 4 * BATCH_BYTES;
/// Write buffer capacity retained while the link is idle.
const WRITE_IDLE_BYTES: usize = 16 * 1024;
/// Bounds of the read size, which adapts to the link's traffic.
const READ_BYTES_MIN: usize = 4 * 1024;
const READ_BYTES_MAX: usize = 256 * 1024;

/// The reason that a link ended.
#[derive(Debug, Error)]
enum CloseReason {
    #[error("closed locally")]
    ClosedLocally,
    #[error("closed by the peer")]
    ClosedByPeer,
    #[error("transport stopped")]
    Stopped,
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error("the peer is not reading fast enough")]
    Slow { queued_bytes: usize },
}

/// Runs a link from its `LinkUp` event until it ends.
pub(crate) async fn run(
    shared: Arc<TransportState>,
    stream: TcpStream,
    session: Session,
    parts: LinkParts,
) {
    let LinkParts { link, peer, queue, traffic, mut abort } = parts;
    let (mut read_half, write_half) = stream.into_split();
    let mut writing =
        tokio::spawn(write(write_half, FrameWriter::new(session.sealer), queue, traffic.clone()));
    let reader = FrameReader::new(session.opener);
    let end = tokio::select! {
        biased;
        aborted = &mut abort => match aborted {
            Ok(AbortReason::Slow { queued_bytes }) => CloseReason::Slow { queued_bytes },
            Ok(AbortReason::TooLong { bytes }) => FrameError::PacketTooLong { bytes }.into(),
            Err(_) => CloseReason::ClosedLocally,
        },
        written = &mut writing => match written {
            Ok(Ok(())) => CloseReason::ClosedLocally,
            Ok(Err(end)) => end,
            Err(_) => CloseReason::Stopped,
        },
        end = read(&mut read_half, reader, (link, &traffic), &shared.events) => end,
    };
    tracing::debug!(link = link.0, %peer, reason = %end, "peer connection closed");
    match end {
        CloseReason::ClosedLocally => {
            // Flush the queued packets, then read and discard incoming data. Closing a socket with
            // unread data sends a TCP reset, which could make the peer lose our last packets.
            let flushed = async {
                if !writing.is_finished() {
                    let _ = (&mut writing).await;
                }
                let _ = tokio::io::copy(&mut read_half, &mut tokio::io::sink()).await;
            };
            let _ = timeout(shared.limits.flush_timeout, flushed).await;
            writing.abort();
            return;
        }
        CloseReason::Slow { queued_bytes } => {
            shared.count(|c| c.links_slow += 1);
            shared.report_notice(NetNotice::SlowPeer { link, peer, queued_bytes });
        }
        CloseReason::Frame(error) => {
            shared.count(|c| c.links_bad += 1);
            shared.report_notice(NetNotice::BadFrame { link, peer, error });
        }
        CloseReason::ClosedByPeer | CloseReason::Io(_) | CloseReason::Stopped => {}
    }
    writing.abort();
    drop(read_half);
    shared.links.report_down(link).await;
}

/// Reads packets until the link ends. While the event channel is full nothing more is read, which
/// applies backpressure to the peer.
async fn read(
    read_half: &mut OwnedReadHalf,
    mut frames: FrameReader,
    (link, traffic): (LinkId, &PeerTraffic),
    events: &mpsc::Sender<NetEvent>,
) -> CloseReason {
    let mut read_size = READ_BYTES_MIN;
    loop {
        loop {
            match frames.next_packet() {
                Ok(Some(bytes)) => {
                    traffic.received(&bytes);
                    if events.send(NetEvent::Packet { link, bytes }).await.is_err() {
                        return CloseReason::Stopped;
                    }
                }
                Ok(None) => break,
                Err(error) => return CloseReason::Frame(error),
            }
        }
        frames.buffer().reserve(read_size);
        match read_half.read_buf(frames.buffer()).await {
            Ok(0) => return CloseReason::ClosedByPeer,
            Ok(bytes) if bytes >= read_size => read_size = (read_size * 2).min(READ_BYTES_MAX),
            Ok(bytes) if bytes < read_size / 8 => read_size = (read_size / 2).max(READ_BYTES_MIN),
            Ok(_) => {}
            Err(error) => return CloseReason::Io(error),
        }
    }
}

/// Writes packets until the queue is closed and empty.
async fn write(
    mut write_half: OwnedWriteHalf,
    mut frames: FrameWriter,
    mut queue: WriteQueue,
    traffic: Arc<PeerTraffic>,
) -> Result<(), CloseReason> {
    let mut next = queue.next().await;
    while let Some(first) = next {
        let (mut packets, mut bytes) = (1, first.len());
        let mut batch = BatchTally::default();
        batch.add(&first);
        frames.reserve(first.len());
        frames.push(&first)?;
        while frames.sealed().len() < BATCH_BYTES {
            let Some(packet) = queue.try_next() else { break };
            packets += 1;
            bytes += packet.len();
            batch.add(&packet);
            frames.push(&packet)?;
        }
        frames.flush()?;
        let mut rest = frames.sealed();
        while !rest.is_empty() {
            let written = write_half.write(rest).await?;
            if written == 0 {
                return Err(io::Error::from(io::ErrorKind::WriteZero).into());
            }
            rest = &rest[written..];
            queue.record_progress();
        }
        queue.record_written(packets, bytes);
        traffic.sent(&batch);
        next = queue.try_next();
        frames.clear_output(if next.is_some() { WRITE_BUSY_BYTES } else { WRITE_IDLE_BYTES });
        if next.is_none() {
            next = queue.next().await;
        }
    }
    write_half.shutdown().await?;
    Ok(())
}
