//! A model of the disk under one data directory: what is in the page cache, and what is durable.
//!
//! [`super::os`] reports each change to the real files here, after asking whether it may succeed. The
//! model promises only what POSIX does:
//!
//! - A sync of a file makes its content and length durable, but not its name. Until then each
//!   changed sector may or may not survive a power loss, and so may a change of the length.
//! - A sync of a directory makes its entries durable. Until then any of its changes may be lost,
//!   together with the later ones to the same name. A rename is atomic.
//! - After a failed sync the changed sectors remain readable, but some never reach the disk, and the
//!   next sync succeeds.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::fs;
use std::ops::Range;
use std::os::fd::RawFd;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use super::counts::count;
use super::os::{self, random_below};

const SECTOR: usize = 512;
/// Files take space in units of this many bytes.
pub(super) const BLOCK: u64 = 4096;

/// The number of a file or directory.
type Inode = usize;
const ROOT: Inode = 0;

/// A name in a directory.
pub(super) type Entry = (Inode, OsString);

/// An atomic change: what each of some names refers to afterwards.
type Change = Vec<(Entry, Option<Inode>)>;

/// The result of a system call: success, or the `errno` with which it fails.
pub(super) type Outcome = Result<(), libc::c_int>;

/// The contents are shared with backups of the disk until they change.
#[derive(Default)]
struct File {
    cached: Rc<Vec<u8>>,
    durable: Rc<Vec<u8>>,
    /// The bytes that were written since the last sync.
    dirty: Vec<Range<usize>>,
    /// The shortest length to which it was truncated since the last sync.
    truncated: Option<usize>,
}

impl File {
    fn resize(&mut self, length: usize) {
        if length < self.cached.len() {
            self.truncated = Some(length.min(self.truncated.unwrap_or(length)));
        }
        Rc::make_mut(&mut self.cached).resize(length, 0);
    }

    fn write(&mut self, offset: usize, bytes: &[u8]) {
        let (cached, end) = (Rc::make_mut(&mut self.cached), offset + bytes.len());
        if cached.len() < offset {
            cached.resize(offset, 0);
        }
        let (within, beyond) = bytes.split_at(bytes.len().min(cached.len() - offset));
        cached[offset..offset + within.len()].copy_from_slice(within);
        cached.extend_from_slice(beyond);
        match self.dirty.last_mut() {
            Some(last) if last.end == offset => last.end = end,
            _ => self.dirty.push(offset..end),
        }
    }

    /// Makes the changes of length durable, as far as `length`, and then the bytes in `ranges`.
    fn store(&mut self, length: Option<usize>, ranges: Vec<Range<usize>>) {
        let truncated = self.truncated.take();
        if ranges.is_empty()
            && truncated.is_none()
            && length.is_none_or(|it| it == self.durable.len())
        {
            return;
        }
        let durable = Rc::make_mut(&mut self.durable);
        if let Some(length) = length {
            durable.truncate(truncated.unwrap_or(length));
            durable.resize(length, 0);
        }
        for Range { start, end } in ranges {
            let end = end.min(durable.len()).min(self.cached.len());
            if start < end {
                durable[start..end].copy_from_slice(&self.cached[start..end]);
            }
        }
    }

    fn sync(&mut self) {
        let dirty = std::mem::take(&mut self.dirty);
        self.store(Some(self.cached.len()), dirty);
    }

