//! Runs a node on its threads until it stops, through all of its identities.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use quorate_copies::{Archive, CopyFiles};
use quorate_log_store::{DataDir, Predecessor, StoreError};
use quorate_node::configuration::MAIN;
use quorate_node::wire::StaleReason;
use quorate_node::{ArchivedShard, LocalAccess};
use quorate_node::{ClusterId, Command, NodeId, StopReason};
use quorate_runtime as runtime;
use quorate_runtime::{Handle, Inbox, RunOutcome, Runtime, RuntimeError};
use tokio::runtime::Builder;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;
use tracing::{error, info, warn};

use super::ports::SavedPorts;
use super::setup::StartupConfig;
use super::{
    Node, Progress, Settings, Shared, directory, loopback, replaced, setup, standalone, successor,
};
use crate::Error;
use crate::admission::RequestSizeArgs;
use crate::api::admin::ArchiveView;
use crate::api::node_info::{NodeInfo, NodeInfoFile};
use crate::auth::admin_token::AdminToken;
use crate::escape::shell_quote;
use crate::gateway::request_stats::RequestStats;
use crate::http::{App, AppState};
use crate::listener::BoundListener;
use crate::listener::Tls;
use crate::shutdown::Phase;
use crate::{advice, http, listener, native, postgres};

/// More threads would mostly wait for the lock of the node.
const CLIENT_THREADS_MAX: usize = 16;
/// How long an idle blocking thread is kept: a year, which stands for "forever".
const BLOCKING_THREAD_KEEP_ALIVE: Duration = Duration::from_secs(365 * 24 * 3600);

/// Stops the node once a shutdown has drained the HTTP port. A node that is leaving refuses new
/// requests, and HTTP clients do not fail over.
async fn leave_when_drained(app: App) {
    let warn_of_loss = async {
        app.shutdown.reached(Phase::Announced).await;
        if let Some(loss) = http::routes::stop::announce(&app).await {
            warn!(%loss, "this shutdown ends a quorum");
        }
    };
    tokio::join!(warn_of_loss, app.shutdown.drain(app.timeouts.shutdown_delay()));
    let _ = app.handle.command(Command::Stop).await;
}

/// The program that runs a node.
struct Embedder<'a, F> {
    /// Called once the node has its directory and its ports.
    prepared: F,
    progress: &'a watch::Sender<Progress>,
    /// The data directory, if it is temporary.
    temporary: Option<PathBuf>,
}

/// Starts a node and returns when it has stopped.
pub(super) fn run(
    settings: &Settings,
    prepared: impl FnOnce(Node) -> Result<(), Error>,
) -> Result<(), Error> {
    let mut settings = settings.clone();
    settings.check()?;
    let directory = if settings.standalone { standalone::isolate(&mut settings)? } else { None };
    let progress = &watch::Sender::new(Progress::Starting);
    let temporary = directory.as_ref().map(|it| it.path().to_owned());
    let result = on_runtimes(&settings, Embedder { prepared, progress, temporary });
    drop(directory);
    progress.send_replace(Progress::Ended(result.clone()));
    result
}

/// Sets the limits that all nodes of a process share.
fn set_process_limits(settings: &Settings) -> Result<(), Error> {
    static FIRST: OnceLock<(RequestSizeArgs, Option<u32>)> = OnceLock::new();
    let own = (settings.request_size, settings.sql_memory);
    let first = FIRST.get_or_init(|| {
        settings.request_size.apply();
        if let Some(megabytes) = settings.sql_memory {
            quorate_sqlite::tenant::set_sql_memory_limit(u64::from(megabytes) * 1_000_000);
        }
        own
    });
    if *first != own {
        return Err(Error::settings(
            "--sql-memory, --max-request-size and --request-memory apply to the whole process; give \
             every node of the process the same values",
        ));
    }
    Ok(())
}

