//! Summarizes messages for the viewer: their kind, and their term, index and other key numbers.

use quorate_node::client::{ToClient, ToServer};
use quorate_node::raft::{Body, Message};
use quorate_node::wire::ClusterPacket;
use quorate_node::wire::Packet;
use quorate_node::{Index, LogId, Term};

/// The classes of messages that the viewer shows and hides together, most important first.
pub(super) const CLASSES: [&str; 10] = [
    "elections",
    "links",
    "copies",
    "requests",
    "sql",
    "client protocol",
    "entries",
    "acknowledgements",
    "heartbeats",
    "announcements",
];

/// The name and class index of each message kind, indexed by kind number.
pub(super) const KINDS: [(&str, u8); 55] = [
    ("announcement", 9),
    ("dial", 1),
    ("hello", 1),
    ("welcome", 1),
    ("stale", 1),
    ("info", 1),
    ("pre-vote?", 0),
    ("pre-vote", 0),
    ("vote?", 0),
    ("vote", 0),
    ("append", 6),
    ("appended", 7),
    ("append refused", 7),
    ("install", 2),
    ("heartbeat", 8),
    ("heartbeat reply", 8),
    ("timeout now", 0),
    ("alive", 8),
    ("request", 3),
    ("response", 3),
    ("batched heartbeats", 8),
    ("sql", 4),
    ("sql reply", 4),
    ("copy", 2),
    ("copies", 2),
    ("verify", 2),
    ("verified", 2),
    ("stats request", 3),
    ("stats", 3),
    ("unreadable", 1),
    ("client sql", 5),
    ("ping", 5),
    ("greeting", 5),
    ("refusal", 5),
    ("layout", 5),
    ("client reply", 5),
    ("client progress", 5),
    ("pong", 5),
    ("client copy status", 5),
    ("configuration", 2),
    ("witnessed", 1),
    ("local peers", 1),
    ("sqlite versions", 1),
    ("barrier", 3),
    ("barrier reached", 3),
    ("merge", 3),
    ("disk space", 3),
    ("backup reports", 8),
    ("conditions", 3),
    ("owner query", 4),
    ("owner answer", 4),
    ("shared heartbeat", 8),
    ("stored?", 7),
    ("stored", 7),
    ("shard reports", 3),
];

/// The kind and key numbers of a message.
#[derive(Clone, Copy, Default, Debug)]
pub struct MessageInfo {
    /// An index into [`KINDS`].
    pub(super) kind: u8,
    pub(super) log: Option<LogId>,
    pub(super) term: Option<Term>,
    /// The last index that the message refers to: its last entry, the acknowledged index, or the
    /// end of the sender's log.
    pub(super) index: Option<Index>,
    pub(super) commit: Option<Index>,
    /// The number of entries or batched messages that it contains.
    pub(super) count: Option<usize>,
}

impl MessageInfo {
    fn of(kind: u8) -> Self {
        Self { kind, ..Self::default() }
    }

    pub(crate) fn announcement() -> Self {
        Self::of(0)
    }

    pub(crate) fn dial() -> Self {
        Self::of(1)
    }

    /// Whether this is a periodic message, such as a heartbeat, that rarely carries news.
    pub(crate) fn is_routine(self) -> bool {
        matches!(self.kind, 0 | 14 | 15 | 17 | 20 | 47 | 51)
    }
}

impl From<&Packet> for MessageInfo {
    fn from(packet: &Packet) -> Self {
        let with_log = |kind, log: &LogId| Self { log: Some(*log), ..Self::of(kind) };
        match packet {
            Packet::Cluster(ClusterPacket::Hello(hello)) => {
                Self { term: Some(hello.term), index: Some(hello.last_index), ..Self::of(2) }
            }
            Packet::Cluster(ClusterPacket::Welcome { .. }) => Self::of(3),
            Packet::Cluster(ClusterPacket::Stale(_)) => Self::of(4),
            Packet::Cluster(ClusterPacket::PeerInfo(_)) => Self::of(5),
            Packet::Cluster(ClusterPacket::Raft { log, message, .. }) => {
                summarize_raft_message(*log, message)
            }
            Packet::Cluster(ClusterPacket::Alive { heard, .. }) => {
                Self { count: Some(heard.len()), ..Self::of(17) }
            }
            Packet::Cluster(ClusterPacket::Probe { .. } | ClusterPacket::Echo) => Self::of(17),
            Packet::Cluster(ClusterPacket::Request { .. }) | Packet::Recovery(_) => Self::of(18),
            Packet::Cluster(ClusterPacket::Response { .. }) => Self::of(19),
            Packet::Cluster(ClusterPacket::Logs { messages, .. }) => summarize_batch(messages),
            Packet::Sql { log, .. } | Packet::OwnerTask { log, .. } => with_log(21, log),
            Packet::SqlCancel { .. } | Packet::Cancel(_) => Self::of(21),
            Packet::SqlReply { .. } | Packet::OwnerOutcome { .. } | Packet::Fragment { .. } => {
                Self::of(22)
            }
            Packet::SqlProgress { .. } => Self::of(22),
            Packet::Copy { log, .. } => with_log(23, log),
            Packet::Copies { copies, .. } => Self { count: Some(copies.len()), ..Self::of(24) },
            Packet::Verify { log, .. } => with_log(25, log),
            Packet::Verified { log, .. } => with_log(26, log),
            Packet::StatsRequest { .. } => Self::of(27),
            Packet::StatsResponse { .. } => Self::of(28),
            Packet::Cluster(ClusterPacket::RelayedConfig(_)) => Self::of(39),
            Packet::Cluster(ClusterPacket::Witnessed { reports, .. }) => {
                Self { count: Some(reports.len()), ..Self::of(40) }
            }
            Packet::Cluster(ClusterPacket::Challenge) => Self::of(40),
            Packet::Cluster(ClusterPacket::Conflict { log, .. }) => with_log(4, log),
            Packet::LocalPeers(_) => Self::of(41),
            Packet::SqliteVersions(_) => Self::of(42),
            Packet::Barrier { .. } => Self::of(43),
            Packet::BarrierReached { .. } => Self::of(44),
            Packet::Cluster(ClusterPacket::Merge(_)) => Self::of(45),
            Packet::DiskSpace { .. } | Packet::ReclaimSpace { .. } => Self::of(46),
            Packet::OwnerQuery { log, .. } | Packet::LocalReaders(log) => with_log(49, log),
            Packet::OwnerAnswer { log, .. } => with_log(50, log),
            Packet::Sleep { .. } => Self::of(51),
            Packet::Backups { .. } => Self::of(47),
            Packet::Shards(list) => Self { count: Some(list.len()), ..Self::of(54) },
            Packet::Conditions(list) => Self { count: Some(list.len()), ..Self::of(48) },
        }
    }
}

