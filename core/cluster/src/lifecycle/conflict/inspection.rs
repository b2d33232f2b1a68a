//! Summaries for other clusters that are waiting for row checks on local copies.

use std::collections::BTreeMap;

use crate::ids::{LinkId, LogId};
use crate::wire::{ClusterSummary, Content, MergeMessage};

#[derive(Debug)]
struct Inspection {
    request: u64,
    summary: ClusterSummary,
    /// The shards being checked, each with the index of its database in the summary.
    pending: BTreeMap<LogId, usize>,
}

/// Inspections in progress, at most one per link.
#[derive(Debug, Default)]
pub(crate) struct Inspections(BTreeMap<LinkId, Inspection>);

impl Inspections {
    pub(super) fn is_busy(&self, link: LinkId) -> bool {
        self.0.contains_key(&link)
    }

    /// Starts an inspection. Returns the response if no shard needs checking.
    pub(super) fn begin(
        &mut self,
        link: LinkId,
        request: u64,
        mut summary: ClusterSummary,
        pending: BTreeMap<LogId, usize>,
    ) -> Option<MergeMessage> {
        // `record` only raises the content, and a written shard may turn out to have no tables.
        for index in pending.values() {
            let content = &mut summary.databases[*index].content;
            if *content == Content::Written {
                *content = Content::NoTables;
            }
        }
        assert!(!self.is_busy(link), "a link has at most one inspection");
        self.0.insert(link, Inspection { request, summary, pending });
        self.finish(link)
    }

    /// Records the content of one shard. Returns the response if that was the last.
    pub(super) fn record(
        &mut self,
        link: LinkId,
        log: LogId,
        content: Content,
    ) -> Option<MergeMessage> {
        let inspection = self.0.get_mut(&link)?;
        let database = inspection.summary.databases.get_mut(inspection.pending.remove(&log)?)?;
        database.content = database.content.max(content);
        self.finish(link)
    }

    fn finish(&mut self, link: LinkId) -> Option<MergeMessage> {
        if !self.0.get(&link)?.pending.is_empty() {
            return None;
        }
        let Inspection { request, summary, .. } = self.0.remove(&link)?;
        Some(MergeMessage::Summary { id: request, summary })
    }
}
