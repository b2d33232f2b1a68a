//! Orders of operators for a whole copy in the place of one that is in order.
//!
//! The copy goes on serving until its successor is there, so that nothing of its state tells whether the
//! order was carried out: the generation does, and what is kept here of an order that came to nothing.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::ids::{Generation, LogId};
use crate::time::Time;

/// An order lapses after so long in which this node could have taken a copy, and no server could give
/// one: none need ever hold as much, and one that came much later would serve it unexpectedly.
const ORDERED: Duration = Duration::from_secs(30);

/// What has become of an order for a whole copy in the place of one that is in order.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum CopyOrder {
    /// It stands: the copy is fetched when it is its turn and a server can give one.
    Stands,
    /// It came to nothing, for this reason, and the copy is still the one that it was.
    Failed(String),
}

/// What a node says of a copy of its own to those who ask it, beside what it tells all.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct OwnCopy {
    /// The copy that is live: another one after each whole copy that was fetched.
    pub generation: Option<Generation>,
    /// The last order for another one, unless that was carried out.
    pub order: Option<CopyOrder>,
}

/// An order that stands.
#[derive(Debug)]
struct Standing {
    lapses: Time,
    /// What the last server that was asked has said.
    refused: Option<String>,
}

/// The orders of a node.
#[derive(Default, Debug)]
pub(super) struct Orders {
    standing: BTreeMap<LogId, Standing>,
    /// Those that came to nothing, and why.
    failed: BTreeMap<LogId, String>,
}

impl Orders {
    pub(super) fn give(&mut self, log: LogId, now: Time) {
        self.failed.remove(&log);
        self.standing.insert(log, Standing { lapses: now + ORDERED, refused: None });
    }

    pub(super) fn stands(&self, log: LogId) -> bool {
        self.standing.contains_key(&log)
    }

    /// It is carried out, or what it was about is gone.
    pub(super) fn end(&mut self, log: LogId) {
        self.standing.remove(&log);
        self.failed.remove(&log);
    }

    /// It comes to nothing. Answers whether there was one.
    pub(super) fn fail(&mut self, log: LogId, reason: &str) -> bool {
        let stood = self.standing.remove(&log).is_some();
        if stood {
            self.failed.insert(log, reason.to_owned());
        }
        stood
    }

    /// A server gives no copy, or not to the end.
    pub(super) fn refused(&mut self, log: LogId, reason: &str) {
        if let Some(order) = self.standing.get_mut(&log) {
            order.refused = Some(reason.to_owned());
        }
    }

    /// Its time begins anew.
    pub(super) fn renew(&mut self, log: LogId, now: Time) {
        if let Some(order) = self.standing.get_mut(&log) {
            order.lapses = now + ORDERED;
        }
    }

    /// Why it lapses, if it does.
    pub(super) fn lapses(&self, log: LogId, now: Time) -> Option<String> {
        let order = self.standing.get(&log).filter(|order| order.lapses <= now)?;
        let none = "no other server holds as much as this copy".to_owned();
        Some(order.refused.clone().unwrap_or(none) + ": the order lapses")
    }

    pub(super) fn of(&self, log: LogId) -> Option<CopyOrder> {
        let failed = || self.failed.get(&log).cloned().map(CopyOrder::Failed);
        if self.stands(log) { Some(CopyOrder::Stands) } else { failed() }
    }
}