fn on_runtimes(
    args: &Settings,
    embedder: Embedder<'_, impl FnOnce(Node) -> Result<(), Error>>,
) -> Result<(), Error> {
    // Peer links and timers have this thread to themselves, so that no number of clients can delay
    // a heartbeat. Short reads run on the clients' threads, so there is one for each core.
    let peers = build_runtime(&mut Builder::new_current_thread())?;
    let workers = quorate_system::cores().min(CLIENT_THREADS_MAX);
    let clients =
        build_runtime(Builder::new_multi_thread().worker_threads(workers).thread_name("client"))?;
    let result = peers.block_on(async {
        // Start the first blocking thread of each runtime while that is certainly possible.
        let _ = tokio::join!(peers.spawn_blocking(|| ()), clients.spawn_blocking(|| ()));
        node(args, clients.handle(), embedder).await
    });
    // Do not wait for background file work, which can take hours and is redone at the next start.
    clients.shutdown_background();
    peers.shutdown_background();
    result
}

fn build_runtime(builder: &mut Builder) -> Result<tokio::runtime::Runtime, Error> {
    // `spawn_blocking` panics if the pool is empty and no thread can be created, so blocking
    // threads are kept alive.
    let builder = builder.enable_all().thread_keep_alive(BLOCKING_THREAD_KEEP_ALIVE);
    builder.thread_stack_size(quorate_sqlite::STACK_BYTES);
    builder.build().map_err(|error| {
        Error::Storage(format!(
            "cannot start the async I/O runtime: {error}; check the thread and open-file limits"
        ))
    })
}

async fn node(
    args: &Settings,
    clients: &tokio::runtime::Handle,
    embedder: Embedder<'_, impl FnOnce(Node) -> Result<(), Error>>,
) -> Result<(), Error> {
    let mut config = setup::prepare(args)?;
    let tls = Tls::load(args.tls_cert.as_deref().zip(args.tls_key.as_deref()))?;
    config.advertise.resolve(config.loopback_default).await?;
    let dir = directory::lock(args.data_dir().expect("a temporary directory has been created"))?;
    let data = dir.path().to_owned();
    replaced::check(&data, &config.node.group)?;
    let saved = SavedPorts::read(&data);
    config.net.port_preferred = saved.node;
    let http_listener = listener::bind(&listener::HTTP, args.http.as_ref(), saved.http).await?;
    let client_listener =
        listener::bind(&listener::CLIENTS, args.client.as_ref(), saved.client).await?;
    let postgres = postgres::Port::bind(args.postgres.as_ref(), tls.as_ref()).await?;
    // This comes last, so that a node that fails to start does not bind the process to its values.
    set_process_limits(args)?;
    config.node.request_memory = crate::admission::budget().clone();
    let (handle, inbox) = runtime::channel();
    let info_file = Arc::new(NodeInfoFile::new(&data));

    if let Some(tls) = &tls {
        tls.watch();
    }
    let certificate = tls;
    let tls = certificate.as_ref().map(Tls::acceptor).transpose()?;
    let listeners =
        Listeners { handle, http_listener, client_listener, postgres, tls, certificate, clients };
    let result = run_identities(config, dir, (&data, &info_file), listeners, inbox, embedder).await;
    // After an error, the file may not have been removed yet.
    info_file.remove();
    result
}

/// The HTTP and client listeners. They start serving once the node's first identity is up, and stay
/// open across identity changes.
struct Listeners<'a> {
    /// The runtime that serves the connections.
    clients: &'a tokio::runtime::Handle,
    handle: Handle,
    http_listener: Option<BoundListener>,
    client_listener: Option<BoundListener>,
    postgres: Option<postgres::Port>,
    tls: Option<TlsAcceptor>,
    certificate: Option<std::sync::Arc<Tls>>,
}

