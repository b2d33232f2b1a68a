//! The next steps that Quorate prints, followed on the servers of the production page.
//!
//! Each case causes a fault, runs the printed command as root on a server, and ends with a healthy
//! cluster that has every acknowledged write. docs/internals/testing.md lists the cases.

use std::fs;
use std::sync::atomic::{AtomicU32, Ordering};

use quorate_tests::{
    CheckOutput as _, Checksum, Lab, SETTLE_TIMEOUT, damage_copy, edit_copy, eventually,
};

use super::{await_health, run};

const SERVERS: [&str; 3] = ["db1", "db2", "db3"];
/// The flag for the commands that read the backup.
const KEY: &str = "--identity backup.key";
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

/// A command that the status on `server` advises.
#[derive(Clone, Copy)]
struct Advice<'a> {
    server: &'a str,
    /// A part of the condition's message.
    symptom: &'a str,
    /// The beginning of the command, after `quorate`.
    start: &'a str,
}

fn advice<'a>(server: &'a str, symptom: &'a str, start: &'a str) -> Advice<'a> {
    Advice { server, symptom, start }
}

/// Waits until the advice is given, and returns its whole command.
fn await_advice(lab: &Lab, Advice { server, symptom, start }: Advice) -> String {
    let start = format!("quorate {start}");
    eventually(&format!("{symptom}: {start}"), 2 * SETTLE_TIMEOUT, || {
        let (_, status) = run(lab, &format!("ssh {server} quorate status"));
        let lines = status.lines().filter(|line| line.starts_with("! ") && line.contains(symptom));
        lines.flat_map(commands).find(|command| command.starts_with(&start)).ok_or(status.clone())
    })
}

/// Runs the advised command, with `flags` that the advice or a prompt asks for.
fn follow(lab: &Lab, advice: Advice, flags: &str) {
    let command = await_advice(lab, advice);
    run(lab, &format!("ssh {} '{command} {flags}'", advice.server)).assert(0, &[]);
}

/// Runs the advised recovery on db1. It must first show its plan and ask for further flags.
fn recover(lab: &Lab, advice: Advice, flags: &str) {
    let command = format!("{} {flags}", await_advice(lab, advice));
    let (code, plan) = run(lab, &format!("ssh db1 '{command}'"));
    assert_eq!(code, 2, "{plan}");
    let flags = plan.split_once("run the command again with: ");
    let flags = flags.unwrap_or_else(|| panic!("{plan}")).1.trim();
    run(lab, &format!("ssh db1 '{command} {flags}'")).assert(0, &[]);
}

fn systemctl(lab: &Lab, action: &str, servers: &[&str]) {
    for server in servers {
        run(lab, &format!("ssh {server} systemctl {action} quorate")).assert(0, &[]);
    }
}

