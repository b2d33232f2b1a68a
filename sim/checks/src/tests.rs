//! Tests of the Raft and configuration checks. Each check must reject an invalid history and accept
//! a valid one.

use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_node::configuration::{Addresses, ConfigCommand, Configuration, RemoveReason};
use quorate_node::raft::{Body, Entry, Membership, Message, Payload, Snapshot, VoterSet};
use quorate_node::wire::ClusterPacket;
use quorate_node::wire::{Packet, PeerInfo};
use quorate_node::{
    ClusterId, Command, ConfigVersion, HardState, Identity, Incarnation, Index, LogId, NodeId,
    PersistId, Recovered, StorageOp, Term,
};

use super::{Checks, RaftView, ReportedConfig};
use crate::disk::{Batch, DirId, Directory, Disks};
use crate::outcome::assert_violates;
use crate::outcome::{CheckResult, Violation};

const LOG: LogId = LogId::CONFIGURATION;
const CLUSTER: ClusterId = ClusterId(77);

/// A few directories and the checks that observe them.
struct Fixture {
    checks: Checks,
    disks: Disks,
}

fn membership(voters: &[u128], tie_breaker: u128, version: u64) -> Membership {
    let voters = voters.iter().map(|id| NodeId(*id)).collect();
    Membership {
        incoming: VoterSet { voters, tie_breaker: Some(NodeId(tie_breaker)) },
        outgoing: None,
        announced: None,
        learners: BTreeSet::new(),
        version: ConfigVersion(version),
    }
}

fn entry(index: u64, term: u64, payload: Payload) -> Entry {
    Entry { index: Index(index), term: Term(term), payload }
}

fn members(index: u64, term: u64, membership: Membership) -> Entry {
    entry(index, term, Payload::Membership(membership))
}

fn empty(index: u64, term: u64) -> Entry {
    entry(index, term, Payload::Empty)
}

fn data(index: u64, term: u64, command: &ConfigCommand) -> Entry {
    entry(index, term, Payload::Data(quorate_codec::encode(command).into()))
}

fn addresses() -> Addresses {
    Addresses::of_node(crate::plan::addresses::address(0))
}

fn bootstrap_command() -> ConfigCommand {
    ConfigCommand::Bootstrap {
        secret: quorate_node::ClusterSecret::default(),
        cluster: CLUSTER,
        group: "g".to_owned(),
        node: NodeId(1),
        name: "n1".to_owned(),
        addresses: addresses(),
        incarnation: quorate_node::Incarnation::new(1, 1),
        defaults: Box::default(),
        dissolved_from: Vec::new(),
    }
}

fn hard(term: u64, vote: Option<u128>, commit: u64) -> StorageOp {
    let state = HardState { term: Term(term), vote: vote.map(NodeId), commit: Index(commit) };
    StorageOp::HardState { log: LOG, state }
}

fn append(entries: Vec<Entry>) -> StorageOp {
    StorageOp::Append { log: LOG, entries }
}

impl Fixture {
    /// Creates directories for nodes 1 to `nodes`, all cluster members with empty logs.
    fn of(nodes: u128) -> Self {
        let mut fixture = Self { checks: Checks::default(), disks: Disks::default() };
        for id in 1..=nodes {
            let mut recovered = Recovered::fresh(NodeId(id));
            recovered.identity.cluster = Some(CLUSTER);
            fixture.disks.add(Directory::new(recovered));
        }
        fixture
    }

    fn dir(node: u128) -> DirId {
        DirId(usize::try_from(node - 1).expect("small"))
    }

    fn directory(&self, node: u128) -> &Directory {
        self.disks.get(Self::dir(node))
    }

    /// Checks a node's operations and leaves them pending.
    fn write(&mut self, node: u128, ops: Vec<StorageOp>) -> CheckResult {
        self.disks.get_mut(Self::dir(node)).written_log.begin_event();
        for op in &ops {
            let directory = self.disks.get(Self::dir(node));
            let cluster = directory.written_log.cluster;
            self.checks.check_storage_op(directory, Index::ZERO, cluster, op)?;
            self.disks.get_mut(Self::dir(node)).write(op);
        }
        self.disks.get_mut(Self::dir(node)).enqueue(Batch { id: PersistId(0), ops });
        Ok(())
    }

