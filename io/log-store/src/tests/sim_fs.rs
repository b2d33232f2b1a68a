//! An in-memory file system that simulates power loss, I/O errors and a crash at the n-th change.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use super::parent;
use crate::fs::{FileSystem, StoreFile};
use quorate_system::test_rng::TestRng;

/// The unit that the disk writes atomically.
const SECTOR: usize = 512;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Node {
    File(usize),
    Dir(usize),
}

#[derive(Default, Clone)]
struct Inode {
    durable: Vec<u8>,
    current: Vec<u8>,
    /// Writes that are neither synced nor discarded by a failed sync.
    dirty: Vec<(usize, Vec<u8>)>,
    /// The offset of each bad sector, and the number of pauses after which it becomes readable
    /// again.
    bad: BTreeMap<usize, u32>,
}

#[derive(Default, Clone)]
struct Names {
    durable: BTreeMap<String, Node>,
    current: BTreeMap<String, Node>,
}

/// An atomic change of directory entries. A rename is one change.
#[derive(Clone)]
struct NameChange {
    unlink: Option<(usize, String)>,
    link: Option<(usize, String, Node)>,
}

/// The faults to inject. Counters start at 0.
#[derive(Default, Clone)]
pub(super) struct Faults {
    /// The machine crashes instead of performing this change.
    pub(super) crash_at: Option<u64>,
    /// This file sync fails, and some of its pages never reach the disk.
    pub(super) fail_sync_at: Option<u64>,
    /// The write with this number fails.
    pub(super) fail_write_at: Option<u64>,
    /// The capacity of the disk in bytes.
    pub(super) space: Option<usize>,
    /// Reads and writes transfer only part of the requested bytes.
    pub(super) short: bool,
    /// `backup` is on another file system.
    pub(super) backup_on_other_device: bool,
    /// `/data/log` is a mount point.
    pub(super) log_is_mounted: bool,
}

impl Faults {
    pub(super) fn crash(change: u64) -> Self {
        Self { crash_at: Some(change), ..Self::default() }
    }

    pub(super) fn fail_sync(sync: u64) -> Self {
        Self { fail_sync_at: Some(sync), ..Self::default() }
    }
}

/// The error returned for a bad sector.
fn eio() -> io::Error {
    rustix::io::Errno::IO.into()
}

#[derive(Default, Clone)]
struct Disk {
    inodes: Vec<Inode>,
    dirs: Vec<Names>,
    journal: Vec<NameChange>,
    faults: Faults,
    changes: u64,
    syncs: u64,
    writes: u64,
    bytes: u64,
    crashed: bool,
}

/// A simulated file system. Clones share the same state.
#[derive(Clone)]
pub(super) struct SimFs(Arc<Mutex<Disk>>);

impl SimFs {
    /// Creates a file system with an empty, durable `/data` directory.
    pub(super) fn new() -> Self {
        let data = Names::default();
        let entry = BTreeMap::from([("data".to_owned(), Node::Dir(1))]);
        let root = Names { durable: entry.clone(), current: entry };
        let disk = Disk { dirs: vec![root, data], ..Disk::default() };
        Self(Arc::new(Mutex::new(disk)))
    }

    /// Returns an independent copy of the current state.
    pub(super) fn copy(&self) -> Self {
        Self(Arc::new(Mutex::new(self.lock().clone())))
    }

    pub(super) fn set_faults(&self, faults: Faults) {
        self.lock().faults = faults;
    }

    /// Returns the numbers of changes, file syncs and writes so far.
    pub(super) fn counts(&self) -> (u64, u64, u64) {
        let disk = self.lock();
        (disk.changes, disk.syncs, disk.writes)
    }

    /// Returns the total number of bytes written.
    pub(super) fn bytes_written(&self) -> u64 {
        self.lock().bytes
    }

    /// Simulates a process restart without a reboot, so unsynced writes remain visible.
    pub(super) fn restart_process(&self) {
        let mut disk = self.lock();
        disk.crashed = false;
        disk.faults = Faults::default();
    }

