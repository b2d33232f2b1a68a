//! The table of open links and pending dials, and the write queue of each link.
//!
//! Every change to the table sends its event while holding the table's lock. As a result, a locally
//! closed link gets no `LinkDown`, each pending dial gets exactly one result, and a dial can be
//! repeated as soon as its result is received.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_core::measures::{Tally, Traffic};
use quorate_core::wire::{PACKET_BYTES_MAX, PacketKind};
use quorate_core::{DialError, LinkId, NodeId};
use tokio::sync::{mpsc, oneshot};

use super::config::NetLimits;
use super::events::NetEvent;
use super::traffic::{AllTraffic, PeerTraffic, one};

/// Overhead charged per queued packet, so that empty packets also count against the limit.
const PACKET_COST_BYTES: usize = 64;

/// A link is closed when its queue exceeds this multiple of the limit, even if the peer is reading.
const QUEUE_TIMES_MAX: usize = 8;

/// After this many bytes of priority packets, one bulk packet is sent. Snapshot transfers and log
/// catch-up can run for a long time and would otherwise starve the bulk queue.
const TURN_BYTES: usize = 1024 * 1024;

/// The table of open links and pending dials.
pub(crate) struct Links {
    events: mpsc::Sender<NetEvent>,
    links_max: usize,
    dials_max: usize,
    queue_bytes_max: usize,
    unread_max: Duration,
    traffic: AllTraffic,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    last: u64,
    open: HashMap<LinkId, Entry>,
    dialing: BTreeSet<SocketAddr>,
    /// Links whose `LinkDown` may still be in the event channel. Bounded by the channel's capacity.
    downs: VecDeque<LinkId>,
    stopped: bool,
}

struct Entry {
    traffic: Arc<PeerTraffic>,
    /// `None` if the link is shutting down and its `LinkDown` has not been sent yet.
    handle: Option<Handle>,
}

/// The table's handle to a link. Dropping it makes the link flush its queue and close.
struct Handle {
    prompt: mpsc::UnboundedSender<Bytes>,
    bulky: mpsc::UnboundedSender<Bytes>,
    waits: Arc<Waits>,
    abort: oneshot::Sender<Abort>,
}

/// The size and progress of a link's write queue.
struct Waits {
    bytes: AtomicUsize,
    since: Instant,
    /// When the peer last accepted data or the queue became non-empty, in milliseconds after
    /// `since`.
    moved: AtomicU64,
}

impl Waits {
    fn new() -> Self {
        Self { bytes: AtomicUsize::new(0), since: Instant::now(), moved: AtomicU64::new(0) }
    }

    /// Adds `bytes` to the queue size and returns the new size.
    fn add(&self, bytes: usize) -> usize {
        let before = self.bytes.fetch_add(bytes, Ordering::Relaxed);
        if before == 0 {
            self.moves();
        }
        before + bytes
    }

    fn moves(&self) {
        let ms = u64::try_from(self.since.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.moved.store(ms, Ordering::Relaxed);
    }

    /// Returns how long the queue has made no progress.
    fn still_for(&self) -> Duration {
        let moved = Duration::from_millis(self.moved.load(Ordering::Relaxed));
        self.since.elapsed().saturating_sub(moved)
    }
}

/// The reason for closing a link immediately, without flushing its queue.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Abort {
    /// The write queue exceeded its limit.
    Slow {
        /// The size of the queue in bytes.
        queued_bytes: usize,
    },
    /// An outgoing packet exceeded the size limit.
    TooLong {
        /// The packet's length.
        bytes: usize,
    },
}

/// The state that a link's task takes ownership of.
pub(crate) struct LinkEnds {
    pub(crate) link: LinkId,
    pub(crate) peer: NodeId,
    pub(crate) queue: Queue,
    pub(crate) traffic: Arc<PeerTraffic>,
    /// Yields an [`Abort`], or an error if the link was closed normally.
    pub(crate) abort: oneshot::Receiver<Abort>,
}

/// The receiving end of a link's write queue. It is bounded by total bytes rather than by channel
/// capacity. Bulk packets have lower priority than all others.
pub(crate) struct Queue {
    prompt: mpsc::UnboundedReceiver<Bytes>,
    bulky: mpsc::UnboundedReceiver<Bytes>,
    waits: Arc<Waits>,
    /// Bytes of priority packets dequeued since the bulk queue's last turn.
    turn: usize,
    traffic: Arc<PeerTraffic>,
    /// Packets that were dequeued but are not yet confirmed as written.
    taken: Tally,
}

