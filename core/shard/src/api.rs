//! Inputs and outputs of the shard state machine: requests, replies, engine calls and limits.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::types::{HashResult, Verdict, VerifyMark};
use quorate_configuration::QuorumRule;
use quorate_engine::feed::FeedOrder;
use quorate_engine::{
    ContentHash, Effect, Engine, ExecuteResult, Fault, MetadataRecord, Pace, PrivateOptions,
    PrivateResult, SnapshotKey, SqlLimits, StepResult, Trimmed, Work, WriteRights,
};
use quorate_raft::ids::{ClusterSecret, Generation, NodeId, Term};
use quorate_raft::time::Time;
use quorate_raft::{Membership, Quorum};
use quorate_sql::limits::SESSION_TIME_TO_LIVE;
use quorate_sql::{Op, Outcome, Position, RequestError, ShardId};

/// [`ShardLimits::reader_patience`] is this fraction, a tenth, of the idle timeout of interactive
/// transactions.
const READER_PATIENCE_DIVISOR: u32 = 10;
/// [`ShardLimits::writer_patience`] is this many times the patience of a reader, and so still less
/// than half of that idle timeout.
const WRITER_PATIENCE_FACTOR: u32 = 4;

/// Identifies a request on this node. Unique within one incarnation.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize,
)]
pub struct RequestId(pub u64);

/// The only server that may own a shard, as seen from another server.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StaticOwner {
    /// The configured server name. No such server needs to exist.
    pub name: String,
    /// The server's node, if the configuration currently allows it to own the shard.
    pub node: Option<NodeId>,
}

/// The parts of the cluster configuration that the shard state machine needs.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ShardPolicy {
    /// The shard's id, once known.
    pub shard: Option<ShardId>,
    /// How many voters must persist an entry before a write is acknowledged, in addition to the
    /// Raft commit. Replicas never count.
    pub write_quorum: QuorumRule,
    /// The masters that should have a copy and are away. A write quorum of all copies waits for
    /// them even if they have never become voters.
    pub away_masters: Vec<NodeId>,
    /// The masters that the write quorum counts after a recovery, even before they vote again.
    pub surviving_masters: Vec<NodeId>,
    /// Acknowledge a write at Raft commit, without waiting for a larger write quorum.
    pub asynchronous: bool,
    /// The preferred owner. The leader transfers leadership to it once it has caught up.
    pub preferred: Option<NodeId>,
    /// Whether the cluster has found this server unhealthy.
    pub is_impaired: bool,
    /// Whether this copy is `ONLINE` and may serve local reads.
    pub online: bool,
    /// Whether the shard must not accept writes yet, because it may still start again. See
    /// [`ShardRef::awaits_start`](quorate_configuration::ShardRef::awaits_start).
    pub awaits_start: bool,
    /// Whether every server waits for the lease of a former owner, so that an owner may take one.
    pub has_leases: bool,
    /// Whether every server can read the [authors](super::Author) of an entry.
    pub has_authors: bool,
    /// See [`SqlLimits::packs_images`].
    pub packs_images: bool,
    /// The static owner, if it is another server. When this node leads the log it is then only a
    /// caretaker, which may not insert.
    pub static_owner: Option<StaticOwner>,
    /// The number of shards with a copy on this node. Their logs share one disk.
    pub local_shard_count: usize,
    /// If set, DDL statements fail with this message.
    pub ddl_refusal: Option<String>,
    /// Whether deferred and immediate transactions are concurrent.
    pub concurrent_transactions: bool,
    /// The size in bytes beyond which transactions may not enlarge the shard, if there is one. See
    /// [`SqlLimits::quota_bytes`].
    pub quota_bytes: Option<u64>,
    /// Replaces [`ShardLimits::statement_timeout`], in milliseconds.
    pub statement_timeout_ms: Option<u32>,
    /// `None` if the database has never had a change feed.
    pub feed: Option<Arc<FeedOrder>>,
    /// The cluster's secret, with which journals are signed and verified.
    pub secret: ClusterSecret,
}

impl ShardPolicy {
    /// The rights with which this node runs transactions while it leads.
    pub(super) fn rights(&self) -> WriteRights {
        match self.static_owner {
            Some(_) => WriteRights::Caretaker,
            None => WriteRights::Owner,
        }
    }

