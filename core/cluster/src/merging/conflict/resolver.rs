//! Tracks the other clusters of the group and the plan to give way to one of them.
//!
//! A plan is never final. Each run of the coordinator compares the current local summary with the
//! latest remote one, and so makes, confirms or drops it. A plan that is not confirmed in time
//! expires, as does an operator's request that is not renewed. An interrupted merge therefore
//! needs no cleanup: the cluster resumes normal service once nothing keeps the plan alive.
//!
//! There is at most one plan. This file is a plain state machine that sends and proposes nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use super::outline::{Comparisons, Outlines, Superseded};
use super::policy::{self, Decision, Replacements};
use crate::MergeError;
use crate::ids::{ClusterId, ConfigVersion, DatabaseId, Index, LogId, NodeId, Term};
use crate::time::Time;
use crate::wire::{ClusterSummary, Content, MergeMode};
use crate::{SeedSourceKind, SeedSourceState, View};

/// A cluster first seen this soon after the process started was met during start-up.
const STARTUP: Duration = Duration::from_secs(10);
/// No written database is archived automatically later than this after the process started.
const STARTUP_DEADLINE: Duration = Duration::from_secs(60);
/// An operator's request lapses unless it is repeated within this time.
const REQUEST_LEASE: Duration = Duration::from_secs(15);
/// How long a summary is awaited, and how long a plan survives without being confirmed.
const SUMMARY_TIMEOUT: Duration = Duration::from_secs(4);
/// An operator's request fails if no comparison succeeds in this time, which allows for asking
/// three servers in vain.
const COMPARISON_TIMEOUT: Duration = SUMMARY_TIMEOUT.saturating_mul(3);
/// The interval between summary requests to one cluster.
const SUMMARY_INTERVAL: Duration = Duration::from_millis(500);
/// A cluster that shrinks automatically in order to merge readmits its servers after this time.
const SHRINK_TIMEOUT: Duration = Duration::from_secs(15);

/// The decision to dissolve into another cluster. It is bound to the database ids on both sides, so
/// that dropping and recreating a database under the same name makes it a different plan.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct MergePlan {
    pub into: ClusterId,
    replacements: Replacements,
}

impl MergePlan {
    /// The local databases to archive. All others are imported.
    pub(crate) fn archived(&self) -> BTreeSet<DatabaseId> {
        self.replacements.keys().copied().collect()
    }
}

#[derive(Debug)]
struct ActivePlan {
    plan: MergePlan,
    /// When a comparison last produced this plan, and the request id of the summary it used.
    confirmed: (Time, u64),
    /// Since when other servers are being removed and kept out.
    shrinking: Option<Time>,
}

/// An operator's request for a merge. The host repeats it for as long as the operator waits.
#[derive(Debug)]
struct MergeRequest {
    into: ClusterId,
    expires: Time,
    /// The result of the first comparison. The request fails if a later one differs.
    replacements: Option<Replacements>,
    /// Why the merge was cancelled, until the next renewal reports it.
    failure: Option<MergeError>,
}

/// The exchange of summaries with one other cluster.
#[derive(Debug, Default)]
struct Remote {
    first_seen: Time,
    next_request: Time,
    /// The request in flight: its id, and the oldest configuration version accepted in response.
    in_flight: Option<(u64, ConfigVersion)>,
    /// The latest summary, and the id of the request that it answered.
    summary: Option<(u64, ClusterSummary)>,
    /// The server to ask instead of the coordinator, which may hold no copy.
    source: Option<(NodeId, SocketAddr)>,
    /// The sender of `summary`, if it did not know the content of every database.
    incomplete_from: Option<NodeId>,
    /// Whether the last comparison lacked a summary, or the content of a database.
    undecided: bool,
}

/// The state of conflict resolution. None of it is durable: a restart cancels any plan whose
/// dissolution is not yet in the log.
#[derive(Debug, Default)]
pub(crate) struct Resolver {
    pub outlines: Outlines,
    /// The comparisons that other clusters have requested from this node.
    pub comparisons: Comparisons,
    /// When this process started.
    started: Time,
    /// The logs that were in the data directory then.
    pub(super) logs_at_start: BTreeSet<LogId>,
    met_at_startup: BTreeSet<ClusterId>,
    /// Clusters met during start-up that did not qualify then. Content that they gain later does not
    /// count. Test: `a_cluster_that_lacks_rows_does_not_win_even_if_it_gains_them_later`.
    declined: BTreeSet<ClusterId>,
    /// Automatic shrinking is tried once, because it interrupts service on the removed servers.
    shrink_failed: bool,
    /// The last configuration change proposed in preparation for the merge.
    pub(super) proposal: Option<(Index, Term)>,
    remotes: BTreeMap<ClusterId, Remote>,
    request: Option<MergeRequest>,
    active: Option<ActivePlan>,
}

