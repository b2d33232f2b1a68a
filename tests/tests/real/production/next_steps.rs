//! The next steps that Quorate prints, followed on the servers of the production page.
//!
//! Each case causes a fault, runs the printed command as root on a server, and ends with a healthy
//! cluster that has every acknowledged write. docs/internals/testing.md lists the cases.

use std::fs;
use std::sync::atomic::{AtomicU32, Ordering};

use quorate_tests::{CheckOutput as _, Lab, SETTLE_TIMEOUT, edit_copy, eventually};

use super::{await_health, run};

const SERVERS: [&str; 3] = ["db1", "db2", "db3"];
/// The number of rows that [`write`] has inserted.
static WRITTEN: AtomicU32 = AtomicU32::new(0);

/// Inserts a row through `server`.
fn write(lab: &Lab, server: &str) {
    let number = WRITTEN.load(Ordering::Relaxed) + 1;
    let insert = format!("REPLACE INTO orders (rowid, item) VALUES (100 + {number}, {number});");
    eventually("a write succeeds", SETTLE_TIMEOUT, || {
        run(lab, &format!("echo '{insert}' | ssh {server} quorate shell shop")).check(0, &[])
    });
    WRITTEN.store(number, Ordering::Relaxed);
}

/// Waits until the cluster is healthy, and checks that its copies are equal and have all rows.
fn assert_repaired(lab: &Lab) {
    SERVERS.into_iter().for_each(|server| await_health(lab, server));
    let count =
        r#"echo "SELECT 'rows: ' || count(*) || '.' FROM orders;" | ssh db3 quorate shell shop"#;
    let expected = format!("rows: {}.", 1 + WRITTEN.load(Ordering::Relaxed));
    run(lab, &format!("ssh db3 quorate verify shop; {count}")).assert(0, &[&expected]);
    write(lab, "db1");
}

/// The commands in a message.
fn commands(text: &str) -> Vec<String> {
    text.split('`').skip(1).step_by(2).map(str::to_owned).collect()
}

/// Runs the script `fault`, which makes the node of db3 exit with a message that contains `symptom`.
/// Then runs the commands in the rest of that message there.
fn follow_exit(lab: &Lab, fault: &str, symptom: &str) {
    let log = || fs::read_to_string(lab.path("db3.log")).expect("the log");
    let before = log().len();
    run(lab, fault).assert(0, &[]);
    let advice = eventually(symptom, 2 * SETTLE_TIMEOUT, || {
        let log = log().split_off(before);
        let line = log.lines().find_map(|line| Some(line.split_once(symptom)?.1.to_owned()));
        line.ok_or(log)
    });
    assert!(!commands(&advice).is_empty(), "{advice}");
    for command in commands(&advice) {
        run(lab, &format!("ssh db3 '{command}'")).assert(0, &[]);
    }
    assert_repaired(lab);
}

pub(super) fn follow_those_of_exits(lab: &Lab) {
    let outdated = "
        ssh db3 'systemctl stop quorate && cp -a /var/lib/quorate older && systemctl start quorate'
        ssh db3 'quorate status --wait && systemctl stop quorate'
        ssh db3 'rm -r /var/lib/quorate && mv older /var/lib/quorate && systemctl start quorate'
    ";
    follow_exit(lab, outdated, "Otherwise rejoin as a new server");
    for lost in ["rm -r /var/lib/quorate/log", "echo garbage > /var/lib/quorate/FORMAT"] {
        let fault =
            format!("ssh db3 'systemctl stop quorate && {lost} && systemctl start quorate'");
        follow_exit(lab, &fault, "Otherwise rejoin as a new server");
    }
    follow_exit(lab, "ssh db1 quorate server remove db3", "To rejoin the cluster");
}

/// Waits until the status on `server` advises a command that begins with `start`, and returns it.
fn await_advice(lab: &Lab, server: &str, start: &str) -> String {
    eventually(start, 2 * SETTLE_TIMEOUT, || {
        let (_, status) = run(lab, &format!("ssh {server} quorate status"));
        let mut advised = status.lines().filter(|line| line.starts_with("! ")).flat_map(commands);
        advised.find(|command| command.starts_with(start)).ok_or(status.clone())
    })
}