/// Kills the nodes of `servers`, and keeps systemd from starting them again. They are frozen first,
/// so that none reacts to the loss of another.
fn crash(lab: &Lab, servers: &[&str]) {
    systemctl(lab, "kill --signal STOP", servers);
    for server in servers {
        let kill = "systemctl kill --signal KILL quorate; systemctl stop quorate";
        run(lab, &format!("ssh {server} '{kill}'")).assert(0, &[]);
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
    run(lab, "for host in db1 db3; do ssh $host 'cat > backup.key' < backup.key; done")
        .assert(0, &[]);
    server_is_away(lab);
    server_is_unhealthy(lab);
    drain_is_blocked(lab);
    name_is_taken(lab);
    configurations_differ(lab);
    only_copy_is_lost(lab);
    recovery_fails(lab);
    entry_is_lost(lab);
    quorum_is_lost(lab);
    logs_are_damaged(lab);
    shard_is_stuck(lab);
    all_disks_are_lost(lab);
    disk_is_full(lab);
}

fn server_is_away(lab: &Lab) {
    run(lab, "ssh db1 quorate server set-owner shop db3").assert(0, &[]);
    systemctl(lab, "stop", &["db3"]);
    follow(lab, advice("db1", "is unreachable", "server set-owner"), "");
    write(lab, "db1");
    follow(lab, advice("db1", "db3 is down", "server remove"), "");
    write(lab, "db2");
    systemctl(lab, "start", &["db3"]);
    assert_repaired(lab);
}

fn server_is_unhealthy(lab: &Lab) {
    run(lab, "ssh db1 quorate server set-owner shop db3").assert(0, &[]);
    // Each crash doubles the probation, and so the time for which the advice is given.
    for _ in 0..4 {
        systemctl(lab, "kill --signal KILL", &["db3"]);
        eventually("systemd has started db3 again", SETTLE_TIMEOUT, || {
            let status = run(lab, "ssh db3 quorate status").check(0, &["(member)"])?;
            if status.contains("has restarted") { Err(status) } else { Ok(()) }
        });
    }
    follow(lab, advice("db1", "db3 is unhealthy", "server set-owner"), "shop db1");
    write(lab, "db2");
    systemctl(lab, "restart", &["db3"]);
    run(lab, "ssh db1 quorate server set-owner shop --none").assert(0, &[]);
    assert_repaired(lab);
}

fn drain_is_blocked(lab: &Lab) {
    // The copy of db2 has nowhere to go while db3 is down.
    let rules = r#"{"copies": 2, "shards": {"main": {"servers": ["db1", "*"]}}}"#;
    systemctl(lab, "stop", &["db3"]);
    run(lab, &format!("echo '{rules}' | ssh db1 quorate db create pair --db-config /dev/stdin"))
        .assert(0, &[]);
    run(lab, "ssh db1 timeout 2 quorate server drain db2").assert(124, &["copies left on db2"]);
    follow(lab, advice("db1", "cannot be drained", "server drain"), "");
    systemctl(lab, "start", &["db3"]);
    run(lab, "ssh db1 quorate db drop pair --yes").assert(0, &[]);
    assert_repaired(lab);
}

fn name_is_taken(lab: &Lab) {
    run(lab, "ssh db3 'echo QUORATE_NAME=db2 >> /etc/quorate.env'").assert(0, &[]);
    replace_disks(lab, &["db3"]);
    eventually("the name is refused", SETTLE_TIMEOUT, || {
        run(lab, "ssh db3 quorate status || true").check(0, &["choose another with --name"])
    });
    run(lab, "ssh db3 sed -i /QUORATE_NAME/s/db2/db3/ /etc/quorate.env").assert(0, &[]);
    systemctl(lab, "restart", &["db3"]);
    assert_repaired(lab);
}

fn configurations_differ(lab: &Lab) {
    // These names have the same CRC-32C, so one can replace the other in the log without notice. The
    // user `prometheus` sorts between them, so the checksum of the configuration does change.
    let (name, twin) = ("vrsvxkqp", "edknxurb");
    let fault = format!(
        "ssh db3 'quorate user add {name} --role monitor && systemctl stop quorate &&
            LC_ALL=C sed -i s/{name}/{twin}/g /var/lib/quorate/log/* && systemctl start quorate'"
    );
    run(lab, &fault).assert(0, &[]);
    let command = await_advice(lab, advice("db3", "different configurations", "new-identity"));
    run(lab, &format!("ssh db3 'systemctl stop quorate && {command} && systemctl start quorate'"))
        .assert(0, &[]);
    assert_repaired(lab);
    run(lab, "ssh db3 quorate user list").assert(0, &[name]);
}

/// Creates the database `name` on `servers` with one row, and backs it up.
fn create_with_row(lab: &Lab, name: &str, servers: &[&str]) {
    let create = format!(
        r#"echo '{{"shards": {{"main": {{"servers": {servers:?}}}}}}}' |
            ssh db1 quorate db create {name} --db-config /dev/stdin
        echo "CREATE TABLE t AS SELECT 'kettle';" | ssh db1 quorate shell {name}
        ssh db1 quorate backups snapshot {name}"#
    );
    run(lab, &create).assert(0, &[]);
}

/// Waits until the row of [`create_with_row`] can be read, and the database can be backed up.
fn assert_has_row(lab: &Lab, name: &str) {
    eventually("the row is back", SETTLE_TIMEOUT, || {
        run(lab, &format!("echo .dump | ssh db1 quorate shell {name}")).check(0, &["kettle"])
    });
    run(lab, &format!("ssh db1 quorate backups snapshot {name}")).assert(0, &[]);
}

/// Saves db3's copy of the database `name`, with the last occurrence of `part` overwritten.
fn save_damaged_file(lab: &Lab, name: &str, part: &[u8; 6]) {
    let save = format!("ssh db3 'quorate backup {name} file >&2; cat file; rm file' > damaged");
    run(lab, &save).assert(0, &[]);
    let file = lab.path("damaged");
    edit_copy(&file, "");
    damage_copy(&file, (part, b"broken"), |found| found[found.len() - 1], Checksum::Stale);
}

/// Puts the saved file in the place of the newest copy on db3, which is stopped, and starts db3.
fn install_damaged_file(lab: &Lab) {
    let install = r#"
        ssh db3 'cd "$(ls -dv /var/lib/quorate/shards/*/*/ | tail -n 1)" && rm ./* &&
            install -m 600 -o quorate /dev/stdin copy.sqlite' < damaged
    "#;
    run(lab, install).assert(0, &[]);
    systemctl(lab, "start", &["db3"]);
}

fn only_copy_is_lost(lab: &Lab) {
    create_with_row(lab, "single", &["db3"]);
    // A coordinator would record db3 as away within seconds, which gives another condition.
    crash(lab, &["db2", "db3"]);
    follow(lab, advice("db1", "all servers with a copy are down", "db recover --help"), "");
    systemctl(lab, "start", &["db2", "db3"]);
    assert_has_row(lab, "single");

    // The first damage spares the schema, so the copy still opens.
    for (part, symptom) in [(b"kettle", "is damaged"), (b"SQLite", "no reachable copy")] {
        save_damaged_file(lab, "single", part);
        systemctl(lab, "stop", &["db3"]);
        install_damaged_file(lab);
        run(lab, "ssh db3 'echo .dump | timeout 5 quorate shell single; true'").assert(0, &[]);
        let flags = format!("single --from s3://backups/production {KEY} --yes");
        follow(lab, advice("db3", symptom, "restore"), &flags);
        assert_has_row(lab, "single");
    }

    replace_disks(lab, &["db3"]);
    recover(lab, advice("db1", "not writable", "db recover single"), "--ignore-backup");
    recover(lab, advice("db1", "has had no content", "db recover single"), KEY);
    assert_has_row(lab, "single");
    run(lab, "ssh db1 quorate db drop single --yes").assert(0, &[]);
    assert_repaired(lab);
}

fn recovery_fails(lab: &Lab) {
    run(lab, "ssh db1 quorate server set-tie-breaker db2").assert(0, &[]);
    create_with_row(lab, "pair", &["db2", "db3"]);
    run(lab, "ssh db1 quorate verify pair").assert(0, &[]);
    save_damaged_file(lab, "pair", b"kettle");
    crash(lab, &["db2", "db3"]);
    install_damaged_file(lab);

    // The first attempt chooses the copy, and finds the damage only while it duplicates the file.
    let first = "ssh db1 quorate db recover pair --ignore-backup";
    eventually("the plan keeps the copy", SETTLE_TIMEOUT, || {
        run(lab, first).check(2, &["keeps     the copy on db3"])
    });
    let (_, output) = run(lab, &format!("{first} --unsafe --stopped db2"));
    assert!(output.contains("has not started"), "{output}");
    recover(lab, advice("db1", "cannot complete the recovery", "db recover pair"), KEY);
    assert_has_row(lab, "pair");
    systemctl(lab, "start", &["db2"]);
    run(lab, "ssh db1 'quorate db drop pair --yes && quorate server set-tie-breaker --none'")
        .assert(0, &[]);
    assert_repaired(lab);
}

fn entry_is_lost(lab: &Lab) {
    // Only db1 stores the entry. That needs the write to arrive before db1 misses its followers.
    let uncommitted_write = r#"
        ssh db1 quorate server set-owner shop db1
        ssh db1 quorate verify shop
        followers=$(for host in db2 db3; do
            pgrep --exact quorate --ns "$(pgrep --parent "$(cat $host.pid)")" --nslist pid
        done)
        kill -STOP $followers
        curl --max-time 2 --cacert ca.crt --oauth2-bearer "$(cat app.token)" \
            https://db1:2480/db/shop/execute --json '{"sql": "INSERT INTO orders VALUES (?)", "args": ["saucer"]}' || true
        ssh db1 grep -r saucer /var/lib/quorate/log || { kill -CONT $followers; false; }
    "#;
    eventually("db1 has an uncommitted entry", 2 * SETTLE_TIMEOUT, || {
        run(lab, uncommitted_write).check(0, &[])
    });
    crash(lab, &SERVERS);
    run(lab, "ssh db1 'LC_ALL=C sed -i s/saucer/broken/g /var/lib/quorate/log/*'").assert(0, &[]);
    systemctl(lab, "start", &["db1", "db2"]);
    recover(lab, advice("db1", "cannot read entry", "db recover shop"), KEY);
    systemctl(lab, "start", &["db3"]);
    run(lab, "ssh db1 quorate server set-owner shop --none").assert(0, &[]);
    assert_repaired(lab);
}

fn quorum_is_lost(lab: &Lab) {
    // Leaves no doubt that db1 has the last write.
    run(lab, "ssh db1 quorate verify shop").assert(0, &[]);
    crash(lab, &["db2", "db3"]);
    replace_disks(lab, &["db2"]);
    let at_survivor = await_advice(lab, advice("db1", "cannot be changed", "recover"));
    let at_newcomer = advice("db2", "cannot join", "recover");
    assert_eq!(await_advice(lab, at_newcomer), at_survivor);
    recover(lab, at_newcomer, KEY);
    write(lab, "db1");

    follow_exit(lab, "ssh db3 systemctl start quorate", "To rejoin as a new server");
}

fn logs_are_damaged(lab: &Lab) {
    run(lab, "ssh db1 quorate verify shop").assert(0, &[]);
    crash(lab, &["db2", "db3"]);
    for server in ["db2", "db3"] {
        let damage = "for segment in /var/lib/quorate/log/*; do yes | head -c 1M > $segment; done";
        run(lab, &format!("ssh {server} '{damage}'")).assert(0, &[]);
    }
    systemctl(lab, "start", &["db2", "db3"]);
    follow(lab, advice("db3", "is unreadable", "recover --help"), "");
    recover(lab, advice("db1", "The log is damaged", "recover"), KEY);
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
    for (start, flags) in [("backup", ""), ("restore", "--yes")] {
        let command = await_advice(lab, advice("db1", "no reachable copy can continue", start));
        let command = command.replace("FILE", "rescued.sqlite");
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
    follow(lab, advice("db1", "new and empty", "restore-cluster"), &format!("{KEY} --yes"));
    assert_repaired(lab);
}

fn disk_is_full(lab: &Lab) {
    let fault = r#"
        ssh db3 'systemctl stop quorate && mv /var/lib/quorate moved && mkdir /var/lib/quorate &&
            mount -t tmpfs -o size=400m tmpfs /var/lib/quorate && cp -a moved/. /var/lib/quorate &&
            systemctl start quorate && quorate status --wait'
        ssh db1 quorate server set-owner shop db3
        for name in bulk more; do
            echo '{"shards": {"main": {"servers": ["db3"]}}}' |
                ssh db1 quorate db create $name --db-config /dev/stdin
            { echo 'CREATE TABLE t (v);'; printf 'INSERT INTO t VALUES (randomblob(2000000));%.0s\n' {1..20}; } |
                ssh db1 quorate shell $name
        done
    "#;
    run(lab, fault).assert(0, &[]);
    // The node gives up what it can do without, which the other program then takes too.
    let fill = |left_bytes: u32, symptom: &str| {
        let script = format!(
            "ssh db3 'cd /var/lib/quorate; excess=$(($(df -B1 --output=avail . | tail -n 1) - {left_bytes}))
            head -c $((excess > 0 ? excess : 0)) /dev/zero >> other; quorate status'"
        );
        eventually(symptom, 2 * SETTLE_TIMEOUT, || run(lab, &script).check(0, &[symptom]));
    };
    let await_room = || {
        eventually("the disk has room", 2 * SETTLE_TIMEOUT, || {
            let status = run(lab, "ssh db3 quorate status").check(0, &[])?;
            if status.contains("nearly full") { Err(status) } else { Ok(()) }
        });
    };
    fill(35_000_000, "nearly full");
    follow(lab, advice("db3", "the disk of db3 is nearly full", "db drop"), "bulk --yes");
    await_room();

    // Only the log reserve is left.
    fill(24_000_000, "its static owner 'db3' is full");
    follow(lab, advice("db1", "its static owner 'db3' is full", "server set-owner"), "");
    write(lab, "db1");
    follow(lab, advice("db1", "more/main is not writable", "db drop"), "more --yes");
    await_room();
    run(lab, "ssh db3 rm /var/lib/quorate/other").assert(0, &[]);
    assert_repaired(lab);
}