    /// Simulates a power failure: each unsynced sector and directory change survives at random.
    pub(super) fn lose_power(&self, seed: u64) {
        let mut rng = TestRng(seed);
        let mut disk = self.lock();
        for inode in &mut disk.inodes {
            for (offset, bytes) in std::mem::take(&mut inode.dirty) {
                write_some(&mut inode.durable, offset, &bytes, &mut rng);
            }
            inode.current = inode.durable.clone();
        }
        // Either a prefix of the directory changes survives, or an arbitrary subset.
        let journal = std::mem::take(&mut disk.journal);
        let prefix = (rng.below(2) == 0).then(|| rng.below(journal.len() + 1));
        for (i, change) in journal.into_iter().enumerate() {
            let survives = prefix.map_or_else(|| rng.below(2) == 0, |prefix| i < prefix);
            if survives {
                disk.make_durable(change);
            }
        }
        for names in &mut disk.dirs {
            names.current = names.durable.clone();
        }
        disk.crashed = false;
        disk.faults = Faults::default();
    }

    /// The names in `dir`, or none if it cannot be listed.
    pub(super) fn names(&self, dir: &Path) -> Vec<String> {
        self.list(dir).unwrap_or_default()
    }

    /// Durably modifies a file, bypassing the store.
    pub(super) fn tamper(&self, path: &Path, edit: impl FnOnce(&mut Vec<u8>)) {
        let mut disk = self.lock();
        let inode = disk.file(path).expect("the file exists");
        edit(&mut disk.inodes[inode].current);
        disk.inodes[inode].durable = disk.inodes[inode].current.clone();
    }

    /// Makes the sector that contains byte `offset` permanently unreadable.
    pub(super) fn add_bad_sector(&self, path: &Path, offset: usize) {
        self.add_transient_bad_sector(path, offset, u32::MAX);
    }

    /// Makes the sector that contains byte `offset` unreadable for this many pauses.
    pub(super) fn add_transient_bad_sector(&self, path: &Path, offset: usize, pauses: u32) {
        let mut disk = self.lock();
        let inode = disk.file(path).expect("the file exists");
        disk.inodes[inode].bad.insert(offset / SECTOR * SECTOR, pauses);
    }

    /// Returns a file's contents.
    pub(super) fn content(&self, path: &Path) -> Vec<u8> {
        let disk = self.lock();
        let inode = disk.file(path).expect("the file exists");
        disk.inodes[inode].current.clone()
    }

    /// Durably removes a directory entry, bypassing the store.
    pub(super) fn force_remove(&self, path: &Path) {
        let mut disk = self.lock();
        let dir = disk.dir(parent(path)).expect("the directory exists");
        disk.dirs[dir].current.remove(&name(path));
        disk.dirs[dir].durable.remove(&name(path));
    }

    fn lock(&self) -> MutexGuard<'_, Disk> {
        self.0.lock().expect("the lock is not poisoned")
    }

    fn change(&self) -> io::Result<MutexGuard<'_, Disk>> {
        let mut disk = self.lock();
        disk.crashed |= disk.faults.crash_at == Some(disk.changes);
        disk.changes += 1;
        if disk.crashed {
            return Err(io::Error::other("the simulated machine has crashed"));
        }
        Ok(disk)
    }
}

fn name(path: &Path) -> String {
    path.file_name().and_then(|name| name.to_str()).expect("names are UTF-8").to_owned()
}

fn write_at(bytes: &mut Vec<u8>, offset: usize, new: &[u8]) {
    if bytes.len() < offset + new.len() {
        // Unoptimized, `resize` writes one byte at a time.
        bytes.append(&mut vec![0; offset + new.len() - bytes.len()]);
    }
    bytes[offset..offset + new.len()].copy_from_slice(new);
}

/// Writes a random subset of the sectors of `new`, with a bias towards all or none.
fn write_some(bytes: &mut Vec<u8>, offset: usize, new: &[u8], rng: &mut TestRng) {
    let mode = rng.below(4);
    for (i, sector) in new.chunks(SECTOR).enumerate() {
        if mode == 0 || (mode > 1 && rng.one_in(2)) {
            write_at(bytes, offset + i * SECTOR, sector);
        }
    }
}

