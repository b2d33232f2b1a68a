//! Runs one link: a read loop and a write task.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::BufMut as _;
use quorate_raft::ids::LinkId;
use thiserror::Error;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::net::tcp::OwnedReadHalf;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::events::{NetEvent, NetNotice};
use super::frame::{FrameError, FrameReader, FrameWriter};
use super::handshake::session::Session;
use super::links::{AbortReason, LinkParts};
use super::shared::TransportState;
use super::traffic::PeerTraffic;

/// Bounds of the read size, which adapts to the link's traffic.
const READ_BYTES_MIN: usize = 4 * 1024;
const READ_BYTES_MAX: usize = 256 * 1024;
/// The read size is halved after a read that fills less than this fraction (1/n) of it, and doubled
/// after one that fills it.
const SHRINK_DIVISOR: usize = 8;
/// The least time between two reports of the progress of one packet.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// The reason that a link ended.
#[derive(Debug, Error)]
pub(super) enum CloseReason {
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
    let LinkParts { link, peer, queue, outbox, traffic, mut abort } = parts;
    let (mut read_half, write_half) = stream.into_split();
    let mut writing =
        tokio::spawn(outbox.write(write_half, FrameWriter::new(session.encryptor), queue));
    let reader = FrameReader::new(session.decryptor);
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
    // While a packet is incomplete: when it began to arrive, or its progress was last reported.
    let mut reported: Option<Instant> = None;
    loop {
        loop {
            match frames.next_packet() {
                Ok(Some(bytes)) => {
                    reported = None;
                    traffic.received(&bytes);
                    if events.send(NetEvent::Packet { link, bytes }).await.is_err() {
                        return CloseReason::Stopped;
                    }
                }
                Ok(None) => break,
                Err(error) => return CloseReason::Frame(error),
            }
        }
        if frames.buffered_bytes() > 0
            && reported.get_or_insert_with(Instant::now).elapsed() >= PROGRESS_INTERVAL
        {
            reported = Some(Instant::now());
            if events.send(NetEvent::Receiving { link }).await.is_err() {
                return CloseReason::Stopped;
            }
        }
        frames.buffer().reserve(read_size);
        match read_half.read_buf(&mut frames.buffer().limit(READ_BYTES_MAX)).await {
            Ok(0) => return CloseReason::ClosedByPeer,
            // Tokio yields only after 128 reads, which would delay this thread's heartbeats.
            Ok(READ_BYTES_MAX) if read_size == READ_BYTES_MAX => tokio::task::yield_now().await,
            Ok(bytes) if bytes >= read_size => read_size = (read_size * 2).min(READ_BYTES_MAX),
            Ok(bytes) if bytes < read_size / SHRINK_DIVISOR => {
                read_size = (read_size / 2).max(READ_BYTES_MIN)
            }
            Ok(_) => {}
            Err(error) => return CloseReason::Io(error),
        }
    }
}
