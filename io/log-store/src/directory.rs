//! The data directory: its lock, its format file, the node that owns it, and archiving its
//! contents.

use std::fs::{self, DirBuilder, File, OpenOptions, TryLockError};
use std::io::{ErrorKind, Read, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, RwLock};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use quorate_raft::ids::{ClusterId, NodeId};
use quorate_raft::storage::{Identity, PendingImport, Recovered, StorageOp, Window};
use quorate_raft::version::{ClusterVersion, Versions};

use super::error::{StoreError, check_format};
use super::finding::CorruptionFinding;
use super::fs::{FileSystem, RealFs, read_full, write_all};

use super::log::{SegmentedLog, random_u64, read_only as read_log};
use super::{BlockingStore, Completion, Options, Reader, Store};

const LOCK: &str = "lock";
const FORMAT: &str = "FORMAT";
/// The first line of FORMAT, which the number follows.
const VERSION_PREFIX: &str = "quorate cluster version ";
/// The subdirectory of a data directory that holds the log's segments.
pub const LOG: &str = "log";
const BACKUP: &str = "backup";
/// The archive directory, normally inside [`BACKUP`]. Archiving only renames, so if that is on
/// another file system, the archive is created in the data directory itself. A subdirectory that is
/// a mount point gets its own.
const CLUSTERS: &str = "clusters";
/// Exists if the directory is the root of a file system. Only root can move it.
const LOST_AND_FOUND: &str = "lost+found";
/// Marker file that holds the archive's name while archiving is in progress.
const MOVING_FILE: &str = "MOVING";
/// Marker file with the [`Predecessor`] record for the next node. It exists from before archiving
/// starts until the new node has stored the record in its identity.
const PREDECESSOR_FILE: &str = "FOLLOWS";
/// SQLite's temporary directory if the system has none. It belongs to the process, so it is not
/// archived with the node.
pub const TEMP: &str = "tmp";
const TEMP_SUFFIX: &str = ".tmp";

/// A data directory that this process has locked. Dropping it releases the lock.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    lock: File,
}

/// Information that a new node inherits from the previous node of its data directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Predecessor {
    /// The previous node's id.
    pub node_id: NodeId,
    /// The previous node's name.
    pub name: String,
    /// The clusters that the machine has left through a committed dissolution, oldest first.
    pub dissolved_clusters: Vec<ClusterId>,
    /// The cluster into which the new node imports the previous node's databases, if it has any.
    pub imports_into: Option<ClusterId>,
}

/// The contents of a stopped node's data directory.
#[derive(Debug, Clone)]
pub struct OfflineView {
    /// The state that the node would recover.
    pub recovered: Recovered,
    /// The corruption found. Empty if the store is intact.
    pub findings: Vec<CorruptionFinding>,
    /// The size of the log store on disk in bytes.
    pub log_bytes: u64,
    /// Reads the older entries that `recovered` omits.
    pub reader: Reader,
}

impl DataDir {
    /// Creates the directory with mode 0700 if it does not exist, and locks it against other
    /// processes.
    ///
    /// # Errors
    /// [`StoreError::Locked`] if another process holds the lock, or [`StoreError::Io`].
    pub fn lock(path: &Path) -> Result<Self, StoreError> {
        let absent = |dir: &&Path| !dir.as_os_str().is_empty() && !dir.exists();
        let missing = path.ancestors().take_while(absent).count();
        let created = DirBuilder::new().recursive(true).mode(0o700).create(path);
        created.map_err(StoreError::io("create directory", path))?;
        let path = path.canonicalize().map_err(StoreError::io("find", path))?;
        for parent in path.ancestors().skip(1).take(missing) {
            RealFs.sync_dir(parent).map_err(StoreError::io("sync", parent))?;
        }
        let name = path.join(LOCK);
        let mut options = OpenOptions::new();
        let options = options.read(true).write(true).create(true).truncate(false).mode(0o600);
        let mut lock = options.open(&name).map_err(StoreError::io("open", &name))?;
        try_lock(&path, &lock, File::try_lock)?;
        // The pid is informational, for error messages. The lock itself is the OS file lock.
        let written = lock.set_len(0).and_then(|()| writeln!(lock, "{}", std::process::id()));
        written.map_err(StoreError::io("write", &name))?;
        Ok(Self { path, lock })
    }

    /// Returns the directory's path.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the open lock file.
    #[must_use]
    pub fn lock_file(&self) -> &File {
        &self.lock
    }

