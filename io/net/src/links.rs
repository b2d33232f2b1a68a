//! The table of open links and pending dials, and the write queue of each link.
//!
//! Every change to the table sends its event while holding the table's lock. As a result, a locally
//! closed link gets no `LinkDown`, each pending dial gets exactly one result, and a dial can be
//! repeated as soon as its result is received.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_cluster::DialError;
use quorate_cluster::wire::PACKET_BYTES_MAX;
use quorate_node::stats::{PacketCount, Traffic};
use quorate_node::wire::PacketKind;
use quorate_raft::ids::{LinkId, NodeId};
use tokio::sync::{mpsc, oneshot};

use super::config::NetLimits;
use super::events::NetEvent;
use super::outbox::Outbox;
use super::traffic::{BatchTally, PeerTraffic, TrafficTable, single_packet};
use quorate_system::lock;

/// Overhead charged per queued packet, so that empty packets also count against the limit.
const PACKET_COST_BYTES: usize = 64;

/// A link is closed when its queue exceeds this multiple of the limit, even if the peer is reading.
const QUEUE_HARD_LIMIT_FACTOR: usize = 8;

/// After this many bytes of priority packets, one bulk packet is sent. Snapshot transfers and log
/// catch-up can run for a long time and would otherwise starve the bulk queue.
const PRIORITY_BURST_BYTES: usize = 1024 * 1024;

/// The table of open links and pending dials.
pub(crate) struct LinkTable {
    events: mpsc::Sender<NetEvent>,
    links_max: usize,
    dials_max: usize,
    queue_bytes_max: usize,
    write_stall_timeout: Duration,
    traffic: TrafficTable,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    last_link_id: u64,
    open: HashMap<LinkId, Entry>,
    dialing: BTreeSet<SocketAddr>,
    /// Links whose `LinkDown` may still be in the event channel. Bounded by the channel's capacity.
    pending_downs: VecDeque<LinkId>,
    stopped: bool,
}

struct Entry {
    traffic: Arc<PeerTraffic>,
    /// `None` if the link is shutting down and its `LinkDown` has not been sent yet.
    handle: Option<LinkHandle>,
}

/// The table's handle to a link. Dropping it makes the link flush its queue and close.
struct LinkHandle {
    priority: mpsc::UnboundedSender<Bytes>,
    bulk: mpsc::UnboundedSender<Bytes>,
    stats: Arc<QueueStats>,
    abort: oneshot::Sender<AbortReason>,
    /// Declared after the senders, so that the woken task finds them closed.
    outbox: WakeOnDrop,
}

struct WakeOnDrop(Outbox);

impl Drop for WakeOnDrop {
    fn drop(&mut self) {
        self.0.wake_task();
    }
}

/// The size and progress of a link's write queue.
struct QueueStats {
    bytes: AtomicUsize,
    since: Instant,
    /// When the peer last accepted data or the queue became non-empty, in milliseconds after
    /// `since`.
    last_progress_ms: AtomicU64,
}

impl QueueStats {
    fn new() -> Self {
        Self { bytes: 0.into(), since: Instant::now(), last_progress_ms: 0.into() }
    }

    /// Adds `bytes` to the queue size and returns the new size.
    fn add(&self, bytes: usize) -> usize {
        let before = self.bytes.fetch_add(bytes, Ordering::Relaxed);
        if before == 0 {
            self.record_progress();
        }
        before + bytes
    }

    fn record_progress(&self) {
        let ms = u64::try_from(self.since.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.last_progress_ms.store(ms, Ordering::Relaxed);
    }

    /// Returns how long the queue has made no progress.
    fn stalled_for(&self) -> Duration {
        let last_progress = Duration::from_millis(self.last_progress_ms.load(Ordering::Relaxed));
        self.since.elapsed().saturating_sub(last_progress)
    }
}

/// The reason for closing a link immediately, without flushing its queue.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum AbortReason {
    /// The write queue exceeded its limit.
    Slow { queued_bytes: usize },
    /// An outgoing packet exceeded the size limit.
    TooLong { bytes: usize },
}

/// The state that a link's task takes ownership of.
pub(crate) struct LinkParts {
    pub(crate) link: LinkId,
    pub(crate) peer: NodeId,
    pub(crate) queue: WriteQueue,
    pub(crate) outbox: Outbox,
    pub(crate) traffic: Arc<PeerTraffic>,
    /// Yields an [`AbortReason`], or an error if the link was closed normally.
    pub(crate) abort: oneshot::Receiver<AbortReason>,
}

/// The receiving end of a link's write queue. It is bounded by total bytes rather than by channel
/// capacity. Bulk packets have lower priority than all others.
pub(crate) struct WriteQueue {
    priority: mpsc::UnboundedReceiver<Bytes>,
    bulk: mpsc::UnboundedReceiver<Bytes>,
    stats: Arc<QueueStats>,
    /// Bytes of priority packets dequeued since the bulk queue's last turn.
    priority_bytes: usize,
    traffic: Arc<PeerTraffic>,
    /// Packets that were dequeued but are not yet confirmed as written.
    unconfirmed: PacketCount,
}