impl Resolver {
    pub(crate) fn new(started: Time, logs_at_start: BTreeSet<LogId>) -> Self {
        Self { started, logs_at_start, ..Self::default() }
    }

    /// Records that a peer has reported `cluster`. A cluster that is met after start-up may be the
    /// other side of a partition, during which this server has served its own clients.
    /// Test: `a_server_that_meets_the_cluster_after_startup_keeps_its_data`.
    pub(crate) fn on_contact(&mut self, now: Time, cluster: Option<ClusterId>) {
        if now.since(self.started) <= STARTUP {
            self.met_at_startup.extend(cluster);
        }
    }

    pub(super) fn met_during_startup(&self, now: Time, cluster: ClusterId) -> bool {
        self.met_at_startup.contains(&cluster) && now.since(self.started) <= STARTUP_DEADLINE
    }

    /// Whether a merge at start-up that archives databases is planned, or may still be once a
    /// server that the node was told to join responds.
    pub(crate) fn may_archive_at_startup(&self, cx: &View) -> bool {
        let (options, uptime) = (cx.options, cx.now.since(self.started));
        let has_other_seed = options.seeds.iter().any(|addr| *addr != options.addresses.node);
        let has_join_target = options.seed_sources.iter().any(|it| {
            it.kind == SeedSourceKind::Join
                && (has_other_seed || it.state == SeedSourceState::Pending)
        });
        let is_comparing =
            self.remotes.iter().any(|(id, it)| it.undecided && self.met_at_startup.contains(id));
        let config = cx.cluster_config;
        options.join.auto_archive
            && config.is_some_and(|it| it.never_had_other_members() && !it.databases.is_empty())
            && ((self.active.is_some() || is_comparing) && uptime <= STARTUP_DEADLINE
                || has_join_target && self.declined.is_empty() && uptime <= STARTUP)
    }

    /// Starts or renews an operator's request, or reports why the previous one failed.
    pub(super) fn request(&mut self, now: Time, into: ClusterId) -> Result<(), MergeError> {
        let replacements = match self.request.take().filter(|r| r.into == into && now < r.expires) {
            Some(MergeRequest { failure: Some(failure), .. }) => return Err(failure),
            Some(request) => request.replacements,
            // A new request starts from a fresh summary, and replaces any automatic plan.
            None => {
                self.remotes.remove(&into);
                self.active = None;
                None
            }
        };
        let expires = now + REQUEST_LEASE;
        self.request = Some(MergeRequest { into, expires, replacements, failure: None });
        Ok(())
    }

    /// The cluster that an operator wants this one to merge into.
    pub(crate) fn requested(&self, now: Time) -> Option<ClusterId> {
        self.request.as_ref().filter(|r| now < r.expires && r.failure.is_none()).map(|r| r.into)
    }

    /// Reports an obstacle to the plan. A single server acting automatically keeps retrying;
    /// otherwise the plan is cancelled and removed servers may rejoin.
    pub(crate) fn fail(&mut self, error: MergeError) {
        let Some(active) = &self.active else { return };
        self.shrink_failed |= active.shrinking.is_some();
        let request = self.request.as_mut().filter(|request| request.into == active.plan.into);
        if request.is_some() || active.shrinking.is_some() {
            self.active = None;
        }
        if let Some(request) = request {
            request.failure = Some(error);
        }
    }

    pub(crate) fn plan(&self) -> Option<&MergePlan> {
        self.active.as_ref().map(|active| &active.plan)
    }

    /// Whether servers must be kept from joining, because the cluster is shrinking to one.
    pub(crate) fn is_shrinking(&self) -> bool {
        self.active.as_ref().is_some_and(|active| active.shrinking.is_some())
    }

    /// Whether the plan holds at `now` according to a summary requested after request `after`.
    pub(crate) fn is_confirmed(&self, now: Time, after: u64) -> bool {
        self.active.as_ref().is_some_and(|a| a.confirmed.0 == now && a.confirmed.1 > after)
    }

