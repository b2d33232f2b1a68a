//! The audit log: who has changed or downloaded what, and who was refused.
//!
//! Actions and refusals have separate rate limits, so that a flood of refusals hides no action. A
//! line reports how many of its kind were left out before it.

use std::fmt::Display;
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use quorate_net::Source;
use tracing::{info, warn};

use super::Principal;
use super::rate_limit::FailureLimiter;

/// The average time between two lines of each kind. A burst may use 30 s of that at once.
const ACTION_INTERVAL: Duration = Duration::from_millis(10);
const REFUSAL_INTERVAL: Duration = Duration::from_millis(50);
const REFUSAL_INTERVAL_PER_ADDRESS: Duration = Duration::from_secs(1);
/// A longer detail is truncated.
const DETAIL_BYTES_MAX: usize = 1000;

/// Writes a node's audit lines.
#[derive(Default)]
pub(crate) struct Audit {
    actions: FailureLimiter<()>,
    /// Keyed by address, and by `None` for all of them together.
    refusals: FailureLimiter<Option<Source>>,
    skipped_actions: AtomicU64,
    skipped_refusals: AtomicU64,
}

impl Audit {
    /// Logs an administrative action. Call this before the action starts, because the client may
    /// disconnect before it ends. `detail` must contain no secret and no line break.
    pub(crate) fn action(&self, principal: &Principal, event: &str, detail: impl Display) {
        let is_logged = self.actions.count((), ACTION_INTERVAL, Instant::now()).is_ok();
        let Some(skipped) = count_line(&self.skipped_actions, is_logged) else { return };
        let (by, address, detail) = (principal.name(), principal.address, truncated(detail));
        info!(by, %address, %detail, skipped, "audit: {event}");
    }

    /// Logs a failed login or a denial. `by` is the client's name, if that is known.
    pub(super) fn refusal(
        &self,
        (by, address): (Option<&str>, IpAddr),
        event: &str,
        detail: impl Display,
    ) {
        let Some(skipped) = self.admit_refusal(address, Instant::now()) else { return };
        warn!(by, %address, detail = truncated(detail), skipped, "audit: {event}");
    }

    fn admit_refusal(&self, address: IpAddr, now: Instant) -> Option<Option<u64>> {
        let own = self.refusals.count(Some(address.into()), REFUSAL_INTERVAL_PER_ADDRESS, now);
        let is_logged = own.and_then(|()| self.refusals.count(None, REFUSAL_INTERVAL, now)).is_ok();
        count_line(&self.skipped_refusals, is_logged)
    }
}

/// For a line that is logged, returns the number that were skipped before it, unless that is 0.
fn count_line(skipped: &AtomicU64, is_logged: bool) -> Option<Option<u64>> {
    if !is_logged {
        skipped.fetch_add(1, Ordering::Relaxed);
        return None;
    }
    Some(Some(skipped.swap(0, Ordering::Relaxed)).filter(|count| *count > 0))
}

fn truncated(detail: impl Display) -> String {
    let mut text = detail.to_string();
    text.truncate(text.floor_char_boundary(DETAIL_BYTES_MAX));
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flood_from_one_address_is_counted_and_hides_no_other_address() {
        let (audit, now) = (Audit::default(), Instant::now());
        let logged = (0..1000).filter_map(|_| audit.admit_refusal([10, 0, 0, 1].into(), now));
        assert_eq!(logged.count(), 30);
        assert_eq!(audit.admit_refusal([10, 0, 0, 2].into(), now), Some(Some(970)));
        assert_eq!(audit.admit_refusal([10, 0, 0, 2].into(), now), Some(None));
    }
}