/// Runs the node. After a dissolution or damage to the log, moves the data aside and continues as a
/// new node. After a recovery, restarts the node in the new cluster.
async fn run_identities(
    mut config: StartupConfig,
    mut dir: DataDir,
    (data, file): (&Path, &Arc<NodeInfoFile>),
    listeners: Listeners<'_>,
    mut inbox: Inbox,
    embedder: Embedder<'_, impl FnOnce(Node) -> Result<(), Error>>,
) -> Result<(), Error> {
    let Listeners {
        handle,
        mut http_listener,
        mut client_listener,
        mut postgres,
        tls,
        certificate,
        clients,
    } = listeners;
    let (stop_tx, stop_rx) = watch::channel(false);
    let http = http_listener.as_ref().map(|l| l.address);
    let client = client_listener.as_ref().map(|l| l.address);
    let postgres_address = postgres.as_ref().map(postgres::Port::address);
    tokio::spawn(config.advertise.clone().refresh(handle.clone(), http, client));
    let write_failure = |error: std::io::Error| {
        Error::Storage(format!("cannot write to the data directory {}: {error}", data.display()))
    };
    let token = AdminToken::load_or_generate(data).map_err(write_failure)?;
    let warnings = config.warnings.clone();
    let (rules, database) = (config.rules.clone(), config.default_database.clone());
    let stats = RequestStats::new(config.slow_query);
    let app = AppState::new(
        handle,
        token.clone(),
        warnings,
        rules,
        (database, config.timeouts),
        stats,
        certificate.clone(),
    )
    .map_err(Error::refused)?;
    let (pipes, piped) = mpsc::unbounded_channel();
    let mut piped = Some(piped);
    (embedder.prepared)(Node(Arc::new(Shared {
        app: app.clone(),
        info_file: Arc::clone(file),
        tls: certificate.clone(),
        token: token.clone(),
        http,
        client,
        pipes,
        progress: embedder.progress.subscribe(),
        temporary: embedder.temporary,
    })))?;
    let own_defaults = app.own_defaults.get_or_init(|| config.own_defaults.clone());
    tokio::spawn(own_defaults.clone().log_when_joined(app.handle.clone()));
    if let Some(location) = &config.backup_location {
        app.backup_location.get_or_init(|| location.clone());
    }
    tokio::spawn(app.clone().describe_process());
    tokio::spawn(leave_when_drained(app.clone()));
    let mut servers = JoinSet::new();
    let on_loopback = |addr: Option<SocketAddr>| addr.filter(|addr| addr.ip().is_loopback());
    let reason = loop {
        let mut setup =
            config.setup(http, client, certificate.as_ref().and_then(|it| it.describe()));
        setup.node.local_access =
            Some(LocalAccess { client: on_loopback(client), admin_token: token.hash() });
        report_archives(data, &app);
        let runtime = Runtime::open(setup, dir).map_err(|error| open_failure(error, data))?;
        if config.loopback_default
            && let Some(cluster) = runtime.configuration()
        {
            loopback::check_members(cluster, runtime.id())?;
        }
        let (address, local) = (runtime.address(), runtime.local_address());
        token.write(data).map_err(write_failure)?;
        let info = NodeInfo {
            pid: std::process::id(),
            address,
            http,
            client,
            postgres: postgres_address,
            tls: tls.is_some(),
        };
        file.write(&info).map_err(write_failure)?;
        let port = |addr: Option<SocketAddr>| addr.map(|addr| addr.port());
        let ports = SavedPorts { node: Some(local.port()), http: port(http), client: port(client) };
        ports.write(data).map_err(write_failure)?;
        app.loopback.get_or_init(|| crate::gateway::LoopbackPorts {
            server: runtime.name(),
            http: on_loopback(http),
            client: on_loopback(client),
        });
        let or_off =
            |addr: Option<SocketAddr>| addr.map_or("off".to_owned(), |addr| addr.to_string());
        let (http, client) = (or_off(http), or_off(client));
        let (id, name) = (runtime.id(), runtime.name());
        info!(name, %id, %address, listening = %local, http, client, data = %data.display(), "node started");
        if let Some(http_listener) = http_listener.take() {
            let serve = http::serve(http_listener, app.clone(), tls.clone());
            servers.spawn_on(serve, clients);
        }
        if let Some(http_listener) = client_listener.take() {
            let serve =
                native::serve(http_listener, app.node.clone(), tls.clone(), stop_rx.clone());
            servers.spawn_on(serve, clients);
        }
        if let Some(port) = postgres.take() {
            servers.spawn_on(
                port.serve(postgres::Host::Node(app.node.clone()), app.shutdown.clone()),
                clients,
            );
        }
        if let Some(piped) = piped.take() {
            let serve = native::serve_in_process(piped, app.node.clone(), stop_rx.clone());
            servers.spawn_on(serve, clients);
        }
        embedder.progress.send_replace(Progress::Serving);
        let RunOutcome { reason, name, dir: released } = runtime.run(&mut inbox).await;
        dir = released;
        if let StopReason::Recovered { snapshot } = &reason {
            successor::enter(&dir, snapshot)?;
            continue;
        }
        if let StopReason::Rejoining { addresses } = reason {
            replace_damaged_node(&dir, id, &name)?;
            config.prepare_rejoin(name, addresses);
            continue;
        }
        let StopReason::Dissolved { into, addresses, dissolved, importer_id, archived, .. } =
            reason
        else {
            break reason;
        };
        // Before the directory is moved: after a crash the node finds the dissolution in its log
        // and arrives here again.
        archive(data, &archived);

        let predecessor = Predecessor {
            node_id: id,
            name: name.clone(),
            dissolved_clusters: dissolved,
            imports_into: importer_id.map(|_| into),
        };
        dir = switch_identity(dir, &predecessor, into)?;
        config.prepare_rejoin(name, addresses);
    };
    // First of all, because a node that is killed before this would start again.
    let result = match reason {
        StopReason::Replaced { by } => Err(replaced::record(data, &config.node.group, by)),
        _ if http::routes::stop::is_graceful(&app, &reason) => Ok(()),
        _ => exit_result(reason.clone(), data),
    };
    info!(%reason, "node stopped");
    file.remove();
    drop(dir);
    inbox.close(reason);
    // Let the pending stop request get its response before the process exits.
    app.shutdown.advance(Phase::Stopped);
    let _ = stop_tx.send(true);
    servers.join_all().await;
    result
}

