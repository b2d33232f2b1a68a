//! Applications that read the copy on their own machine, under the permits of its node.
//!
//! A direct client lives on its home host, whichever node it talks to. It also reads while that node
//! is paused, which to a reader is the same as dead.

use std::collections::{BTreeMap, VecDeque};

use quorate_node::configuration::MAIN;
use quorate_node::engine::Work;
use quorate_node::sql::{Consistency, Observation, Op, Reply, RequestError, Response};
use quorate_node::{Index, Time};
use quorate_node::{LocalPermit, Watermark};

use super::clients::PendingRequest;
use super::fresh_reads::has_linearizable_reads;
use super::workload::statement;
use super::{SimEvent, World};
use crate::checks::ShardKey;
use crate::checks::workloads::{APPENDS, Operation, RequestRecord};
use crate::counts::Count;
use crate::outcome::{CheckResult, ensure};

/// The applications of one host. They outlive the processes of its node.
#[derive(Debug, Default)]
pub(crate) struct Applications {
    permits: BTreeMap<String, LocalPermit>,
    watermarks: BTreeMap<String, Watermark>,
    history: BTreeMap<ShardKey, History>,
}

/// The lower bounds on the local reads of a shard.
#[derive(Debug, Default)]
struct History {
    /// The newest state that a client on this host has seen.
    returned: Index,
    /// The commit index as of a permit's lifetime ago.
    overdue: Index,
    /// The commit indexes since then, by this host's clock.
    recent: VecDeque<(Time, Index)>,
}

impl History {
    fn age(&mut self, now: Time) {
        while let Some((_, index)) =
            self.recent.pop_front_if(|(at, _)| now.since(*at) >= LocalPermit::LIFETIME)
        {
            self.overdue = index;
        }
    }
}

impl Applications {
    pub(super) fn set_permit(&mut self, database: String, permit: Option<Box<LocalPermit>>) {
        match permit {
            Some(permit) => self.permits.insert(database, *permit),
            None => self.permits.remove(&database),
        };
    }

    /// A permit gives access only to what the process that has published it knows of the files.
    pub(super) fn on_node_start(&mut self) {
        self.permits.clear();
    }

    fn observe(&mut self, database: String, seen: Observation, now: Time) {
        let mark = self.watermarks.entry(database).or_default();
        *mark = mark.after(seen, now);
        if let Observation::At(shard, at) = seen {
            self.expect((shard.cluster, shard.log), at.index);
        }
    }

    fn expect(&mut self, shard: ShardKey, index: Index) {
        let history = self.history.entry(shard).or_default();
        history.returned = history.returned.max(index);
    }
}

impl World {
    /// Records a response on the host of its client. Every host then reads.
    pub(super) fn observe_response(&mut self, request: &PendingRequest, response: &Response) {
        let is_enabled = self.plan.databases.as_ref().is_some_and(|plan| plan.has_local_reads);
        let (true, Some(client), Some(op)) = (is_enabled, request.client, &request.op) else {
            return;
        };
        let plan = self.clients.plan(client);
        if plan.shard != MAIN {
            return;
        }
        let Some(seen) = Observation::of(op, response) else { return };
        let (home, database) = (plan.home, format!("db{}", plan.database));
        let RequestRecord { cluster, log, before, .. } = request.record;
        let committed = self.checks.shard_progress(cluster, log).committed;
        for host in &mut self.hosts {
            let now = host.clock.local(self.now);
            let history = host.applications.history.entry((cluster, log)).or_default();
            history.age(now);
            history.recent.push_back((now, committed));
        }
        let host = &mut self.hosts[home];
        host.applications.observe(database, seen, host.clock.local(self.now));
        if let (Op::Write, Reply::Failed(RequestError::Sql(_))) = (op, &response.reply) {
            host.applications.expect((cluster, log), before.acknowledged);
        }
        let key = if let Operation::Append(key) = request.record.operation { key } else { 0 };
        for host in 0..self.hosts.len() {
            self.schedule_in(1, SimEvent::LocalRead { host, client, key });
        }
    }

    /// Reads a key of a client's database on `host`, if the permit and the watermark allow it.
    pub(super) fn read_locally(&mut self, host: usize, client: usize, key: i64) -> CheckResult {
        let database = format!("db{}", self.clients.plan(client).database);
        let state = &self.hosts[host];
        let (now, applications) = (state.clock.local(self.now), &state.applications);
        if !state.is_up() {
            return Ok(());
        }
        let permit = applications.permits.get(&database);
        let (Some(&permit), Some(dir)) = (permit, state.dir) else { return Ok(()) };
        let mark = applications.watermarks.get(&database).copied().unwrap_or_default();
        let Some(read) = permit.admit(now, mark, Consistency::AsConfigured) else { return Ok(()) };
        let (cluster, log) = (permit.shard.cluster, permit.shard.log);
        let listed = self.config_at(host).and_then(|it| it.shard_of(log));
        let is_allowed = listed.is_some_and(|shard| !has_linearizable_reads(shard))
            && self.open_generation(host, log).is_none_or(|open| open == permit.generation);
        ensure(is_allowed, "local-permit-not-withdrawn", || {
            format!("host {host} has {permit:?}, but the copy is gone or its reads need a quorum")
        })?;
        let sql = format!("SELECT v FROM {APPENDS} WHERE k = ?");
        let (work, open) =
            (Work::new(vec![statement(sql, &[key])]), self.open_generation(host, log));
        let response = self.with_volume(dir, |it, cx| it.read_directly(open, (read, &work), cx));
        let Some(Response { reply: mut reply @ Reply::Done { at, .. }, .. }) = response else {
            return Ok(());
        };
        let applications = &mut self.hosts[host].applications;
        let history = applications.history.entry((cluster, log)).or_default();
        history.age(now);
        let bounds =
            [("local-read-goes-back", history.returned), ("local-read-too-stale", history.overdue)];
        // If the watermark refuses the result, a remote read may return this position instead.
        applications.observe(database, Observation::At(permit.shard, at), now);
        if !mark.allows(permit.shard, at) {
            return Ok(());
        }
        self.counts.add(Count::LocalReads);
        for (name, index) in bounds {
            ensure(
                self.checks.check_fresh_read((cluster, log), at.index, index).is_ok(),
                name,
                || format!("host {host} reads {at:?} under {permit:?}, but must see index {index}"),
            )?;
        }
        self.note_damaged_read(&mut reply);
        let (operation, before) =
            (Operation::ReadKey(key), self.checks.shard_progress(cluster, log));
        self.checks.check_reply(&RequestRecord { cluster, log, operation, before }, &reply)
    }
}
