//! `quorate shell`, with piped input and in a terminal.

use std::os::unix::fs::PermissionsExt as _;

use quorate_tests::{CheckOutput as _, Lab, Node, Piped, Pty, url, with_database, with_user};
use serde_json::json;

/// Runs the shell on `input`. Returns the exit code, standard output and standard error.
fn run_shell(lab: &Lab, args: &[&str], input: &str) -> (i32, String, String) {
    lab.run_with(1, &[&["shell"], args].concat(), &[], input)
}

#[test]
fn script_runs_statement_by_statement_until_the_first_error() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 2);
    let data = nodes[0].data_dir();
    let script = "-- people\nCREATE TABLE person (id INTEGER PRIMARY KEY, name TEXT);\n\
        INSERT INTO person (name)\n  VALUES ('Ada;'), ('Eve');\n\
        CREATE TRIGGER shout AFTER INSERT ON person BEGIN\n  \
          UPDATE person SET name = upper(name) WHERE id = new.id;\n  SELECT 1;\nEND;\n\
        INSERT INTO person (name) VALUES ('bob') RETURNING id;\n\
        SELECT name FROM person ORDER BY id\n";
    let (code, stdout, errors) = run_shell(&lab, &["demo", "--data", &data], script);
    assert_eq!((code, errors.as_str()), (0, ""), "{stdout}");
    assert!(stdout.contains("2 rows affected") && stdout.contains(" BOB"), "{stdout}");
    assert!(!stdout.contains('>'), "piped input must not show a prompt: {stdout}");

    let script = "SELECT 1;\nINSERT INTO person (name) VALUES ('kept');\n\n-- and\nINSERT INTO person\n\
        (nome) VALUES ('x');\nDELETE FROM person;\n";
    run_shell(&lab, &["demo", "--data", &data], script).assert(1, &["line 5: ", "nome"]);
    let count = "SELECT count(*) AS n FROM person;";
    let (_, stdout, _) = run_shell(&lab, &["--data", &data, "--mode", "csv"], count);
    assert_eq!(stdout, "n\n4\n", "only the statements before the error may be applied");

    // A write that starts like a read.
    let script = "WITH x AS (SELECT 9) INSERT INTO person SELECT *, 'w' FROM x;";
    let stdout = run_shell(&lab, &["--data", &data], script).assert(0, &[]);
    assert!(stdout.contains("1 row affected"), "{stdout}");
}

#[test]
fn transactions_and_savepoints_work_as_in_sqlite() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 2);
    let args = ["--data", &nodes[1].data_dir(), "--mode", "csv"];
    let ids = "SELECT group_concat(id, ' ') AS ids FROM t;\n";
    let script = format!(
        "BEGIN; INSERT INTO t(id) VALUES(1); ROLLBACK; BEGIN; INSERT INTO t(id) VALUES(2); COMMIT;\n\
         BEGIN; INSERT INTO t(id) VALUES(3); SAVEPOINT s; INSERT INTO t(id) VALUES(4);\n{ids}\
         ROLLBACK TO s; COMMIT; SELECT last_insert_rowid() AS id;\n{ids}"
    );
    assert_eq!(run_shell(&lab, &args, &script).assert(0, &[]), "ids\n2 3 4\nid\n4\nids\n2 3\n");

    // The writes share a request, but the error names the line.
    let script = "BEGIN;\nDELETE FROM t WHERE id = 3;\nINSERT INTO t(id) VALUES(2);\n\
        INSERT INTO t(id) VALUES(9);\nCOMMIT;\n";
    run_shell(&lab, &args, script).assert(1, &["line 3: UNIQUE", "rolled back"]);
    run_shell(&lab, &args, "BEGIN;\nDELETE FROM t;\n").assert(1, &["without COMMIT"]);
    run_shell(&lab, &args, "BEGIN;\n.use demo\n").assert(1, &["a transaction is open"]);
    assert_eq!(run_shell(&lab, &args, ids).assert(0, &[]), "ids\n2 3\n");
}