    /// Opens the log store. A new directory first gets a durable identity. `complete` is called for
    /// each batch, in order, on the writer thread, and must not block.
    ///
    /// # Errors
    /// [`StoreError::Format`], [`StoreError::WrongLog`], [`StoreError::IdentityUnreadable`] or
    /// [`StoreError::Io`]. Corruption that leaves the identity readable is not an error. It is
    /// logged, and any loss is reported in the [`quorate_raft::storage::RecoveredLog`]s.
    pub fn open(
        self,
        options: Options,
        complete: impl FnMut(Completion) + Send + 'static,
    ) -> Result<(Store, Recovered), StoreError> {
        let (log, findings) = open_log(Arc::new(RealFs), &self.path, options.clone())?;
        let recovered = super::read_shared(&log.shared()).recovered()?;
        let store = Store::start(self, log, findings, options, complete)?;
        Ok((store, recovered))
    }

    /// Like [`DataDir::open`], without a writer thread.
    ///
    /// # Errors
    /// As [`DataDir::open`].
    pub fn open_blocking(
        &self,
        options: Options,
    ) -> Result<(BlockingStore, Recovered), StoreError> {
        let (log, _) = open_log(Arc::new(RealFs), &self.path, options)?;
        let recovered = super::read_shared(&log.shared()).recovered()?;
        Ok((BlockingStore(log), recovered))
    }

    /// Durably appends operations to the store of a stopped node.
    ///
    /// # Errors
    /// As [`DataDir::open`], and [`StoreError::NoNode`] if the directory holds no node.
    pub fn append_offline(&self, ops: &[StorageOp]) -> Result<(), StoreError> {
        if !has_node(&RealFs, &self.path)? {
            return Err(StoreError::NoNode { dir: self.path.clone() });
        }
        let (mut store, _) = self.open_blocking(Options::default())?;
        store.append(ops)?;
        store.close()
    }

    /// Reads the directory without changing it.
    ///
    /// # Errors
    /// As [`read_only`].
    pub fn read(&self, window: Window) -> Result<OfflineView, StoreError> {
        read_locked(&self.path, window)
    }

    /// Moves everything except the lock and earlier backups to `backup/clusters/<time>-<id>/`, or
    /// to `clusters/<time>-<id>/` if `backup` is on another file system. Returns that path, or
    /// `None` if there was nothing to move. Nothing is deleted.
    ///
    /// # Errors
    /// [`StoreError::Io`]. After an error or a crash, the next call or the next open completes the
    /// move.
    pub fn archive_contents(&self) -> Result<Option<PathBuf>, StoreError> {
        archive_contents(&RealFs, &self.path, SystemTime::now())
    }

    /// Archives the contents and creates a new node with a new id. Returns that id and the
    /// archive's path.
    ///
    /// # Errors
    /// As [`DataDir::archive_contents`] and [`DataDir::open`].
    pub fn new_identity(&self) -> Result<(NodeId, Option<PathBuf>), StoreError> {
        let archive = self.archive_contents()?;
        // Remove the record only after archiving succeeded, because it may describe databases that
        // are still to be imported.
        remove_predecessor(&RealFs, &self.path)?;
        Ok((self.create_node()?, archive))
    }

    /// Like [`DataDir::new_identity`], for a node that replaces itself. The new node's
    /// identity includes `predecessor` from the start, even if this call is interrupted by a crash.
    ///
    /// # Errors
    /// As [`DataDir::new_identity`].
    pub fn new_identity_after(
        &self,
        predecessor: &Predecessor,
    ) -> Result<(NodeId, Option<PathBuf>), StoreError> {
        write_small(&RealFs, &self.path, PREDECESSOR_FILE, predecessor.to_text())?;
        let archive = self.archive_contents()?;
        Ok((self.create_node()?, archive))
    }

    fn create_node(&self) -> Result<NodeId, StoreError> {
        let (store, recovered) = self.open_blocking(Options::default())?;
        store.close().map(|()| recovered.identity.node)
    }
}

/// Reads the data directory of a stopped node without modifying it. `window` limits how many of the
/// newest entries of each shard's log are loaded.
///
/// # Errors
/// [`StoreError::Locked`] if a node is running, [`StoreError::NoNode`] if the directory holds no
/// node, and the errors of [`DataDir::open`].
pub fn read_only(dir: &Path, window: Window) -> Result<OfflineView, StoreError> {
    let name = dir.join(LOCK);
    let lock = if_exists(File::open(&name)).map_err(StoreError::io("open", &name))?;
    if let Some(lock) = &lock {
        try_lock(dir, lock, File::try_lock_shared)?;
    }
    read_locked(dir, window)
}

