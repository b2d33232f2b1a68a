//! Limits the seeds of the tests that repeat one script or profile.

use std::ops::Range;

/// The first third of `all`, rounded up, so that `cargo test` stays quick. With `QUORATE_ALL_SEEDS` in
/// the environment, as in `.ci/full`, all of them.
pub(crate) fn seeds(all: Range<u64>) -> Range<u64> {
    if std::env::var_os("QUORATE_ALL_SEEDS").is_some() {
        return all;
    }
    all.start..all.start + (all.end - all.start).div_ceil(3)
}
