//! The interface through which the rest of the process sends requests to a running node and follows
//! its changes.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use futures_util::future::Either;
use quorate_node::WallTime;
use quorate_node::configuration::{Configuration, TokenHash};
use quorate_node::engine::{Fault, Work};
use quorate_node::load::Load;
use quorate_node::sql::{Request, Response, ServerProcess};
use quorate_node::stats::{NodeStats, ProcessInfo};
use quorate_node::transfer::CopyReport;
use quorate_node::{Command, CommandReply, LogId, NodeId, Status, StopReason, Term};
use quorate_node::{Condition, Departure, LocalPeers, NotReady, QuorumLoss, ReadyFor};
use thiserror::Error;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{broadcast, mpsc, oneshot, watch};

use super::driver::SharedDriver;
use super::snapshot::Snapshot;
use super::usage::{Usage, UsageProbe};
use quorate_copies::UploadFile;
use quorate_sqlite::SqlSummary;

/// Capacity of the request channel. Further callers wait.
const QUEUED_REQUESTS_MAX: usize = 64;
/// A subscriber that lags by more than this many layout changes skips to the latest.
const CHANGES_MAX: usize = 64;

/// This node's view of the cluster, as published to clients.
#[derive(Clone, Debug, Default)]
pub struct Layout {
    /// The most recently applied cluster configuration.
    pub configuration: Option<Arc<Configuration>>,
    /// Whether `configuration` keeps up with the cluster's.
    pub is_current: bool,
    /// Whether this node is impaired or cut off, which `configuration` may not show.
    pub is_impaired: bool,
    /// The current coordinator, if known.
    pub coordinator: Option<NodeId>,
    /// The coordinator's Raft term.
    pub term: Term,
    /// The last known owner and term of each shard.
    pub owners: imbl::OrdMap<LogId, (NodeId, Term)>,
    /// The copies that are not complete.
    pub copies: Vec<(LogId, NodeId, CopyReport)>,
    /// The members on this host. Only their addresses are passed on to clients.
    pub local_peers: LocalPeers,
}

/// The request was not answered because the node has stopped.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
#[error("the node has stopped")]
pub struct Stopped;

/// Called whenever an SQL request makes progress. Returns false to cancel the request.
pub(super) type ProgressListener = Box<dyn Fn() -> bool + Send + Sync>;

pub(super) enum NodeRequest {
    Advertise(Option<IpAddr>, Option<SocketAddr>, Option<SocketAddr>),
    Describe(Box<ProcessInfo>, WallTime),
    Status(oneshot::Sender<Status>),
    Conditions(oneshot::Sender<Vec<Condition>>),
    Readiness(ReadyFor, Option<String>, oneshot::Sender<Result<(), NotReady>>),
    QuorumLoss(Departure, oneshot::Sender<Option<QuorumLoss>>),
    Stats(oneshot::Sender<NodeStats>),
    Process(oneshot::Sender<ServerProcess>),
    Usage(oneshot::Sender<UsageProbe>),
    Command(Box<Command>, oneshot::Sender<CommandReply>),
    Snapshot { database: String, shard: String, reply_tx: oneshot::Sender<SnapshotResult> },
    Upload { database: String, shard: String, reply_tx: oneshot::Sender<UploadResult> },
}

/// The response to a snapshot request.
pub(super) type SnapshotResult = Result<Snapshot, SnapshotError>;

/// The response to an upload request: an empty file to write the database to.
pub(super) type UploadResult = Result<UploadFile, SnapshotError>;

/// An error while starting a snapshot or an upload.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum SnapshotError {
    /// The shard does not exist.
    #[error(
        "no shard '{shard}' in database '{database}'; list the databases with `quorate db list`"
    )]
    UnknownShard {
        /// The requested database name.
        database: String,
        /// The requested shard name.
        shard: String,
    },
    /// This node has no usable copy of the shard at the moment.
    #[error("this node has no usable copy of the shard; try another server")]
    NoLocalCopy,
    /// The file could not be created.
    #[error("cannot create the file: {0}")]
    Failed(Fault),
}

/// A handle for sending requests to the running node. It is cheap to clone and stays valid when the
/// node gets a new identity.
#[derive(Clone, Debug)]
pub struct Handle {
    requests: mpsc::Sender<NodeRequest>,
    driver: watch::Receiver<Option<Arc<SharedDriver>>>,
    layout: watch::Receiver<Layout>,
    changes: broadcast::Sender<Layout>,
    stopped: watch::Receiver<Option<StopReason>>,
}