    /// Whether the first comparison with `cluster` is pending. A plain import would be rejected for
    /// its conflicting names meanwhile, and report a split that the plan is about to resolve.
    pub(crate) fn is_comparing(&self, now: Time, cluster: ClusterId) -> bool {
        let remote = self.remotes.get(&cluster);
        remote.is_some_and(|r| r.undecided && now.since(r.first_seen) < SUMMARY_TIMEOUT)
    }

    /// Drops expired state, and all state about clusters that are no longer candidates.
    pub(super) fn expire(&mut self, now: Time, is_candidate: impl Fn(ClusterId) -> bool) {
        self.remotes.retain(|cluster, _| is_candidate(*cluster));
        if self.request.take_if(|request| now >= request.expires).is_some() {
            self.active = None;
        }
        let Some(active) = &self.active else { return };
        let stuck = self.request.is_none()
            && active.shrinking.is_some_and(|since| now.since(since) > SHRINK_TIMEOUT);
        self.shrink_failed |= stuck;
        let is_unconfirmed = now.since(active.confirmed.0) > SUMMARY_TIMEOUT;
        if stuck || is_unconfirmed || !is_candidate(active.plan.into) {
            self.active = None;
        }
    }

    /// The server of `cluster` to request a summary from, if a request is due.
    pub(super) fn poll_source(
        &mut self,
        now: Time,
        cluster: ClusterId,
        coordinator: (NodeId, SocketAddr),
    ) -> Option<(NodeId, SocketAddr)> {
        let remote = self.remotes.get_mut(&cluster).filter(|remote| now >= remote.next_request)?;
        // The last request was not answered, or none could be sent for as long. Discard the
        // summary, so that it stops confirming the plan, and move on to another server.
        let unreachable = now.since(remote.next_request) > SUMMARY_TIMEOUT;
        if remote.in_flight.take().is_some() || unreachable {
            remote.source = remote.source.and_then(|(node, _)| remote.server_after(node));
            remote.summary = None;
            remote.next_request = now;
        }
        Some(remote.source.unwrap_or(coordinator))
    }

    pub(super) fn on_sent(&mut self, now: Time, to: ClusterId, id: u64, version: ConfigVersion) {
        if let Some(remote) = self.remotes.get_mut(&to) {
            remote.in_flight = Some((id, version));
            remote.next_request = now + SUMMARY_TIMEOUT;
        }
    }

    pub(super) fn on_summary(&mut self, now: Time, from: NodeId, id: u64, summary: ClusterSummary) {
        let Some(remote) = self.remotes.get_mut(&summary.cluster) else { return };
        let Some((_, version)) = remote.in_flight.take_if(|(req, _)| *req == id) else { return };
        remote.next_request = now + SUMMARY_INTERVAL;
        // The sender lags behind its cluster, and may describe databases that have been dropped.
        // Ask the coordinator next.
        if summary.version < version {
            (remote.source, remote.summary) = (None, None);
            return;
        }
        let incomplete = summary.databases.iter().any(|db| db.content == Content::Unknown);
        remote.summary = Some((id, summary));
        remote.incomplete_from = incomplete.then_some(from);
    }

    pub(super) fn summary(&self, cluster: ClusterId) -> Option<&ClusterSummary> {
        self.remotes.get(&cluster)?.summary.as_ref().map(|(_, summary)| summary)
    }