/// Summarizes a batch of Raft messages. A single message keeps its details. Otherwise the batch
/// takes the kind of its first non-routine message.
fn summarize_batch(messages: &[(LogId, Message)]) -> MessageInfo {
    let info = |(log, message): &(LogId, Message)| summarize_raft_message(*log, message);
    let count = Some(messages.len());
    match messages {
        [only] => MessageInfo { count, ..info(only) },
        _ => {
            let kind = messages.iter().map(info).find(|info| !info.is_routine());
            MessageInfo { kind: kind.map_or(20, |info| info.kind), count, ..MessageInfo::default() }
        }
    }
}

fn summarize_raft_message(log: LogId, message: &Message) -> MessageInfo {
    let (kind, index, commit, count) = match &message.body {
        Body::PreVote { last_index, .. } => (6, Some(*last_index), None, None),
        Body::PreVoteReply { .. } => (7, None, None, None),
        Body::Vote { last_index, .. } => (8, Some(*last_index), None, None),
        Body::VoteReply { .. } => (9, None, None, None),
        Body::Append { prev_index, entries, commit, .. } => {
            let last = entries.last().map_or(*prev_index, |entry| entry.index);
            (10, Some(last), Some(*commit), Some(entries.len()))
        }
        Body::Appended { matched } => (11, Some(*matched), None, None),
        Body::AppendRefused { prev_index, .. } => (12, Some(*prev_index), None, None),
        Body::Install { snapshot } => (13, Some(snapshot.index), None, None),
        Body::Heartbeat { commit, .. } => (14, None, Some(*commit), None),
        Body::HeartbeatReply { .. } => (15, None, None, None),
        Body::TimeoutNow => (16, None, None, None),
        Body::AskStored { index, .. } => (52, Some(*index), None, None),
        Body::Stored { index } => (53, Some(*index), None, None),
    };
    MessageInfo { kind, log: Some(log), term: Some(message.term), index, commit, count }
}

impl From<&ToServer> for MessageInfo {
    fn from(message: &ToServer) -> Self {
        Self::of(match message {
            ToServer::Sql { .. } | ToServer::Cancel(_) => 30,
            ToServer::Ping(_) => 31,
        })
    }
}

impl From<&ToClient> for MessageInfo {
    fn from(message: &ToClient) -> Self {
        Self::of(match message {
            ToClient::Welcome { .. } => 32,
            ToClient::Refused { .. } => 33,
            ToClient::Layout(_) | ToClient::LayoutChanges(_) => 34,
            ToClient::Reply { .. } => 35,
            ToClient::Progress(_) => 36,
            ToClient::Pong(_) => 37,
            ToClient::Copies(_) => 38,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kinds_have_unique_names_and_valid_classes() {
        let names: std::collections::BTreeSet<&str> = KINDS.iter().map(|(name, _)| *name).collect();
        assert_eq!(names.len(), KINDS.len());
        assert!(KINDS.iter().all(|(_, class)| usize::from(*class) < CLASSES.len()));
    }

    #[test]
    fn batch_takes_the_kind_of_its_non_routine_message() {
        let message = |kind| (LogId(1), Message { term: Term(3), body: kind });
        let heartbeat = Body::Heartbeat { commit: Index(4), round: 1, has_locks: false };
        let vote = Body::VoteReply { granted: true, silence_ms: None, has_locks: false };
        assert_eq!(
            summarize_batch(&[message(heartbeat.clone()), message(heartbeat.clone())]).kind,
            20
        );
        assert_eq!(summarize_batch(&[message(heartbeat), message(vote.clone())]).kind, 9);
        let single = summarize_batch(&[message(vote)]);
        assert_eq!((single.kind, single.term, single.log), (9, Some(Term(3)), Some(LogId(1))));
    }
}
