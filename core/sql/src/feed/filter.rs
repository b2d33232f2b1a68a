//! Selects the events of some tables, and keeps the ends of their transactions marked.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::record::decode_answer;
use super::{FeedError, FeedPosition, FeedQuery, is_selected};
use crate::{Consistency, Op, Reply};

/// Asks whether a consumer of some tables can continue after events that are no longer kept. It can if
/// none of them was of its tables. The query fails if the feed does not capture one of those.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SkipQuery {
    /// The consumer's tables.
    pub tables: Arc<[String]>,
    /// The consumer's position, if it has one.
    pub after: Option<FeedPosition>,
}

impl SkipQuery {
    /// The operation that asks this.
    #[must_use]
    pub fn read(self, consistency: Consistency) -> Op {
        Op::ReadFeed(consistency, FeedQuery::Skip(Box::new(self)))
    }

    /// Takes the reply to [`Self::read`], and returns the position from which to continue. `None` if
    /// the consumer has lost events, or if there are none to skip.
    ///
    /// # Errors
    /// The read has failed.
    pub fn on_reply(reply: Reply) -> Result<Option<FeedPosition>, FeedError> {
        Ok(decode_answer(&reply.into_rows()?)?)
    }
}

/// Passes on the events of some tables. It holds back each until it is known whether another of the
/// same transaction follows.
#[derive(Debug)]
pub struct TableFilter<T> {
    tables: Vec<String>,
    held: Option<T>,
}

impl<T> TableFilter<T> {
    /// A filter for these tables. Without any, it passes everything at once.
    #[must_use]
    pub fn new(tables: Vec<String>) -> Self {
        Self { tables, held: None }
    }

    /// The names of the tables whose events pass. If it is empty, all events do.
    #[must_use]
    pub fn tables(&self) -> &[String] {
        &self.tables
    }

    /// Whether an event is being held back. The consumer must not be given a later position then.
    #[must_use]
    pub fn is_holding(&self) -> bool {
        self.held.is_some()
    }

    /// Forgets the held event, because the consumer begins again.
    pub fn reset(&mut self) {
        self.held = None;
    }

    /// Whether an event of this [table](super::Change::table) is selected.
    #[must_use]
    pub fn selects(&self, table: Option<&str>) -> bool {
        table.map_or(self.tables.is_empty(), |table| is_selected(&self.tables, table))
    }

    /// Takes the next event of the feed, or `None` for one that is not [selected](Self::selects).
    /// Returns the events to deliver, each with whether it is the last selected of its transaction.
    pub fn push(
        &mut self,
        event: Option<T>,
        is_last: bool,
    ) -> impl Iterator<Item = (T, bool)> + use<T> {
        let earlier = event.and_then(|event| self.held.replace(event));
        let latest = self.held.take_if(|_| is_last || self.tables.is_empty());
        earlier.map(|event| (event, false)).into_iter().chain(latest.map(|event| (event, is_last)))
    }
}
