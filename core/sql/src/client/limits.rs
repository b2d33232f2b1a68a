//! The bounds on the tables and queues of a client and of its connections' server side. They are
//! fields so that the simulator can make them small.

/// Size and count limits of a client that applications have no reason to change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ClientLimits {
    /// Maximum number of concurrent connection attempts.
    pub dials_max: usize,
    /// Maximum number of connections to owners, beside the one to the current server.
    pub direct_connections_max: usize,
    /// Maximum number of unacknowledged sequence numbers per session. Must be well below the
    /// servers' `session_responses_max`.
    pub unacknowledged_max: usize,
    /// Maximum number of open transactions that have a journal.
    pub journals_max: usize,
    /// All journals together may be this many times as large as the limit for one.
    pub journal_bytes_factor: usize,
    /// How often a transaction is replayed for one request.
    pub replays_max: u32,
    /// Positions of dropped databases are forgotten only when more than this many shards are
    /// tracked.
    pub seen_prune_threshold: usize,
}

impl Default for ClientLimits {
    fn default() -> Self {
        Self {
            dials_max: 3,
            direct_connections_max: 8,
            unacknowledged_max: 256,
            journals_max: 1024,
            journal_bytes_factor: 16,
            replays_max: 5,
            seen_prune_threshold: 64,
        }
    }
}

/// Limits on the requests in flight on one client connection. Further requests get
/// [`RequestError::Busy`](crate::RequestError::Busy).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ServiceLimits {
    /// Maximum number of requests.
    pub in_flight_max: usize,
    /// Maximum total size. A request may exceed it if it is the only one, or is tiny and
    /// [essential](crate::Op::is_essential).
    pub in_flight_bytes_max: usize,
}

impl Default for ServiceLimits {
    fn default() -> Self {
        Self { in_flight_max: 4096, in_flight_bytes_max: 64 * 1024 * 1024 }
    }
}
