//! Consumers of change feeds. Each read goes to any node, and a consumer often restarts from the text
//! of its position.

use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::time::Duration;

use quorate_node::configuration::SqlSettings;
use quorate_node::engine::Work;
use quorate_node::feed::{Cursor, FeedError, FeedPosition, SnapshotCursor, SnapshotPart, Start};
use quorate_node::sql::{Reply, Request, Statements};
use quorate_node::{CommandId, Index};

use super::outputs::DeferredCheck;
use super::{Probe, SimEvent, World};
use crate::checks::{EventNumbers, ListedRows, Mirror, ShardKey};
use crate::counts::Count;
use crate::outcome::{CheckResult, Violation, ensure};
use crate::plan::FeedPlan;
use crate::plan::clock::MS;
use crate::trace::trace_event;
use crate::view::{EventKind, Lane, TraceEvent};

const TIMEOUT: Duration = Duration::from_secs(2);
/// After this long a consumer assumes that its node has died.
const PATIENCE: u64 = 2_500 * MS;

#[derive(Debug, Default)]
struct Consumer {
    /// `None` while it needs a snapshot.
    cursor: Option<Cursor>,
    snapshot: Option<Snapshot>,
    /// `None` until a snapshot has begun. During it, this is of the state in which it began.
    mirror: Option<Mirror>,
    /// The request that it waits for, and since when.
    pending: Option<(CommandId, u64)>,
    /// The shard of its last request.
    shard: Option<ShardKey>,
    /// When it last caught up, or learned that the feed is off.
    settled_at: u64,
}

#[derive(Debug)]
struct Snapshot {
    cursor: SnapshotCursor,
    rows: ListedRows,
    /// The shard and the index at which the latest chunk was read.
    chunk: Option<(ShardKey, Index)>,
}

/// All consumers of a run.
#[derive(Debug, Default)]
pub(super) struct Consumers {
    all: BTreeMap<usize, Consumer>,
    /// The consumer that has sent each unanswered request.
    senders: BTreeMap<CommandId, usize>,
    numbers: EventNumbers,
}

impl World {
    fn feed_plan(&self) -> &FeedPlan {
        self.plan.feed().expect("only a plan with a feed has consumers")
    }

    /// Sends a consumer's next read, unless it is still waiting, and schedules its next turn.
    pub(super) fn consumer_turn(&mut self, index: usize) -> CheckResult {
        let pause = self.feed_plan().pauses_ms[index] * MS;
        let pause =
            if self.fault_free.is_some() { 30 * MS } else { self.rng.client.long_tailed(pause) };
        self.schedule_in(1 + pause, SimEvent::ConsumerTurn(index));
        let (client, host) = (self.clients.plan(index), self.rng.client.index(self.hosts.len()));
        let (database, shard) = (format!("db{}", client.database), client.shard);
        let key = self.shard_at(host, &database, shard);
        let consumer = self.consumers.all.entry(index).or_default();
        if key.is_none() || consumer.pending.is_some_and(|(_, at)| self.now < at + PATIENCE) {
            return Ok(());
        }
        if let Some(position) = consumer.cursor.as_ref().and_then(Cursor::position)
            && self.rng.client.one_in(10)
        {
            let position: FeedPosition = position.to_string().parse().expect("a position");
            consumer.cursor = Some(Cursor::new(Start::After(position)));
            self.counts.add(Count::FeedResumptions);
        }
        let begin =
            || Snapshot { cursor: snapshot_cursor(3), rows: ListedRows::default(), chunk: None };
        let op = match &consumer.cursor {
            Some(cursor) => cursor.read(),
            None => consumer.snapshot.get_or_insert_with(begin).cursor.read(),
        };
        let id = CommandId(self.clients.next());
        (consumer.pending, consumer.shard) = (Some((id, self.now)), key);
        self.consumers.senders.insert(id, index);
        let (shard, transaction) = (Some(shard.to_owned()), Statements::default());
        let request = Request { database, shard, op, transaction, timeout: TIMEOUT };
        self.deliver_sql(host, id, Work::request(request, None))
    }

    /// Takes a reply if it is for a consumer, and returns whether it is.
    pub(super) fn consumer_replied(&mut self, id: CommandId, reply: &Reply) -> bool {
        let Some(index) = self.consumers.senders.remove(&id) else { return false };
        let consumer = self.consumers.all.entry(index).or_default();
        if consumer.pending.take_if(|(pending, _)| *pending == id).is_some() {
            self.defer(DeferredCheck::FeedReply(index, reply.clone()));
        }
        true
    }

    /// Passes a reply to its consumer, and checks the outcome. Besides the violations of [`Mirror`]
    /// and [`EventNumbers`], reports `feed-reset-without-cause`.
    pub(super) fn consume(&mut self, index: usize, reply: Reply) -> CheckResult {
        let at = reply.applied_at().unwrap_or_default().index;
        let consumer = self.consumers.all.entry(index).or_default();
        let ledger = consumer.shard.and_then(|(cluster, log)| self.checks.shard(cluster, log));
        let Some(ledger) = ledger else { return Ok(()) };
        consumer.mirror.iter_mut().for_each(|mirror| mirror.on_reply(ledger));
        if let Some(snapshot) = &mut consumer.snapshot {
            if !snapshot.cursor.read().polls_feed() {
                snapshot.chunk = consumer.shard.map(|shard| (shard, at));
            }
            return match snapshot.cursor.on_reply(reply) {
                Ok(part) => part.map_or(Ok(()), |part| self.consume_snapshot(index, part)),
                Err(error) => self.consume_error(index, &error),
            };
        }
        let Some(cursor) = &mut consumer.cursor else { return Ok(()) };
        match cursor.on_reply(reply) {
            Ok(None) => Ok(()),
            Ok(Some(mut events)) => {
                // The consumer may stop after any event, even within a transaction.
                let is_interrupted = events.len() > 1 && self.rng.client.one_in(5);
                if is_interrupted {
                    events.truncate(1 + self.rng.client.index(events.len() - 1));
                    *cursor = Cursor::new(Start::After(events[events.len() - 1].position));
                    self.counts.add(Count::FeedResumptions);
                }
                let mirror = consumer.mirror.as_mut().expect("a snapshot came first");
                for event in &events {
                    self.counts.add(Count::FeedEvents);
                    mirror.apply(ledger, event)?;
                    self.consumers.numbers.record(ledger, mirror, event)?;
                }
                if cursor.caught_up_at().is_none() {
                    return Ok(());
                }
                consumer.settled_at = self.now;
                mirror.check_complete(ledger, at)
            }
            Err(error) => self.consume_error(index, &error),
        }
    }

