//! A node in this process: its settings, its threads, and the handle through which a program uses it.

mod advertise;
mod backup;
mod directory;
mod discovery;
mod local_reads;
mod loopback;
mod password;
mod ports;
mod replaced;
mod run;
mod settings;
mod setup;
mod standalone;
mod successor;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use quorate_client::Client;
use quorate_node::ReadyFor;
use quorate_node::configuration::{ConfigCommand, Rejection};
use quorate_node::{ClusterError, Command, CommandError, CommandReply, DatabaseId};
use tokio::io::DuplexStream;
use tokio::sync::{mpsc, oneshot, watch};

pub use self::backup::BackupArgs;
pub use self::local_reads::LocalReadArgs;
pub use self::settings::{DATA_DEFAULT, Membership, Role, Settings, Strategy, parse_zone};
use crate::api::node_info::NodeInfoFile;
use crate::auth::admin_token::AdminToken;
use crate::http::App;
use crate::listener::Tls;
use crate::random::random_bytes;
use crate::shutdown::Phase;
use crate::{Error, advice};

/// The buffer in each direction between a node and a client in its process.
const PIPE_BYTES: usize = 256 * 1024;
/// Readiness is checked after a millisecond, and then at doubling intervals up to this one.
const READY_INTERVAL_MAX: Duration = Duration::from_millis(16);

/// A handle to a node in this process. Cloning is cheap.
///
/// Once all handles and their clients are dropped, the node begins a graceful shutdown. Call
/// [`Node::stop`] to wait for one.
#[derive(Clone)]
pub struct Node(Arc<Shared>);

struct Shared {
    app: App,
    info_file: Arc<NodeInfoFile>,
    tls: Option<Arc<Tls>>,
    token: AdminToken,
    http: Option<SocketAddr>,
    client: Option<SocketAddr>,
    pipes: mpsc::UnboundedSender<DuplexStream>,
    progress: watch::Receiver<Progress>,
    /// The data directory, if it is temporary.
    temporary: Option<PathBuf>,
}

impl Shared {
    fn remove_temporary(&self) {
        if let Some(directory) = &self.temporary {
            let _ = std::fs::remove_dir_all(directory);
        }
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        self.app.shutdown.advance(Phase::Announced);
        // A test's process may exit before the node's thread has removed the directory.
        self.remove_temporary();
    }
}

#[derive(Clone, PartialEq)]
enum Progress {
    Starting,
    Serving,
    Ended(Result<(), Error>),
}

impl Node {
    /// Starts a node, and returns once its ports are open. It may still be looking for its cluster; see
    /// [`Node::ready`]. A standalone node is ready and has its database.
    ///
    /// The node runs on threads of its own, so that no task of the program can delay a heartbeat.
    ///
    /// # Errors
    /// The settings are invalid, or the data directory or a port is unusable.
    pub async fn start(settings: Settings) -> Result<Self, Error> {
        let database = settings.standalone_database().map(str::to_owned);
        let (sender, prepared) = oneshot::channel();
        let run = move || {
            let mut sender = Some(sender);
            let mut report = |outcome| sender.take().map(|sender| sender.send(outcome));
            let result = Self::run(&settings, |node| {
                report(Ok(node));
                Ok(())
            });
            // A later error reaches the program through the handle.
            if let Err(error) = result {
                report(Err(error));
            }
        };
        let thread = std::thread::Builder::new().name("quorate".to_owned());
        let spawned = thread.stack_size(quorate_sqlite::STACK_BYTES).spawn(run);
        spawned.map_err(|error| Error::Refused(format!("cannot start a thread: {error}")))?;
        let node = prepared.await.map_err(|_| panicked())??;
        if let Progress::Ended(result) = node.until(|now| *now != Progress::Starting).await {
            result?;
        }
        if let Some(database) = database {
            node.create_database(&database).await?;
        }
        Ok(node)
    }

    /// Like [`Node::start`], but runs the node on the calling thread until it stops. That thread must not
    /// belong to a Tokio runtime. `prepared` gets the handle within the node's runtime, once the node has
    /// its directory and its ports.
    ///
    /// # Errors
    /// As [`Node::start`] and [`Node::stopped`].
    pub fn run(
        settings: &Settings,
        prepared: impl FnOnce(Self) -> Result<(), Error>,
    ) -> Result<(), Error> {
        run::run(settings, prepared)
    }

    /// Waits until the node is in a cluster that accepts writes, as `/readyz` reports it. There is no
    /// time limit; the log says what the node waits for.
    ///
    /// # Errors
    /// The node has stopped.
    pub async fn ready(&self) -> Result<(), Error> {
        self.ready_for(None).await
    }

    async fn ready_for(&self, database: Option<&str>) -> Result<(), Error> {
        let mut interval = Duration::from_millis(1);
        loop {
            match self.0.app.handle.readiness(ReadyFor::Write, database.map(str::to_owned)).await {
                Ok(Ok(())) => return Ok(()),
                Ok(Err(_)) => tokio::time::sleep(interval).await,
                Err(stopped) => return self.stopped().await.and(Err(Error::refused(stopped))),
            }
            interval = READY_INTERVAL_MAX.min(interval * 2);
        }
    }