    /// Whether the voters of `membership` that store an entry suffice to commit and acknowledge it.
    pub(super) fn can_acknowledge(
        &self,
        membership: &Membership,
        stores: impl Fn(NodeId) -> bool,
    ) -> bool {
        let mut voter_sets = std::iter::once(&membership.incoming).chain(&membership.outgoing);
        Quorum::of(membership).is_met(&stores)
            && voter_sets.all(|set| {
                let count = set.voters.iter().filter(|node| stores(**node)).count();
                count >= self.copies_needed(set.voters.len())
            })
    }

    /// How many of `voters` must store an entry before it is acknowledged. The surviving masters never
    /// raise that above the number of voters: with too few of those, no write is run at all.
    pub(crate) fn copies_needed(&self, voters: usize) -> usize {
        let of_survivors = self.write_quorum.copies(self.surviving_masters.len());
        self.write_quorum.copies(voters).max(of_survivors.min(voters))
    }

    /// Whether a recovered log still has too few voters for its write quorum.
    pub(super) fn awaits_survivors(&self, membership: &Membership) -> bool {
        let survivors = self.surviving_masters.len();
        membership.incoming.voters.len() < self.write_quorum.copies(survivors).min(survivors)
    }
}

/// A request that has been routed to this copy.
#[derive(Clone, PartialEq, Debug)]
pub struct ShardRequest {
    /// The id under which the response is returned.
    pub id: RequestId,
    /// The operation for the shard, such as a read, a write or a commit.
    pub op: Op,
    /// The statements to run, if the operation takes any.
    pub transaction: Work,
    /// When the request times out.
    pub deadline: Time,
    /// When it reached this copy.
    pub arrived: Time,
}

impl ShardRequest {
    /// How long its client has waited for the write lock, including earlier requests.
    pub(super) fn waited(&self, now: Time) -> Duration {
        now.since(self.arrived) + Duration::from_millis(self.transaction.waited_ms.into())
    }

    /// Whether it has waited as long as its client allows for a write lock.
    pub(super) fn has_exceeded_busy_timeout(&self, now: Time) -> bool {
        self.transaction.busy_timeout.is_some_and(|timeout| now.since(self.arrived) >= timeout)
    }

    /// Whether this commits a transaction from its workspace. Like an ordinary write, and unlike the
    /// commit of a transaction in the writer, it can share a batch and can be run again after a rollback.
    pub(super) fn commits_journal(&self) -> bool {
        self.transaction.journal().is_some()
    }

    /// Whether this request in the writer's queue only waits for the writer to be free.
    pub(super) fn asks_for_writer(&self) -> bool {
        matches!(self.op, Op::Resume(_) | Op::Step(..))
    }
}

/// The content hash of one copy at a verification mark.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CopyHash {
    /// The node that holds the copy.
    pub node: NodeId,
    /// The hash, or the reason why it is unavailable.
    pub hashed: HashResult,
    /// The result of the comparison for this copy.
    pub verdict: Verdict,
}

/// A call to the SQL engine of a copy.
#[derive(Clone, PartialEq, Debug)]
pub struct EngineCall {
    /// Incremented whenever the copy is opened or abandoned. Calls from earlier epochs are
    /// obsolete.
    pub epoch: u64,
    /// The operation that the engine is to perform.
    pub kind: EngineCallKind,
}