    fn consume_snapshot(&mut self, index: usize, mut part: SnapshotPart) -> CheckResult {
        let settings = self.feed_plan().settings.clone();
        let consumer = self.consumers.all.entry(index).or_default();
        let snapshot = consumer.snapshot.as_mut().expect("a snapshot");
        let ((cluster, log), at) = snapshot.chunk.expect("a chunk was read");
        let ledger = self.checks.shard(cluster, log).expect("a known shard");
        let is_interrupted = part.items.len() > 1 && self.rng.client.one_in(5);
        if is_interrupted {
            part.items.truncate(1 + self.rng.client.index(part.items.len() - 1));
            part.position = part.items[part.items.len() - 1].position.clone();
        }
        part.items.iter().try_for_each(|item| snapshot.rows.apply(&item.change))?;
        if part.position.is_in_snapshot() {
            consumer.mirror.get_or_insert_with(|| Mirror::new(ledger, at, settings));
            if is_interrupted || self.rng.client.one_in(2) {
                let position = part.position.to_string().parse().expect("a position");
                let cursor = snapshot_cursor(self.rng.client.pick(&[5, 1000]));
                snapshot.cursor = cursor.resume(&position).expect("a short key");
                self.counts.add(Count::FeedResumptions);
            }
            return Ok(());
        }
        self.counts.add(Count::FeedSnapshots);
        let mirror = consumer.mirror.insert(Mirror::new(ledger, at, settings));
        mirror.check_snapshot(&snapshot.rows)?;
        let end = part.position.at();
        (consumer.cursor, consumer.snapshot) = (Some(Cursor::new(Start::After(end))), None);
        self.consumers.numbers.check_order(ledger, mirror, end.lsn())
    }

    fn consume_error(&mut self, index: usize, error: &FeedError) -> CheckResult {
        let (plan, may_prune) = (self.feed_plan().clone(), self.may_prune_feed());
        let consumer = self.consumers.all.entry(index).or_default();
        let ledger = consumer.shard.and_then(|(cluster, log)| self.checks.shard(cluster, log));
        let ledger = ledger.expect("a known shard");
        let has_cause = match error {
            FeedError::Request(_) if error.is_transient() => return Ok(()),
            FeedError::Request(quorate_node::sql::RequestError::Sql(_)) => {
                return Err(Violation::new(
                    "feed-unreadable",
                    format!("consumer {index}: {error}"),
                ));
            }
            FeedError::Request(_) => return Ok(()),
            // The owner begins a feed some time after its configuration or a restore.
            FeedError::Off => {
                let listed =
                    consumer.shard.and_then(|(id, log)| self.checks.config(id)?.shard_of(log));
                if listed.is_none_or(|shard| {
                    SqlSettings::of(&shard.database.settings).change_feed.is_none()
                }) {
                    consumer.settled_at = self.now;
                }
                return Ok(());
            }
            FeedError::Pruned => may_prune,
            FeedError::OtherHistory => {
                plan.is_reconfigured
                    || consumer.mirror.as_ref().is_some_and(|it| it.may_be_of_other_history(ledger))
            }
        };
        (consumer.cursor, consumer.snapshot, consumer.mirror) = (None, None, None);
        self.counts.add(Count::FeedResets);
        let event = TraceEvent::InLane(Lane::World, EventKind::Clients);
        trace_event!(self, event, "consumer {index} starts again: {error}");
        ensure(has_cause, "feed-reset-without-cause", || format!("consumer {index}: {error}"))
    }

    /// Whether the plan has limits that a feed can reach.
    fn may_prune_feed(&self) -> bool {
        let FeedPlan { settings, is_reconfigured, .. } = self.feed_plan();
        let has_finite_disks = self.plan.databases.iter().any(|plan| plan.disk_bytes.is_some());
        settings.max_bytes < 1_000_000
            || settings.max_age_seconds < 3600
            || *is_reconfigured
            || has_finite_disks
    }

    /// The consumers of writable shards that have not caught up since the faults ended.
    pub(super) fn lagging_consumers(&self, probes: &[Probe]) -> Vec<String> {
        let since = self.fault_free.as_ref().map_or(0, |phase| phase.since);
        let lagging = self.consumers.all.iter().filter(|(_, consumer)| {
            let mut writable = probes.iter().map(|(_, cluster, log)| Some((*cluster, *log)));
            consumer.settled_at < since && writable.any(|shard| shard == consumer.shard)
        });
        lagging.map(|(index, it)| format!("consumer {index} lags at {:?}", it.cursor)).collect()
    }
}

fn snapshot_cursor(items_max: u32) -> SnapshotCursor {
    SnapshotCursor::new(&[], NonZeroU32::new(items_max).expect("not zero"))
}