    /// Checks a node's operations and makes them durable.
    fn store(&mut self, node: u128, ops: Vec<StorageOp>) {
        self.write(node, ops).expect("the operations are valid");
        while self.disks.get_mut(Self::dir(node)).sync().is_some() {}
    }

    fn leads(&mut self, node: u128, term: u64) -> Result<(), Violation> {
        let directory = self.disks.get(Self::dir(node));
        let view = RaftView { log: &directory.written_log, term_at: &|_| None, membership: None };
        self.checks.check_election(&self.disks, directory, view, Term(term)).map(drop)
    }

    fn commits(&mut self, node: u128, to: u64, leader_term: Option<u64>) -> Result<(), Violation> {
        let directory = self.disks.get(Self::dir(node));
        let view = RaftView { log: &directory.written_log, term_at: &|_| None, membership: None };
        let leader_term = leader_term.map(Term);
        self.checks.check_commit(&self.disks, directory, view, Index(to), leader_term).map(drop)
    }

    fn sends(&mut self, node: u128, to: u128, packet: &Packet) -> CheckResult {
        self.checks.check_packet(self.disks.get(Self::dir(node)), NodeId(to), packet)
    }

    fn send_raft(&mut self, node: u128, to: u128, term: u64, body: Body) -> CheckResult {
        let message = Message { term: Term(term), body };
        self.sends(
            node,
            to,
            &Packet::Cluster(ClusterPacket::Raft {
                cluster: CLUSTER,
                log: LOG,
                message,
                writes: 0,
            }),
        )
    }
}

/// Three voters whose logs contain the same membership entry and bootstrap command.
fn three_voters() -> Fixture {
    let mut fixture = Fixture::of(3);
    let first = members(1, 1, membership(&[1, 2, 3], 1, 1));
    for node in 1..=3 {
        let log = append(vec![first.clone(), data(2, 1, &bootstrap_command())]);
        fixture.store(node, vec![log, hard(1, Some(1), 0)]);
    }
    fixture
}

#[test]
fn valid_history_passes_every_check() {
    let mut fixture = three_voters();
    fixture.leads(1, 1).expect("three durable votes");
    fixture.commits(1, 2, Some(1)).expect("on three disks");
    fixture.commits(2, 2, None).expect("the leader has committed it");
    fixture.send_raft(2, 1, 1, Body::Appended { matched: Index(2) }).expect("durable");
    fixture.checks.sweep(&fixture.disks).expect("nothing is missing");
}

#[test]
fn detects_two_leaders_in_a_term() {
    let mut fixture = three_voters();
    fixture.leads(1, 1).expect("elected");
    assert_violates(fixture.leads(2, 1), "two-leaders");
}

#[test]
fn detects_leader_without_a_quorum_of_durable_votes() {
    let mut fixture = three_voters();
    fixture.store(2, vec![hard(2, Some(2), 0)]);
    assert_violates(fixture.leads(2, 2), "leader-without-quorum");
    fixture.write(3, vec![hard(2, Some(2), 0)]).expect("valid");
    // A pending vote is not durable.
    assert_violates(fixture.leads(2, 2), "leader-without-quorum");
}

#[test]
fn detects_leader_that_lacks_a_committed_entry() {
    let mut fixture = three_voters();
    fixture.leads(1, 1).expect("elected");
    for node in 1..=2 {
        fixture.store(node, vec![append(vec![empty(3, 1)])]);
    }
    fixture.commits(1, 3, Some(1)).expect("on two of three");
    for node in 1..=3 {
        fixture.store(node, vec![hard(2, Some(3), 0)]);
    }
    assert_violates(fixture.leads(3, 2), "leader-incomplete");
}

#[test]
fn detects_commit_without_a_durable_quorum() {
    let mut fixture = three_voters();
    fixture.leads(1, 1).expect("elected");
    fixture.store(1, vec![append(vec![empty(3, 1)])]);
    assert_violates(fixture.commits(1, 3, Some(1)), "commit-without-quorum");
    fixture.write(2, vec![append(vec![empty(3, 1)])]).expect("valid");
    // A pending append is not durable.
    assert_violates(fixture.commits(1, 3, Some(1)), "commit-without-quorum");
}