/// An engine operation. Calls run one at a time and in order, except that queries run concurrently
/// with them. A hash starts in order and then also continues concurrently.
#[derive(Clone, PartialEq, Debug)]
pub enum EngineCallKind {
    /// Opens the copy. If it is already open it is closed first, which rolls back any open
    /// transaction.
    Open {
        /// The generation of the copy, which names its directory.
        generation: Generation,
        /// Create an empty copy, replacing any incomplete files, and sync it and its directory
        /// entries before responding. If false, a missing copy is reported as [`Fault::Missing`].
        create: bool,
    },
    /// Executes a batch of transactions: [`quorate_engine::Engine::execute`].
    Execute(Vec<Work>, SqlLimits),
    /// Begins an interactive transaction: [`quorate_engine::Engine::begin`].
    Begin(SqlLimits),
    /// Runs statements in the interactive transaction: [`quorate_engine::Engine::step`].
    Step(Work),
    /// Ends the interactive transaction and collects its effects:
    /// [`quorate_engine::Engine::finish`].
    Finish,
    /// Commits the open transaction at a log position: [`quorate_engine::Engine::commit`].
    Commit(Position, Vec<MetadataRecord>),
    /// Rolls back the open transaction, if any: [`quorate_engine::Engine::rollback`].
    Rollback,
    /// Applies the effects of committed entries: [`quorate_engine::Engine::apply`].
    Apply(Vec<Effect>, Vec<MetadataRecord>),
    /// Reads further bytes of the open transaction's spooled effects:
    /// [`quorate_engine::Engine::read_spool`].
    ReadSpool(usize),
    /// Applies one chunk of a large transaction: [`quorate_engine::Engine::apply_chunk`].
    ApplyChunk(Effect),
    /// Makes all commits durable: [`quorate_engine::Engine::sync`].
    Sync,
    /// Frees the disk space of the WAL: [`quorate_engine::Engine::trim`].
    Trim,
    /// [`quorate_engine::Reader::query`], with its time limit in milliseconds.
    Query(RequestId, Work, u64),
    /// Like [`EngineCallKind::Query`], on the state that the first query with this key saw. If the
    /// engine had to release that state it reads the current one, which the reported position
    /// reveals.
    QuerySnapshot(RequestId, SnapshotKey, Work, u64),
    /// Runs a step in the workspace with this key. See [`PrivateOptions`].
    PrivateStep(RequestId, SnapshotKey, Work, Box<PrivateOptions>),
    /// Releases a snapshot or a workspace. There is no answer.
    CloseSnapshot(SnapshotKey),
    /// Checks the copy and hashes its content, as it is when this call is reached. Later calls run
    /// meanwhile and do not affect the result. A failed check is [`Fault::Corrupt`].
    Hash(VerifyMark, Pace),
    /// Inspects or interrupts running calls. Takes effect at once, before any later call.
    Supervise(Supervision),
}

/// An operation on the calls that an engine is running.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Supervision {
    /// Asks which calls are making progress. Answered with [`EngineResponse::Active`].
    Probe,
    /// Makes the statement that the writer is executing, if any, time out. There is no answer.
    InterruptWriter,
    /// Makes this query time out, if it is running. There is no answer.
    InterruptQuery(RequestId),
}

impl EngineCallKind {
    /// Whether the call goes to the copy's readers rather than to its writer.
    #[must_use]
    pub fn is_for_readers(&self) -> bool {
        matches!(
            self,
            Self::Query(..)
                | Self::QuerySnapshot(..)
                | Self::PrivateStep(..)
                | Self::CloseSnapshot(_)
        )
    }

    /// Performs this call on the writer of an open copy.
    ///
    /// # Errors
    /// The engine's [`Fault`]. [`Fault::Misuse`] if the call is not a method of [`Engine`]: opening,
    /// scrubs, supervision and the calls for readers are up to the driver.
    pub fn perform(&self, engine: &mut impl Engine) -> Result<EngineResponse, Fault> {
        use EngineResponse as Response;
        match self {
            Self::Execute(batch, limits) => engine.execute(batch, limits).map(Response::Executed),
            Self::Begin(limits) => engine.begin(limits).map(|()| Response::Begun),
            Self::Step(statements) => engine.step(statements).map(Response::Stepped),
            Self::Finish => engine.finish().map(Response::Executed),
            Self::Commit(at, records) => engine.commit(*at, records).map(|()| Response::Committed),
            Self::Rollback => engine.rollback().map(|()| Response::RolledBack),
            Self::Apply(entries, records) => {
                engine.apply(entries, records).map(|()| Response::Applied)
            }
            Self::ReadSpool(bytes) => engine.read_spool(*bytes).map(Response::SpoolRead),
            Self::ApplyChunk(chunk) => engine.apply_chunk(chunk).map(|()| Response::Applied),
            Self::Sync => Ok(Response::Synced(engine.sync()?, engine.file_bytes())),
            Self::Trim => engine.trim().map(Response::Trimmed),
            Self::Open { .. }
            | Self::Query(..)
            | Self::QuerySnapshot(..)
            | Self::PrivateStep(..)
            | Self::CloseSnapshot(_)
            | Self::Hash(..)
            | Self::Supervise(_) => {
                Err(Fault::Misuse { call: "for the driver", state: "it is passed to the writer" })
            }
        }
    }
}