    /// Takes the changed sectors, and returns those that reach the disk without a sync.
    fn draw_surviving_sectors(&mut self) -> Vec<Range<usize>> {
        let sectors = |range: Range<usize>| range.start / SECTOR..range.end.div_ceil(SECTOR);
        let sectors: BTreeSet<usize> = self.dirty.drain(..).flat_map(sectors).collect();
        // None, all, a prefix, or all but some. A WAL is useless after its first gap.
        let (kind, prefix) = (random_below(5), random_below(sectors.len() + 1));
        let survives = |(rank, _): &(usize, usize)| match kind {
            0 => false,
            1 => true,
            2 => *rank < prefix,
            3 => random_below(2) == 0,
            _ => random_below(32) != 0,
        };
        let changed = sectors.len();
        let kept = sectors.into_iter().enumerate().filter(survives);
        let kept = Vec::from_iter(kept.map(|(_, sector)| sector * SECTOR..(sector + 1) * SECTOR));
        if kept.len() < changed {
            count(if kept.is_empty() { "sectors-lost" } else { "files-torn" });
        }
        kept
    }

    fn fail_sync(&mut self) {
        let kept = self.draw_surviving_sectors();
        self.store(Some(self.cached.len()), kept);
    }

    fn lose_power(&mut self) {
        let (kept, length) = (self.draw_surviving_sectors(), self.cached.len());
        let shortest = self.truncated.unwrap_or(usize::MAX).min(self.durable.len()).min(length);
        let length = match random_below(4) {
            0 => None,
            1 => Some(shortest + random_below(length - shortest + 1) / SECTOR * SECTOR),
            _ => Some(length),
        };
        self.store(length, kept);
        self.cached = Rc::clone(&self.durable);
    }
}

/// A kind of system call.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    Read,
    /// A write, a sync, or a change to a directory.
    Change,
}

/// A fault in the next system calls. The numbers count those that succeed first.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(super) enum Trouble {
    #[default]
    None,
    /// One system call fails, whether it reads or writes.
    Error(usize),
    /// One change fails, and reads do not count.
    ChangeError(usize),
    /// No file can grow.
    Full,
    /// The process is dead, so nothing changes any more. Reads do not count.
    Death(usize),
}

/// The disk under one data directory.
pub(super) struct Disk {
    /// The directory in the real file system that this disk stands for.
    root: PathBuf,
    /// Whether the real directory exists. It is created from the model on first use.
    is_mounted: bool,
    /// Whatever is not here is a directory.
    files: BTreeMap<Inode, File>,
    last_inode: Inode,
    entries: BTreeMap<Entry, Inode>,
    durable_entries: BTreeMap<Entry, Inode>,
    /// The changes to directories that are not durable, oldest first.
    changes: Vec<Change>,
    descriptors: BTreeMap<RawFd, Inode>,
    pub(super) trouble: Trouble,
    /// The size of the disk.
    pub(super) total_bytes: u64,
    /// How much of it the data directory can take.
    pub(super) capacity: Option<u64>,
    /// The bytes written so far.
    pub(super) written_bytes: u64,
}

fn apply(entries: &mut BTreeMap<Entry, Inode>, change: &Change) {
    for (entry, inode) in change {
        match inode {
            Some(inode) => entries.insert(entry.clone(), *inode),
            None => entries.remove(entry),
        };
    }
}

fn children(entries: &BTreeMap<Entry, Inode>, dir: Inode) -> impl Iterator<Item = (&OsStr, Inode)> {
    let range = (dir, OsString::new())..(dir + 1, OsString::new());
    entries.range(range).map(|((_, name), inode)| (&**name, *inode))
}

/// The `pending` inodes, and all that are below them.
fn reachable(entries: &BTreeMap<Entry, Inode>, mut pending: Vec<Inode>) -> BTreeSet<Inode> {
    let mut found = BTreeSet::new();
    while let Some(inode) = pending.pop() {
        if found.insert(inode) {
            pending.extend(children(entries, inode).map(|(_, child)| child));
        }
    }
    found
}

/// Ends the run if the temporary file system fails.
pub(super) fn expect<T>(result: std::io::Result<T>) -> T {
    result.unwrap_or_else(|error| panic!("cannot use the temporary directory: {error}"))
}