    /// Compares `local` with the last summary of `cluster`, and makes, confirms or drops the plan.
    pub(super) fn compare(
        &mut self,
        now: Time,
        cluster: ClusterId,
        mut local: ClusterSummary,
        superseded: &Superseded,
    ) {
        let multi_server = local.servers.len() > 1;
        if matches!(local.mode, MergeMode::Starting { .. }) && self.declined.contains(&cluster) {
            local.mode = MergeMode::Established;
        } else if local.mode == MergeMode::Established && multi_server && self.shrink_failed {
            local.mode = MergeMode::Disabled;
        }
        if !policy::could_give_way(&local) {
            self.remotes.remove(&cluster);
            self.active.take_if(|active| active.plan.into == cluster);
            return;
        }
        let new = || Remote { first_seen: now, next_request: now, ..Remote::default() };
        let remote = self.remotes.entry(cluster).or_insert_with(new);
        let (id, decision) = match &remote.summary {
            Some((id, summary)) => (*id, policy::decide(&local, summary, superseded)),
            None => (0, Decision::Undecided),
        };
        remote.undecided = decision == Decision::Undecided;
        // Ask another server only if this summary does not suffice. A plan must be confirmed in
        // time, and the next server may be down.
        // Test: `incomplete_summary_changes_the_source_only_if_it_decides_nothing`.
        if let Some(from) = remote.incomplete_from.take()
            && remote.undecided
            && self.active.is_none()
        {
            remote.source = remote.server_after(from);
        }
        match decision {
            Decision::Undecided => {
                if let Some(request) = &mut self.request
                    && request.replacements.is_none()
                    && now.since(remote.first_seen) > COMPARISON_TIMEOUT
                {
                    request.failure = Some(MergeError::Unreachable);
                }
            }
            Decision::Stay => {
                self.declined.extend(self.met_at_startup.get(&cluster));
                self.active.take_if(|active| active.plan.into == cluster);
            }
            // The first plan stands for as long as it is confirmed.
            Decision::GiveWay(_) if self.plan().is_some_and(|plan| plan.into != cluster) => {}
            Decision::GiveWay(replacements) => {
                self.adopt(MergePlan { into: cluster, replacements }, (now, id), multi_server);
            }
        }
    }

    fn adopt(&mut self, plan: MergePlan, confirmed: (Time, u64), multi_server: bool) {
        debug_assert!(self.plan().is_none_or(|it| it.into == plan.into), "two plans at once");
        // The operator has agreed to archive the databases of the first comparison, and no others.
        let request = self.request.as_mut().filter(|request| request.into == plan.into);
        let agreed = request.map(|it| it.replacements.get_or_insert(plan.replacements.clone()));
        let changed = agreed.is_some_and(|agreed| *agreed != plan.replacements);
        // The cluster counts as shrinking until the plan ends, even once it has a single server.
        // Otherwise the removed servers would be admitted again.
        let shrinking = self.active.take().and_then(|active| active.shrinking);
        let shrinking = shrinking.or(multi_server.then_some(confirmed.0));
        self.active = Some(ActivePlan { plan, confirmed, shrinking });
        if changed {
            self.fail(MergeError::DatabasesChanged);
        }
    }
}

impl Remote {
    /// The server after `node` in the latest summary, wrapping around.
    fn server_after(&self, node: NodeId) -> Option<(NodeId, SocketAddr)> {
        let servers = &self.summary.as_ref()?.1.servers;
        let next = servers.iter().find(|(id, ..)| *id > node).or(servers.first());
        next.map(|(id, _, address)| (*id, *address))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::DatabaseSummary;

    const REMOTE: ClusterId = ClusterId(2);

    fn server(id: u16) -> (NodeId, SocketAddr) {
        (NodeId(id.into()), ([127, 0, 0, 1], id).into())
    }

    fn summary(cluster: ClusterId, servers: &[u16], contents: [Content; 2]) -> ClusterSummary {
        let servers = servers.iter().map(|id| (server(*id).0, id.to_string(), server(*id).1));
        let databases = (0..).zip(contents).map(|(id, content)| DatabaseSummary {
            name: format!("db{id}"),
            id: DatabaseId(id),
            content,
            predates_start: false,
        });
        ClusterSummary {
            cluster,
            version: ConfigVersion(1),
            servers: servers.collect(),
            mode: MergeMode::Established,
            databases: databases.collect(),
            comparisons: Vec::new(),
        }
    }

    #[test]
    fn incomplete_summary_changes_the_source_only_if_it_decides_nothing() {
        use Content::{NeverWritten, Unknown, Written};
        for (local, has_plan, source) in
            [([NeverWritten, NeverWritten], true, 2), ([Written, NeverWritten], false, 3)]
        {
            let (mut resolver, now) = (Resolver::default(), Time::ZERO);
            let local = summary(ClusterId(1), &[1], local);
            resolver.compare(now, REMOTE, local.clone(), &Superseded::new());
            resolver.on_sent(now, REMOTE, 1, ConfigVersion(1));
            resolver.on_summary(now, server(2).0, 1, summary(REMOTE, &[2, 3], [Unknown, Written]));
            resolver.compare(now, REMOTE, local, &Superseded::new());
            assert_eq!(resolver.plan().is_some(), has_plan);
            let next = resolver.poll_source(now + SUMMARY_INTERVAL, REMOTE, server(2));
            assert_eq!(next, Some(server(source)));
        }
    }
}