/// The node's end of its [`Handle`]s. It is reused when the process restarts the node with a new
/// identity.
#[derive(Debug)]
pub struct Inbox {
    pub(super) requests: mpsc::Receiver<NodeRequest>,
    driver: watch::Sender<Option<Arc<SharedDriver>>>,
    layout: LayoutPublisher,
    stopped: watch::Sender<Option<StopReason>>,
}

#[derive(Clone, Debug)]
pub(super) struct LayoutPublisher {
    layout: watch::Sender<Layout>,
    changes: broadcast::Sender<Layout>,
}

impl LayoutPublisher {
    pub(super) fn publish(&self, change: impl FnOnce(&mut Layout)) {
        self.layout.send_modify(change);
        // The send fails if there are no subscribers, which is fine.
        let _ = self.changes.send(self.layout.borrow().clone());
    }
}

/// Creates a connected handle and inbox.
#[must_use]
pub fn channel() -> (Handle, Inbox) {
    let (requests, requests_in) = mpsc::channel(QUEUED_REQUESTS_MAX);
    let (layout, layout_in) = watch::channel(Layout::default());
    let (changes, _) = broadcast::channel(CHANGES_MAX);
    let (stopped, stopped_in) = watch::channel(None);
    let (driver, driver_in) = watch::channel(None);
    let handle = Handle {
        requests,
        driver: driver_in,
        layout: layout_in,
        changes: changes.clone(),
        stopped: stopped_in,
    };
    let layout = LayoutPublisher { layout, changes };
    (handle, Inbox { requests: requests_in, driver, layout, stopped })
}

impl Handle {
    /// Replaces the advertised addresses: the node's IP if given, and `http` and `client` as in
    /// [`super::RuntimeConfig`]. Does nothing if the node has stopped.
    pub async fn advertise(
        &self,
        node: Option<IpAddr>,
        http: Option<SocketAddr>,
        client: Option<SocketAddr>,
    ) {
        let _ = self.requests.send(NodeRequest::Advertise(node, http, client)).await;
    }

    /// Sends a request to the node and waits for the reply.
    async fn request<T>(
        &self,
        node_request: impl FnOnce(oneshot::Sender<T>) -> NodeRequest,
    ) -> Result<T, Stopped> {
        let (reply_tx, response) = oneshot::channel();
        self.requests.send(node_request(reply_tx)).await.map_err(|_| Stopped)?;
        response.await.map_err(|_| Stopped)
    }

    /// Returns the node's current status.
    ///
    /// # Errors
    /// [`Stopped`] if the node has stopped.
    pub async fn status(&self) -> Result<Status, Stopped> {
        self.request(NodeRequest::Status).await
    }

    /// Returns everything that is wrong, most urgent first. Cheaper than [`Handle::status`].
    ///
    /// # Errors
    /// [`Stopped`] if the node has stopped.
    pub async fn conditions(&self) -> Result<Vec<Condition>, Stopped> {
        self.request(NodeRequest::Conditions).await
    }

    /// Whether the node can serve `traffic`, in general or for one database.
    ///
    /// # Errors
    /// [`Stopped`] if the node has stopped. The inner error says why it is not ready.
    pub async fn readiness(
        &self,
        traffic: ReadyFor,
        database: Option<String>,
    ) -> Result<Result<(), NotReady>, Stopped> {
        self.request(|reply_tx| NodeRequest::Readiness(traffic, database, reply_tx)).await
    }

    /// Returns the quorums that `departure` would end, if any.
    ///
    /// # Errors
    /// [`Stopped`] if the node has stopped.
    pub async fn quorum_loss(&self, departure: Departure) -> Result<Option<QuorumLoss>, Stopped> {
        self.request(|reply_tx| NodeRequest::QuorumLoss(departure, reply_tx)).await
    }

    /// Returns this node's statistics.
    ///
    /// # Errors
    /// [`Stopped`] if the node has stopped.
    pub async fn stats(&self) -> Result<NodeStats, Stopped> {
        self.request(NodeRequest::Stats).await
    }

    /// Returns the node's id and incarnation. Unlike the status, it takes constant time.
    ///
    /// # Errors
    /// The node has stopped.
    pub async fn process(&self) -> Result<ServerProcess, Stopped> {
        self.request(NodeRequest::Process).await
    }