/// The engine's response to a call. After [`EngineResponse::Failed`], no further call of that epoch
/// runs.
#[derive(Clone, PartialEq, Debug)]
pub enum EngineResponse {
    /// To [`EngineCallKind::Open`]: the copy's position, metadata records and [`Engine::file_bytes`].
    Opened(Position, Vec<MetadataRecord>, u64),
    /// To [`EngineCallKind::Execute`] and [`EngineCallKind::Finish`].
    Executed(ExecuteResult),
    /// To [`EngineCallKind::Begin`]: the interactive transaction is open.
    Begun,
    /// To [`EngineCallKind::Step`]: the result of the step's statements.
    Stepped(StepResult),
    /// To [`EngineCallKind::Commit`]: the transaction is committed in the copy.
    Committed,
    /// To [`EngineCallKind::Rollback`]: no transaction is open any more.
    RolledBack,
    /// To [`EngineCallKind::Apply`] and [`EngineCallKind::ApplyChunk`].
    Applied,
    /// To [`EngineCallKind::ReadSpool`]: the next bytes of the spooled effects.
    SpoolRead(Bytes),
    /// To [`EngineCallKind::Sync`]: the durable position, and [`Engine::file_bytes`].
    Synced(Position, u64),
    /// To [`EngineCallKind::Trim`]: the result of emptying the WAL.
    Trimmed(Trimmed),
    /// To [`EngineCallKind::Query`]: the position that the query saw, and its outcome.
    Queried(RequestId, Result<(Position, Outcome), Fault>),
    /// To [`EngineCallKind::PrivateStep`], with the position of the workspace's snapshot.
    PrivateStepped(RequestId, Result<(Position, PrivateResult), Fault>),
    /// To [`EngineCallKind::Hash`]. May arrive out of order.
    Hashed(VerifyMark, Result<ContentHash, Fault>),
    /// To [`Supervision::Probe`]: the calls that have done work since the last probe. A call that
    /// is blocked on a hung disk has not. May arrive out of order.
    Active {
        /// The writer's current call.
        writer: bool,
        /// The running queries that have done work.
        queries: Vec<RequestId>,
    },
    /// To any other call: it failed, and later calls were not run.
    Failed(Fault),
}

