//! Flips bits in the pages of a copy.

use std::collections::BTreeMap;
use std::path::Path;

use quorate_sim::storage::{Context, Damage};

use super::counts::count;
use super::disk::Disk;
use super::inspection::{FILE, WAL};

const PAGE: usize = 4096;
/// The checksum at the end of a page.
const CHECKSUM: usize = 4;
// See <https://www.sqlite.org/fileformat2.html#walformat>.
const WAL_HEADER: usize = 32;
const FRAME_HEADER: usize = 24;

/// Flips a bit in the latest version of one page of the copy in `dir`, or of every page.
pub(super) fn flip_bits(disk: &mut Disk, dir: &Path, damage: Damage, context: &mut Context<'_>) {
    let [file, wal] = [FILE, WAL].map(|name| disk.read(&dir.join(name)).unwrap_or_default());
    let in_file = (0..file.len() / PAGE).map(|index| (index as u64 + 1, (FILE, index * PAGE)));
    let mut pages: BTreeMap<u64, _> = in_file.collect();
    let frames =
        wal.get(WAL_HEADER..).unwrap_or_default().as_chunks::<{ FRAME_HEADER + PAGE }>().0.iter();
    // Frames from before the WAL's last restart have another salt.
    for (index, frame) in frames.take_while(|frame| frame[8..16] == wal[16..24]).enumerate() {
        let number = frame[..4].iter().fold(0, |number, byte| number << 8 | u64::from(*byte));
        pages.insert(number, (WAL, WAL_HEADER + index * frame.len() + FRAME_HEADER));
    }
    let chosen = context.below(pages.len() as u64);
    for (rank, (name, start)) in (0..).zip(pages.into_values()) {
        if damage == Damage::File || rank == chosen {
            // Rows fill a page from its end.
            let reach =
                [1, 64, PAGE - CHECKSUM][usize::try_from(context.below(3)).unwrap_or_default()];
            let back = usize::try_from(context.below(reach as u64)).unwrap_or_default();
            let (at, bit) = (start + PAGE - CHECKSUM - 1 - back, 1 << context.below(8));
            disk.corrupt(&dir.join(name), at..at + 1, |byte| byte ^ bit);
            count("page-bits-flipped");
        }
    }
}