#[test]
fn half_of_the_voters_commit_only_with_the_tie_breaker() {
    for (leader, decides) in [(1, true), (2, false)] {
        let mut fixture = Fixture::of(2);
        let first = members(1, 1, membership(&[1, 2], 1, 1));
        for node in 1..=2 {
            let log = append(vec![first.clone(), data(2, 1, &bootstrap_command())]);
            fixture.store(node, vec![log, hard(1, Some(leader), 0)]);
        }
        fixture.leads(leader, 1).expect("both voted");
        fixture.store(leader, vec![append(vec![empty(3, 1)])]);
        assert_eq!(fixture.commits(leader, 3, Some(1)).is_ok(), decides, "leader {leader}");
    }
}

#[test]
fn detects_learner_counted_in_a_quorum() {
    let mut fixture = Fixture::of(3);
    let mut first = membership(&[1, 2], 2, 1);
    first.learners.insert(NodeId(3));
    for node in [1, 3] {
        let log =
            vec![entry(1, 1, Payload::Membership(first.clone())), data(2, 1, &bootstrap_command())];
        fixture.store(node, vec![append(log), hard(1, Some(1), 0)]);
    }
    assert_violates(fixture.commits(1, 2, Some(1)), "commit-without-quorum");
}

#[test]
fn detects_old_term_entry_committed_by_counting() {
    let mut fixture = three_voters();
    for node in 1..=3 {
        fixture.store(node, vec![hard(2, Some(1), 0)]);
    }
    fixture.leads(1, 2).expect("elected");
    assert_violates(fixture.commits(1, 2, Some(2)), "commit-by-old-term");
}

#[test]
fn detects_follower_commit_ahead_of_the_leader() {
    let mut fixture = three_voters();
    assert_violates(fixture.commits(2, 2, None), "commit-ahead-of-leader");
}

#[test]
fn detects_follower_committing_a_divergent_entry() {
    let mut fixture = three_voters();
    fixture.leads(1, 1).expect("elected");
    for node in 1..=2 {
        fixture.store(node, vec![append(vec![empty(3, 1)])]);
    }
    fixture.commits(1, 3, Some(1)).expect("on two of three");
    fixture.store(3, vec![hard(2, Some(3), 0), append(vec![empty(3, 2)])]);
    assert_violates(fixture.commits(3, 3, None), "commit-diverged");
}

#[test]
fn detects_regressions_of_durable_state() {
    let mut fixture = three_voters();
    fixture.store(1, vec![hard(5, Some(2), 2)]);
    assert_violates(fixture.write(1, vec![hard(4, None, 2)]), "term-regressed");
    assert_violates(fixture.write(1, vec![hard(5, Some(3), 2)]), "vote-changed");
    assert_violates(fixture.write(1, vec![hard(5, None, 2)]), "vote-changed");
    assert_violates(fixture.write(1, vec![hard(5, Some(2), 1)]), "commit-regressed");
    let truncate = StorageOp::Truncate { log: LOG, from: Index(2) };
    assert_violates(fixture.write(1, vec![truncate]), "committed-entry-truncated");
    assert_violates(fixture.write(1, vec![append(vec![empty(2, 5)])]), "committed-entry-truncated");
    assert_violates(fixture.write(1, vec![append(vec![empty(9, 5)])]), "log-gap");
    assert_violates(fixture.write(1, vec![StorageOp::DropLog { log: LOG }]), "log-dropped");
}

#[test]
fn detects_vote_forgotten_across_a_restart() {
    let mut fixture = three_voters();
    fixture.store(2, vec![hard(3, Some(1), 0)]);
    fixture.disks.get_mut(Fixture::dir(2)).crash(0);
    assert_violates(fixture.write(2, vec![hard(3, Some(3), 0)]), "vote-changed");
}

#[test]
fn detects_log_matching_violations() {
    let mut fixture = three_voters();
    fixture.store(1, vec![append(vec![empty(3, 1)])]);
    let other = data(3, 1, &ConfigCommand::DropDatabase { name: "x".to_owned() });
    assert_violates(fixture.write(2, vec![append(vec![other])]), "log-matching");
    // The same entry with a different predecessor is a violation too.
    fixture.store(1, vec![append(vec![empty(4, 2)])]);
    fixture.store(2, vec![append(vec![empty(3, 2)])]);
    assert_violates(fixture.write(2, vec![append(vec![empty(4, 2)])]), "log-matching");
}

