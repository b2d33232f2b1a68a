//! The read snapshots that one copy holds. See [`crate::snapshot_read`] for the requests.
//!
//! * Every result from a snapshot is checked against the log position of its first result. The
//!   engine may therefore release a snapshot at any time without a client seeing different data.
//! * Snapshots pin SQLite's WAL, so their number, age and idle time are limited.
//! * A snapshot ends when the copy is closed, but does not depend on terms or ownership. One that
//!   the owner opens during an interactive transaction holds the state that transaction began with.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use super::api::{RequestId, ShardLimits, SnapshotAccess};
use crate::snapshot_read::{SnapshotId, SnapshotKey};
use crate::sql::{Position, Reply, RequestError, SqlError, SqlErrorKind};
use crate::time::Time;

/// How many losses are remembered, which affects only the text of an error.
const LOSSES_MAX: usize = 128;
/// When the limit is reached, a snapshot that has been idle for this long makes room for a new one.
const EVICTABLE_AFTER: Duration = Duration::from_secs(15);
const SQLITE_BUSY: i32 = 5;

#[derive(Debug)]
struct Snapshot {
    /// The position of its content; `None` until the first query has returned.
    at: Option<Position>,
    opened: Time,
    used: Time,
}

/// Why a snapshot no longer exists.
#[derive(Clone, Copy, Debug)]
enum Loss {
    TooOld(Duration),
    Idle(Duration),
    CopyClosed,
    Released,
    Unknown,
}

impl From<Loss> for RequestError {
    fn from(loss: Loss) -> Self {
        let cause = match loss {
            Loss::TooOld(limit) => &format!("reached the age limit of {} s", limit.as_secs()),
            Loss::Idle(limit) => &format!("reached the idle limit of {} s", limit.as_secs()),
            Loss::CopyClosed => "ended because the copy was restored, resynced or reopened",
            Loss::Released => "was released because the WAL grew too large or a read failed",
            Loss::Unknown => {
                let reason = crate::interruption::SNAPSHOT_UNKNOWN.to_owned();
                return Self::TransactionLost { reason };
            }
        };
        Self::TransactionLost { reason: format!("its read snapshot {cause}") }
    }
}

/// The error for a snapshot that would exceed `limit` snapshots per `scope`.
pub(crate) fn too_many_snapshots(limit: usize, scope: &str) -> RequestError {
    let message = format!(
        "too many open read transactions (the limit is {limit} per {scope}); the statement was not \
         run. Retry it after other read transactions have ended"
    );
    let kind = SqlErrorKind::Engine;
    RequestError::Sql(SqlError { kind, code: SQLITE_BUSY, message, statement: 0 })
}

/// The snapshots of one copy.
#[derive(Debug, Default)]
pub(super) struct Snapshots {
    open: BTreeMap<SnapshotKey, Snapshot>,
    /// Snapshot queries that the engine has not answered yet.
    running: BTreeMap<RequestId, SnapshotAccess>,
    /// Ended snapshots that the engine still has to release.
    to_release: Vec<SnapshotKey>,
    /// The most recent losses, for error messages.
    losses: VecDeque<(SnapshotKey, Loss)>,
}

impl Snapshots {
    pub(super) fn count(&self) -> usize {
        self.open.len()
    }

    /// Resets a snapshot's idle time and returns its position, or the reason why it is gone.
    pub(super) fn touch(
        &mut self,
        now: Time,
        key: SnapshotKey,
    ) -> Result<Option<Position>, RequestError> {
        let Some(snapshot) = self.open.get_mut(&key) else {
            let known = self.losses.iter().find(|(lost, _)| *lost == key);
            return Err(known.map_or(Loss::Unknown, |(_, loss)| *loss).into());
        };
        snapshot.used = now;
        Ok(snapshot.at)
    }