fn read_locked(dir: &Path, window: Window) -> Result<OfflineView, StoreError> {
    if !has_node(&RealFs, dir)? {
        return Err(StoreError::NoNode { dir: dir.to_owned() });
    }
    let format = read_format(&RealFs, dir)?;
    let contents = read_log(&RealFs, &dir.join(LOG), window)?;
    let node = contents.as_ref().map(|(recovered, ..)| recovered.identity.node);
    check_format(dir, format, node)?;
    let Some((recovered, findings, shared)) = contents else {
        return Err(StoreError::NoNode { dir: dir.to_owned() });
    };
    let log_bytes = shared.segments.values().map(|segment| segment.size).sum();
    let reader = Reader { shared: Arc::new(RwLock::new(shared)) };
    Ok(OfflineView { recovered, findings, log_bytes, reader })
}

/// Returns the id of the process that holds the directory's lock (0 if unknown), or `None` if it is
/// not locked.
///
/// # Errors
/// The lock file cannot be opened or tested, for example because it does not exist.
pub fn lock_holder(dir: &Path) -> std::io::Result<Option<u32>> {
    let mut lock = File::open(dir.join(LOCK))?;
    match lock.try_lock_shared() {
        Ok(()) => Ok(None),
        Err(TryLockError::WouldBlock) => Ok(Some(read_holder_pid(&mut lock).unwrap_or(0))),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

/// Reads the process id from the lock file.
fn read_holder_pid(lock: &mut impl Read) -> Option<u32> {
    let mut text = String::new();
    lock.take(32).read_to_string(&mut text).ok()?;
    text.trim().parse().ok()
}

/// How long to retry a contended lock. A released lock can linger briefly, because a forked child
/// process holds all open files until it calls exec.
const LOCK_RETRY_TIMEOUT: Duration = Duration::from_millis(200);
/// The pause between two attempts to take a contended lock.
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(10);

fn try_lock(
    dir: &Path,
    lock: &File,
    lock_fn: impl Fn(&File) -> Result<(), TryLockError>,
) -> Result<(), StoreError> {
    let start = Instant::now();
    let mut result = lock_fn(lock);
    while matches!(result, Err(TryLockError::WouldBlock)) && start.elapsed() < LOCK_RETRY_TIMEOUT {
        std::thread::sleep(LOCK_RETRY_INTERVAL);
        result = lock_fn(lock);
    }
    match result {
        Ok(()) => Ok(()),
        Err(TryLockError::WouldBlock) => {
            Err(StoreError::Locked { dir: dir.to_owned(), holder: read_holder_pid(&mut { lock }) })
        }
        Err(TryLockError::Error(e)) => Err(StoreError::io("lock", dir)(e)),
    }
}

/// Opens the log of a data directory, creating a new node if there is none.
pub(super) fn open_log(
    fs: Arc<dyn FileSystem>,
    dir: &Path,
    options: Options,
) -> Result<(SegmentedLog, Vec<CorruptionFinding>), StoreError> {
    finish_move(&*fs, dir)?;
    let log_dir = dir.join(LOG);
    let format = read_format(&*fs, dir)?;
    let names = fs.list(dir).map_err(StoreError::io("list", dir))?;
    if !names.iter().any(|name| name == LOG) {
        check_format(dir, format, None)?;
        make_durable_dir(&*fs, dir, LOG)?;
    }
    let (log, findings) =
        match SegmentedLog::open(Arc::clone(&fs), &log_dir, format, options.clone())? {
            Some(opened) => opened,
            None => {
                check_format(dir, format, None)?;
                let node = (u128::from(random_u64()?) << 64) | u128::from(random_u64()?);
                let mut identity = Identity::new(NodeId(node));
                if let Some(predecessor) = read_predecessor(&*fs, dir)? {
                    identity.dissolved_from = predecessor.dissolved_clusters;
                    let former_node = predecessor.node_id;
                    identity.import =
                        predecessor.imports_into.map(|into| PendingImport { former_node, into });
                    identity.name = Some(predecessor.name);
                }
                (SegmentedLog::create(Arc::clone(&fs), &log_dir, identity, options)?, Vec::new())
            }
        };
    if format.is_none() {
        // FORMAT is written last, so its presence guarantees that the log exists.
        write_format(&*fs, dir, log.node(), log.cluster_version())?;
    }
    // The record is still needed while the previous node occupies the directory.
    if read_predecessor(&*fs, dir)?.is_some_and(|predecessor| predecessor.node_id != log.node()) {
        remove_predecessor(&*fs, dir)?;
    }
    Ok((log, findings))
}

/// Maps a `NotFound` error to `None`.
fn if_exists<T>(result: std::io::Result<T>) -> std::io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Durably creates the directory `name` in `parent`, if it does not exist.
fn make_durable_dir(fs: &dyn FileSystem, parent: &Path, name: &str) -> Result<PathBuf, StoreError> {
    let path = parent.join(name);
    fs.make_dir(&path).map_err(StoreError::io("create directory", &path))?;
    fs.sync_dir(parent).map_err(StoreError::io("sync", parent))?;
    Ok(path)
}

fn has_node(fs: &dyn FileSystem, dir: &Path) -> Result<bool, StoreError> {
    let names = if_exists(fs.list(dir)).map_err(StoreError::io("list", dir))?.unwrap_or_default();
    Ok(names.iter().any(|name| name == LOG) && !names.iter().any(|name| name == MOVING_FILE))
}

/// Returns the node id in FORMAT, or `None` if the file does not exist.
fn read_format(fs: &dyn FileSystem, dir: &Path) -> Result<Option<NodeId>, StoreError> {
    let path = dir.join(FORMAT);
    let Some(text) = read_small(fs, &path)? else { return Ok(None) };
    let mut lines = text.lines();
    let unknown =
        || StoreError::Format { dir: dir.to_owned(), found: text.chars().take(80).collect() };
    let number = lines.next().and_then(|line| line.strip_prefix(VERSION_PREFIX)?.parse().ok());
    let version = match number.ok_or_else(unknown)? {
        // Release 0.3.0 writes this until the node has joined a cluster.
        // Test: `directory_that_has_not_joined_under_the_first_release_opens`.
        29 => ClusterVersion::FIRST,
        number => ClusterVersion(number),
    };
    let checked = Versions::SUPPORTED.check(version);
    checked.map_err(|mismatch| StoreError::Version { dir: dir.to_owned(), mismatch })?;
    let node = lines.next().and_then(|line| NodeId::parse(line.strip_prefix("node ")?));
    node.map(Some).ok_or_else(unknown)
}

/// Replaces the FORMAT file, which records the directory's version and the id of its node.
pub(super) fn write_format(
    fs: &dyn FileSystem,
    dir: &Path,
    node: NodeId,
    version: ClusterVersion,
) -> Result<(), StoreError> {
    write_small(fs, dir, FORMAT, format!("{VERSION_PREFIX}{version}\nnode {node}\n"))
}

impl Predecessor {
    fn to_text(&self) -> String {
        let from =
            Vec::from_iter(self.dissolved_clusters.iter().map(ClusterId::to_string)).join(" ");
        let import = self.imports_into.map_or("-".to_owned(), |into| format!("into {into}"));
        format!("quorate 1\nwas {}\nfrom {from}\n{import}\nname {}\n", self.node_id, self.name)
    }

    fn parse(text: &str) -> Option<Self> {
        let mut lines = text.lines();
        let mut line = || lines.next();
        if line()? != "quorate 1" {
            return None;
        }
        let node_id = NodeId::parse(line()?.strip_prefix("was ")?)?;
        let from = line()?.strip_prefix("from ")?;
        let dissolved_clusters =
            from.split_whitespace().map(ClusterId::parse).collect::<Option<_>>()?;
        let imports_into = match line()? {
            "-" => None,
            import => Some(ClusterId::parse(import.strip_prefix("into ")?)?),
        };
        let name = line()?.strip_prefix("name ")?.to_owned();
        Some(Self { node_id, name, dissolved_clusters, imports_into })
    }
}

/// Reads the predecessor record, if there is one.
fn read_predecessor(fs: &dyn FileSystem, dir: &Path) -> Result<Option<Predecessor>, StoreError> {
    let Some(text) = read_small(fs, &dir.join(PREDECESSOR_FILE))? else { return Ok(None) };
    // An unparsable record is an error: ignoring it could lose databases that are still to be
    // imported.
    let found = text.chars().take(40).collect();
    Predecessor::parse(&text)
        .map(Some)
        .ok_or(StoreError::Format { dir: dir.join(PREDECESSOR_FILE), found })
}

fn remove_predecessor(fs: &dyn FileSystem, dir: &Path) -> Result<(), StoreError> {
    let marker = dir.join(PREDECESSOR_FILE);
    if read_small(fs, &marker)?.is_none() {
        return Ok(());
    }
    fs.remove(&marker).map_err(StoreError::io("remove", &marker))?;
    fs.sync_dir(dir).map_err(StoreError::io("sync", dir))
}

/// Returns the archive of `node`'s former contents. There can be several if an older copy of the
/// directory was restored, in which case this returns the newest.
///
/// # Errors
/// The archives cannot be listed.
pub fn find_archive(dir: &Path, node: NodeId) -> Result<Option<PathBuf>, StoreError> {
    let mut archives: Vec<(String, PathBuf)> = Vec::new();
    for clusters in [dir.join(CLUSTERS), dir.join(BACKUP).join(CLUSTERS)] {
        let names = if_exists(RealFs.list(&clusters)).map_err(StoreError::io("list", &clusters))?;
        archives
            .extend(names.into_iter().flatten().map(|name| (name.clone(), clusters.join(name))));
    }
    let is_node = |path: &PathBuf| matches!(read_format(&RealFs, path), Ok(Some(id)) if id == node);
    archives.sort();
    Ok(archives.into_iter().map(|(_, path)| path).rfind(is_node))
}

/// Reads up to 4 KiB of a file. Returns `None` if it does not exist.
fn read_small(fs: &dyn FileSystem, path: &Path) -> Result<Option<String>, StoreError> {
    let file = if_exists(fs.open(path, false)).map_err(StoreError::io("open", path))?;
    let Some(file) = file else { return Ok(None) };
    let mut bytes = vec![0; 4096];
    let read = read_full(&*file, &mut bytes, 0).map_err(StoreError::io("read", path))?;
    Ok(Some(String::from_utf8_lossy(&bytes[..read]).into_owned()))
}

/// Writes a small file atomically and durably.
pub(super) fn write_small(
    fs: &dyn FileSystem,
    dir: &Path,
    name: &str,
    content: impl AsRef<[u8]>,
) -> Result<(), StoreError> {
    let unfinished = dir.join(format!("{name}{TEMP_SUFFIX}"));
    let path = dir.join(name);
    if fs.open(&unfinished, false).is_ok() {
        fs.remove(&unfinished).map_err(StoreError::io("remove", &unfinished))?;
    }
    let file = fs.create(&unfinished).map_err(StoreError::io("create", &unfinished))?;
    write_all(&*file, content.as_ref(), 0).map_err(StoreError::io("write", &unfinished))?;
    file.sync().map_err(StoreError::io("sync", &unfinished))?;
    fs.rename(&unfinished, &path).map_err(StoreError::io("rename", &path))?;
    fs.sync_dir(dir).map_err(StoreError::io("sync", dir))
}

/// Whether a directory entry is excluded from archiving.
fn is_excluded(name: &str) -> bool {
    [LOCK, BACKUP, CLUSTERS, LOST_AND_FOUND, MOVING_FILE, PREDECESSOR_FILE, TEMP].contains(&name)
}

/// Archives the directory's contents: writes a durable marker with the destination, moves the
/// files, and removes the marker. After a crash at any step the move is resumed, so a partly moved
/// directory is never opened as a node.
pub(super) fn archive_contents(
    fs: &dyn FileSystem,
    dir: &Path,
    now: SystemTime,
) -> Result<Option<PathBuf>, StoreError> {
    if let Some(resumed) = finish_move(fs, dir)? {
        return Ok(Some(resumed));
    }
    let names = fs.list(dir).map_err(StoreError::io("list", dir))?;
    if names.iter().all(|name| is_excluded(name) || has_nothing_to_archive(fs, &dir.join(name))) {
        return Ok(None);
    }
    // Archive the directory even if its FORMAT is unreadable.
    let node = read_format(fs, dir).ok().flatten();
    let id = node.map_or_else(|| "unknown".to_owned(), |node| node.short());
    let stem = format!("{}-{id}", utc_timestamp(now));
    let clusters = make_durable_dir(fs, &make_durable_dir(fs, dir, BACKUP)?, CLUSTERS)?;
    let taken = fs.list(&clusters).map_err(StoreError::io("list", &clusters))?;
    let mut name = stem.clone();
    let mut suffix = 1;
    while taken.contains(&name) {
        suffix += 1;
        name = format!("{stem}-{suffix}");
    }
    write_small(fs, dir, MOVING_FILE, &name)?;
    finish_move(fs, dir)
}

/// Completes the move that the marker describes. Returns `None` if there is no marker.
fn finish_move(fs: &dyn FileSystem, dir: &Path) -> Result<Option<PathBuf>, StoreError> {
    let marker = dir.join(MOVING_FILE);
    let Some(name) = read_small(fs, &marker)? else { return Ok(None) };
    let backup = dir.join(BACKUP).join(CLUSTERS);
    // Use only the last path component, so that a tampered marker cannot point outside the
    // directory.
    let name = name.rsplit('/').next().unwrap_or_default().to_owned();
    let name = if name.is_empty() { "unnamed".to_owned() } else { name };
    let target = match move_contents(fs, dir, &backup, &name) {
        Err(StoreError::Io { source, .. }) if source.kind() == ErrorKind::CrossesDevices => {
            let fallback = dir.join(CLUSTERS);
            fs.make_dir(&fallback).map_err(StoreError::io("create directory", &fallback))?;
            move_contents(fs, dir, &fallback, &name)?
        }
        moved => moved?,
    };
    fs.sync_dir(dir).map_err(StoreError::io("sync", dir))?;
    fs.remove(&marker).map_err(StoreError::io("remove", &marker))?;
    fs.sync_dir(dir).map_err(StoreError::io("sync", dir))?;
    Ok(Some(target))
}

fn move_contents(
    fs: &dyn FileSystem,
    dir: &Path,
    clusters: &Path,
    name: &str,
) -> Result<PathBuf, StoreError> {
    let target = make_durable_dir(fs, clusters, name)?;
    for entry in fs.list(dir).map_err(StoreError::io("list", dir))? {
        if is_excluded(&entry) {
            continue;
        }
        let (from, to) = (dir.join(&entry), target.join(&entry));
        match fs.rename(&from, &to) {
            // `from` is a mount point. The error is `NotADirectory` if an earlier attempt already
            // created the link.
            Err(e) if matches!(e.kind(), ErrorKind::ResourceBusy | ErrorKind::NotADirectory) => {
                archive_mount_point(fs, &from, name, &to)?;
            }
            result => result.map_err(StoreError::io("move", &from))?,
        }
    }
    fs.sync_dir(&target).map_err(StoreError::io("sync", &target))?;
    Ok(target)
}

/// Archives a mount point, which cannot be renamed and whose files cannot be renamed out of it.
/// Moves its contents to `clusters/<name>/` inside it, and creates the symlink `link` to them in
/// the main archive.
fn archive_mount_point(
    fs: &dyn FileSystem,
    mount: &Path,
    name: &str,
    link: &Path,
) -> Result<(), StoreError> {
    let target = make_durable_dir(fs, &make_durable_dir(fs, mount, CLUSTERS)?, name)?;
    for entry in fs.list(mount).map_err(StoreError::io("list", mount))? {
        if !is_excluded(&entry) {
            let from = mount.join(&entry);
            fs.rename(&from, &target.join(&entry)).map_err(StoreError::io("move", &from))?;
        }
    }
    for changed in [target.as_path(), mount] {
        fs.sync_dir(changed).map_err(StoreError::io("sync", changed))?;
    }
    fs.link(&target, link).map_err(StoreError::io("create symlink", link))
}

/// Whether `path` is a directory with nothing left to archive, such as a mount point after
/// archiving.
fn has_nothing_to_archive(fs: &dyn FileSystem, path: &Path) -> bool {
    fs.list(path).is_ok_and(|names| names.iter().all(|name| is_excluded(name)))
}

/// Formats a time as `20260131T235959Z`, which sorts chronologically.
pub fn utc_timestamp(now: SystemTime) -> String {
    let now = jiff::Timestamp::try_from(now.max(UNIX_EPOCH)).unwrap_or(jiff::Timestamp::MAX);
    format!("{now:.0}").replace(['-', ':'], "")
}

/// Whether `dir` is a node's data directory, locked or not. During archiving FORMAT may already be
/// gone, so the two marker files count too.
#[must_use]
pub fn is_data_dir(dir: &Path) -> bool {
    [FORMAT, MOVING_FILE, PREDECESSOR_FILE]
        .iter()
        .any(|name| fs::exists(dir.join(name)).unwrap_or(false))
}