impl WriteQueue {
    /// The size of the packets that are queued or not completely written.
    pub(crate) fn bytes(&self) -> usize {
        self.stats.bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.priority.is_empty() && self.bulk.is_empty()
    }

    /// Whether the link accepts no further packets.
    pub(crate) fn is_closed(&self) -> bool {
        self.priority.is_closed() && self.bulk.is_closed()
    }

    /// Returns the next packet without waiting.
    pub(crate) fn try_next(&mut self) -> Option<Bytes> {
        if self.priority_bytes >= PRIORITY_BURST_BYTES {
            self.priority_bytes = 0;
            if let Ok(packet) = self.bulk.try_recv() {
                return self.track_dequeued(Some(packet));
            }
        }
        let priority = self.priority.try_recv().ok();
        self.priority_bytes += priority.as_ref().map_or(0, Bytes::len);
        let packet = priority.or_else(|| self.bulk.try_recv().ok());
        self.track_dequeued(packet)
    }

    fn track_dequeued(&mut self, packet: Option<Bytes>) -> Option<Bytes> {
        let packet = packet?;
        self.unconfirmed = self.unconfirmed + single_packet(packet.len());
        Some(packet)
    }

    /// Records that the socket accepted some data.
    pub(crate) fn record_progress(&self) {
        self.stats.record_progress();
    }

    /// Records that all dequeued packets were written, and subtracts them from the queue size.
    pub(crate) fn record_written(&mut self, packets: usize, bytes: usize, tally: &BatchTally) {
        self.traffic.sent(tally);
        self.unconfirmed = PacketCount::default();
        self.stats.bytes.fetch_sub(bytes + packets * PACKET_COST_BYTES, Ordering::Relaxed);
    }
}

impl Drop for WriteQueue {
    fn drop(&mut self) {
        // Close the channels first, so that later sends fail and are counted as dropped by the
        // sender.
        let mut lost = self.unconfirmed;
        for packets in [&mut self.priority, &mut self.bulk] {
            packets.close();
            while let Ok(packet) = packets.try_recv() {
                lost = lost + single_packet(packet.len());
            }
        }
        self.traffic.dropped(lost);
    }
}