impl Queue {
    /// Waits for the next packet. Returns `None` once the link is closed and the queue is empty.
    pub(crate) async fn next(&mut self) -> Option<Bytes> {
        if let Some(packet) = self.next_now() {
            return Some(packet);
        }
        let packet = tokio::select! {
            biased;
            Some(packet) = self.prompt.recv() => Some(packet),
            Some(packet) = self.bulky.recv() => Some(packet),
            else => None,
        };
        self.take(packet)
    }

    /// Returns the next packet without waiting.
    pub(crate) fn next_now(&mut self) -> Option<Bytes> {
        if self.turn >= TURN_BYTES {
            self.turn = 0;
            if let Ok(packet) = self.bulky.try_recv() {
                return self.take(Some(packet));
            }
        }
        let packet = match self.prompt.try_recv() {
            Ok(packet) => {
                self.turn += packet.len();
                Some(packet)
            }
            Err(_) => self.bulky.try_recv().ok(),
        };
        self.take(packet)
    }

    fn take(&mut self, packet: Option<Bytes>) -> Option<Bytes> {
        let packet = packet?;
        self.taken = self.taken + one(packet.len());
        Some(packet)
    }

    /// Records that the socket accepted some data.
    pub(crate) fn moves(&self) {
        self.waits.moves();
    }

    /// Records that all dequeued packets were written, and subtracts them from the queue size.
    pub(crate) fn written(&mut self, packets: usize, bytes: usize) {
        self.taken = Tally::default();
        self.waits.bytes.fetch_sub(bytes + packets * PACKET_COST_BYTES, Ordering::Relaxed);
    }
}

impl Drop for Queue {
    fn drop(&mut self) {
        // Close the channels first, so that later sends fail and are counted as dropped by the
        // sender.
        let mut lost = self.taken;
        for packets in [&mut self.prompt, &mut self.bulky] {
            packets.close();
            while let Ok(packet) = packets.try_recv() {
                lost = lost + one(packet.len());
            }
        }
        self.traffic.dropped(lost);
    }
}