    /// Creates a database unless it exists, and waits until it accepts writes. Every copy of a program
    /// may call this at its start. Like [`Node::ready`], it first waits for the cluster.
    ///
    /// # Errors
    /// The name is invalid, the cluster has lost its quorum meanwhile, or the node has stopped.
    pub async fn create_database(&self, name: &str) -> Result<(), Error> {
        let app = &self.0.app;
        let exists =
            || app.handle.configuration().is_some_and(|it| it.databases.contains_key(name));
        if !exists() {
            self.ready().await?;
            let id = DatabaseId(u128::from_le_bytes(random_bytes().map_err(Error::refused)?));
            let rules = Box::new(app.rules.clone());
            let create = ConfigCommand::CreateDatabase { name: name.to_owned(), id, rules };
            match app.handle.command(Command::Change(create)).await.map_err(Error::refused)? {
                CommandReply::Failed(CommandError::Cluster(error)) => {
                    let exists = Rejection::DatabaseExists { name: name.to_owned() };
                    if error != ClusterError::Refused(exists) {
                        return Err(Error::Refused(advice::cluster_error(&error)));
                    }
                }
                CommandReply::Failed(error) => return Err(Error::refused(error)),
                _ => {}
            }
        }
        self.ready_for(Some(name)).await
    }

    /// Returns a client of `database` with an admin's rights. It reaches this node without a socket, and
    /// the node forwards requests to the owner. [`Client::watch`] follows the cluster's layout.
    ///
    /// # Errors
    /// The node has stopped, or the operating system's random number generator has failed.
    pub async fn client(&self, database: &str) -> Result<Client, Error> {
        if let Progress::Ended(result) = &*self.0.progress.borrow() {
            return result.clone().and(Err(Error::refused("the node has stopped")));
        }
        let node = self.clone();
        let pipe = move || {
            let (own, other) = tokio::io::duplex(PIPE_BYTES);
            // If the node has stopped, this drops `other`, and the client sees a closed connection.
            let _ = node.0.pipes.send(other);
            own
        };
        let token = self.0.token.expose().to_owned();
        Client::in_process(pipe, token, database).await.map_err(Error::refused)
    }

    /// The `quorate://` URL of `database` for programs on this host, with the admin token. `None` if the
    /// client port is off.
    #[must_use]
    pub fn url(&self, database: &str) -> Option<String> {
        let tls = if self.0.tls.is_some() { "tls&" } else { "" };
        let (address, token) = (self.0.client?, self.0.token.expose());
        Some(format!("quorate://{address}/{database}?{tls}token={token}"))
    }

    /// Like [`Node::url`], for libSQL drivers and the HTTP port.
    #[must_use]
    pub fn http_url(&self, database: &str) -> Option<String> {
        let scheme = if self.0.tls.is_some() { "https" } else { "http" };
        let (address, token) = (self.0.http?, self.0.token.expose());
        Some(format!("{scheme}://{address}/db/{database}/?authToken={token}"))
    }

    /// Shuts the node down gracefully: it finishes its requests and hands its shards over.
    ///
    /// # Errors
    /// As [`Node::stopped`].
    pub async fn stop(&self) -> Result<(), Error> {
        self.begin_stop();
        self.stopped().await
    }

    /// Like [`Node::stop`], but returns at once.
    pub fn begin_stop(&self) {
        self.0.app.shutdown.advance(Phase::Announced);
    }

    /// Whether a graceful shutdown has begun.
    #[must_use]
    pub fn is_stopping(&self) -> bool {
        self.0.app.shutdown.has_begun()
    }

    /// Waits until the node has stopped, and has released its ports and its directory.
    ///
    /// # Errors
    /// Why the node has stopped, unless that was a graceful shutdown.
    pub async fn stopped(&self) -> Result<(), Error> {
        match self.until(|now| matches!(now, Progress::Ended(_))).await {
            Progress::Ended(result) => result,
            _ => unreachable!("the wait ends only at the end"),
        }
    }

    async fn until(&self, condition: impl FnMut(&Progress) -> bool) -> Progress {
        let mut progress = self.0.progress.clone();
        let reached = progress.wait_for(condition).await;
        reached.map_or_else(|_| Progress::Ended(Err(panicked())), |now| now.clone())
    }

    /// Reads the TLS certificate and its key again now. The node also notices changed files by itself.
    pub fn reload_certificate(&self) {
        if let Some(tls) = &self.0.tls {
            tls.request_reload();
        }
    }

    /// For a process that is about to exit without a graceful shutdown: removes `node.json`, through
    /// which commands find the node, and a temporary data directory.
    pub fn clean_up_before_exit(&self) {
        self.0.info_file.remove();
        self.0.remove_temporary();
    }
}

fn panicked() -> Error {
    Error::refused("the node's thread has panicked; this is a bug in Quorate")
}
