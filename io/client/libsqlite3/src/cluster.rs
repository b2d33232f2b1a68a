//! The state that the connections of one process share.
//!
//! Frameworks open a connection for each web request, so sockets and sessions outlive connections. A
//! thread that waits for a response drives the clients itself, which saves two thread switches. A
//! background thread, started with the first connection, keeps them alive in between.
//!
//! A child of `fork` never touches this state: its sockets, sessions and locks are the parent's.

use std::pin::pin;
use std::sync::atomic::AtomicU32;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};
use std::{io, thread};

use quorate_client::Client;
use quorate_client::pointer_file::Target;
use quorate_sql::application::Application;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::Notify;

use crate::error::{Error, Result, code};
use crate::ffi::local::LocalReader;
use crate::ffi::process::{block_signals, fork_depth};
use crate::functions::Additions;
use crate::lock;
use crate::open_queries::TRIAL_RUNS_IN_ALL;
use crate::shape::ShapeCache;

/// How often idle clients are driven, and waiting threads check for an interrupt.
const TICK: Duration = Duration::from_millis(100);
/// A database without connections is forgotten this long after it was last opened.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);
/// For how long each tick drives the runtime, which has no thread of its own. This is the
/// resolution of tokio's timer.
const DRIVE_TIME: Duration = Duration::from_millis(1);

/// The state of a process, and a place for that of its children, which it leaves empty.
#[derive(Default)]
struct Lineage {
    process: Mutex<Option<Arc<Process>>>,
    child: OnceLock<Box<Lineage>>,
}

struct Process {
    fork_depth: usize,
    runtime: Runtime,
    tick: Notify,
    /// With the time at which each was last opened.
    databases: Mutex<Vec<(Arc<Database>, Instant)>>,
}

impl Process {
    fn current() -> io::Result<Arc<Self>> {
        static FIRST: Lineage = Lineage { process: Mutex::new(None), child: OnceLock::new() };
        let fork_depth = fork_depth();
        let lineage = (0..fork_depth).fold(&FIRST, |it, _| it.child.get_or_init(Box::default));
        let mut slot = lock(&lineage.process);
        if let Some(process) = &*slot {
            return Ok(Arc::clone(process));
        }
        let runtime =
            Builder::new_current_thread().enable_all().on_thread_start(block_signals).build()?;
        let (tick, databases) = Default::default();
        let process = Arc::new(Self { fork_depth, runtime, tick, databases });
        let shared = Arc::clone(&process);
        thread::Builder::new().name("quorate".to_owned()).spawn(move || shared.keep_alive())?;
        Ok(Arc::clone(slot.insert(process)))
    }

    fn keep_alive(&self) {
        block_signals();
        loop {
            thread::sleep(TICK);
            self.tick.notify_waiters();
            lock(&self.databases).retain(|(database, opened)| {
                Arc::strong_count(database) > 1 || opened.elapsed() < IDLE_TIMEOUT
            });
            self.runtime.block_on(async { tokio::time::sleep(DRIVE_TIME).await });
        }
    }
}

/// One database of a cluster, with one set of credentials.
pub(crate) struct Database {
    process: Arc<Process>,
    pub(crate) target: Target,
    pub(crate) client: Client,
    pub(crate) local: Option<LocalReader>,
    pub(crate) shapes: Mutex<ShapeCache>,
    /// The additions of a connection to which its program has added nothing.
    pub(crate) plain_application: Option<Arc<Application>>,
    /// The number of times that a new query may still [hold its snapshot](crate::open_queries) on trial.
    pub(crate) trial_runs: AtomicU32,
}

impl Database {
    /// Finds or creates this process's client. Like SQLite, it does not yet access the database.
    pub(crate) fn open(target: Target) -> Result<Arc<Self>> {
        let process = Process::current().map_err(|error| Error::new(code::CANTOPEN, error))?;
        let mut sibling = None;
        for (known, opened) in lock(&process.databases).iter_mut() {
            if known.target == target {
                *opened = Instant::now();
                return Ok(Arc::clone(known));
            } else if sibling.is_none() && known.target.options == target.options {
                sibling = Some(known.client.database(&target.database));
            }
        }
        let local = target.local_reads.as_deref().map(LocalReader::open).transpose();
        let local = local.map_err(|error| Error::new(code::CANTOPEN, error))?;
        let connect = Client::connect_lazy(target.options.clone(), &target.database, None);
        let client = sibling.map_or_else(|| process.runtime.block_on(connect), Ok);
        let client = client.map_err(|error| Error::new(code::CANTOPEN, error))?;
        let client = target.shard.iter().fold(client, |client, shard| client.shard(shard));
        let database = Arc::new(Self {
            plain_application: Additions::default().with_time_zone(&target)?.map(Arc::new),
            trial_runs: TRIAL_RUNS_IN_ALL.into(),
            shapes: Mutex::default(),
            process,
            target,
            client,
            local,
        });
        lock(&database.process.databases).push((Arc::clone(&database), Instant::now()));
        Ok(database)
    }

    /// Whether this belongs to an ancestor of the calling process.
    pub(crate) fn is_inherited(&self) -> bool {
        self.process.fork_depth != fork_depth()
    }

    /// Runs `future` to its end, unless `should_stop`, which is called periodically, returns true.
    pub(crate) fn wait_for<T>(
        &self,
        future: impl Future<Output = T>,
        mut should_stop: impl FnMut() -> bool,
    ) -> Option<T> {
        assert!(!self.is_inherited(), "a child must not use its parent's sockets");
        let (Process { runtime, tick, .. }, mut future) = (&*self.process, pin!(future));
        loop {
            let output = runtime.block_on(async {
                tokio::select! {
                    biased;
                    output = &mut future => Some(output),
                    () = tick.notified() => None,
                }
            });
            if output.is_some() || should_stop() {
                return output;
            }
        }
    }
}
