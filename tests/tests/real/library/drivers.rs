//! Drivers that expect more of SQLite than its documentation promises.

use std::time::Duration;

use quorate_tests::{Process, await_copies_online, eventually};
use rustix::process::Signal;

use super::Site;
use crate::continuous_backup::owner;

const TIMEOUT: Duration = Duration::from_secs(120);

#[test]
fn odbc_connects_and_queries_as_on_a_file() {
    Site::start(1).run(
        r#"query() {
             printf '%s\n' 'CREATE TABLE t(a INTEGER NOT NULL, b TEXT)' "INSERT INTO t VALUES(1, 'x')" \
                 'SELECT * FROM t' 'SELECT * FROM t WHERE 0' 'SELECT missing' 'help t' |
                 quorate run -- isql -bv -k "Driver=SQLite3;Database=$1" > $1.txt
         }
         query plain.db; query app.quorate; diff plain.db.txt app.quorate.txt; grep '| x' app.quorate.txt"#,
    );
}

#[test]
fn java_pool_works_after_twenty_failovers() {
    const ROUNDS: usize = 20;
    let mut site = Site::start(3);
    let table = "CREATE TABLE t(id INTEGER PRIMARY KEY AUTOINCREMENT, a NOT NULL)";
    site.nodes[0].run_ok(&["sql", "demo", table]);
    let jars = ["sqlite-jdbc", "HikariCP", "slf4j-api", "slf4j-nop"];
    let jars = jars.map(|name| format!("/usr/share/java/{name}.jar")).join(":");
    let mut command = site.script(&format!(
        "exec quorate run -- java -cp {jars} $SOURCES/Pool.java app.quorate {ROUNDS}"
    ));
    let log = site.lab.path("java.log");
    let mut java = Process::spawn_logged(&mut command, &log);
    let output = || std::fs::read_to_string(&log).unwrap_or_default();
    for round in 0..ROUNDS {
        eventually("a transaction is open", TIMEOUT, || {
            assert!(java.child.try_wait().unwrap().is_none(), "{}", output());
            site.lab.path(&format!("ready-{round}")).metadata().map_err(|it| it.to_string())
        });
        let owner = owner(&site.nodes);
        // A running program would replay its transaction before the other insert.
        java.signal(Signal::STOP);
        site.nodes[owner].kill();
        site.nodes[(owner + 1) % 3].run_ok(&["sql", "demo", "INSERT INTO t(a) VALUES('other')"]);
        java.signal(Signal::CONT);
        let _ = site.lab.file(&format!("go-{round}"), "");
        site.nodes[owner].start();
        site.lab.await_cluster(&site.nodes);
        await_copies_online(&site.nodes);
    }
    assert!(java.child.wait().unwrap().success(), "{}", output());
}