/// Runs the advised command that begins with `start`, with `flags` that the advice or a prompt asks for.
fn follow(lab: &Lab, server: &str, start: &str, flags: &str) {
    let command = await_advice(lab, server, start);
    run(lab, &format!("ssh {server} '{command} {flags}'")).assert(0, &[]);
}

/// Runs the advised recovery, which must first show its plan and ask for further flags.
fn recover(lab: &Lab, server: &str, start: &str) {
    let command = await_advice(lab, server, start) + " --identity backup.key";
    let (code, plan) = run(lab, &format!("ssh {server} '{command}'"));
    assert_eq!(code, 2, "{plan}");
    let flags = plan.split_once("run the command again with: ");
    let flags = flags.unwrap_or_else(|| panic!("{plan}")).1.trim();
    run(lab, &format!("ssh {server} '{command} {flags}'")).assert(0, &["recovered"]);
}

fn systemctl(lab: &Lab, action: &str, servers: &[&str]) {
    for server in servers {
        run(lab, &format!("ssh {server} systemctl {action} quorate")).assert(0, &[]);
    }
}

/// Replaces the disks of `servers` with empty ones.
fn replace_disks(lab: &Lab, servers: &[&str]) {
    systemctl(lab, "stop", servers);
    for server in servers {
        run(lab, &format!("ssh {server} rm -r /var/lib/quorate")).assert(0, &[]);
    }
    systemctl(lab, "start", servers);
}

pub(super) fn follow_those_of_conditions(lab: &Lab) {
    // The operator brings the key for the commands that read the backup.
    run(lab, "ssh db1 'cat > backup.key' < backup.key").assert(0, &[]);
    server_is_away(lab);
    drain_is_blocked(lab);
    shard_is_lost(lab);
    quorum_is_lost(lab);
    shard_is_stuck(lab);
    all_disks_are_lost(lab);
    disk_is_full(lab);
}

fn server_is_away(lab: &Lab) {
    run(lab, "ssh db1 quorate server set-owner shop db3").assert(0, &[]);
    systemctl(lab, "stop", &["db3"]);
    follow(lab, "db1", "quorate server set-owner", "");
    write(lab, "db1");
    follow(lab, "db1", "quorate server remove", "");
    write(lab, "db2");
    systemctl(lab, "start", &["db3"]);
    assert_repaired(lab);
}

fn drain_is_blocked(lab: &Lab) {
    // The copy of db2 has nowhere to go while db3 is down.
    let rules = r#"{"copies": 2, "shards": {"main": {"servers": ["db1", "*"]}}}"#;
    systemctl(lab, "stop", &["db3"]);
    run(lab, &format!("echo '{rules}' | ssh db1 quorate db create pair --db-config /dev/stdin"))
        .assert(0, &[]);
    run(lab, "ssh db1 timeout 2 quorate server drain db2").assert(124, &["copies left on db2"]);
    follow(lab, "db1", "quorate server drain", "");
    systemctl(lab, "start", &["db3"]);
    run(lab, "ssh db1 quorate db drop pair --yes").assert(0, &[]);
    assert_repaired(lab);
}

fn shard_is_lost(lab: &Lab) {
    let create = r#"
        echo '{"shards": {"main": {"servers": ["db3"]}}}' |
            ssh db1 quorate db create single --db-config /dev/stdin
        echo "CREATE TABLE t AS SELECT 'kettle';" | ssh db1 quorate shell single
        ssh db1 quorate backups snapshot single
    "#;
    run(lab, create).assert(0, &[]);
    replace_disks(lab, &["db3"]);
    recover(lab, "db1", "quorate db recover single");
    run(lab, "echo .dump | ssh db1 quorate shell single; ssh db1 quorate db drop single --yes")
        .assert(0, &["kettle"]);
    assert_repaired(lab);
}