impl Disk {
    pub(super) fn new() -> Self {
        Self {
            root: os::unused_path(),
            is_mounted: false,
            files: BTreeMap::new(),
            last_inode: ROOT,
            entries: BTreeMap::new(),
            durable_entries: BTreeMap::new(),
            changes: Vec::new(),
            descriptors: BTreeMap::new(),
            trouble: Trouble::None,
            total_bytes: 1 << 40,
            capacity: None,
            written_bytes: 0,
        }
    }

    /// A disk on which everything that this one has in its cache is durable.
    pub(super) fn duplicate(&self) -> Self {
        let synced = |File { cached, .. }: &File| File {
            cached: Rc::clone(cached),
            durable: Rc::clone(cached),
            ..File::default()
        };
        let mut copy = Self::new();
        copy.files = self.files.iter().map(|(inode, file)| (*inode, synced(file))).collect();
        (copy.entries, copy.durable_entries) = (self.entries.clone(), self.entries.clone());
        copy.last_inode = self.last_inode;
        copy
    }

    pub(super) fn root(&self) -> &Path {
        &self.root
    }

    /// Creates the real files, unless they exist. Not for use while the disk is entered.
    pub(super) fn mount(&mut self) {
        if !std::mem::replace(&mut self.is_mounted, true) {
            self.create_real(&self.root, ROOT, &mut BTreeMap::new());
        }
    }

    fn create_real(&self, path: &Path, inode: Inode, links: &mut BTreeMap<Inode, PathBuf>) {
        let Some(file) = self.files.get(&inode) else {
            expect(fs::create_dir(path));
            let children = children(&self.entries, inode);
            return children.for_each(|(name, it)| self.create_real(&path.join(name), it, links));
        };
        expect(match links.insert(inode, path.to_owned()) {
            Some(other) => fs::hard_link(other, path),
            None => fs::write(path, &*file.cached),
        });
    }

    /// Removes the real files. No process may have them open.
    pub(super) fn unmount(&mut self) {
        self.descriptors.clear();
        if std::mem::take(&mut self.is_mounted) {
            expect(fs::remove_dir_all(&self.root));
        }
    }

    /// Cuts the power. No process may have files open.
    pub(super) fn lose_power(&mut self) {
        self.unmount();
        self.files.values_mut().for_each(File::lose_power);
        let (mut lost, odds) = (BTreeSet::new(), random_below(3));
        for change in std::mem::take(&mut self.changes) {
            let names = change.iter().map(|(entry, _)| entry.clone());
            if random_below(2) < odds && !names.clone().any(|entry| lost.contains(&entry)) {
                apply(&mut self.durable_entries, &change);
            } else {
                count("entries-lost");
                lost.extend(names);
            }
        }
        self.entries = self.durable_entries.clone();
        self.forget_unreachable();
    }

    /// Writes everything back, as the operating system does in time.
    pub(super) fn write_back(&mut self) {
        self.files.values_mut().for_each(File::sync);
        (self.durable_entries, self.changes) = (self.entries.clone(), Vec::new());
    }

    fn forget_unreachable(&mut self) {
        let pending = self.changes.iter().flatten().filter_map(|(_, inode)| *inode);
        let roots = Vec::from_iter(pending.chain(self.descriptors.values().copied()).chain([ROOT]));
        let live = reachable(&self.durable_entries, roots);
        self.files.retain(|inode, _| live.contains(inode));
    }

    /// The entry that `path` names, relative to the descriptor `dir`, if its directory is on this disk.
    pub(super) fn entry_at(&self, dir: RawFd, path: &Path) -> Option<Entry> {
        let (start, path) = match path.strip_prefix(&self.root) {
            Ok(relative) => (ROOT, relative),
            Err(_) if path.is_relative() => (*self.descriptors.get(&dir)?, path),
            Err(_) => return None,
        };
        let enter = |dir, name: &OsStr| self.entries.get(&(dir, name.to_owned())).copied();
        Some((path.parent()?.iter().try_fold(start, enter)?, path.file_name()?.to_owned()))
    }

