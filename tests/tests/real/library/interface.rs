//! The library's interface, apart from any framework.

use super::Site;

#[test]
fn random_calls_give_the_results_of_sqlite_and_are_clean_under_valgrind() {
    // Valgrind does not track the second C library that `LD_AUDIT` loads, so it gets ours by the search path.
    let output = Site::start(1).run(
        "cc -g -o differential $SOURCES/differential.c -lsqlite3
         quorate run -- ./differential 1.db app.quorate 1 10000
         quorate run -- sqlite3 app.quorate 'DROP TABLE c; DROP TABLE t; DROP TABLE log'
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
    Site::start(3).run("quorate run -- python3 $SOURCES/comparison.py");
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
