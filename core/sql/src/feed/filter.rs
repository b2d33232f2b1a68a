//! Selects the events of some tables, and keeps the ends of their transactions marked.

use super::is_selected;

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