fn quorum_is_lost(lab: &Lab) {
    // Leaves no doubt that db1 has the last write.
    run(lab, "ssh db1 quorate verify shop").assert(0, &[]);
    systemctl(lab, "kill --signal STOP", &["db2", "db3"]);
    for server in ["db2", "db3"] {
        run(
            lab,
            &format!("ssh {server} 'systemctl kill --signal KILL quorate; systemctl stop quorate'"),
        )
        .assert(0, &[]);
    }
    recover(lab, "db1", "quorate recover");
    write(lab, "db1");
    replace_disks(lab, &["db3"]);
    systemctl(lab, "start", &["db2"]);
    follow(lab, "db2", "quorate merge", "");
    assert_repaired(lab);
}

fn shard_is_stuck(lab: &Lab) {
    // Every copy is set back to a state in which the next insert fails.
    run(lab, "ssh db1 'quorate backup shop shop.sqlite >&2; cat shop.sqlite' > shop.sqlite")
        .assert(0, &[]);
    edit_copy(lab.path("shop.sqlite"), "INSERT INTO orders (rowid, item) VALUES (2, 'conflict')");
    let fault = r#"
        echo "INSERT INTO orders (rowid, item) VALUES (2, 'cup');" | ssh db1 quorate shell shop
        ssh db1 quorate verify shop
        for host in db1 db2 db3; do ssh $host systemctl kill --signal STOP quorate; done
        for host in db1 db2 db3; do
            ssh $host 'systemctl kill --signal KILL quorate; systemctl stop quorate'
            ssh $host 'cd "$(dirname /var/lib/quorate/shards/*/*/copy.sqlite)" && rm ./* &&
                install -m 600 -o quorate /dev/stdin copy.sqlite' < shop.sqlite
        done
    "#;
    run(lab, fault).assert(0, &[]);
    systemctl(lab, "start", &SERVERS);
    eventually("every copy has failed", 2 * SETTLE_TIMEOUT, || {
        run(lab, "ssh db1 quorate status").check(0, &["no reachable copy can continue"])
    });
    for (start, flags) in [("quorate backup", ""), ("quorate restore", "--yes")] {
        let command = await_advice(lab, "db1", start).replace("FILE", "rescued.sqlite");
        run(lab, &format!("ssh db1 '{command} {flags}'")).assert(0, &[]);
    }
    run(lab, "echo 'DELETE FROM orders WHERE rowid = 2;' | ssh db1 quorate shell shop")
        .assert(0, &[]);
    assert_repaired(lab);
}

fn all_disks_are_lost(lab: &Lab) {
    run(lab, "ssh db1 quorate backups snapshot shop").assert(0, &[]);
    replace_disks(lab, &SERVERS);
    run(lab, "for host in db1 db2 db3; do ssh $host quorate status --wait; done").assert(0, &[]);
    follow(lab, "db1", "quorate restore-cluster", "--identity backup.key --yes");
    assert_repaired(lab);
}

fn disk_is_full(lab: &Lab) {
    let fault = r#"
        ssh db3 'systemctl stop quorate && mv /var/lib/quorate moved && mkdir /var/lib/quorate &&
            mount -t tmpfs -o size=400m tmpfs /var/lib/quorate && cp -a moved/. /var/lib/quorate &&
            systemctl start quorate && quorate status --wait'
        ssh db1 quorate db create bulk
        { echo 'CREATE TABLE t (v);'; printf 'INSERT INTO t VALUES (randomblob(2000000));%.0s\n' {1..20}; } |
            ssh db1 quorate shell bulk
        ssh db1 quorate verify bulk
    "#;
    run(lab, fault).assert(0, &[]);
    // The node gives up what it can do without, which the other program then takes too.
    let fill = "
        ssh db3 'cd /var/lib/quorate; free=$(df -B1 --output=avail . | tail -n 1)
            head -c $((free > 35000000 ? free - 35000000 : 0)) /dev/zero >> other; quorate status'
    ";
    eventually("the disk is full", 2 * SETTLE_TIMEOUT, || {
        run(lab, fill).check(0, &["nearly full"])
    });
    follow(lab, "db3", "quorate db drop", "bulk --yes");
    eventually("the disk has room", 2 * SETTLE_TIMEOUT, || {
        let status = run(lab, "ssh db3 quorate status").check(0, &[])?;
        if status.contains("nearly full") { Err(status) } else { Ok(()) }
    });
    run(lab, "ssh db3 rm /var/lib/quorate/other").assert(0, &[]);
    assert_repaired(lab);
}
