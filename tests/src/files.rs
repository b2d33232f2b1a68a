//! The files of a node, and small disks to put them on.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::node::Node;

/// The entries of `dir`, sorted. Empty if `dir` is not a readable directory.
pub fn list_dir(dir: impl AsRef<Path>) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let mut paths: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
    paths.sort();
    paths
}

/// All files under `dir`, recursively.
pub fn files_under(dir: &Path) -> Vec<PathBuf> {
    let expand = |path: PathBuf| if path.is_dir() { files_under(&path) } else { vec![path] };
    list_dir(dir).into_iter().flat_map(expand).collect()
}

/// Copies a directory recursively.
pub fn copy_dir(from: &Path, to: &Path) {
    let status = Command::new("cp").arg("-RT").args([from, to]).status();
    assert!(status.is_ok_and(|status| status.success()), "failed to copy {}", from.display());
}

impl Node {
    /// The directories of all copies, `shards/LOG/GENERATION`, including incomplete ones.
    pub fn copy_dirs(&self) -> Vec<PathBuf> {
        list_dir(self.data.join("shards")).into_iter().flat_map(list_dir).collect()
    }

    /// The directories of the archived copies of `demo`, oldest first.
    pub fn archived_copies(&self) -> Vec<PathBuf> {
        list_dir(self.data.join("backup/databases/demo"))
    }
}

/// A small tmpfs, unmounted when dropped.
#[derive(Debug)]
pub struct SmallDisk(PathBuf);

impl SmallDisk {
    /// Mounts the disk at `path`.
    pub fn mount(path: &Path, megabytes: u64) -> Self {
        fs::create_dir_all(path).expect("a directory");
        let options = format!("size={megabytes}m,mode=700");
        let args = ["-t", "tmpfs", "-o", &options, "quorate-test"];
        let mounted = Command::new("mount").args(args).arg(path).status();
        assert!(mounted.is_ok_and(|s| s.success()), "this test mounts a tmpfs: run it as root");
        Self(path.to_owned())
    }

    /// Uses up all free space.
    pub fn fill(&self) {
        let file = self.0.join("lost+found");
        let _ = fs::write(&file, vec![1; 8 << 20]);
        let full = fs::write(self.0.join("more"), vec![1; 64 << 10]);
        let _ = fs::remove_file(self.0.join("more"));
        assert!(full.is_err(), "the disk must be full");
    }

    /// Uses up all free space except `left` bytes.
    pub fn fill_except(&self, left: u64) {
        let filler_bytes = self.space().0.saturating_sub(left);
        let filler_bytes = usize::try_from(filler_bytes).expect("a small disk");
        let filler =
            fs::OpenOptions::new().create(true).append(true).open(self.0.join("lost+found"));
        let written = filler
            .and_then(|mut file| std::io::Write::write_all(&mut file, &vec![1; filler_bytes]));
        // Another writer may have taken some of the space since it was measured.
        let is_full = |error: &std::io::Error| error.kind() == std::io::ErrorKind::StorageFull;
        if left > 0 || !written.as_ref().is_err_and(is_full) {
            written.expect("the filler file is written");
        }
    }

    /// Changes the size of the disk.
    pub fn resize(&self, megabytes: u64) {
        let options = format!("remount,size={megabytes}m");
        let resized = Command::new("mount").args(["-o", &options]).arg(&self.0).status();
        assert!(resized.is_ok_and(|status| status.success()), "failed to resize the tmpfs");
    }

    /// The free and total bytes.
    pub fn space(&self) -> (u64, u64) {
        let disk = rustix::fs::statvfs(&self.0).expect("a file system");
        (disk.f_bavail * disk.f_frsize, disk.f_blocks * disk.f_frsize)
    }

    /// Releases the space that was used up.
    pub fn free(&self) {
        fs::remove_file(self.0.join("lost+found")).expect("removed");
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(&self.0).status();
    }
}