    /// Returns the size and lag of this node's copies, and the free disk space.
    ///
    /// # Errors
    /// [`Stopped`] if the node has stopped.
    pub async fn usage(&self) -> Result<Usage, Stopped> {
        let probe = self.request(NodeRequest::Usage).await?;
        tokio::task::spawn_blocking(|| probe.measure()).await.map_err(|_| Stopped)
    }

    /// Runs an SQL request without a caller, locally or by forwarding it to another node, and waits
    /// for the response. Dropping the future interrupts a request that runs for long.
    ///
    /// # Errors
    /// [`Stopped`] if the node stopped before it responded. A write may have been applied.
    pub async fn sql(&self, request: Request) -> Result<Response, Stopped> {
        self.sql_with_progress(Work::request(request, None), || true).await
    }

    /// Like [`Handle::sql`], for a request from [`Work::request`]. Calls `on_progress` periodically
    /// while a slow request makes progress. It must not block, and returns false to cancel the
    /// request.
    ///
    /// The request starts with this call, so that the future need not hold it.
    ///
    /// # Errors
    /// As for [`Handle::sql`].
    pub fn sql_with_progress(
        &self,
        request: Request<Work>,
        on_progress: impl Fn() -> bool + Send + Sync + 'static,
    ) -> impl Future<Output = Result<Response, Stopped>> {
        // Cloned, so that the channel is not locked during a direct read.
        let Some(driver) = self.driver.borrow().clone() else {
            let later = self.run_once_started(request, Box::new(on_progress));
            return Either::Right(Either::Right(Box::pin(later)));
        };
        let direct = &driver.direct_reads;
        let started = match direct.run(&request).map(Ok).or_else(|| direct.step(&request)) {
            Some(Ok(response)) => return Either::Left(std::future::ready(Ok(response))),
            Some(Err(step)) => driver.hand_over(step, Box::new(on_progress)),
            None => driver.sql(request, Box::new(on_progress)),
        };
        Either::Right(Either::Left(started.wait()))
    }

    /// Tells the node about this process and the date; see [`quorate_node::Input::Process`]. Does
    /// nothing if the node has stopped.
    pub async fn describe_process(&self, info: ProcessInfo, wall: WallTime) {
        let _ = self.requests.send(NodeRequest::Describe(Box::new(info), wall)).await;
    }

    /// Counts a client's request to the shard with this log. One without SQL is listed as its `kind`.
    pub fn record_load(
        &self,
        log: LogId,
        (kind, is_read): (&str, bool),
        sql: &SqlSummary,
        load: Load,
    ) {
        let Some(driver) = &*self.driver.borrow() else { return };
        let mut table = quorate_system::lock(&driver.load);
        table.sample(quorate_backup_store::wall_clock().0 / 1_000_000, is_read, load);
        // Most statements have parameters instead of literals, and need no redaction.
        if sql.single().is_some_and(|sql| table.record_known(log, sql, load)) {
            return;
        }
        drop(table);
        let text = Some(sql.redacted()).filter(|text| !text.is_empty());
        let text = text.unwrap_or_else(|| format!("({kind})"));
        let exists = |log| self.configuration().is_none_or(|it| it.shard_of(log).is_some());
        quorate_system::lock(&driver.load).record(log, &text, load, exists);
    }

    /// Runs a request for a node that is starting, or is changing its identity.
    async fn run_once_started(
        &self,
        request: Request<Work>,
        on_progress: ProgressListener,
    ) -> Result<Response, Stopped> {
        let mut drivers = self.driver.clone();
        let driver = drivers.wait_for(Option::is_some).await.map_err(|_| Stopped)?.clone();
        driver.ok_or(Stopped)?.sql(request, on_progress).wait().await
    }

    /// Takes a snapshot of this node's copy of a shard, without blocking writes.
    ///
    /// # Errors
    /// [`Stopped`] if the node has stopped. The inner error says why no snapshot could be taken.
    pub async fn snapshot(
        &self,
        database: &str,
        shard: &str,
    ) -> Result<Result<Snapshot, SnapshotError>, Stopped> {
        let (database, shard) = (database.to_owned(), shard.to_owned());
        self.request(|reply_tx| NodeRequest::Snapshot { database, shard, reply_tx }).await
    }