    fn inode_at(&self, dir: RawFd, path: &Path) -> Option<Inode> {
        if path == self.root {
            return Some(ROOT);
        }
        self.entries.get(&self.entry_at(dir, path)?).copied()
    }

    pub(super) fn exists(&self, entry: &Entry) -> bool {
        self.entries.contains_key(entry)
    }

    /// The names in a directory, in order.
    pub(super) fn list(&self, dir: &Path) -> Vec<String> {
        let dir = self.inode_at(libc::AT_FDCWD, dir).into_iter();
        let names = dir.flat_map(|dir| children(&self.entries, dir));
        names.map(|(name, _)| name.to_string_lossy().into_owned()).collect()
    }

    /// The content of a file as a process would read it.
    pub(super) fn read(&self, path: &Path) -> Option<Rc<Vec<u8>>> {
        Some(Rc::clone(&self.files.get(&self.inode_at(libc::AT_FDCWD, path)?)?.cached))
    }

    /// Whether a file would keep its path and its content in any power loss.
    pub(super) fn is_durable(&self, path: &Path) -> bool {
        let is_settled = |path: &Path| {
            self.entry_at(libc::AT_FDCWD, path).is_some_and(|entry| {
                !self.changes.iter().flatten().any(|(changed, _)| *changed == entry)
            })
        };
        let file = self.inode_at(libc::AT_FDCWD, path).and_then(|inode| self.files.get(&inode));
        file.is_some_and(|file| file.cached == file.durable)
            && path.ancestors().take_while(|path| *path != self.root).all(is_settled)
    }

    /// Changes existing bytes of a file on the disk and in the cache. Not for use while the disk is
    /// entered.
    pub(super) fn corrupt(&mut self, path: &Path, range: Range<usize>, change: impl Fn(u8) -> u8) {
        let inode = self.inode_at(libc::AT_FDCWD, path);
        let Some(file) = inode.and_then(|inode| self.files.get_mut(&inode)) else { return };
        for content in [&mut file.cached, &mut file.durable] {
            let bytes = Rc::make_mut(content).get_mut(range.clone()).unwrap_or_default();
            bytes.iter_mut().for_each(|byte| *byte = change(*byte));
        }
        if self.is_mounted {
            let real = expect(fs::File::options().write(true).open(path));
            expect(real.write_all_at(&file.cached[range.clone()], range.start as u64));
        }
    }

    /// The space that the files in a directory take.
    pub(super) fn used_bytes(&self, dir: &Path) -> u64 {
        let inodes = reachable(&self.entries, Vec::from_iter(self.inode_at(libc::AT_FDCWD, dir)));
        let files = inodes.iter().filter_map(|inode| self.files.get(inode));
        files.map(|file| (file.cached.len() as u64).next_multiple_of(BLOCK)).sum()
    }

    pub(super) fn free_bytes(&self) -> u64 {
        match self.capacity {
            Some(capacity) => capacity.saturating_sub(self.used_bytes(&self.root)),
            None => self.total_bytes,
        }
    }

    /// Decides whether a system call succeeds.
    pub(super) fn admit(&mut self, access: Access) -> Outcome {
        match (&mut self.trouble, access) {
            (Trouble::Death(0), Access::Change) => return Err(libc::EIO),
            (Trouble::Error(0), _) | (Trouble::ChangeError(0), Access::Change) => {
                count("io-errors");
                self.trouble = Trouble::None;
                // To SQLite, `EIO` from a read means a bad sector, and so a corrupt file.
                return Err(if access == Access::Read { libc::ETIMEDOUT } else { libc::EIO });
            }
            (Trouble::Error(left), _)
            | (Trouble::ChangeError(left) | Trouble::Death(left), Access::Change) => *left -= 1,
            _ => {}
        }
        Ok(())
    }

    pub(super) fn has_descriptor(&self, fd: RawFd) -> bool {
        self.descriptors.contains_key(&fd)
    }