#[test]
fn foreign_keys_are_turned_off_for_one_session_only() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 1);
    let args = ["--data", &nodes[0].data_dir(), "--mode", "csv"];
    let dump = "PRAGMA foreign_keys=OFF;\nBEGIN TRANSACTION;\n\
        CREATE TABLE pets(id INTEGER PRIMARY KEY, home REFERENCES homes(id));\n\
        INSERT INTO pets VALUES(4,1);\nCREATE TABLE homes(id INTEGER PRIMARY KEY);\n\
        INSERT INTO homes VALUES(1);\nCOMMIT;\nSELECT * FROM pets, homes;\nPRAGMA foreign_keys;\n";
    assert_eq!(run_shell(&lab, &args, dump).assert(0, &[]), "id,home,id\n4,1,1\nforeign_keys\n0\n");
    run_shell(&lab, &args, "INSERT INTO pets VALUES(5,2);").assert(1, &["FOREIGN KEY"]);
}

#[test]
fn csv_import_is_all_or_nothing() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 1);
    let args = ["--data", &nodes[0].data_dir(), "--mode", "csv"];
    let file = lab.file("a b.csv", "\u{feff}id,the name\r\n1,\"A,\n\"\"B\"\"\"\r\n2,\r\n3,c\r\n");
    let script = format!(".import --csv '{file}' people\n.schema people\nSELECT * FROM people;\n");
    let stdout = run_shell(&lab, &args, &script).assert(0, &[]);
    let schema = "CREATE TABLE \"people\"(\"id\" TEXT, \"the name\" TEXT);";
    assert_eq!(stdout, format!("{schema}\nid,the name\n1,\"A,\n\"\"B\"\"\"\n2,\"\"\n3,c\n"));

    let rows: String = (1..=2500).map(|id| format!("{id}\t0\t0\n")).collect();
    let import = |text: &str, before: &str| {
        let file = lab.file("t.tsv", &format!("header\n{text}"));
        let command = format!("{before}.import --skip 1 --colsep \\t {file} t\n");
        run_shell(&lab, &args, &lab.file("import.sql", &command).replacen('/', ".read /", 1))
    };
    import(&format!("{rows}7\t0\t0\n"), "").assert(1, &["t.tsv: line 2502: UNIQUE"]);
    import(&rows, "BEGIN;\n").assert(1, &["import.sql: ", "rolled back"]);
    assert_eq!(nodes[0].query("demo", "SELECT count(*) FROM t"), Ok(vec![json!([0])]));
    import(&rows, "").assert(0, &[]);
    assert_eq!(nodes[0].query("demo", "SELECT sum(id) FROM t"), Ok(vec![json!([3_126_250])]));
}

#[test]
fn output_modes_and_dot_commands_work() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 2);
    let data = nodes[0].data_dir();
    let script = "INSERT INTO t VALUES (1, NULL, 2);\n.mode json\n\
        SELECT id, writer, 'a\"b' AS \"x y\", x'00ff' AS b, 1.0 AS r FROM t;\n.mode csv\n\
        SELECT 'a,b' AS x, NULL AS y, '' AS z;\n.mode table\n.tables\n.schema t\n.databases\n.servers\n.layout\n\
        .sync\n.quit\nSELECT broken;\n";
    let stdout = run_shell(&lab, &["demo/main", "--data", &data], script).assert(0, &[]);
    let json =
        "[{\"id\":1,\"writer\":null,\"x y\":\"a\\\"b\",\"b\":{\"base64\":\"AP8=\"},\"r\":1.0}]\n";
    assert!(stdout.contains(json), "{stdout}");
    assert!(stdout.contains("x,y,z\n\"a,b\",,\"\"\n"), "{stdout}");
    assert!(stdout.contains("\nt\nCREATE TABLE t (id INTEGER PRIMARY KEY"), "{stdout}");
    let words = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ");
    let lines: Vec<String> = stdout.lines().map(words).collect();
    assert!(lines.iter().any(|line| line.starts_with("demo main n") && line.contains("n2 ONLINE")));
    assert!(
        lines.iter().any(|line| line.starts_with("n1 ") && line.ends_with("in use")),
        "{stdout}"
    );
    let layout = ["demo/main X o", "demo/main o X"];
    assert!(lines.iter().any(|line| layout.contains(&line.as_str())), "{stdout}");
    assert!(
        lines.iter().any(|line| line.starts_with("main n2 ONLINE ")),
        "the LSN is missing: {stdout}"
    );
}