/// Moves the copies that another cluster's databases replace to `backup/databases`.
fn archive(data: &Path, copies: &[ArchivedShard]) {
    for copy @ ArchivedShard { database, shard, log, generation } in copies {
        if let Err(error) = CopyFiles::new(data).archive(copy) {
            error!(
                database, shard, %error,
                "cannot move the database to backup/databases; it is kept in the newest directory \
                 under backup/clusters instead, as shards/{}/{generation}/copy.sqlite",
                log.0
            );
        }
    }
}

/// Logs the restore command of every permanent archive and publishes the list over HTTP.
fn report_archives(data: &Path, app: &App) {
    let archives =
        CopyFiles::new(data).archives().inspect_err(|error| warn!(%error, "cannot list archives"));
    let archives: Vec<_> =
        archives.into_iter().flatten().map(|archive| archive_view(archive, data)).collect();
    for ArchiveView { database, restore, .. } in &archives {
        warn!(
            database,
            "database archived on joining a cluster; the archive is kept until you delete it. To \
             replace the cluster's content with it, run `{restore}`"
        );
    }
    app.archives.send_replace(archives);
}

/// Moves a damaged node's data aside and creates a new identity with the same name.
fn replace_damaged_node(dir: &DataDir, node_id: NodeId, name: &str) -> Result<(), Error> {
    let name = name.to_owned();
    let predecessor =
        Predecessor { node_id, name, dissolved_clusters: Vec::new(), imports_into: None };
    let (id, aside) =
        dir.new_identity_after(&predecessor).map_err(|error| Error::Storage(error.to_string()))?;
    let aside = aside.map(|a| a.display().to_string()).unwrap_or_default();
    warn!(
        %id, aside,
        "rejoining under a new identity because the log is damaged; the previous data was moved \
         aside, nothing was deleted"
    );
    Ok(())
}

