//! Sequences of messages that drivers rely on, and those that no driver would send.

use std::time::Duration;

use quorate_tests::{CheckOutput as _, eventually};

use super::raw::{Raw, bind, execute, message, parse, run};
use super::{Site, node_port};

const ENDLESS: &str =
    "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT count(*) FROM n";
const TIMEOUT: Duration = Duration::from_secs(30);

fn insert(id: usize) -> Vec<u8> {
    run(&format!("INSERT INTO t (id) VALUES ({id})"))
}

fn describe(name: &str) -> Vec<u8> {
    message(b'D', format!("S{name}\0").as_bytes())
}

fn count(raw: &mut Raw) -> String {
    raw.sync(&[run("SELECT count(*) FROM t")]).split('|').next().unwrap().to_owned()
}

#[test]
fn messages_up_to_a_sync_are_one_transaction() {
    let site = Site::start(1);
    for port in site.ports() {
        let mut raw = Raw::connect(&site, port);
        raw.query("DELETE FROM t");
        assert_eq!(raw.sync(&[insert(1), insert(1), insert(2)]), "C INSERT 0 1|E 23505|Z I");
        // A result that was sent early is not committed either.
        raw.send(&[insert(1), message(b'H', &[])].concat());
        assert_eq!(raw.receive(b"C"), "C INSERT 0 1");
        assert_eq!(raw.sync(&[parse("named", "SELECT missing")]), "E 42703|Z I");
        let misfit = run("INSERT INTO t VALUES (1, 'text', 0) RETURNING writer");
        assert_eq!(raw.sync(&[misfit]), "E 42804|Z I");
        assert_eq!(count(&mut raw), "D 0");

        assert!(
            raw.sync(&[run("BEGIN"), insert(1), run("COMMIT"), insert(2), insert(1)])
                .ends_with("E 23505|Z I")
        );
        assert_eq!(count(&mut raw), "D 1");

        // These exceed the queue, and fail in the middle of a later request.
        let many = Vec::from_iter((2..5000).chain([7, 5000]).map(insert));
        assert_eq!(raw.query("BEGIN; SAVEPOINT s"), "C BEGIN|C SAVEPOINT|Z T");
        assert_eq!(raw.sync(&many), "C INSERT 0 1|".repeat(4998) + "E 23505|Z E");
        assert_eq!(raw.query("SELECT 1"), "E 25P02|Z E");
        assert_eq!(raw.query("ROLLBACK TO s"), "C ROLLBACK|Z T");
        assert_eq!(raw.sync(&[insert(2), insert(2)]), "C INSERT 0 1|E 23505|Z E");
        assert_eq!(raw.query("COMMIT"), "C ROLLBACK|Z I");

        // A client that vanishes commits nothing, and frees the lock.
        let mut gone = Raw::connect(&site, port);
        gone.send(&[insert(2), message(b'H', &[])].concat());
        assert_eq!(gone.receive(b"C"), "C INSERT 0 1");
        drop(gone);
        assert_eq!(raw.sync(&[insert(2)]), "C INSERT 0 1|Z I");
        assert_eq!(count(&mut raw), "D 2");
    }
}

#[test]
fn announced_types_stay_and_portals_are_suspended() {
    let site = Site::start(1);
    let mut raw = Raw::connect(&site, node_port(0));
    raw.query(
        "CREATE TABLE v (id INTEGER PRIMARY KEY, v); INSERT INTO v VALUES (1, 1), (2, 2.5), (3, 3)",
    );
    let first = [
        parse("s", "SELECT v FROM v WHERE id = $1"),
        bind("s", &["1"]),
        message(b'D', b"P\0"),
        execute(0),
    ];
    assert_eq!(raw.sync(&first), "T v:20|D 1|C SELECT 1|Z I");
    assert_eq!(raw.sync(&[bind("s", &["2"]), execute(0)]), "E 42804|Z I");
    assert!(raw.error.contains("CAST(v AS REAL)"), "{}", raw.error);
    assert_eq!(raw.sync(&[parse("", "SELECT v FROM v WHERE v = $1"), describe("")]), "E 42P18|Z I");
    assert_eq!(raw.sync(&[parse("", "SELECT id / $1 FROM v"), describe("")]), "E 42P18|Z I");

    assert_eq!(
        raw.sync(&[parse("ids", "SELECT id FROM v WHERE id > $1"), describe("ids")]),
        "t 20|T id:20|Z I"
    );
    assert_eq!(raw.sync(&[run("BEGIN"), bind("ids", &["0"]), execute(2)]), "C BEGIN|D 1|D 2|s|Z T");
    assert_eq!(raw.sync(&[execute(2), run("COMMIT")]), "D 3|C SELECT 1|C COMMIT|Z I");
    raw.query("DROP TABLE v; CREATE TABLE v (id TEXT)");
    assert_eq!(raw.sync(&[bind("ids", &["0"]), execute(0)]), "E 0A000|Z I");
}