#[test]
fn errors_name_the_problem_and_set_the_exit_code() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 1);
    let data = nodes[0].data_dir();
    run_shell(&lab, &["nope", "--data", &data], "SELECT 1;").assert(1, &["'nope'", "demo"]);
    run_shell(&lab, &["demo/usa", "--data", &data], "SELECT 1;").assert(1, &["'usa'", "main"]);
    run_shell(&lab, &["demo", "--data", "/none"], "SELECT 1;").assert(3, &["--data"]);
    run_shell(&lab, &["--url", "quorate://127.0.0.1:x/demo"], "SELECT 1;").assert(2, &[]);
    let unreachable_url = "quorate://127.0.0.1:1/demo?timeout-ms=500";
    run_shell(&lab, &["--url", unreachable_url], "SELECT 1;")
        .assert(3, &["127.0.0.1:1", "quorate status"]);
    for (command, fragment) in
        [(".use x", "'x'"), (".nope", ".help"), (".mode xml", "json"), (".timer", "on|off")]
    {
        run_shell(&lab, &["--data", &data], command).assert(1, &["line 1: ", fragment]);
    }
}

#[test]
fn shell_fails_over_and_reports_it() {
    let lab = Lab::loopback();
    let (mut nodes, token) = with_user(&lab, 3);
    // Otherwise the statements could all go to the owner before the shell has another server.
    let url = url(&nodes, &format!("token={token}&strategy=sticky"));
    let mut shell = Piped::start(lab.command(1, &["shell", "--url", &url, "--mode", "csv"]));
    let current = shell.send_and_await(".servers", |line| line.contains("in use"));
    let current = current.split_whitespace().next().expect("a name").to_owned();
    let is_count = |line: &str| line.trim().parse::<u32>().is_ok();
    for id in 1..=20 {
        if id == 10 {
            let node = nodes.iter_mut().find(|node| node.name == current);
            node.expect("the current server is one of the nodes").kill();
        }
        shell.send(&format!("INSERT INTO t VALUES ({id}, 0, 0);"));
        let stdout = shell.send_and_await("SELECT count(*) FROM t;", is_count);
        assert_eq!(stdout.trim(), id.to_string());
    }
    shell.finish().assert(0, &[&format!("{current} is unavailable; now using n")]);
}

fn start_interactive(node: &Node, state: &str) -> Pty {
    let mut command = node.command(&["shell"]);
    command.env("XDG_STATE_HOME", state);
    Pty::start(command, (100, 30))
}