#[test]
fn detects_unsafe_single_step_membership_change() {
    let mut fixture = Fixture::of(3);
    let pair = members(1, 1, membership(&[1, 2], 1, 1));
    let bootstrap_entry = data(2, 1, &bootstrap_command());
    fixture.store(1, vec![append(vec![pair, bootstrap_entry]), hard(1, Some(1), 0)]);
    let after = membership(&[1, 2, 3], 1, 2);
    let step = append(vec![entry(3, 1, Payload::Membership(after.clone()))]);
    assert_violates(fixture.write(1, vec![step]), "quorums-disjoint");
    let outgoing = Some(membership(&[1, 2], 1, 1).incoming);
    let joint = append(vec![entry(3, 2, Payload::Membership(Membership { outgoing, ..after }))]);
    fixture.write(1, vec![joint]).expect("the joint step is safe");
}

#[test]
fn detects_membership_from_an_older_configuration() {
    let mut fixture = three_voters();
    fixture.store(1, vec![append(vec![members(3, 1, membership(&[1, 2, 3], 1, 4))])]);
    let older = append(vec![members(4, 1, membership(&[1, 2, 3], 1, 3))]);
    assert_violates(fixture.write(1, vec![older]), "membership-version-regressed");
}

#[test]
fn detects_uncommitted_and_regressing_snapshots() {
    let mut fixture = three_voters();
    let result =
        fixture.checks.check_snapshot(fixture.disks.get(Fixture::dir(1)), LOG, Index(2), Term(1));
    assert_violates(result, "snapshot-of-uncommitted");
    fixture.leads(1, 1).expect("elected");
    fixture.commits(1, 2, Some(1)).expect("on three disks");
    let snapshot = |index| Snapshot {
        index: Index(index),
        term: Term(1),
        membership: membership(&[1, 2, 3], 1, 1),
        data: Default::default(),
    };
    fixture.store(1, vec![StorageOp::Snapshot { log: LOG, snapshot: snapshot(2), reset: false }]);
    let older = StorageOp::Snapshot { log: LOG, snapshot: snapshot(1), reset: false };
    assert_violates(fixture.write(1, vec![older]), "snapshot-regressed");
}

#[test]
fn detects_messages_sent_before_their_state_is_durable() {
    let mut fixture = three_voters();
    fixture.write(2, vec![hard(2, Some(3), 0), append(vec![empty(3, 2)])]).expect("valid");
    let vote = fixture.send_raft(
        2,
        3,
        2,
        Body::VoteReply { granted: true, silence_ms: None, has_locks: false },
    );
    assert_violates(vote, "vote-not-durable");
    let request = Body::Vote { last_index: Index(2), last_term: Term(1), transfer: false };
    assert_violates(fixture.send_raft(2, 3, 2, request), "vote-not-durable");
    let matched = fixture.send_raft(2, 3, 1, Body::Appended { matched: Index(3) });
    assert_violates(matched, "append-not-durable");
    let heartbeat = Body::Heartbeat { commit: Index::ZERO, round: 1, has_locks: false };
    assert_violates(fixture.send_raft(2, 3, 2, heartbeat), "term-not-durable");
    fixture
        .send_raft(2, 3, 2, Body::VoteReply { granted: false, silence_ms: None, has_locks: false })
        .expect("a rejection needs no durable state");
    while fixture.disks.get_mut(Fixture::dir(2)).sync().is_some() {}
    fixture
        .send_raft(2, 3, 2, Body::VoteReply { granted: true, silence_ms: None, has_locks: false })
        .expect("durable now");
    fixture.send_raft(2, 3, 2, Body::Appended { matched: Index(3) }).expect("durable now");
}

#[test]
fn detects_double_vote_after_a_directory_rollback() {
    let mut fixture = three_voters();
    let before = fixture.directory(2).durable.clone();
    fixture.store(2, vec![hard(2, Some(3), 0)]);
    fixture
        .send_raft(2, 3, 2, Body::VoteReply { granted: true, silence_ms: None, has_locks: false })
        .expect("durable");
    let directory = fixture.disks.get_mut(Fixture::dir(2));
    let backup = directory.to_backup();
    directory.restore(crate::disk::DirectoryBackup { state: before, appends: 0, ..backup });
    directory.votes.clear();
    fixture.store(2, vec![hard(2, Some(1), 0)]);
    let again = fixture.send_raft(
        2,
        1,
        2,
        Body::VoteReply { granted: true, silence_ms: None, has_locks: false },
    );
    assert_violates(again, "voted-twice");
}

