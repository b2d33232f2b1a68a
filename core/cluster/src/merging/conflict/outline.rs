//! Finds out whether a joining server's copy is an older state of the other cluster's.
//!
//! The logs of two clusters say nothing about each other, and neither do sizes or clocks: a database
//! that was created a minute ago may have one row. Only the content is evidence. The joiner's host
//! *outlines* each copy, and the other cluster's checks that its own has all of that. Both read whole
//! files, so the results are kept, and no summary waits for them.
//!
//! A result names the last entry of the outlined copy. A later write therefore makes it void, also one
//! that commits during sealing. Test: `write_after_the_comparison_cancels_the_merge`.

use std::collections::BTreeMap;

use super::inspection::content_of;
use crate::Output;
use crate::configuration::Configuration;
use crate::ids::{DatabaseId, Generation, Index, LinkId, LogId};
use crate::lifecycle::LifecycleContext;
use crate::version::ClusterVersion;
use crate::wire::{ClusterSummary, Comparison, Content, Outline, PACKET_BYTES_MAX, ShardOutline};

/// The most bytes of outlines in one request, which must fit in a packet. They grow with the schema.
const REQUEST_BYTES_MAX: usize = PACKET_BYTES_MAX / 2;

/// For each local database, whether the other cluster has all of its content. One is missing while
/// that is unknown.
pub(super) type Superseded = BTreeMap<DatabaseId, bool>;

#[derive(Debug)]
enum Progress {
    Reading,
    Done(Outline),
    Unreadable,
}

/// The outlines of the joiner's own copies.
#[derive(Debug, Default)]
pub(crate) struct Outlines(BTreeMap<LogId, Progress>);

impl Outlines {
    pub(crate) fn record(&mut self, log: LogId, outline: Option<Outline>) {
        self.0.insert(log, outline.map_or(Progress::Unreadable, Progress::Done));
    }

    /// Judges the databases whose names are in `remote`. Also returns the outlines for the next request.
    pub(super) fn evaluate(
        &mut self,
        cx: &mut LifecycleContext,
        config: &Configuration,
        remote: &ClusterSummary,
    ) -> (Superseded, Vec<ShardOutline>) {
        let (mut superseded, mut request, mut bytes) = (Superseded::new(), Vec::new(), 0);
        let results = BTreeMap::from_iter(remote.comparisons.iter().map(|it| (it.log, it)));
        let names =
            remote.databases.iter().filter_map(|db| config.databases.similar_name(&db.name));
        for name in names {
            let (database, mut verdicts) = (&config.databases[name], Vec::new());
            for (shard, log) in database.shards.iter().map(|(name, shard)| (name, shard.log)) {
                let outline = match self.current(cx, log) {
                    Ok(outline) => outline,
                    Err(verdict) => {
                        verdicts.push(verdict);
                        continue;
                    }
                };
                bytes += outline.digest.len();
                if bytes > REQUEST_BYTES_MAX {
                    verdicts.push(Some(false));
                    continue;
                }
                let result = results.get(&log).filter(|result| result.at == outline.at);
                verdicts.push(result.map(|result| result.is_included));
                let (database, shard) = (name.to_owned(), shard.clone());
                request.push(ShardOutline { database, shard, log, outline });
            }
            if verdicts.contains(&Some(false)) || !verdicts.contains(&None) {
                superseded.insert(database.id, !verdicts.contains(&Some(false)));
            }
        }
        (superseded, request)
    }

    /// The outline of the copy as it is now, or else the verdict that follows without one. Has the host
    /// make one if necessary.
    fn current(&mut self, cx: &mut LifecycleContext, log: LogId) -> Result<Outline, Option<bool>> {
        match content_of(cx, log) {
            Content::NeverWritten => return Err(Some(true)),
            Content::Unknown => return Err(None),
            // The other cluster has the same version, and may run a release that cannot compare.
            _ if cx.identity.cluster_version < ClusterVersion::SAFE_DEFAULTS => {
                return Err(Some(false));
            }
            _ => {}
        }
        let copy = cx.replicas.replica(log).and_then(|it| Some((it.written, it.generation?)));
        let (written, live) = copy.ok_or(None)?;
        match self.0.get(&log) {
            Some(Progress::Done(outline)) if outline.at == written => return Ok(outline.clone()),
            Some(Progress::Unreadable) => return Err(Some(false)),
            Some(Progress::Reading) => {}
            Some(Progress::Done(_)) | None => {
                self.0.insert(log, Progress::Reading);
                cx.out.push_back(Output::Outline { log, live });
            }
        }
        Err(None)
    }
}

#[derive(Debug)]
struct Check {
    /// The peer's log and its last entry, and the local files with which that is compared.
    subject: (LogId, Index, Generation),
    is_included: Option<bool>,
}

/// The comparisons of local copies with the outlines of peers. There is one per link and local log,
/// which bounds the reads that a peer can cause.
#[derive(Debug, Default)]
pub(crate) struct Comparisons(BTreeMap<(LinkId, LogId), Check>);

impl Comparisons {
    /// The result for `asked`, if it is known. Otherwise starts the comparison.
    pub(super) fn poll(
        &mut self,
        cx: &mut LifecycleContext,
        config: &Configuration,
        link: LinkId,
        asked: ShardOutline,
    ) -> Option<Comparison> {
        let result = |is_included| Comparison { log: asked.log, at: asked.outline.at, is_included };
        let database = config.databases.similar_name(&asked.database);
        let Some(shard) = database.and_then(|name| config.shard(name, &asked.shard)) else {
            return Some(result(false));
        };
        let log = shard.shard.log;
        let live = cx.replicas.replica(log).filter(|it| it.is_open && it.is_online)?.generation?;
        let subject = (asked.log, asked.outline.at, live);
        match self.0.get(&(link, log)) {
            Some(check) if check.subject == subject => check.is_included.map(result),
            Some(Check { is_included: None, .. }) => None,
            _ => {
                self.0.insert((link, log), Check { subject, is_included: None });
                let digest = asked.outline.digest.clone();
                cx.out.push_back(Output::Compare { link, log, live, digest });
                None
            }
        }
    }

    pub(crate) fn record(&mut self, link: LinkId, log: LogId, is_included: bool) {
        self.0.entry((link, log)).and_modify(|check| check.is_included = Some(is_included));
    }

    pub(crate) fn link_down(&mut self, link: LinkId) {
        self.0.retain(|(other, _), _| *other != link);
    }
}