    /// Registers a query that is about to go to the engine, and returns its snapshot's key.
    pub(super) fn start_query(
        &mut self,
        now: Time,
        request: RequestId,
        access: SnapshotAccess,
        open_max: usize,
    ) -> Result<SnapshotKey, RequestError> {
        if matches!(access, SnapshotAccess::Open(_))
            && self.open.len() >= open_max
            && let Some((used, key)) = self.open.iter().map(|(key, open)| (open.used, *key)).min()
            && now.since(used) >= EVICTABLE_AFTER
        {
            self.lose(key, Loss::Idle(EVICTABLE_AFTER));
        }
        let key = match access {
            SnapshotAccess::Open(_) if self.open.len() >= open_max => {
                return Err(too_many_snapshots(open_max, "copy"));
            }
            SnapshotAccess::Open(id) => {
                self.open.insert(id.key, Snapshot { at: None, opened: now, used: now });
                id.key
            }
            SnapshotAccess::Existing(key) => self.touch(now, key).map(|_| key)?,
        };
        self.running.insert(request, access);
        Ok(key)
    }

    /// Whether `request` is a query of a snapshot that the engine has not answered yet.
    pub(super) fn is_running(&self, request: RequestId) -> bool {
        self.running.contains_key(&request)
    }

    /// Validates the reply to a query that read position `at` (`None` if the engine failed).
    /// Replies to queries outside snapshots are returned unchanged.
    pub(super) fn finish_query(
        &mut self,
        now: Time,
        request: RequestId,
        at: Option<Position>,
        mut reply: Reply,
    ) -> Reply {
        match (self.running.remove(&request), &mut reply) {
            (None, _) => {}
            (Some(SnapshotAccess::Open(id)), Reply::Done { rows, .. }) => {
                // If the snapshot has already ended, the next read reports that.
                if let Some(snapshot) = self.open.get_mut(&id.key) {
                    (snapshot.at, snapshot.used) = (at, now);
                }
                id.append_to(rows);
            }
            (Some(SnapshotAccess::Open(id)), _) => self.close(id.key),
            (
                Some(SnapshotAccess::Existing(key)),
                Reply::Failed(RequestError::TransactionLost { .. }),
            ) => self.lose(key, Loss::Released),
            (Some(SnapshotAccess::Existing(key)), _) => match self.touch(now, key) {
                Ok(pinned) if pinned == at => {}
                Ok(_) if matches!(reply, Reply::Failed(RequestError::CopyUnusable(_))) => {
                    self.close(key)
                }
                Ok(_) => {
                    self.lose(key, Loss::Released);
                    return Reply::Failed(Loss::Released.into());
                }
                Err(error) => return Reply::Failed(error),
            },
        }
        reply
    }

    pub(super) fn close(&mut self, key: SnapshotKey) {
        if self.open.remove(&key).is_some() {
            self.to_release.push(key);
        }
    }

    fn lose(&mut self, key: SnapshotKey, loss: Loss) {
        self.close(key);
        self.losses.push_front((key, loss));
        self.losses.truncate(LOSSES_MAX);
    }

    /// Ends the snapshots that cannot continue. Returns all that the engine must now release.
    pub(super) fn expire(
        &mut self,
        now: Time,
        copy_is_open: bool,
        limits: &ShardLimits,
    ) -> Vec<SnapshotKey> {
        // A snapshot is not idle while it is being read.
        for access in self.running.values() {
            let (SnapshotAccess::Open(SnapshotId { key, .. }) | SnapshotAccess::Existing(key)) =
                access;
            if let Some(snapshot) = self.open.get_mut(key) {
                snapshot.used = now;
            }
        }
        let ended = self.open.iter().filter_map(|(key, snapshot)| {
            let (deadline, loss) = snapshot.expiry(limits);
            if copy_is_open {
                (now >= deadline).then_some((*key, loss))
            } else {
                Some((*key, Loss::CopyClosed))
            }
        });
        for (key, loss) in ended.collect::<Vec<_>>() {
            self.lose(key, loss);
        }
        std::mem::take(&mut self.to_release)
    }

    pub(super) fn next_expiry(&self, limits: &ShardLimits) -> Option<Time> {
        self.open.values().map(|snapshot| snapshot.expiry(limits).0).min()
    }
}

impl Snapshot {
    fn expiry(&self, limits: &ShardLimits) -> (Time, Loss) {
        let (age_max, idle_max) = (limits.interactive_timeout, limits.abandoned_timeout);
        let (old, idle) = (self.opened + age_max, self.used + idle_max);
        if old <= idle { (old, Loss::TooOld(age_max)) } else { (idle, Loss::Idle(idle_max)) }
    }
}