#[test]
fn detects_welcome_sent_before_the_incarnation_is_durable() {
    let mut fixture = three_voters();
    let incarnation = Incarnation::new(1, 9);
    let welcome = Packet::Cluster(ClusterPacket::Welcome { incarnation });
    assert_violates(fixture.sends(1, 2, &welcome), "welcome-not-durable");
    let record = quorate_node::PeerRecord { incarnation: Some(incarnation), ..Default::default() };
    fixture.store(1, vec![StorageOp::Peer { peer: NodeId(2), record }]);
    fixture.sends(1, 2, &welcome).expect("durable now");
}

fn info(cluster: ClusterId) -> Packet {
    Packet::Cluster(ClusterPacket::PeerInfo(PeerInfo {
        checksum: 0,
        cluster_version: quorate_node::ClusterVersion::FIRST,
        cluster: Some(cluster),
        seeking: false,
        version: ConfigVersion(1),
        servers: 1,
        databases: 0,
        your_impairment: None,
        coordinator: None,
        you_are_member: false,
        you_were_removed: false,
        leaving: false,
        intends_to_stop: false,
        your_cluster: None,
        released: BTreeSet::new(),
        damaged: false,
        voucher: Default::default(),
        import_conflict: None,
        ignores_you: false,
    }))
}

#[test]
fn detects_cluster_advertised_before_its_bootstrap_is_durable() {
    let mut fixture = Fixture::of(1);
    // The log has no entry yet.
    assert_violates(fixture.sends(1, 2, &info(CLUSTER)), "cluster-not-durable");
    let mut fixture = three_voters();
    assert_violates(fixture.sends(1, 2, &info(ClusterId(5))), "cluster-not-durable");
    fixture.sends(1, 2, &info(CLUSTER)).expect("bootstrapped");
}

#[test]
fn detects_reuse_of_an_interrupted_bootstrap_log() {
    let mut disks = Disks::default();
    let dir = disks.add(Directory::new(Recovered::fresh(NodeId(1))));
    let directory = disks.get_mut(dir);
    let first = members(1, 1, membership(&[1], 1, 1));
    let ops = vec![append(vec![first]), hard(1, Some(1), 1)];
    for op in &ops {
        directory.write(op);
    }
    directory.enqueue(Batch { id: PersistId(1), ops });
    directory.crash(2);
    directory.written_log.on_process_start();
    let mut checks = Checks::default();
    let mut identity = Identity::new(NodeId(1));
    identity.cluster = Some(CLUSTER);
    let joins = StorageOp::Identity(identity);
    let result = checks.check_storage_op(disks.get(dir), Index::ZERO, Some(CLUSTER), &joins);
    assert_violates(result, "leftover-log-adopted");
    disks.get_mut(dir).write(&StorageOp::DropLog { log: LOG });
    checks
        .check_storage_op(disks.get(dir), Index::ZERO, Some(CLUSTER), &joins)
        .expect("dropped first");
}

#[test]
fn detects_changed_cluster_and_forgotten_incarnations() {
    let mut fixture = three_voters();
    let mut identity = fixture.directory(1).durable.identity.clone();
    identity.cluster = Some(ClusterId(5));
    let result = fixture.write(1, vec![StorageOp::Identity(identity.clone())]);
    assert_violates(result, "cluster-changed");
    identity.cluster = Some(CLUSTER);
    let identity_op = |numbers: &[u64]| {
        let incarnation = |number: &u64| Incarnation::new(*number, 3);
        let incarnations = numbers.iter().map(incarnation).collect();
        StorageOp::Identity(Identity { incarnations, ..identity.clone() })
    };
    fixture.store(1, vec![identity_op(&[1, 2])]);
    assert_violates(fixture.write(1, vec![identity_op(&[1])]), "incarnation-forgotten");
}

/// Commits the bootstrap command and `commands`, and returns the resulting configuration.
fn committed(commands: &[ConfigCommand]) -> (Fixture, Arc<Configuration>) {
    let mut fixture = three_voters();
    fixture.leads(1, 1).expect("elected");
    let mut index = 2;
    for command in commands {
        index += 1;
        for node in 1..=3 {
            fixture.store(node, vec![append(vec![data(index, 1, command)])]);
        }
    }
    fixture.commits(1, index, Some(1)).expect("on three disks");
    let config = fixture.checks.config(CLUSTER).cloned();
    (fixture, Arc::new(config.expect("bootstrapped")))
}

