//! Formats nodes, messages and batches for transcripts and assertion messages.

use super::super::*;

/// A node's letter: node 1 is `a`.
pub(super) fn name(node: NodeId) -> char {
    let letter = u8::try_from(node.0).ok().and_then(|n| n.checked_sub(1));
    letter.filter(|l| *l < 26).map_or('?', |l| char::from(b'a' + l))
}

fn names<'a>(nodes: impl IntoIterator<Item = &'a NodeId>) -> String {
    nodes.into_iter().map(|n| name(*n).to_string()).collect::<Vec<_>>().join(" ")
}

fn voter_set(voter_set: &VoterSet) -> String {
    let voters = voter_set.voters.iter().map(|v| {
        let star = if voter_set.tie_breaker == Some(*v) { "*" } else { "" };
        format!("{}{star}", name(*v))
    });
    format!("{{{}}}", voters.collect::<Vec<_>>().join(" "))
}

/// Formats a membership as `{a* b}`, with a star on the tie-breaker, or `joint {a* b} to {a* b c}`.
pub(super) fn membership(membership: &Membership) -> String {
    let mut text = voter_set(&membership.incoming);
    if let Some(outgoing) = &membership.outgoing {
        text = format!("joint {} to {text}", voter_set(outgoing));
    }
    if !membership.learners.is_empty() {
        text += &format!(" learners {}", names(&membership.learners));
    }
    text
}

/// Formats entry 4 of term 2 as `4/2 "x"`.
pub(super) fn entry(entry: &Entry) -> String {
    let payload = match &entry.payload {
        Payload::Empty => "empty".to_owned(),
        Payload::Membership(m) => membership(m),
        Payload::Data(data) => format!("{:?}", String::from_utf8_lossy(data)),
    };
    format!("{}/{} {payload}", entry.index, entry.term)
}

fn entries(entries: &[Entry]) -> String {
    entries.iter().map(entry).collect::<Vec<_>>().join(", ")
}

fn yes_no(granted: bool) -> &'static str {
    if granted { "yes" } else { "no" }
}

fn body(body: &Body) -> String {
    match body {
        Body::PreVote { next, last_index, last_term } => {
            format!("PreVote for term {next}, last entry {last_index}/{last_term}")
        }
        Body::PreVoteReply { next, granted } => {
            format!("PreVoteReply for term {next}: {}", yes_no(*granted))
        }
        Body::Vote { last_index, last_term, transfer } => {
            let cause = if *transfer { ", leadership transfer" } else { "" };
            format!("Vote, last entry {last_index}/{last_term}{cause}")
        }
        Body::VoteReply { granted, .. } => format!("VoteReply: {}", yes_no(*granted)),
        Body::Append { prev_index, prev_term, entries: list, commit } => {
            let list = if list.is_empty() { "no entries".to_owned() } else { entries(list) };
            format!("Append after {prev_index}/{prev_term}: {list}; commit {commit}")
        }
        Body::Appended { matched } => format!("Appended up to {matched}"),
        Body::AppendRefused { prev_index, hint_index, hint_term } => {
            format!("AppendRefused after {prev_index}, try {hint_index}/{hint_term}")
        }
        Body::Install { snapshot } => format!("Install {}", self::snapshot(snapshot)),
        Body::Heartbeat { commit, round, .. } => format!("Heartbeat {round}, commit {commit}"),
        Body::HeartbeatReply { round } => format!("HeartbeatReply {round}"),
        Body::TimeoutNow => "TimeoutNow".to_owned(),
        Body::AskStored { index, .. } => format!("AskStored {index}"),
        Body::Stored { index } => format!("Stored {index}"),
    }
}

fn snapshot(snapshot: &Snapshot) -> String {
    let Snapshot { index, term, membership: m, .. } = snapshot;
    format!("snapshot {index}/{term} {}", membership(m))
}

/// Formats a sent message.
pub(super) fn sent(from: NodeId, to: NodeId, message: &Message, lost: bool) -> String {
    let lost = if lost { "   (dropped: link is down)" } else { "" };
    let (from, to) = (name(from), name(to));
    format!("{from} -> {to} [term {}] {}{lost}", message.term, body(&message.body))
}

/// Formats a batch of storage operations.
pub(super) fn batch(node: NodeId, ticket: Ticket, ops: &[StorageOp]) -> String {
    let ops = ops.iter().map(|op| match op {
        StorageOp::HardState { state, .. } => {
            let vote = state.vote.map_or("none".to_owned(), |v| name(v).to_string());
            format!("term {} vote {vote} commit {}", state.term, state.commit)
        }
        StorageOp::Append { entries: list, .. } => entries(list),
        StorageOp::Snapshot { snapshot: base, reset, .. } => {
            format!("{}{}", snapshot(base), if *reset { ", log reset" } else { "" })
        }
        other => format!("{other:?}"),
    });
    let ops = ops.collect::<Vec<_>>().join("; ");
    format!("{} writes #{}: {ops}", name(node), ticket.sequence)
}

fn role(role: Role) -> &'static str {
    match role {
        Role::Follower => "a follower",
        Role::PreCandidate => "a pre-candidate",
        Role::Candidate => "a candidate",
        Role::Leader => "the leader",
    }
}

/// Formats a node's state in one line.
pub(super) fn state(node: NodeId, raft: &Raft) -> String {
    let follows = match raft.leader() {
        Some(leader) if leader != node => format!(" of {}", name(leader)),
        _ => String::new(),
    };
    let abstains = if raft.abstains() { ", abstains" } else { "" };
    format!(
        "{}: {}{follows} in term {}, log {}..{}, commit {}, {}{abstains}",
        name(node),
        role(raft.role()),
        raft.term(),
        raft.snapshot().index,
        raft.last_index(),
        raft.commit(),
        membership(raft.membership()),
    )
}

/// A node's state before a step, for reporting what the step changed.
pub(super) struct Before {
    role: Role,
    term: Term,
    membership: Membership,
    held: Vec<(NodeId, Message)>,
}

impl Before {
    pub(super) fn of(raft: &Raft) -> Self {
        Self {
            role: raft.role(),
            term: raft.term(),
            membership: raft.membership().clone(),
            held: raft.outbox.held().map(|(to, m, _)| (to, m.clone())).collect(),
        }
    }

    /// Reports changes of role, term and membership.
    pub(super) fn changes(&self, raft: &Raft, lines: &mut Vec<String>) {
        let node = name(raft.settings.node);
        if self.term != raft.term() || self.role != raft.role() {
            lines.push(format!("{node} is {} in term {}", role(raft.role()), raft.term()));
        }
        if self.membership != *raft.membership() {
            lines.push(format!("{node} adopts membership {}", membership(raft.membership())));
        }
    }

    /// Reports messages that are newly held back.
    pub(super) fn held(&self, raft: &Raft, lines: &mut Vec<String>) {
        for (to, message, until) in raft.outbox.held() {
            if !self.held.iter().any(|(t, m)| *t == to && m == message) {
                let (node, to) = (name(raft.settings.node), name(to));
                let text = body(&message.body);
                lines.push(format!("{node} holds back until #{until} is durable: to {to} {text}"));
            }
        }
    }
}
