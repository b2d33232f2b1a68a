//! State shared by all tasks of a transport.

use std::collections::HashMap;
use std::mem::Discriminant;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_raft::ids::NodeId;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use super::advertised::AdvertisedAddress;
use super::bind::OutboundConnector;
use super::config::{NetConfig, NetLimits};
use super::credentials::Credentials;
use super::events::{NetCounters, NetEvent, NetNotice};
use super::limits::HandshakeLimiter;
use super::links::LinkTable;
use quorate_system::lock;

/// Minimum interval between notices of the same kind about the same address.
const NOTICE_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of (kind, address) pairs tracked for rate limiting.
const TRACKED_NOTICES_MAX: usize = 256;

/// State shared by all tasks of a transport.
pub(crate) struct TransportState {
    pub(crate) me: NodeId,
    pub(crate) credentials: Credentials,
    pub(crate) limits: NetLimits,
    pub(crate) outbound: OutboundConnector,
    pub(crate) advertised: AdvertisedAddress,
    pub(crate) events: mpsc::Sender<NetEvent>,
    pub(crate) links: LinkTable,
    pub(crate) limiter: Arc<HandshakeLimiter>,
    pub(crate) tasks: TaskTracker,
    pub(crate) stop: watch::Receiver<bool>,
    counters: Mutex<NetCounters>,
    last_reported: Mutex<HashMap<(Discriminant<NetNotice>, IpAddr), Instant>>,
}

impl TransportState {
    pub(crate) fn new(
        me: NodeId,
        config: &NetConfig,
        advertised: AdvertisedAddress,
        events: mpsc::Sender<NetEvent>,
        tasks: TaskTracker,
        stop: watch::Receiver<bool>,
    ) -> Self {
        let limits = config.limits.clone();
        Self {
            me,
            credentials: config.credentials.clone(),
            outbound: OutboundConnector::new(config),
            advertised,
            links: LinkTable::new(events.clone(), &limits),
            limiter: HandshakeLimiter::new(limits.clone()),
            limits,
            events,
            tasks,
            stop,
            counters: Mutex::default(),
            last_reported: Mutex::default(),
        }
    }

    /// Waits until the transport stops.
    pub(crate) async fn stopped(&self) {
        let _ = self.stop.clone().wait_for(|stop| *stop).await;
    }

    pub(crate) fn count(&self, change: impl FnOnce(&mut NetCounters)) {
        change(&mut lock(&self.counters));
    }

    pub(crate) fn counters(&self) -> NetCounters {
        *lock(&self.counters)
    }

    /// Reports a notice without blocking. It is dropped if the event channel is full.
    pub(crate) fn report_notice(&self, notice: NetNotice) {
        let _ = self.events.try_send(NetEvent::Notice(notice));
    }

    /// Reports a notice at most once per minute for each kind and address.
    pub(crate) fn report_rate_limited(&self, ip: IpAddr, notice: NetNotice) {
        let key = (std::mem::discriminant(&notice), ip.to_canonical());
        let now = Instant::now();
        let mut last_reported = lock(&self.last_reported);
        if last_reported.get(&key).is_some_and(|at| now.duration_since(*at) < NOTICE_INTERVAL) {
            return;
        }
        if last_reported.len() >= TRACKED_NOTICES_MAX {
            last_reported.retain(|_, at| now.duration_since(*at) < NOTICE_INTERVAL);
        }
        if last_reported.len() >= TRACKED_NOTICES_MAX {
            return;
        }
        last_reported.insert(key, now);
        drop(last_reported);
        self.report_notice(notice);
    }
}

/// Spawns tasks and tracks when all of them have finished.
pub(crate) struct TaskTracker {
    runtime: Handle,
    /// Each task holds a clone.
    alive: Mutex<Option<mpsc::Sender<()>>>,
}

impl TaskTracker {
    /// The returned receiver yields `None` once the tracker is closed and all tasks have finished.
    pub(crate) fn new(runtime: Handle) -> (Self, mpsc::Receiver<()>) {
        let (alive, ended) = mpsc::channel(1);
        (Self { runtime, alive: Mutex::new(Some(alive)) }, ended)
    }

    /// Spawns a task, unless the transport is stopping.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let alive = lock(&self.alive).clone();
        let Some(alive) = alive else { return };
        self.runtime.spawn(async move {
            task.await;
            drop(alive);
        });
    }

    /// Prevents further tasks from being spawned.
    pub(crate) fn close(&self) {
        lock(&self.alive).take();
    }
}
