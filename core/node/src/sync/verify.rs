//! Compares the copies of a shard. The leader appends a mark, collects each copy's ballot at that
//! position, and tells each copy the verdict.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::reports::Reports;
use super::tally::tally;
use crate::Event;
use crate::context::Context;
use crate::engine::Pace;
use crate::ids::{LinkId, LogId, NodeId};
use crate::shard::{Ballot, CopyHash, HashUnavailable, VerifyMark, VerifyStep};
use crate::shards::owner_commands::{Completion, Requester};
use crate::sql::RequestError;
use crate::time::Time;
use crate::wire::{OwnerOutcome, Packet};

/// The time limit of a comparison that no operator waits for, until the first copy has been hashed.
const AUTOMATIC_TIMEOUT: Duration = Duration::from_secs(7 * 86_400);
/// The other copies may then take this many times as long as the first one...
const STRAGGLER_FACTOR: u32 = 10;
/// ...or this long, whichever is more.
const STRAGGLER_WAIT: Duration = Duration::from_secs(5);

#[derive(Debug)]
struct Comparison {
    mark: VerifyMark,
    pace: Pace,
    /// The operator's request, if there is one.
    request: Option<Requester>,
    began: Time,
    deadline: Time,
    /// The copies that have not answered, with the link on which each was asked.
    waiting: BTreeMap<NodeId, Option<LinkId>>,
    /// Every copy's ballot. That of a waiting copy says that it timed out.
    ballots: BTreeMap<NodeId, Ballot>,
}

impl Comparison {
    fn record(&mut self, now: Time, node: NodeId, via: Option<LinkId>, ballot: Ballot) {
        if self.waiting.get(&node) != Some(&via) {
            return;
        }
        let is_hashed = matches!(ballot.hashed, Ok(_) | Err(HashUnavailable::Rejected { .. }));
        if is_hashed && self.request.is_none() {
            let wait = STRAGGLER_WAIT.max(now.since(self.began) * STRAGGLER_FACTOR);
            self.deadline = self.deadline.min(now + wait);
        }
        self.waiting.remove(&node);
        self.ballots.insert(node, ballot);
        if self.waiting.is_empty() {
            self.deadline = now;
        }
    }

    /// Whether every reachable copy gave an answer that repeating the comparison would not change.
    fn is_conclusive(&self) -> bool {
        use HashUnavailable::{Busy, Failed, TimedOut};
        self.ballots.values().all(|b| !matches!(b.hashed, Err(TimedOut | Busy | Failed(_))))
    }
}

/// The comparisons that this node leads, at most one per shard, and those of its peers.
#[derive(Default, Debug)]
pub(crate) struct Verifications {
    last_mark: u64,
    running: BTreeMap<LogId, Comparison>,
    /// The shards whose last comparison was conclusive.
    conclusive: BTreeSet<LogId>,
    /// The latest mark for which a peer wants the local copy's ballot.
    peer_requests: BTreeMap<LogId, (VerifyMark, LinkId)>,
}

/// The servers whose copies are compared: those on which the shard is placed, and those that are
/// still members of its log. A removed server counts only itself, since it may be the last voter.
pub(super) fn participants(cx: &Context, log: LogId) -> BTreeSet<NodeId> {
    let membership = cx.shards.shard(log).map(|local| local.log().membership());
    let members = membership.into_iter().flat_map(|membership| membership.voters());
    members
        .filter(|node| cx.is_server(*node) || *node == cx.id())
        .chain(cx.placed_on(log))
        .collect()
}

impl Verifications {
    pub(crate) fn next(&self) -> Option<Time> {
        self.running.values().map(|running| running.deadline).min()
    }

    /// The pace of the shard's running comparison.
    pub(super) fn pace(&self, log: LogId) -> Option<Pace> {
        self.running.get(&log).map(|running| running.pace)
    }

    /// The number of running comparisons with this pace.
    pub(super) fn count(&self, pace: Pace) -> usize {
        self.running.values().filter(|running| running.pace == pace).count()
    }

    /// Whether repeating the shard's last comparison would change nothing while the same servers
    /// are reachable.
    pub(super) fn was_conclusive(&self, log: LogId) -> bool {
        self.conclusive.contains(&log)
    }