/// Moves a dissolved node's data aside and creates a new identity in the directory.
fn switch_identity(
    dir: DataDir,
    predecessor: &Predecessor,
    into: ClusterId,
) -> Result<DataDir, Error> {
    let (id, aside) =
        dir.new_identity_after(predecessor).map_err(|error| Error::Storage(error.to_string()))?;
    let aside = aside.map(|a| a.display().to_string()).unwrap_or_default();
    if predecessor.imports_into.is_some() {
        warn!(
            %into, %id, aside,
            "single-server cluster dissolved into another cluster of its group; joining it as a \
             new node and importing the databases that were moved aside"
        );
    } else {
        warn!(
            %into, %id, aside,
            "cluster dissolved into another cluster of its group; data was moved aside, joining \
             it as a new node"
        );
    }
    Ok(dir)
}

fn open_failure(error: RuntimeError, data: &Path) -> Error {
    use StoreError::{Format, IdentityUnreadable, WrongLog};
    match error {
        RuntimeError::Store(
            error @ (Format { .. } | WrongLog { .. } | IdentityUnreadable { .. }),
        ) => {
            let rejoin = advice::rejoin(data);
            Error::Storage(format!("{error}. Otherwise rejoin as a new server: {rejoin}"))
        }
        RuntimeError::Store(error) => Error::Storage(error.to_string()),
        RuntimeError::Random(_) | RuntimeError::Thread(_) => Error::Refused(error.to_string()),
        RuntimeError::Network(_) | RuntimeError::LocalReads(..) => {
            Error::Settings(error.to_string())
        }
    }
}

fn exit_result(reason: StopReason, data: &Path) -> Result<(), Error> {
    let (start, rejoin, data) = (advice::start(data), advice::rejoin(data), data.display());
    match reason {
        StopReason::Left => Ok(()),
        StopReason::LeftUnacknowledged => Err(Error::LeaveUnconfirmed(reason.to_string())),
        StopReason::StaleDisk(StaleReason::Diverged) => Err(Error::StaleDisk(format!(
            "{reason}. Keep the directory {data}: it may hold acknowledged writes that no other \
             server has. Run `quorate status` on the other servers, and see \
             docs/operations/recovery.md before you give it a new identity"
        ))),
        StopReason::StaleDisk(_) => Err(Error::StaleDisk(format!(
            "{reason}. The directory {data} is outdated (restored from a backup?), or another \
             node is running on a copy of it. It cannot rejoin as it is, because it may lack \
             votes and writes that it has acknowledged. If you still have the original directory, \
             start on that one. Otherwise rejoin as a new server, which deletes nothing: {rejoin}. \
             If all servers were restored from backups, do not do this; see \
             docs/operations/recovery.md"
        ))),
        StopReason::CommittedEntryLost { .. } => Err(Error::StaleDisk(format!(
            "{reason}. The directory {data} may be the only one that holds the newest data: do \
             NOT give it a new identity. Stop all servers, and see \
             docs/operations/recovery.md"
        ))),
        StopReason::Removed => Err(Error::Removed(format!(
            "{reason}. Its data directory {data} is unchanged. To rejoin the cluster, {start}"
        ))),
        StopReason::StorageFailed(_) => Err(Error::Storage(format!(
            "{reason}. No acknowledged write is lost: the other servers continue, and this one \
             can restart on the same directory once the disk is writable again. Check for a full \
             or failing disk under {data}"
        ))),
        StopReason::NewerRelease => Err(Error::Storage(format!(
            "{reason}. No data is lost: start {data} with the release that the cluster's other \
             servers run"
        ))),
        // Unreachable in practice: the run loop handles these.
        StopReason::Dissolved { .. }
        | StopReason::Rejoining { .. }
        | StopReason::Replaced { .. }
        | StopReason::Recovered { .. } => Err(Error::Refused(reason.to_string())),
    }
}

fn archive_view(archive: Archive, data: &Path) -> ArchiveView {
    let Archive { database, shard, file } = archive;
    let database = if shard == MAIN { database } else { format!("{database}/{shard}") };
    let (quoted_file, data) = (shell_quote(&file), shell_quote(data));
    let restore = format!("quorate restore {database} {quoted_file} --data {data}");
    ArchiveView { database, file: file.display().to_string(), restore }
}