impl Disk {
    fn dir(&self, path: &Path) -> io::Result<usize> {
        let mut dir = 0;
        for part in path.iter().skip(1).filter_map(|part| part.to_str()) {
            match self.dirs[dir].current.get(part) {
                Some(Node::Dir(next)) => dir = *next,
                _ => return Err(io::ErrorKind::NotFound.into()),
            }
        }
        Ok(dir)
    }

    fn file(&self, path: &Path) -> io::Result<usize> {
        let dir = self.dir(parent(path))?;
        match self.dirs[dir].current.get(&name(path)) {
            Some(Node::File(inode)) => Ok(*inode),
            _ => Err(io::ErrorKind::NotFound.into()),
        }
    }

    fn apply_name_change(&mut self, change: NameChange) {
        if let Some((dir, name)) = &change.unlink {
            self.dirs[*dir].current.remove(name);
        }
        if let Some((dir, name, node)) = &change.link {
            self.dirs[*dir].current.insert(name.clone(), *node);
        }
        self.journal.push(change);
    }

    fn make_durable(&mut self, change: NameChange) {
        if let Some((dir, name)) = change.unlink {
            self.dirs[dir].durable.remove(&name);
        }
        if let Some((dir, name, node)) = change.link {
            self.dirs[dir].durable.insert(name, node);
        }
    }

    fn link(&mut self, path: &Path, node: Node) -> io::Result<()> {
        let dir = self.dir(parent(path))?;
        if self.dirs[dir].current.contains_key(&name(path)) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        self.apply_name_change(NameChange { unlink: None, link: Some((dir, name(path), node)) });
        Ok(())
    }
}

struct SimFile {
    fs: SimFs,
    inode: usize,
}

impl StoreFile for SimFile {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        let disk = self.fs.lock();
        let bytes = &disk.inodes[self.inode].current;
        let start = usize::try_from(offset).expect("files are small").min(bytes.len());
        let mut len = buf.len().min(bytes.len() - start);
        if disk.faults.short && len > 1 {
            len = len.div_ceil(2);
        }
        // Return the data before a bad sector. The next call then fails.
        let from = (start + 1).saturating_sub(SECTOR);
        if let Some((bad, _)) = disk.inodes[self.inode].bad.range(from..start + len).next() {
            if *bad <= start {
                return Err(eio());
            }
            len = bad - start;
        }
        buf[..len].copy_from_slice(&bytes[start..start + len]);
        Ok(len)
    }

    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<usize> {
        let mut disk = self.fs.change()?;
        let seq = disk.writes;
        disk.writes += 1;
        if disk.faults.fail_write_at == Some(seq) {
            return Err(io::Error::other("input/output error"));
        }
        let offset = usize::try_from(offset).expect("files are small");
        let len = disk.inodes[self.inode].current.len();
        let mut count = buf.len();
        if disk.faults.short && count > 1 {
            count = count.div_ceil(2);
        }
        if let Some(space) = disk.faults.space {
            let named = disk.dirs.iter().flat_map(|names| names.current.values());
            let size = |node: &Node| match node {
                Node::File(inode) => disk.inodes[*inode].current.len(),
                Node::Dir(_) => 0,
            };
            let used: usize = named.map(size).sum();
            let end = (len + space.saturating_sub(used)).max(len);
            count = count.min(end.saturating_sub(offset));
            if count == 0 {
                return Err(io::ErrorKind::StorageFull.into());
            }
        }
        disk.bytes += count as u64;
        let inode = &mut disk.inodes[self.inode];
        write_at(&mut inode.current, offset, &buf[..count]);
        inode.dirty.push((offset, buf[..count].to_vec()));
        Ok(count)
    }

    fn sync(&self) -> io::Result<()> {
        let mut disk = self.fs.change()?;
        let seq = disk.syncs;
        disk.syncs += 1;
        let failed = disk.faults.fail_sync_at == Some(seq);
        let inode = &mut disk.inodes[self.inode];
        let mut rng = TestRng(seq);
        for (offset, bytes) in std::mem::take(&mut inode.dirty) {
            if failed {
                // As on Linux, pages that did not reach the disk are marked clean and stay visible.
                write_some(&mut inode.durable, offset, &bytes, &mut rng);
            } else {
                write_at(&mut inode.durable, offset, &bytes);
            }
        }
        if failed { Err(io::Error::other("input/output error")) } else { Ok(()) }
    }

    fn size(&self) -> io::Result<u64> {
        Ok(self.fs.lock().inodes[self.inode].current.len() as u64)
    }
}

