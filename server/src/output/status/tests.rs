//! Tests of the `quorate status` summary, server table and problem list.

use std::net::SocketAddr;

use quorate_core::{Counters, NoQuorum};

use super::*;
use crate::api::cluster_stats::ClusterStats;
use crate::api::copy_status::Progress;
use crate::api::view::{ExpectView, QuorumView};

const PIPE: Screen = Screen { width: None, colors: false };

pub(super) fn server(name: &str, port: u16, status: ServerHealth) -> ServerView {
    ServerView {
        id: format!("{port:08}{:024}", 0),
        name: name.to_owned(),
        role: Role::Master,
        registration: Registration::Static,
        status,
        address: SocketAddr::from(([10, 0, 0, 1], port)),
        client: None,
        http: None,
        voter: true,
        coordinator: name == "db1",
        tie_breaker: name == "db2",
        answering: name == "db1",
        heard_ms: (name == "db2").then_some(42),
        older_release: name == "db3",
    }
}

pub(super) fn view() -> StatusView {
    let (online, away) = (ServerHealth::Online, ServerHealth::Away);
    StatusView {
        node: format!("{:032}", 1),
        name: "db1".to_owned(),
        software: "0.1.0".to_owned(),
        state: State::Member,
        group: "demo".to_owned(),
        cluster: Some(format!("{:032}", 7)),
        version: 5,
        coordinator: Some(format!("{:032}", 1)),
        servers: vec![
            server("db1", 2434, online),
            server("db2", 2435, online),
            server("db3", 2436, away),
        ],
        databases: vec![],
        quorum: QuorumView { voters: 3, needed: 2, tie_breaker_counts: false, joint: false },
        no_quorum: None,
        needed_by: vec![],
        refused: vec![],
        discovery: vec![],
        bootstrap_blocker: None,
        join_refused: None,
        join_advice: None,
        data_dir: None,
        split_with: vec![],
        clashes: vec![],
        expect: None,
        damaged: false,
        copies: vec![],
        stuck: Vec::new(),
        backup: None,
        unserved: vec![],
        start: Some(1),
        log: LogView { term: 2, last: 9, commit: 9 },
        counters: Counters::default(),
        warnings: vec![],
        gathered: ClusterStats::default(),
    }
}

#[test]
fn each_server_has_one_line_with_its_marks() {
    let text = render(&view(), true, PIPE);
    let line = |name: &str| text.lines().find(|l| l.trim_start().starts_with(name)).unwrap();
    assert!(line("db1").contains("coordinator") && line("db1").contains("(self)"));
    assert!(line("db2").contains("tie-breaker") && line("db2").contains("42 ms ago"));
    assert!(line("db3").contains("AWAY") && line("db3").contains("never"));
    assert!(line("db3").contains("older release"));
    assert!(!text.contains('\u{1b}'), "no escape sequences where there is no terminal");
}

#[test]
fn lost_quorum_lists_missing_servers() {
    let no_quorum = NoQuorum {
        missing: vec!["db2".into(), "db3".into()],
        tie_breaker: None,
        voters: 3,
        advice: None,
    };
    let text = render(&StatusView { no_quorum: Some(no_quorum), ..view() }, true, PIPE);
    assert!(text.contains("NoQuorum: 2 of 3 voters are missing: db2, db3"), "{text}");
    assert!(text.contains("quorum 2 of 3, LOST"), "{text}");
}

#[test]
fn every_problem_is_reported() {
    let view = StatusView {
        damaged: true,
        needed_by: vec!["demo/main".into()],
        refused: vec![SocketAddr::from(([10, 0, 0, 9], 2434))],
        join_refused: Some("the name 'db1' is taken".into()),
        split_with: vec![format!("{:032x}", 0xabcd_u128 << 112)],
        expect: Some(ExpectView { missing: 1, expected: 4 }),
        warnings: vec!["PASSWORD: the default".into()],
        ..view()
    };
    let text = render(&view, true, PIPE);
    for word in [
        "DAMAGED",
        "REMOVED",
        "for demo/main,",
        "10.0.0.9:2434",
        "JOIN REFUSED",
        "SPLIT: cluster abcd0000",
        "1 of the 4",
        "PASSWORD",
    ] {
        assert!(text.contains(word), "{word} is missing in\n{text}");
    }
}

#[test]
fn incomplete_copy_shows_reason_or_progress() {
    let copy = CopyStatusView {
        database: "demo".to_owned(),
        shard: "main".to_owned(),
        server: "db2".to_owned(),
        status: "SYNCHRONIZING".to_owned(),
        lsn: 7,
        state: "receiving".to_owned(),
        lacks: None,
        progress: Some(Progress {
            donor: "db3".to_owned(),
            done: 50 << 20,
            total: 200 << 20,
            rate: 10 << 20,
            seconds_left: Some(15),
            kept: 0,
        }),
        generation: None,
        order: None,
    };
    let why = "the database file is missing".to_owned();
    let lacking = CopyStatusView {
        server: "db3".to_owned(),
        state: "lacking".to_owned(),
        lacks: Some(why),
        progress: None,
        ..copy.clone()
    };
    let text = render(&StatusView { copies: vec![copy, lacking], ..view() }, true, PIPE);
    let flat = text.split_whitespace().collect::<Vec<_>>().join(" ");
    let syncing = "COPY: demo/main on db2 is syncing from db3: 50.00 MiB of 200.00 MiB at 10.00 \
        MiB/s, 15 s left.";
    assert!(flat.contains(syncing), "{text}");
    let lacks = "COPY: demo/main on db3 needs a full sync: the database file is missing.";
    assert!(flat.contains(lacks), "{text}");
}

#[test]
fn unserved_shard_is_reported_with_advice() {
    let lost = UnservedShard {
        database: "demo".into(),
        shard: "usa".into(),
        why: "all servers with a copy are down: db3. Start one of them".into(),
    };
    let text = render(&StatusView { unserved: vec![lost], ..view() }, true, PIPE);
    assert!(
        text.contains("! UNSERVED: demo/usa: all servers with a copy are down: db3."),
        "{text}"
    );
}
