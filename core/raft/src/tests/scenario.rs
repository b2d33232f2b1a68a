//! Replays the human-readable transcripts in `scenarios/*.txt`.
//!
//! A line that starts with `>` is a command, and one that starts with `#` is a comment. Every other
//! non-empty line is expected output of the preceding command. Nodes are named by letters, and a
//! star marks the tie-breaker. The commands are:
//!
//! ```text
//! cluster a* b c learners d     start all nodes with this membership as entry 1 of term 1
//! add e                         add a node with an empty disk
//! timeout a                     fire a's election timeout
//! advance 700                   advance the clock (ms) without firing timers
//! tick a                        fire a's due timers
//! run 1000                      run normally (ms) and show only the final state
//! deliver a b [2]               deliver the first (2) messages from a to b
//! settle [except a]             persist all writes (except a's) and deliver all messages
//! persist a                     persist a's oldest batch
//! lose a b                      drop the messages in flight from a to b
//! cut a b | isolate a | heal    cut one link | cut all of a's links | restore all links
//! linkdown a b                  notify a that its link to b has closed
//! crash a [2] | restart a       crash a, keeping (2) pending writes | restart a
//! corrupt a                     corrupt a's log while it is down
//! propose a text                propose `text` on a
//! change a v2 a* b learners d   request a membership change for configuration version 2 on a
//! transfer a b                  transfer leadership from a to b
//! read a 7                      request a read index with token 7 on a
//! compact a                     compact a's log up to its applied index
//! show [a] | log a | disk a     print the state of all nodes (or a) | a's log | a's disk
//! ```
//!
//! To regenerate the expected output, run `QUORATE_UPDATE_SCENARIOS=1 cargo test -p quorate-raft
//! scenario` and review the diff.

use super::super::*;
use super::net::{Net, change, membership};
use super::show;

struct Player {
    net: Net,
    out: Vec<String>,
}

fn node(word: &str) -> NodeId {
    let letter = word.trim_end_matches('*').bytes().next().expect("a letter");
    NodeId(u128::from(letter - b'a') + 1)
}

/// Parses `a* b c learners d` into voters, learners and tie-breaker.
fn members(words: &[&str]) -> (Vec<NodeId>, Vec<NodeId>, Option<NodeId>) {
    let mut parts = words.split(|word| *word == "learners");
    let voters = parts.next().unwrap_or_default();
    let learners = parts.next().unwrap_or_default().iter().map(|w| node(w)).collect();
    let tie = voters.iter().find(|w| w.ends_with('*')).map(|w| node(w));
    (voters.iter().map(|w| node(w)).collect(), learners, tie)
}

impl Player {
    fn print(&mut self, line: String) {
        self.out.push(line);
    }

    fn command(&mut self, line: &str) {
        let words: Vec<&str> = line.split_whitespace().collect();
        let (verb, rest) = words.split_first().expect("a command");
        match *verb {
            "cluster" => self.cluster(rest),
            "show" => self.show(rest),
            "log" => self.log(node(rest[0])),
            "disk" => self.disk(node(rest[0])),
            "run" => self.run(rest[0].parse().expect("milliseconds")),
            "propose" | "change" | "transfer" | "read" => {
                self.request(verb, node(rest[0]), &rest[1..])
            }
            _ => self.net_command(verb, rest),
        }
        let lines = self.net.transcript.replace(Vec::new()).unwrap_or_default();
        self.out.extend(lines);
    }

    fn cluster(&mut self, words: &[&str]) {
        let (voters, learners, tie) = members(words);
        let mut first = membership(&voters, &learners);
        first.incoming.tie_breaker = tie;
        self.net = Net::with_membership(first, 1);
        self.show(&[]);
    }

    fn show(&mut self, words: &[&str]) {
        let chosen: Vec<NodeId> = words.iter().map(|w| node(w)).collect();
        for id in self.net.nodes() {
            if !chosen.is_empty() && !chosen.contains(&id) {
                continue;
            }
            let line = match &self.net.host(id).raft {
                Some(raft) => show::state(id, raft),
                None => format!("{}: down", show::name(id)),
            };
            self.print(line);
        }
    }

    fn log(&mut self, id: NodeId) {
        let raft = self.net.raft(id);
        let entries: Vec<Entry> = (raft.snapshot().index.0 + 1..=raft.last_index().0)
            .filter_map(|index| raft.entry(Index(index)).cloned())
            .collect();
        for entry in entries {
            self.print(format!("  {}", show::entry(&entry)));
        }
    }

    fn disk(&mut self, id: NodeId) {
        let disk = self.net.host(id).disk().clone();
        let HardState { term, vote, commit } = disk.hard_state;
        let vote = vote.map_or("none".to_owned(), |v| show::name(v).to_string());
        self.print(format!("  term {term} vote {vote} commit {commit}"));
        if disk.snapshot.index > Index::ZERO {
            self.print(format!("  snapshot {}/{}", disk.snapshot.index, disk.snapshot.term));
        }
        for entry in &disk.entries {
            self.print(format!("  {}", show::entry(entry)));
        }
    }

    fn run(&mut self, ms: u64) {
        self.net.transcript = None;
        self.net.run(ms);
        self.net.transcript = Some(Vec::new());
        self.show(&[]);
    }