/// Size limits and timeouts of a shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ShardLimits {
    /// Maximum number of queued requests.
    pub queue_max: usize,
    /// Maximum number of transactions in a batch.
    pub batch_max: usize,
    /// A batch starts no further transaction after this time. Bounds latency, since no request is
    /// answered until the whole batch has run.
    pub batch_time: Duration,
    /// Maximum bytes of effects in one entry. A larger transaction is sent as a run of chunks.
    pub entry_bytes_max: usize,
    /// Bytes of effects per chunk of a run; at least 1.
    pub run_chunk_bytes: usize,
    /// Maximum number of chunks that the owner holds in memory before they are committed and on its disk.
    pub run_chunks_in_flight_max: u64,
    /// Maximum bytes of effects in one transaction.
    pub transaction_bytes_max: u64,
    /// Maximum number of entries in one apply call.
    pub apply_max: usize,
    /// Maximum bytes of effects in one apply call. A larger entry is applied on its own.
    pub apply_bytes_max: usize,
    /// A follower stops delaying its apply call once this many committed entries are waiting.
    pub delayed_entries_max: u64,
    /// Maximum number of engine calls in flight, excluding queries.
    pub calls_max: usize,
    /// Maximum number of queries in flight. It must exceed the number of long ones that the engine
    /// admits, or they could keep short ones waiting.
    pub queries_max: usize,
    /// Maximum number of read snapshots of one copy.
    pub snapshots_max: usize,
    /// Sync the copy once this many applied entries are not yet durable in it.
    pub sync_after: u64,
    /// Sync the copy once this many bytes of effects are not yet durable in it.
    pub sync_after_bytes: u64,
    /// Bytes of recent log that are always retained for lagging peers. Reduced on a node with more
    /// than 64 shards, so that their total stays within 4 GiB.
    pub retain_bytes: u64,
    /// Entries younger than this are also retained, up to `retain_bytes_max`.
    pub retain_age: Duration,
    /// Beyond this many bytes, the log retains only entries that the local copy or a hold needs.
    pub retain_bytes_max: u64,
    /// How often a node that is short of disk space reclaims it, at least.
    pub reclaim_interval: Duration,
    /// Maximum number of retention holds for snapshot transfers.
    pub holds_max: usize,
    /// Maximum number of sessions. Opening another evicts the least recently used one.
    pub sessions_max: usize,
    /// How long an unused session lives, in log time.
    pub session_time_to_live: Duration,
    /// Maximum bytes of cached responses per session.
    pub session_bytes_max: usize,
    /// Maximum number of cached responses per session, apart from that to its oldest request.
    pub session_responses_max: usize,
    /// Maximum bytes of cached responses across all sessions.
    pub all_sessions_bytes_max: usize,
    /// Maximum bytes of responses in one entry, which must also fit the batch's effects.
    pub entry_response_bytes_max: usize,
    /// Maximum number of queued requests per interactive transaction.
    pub queued_steps_max: usize,
    /// How many ended transactions are remembered, with their outcome.
    pub ended_transactions_max: usize,
    /// Maximum number of open transactions, apart from one that takes the lock when it begins.
    pub transactions_max: usize,
    /// Maximum number of workspaces that are kept between steps.
    pub workspaces_max: usize,
    /// Maximum bytes of effects in a workspace. A larger transaction moves to the writer.
    pub workspace_bytes_max: usize,
    /// Approximate size limit of the journal of a transaction in a workspace, in bytes.
    pub journal_bytes_max: usize,
    /// The same for all of a shard's journals together.
    pub all_journals_bytes_max: usize,
    /// How long the holder of the lock stays in a workspace, and how long one of its statements may
    /// run there. Its commit repeats its statements, which pays off only for short ones.
    pub lock_in_workspace_time: Duration,
    /// How many commits that the copy has are remembered with their changes, for older snapshots.
    pub commits_remembered_max: usize,
    /// How many statements have a profile.
    pub profiles_max: usize,
    /// How long the statements of one request may run.
    pub statement_timeout: Duration,
    /// How long an interactive transaction or a read snapshot may stay open.
    pub interactive_timeout: Duration,
    /// How long an interactive transaction may be idle while it blocks other writes.
    pub interactive_idle_timeout: Duration,
    /// The same, as long as its client sends an [`Op::KeepAlive`] within each `interactive_idle_timeout`.
    pub live_idle_timeout: Duration,
    /// How long an interactive transaction or a read snapshot may be idle in any case.
    pub abandoned_timeout: Duration,
    /// Initial backoff before a failed copy is reopened. Doubles up to 64 times this value.
    pub reopen_backoff: Duration,
    /// Grace period before a copy that cannot be written is reported as faulty. Its leader steps
    /// down after twice this time. Also how long a new leader waits to hear from its peers.
    pub grace_period: Duration,
    /// An empty copy uses a full sync instead of log replay if its peers have at least this many
    /// entries, or this many times 16 KiB.
    pub full_sync_threshold: u64,
    /// Chunk size of a full sync in bytes, at most `quorate_transfer::ChunkLayout::CHUNK_MAX`.
    pub chunk_bytes: u32,
    /// Maximum number of chunks of a full sync that are requested or being written at a time; from
    /// 1 to 32, which is all that a donor serves.
    pub transfer_window_max: usize,
    /// Rate limit for one full sync in bytes per second. `None` means unlimited.
    pub copy_rate_max: Option<u64>,
    /// The time from one scrub of a copy to the next.
    pub scrub_interval: Duration,
    /// Maximum number of urgent comparisons that a node leads at a time. Background ones run singly.
    pub comparisons_max: usize,
    /// Maximum number of hash calls in flight. Prevents them from piling up behind a stalled engine.
    pub hash_calls_max: usize,
}

