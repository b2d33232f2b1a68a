//! Latency and error metrics of SQL requests, the load of each database, and the slow-query log.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::TryFutureExt as _;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::{Registry, Unit};
use quorate_node::configuration::Caller;
use quorate_node::engine::Work;
use quorate_node::load::Load;
use quorate_node::sql::{Consistency, Op, Request, Response};
use quorate_runtime::{Handle, Stopped};
use quorate_sqlite::SqlSummary;
use quorate_system::metrics::latency_histogram;
use tracing::warn;

use crate::gateway::errors;

/// The values of the label `kind`, in the order of [`kind_index`].
const KINDS: [&str; 7] = ["read", "write", "begin", "step", "commit", "rollback", "other"];

type Label<V> = [(&'static str, V); 1];

/// Statistics of the SQL requests that clients sent to this node, on any interface.
#[derive(Debug)]
pub(crate) struct RequestStats {
    seconds: Family<Label<&'static str>, Histogram, fn() -> Histogram>,
    /// The members of `seconds`, which would otherwise be looked up for each request.
    seconds_by_kind: [Histogram; KINDS.len()],
    errors: Family<Label<String>, Counter>,
    slow: Counter,
    /// Requests that take at least this long are logged.
    slow_after: Option<Duration>,
}

impl RequestStats {
    pub(crate) fn new(slow_after: Option<Duration>) -> Self {
        let seconds: Family<_, _, fn() -> Histogram> =
            Family::new_with_constructor(latency_histogram);
        let seconds_by_kind = KINDS.map(|kind| seconds.get_or_create(&[("kind", kind)]).clone());
        let (errors, slow) = Default::default();
        Self { seconds, seconds_by_kind, errors, slow, slow_after }
    }

    /// Starts a request on the node, and records its duration and outcome.
    pub(crate) fn run(
        &self,
        node: &Handle,
        request: Request<Work>,
        on_progress: impl Fn() -> bool + Send + Sync + 'static,
    ) -> impl Future<Output = Result<Response, Stopped>> {
        let (kind, start) = (kind_index(&request.op), Instant::now());
        let work = &request.transaction;
        let summary = (request.database.clone(), work.caller.clone(), SqlSummary::of(work));
        // The duration of such a read is mostly the wait for a change.
        let is_timed = !matches!(
            request.op,
            Op::Read(Consistency::After(_)) | Op::ReadFeed(Consistency::After(_), _)
        );
        node.sql_with_progress(request, on_progress).inspect_ok(move |response| {
            if is_timed {
                self.record(node, kind, start, summary, response);
            }
        })
    }

    fn record(
        &self,
        node: &Handle,
        kind: usize,
        start: Instant,
        (database, caller, sql): (String, Option<Arc<Caller>>, SqlSummary),
        response: &Response,
    ) {
        let elapsed = start.elapsed();
        self.seconds_by_kind[kind].observe(elapsed.as_secs_f64());
        let code = response.reply.error().map(errors::code);
        if let Some(shard) = response.shard {
            node.record_load(
                shard.log,
                (KINDS[kind], kind == 0),
                &sql,
                Load::of_request(elapsed, code.is_some()),
            );
        }
        if self.slow_after.is_some_and(|limit| elapsed >= limit) {
            self.slow.inc();
            let sql = sql.redacted();
            let (ms, by) = (elapsed.as_millis(), caller.as_deref().map(Caller::name));
            warn!(?database, by, kind = KINDS[kind], ms, error = code, ?sql, "slow query");
        }
        if let Some(code) = code {
            self.errors.get_or_create(&[("code", code)]).inc();
        }
    }

    pub(crate) fn register(&self, registry: &mut Registry) {
        let help = "Duration of SQL requests from this node's clients, by `kind`";
        registry.register_with_unit("request_duration", help, Unit::Seconds, self.seconds.clone());
        registry.register("request_errors", "Failed SQL requests, by `code`", self.errors.clone());
        registry.register("slow_requests", "Requests in the slow-query log", self.slow.clone());
    }
}

fn kind_index(op: &Op) -> usize {
    match op {
        _ if op.is_read_only() => 0,
        Op::Write | Op::IdempotentWrite(_) => 1,
        Op::Begin(..) | Op::Resume(_) => 2,
        Op::Step(..) => 3,
        Op::Commit(..) => 4,
        Op::Rollback(_) | Op::Abandon(_) => 5,
        _ => 6,
    }
}
