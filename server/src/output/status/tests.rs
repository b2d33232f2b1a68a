//! Tests of the `quorate status` summary, server table and problem list.

use std::net::SocketAddr;

use quorate_node::{Cause, Condition, ShardName, Subject};
use quorate_node::{Counters, NoQuorum, State};
use quorate_service::api::cluster_stats::ClusterStats;
use quorate_service::api::view::QuorumView;

use super::*;

const PLAIN: Parts = Parts { servers: true, internals: false };
const PIPE: Screen = Screen { width: None, colors: false };

pub(super) fn server(name: &str, port: u16, status: ServerHealth) -> ServerView {
    ServerView {
        zone: None,
        copies: 0,
        arriving: 0,
        draining: None,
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
        moving: 0,
        preferred_tie_breakers: Vec::new(),
        restoring: false,
        backup_recipients: Vec::new(),
        quorum: QuorumView { voters: 3, needed: 2, tie_breaker_counts: false, joint: false },
        conditions: vec![],
        no_quorum: None,
        needed_by: vec![],
        refused: vec![],
        discovery: vec![],
        bootstrap_blocker: None,
        join_refused: None,
        join_advice: None,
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
    let text = render(&view(), Parts { internals: true, ..PLAIN }, PIPE);
    let line = |name: &str| text.lines().find(|l| l.trim_start().starts_with(name)).unwrap();
    assert!(line("db1").contains("coordinator") && line("db1").contains("(self)"));
    assert!(line("db2").contains("tie-breaker") && line("db2").contains("42 ms ago"));
    assert!(line("db3").contains("AWAY") && line("db3").contains("never"));
    assert!(!text.contains('\u{1b}'), "no escape sequences where there is no terminal");
}

#[test]
fn internals_appear_only_on_request() {
    let [plain, verbose] =
        [false, true].map(|internals| render(&view(), Parts { internals, ..PLAIN }, PIPE));
    for word in ["incarnation 1", "in term 2", "configuration 5", "00002434", "tie-breaker"] {
        assert!(verbose.contains(word) && !plain.contains(word), "{word} in\n{plain}\n{verbose}");
    }
}

#[test]
fn first_line_says_whether_everything_works_and_what_to_do_first() {
    let mut healthy = view();
    healthy.servers.pop();
    healthy.servers.iter_mut().for_each(|server| server.client = Some(server.address));
    let line = |view: &StatusView, conditions: &[&Condition]| {
        let conditions = conditions.iter().map(|it| it.report()).collect();
        render(&StatusView { conditions, ..view.clone() }, PLAIN, PIPE)
            .lines()
            .next()
            .unwrap()
            .to_owned()
    };
    let of_shard = |database: &str, cause| Condition {
        subject: Subject::Shard(ShardName {
            database: database.to_owned(),
            shard: "main".to_owned(),
        }),
        cause,
    };
    let of_server = |cause| Condition { subject: Subject::Server("db3".to_owned()), cause };
    let away = of_server(Cause::ServerAway { is_removable: false });
    let full = of_server(Cause::DiskFull { free: 0, missing: 1024 });
    let [shop, blog] = ["shop", "blog"]
        .map(|it| of_shard(it, Cause::ShardUnserved { servers: vec!["db3".into()] }));
    let awaited = of_shard("new", Cause::ServersAwaited { servers: vec!["db4".into()] });

    assert_eq!(line(&healthy, &[]), "OK: everything works.");
    assert_eq!(line(&healthy, &[&awaited]), "OK: everything works.");
    assert_eq!(line(&view(), &[]), "WAIT: db3 does not respond.");
    let mut closed = healthy.clone();
    closed.servers.iter_mut().for_each(|server| server.client = None);
    assert!(line(&closed, &[]).starts_with("OK: everything works. To let clients fail over"));
    closed.quorum.voters = 2;
    assert!(line(&closed, &[]).starts_with("OK: everything works. Add a third node"));
    assert!(
        line(&healthy, &[&awaited, &of_shard("new", Cause::ShardStarting)])
            .starts_with("WAIT: new/main is")
    );
    assert!(
        line(&StatusView { state: State::Discovering, ..healthy.clone() }, &[]).starts_with("WAIT")
    );
    assert_eq!(
        line(&view(), &[&away]),
        "WARNING: no database is down, but db3 is down, and still counts towards the quorum. Start it."
    );
    assert_eq!(
        line(&view(), &[&shop, &away]),
        "CRITICAL: shop/main: all servers with a copy are down: db3. Start db3."
    );
    assert!(
        line(&view(), &[&full, &shop])
            .starts_with("CRITICAL: requests to shop fail; the disk of db3")
    );
    assert!(
        line(&view(), &[&blog, &shop])
            .starts_with("CRITICAL: requests to 2 databases fail; blog/main")
    );
    assert!(
        line(&StatusView { restoring: true, ..view() }, &[&away])
            .starts_with("CRITICAL: the cluster accepts no")
    );
    assert!(
        line(&StatusView { warnings: vec!["PASSWORD: x".into()], ..healthy }, &[])
            .starts_with("WARNING")
    );
}

#[test]
fn lost_quorum_lists_missing_servers() {
    let no_quorum = NoQuorum {
        missing: vec!["db2".into(), "db3".into()],
        tie_breaker: None,
        voters: 3,
        advice: None,
    };
    let cause = Cause::NoQuorum { details: no_quorum.clone() };
    let conditions = vec![Condition { subject: Subject::Cluster, cause }.report()];
    let text =
        render(&StatusView { conditions, no_quorum: Some(no_quorum), ..view() }, PLAIN, PIPE);
    assert!(text.contains("NoQuorum: 2 of 3 voters are missing: db2, db3"), "{text}");
    assert!(text.contains("quorum 2 of 3, LOST"), "{text}");
}

#[test]
fn many_similar_conditions_are_summarized_and_hide_no_other() {
    let name = |number| ShardName { database: format!("d{number}"), shard: "main".to_owned() };
    let unserved = (0..1000).map(|number| Condition {
        subject: Subject::Shard(name(number)),
        cause: Cause::ShardUnserved { servers: vec!["db3".to_owned()] },
    });
    let (done, total, rate) = (50 << 20, 200 << 20, 10 << 20);
    let syncing = Condition {
        subject: Subject::Copy(name(7), "db2".to_owned()),
        cause: Cause::CopySyncing {
            donor: "db1".into(),
            done,
            total,
            rate,
            seconds_left: Some(15),
        },
    };
    let conditions = unserved.chain([syncing]).map(|condition| condition.report()).collect();
    let warnings = vec!["PASSWORD: the default".to_owned()];
    let lines = all_problems(&StatusView { conditions, warnings, ..view() });
    assert_eq!(
        lines[0],
        "UNSERVED: d0/main: all servers with a copy are down: db3. Start db3. If their data is \
         permanently lost, see `quorate db recover --help`."
    );
    assert_eq!(
        lines[quorate_service::api::problems::SIMILAR_SHOWN..],
        [
            "UNSERVED: 995 more like this; `quorate status --json` lists all.",
            "COPY: d7/main on db2 is syncing from db1: 50.00 MiB of 200.00 MiB at 10.00 MiB/s, 15 s \
             left. Keep both servers running until it has finished.",
            "PASSWORD: the default",
        ]
    );
}