impl ShardLimits {
    /// How long a transaction that may only read waits for others, or keeps them waiting.
    #[must_use]
    pub fn reader_patience(&self) -> Duration {
        self.interactive_idle_timeout / READER_PATIENCE_DIVISOR
    }

    /// The same for a transaction that has not written yet, but is expected to.
    #[must_use]
    pub fn writer_patience(&self) -> Duration {
        self.reader_patience() * WRITER_PATIENCE_FACTOR
    }

    /// How long the statements of one request may run, in milliseconds.
    pub(super) fn statement_time_ms(&self, policy: &ShardPolicy) -> u64 {
        let default = u64::try_from(self.statement_timeout.as_millis()).unwrap_or(u64::MAX);
        policy.statement_timeout_ms.map_or(default, u64::from)
    }

    /// The rights and limits of a transaction that runs on its own.
    pub(super) fn sql_limits(&self, policy: &ShardPolicy, term: Term) -> SqlLimits {
        let (cap, entry_bytes) = (self.transaction_bytes_max, self.entry_bytes_max);
        SqlLimits {
            rights: policy.rights(),
            time_ms: self.statement_time_ms(policy),
            quota_bytes: policy.quota_bytes,
            effect_bytes: usize::try_from(cap).map_or(entry_bytes, |cap| cap.min(entry_bytes)),
            spool_bytes: cap,
            term,
            secret: policy.secret,
            packs_images: policy.packs_images,
            ..SqlLimits::default()
        }
    }
}

impl Default for ShardLimits {
    fn default() -> Self {
        Self {
            queue_max: 4096,
            batch_max: 1024,
            batch_time: Duration::from_millis(50),
            entry_bytes_max: SqlLimits::default().effect_bytes,
            run_chunk_bytes: 256 * 1024,
            run_chunks_in_flight_max: 16,
            transaction_bytes_max: 64_000_000_000,
            apply_max: 256,
            apply_bytes_max: 4 * 1024 * 1024,
            delayed_entries_max: 64,
            calls_max: 4,
            queries_max: 1024,
            snapshots_max: 128,
            sync_after: 1024,
            sync_after_bytes: 16 << 20,
            retain_bytes: 64 << 20,
            retain_age: Duration::from_secs(600),
            retain_bytes_max: 1 << 30,
            reclaim_interval: Duration::from_secs(1),
            holds_max: 64,
            sessions_max: 65_536,
            session_time_to_live: SESSION_TIME_TO_LIVE,
            session_bytes_max: 64 * 1024,
            session_responses_max: 1024,
            all_sessions_bytes_max: 64 * 1024 * 1024,
            entry_response_bytes_max: 512 * 1024,
            queued_steps_max: 16,
            ended_transactions_max: 64,
            transactions_max: 4096,
            workspaces_max: 128,
            workspace_bytes_max: 512 * 1024,
            journal_bytes_max: 512 * 1024,
            all_journals_bytes_max: 64 * 1024 * 1024,
            lock_in_workspace_time: Duration::from_millis(100),
            commits_remembered_max: 128,
            profiles_max: 4096,
            statement_timeout: Duration::from_secs(3600),
            interactive_timeout: Duration::from_secs(3600),
            interactive_idle_timeout: Duration::from_secs(5),
            live_idle_timeout: quorate_sql::limits::LIVE_IDLE_TIMEOUT,
            abandoned_timeout: Duration::from_secs(300),
            reopen_backoff: Duration::from_millis(50),
            grace_period: Duration::from_millis(500),
            full_sync_threshold: 1_000,
            chunk_bytes: 256 * 1024,
            transfer_window_max: 32,
            copy_rate_max: None,
            scrub_interval: Duration::from_secs(86_400),
            comparisons_max: 8,
            hash_calls_max: 8,
        }
    }
}

/// The outcome to report to the client once the entry is committed.
#[derive(Clone, Debug)]
pub(super) enum WriteOutcome {
    /// The transaction ran, with this outcome.
    Executed(Outcome),
    /// A session was opened. The value is its number among the sessions opened by the entry.
    Session(u8),
    /// The request was not run.
    Refused(RequestError),
}
