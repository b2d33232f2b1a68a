//! Offers the copies of granted databases to the applications on this machine.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder};
use std::io::{Error, Result};
use std::os::fd::AsFd as _;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_node::LocalPermit;
use tokio::net::UnixListener;
use tokio::task::JoinHandle;
use tracing::warn;

use super::RuntimeError;
use super::clock::Clock;
use quorate_copies::CopyFiles;
use quorate_sqlite::local::offer::{Offer, share};
use quorate_sqlite::local::{SOCKET, system, watermark};
use quorate_system::lock;

/// The pause after a failure to serve a reader.
const FAILURE_PAUSE: Duration = Duration::from_secs(1);

/// Lets the members of a Unix group read this node's copy of a database.
#[derive(Clone, Debug)]
pub struct LocalGrant {
    /// The name of the database.
    pub database: String,
    /// The name or number of the group.
    pub group: String,
    /// The directory in which the node creates one with the name of the database.
    pub root: PathBuf,
}

type CurrentOffer = Arc<Mutex<Option<Arc<Offer>>>>;

/// The listeners of all grants. Dropping them withdraws the permits.
pub(super) struct LocalReads {
    files: CopyFiles,
    clock: Clock,
    listeners: BTreeMap<String, Listener>,
}

struct Listener {
    offer: CurrentOffer,
    task: JoinHandle<()>,
}

impl LocalReads {
    pub(super) fn start(
        grants: Vec<LocalGrant>,
        data: &Path,
        clock: Clock,
    ) -> std::result::Result<Self, RuntimeError> {
        let mut listeners = BTreeMap::new();
        for grant in grants {
            let (socket, group) =
                bind(&grant).map_err(|error| RuntimeError::LocalReads(grant.clone(), error))?;
            let offer = CurrentOffer::default();
            let task = tokio::spawn(serve(socket, group, Arc::clone(&offer)));
            listeners.insert(grant.database, Listener { offer, task });
        }
        Ok(Self { files: CopyFiles::new(data), clock, listeners })
    }

    /// Renews or withdraws the permit of a database. Readers see that when this returns.
    pub(super) fn apply(&mut self, database: &str, permit: Option<&LocalPermit>) {
        let Some(listener) = self.listeners.get_mut(database) else { return };
        let Some(&permit) = permit else { return listener.withdraw() };
        let permit = LocalPermit { confirmed: self.clock.on_machine(permit.confirmed), ..permit };
        match &mut *lock(&listener.offer) {
            Some(offer) => offer.renew(permit),
            // If descriptors are short, the next renewal tries again.
            none => {
                let path = self.files.copy(permit.shard.log, permit.generation);
                *none = Offer::new(path, permit).ok().map(Arc::new);
            }
        }
    }
}

impl Listener {
    fn withdraw(&self) {
        if let Some(offer) = lock(&self.offer).take() {
            offer.withdraw();
        }
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        self.withdraw();
        self.task.abort();
    }
}

fn bind(LocalGrant { database, group, root }: &LocalGrant) -> Result<(UnixListener, u32)> {
    let named = nix::unistd::Group::from_name(group).ok().flatten().map(|it| it.gid.as_raw());
    let group =
        named.or(group.parse().ok()).ok_or_else(|| Error::other("there is no such group"))?;
    // Report a system that lacks these calls now, instead of never offering a copy.
    system::seal(&system::create_memory()?)?;
    let directory = root.join(database);
    DirBuilder::new().recursive(true).mode(0o755).create(&directory)?;
    share(&directory, group, 0o750)?;
    watermark::prepare(&directory, group)?;
    let path = directory.join(SOCKET);
    // If an old socket remains, binding reports it.
    let _ = fs::remove_file(&path);
    let socket = UnixListener::bind(&path)?;
    share(&path, group, 0o660)?;
    Ok((socket, group))
}

/// Sends the current offer on each connection. Nothing is read from a reader or kept for it.
async fn serve(socket: UnixListener, group: u32, current: CurrentOffer) {
    let serve_one = async || {
        let ((stream, _), current) = (socket.accept().await?, Arc::clone(&current));
        let send = move || {
            let offer = lock(&current).clone();
            offer.map_or(Ok(()), |offer| offer.send(stream.as_fd(), group))
        };
        tokio::task::spawn_blocking(send).await?
    };
    loop {
        if let Err(error) = serve_one().await
            && error.kind() != std::io::ErrorKind::BrokenPipe
        {
            warn!(%error, "copy not offered for local reads");
            tokio::time::sleep(FAILURE_PAUSE).await;
        }
    }
}