impl LinkTable {
    pub(crate) fn new(events: mpsc::Sender<NetEvent>, limits: &NetLimits) -> Self {
        let min_queue_bytes = 2 * (PACKET_BYTES_MAX + PACKET_COST_BYTES);
        Self {
            events,
            links_max: limits.links_max,
            dials_max: limits.dials_max,
            queue_bytes_max: limits.write_queue_bytes_max.max(min_queue_bytes),
            write_stall_timeout: limits.write_stall_timeout,
            traffic: TrafficTable::default(),
            state: Mutex::default(),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// Registers a link and sends `LinkUp`. Returns `None` if the link limit is reached or the
    /// transport has stopped. Outgoing links are exempt from the limit, because the core requested
    /// them.
    pub(crate) async fn register(
        &self,
        peer: NodeId,
        dialed: Option<SocketAddr>,
        same_host: bool,
    ) -> Option<LinkParts> {
        let permit = self.events.reserve().await.ok()?;
        let mut state = self.state();
        if let Some(addr) = dialed {
            state.dialing.remove(&addr);
        }
        if state.stopped || (dialed.is_none() && state.open.len() >= self.links_max) {
            return None;
        }
        state.last_link_id += 1;
        let link = LinkId(state.last_link_id);
        let (priority, priority_packets) = mpsc::unbounded_channel();
        let (bulk, bulk_packets) = mpsc::unbounded_channel();
        let (abort, aborted) = oneshot::channel();
        let stats = Arc::new(QueueStats::new());
        let traffic = self.traffic.link_opened(peer);
        let outbox = Outbox::default();
        let wake = WakeOnDrop(outbox.clone());
        let handle = Some(LinkHandle { priority, bulk, stats: stats.clone(), abort, outbox: wake });
        let before = state.open.insert(link, Entry { traffic: traffic.clone(), handle });
        assert!(before.is_none(), "link ids are never reused");
        permit.send(NetEvent::LinkUp { link, peer, dialed, same_host });
        let (counts, unconfirmed) = (traffic.clone(), PacketCount::default());
        let (priority, bulk) = (priority_packets, bulk_packets);
        let queue =
            WriteQueue { priority, bulk, stats, priority_bytes: 0, traffic: counts, unconfirmed };
        Some(LinkParts { link, peer, queue, outbox, traffic, abort: aborted })
    }

    /// Removes a link and sends `LinkDown`, unless it was closed locally in the meantime.
    pub(crate) async fn report_down(&self, link: LinkId) {
        // Stop accepting packets while waiting for capacity in the event channel.
        if let Some(entry) = self.state().open.get_mut(&link) {
            entry.handle = None;
        }
        let Ok(permit) = self.events.reserve().await else { return };
        let mut state = self.state();
        if state.open.remove(&link).is_some() {
            if state.pending_downs.len() >= self.events.max_capacity() {
                state.pending_downs.pop_front();
            }
            state.pending_downs.push_back(link);
            permit.send(NetEvent::LinkDown { link });
        }
    }

    /// Queues a packet. Aborts the link instead if the packet is oversized, or if the queue is over
    /// its limit and the peer has stalled, or if the queue is far over its limit. Returns the
    /// outbox that the caller must flush.
    pub(crate) fn enqueue(&self, link: LinkId, bytes: Bytes) -> Option<Outbox> {
        let mut state = self.state();
        let Entry { traffic, handle: slot } = state.open.get_mut(&link)?;
        let packet = single_packet(bytes.len());
        traffic.submitted(bytes.len());
        let Some(handle) = slot else {
            traffic.dropped(packet);
            return None;
        };
        let cost = bytes.len() + PACKET_COST_BYTES;
        let abort = if bytes.len() > PACKET_BYTES_MAX {
            Some(AbortReason::TooLong { bytes: bytes.len() })
        } else {
            let queued_bytes = handle.stats.add(cost);
            let over_limit = queued_bytes > self.queue_bytes_max;
            let stalled = over_limit && handle.stats.stalled_for() >= self.write_stall_timeout;
            let over_hard_limit = queued_bytes / QUEUE_HARD_LIMIT_FACTOR > self.queue_bytes_max;
            (stalled || over_hard_limit).then_some(AbortReason::Slow { queued_bytes })
        };
        match abort {
            // The send fails if the link has already ended. Its `LinkDown` then follows.
            None => {
                let is_bulk = PacketKind::of(&bytes).is_low_priority();
                let queue = if is_bulk { &handle.bulk } else { &handle.priority };
                if queue.send(bytes).is_err() {
                    traffic.dropped(packet);
                }
                Some(handle.outbox.0.clone())
            }
            Some(reason) => {
                traffic.dropped(packet);
                if let Some(handle) = slot.take() {
                    let _ = handle.abort.send(reason);
                }
                None
            }
        }
    }

    /// Closes a link after its queued packets are written. No `LinkDown` follows.
    pub(crate) fn close(&self, link: LinkId) {
        let mut state = self.state();
        drop(state.open.remove(&link));
        state.pending_downs.retain(|pending| *pending != link);
    }

    /// Closes all links and rejects new ones.
    pub(crate) fn stop(&self) {
        let mut state = self.state();
        state.stopped = true;
        state.open.clear();
    }

    /// Whether an event is still valid. It is stale if its link was closed locally while the event
    /// was in the channel.
    pub(crate) fn is_current(&self, event: &NetEvent) -> bool {
        let mut state = self.state();
        match event {
            NetEvent::Packet { link, .. } => {
                state.open.contains_key(link) || state.pending_downs.contains(link)
            }
            NetEvent::LinkDown { link } => {
                let found = state.pending_downs.iter().position(|pending| pending == link);
                found.is_some_and(|at| state.pending_downs.remove(at).is_some())
            }
            _ => true,
        }
    }

    /// Registers a dial to `addr`, unless one is already in flight.
    pub(crate) fn begin_dial(&self, addr: SocketAddr) -> DialStart {
        let mut state = self.state();
        if state.stopped || state.dialing.contains(&addr) {
            return DialStart::Merged;
        }
        let full = state.dialing.len() >= self.dials_max;
        state.dialing.insert(addr);
        if full { DialStart::TooMany } else { DialStart::Started }
    }

    /// Completes a dial with a `DialFailed` event.
    pub(crate) async fn dial_failed(&self, addr: SocketAddr, error: DialError) {
        let Ok(permit) = self.events.reserve().await else { return };
        let mut state = self.state();
        let was_in_flight = state.dialing.remove(&addr);
        quorate_system::dev_assert!(was_in_flight, "each dial completes exactly once");
        permit.send(NetEvent::DialFailed { addr, error });
    }

    /// Returns the traffic counters of each peer.
    pub(crate) fn traffic(&self) -> Vec<(NodeId, Traffic)> {
        self.traffic.snapshot()
    }

    /// Returns the number of open links.
    pub(crate) fn open_count(&self) -> usize {
        self.state().open.len()
    }
}

/// The result of registering a dial.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum DialStart {
    /// The caller must perform the dial.
    Started,
    /// A dial to this address is already in flight, or the transport has stopped.
    Merged,
    /// Too many dials are in flight. The caller must report a failure.
    TooMany,
}