    /// Creates a file into which to upload a database for [`Command::Restore`]. The node need not
    /// hold a copy of the shard. The file is removed when it is dropped.
    ///
    /// # Errors
    /// [`Stopped`] if the node has stopped. The inner error says why the file could not be created.
    pub async fn upload(
        &self,
        database: &str,
        shard: &str,
    ) -> Result<Result<UploadFile, SnapshotError>, Stopped> {
        let (database, shard) = (database.to_owned(), shard.to_owned());
        self.request(|reply_tx| NodeRequest::Upload { database, shard, reply_tx }).await
    }

    /// Runs `command` and waits for its reply. After [`Command::Stop`] the node may exit without
    /// replying, so use [`Handle::stopped`] to wait for it.
    ///
    /// # Errors
    /// [`Stopped`] if the node stopped before it replied.
    pub async fn command(&self, command: Command) -> Result<CommandReply, Stopped> {
        self.request(|reply_tx| NodeRequest::Command(Box::new(command), reply_tx)).await
    }

    /// Returns the current layout.
    #[must_use]
    pub fn layout(&self) -> Layout {
        self.layout.borrow().clone()
    }

    /// Returns the most recently applied cluster configuration.
    #[must_use]
    pub fn configuration(&self) -> Option<Arc<Configuration>> {
        self.layout.borrow().configuration.clone()
    }

    /// Returns the most recently applied cluster configuration, and whether it keeps up with the
    /// cluster's. It does not after a start or the loss of the coordinator, until it has caught up.
    #[must_use]
    pub fn configuration_and_currency(&self) -> (Option<Arc<Configuration>>, bool) {
        let layout = self.layout.borrow();
        (layout.configuration.clone(), layout.is_current)
    }

    /// Whether the node's list of users is current, or was within the last ten seconds.
    #[must_use]
    pub fn has_contact(&self) -> bool {
        self.configuration_and_currency().1
            || self.driver.borrow().as_ref().is_some_and(|it| it.direct_reads.has_contact())
    }

    /// Whether `token` is the admin token of a member on this host.
    #[must_use]
    pub fn is_local_admin_token(&self, token: TokenHash) -> bool {
        let layout = self.layout.borrow();
        let config = layout.configuration.as_ref();
        config.is_some_and(|config| layout.local_peers.accepts(token, config))
    }

    /// Subscribes to layout changes. A subscriber that lags by more than 64 changes gets a `Lagged`
    /// error and should resume from [`Handle::layout`].
    #[must_use]
    pub fn changes(&self) -> broadcast::Receiver<Layout> {
        self.changes.subscribe()
    }

    /// Calls `on_change` with the current layout and then with each change, until the node stops.
    /// If the callback lags, it skips to the latest layout.
    pub async fn follow_layout(self, mut on_change: impl FnMut(&Layout)) {
        // Subscribe before reading the current layout, so that no change is missed.
        let mut changes = self.changes();
        on_change(&self.layout());
        loop {
            let change = tokio::select! {
                change = changes.recv() => change,
                _ = self.stopped() => return,
            };
            match change {
                Ok(layout) => on_change(&layout),
                Err(RecvError::Lagged(_)) => {
                    // Discard the queued changes, which are older than the current layout.
                    changes = changes.resubscribe();
                    on_change(&self.layout());
                }
                Err(RecvError::Closed) => return,
            }
        }
    }

    /// Whether the node has stopped permanently.
    #[must_use]
    pub fn has_stopped(&self) -> bool {
        self.stopped.borrow().is_some()
    }

    /// Waits until the node has stopped permanently, and returns the reason.
    pub async fn stopped(&self) -> Option<StopReason> {
        let mut stopped = self.stopped.clone();
        stopped.wait_for(Option::is_some).await.ok().and_then(|reason| reason.clone())
    }
}

impl Inbox {
    /// Marks the node as permanently stopped and wakes all callers of [`Handle::stopped`].
    pub fn close(self, reason: StopReason) {
        self.stopped.send_replace(Some(reason));
    }

    /// Modifies the layout and notifies the subscribers.
    pub fn publish(&self, change: impl FnOnce(&mut Layout)) {
        self.layout.publish(change);
    }

    pub(super) fn reset_layout(&self) -> LayoutPublisher {
        self.layout.layout.send_replace(Layout::default());
        self.layout.clone()
    }

    pub(super) fn set_driver(&self, driver: Option<Arc<SharedDriver>>) {
        self.driver.send_replace(driver);
    }
}