    /// Decides whether a change succeeds after which the file `fd` has at least `length` bytes.
    pub(super) fn admit_length(&mut self, fd: RawFd, length: usize) -> Outcome {
        self.admit(Access::Change)?;
        let blocks = |length: usize| (length as u64).next_multiple_of(BLOCK);
        let before = self.file(fd).map_or(0, |file| file.cached.len());
        let growth = blocks(length).saturating_sub(blocks(before));
        if growth > 0 && (self.trouble == Trouble::Full || growth > self.free_bytes()) {
            count("writes-without-space");
            return Err(libc::ENOSPC);
        }
        Ok(())
    }

    fn file(&mut self, fd: RawFd) -> Option<&mut File> {
        self.files.get_mut(self.descriptors.get(&fd)?)
    }

    pub(super) fn on_open(&mut self, fd: RawFd, dir: RawFd, path: &Path) {
        match self.inode_at(dir, path) {
            Some(inode) => _ = self.descriptors.insert(fd, inode),
            None => self.on_close(fd),
        }
    }

    pub(super) fn on_close(&mut self, fd: RawFd) {
        self.descriptors.remove(&fd);
    }

    pub(super) fn on_write(&mut self, fd: RawFd, offset: usize, bytes: &[u8]) {
        self.written_bytes += bytes.len() as u64;
        self.file(fd).into_iter().for_each(|file| file.write(offset, bytes));
    }

    pub(super) fn on_resize(&mut self, fd: RawFd, length: usize) {
        self.file(fd).into_iter().for_each(|file| file.resize(length));
    }

    fn change(&mut self, change: Change) {
        apply(&mut self.entries, &change);
        self.changes.push(change);
    }

    pub(super) fn on_create(&mut self, entry: Entry, is_file: bool) {
        self.last_inode += 1;
        self.files.extend(is_file.then(|| (self.last_inode, File::default())));
        self.change(vec![(entry, Some(self.last_inode))]);
    }

    pub(super) fn on_remove(&mut self, entry: Entry) {
        self.change(vec![(entry, None)]);
    }

    /// Gives what `from` refers to the name `to`, and removes the old name unless `is_link`.
    pub(super) fn on_rename(&mut self, from: Entry, to: Entry, is_link: bool) {
        let added = (to, self.entries.get(&from).copied());
        self.change((!is_link).then_some((from, None)).into_iter().chain([added]).collect());
    }

    /// Syncs a file or a directory.
    pub(super) fn sync(&mut self, fd: RawFd) -> Outcome {
        let is_dead = self.trouble == Trouble::Death(0);
        let outcome = self.admit(Access::Change);
        match (self.file(fd), outcome) {
            (Some(file), Ok(())) => file.sync(),
            (Some(file), Err(_)) if !is_dead => {
                count("syncs-failed");
                file.fail_sync();
            }
            (None, Ok(())) => self.sync_directory(self.descriptors[&fd]),
            (_, Err(_)) => {}
        }
        outcome
    }

    fn sync_directory(&mut self, dir: Inode) {
        // A rename into or out of the directory needs the earlier changes to its other name.
        let (mut needed, mut synced, mut rest) = (BTreeSet::new(), Vec::new(), Vec::new());
        for change in std::mem::take(&mut self.changes).into_iter().rev() {
            if change.iter().any(|(entry, _)| entry.0 == dir || needed.contains(entry)) {
                needed.extend(change.iter().map(|(entry, _)| entry.clone()));
                synced.push(change);
            } else {
                rest.push(change);
            }
        }
        synced.iter().rev().for_each(|change| apply(&mut self.durable_entries, change));
        self.changes = rest.into_iter().rev().collect();
        if synced.iter().flatten().any(|(_, inode)| inode.is_none()) {
            self.forget_unreachable();
        }
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        self.unmount();
    }
}