    fn request(&mut self, verb: &str, id: NodeId, words: &[&str]) {
        let error = match verb {
            "propose" => self.net.propose(id, &words.join(" ")).err().map(|e| e.to_string()),
            "transfer" => {
                let to = node(words[0]);
                let requested = self.net.with(id, |raft, now| raft.transfer(now, to));
                requested.err().map(|e| e.to_string())
            }
            "read" => {
                let token = words[0].parse().expect("a number");
                self.net.with(id, |raft, now| raft.read(now, token)).err().map(|e| e.to_string())
            }
            _ => {
                let version = words[0].trim_start_matches('v').parse().expect("v and a number");
                let (voters, learners, tie) = members(&words[1..]);
                let mut requested = change(&voters, &learners, version);
                requested.voter_set.tie_breaker = tie;
                match self.net.change(id, requested) {
                    Err(ChangeError::NotCaughtUp(lagging)) => {
                        Some(format!("{} is not a learner that has caught up", show::name(lagging)))
                    }
                    result => result.err().map(|e| e.to_string()),
                }
            }
        };
        if let Some(reason) = error {
            self.print(format!("{} rejects the request: {reason}", show::name(id)));
        }
    }

    fn net_command(&mut self, verb: &str, words: &[&str]) {
        let number = |at: usize| words.get(at).and_then(|w| w.parse::<usize>().ok());
        let at = |at: usize| node(words[at]);
        let net = &mut self.net;
        match verb {
            "add" => net.add(at(0)),
            "timeout" => net.timeout(at(0)),
            "tick" => net.tick(at(0)),
            "advance" => net.advance_clock(words[0].parse().expect("milliseconds")),
            "deliver" => {
                for _ in 0..number(2).unwrap_or(1) {
                    assert!(net.deliver(at(0), at(1)), "no message is in flight: {words:?}");
                }
            }
            "settle" => {
                let stuck: Vec<NodeId> = words.iter().skip(1).map(|w| node(w)).collect();
                net.run_until_idle_stalling(&stuck);
            }
            "persist" => assert!(net.persist(at(0)), "no write is pending: {words:?}"),
            "lose" => net.lose(at(0), at(1)),
            "cut" => net.cut(at(0), at(1)),
            "isolate" => net.isolate(at(0)),
            "heal" => net.heal(),
            "linkdown" => net.with(at(0), |raft, now| raft.link_lost(now, at(1))),
            "crash" => net.crash(at(0), number(1).unwrap_or(0)),
            "restart" => net.restart(at(0)),
            "corrupt" => net.hosts.get_mut(&at(0)).expect("the node exists").damage(),
            "compact" => net.compact(at(0)),
            _ => panic!("no such command: {verb} {words:?}"),
        }
        self.print_reads();
    }

    fn print_reads(&mut self) {
        for id in self.net.nodes() {
            let host = self.net.hosts.get_mut(&id).expect("the node exists");
            for (token, index) in std::mem::take(&mut host.reads) {
                let line = format!("{} may serve read {token} at {index}", show::name(id));
                self.net.transcript.get_or_insert_default().push(line);
            }
        }
    }
}

/// Runs a transcript's commands and returns it with the actual output.
fn play(text: &str) -> String {
    let net = Net::with_membership(membership(&[NodeId(1)], &[]), 1);
    let mut player = Player { net, out: Vec::new() };
    for line in text.lines() {
        if let Some(command) = line.strip_prefix("> ") {
            player.print(line.to_owned());
            player.command(command);
        } else if line.is_empty() || line.starts_with('#') {
            player.print(line.to_owned());
        }
    }
    assert!(player.net.checks.terms_with_leader() > 0, "a scenario must elect at least one leader");
    player.out.join("\n") + "\n"
}

#[expect(clippy::disallowed_methods, reason = "only tests read this environment variable")]
fn updating() -> bool {
    std::env::var("QUORATE_UPDATE_SCENARIOS").is_ok()
}

fn check(name: &str, text: &str) {
    let played = play(text);
    if played == text {
        return;
    }
    if updating() {
        let path = format!("{}/src/tests/scenarios/{name}.txt", env!("CARGO_MANIFEST_DIR"));
        std::fs::write(path, played).expect("the file can be written");
        return;
    }
    let lines = played.lines().zip(text.lines()).enumerate();
    let (at, (actual, expected)) = lines.into_iter().find(|(_, (a, b))| a != b).unwrap_or_default();
    panic!("{name}.txt, line {}:\nexpected: {expected}\nactual:   {actual}\n\n{played}", at + 1);
}

macro_rules! scenarios {
    ($($name:ident)*) => {
        $(#[test]
        fn $name() {
            check(stringify!($name), include_str!(concat!("scenarios/", stringify!($name), ".txt")));
        })*

        #[test]
        fn every_transcript_is_played() {
            let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/src/tests/scenarios");
            let files = std::fs::read_dir(folder).expect("the folder can be read");
            let names = files.map(|f| f.expect("an entry").file_name().to_string_lossy().into_owned());
            let written: std::collections::BTreeSet<String> = names.collect();
            let played = [$(concat!(stringify!($name), ".txt")),*].map(str::to_owned);
            assert_eq!(written, played.into_iter().collect());
        }
    };
}

scenarios! {
    adding_a_voter
    crash_while_writing
    damaged
    demotion
    diverging_logs
    election
    joint_inherited
    leader_removes_itself
    lower_term_pre_vote
    membership_reverted
    read_index
    removal_interrupted
    replication
    restart_of_all
    returning_node
    slow_disk
    snapshot
    split_vote
    stale_leader
    tie_breaker
    tie_breaker_moves
    transfer
    transfer_fails
    two_nodes
}