#[test]
fn interactive_shell_supports_multiline_input_completion_and_history() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 1);
    let state = lab.path_string("state");
    let mut shell = start_interactive(&nodes[0], &state);
    let offset = shell.wait_for_output(0, "demo@n1> ");
    // A statement runs only once its semicolon is entered, here on the second line.
    shell.send("SELECT 6 *\r");
    let offset = shell.wait_for_output(offset, "    ...> ");
    shell.send("7 AS answer;\r");
    let offset = shell.wait_for_output(offset, "42");
    let offset = shell.wait_for_output(offset, "demo@n1> ");
    shell.send("INSERT INTO t (wri\t) VALUES (77);\r");
    let offset = shell.wait_for_output(offset, "1 row affected");
    shell.send("SELECT nonsense; SELECT 'not run';\r");
    let offset = shell.wait_for_output(offset, "error: no such column: nonsense");
    let offset = shell.wait_for_output(offset, "demo@n1> ");
    assert!(!shell.output()[offset..].contains("not run'\r\n"), "{}", shell.output());
    // Recall the third most recent history entry.
    shell.send("\u{1b}[A\u{1b}[A\u{1b}[A\r");
    let offset = shell.wait_for_output(offset, "42");
    shell.send("BEGIN; DELETE FROM t;\r");
    let offset = shell.wait_for_output(offset, "demo@n1*> ");
    shell.send("\u{4}");
    shell.wait_for_output(offset, "rolled back");
    assert!(shell.wait_for_exit().success(), "{}", &shell.output()[offset..]);
    let history = std::path::Path::new(&state).join("quorate/history");
    let mode = std::fs::metadata(&history).expect("a file").permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
    let saved = std::fs::read_to_string(&history).expect("text");
    assert!(
        saved.contains("INSERT INTO t (writer) VALUES (77);"),
        "Tab must complete the column name: {saved}"
    );

    let mut reopened = start_interactive(&nodes[0], &state);
    let offset = reopened.wait_for_output(0, "demo@n1> ");
    reopened.send("\u{1b}[A\u{1b}[A\r");
    reopened.wait_for_output(offset, "42");
    reopened.send("exit\r");
    assert!(reopened.wait_for_exit().success());
}

#[test]
fn long_results_go_to_the_pager_and_an_interrupted_query_has_no_effect() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 1);
    let mut command = nodes[0].command(&["shell"]);
    command.env("XDG_STATE_HOME", lab.path("state")).env("PAGER", "sed -n 's/^ *77 *$/paged/p'");
    let mut shell = Pty::start(command, (100, 30));
    let count =
        |limit: &str| format!("WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n {limit})");
    let offset = shell.wait_for_output(0, "demo@n1> ");
    shell.send(&format!("{} SELECT i FROM n;\r", count("LIMIT 100")));
    let offset = shell.wait_for_output(offset, "paged");
    let offset = shell.wait_for_output(offset, "demo@n1> ");
    shell.send(&format!("{} SELECT i FROM n;\r", count("LIMIT 5")));
    let offset = shell.wait_for_output(offset, "5 rows");
    let offset = shell.wait_for_output(offset, "demo@n1> ");
    shell.send(&format!("{} SELECT max(i) FROM n;\r", count("")));
    let offset = shell.wait_for_output(offset, "still waiting");
    shell.interrupt();
    shell.wait_for_output(offset, "error: interrupted\r\n");
}

#[test]
fn tables_are_not_wrapped_in_a_terminal_without_a_size() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 1);
    let select = ["sql", "demo", "SELECT 'two words' AS phrase"];
    for (args, expected) in [(&select[..], "two words"), (&["status"], "NODE ADDRESS")] {
        let mut terminal = Pty::start(nodes[0].command(args), (0, 0));
        assert!(terminal.wait_for_exit().success(), "{}", terminal.output());
        assert!(terminal.output().contains(expected), "{}", terminal.output());
    }
}

#[test]
fn schema_and_plans_are_shown_without_their_internals() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 1);
    let shell = |input| nodes[0].run_with(&["shell"], &[], input).assert(0, &[]);
    shell("CREATE VIRTUAL TABLE notes USING fts5(body); CREATE INDEX by_id ON t (id);");
    assert_eq!(shell(".tables\n.indexes\n.indexes notes\n"), "notes\nt\nby_id\n");
    assert_eq!(shell(".headers off\n.mode csv\nSELECT 1 AS a;"), "1\n");
    let plan = shell("EXPLAIN QUERY PLAN SELECT 1 UNION ALL SELECT 2;");
    assert!(plan.contains("\n    - SCAN CONSTANT ROW\n  - UNION ALL\n"), "{plan}");
}