#[test]
fn detects_uncommitted_configuration() {
    let (mut fixture, config) = committed(&[]);
    let mut reported = ReportedConfig::default();
    fixture.checks.check_configuration(NodeId(1), &mut reported, &config).expect("committed");
    let mut ahead = (*config).clone();
    ahead.version = ConfigVersion(2);
    ahead.servers.clear();
    let result = fixture.checks.check_configuration(NodeId(1), &mut reported, &Arc::new(ahead));
    assert_violates(result, "configuration-not-committed");
}

#[test]
fn detects_two_configurations_with_the_same_version() {
    let (mut fixture, config) = committed(&[]);
    let mut other = (*config).clone();
    other.servers.clear();
    let mut reported = ReportedConfig::default();
    let result = fixture.checks.check_configuration(NodeId(2), &mut reported, &Arc::new(other));
    assert_violates(result, "configuration-diverged");
}

#[test]
fn detects_configuration_version_regression() {
    let create =
        quorate_node::configuration::create_default_database("db", quorate_node::DatabaseId(1));
    let (mut fixture, newer) = committed(&[create]);
    let older =
        fixture.checks.config_ledger(CLUSTER).and_then(|l| l.version(ConfigVersion(1))).cloned();
    let mut reported = ReportedConfig::default();
    fixture.checks.check_configuration(NodeId(1), &mut reported, &newer).expect("committed");
    let older = older.expect("version 1 is committed");
    let result = fixture.checks.check_configuration(NodeId(1), &mut reported, &older);
    assert_violates(result, "configuration-regressed");
}

#[test]
fn detects_acknowledged_command_without_effect() {
    let create =
        quorate_node::configuration::create_default_database("db", quorate_node::DatabaseId(1));
    let (mut fixture, _) = committed(std::slice::from_ref(&create));
    let acknowledges = |fixture: &mut Fixture, version, command: &Command| {
        let since = ConfigVersion(1);
        fixture.checks.check_command_ack(NodeId(1), CLUSTER, ConfigVersion(version), command, since)
    };
    let command = Command::Change(create);
    acknowledges(&mut fixture, 2, &command).expect("the command took effect");
    assert_violates(acknowledges(&mut fixture, 1, &command), "acknowledged-without-effect");
    assert_violates(acknowledges(&mut fixture, 3, &command), "acknowledged-before-commit");
    let remove = Command::RemoveServer { server: "n1".to_owned() };
    assert_violates(acknowledges(&mut fixture, 2, &remove), "acknowledged-without-effect");
    assert_violates(
        fixture.checks.check_response_version(NodeId(1), CLUSTER, ConfigVersion(9)),
        "acknowledged-before-commit",
    );
}

#[test]
fn detects_stop_for_an_uncommitted_dissolution() {
    let (fixture, _) = committed(&[]);
    assert_violates(
        fixture.checks.check_dissolve(fixture.directory(1), CLUSTER),
        "dissolved-uncommitted",
    );
    let into = ClusterId(5);
    let (fixture, _) = committed(&[ConfigCommand::Dissolve { into, addresses: Vec::new() }]);
    fixture.checks.check_dissolve(fixture.directory(1), CLUSTER).expect("committed");
}

#[test]
fn sweep_detects_committed_entries_on_too_few_disks() {
    let (mut fixture, _) =
        committed(&[ConfigCommand::Remove { node: NodeId(9), reason: RemoveReason::Unreachable }]);
    fixture.checks.sweep(&fixture.disks).expect("on three disks");
    for node in 1..=2 {
        let directory = fixture.disks.get_mut(Fixture::dir(node));
        directory.durable_log = crate::disk::ShadowLog::of(&Recovered::fresh(NodeId(node)), LOG);
    }
    assert_violates(fixture.checks.sweep(&fixture.disks), "committed-can-be-lost");
    // Retired directories never vote, so the entries are unavailable but cannot be overwritten.
    for node in 1..=2 {
        fixture.disks.get_mut(Fixture::dir(node)).retire();
    }
    fixture.checks.sweep(&fixture.disks).expect("the third voter alone is not a quorum");
}

#[test]
fn detects_queue_over_its_bound() {
    assert_violates(super::check_bound(NodeId(1), "things", 11, 10), "queue-unbounded");
    super::check_bound(NodeId(1), "things", 10, 10).expect("at its bound");
}