#[test]
fn statements_are_listed_and_can_be_cancelled() {
    let site = Site::start(1);
    let node = &site.nodes[0];
    let await_listed = |is_listed: bool| {
        eventually("ps shows the state", TIMEOUT, || {
            let list = node.run_ok(&["ps"]);
            if list.contains("WITH RECURSIVE") == is_listed { Ok(list) } else { Err(list) }
        })
    };
    for port in site.ports() {
        let mut raw = Raw::connect(&site, port);
        for before in ["", "BEGIN; INSERT INTO t DEFAULT VALUES"] {
            raw.query(before);
            raw.send(&message(b'Q', format!("{ENDLESS}\0").as_bytes()));
            assert!(await_listed(true).contains("app"));
            let request = message(0, &[&80_877_102_u32.to_be_bytes()[..], &raw.key].concat());
            Raw::open(&site.lab, port).send(&request[1..]);
            assert!(raw.receive(b"Z").starts_with("E 57014|Z"), "port {port}: {}", raw.error);
            raw.query("ROLLBACK");
            await_listed(false);
        }
        raw.send(&message(b'Q', format!("INSERT INTO t (id) {ENDLESS}\0").as_bytes()));
        let list = await_listed(true);
        let id = list
            .lines()
            .find(|it| it.contains("RECURSIVE"))
            .and_then(|it| it.split_whitespace().next());
        node.run(&["cancel", id.unwrap()]).assert(0, &[]);
        assert_eq!(raw.receive(b"Z"), "E 57014|Z I", "{}", raw.error);
        assert_eq!(count(&mut raw), "D 0");
    }
}

#[test]
fn bad_message_closes_only_its_connection() {
    let site = Site::start(1);
    for port in site.ports() {
        let mut bystander = Raw::connect(&site, port);
        for bytes in [
            b"Q\x7f\xff\xff\xff".to_vec(),
            b"Q\0\0\0\x03".to_vec(),
            message(b'?', b""),
            message(b'Q', b"SELECT 1"),
            message(b'B', b"\0\0\0\x09"),
            message(b'B', b"\0\0\0\0\0\x01\x7f\xff\xff\xff"),
            message(b'P', b"\0SELECT 1\0\0\x01"),
            message(b'E', b"\0"),
            message(b'D', b""),
            message(b'p', b"secret\0"),
        ] {
            let mut raw = Raw::connect(&site, port);
            raw.send(&bytes);
            assert_eq!(raw.receive(b"Z"), "E 08P01", "{bytes:?}");
        }
        for bytes in [
            &b"GET / HTTP/1.1\r\n\r\n"[..],
            b"\0\0\0\x08\0\x02\0\0",
            b"\0\0\0\x0c\x04\xd2\x16\x2e\0\0\0\0",
        ] {
            let mut raw = Raw::open(&site.lab, port);
            raw.send(bytes);
            assert_eq!(raw.receive(b"Z"), "E 08P01", "{bytes:?}");
        }
        bystander.send(&message(b'Q', b"SELECT '\xe9'\0"));
        assert_eq!(bystander.receive(b"Z"), "E 22021|Z I");
        assert_eq!(count(&mut bystander), "D 0");
    }
    assert!(!site.nodes[0].log().contains("panicked"));
}
