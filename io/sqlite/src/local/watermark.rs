//! The file in which the applications of a machine keep their [`Watermark`]. The node only creates it.

use std::fs::{self, File};
use std::io::{Result, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::SeqCst;

use quorate_raft::time::Time;
use quorate_shard::Watermark;
use quorate_sql::Observation;

use super::{offer, system};
use crate::ffi::shared_words::SharedWords;

const PREFIX: &str = "watermark-";
const NEWEST: usize = 0;
const FENCE: usize = 1;

/// The file holds a time since the boot, so each boot has its own.
fn path(directory: &Path) -> Result<PathBuf> {
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id")?;
    Ok(directory.join(format!("{PREFIX}{}", boot.trim())))
}

/// Creates the file unless it exists, and removes those of earlier boots.
pub fn prepare(directory: &Path, group: u32) -> Result<()> {
    let path = path(directory)?;
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with(PREFIX) && entry.path() != path {
            fs::remove_file(entry.path())?;
        }
    }
    let mut file = File::options().append(true).create(true).open(&path)?;
    // Not a hole, which a full disk could not fill.
    let empty = [0; 16];
    if file.metadata()?.len() < empty.len() as u64 {
        file.write_all(&empty)?;
    }
    offer::share(&path, group, 0o660)
}

pub(super) struct WatermarkFile {
    file: File,
    words: SharedWords,
}

impl WatermarkFile {
    pub(super) fn open(directory: &Path) -> Result<Self> {
        let file = File::options().read(true).write(true).open(path(directory)?)?;
        Ok(Self { words: SharedWords::map(&file, 2, true)?, file })
    }

    pub(super) fn is_deleted(&self) -> bool {
        !self.file.metadata().is_ok_and(|it| it.nlink() > 0)
    }

    pub(super) fn get(&self) -> Watermark {
        let newest = self.words.load(NEWEST);
        Watermark { newest, fence: Time(self.words.load(FENCE)) }
    }

    pub(super) fn record(&self, seen: Observation) {
        loop {
            let old = self.get();
            let new = old.after(seen, system::now());
            if new == old {
                return;
            }
            self.words.word(FENCE).fetch_max(new.fence.0, SeqCst);
            if self
                .words
                .word(NEWEST)
                .compare_exchange(old.newest, new.newest, SeqCst, SeqCst)
                .is_ok()
            {
                return;
            }
        }
    }
}