    /// Starts comparing the copies of a shard that this node leads, in place of any comparison that
    /// no operator waits for. A `request` gets a reply by its deadline.
    pub(crate) fn compare_copies(
        &mut self,
        cx: &mut Context,
        reports: &Reports,
        (log, pace): (LogId, Pace),
        request: Option<(Requester, Time)>,
    ) -> Result<(), RequestError> {
        let (now, me, nodes) = (cx.now, cx.id(), participants(cx, log));
        // Marks are named by term, so only that term's leader may create them.
        if !cx.shards.shard(log).is_some_and(|local| local.log().is_established_leader()) {
            return Err(RequestError::NotOwner { owner: None });
        }
        let is_awaited = self.running.get(&log).is_some_and(|running| running.request.is_some());
        let shard = cx.shards.touch(log).ok_or(RequestError::Busy)?;
        if is_awaited {
            return Err(RequestError::Busy);
        }
        self.last_mark += 1;
        let mark = VerifyMark { term: shard.log().term(), number: self.last_mark };
        // Append the mark first, so that no peer waits for one that failed. The entry is sent at
        // the end of this input, after the packets below, so peers already expect it when it
        // arrives.
        shard.propose_mark(now, mark)?;
        let timeout = request.map_or(AUTOMATIC_TIMEOUT, |(_, deadline)| deadline.since(now));
        // End a sixteenth early, so that the reply arrives in time.
        let deadline = now + timeout.saturating_sub(timeout / 16);
        let (mut waiting, mut ballots) = (BTreeMap::new(), BTreeMap::new());
        if nodes.contains(&me) {
            shard.expect_mark(now, mark, pace, now + timeout);
        }
        let timeout_ms = u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX);
        for node in nodes {
            let link = if node == me { None } else { cx.links.usable(node) };
            if let Some(link) = link {
                let step = VerifyStep::Begin { pace, timeout_ms };
                cx.send_packet(link, &Packet::Verify { log, mark, step });
            }
            let mut hashed = Err(HashUnavailable::Unreachable);
            if link.is_some() || node == me {
                waiting.insert(node, link);
                hashed = Err(HashUnavailable::TimedOut);
            }
            let donor = reports.report(log, node).and_then(|report| report.trust.donor);
            ballots.insert(node, Ballot { hashed, donor, generation: None });
        }
        let deadline = if waiting.is_empty() { now } else { deadline };
        let request = request.map(|(id, _)| id);
        let comparison = Comparison { mark, pace, request, began: now, deadline, waiting, ballots };
        self.running.insert(log, comparison);
        self.conclusive.remove(&log);
        Ok(())
    }

    /// Handles a leader's message about a comparison.
    pub(crate) fn on_verify(
        &mut self,
        cx: &mut Context,
        (link, peer): (LinkId, NodeId),
        (log, mark): (LogId, VerifyMark),
        step: VerifyStep,
    ) {
        let (now, may_lead) = (cx.now, cx.is_server(peer) || cx.shards.votes_in(log, peer));
        let is_newer = self.peer_requests.get(&log).is_none_or(|(known, _)| *known < mark);
        match (step, cx.shards.touch(log)) {
            (VerifyStep::Begin { pace, timeout_ms }, Some(shard)) if may_lead && is_newer => {
                shard.expect_mark(now, mark, pace, now + Duration::from_millis(timeout_ms.into()));
                self.peer_requests.insert(log, (mark, link));
            }
            (VerifyStep::Begin { .. }, _) => {
                let ballot =
                    Ballot { hashed: Err(HashUnavailable::Busy), donor: None, generation: None };
                cx.send_packet(link, &Packet::Verified { log, mark, ballot });
            }
            (VerifyStep::End(verdict, equals), Some(shard)) if may_lead => {
                shard.on_verdict(now, mark, verdict, equals);
                self.peer_requests.extract_if(log..=log, |_, (known, _)| *known == mark).count();
            }
            (VerifyStep::End(..), _) => {}
        }
    }

    /// Delivers the local copy's ballot.
    pub(crate) fn on_local_ballot(
        &mut self,
        cx: &mut Context,
        (log, mark): (LogId, VerifyMark),
        ballot: Ballot,
    ) {
        match self.peer_requests.get(&log) {
            Some((known, link)) if *known == mark => {
                cx.send_packet(*link, &Packet::Verified { log, mark, ballot });
            }
            _ => self.on_ballot(cx.now, (cx.id(), None), (log, mark), ballot),
        }
    }

    /// Records the ballot of `node`, which arrived on the link `via`.
    pub(crate) fn on_ballot(
        &mut self,
        now: Time,
        (node, via): (NodeId, Option<LinkId>),
        (log, mark): (LogId, VerifyMark),
        ballot: Ballot,
    ) {
        if let Some(running) = self.running.get_mut(&log).filter(|running| running.mark == mark) {
            running.record(now, node, via, ballot);
        }
    }

    /// Gives up on the ballots and verdicts that were to arrive on a closed link.
    pub(crate) fn link_down(&mut self, cx: &mut Context, link: LinkId) {
        let now = cx.now;
        for (log, (mark, _)) in self.peer_requests.extract_if(.., |_, (_, via)| *via == link) {
            if let Some(shard) = cx.shards.touch(log) {
                shard.on_verdict_lost(now, mark);
            }
        }
        for running in self.running.values_mut() {
            let lost = running.waiting.iter().find(|(_, via)| **via == Some(link));
            if let Some((&node, &via)) = lost {
                let donor = running.ballots.get(&node).and_then(|ballot| ballot.donor);
                let hashed = Err(HashUnavailable::Unreachable);
                running.record(now, node, via, Ballot { hashed, donor, generation: None });
            }
        }
    }

    /// Forgets a dropped shard, and fails its comparison.
    pub(crate) fn forget(&mut self, log: LogId) -> Option<Completion> {
        self.peer_requests.remove(&log);
        self.conclusive.remove(&log);
        let error = RequestError::Unavailable("its database was dropped".to_owned());
        Some((self.running.remove(&log)?.request?, error.into()))
    }

    /// Ends the comparisons that are complete or have timed out. After a loss of leadership the
    /// mark may be lost, so the request is redirected to the next owner.
    pub(crate) fn drive(&mut self, cx: &mut Context) -> Vec<Completion> {
        let leads = |cx: &Context, log: LogId, mark: VerifyMark| {
            let raft = cx.shards.shard(log).map(|shard| shard.log());
            raft.is_some_and(|raft| raft.is_leader() && raft.term() == mark.term)
        };
        let is_over = |log: &LogId, running: &mut Comparison| {
            cx.now >= running.deadline || !leads(cx, *log, running.mark)
        };
        let ended: Vec<_> = self.running.extract_if(.., is_over).collect();
        let mut done = Vec::new();
        for (log, comparison) in ended {
            let request = comparison.request;
            let reply = if leads(cx, log, comparison.mark) {
                self.conclusive.extend(comparison.is_conclusive().then_some(log));
                OwnerOutcome::Compared(announce_verdicts(cx, log, comparison))
            } else {
                let owner = cx.shards.leader(log).filter(|leader| *leader != cx.id());
                OwnerOutcome::Failed(RequestError::NotOwner { owner })
            };
            done.extend(request.map(|id| (id, reply)));
        }
        done
    }
}

/// Tells each copy the verdict on it, and returns the results.
fn announce_verdicts(cx: &mut Context, log: LogId, comparison: Comparison) -> Vec<CopyHash> {
    let (now, me, Comparison { mark, ballots, .. }) = (cx.now, cx.id(), comparison);
    let verdicts = tally(&ballots);
    let mut copies = Vec::new();
    for ((&node, Ballot { hashed, .. }), verdict) in ballots.iter().zip(verdicts.into_values()) {
        let equals = ballots.iter().filter(|(_, other)| hashed.is_ok() && other.hashed == *hashed);
        let equals = Vec::from_iter(equals.filter_map(|(node, it)| Some((*node, it.generation?))));
        if node == me {
            if let Some(shard) = cx.shards.touch(log) {
                shard.on_verdict(now, mark, verdict, equals);
            }
        } else if let Some(link) = cx.links.usable(node) {
            let step = VerifyStep::End(verdict, equals);
            cx.send_packet(link, &Packet::Verify { log, mark, step });
        }
        copies.push(CopyHash { node, hashed: hashed.clone(), verdict });
    }
    let (database, shard) = cx.shards.name_of(log);
    cx.emit(Event::CopiesCompared { database, shard, copies: copies.clone() });
    copies
}