impl FileSystem for SimFs {
    fn create(&self, path: &Path) -> io::Result<Arc<dyn StoreFile>> {
        let mut disk = self.change()?;
        let inode = disk.inodes.len();
        disk.link(path, Node::File(inode))?;
        disk.inodes.push(Inode::default());
        Ok(Arc::new(SimFile { fs: self.clone(), inode }))
    }

    fn open(&self, path: &Path, _write: bool) -> io::Result<Arc<dyn StoreFile>> {
        let inode = self.lock().file(path)?;
        Ok(Arc::new(SimFile { fs: self.clone(), inode }))
    }

    fn make_dir(&self, path: &Path) -> io::Result<()> {
        let mut disk = self.change()?;
        if disk.dir(path).is_ok() {
            return Ok(());
        }
        let dir = disk.dirs.len();
        disk.link(path, Node::Dir(dir))?;
        disk.dirs.push(Names::default());
        Ok(())
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let disk = self.lock();
        let dir = disk.dir(dir)?;
        Ok(disk.dirs[dir].current.keys().cloned().collect())
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut disk = self.change()?;
        let in_backup = |path: &Path| path.components().any(|name| name.as_os_str() == "backup");
        if disk.faults.backup_on_other_device && in_backup(from) != in_backup(to) {
            return Err(io::ErrorKind::CrossesDevices.into());
        }
        let mount = Path::new("/data/log");
        if disk.faults.log_is_mounted && from == mount {
            // An existing destination is reported before the busy mount point.
            return Err(match disk.dir(to) {
                Ok(_) => io::ErrorKind::NotADirectory.into(),
                Err(_) => io::ErrorKind::ResourceBusy.into(),
            });
        }
        if disk.faults.log_is_mounted && from.starts_with(mount) != to.starts_with(mount) {
            return Err(io::ErrorKind::CrossesDevices.into());
        }
        if from.ends_with("lost+found") {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        let (from_dir, to_dir) = (disk.dir(parent(from))?, disk.dir(parent(to))?);
        let node = disk.dirs[from_dir].current.get(&name(from)).copied();
        let node = node.ok_or(io::ErrorKind::NotFound)?;
        disk.apply_name_change(NameChange {
            unlink: Some((from_dir, name(from))),
            link: Some((to_dir, name(to), node)),
        });
        Ok(())
    }

    /// Models the symlink as a second name for the directory.
    fn link(&self, to: &Path, at: &Path) -> io::Result<()> {
        let mut disk = self.change()?;
        if disk.dir(at).is_ok() {
            return Ok(());
        }
        let dir = disk.dir(to)?;
        disk.link(at, Node::Dir(dir))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let mut disk = self.change()?;
        disk.file(path)?;
        let dir = disk.dir(parent(path))?;
        disk.apply_name_change(NameChange { unlink: Some((dir, name(path))), link: None });
        Ok(())
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let mut disk = self.change()?;
        let dir = disk.dir(dir)?;
        let affects_dir = |change: &NameChange| {
            change.unlink.as_ref().is_some_and(|(d, _)| *d == dir)
                || change.link.as_ref().is_some_and(|(d, ..)| *d == dir)
        };
        let (synced, pending): (Vec<_>, _) = disk.journal.drain(..).partition(affects_dir);
        disk.journal = pending;
        synced.into_iter().for_each(|change| disk.make_durable(change));
        Ok(())
    }

    fn pause(&self, _: Duration) {
        for inode in &mut self.lock().inodes {
            inode.bad.retain(|_, pauses| {
                *pauses -= u32::from(*pauses != u32::MAX);
                *pauses > 0
            });
        }
    }
}
