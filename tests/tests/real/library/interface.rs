//! The library's interface, apart from any framework.

use super::Site;
use crate::local_reads::requests_served;

#[test]
fn random_calls_give_the_results_of_sqlite_and_are_clean_under_valgrind() {
    // Valgrind does not track the second C library that `LD_AUDIT` loads, so it gets ours by the search path.
    let output = Site::start(1).run(
        "cc -g -o differential $SOURCES/differential.c -lsqlite3
         quorate run -- ./differential 1.db app.quorate 1 10000
         quorate run -- sqlite3 app.quorate 'DROP TABLE c; DROP TABLE t; DROP TABLE log; DROP TABLE b'
         export LD_LIBRARY_PATH=$(dirname $(quorate run -- printenv LD_AUDIT))
         valgrind --quiet --error-exitcode=1 --leak-check=full \
             --{show,errors-for}-leak-kinds=definite,indirect ./differential 2.db app.quorate 2 1500",
    );
    assert_eq!(output, "SQLite holds 0 bytes\n".repeat(2));
}

#[test]
fn forks_threads_interrupts_and_unsupported_calls_behave_as_documented() {
    Site::start(3).run("quorate run -- python3 $SOURCES/interface.py");
}

#[test]
fn functions_copies_blobs_and_hooks_give_the_results_of_a_file() {
    Site::start(3).run(
        "echo 'prefer-server = *' >> app.quorate; quorate run -- python3 $SOURCES/comparison.py",
    );
}

#[test]
fn what_cannot_be_exact_is_refused_and_changes_nothing() {
    Site::start(1).run("quorate run -- python3 $SOURCES/refusals.py");
}

#[test]
fn batched_inserts_are_exact_or_fail_their_transaction() {
    let site = Site::start(1);
    site.run(
        "echo 'batch-inserts = on' >> app.quorate; quorate run -- python3 $SOURCES/batches.py",
    );
    let load = "db.executescript('CREATE TABLE many(a); BEGIN')
db.executemany('INSERT INTO many VALUES(?)', [[it] for it in range(5000)])
db.commit()";
    assert!(requests_of(&site, load) < 20);
}

#[test]
fn copy_of_a_pointer_file_is_not_the_database() {
    Site::start(1).run("quorate run --map mapped.db=app.quorate -- python3 $SOURCES/copies.py");
}

/// The number of requests that a Python `script` takes.
fn requests_of(site: &Site, script: &str) -> u64 {
    let count = || requests_served(&site.nodes);
    let before = count();
    site.run(&format!(
        "quorate run -- python3 - <<'END'\nimport sqlite3\ndb = sqlite3.connect('app.quorate', isolation_level=None)\n{script}\nEND"
    ));
    count() - before
}

#[test]
fn functions_blobs_and_queries_take_few_requests() {
    let site = Site::start(1);
    site.nodes[0].run_ok(&[
        "sql",
        "demo",
        "CREATE TABLE t AS SELECT value FROM generate_series(1, 10000); \
         CREATE TABLE b(a); INSERT INTO b VALUES(zeroblob(3000000))",
    ]);
    for (script, most) in [
        (
            "db.create_function('twice', 1, lambda it: 2 * it, deterministic=True)
assert len(db.execute('SELECT twice(value) FROM t').fetchall()) == 10000",
            20,
        ),
        (
            "with db.blobopen('b', 'a', 1) as blob:
    for _ in range(300): blob.write(b'x' * 10000)
assert db.execute('SELECT a FROM b').fetchall() == [(b'x' * 3000000,)]",
            25,
        ),
        ("for _ in range(100): db.execute('SELECT * FROM t LIMIT 2').fetchall()", 110),
        ("for it in range(100): db.execute(f'DELETE FROM t WHERE value = {it}')", 110),
    ] {
        let requests = requests_of(&site, script);
        assert!((1..=most).contains(&requests), "{requests} requests: {script}");
    }
}

#[test]
fn write_beside_an_open_query_fails_if_another_connection_has_written() {
    let site = Site::start(3);
    for concurrent in ["off", "on"] {
        site.nodes[0].run_ok(&[
            "db",
            "config",
            "demo",
            "--concurrent-transactions",
            concurrent,
            "--yes",
        ]);
        site.run(&format!("quorate run -- python3 $SOURCES/open_queries.py {concurrent}"));
    }
}

#[test]
fn connection_answers_for_the_cluster_after_a_callback_has_left_by_longjmp() {
    Site::start(1).run(
        "cc -o callbacks $SOURCES/callbacks.c -lsqlite3; quorate run -- ./callbacks app.quorate",
    );
}

#[test]
#[ignore = "needs a Python 3.11 that has its `test` package"]
fn most_of_cpythons_tests_pass() {
    let site = Site::start(1);
    println!(
        "{}",
        site.run(&format!(
            "quorate run -- python3 $SOURCES/cpython.py {}",
            site.nodes[0].data_dir()
        ))
    );
}

#[test]
fn sqlite3_program_prints_the_schema_and_a_dump() {
    Site::start(1).run(
        "show() {
             quorate run -- sqlite3 $1 'CREATE TABLE a(b); CREATE INDEX i ON a(b)' \
                 'INSERT INTO a VALUES(1.5)' .tables .schema '.schema a' .dump > $1.txt
         }
         show plain.db; show app.quorate; diff plain.db.txt app.quorate.txt",
    );
}

#[test]
fn holder_of_the_lock_may_idle_while_its_process_runs() {
    Site::start(3).run("quorate run -- python3 $SOURCES/waiting.py");
}