impl Links {
    pub(crate) fn new(events: mpsc::Sender<NetEvent>, limits: &NetLimits) -> Self {
        let least = 2 * (PACKET_BYTES_MAX + PACKET_COST_BYTES);
        Self {
            events,
            links_max: limits.links_max,
            dials_max: limits.dials_max,
            queue_bytes_max: limits.write_queue_bytes_max.max(least),
            unread_max: limits.unread_max,
            traffic: AllTraffic::default(),
            state: Mutex::default(),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Registers a link and sends `LinkUp`. Returns `None` if the link limit is reached or the
    /// transport has stopped. Outgoing links are exempt from the limit, because the core requested
    /// them.
    pub(crate) async fn up(
        &self,
        peer: NodeId,
        dialed: Option<SocketAddr>,
        same_host: bool,
    ) -> Option<LinkEnds> {
        let permit = self.events.reserve().await.ok()?;
        let mut state = self.state();
        if let Some(addr) = dialed {
            state.dialing.remove(&addr);
        }
        if state.stopped || (dialed.is_none() && state.open.len() >= self.links_max) {
            return None;
        }
        state.last += 1;
        let link = LinkId(state.last);
        let (prompt, prompt_packets) = mpsc::unbounded_channel();
        let (bulky, bulky_packets) = mpsc::unbounded_channel();
        let (abort, aborted) = oneshot::channel();
        let waits = Arc::new(Waits::new());
        let traffic = self.traffic.opened(peer);
        let handle = Some(Handle { prompt, bulky, waits: waits.clone(), abort });
        let before = state.open.insert(link, Entry { traffic: traffic.clone(), handle });
        assert!(before.is_none(), "link ids are never reused");
        permit.send(NetEvent::LinkUp { link, peer, dialed, same_host });
        let (counts, taken) = (traffic.clone(), Tally::default());
        let (prompt, bulky) = (prompt_packets, bulky_packets);
        let queue = Queue { prompt, bulky, waits, turn: 0, traffic: counts, taken };
        Some(LinkEnds { link, peer, queue, traffic, abort: aborted })
    }

    /// Removes a link and sends `LinkDown`, unless it was closed locally in the meantime.
    pub(crate) async fn down(&self, link: LinkId) {
        // Stop accepting packets while waiting for capacity in the event channel.
        if let Some(entry) = self.state().open.get_mut(&link) {
            entry.handle = None;
        }
        let Ok(permit) = self.events.reserve().await else { return };
        let mut state = self.state();
        if state.open.remove(&link).is_some() {
            if state.downs.len() >= self.events.max_capacity() {
                state.downs.pop_front();
            }
            state.downs.push_back(link);
            permit.send(NetEvent::LinkDown { link });
        }
    }

    /// Queues a packet. Aborts the link instead if the packet is oversized, or if the queue is over
    /// its limit and the peer has stalled, or if the queue is far over its limit.
    pub(crate) fn send(&self, link: LinkId, bytes: Bytes) {
        let mut state = self.state();
        let Some(entry) = state.open.get_mut(&link) else { return };
        let Entry { traffic, handle: open } = entry;
        let packet = one(bytes.len());
        traffic.handed_over(bytes.len());
        let Some(handle) = open else {
            traffic.dropped(packet);
            return;
        };
        let cost = bytes.len() + PACKET_COST_BYTES;
        let abort = if bytes.len() > PACKET_BYTES_MAX {
            Some(Abort::TooLong { bytes: bytes.len() })
        } else {
            let queued_bytes = handle.waits.add(cost);
            let much = queued_bytes > self.queue_bytes_max;
            let unread = much && handle.waits.still_for() >= self.unread_max;
            let far_too_much = queued_bytes / QUEUE_TIMES_MAX > self.queue_bytes_max;
            (unread || far_too_much).then_some(Abort::Slow { queued_bytes })
        };
        match abort {
            // The send fails if the link has already ended. Its `LinkDown` then follows.
            None => {
                let waits = PacketKind::of(&bytes).may_wait();
                let queue = if waits { &handle.bulky } else { &handle.prompt };
                if queue.send(bytes).is_err() {
                    traffic.dropped(packet);
                }
            }
            Some(reason) => {
                traffic.dropped(packet);
                if let Some(handle) = open.take() {
                    let _ = handle.abort.send(reason);
                }
            }
        }
    }

    /// Closes a link after its queued packets are written. No `LinkDown` follows.
    pub(crate) fn close(&self, link: LinkId) {
        let mut state = self.state();
        drop(state.open.remove(&link));
        state.downs.retain(|down| *down != link);
    }

    /// Closes all links and rejects new ones.
    pub(crate) fn stop(&self) {
        let mut state = self.state();
        state.stopped = true;
        state.open.clear();
    }

    /// Whether an event is still valid. It is stale if its link was closed locally while the event
    /// was in the channel.
    pub(crate) fn admits(&self, event: &NetEvent) -> bool {
        let mut state = self.state();
        match event {
            NetEvent::Packet { link, .. } => {
                state.open.contains_key(link) || state.downs.contains(link)
            }
            NetEvent::LinkDown { link } => {
                let found = state.downs.iter().position(|down| down == link);
                found.is_some_and(|at| state.downs.remove(at).is_some())
            }
            _ => true,
        }
    }

    /// Registers a dial to `addr`, unless one is already in flight.
    pub(crate) fn begin_dial(&self, addr: SocketAddr) -> Dial {
        let mut state = self.state();
        if state.stopped || state.dialing.contains(&addr) {
            return Dial::Merged;
        }
        let full = state.dialing.len() >= self.dials_max;
        state.dialing.insert(addr);
        if full { Dial::TooMany } else { Dial::Begun }
    }

    /// Completes a dial with a `DialFailed` event.
    pub(crate) async fn dial_failed(&self, addr: SocketAddr, error: DialError) {
        let Ok(permit) = self.events.reserve().await else { return };
        let mut state = self.state();
        let was_under_way = state.dialing.remove(&addr);
        debug_assert!(was_under_way, "each dial completes exactly once");
        permit.send(NetEvent::DialFailed { addr, error });
    }

    /// Returns the traffic counters of each peer.
    pub(crate) fn traffic(&self) -> Vec<(NodeId, Traffic)> {
        self.traffic.told()
    }

    /// Returns the number of open links.
    pub(crate) fn open(&self) -> usize {
        self.state().open.len()
    }
}

/// The result of registering a dial.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Dial {
    /// The caller must perform the dial.
    Begun,
    /// A dial to this address is already in flight, or the transport has stopped.
    Merged,
    /// Too many dials are in flight. The caller must report a failure.
    TooMany,
}
