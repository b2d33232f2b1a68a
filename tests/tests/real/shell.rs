//! `quorate shell`, with piped input and in a terminal.

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::process::{ChildStdin, ChildStdout, Stdio};

use quorate_tests::{Lab, Node, Pty};

use super::clients::{url, with_user};
use super::databases::{data_dir, with_database};

/// Runs the shell on `input`. Returns the exit code, standard output and standard error.
fn run_shell(lab: &Lab, args: &[&str], input: &str) -> (i32, String, String) {
    lab.run_with(1, &[&["shell"], args].concat(), &[], input)
}

#[test]
fn script_runs_statement_by_statement_until_the_first_error() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 2);
    let data = data_dir(&nodes[0]);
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
    let (code, _, errors) = run_shell(&lab, &["demo", "--data", &data], script);
    assert_eq!(code, 1, "{errors}");
    assert!(errors.contains("line 5: ") && errors.contains("nome"), "{errors}");
    let count = "SELECT count(*) AS n FROM person;";
    let (_, stdout, _) = run_shell(&lab, &["--data", &data, "--mode", "csv"], count);
    assert_eq!(stdout, "n\n4\n", "only the statements before the error may be applied");

    // A write that starts like a read.
    let (code, stdout, errors) = run_shell(
        &lab,
        &["--data", &data],
        "WITH x AS (SELECT 9) INSERT INTO person SELECT *, 'w' FROM x;",
    );
    assert_eq!(code, 0, "{errors}");
    assert!(stdout.contains("1 row affected"), "{stdout}");
}

#[test]
fn per_connection_statements_of_a_dump_are_rejected() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 1);
    let data = data_dir(&nodes[0]);
    for dump in ["PRAGMA foreign_keys=OFF;\nBEGIN TRANSACTION;\n", "BEGIN TRANSACTION;\n"] {
        let (code, stdout, errors) = run_shell(&lab, &["demo", "--data", &data], dump);
        assert_eq!(code, 1, "{stdout}");
        assert!(errors.contains("line 1: ") && errors.contains("quorate restore"), "{errors}");
    }
    let (_, stdout, _) =
        run_shell(&lab, &["--data", &data, "--mode", "csv"], "PRAGMA foreign_keys;\n");
    assert_eq!(stdout, "foreign_keys\n1\n");
    let script = "SELECT last_insert_rowid() AS id;\n";
    let (_, stdout, errors) = run_shell(&lab, &["--data", &data, "--mode", "csv"], script);
    assert_eq!(stdout, "id\n0\n", "{errors}");
}

#[test]
fn output_modes_and_dot_commands_work() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 2);
    let data = data_dir(&nodes[0]);
    let script = "INSERT INTO t VALUES (1, NULL, 2);\n.mode json\n\
        SELECT id, writer, 'a\"b' AS \"x y\", x'00ff' AS b, 1.0 AS r FROM t;\n.mode csv\n\
        SELECT 'a,b' AS x, NULL AS y, '' AS z;\n.mode table\n.tables\n.schema t\n.databases\n.servers\n.layout\n\
        .sync\n.quit\nSELECT broken;\n";
    let (code, stdout, errors) = run_shell(&lab, &["demo/main", "--data", &data], script);
    assert_eq!(code, 0, "{stdout}{errors}");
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
    let data = data_dir(&nodes[0]);
    let (code, _, errors) = run_shell(&lab, &["nope", "--data", &data], "SELECT 1;");
    assert_eq!(code, 1, "{errors}");
    assert!(errors.contains("'nope'") && errors.contains("demo"), "{errors}");
    let (code, _, errors) = run_shell(&lab, &["demo/usa", "--data", &data], "SELECT 1;");
    assert_eq!(code, 1, "{errors}");
    assert!(errors.contains("'usa'") && errors.contains("main"), "{errors}");
    let (code, _, errors) = run_shell(&lab, &["demo", "--data", "/none"], "SELECT 1;");
    assert_eq!(code, 3, "{errors}");
    assert!(errors.contains("--data"), "{errors}");
    let (code, _, errors) = run_shell(&lab, &["--url", "http://127.0.0.1/demo"], "SELECT 1;");
    assert_eq!(code, 2, "{errors}");
    let unreachable_url = "quorate://127.0.0.1:1/demo?timeout-ms=500";
    let (code, _, errors) = run_shell(&lab, &["--url", unreachable_url], "SELECT 1;");
    assert_eq!(code, 3, "{errors}");
    assert!(errors.contains("127.0.0.1:1") && errors.contains("quorate status"), "{errors}");
    for (command, stdout) in
        [(".use x", "'x'"), (".nope", ".help"), (".mode xml", "json"), (".timer", "on|off")]
    {
        let (code, _, errors) = run_shell(&lab, &["--data", &data], command);
        assert_eq!(code, 1, "{errors}");
        assert!(errors.contains("line 1: ") && errors.contains(stdout), "{command}: {errors}");
    }
}

/// Sends `line` to the shell and returns the first output line that satisfies `is_match`.
pub(super) fn send_and_await(
    (input, output): (&mut ChildStdin, &mut BufReader<ChildStdout>),
    line: &str,
    is_match: impl Fn(&str) -> bool,
) -> String {
    writeln!(input, "{line}").expect("the shell reads its input");
    loop {
        let mut stdout = String::new();
        assert!(
            output.read_line(&mut stdout).expect("the output is readable") > 0,
            "the shell exited early"
        );
        if is_match(&stdout) {
            return stdout;
        }
    }
}

#[test]
fn shell_fails_over_and_reports_it() {
    let lab = Lab::loopback();
    let (mut nodes, token) = with_user(&lab, 3);
    let url = url(&nodes, &format!("token={token}"));
    let mut command = lab.command(1, &["shell", "--url", &url, "--mode", "csv"]);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut shell = command.spawn().expect("the shell starts");
    let mut input = shell.stdin.take().expect("a pipe");
    let mut output = BufReader::new(shell.stdout.take().expect("a pipe"));
    let current =
        send_and_await((&mut input, &mut output), ".servers", |line| line.contains("in use"));
    let current = current.split_whitespace().next().expect("a name").to_owned();
    let count = |line: &str| line.trim().parse::<u32>().is_ok();
    for id in 1..=20 {
        if id == 10 {
            nodes
                .iter_mut()
                .find(|node| node.name == current)
                .expect("the current server is one of the nodes")
                .kill();
        }
        writeln!(input, "INSERT INTO t VALUES ({id}, 0, 0);").expect("the shell reads its input");
        let stdout = send_and_await((&mut input, &mut output), "SELECT count(*) FROM t;", count);
        assert_eq!(stdout.trim(), id.to_string());
    }
    drop(input);
    let finished = shell.wait_with_output().expect("the shell exits");
    let errors = String::from_utf8_lossy(&finished.stderr);
    assert!(finished.status.success(), "{errors}");
    assert!(errors.contains(&format!("{current} is unavailable; now using n")), "{errors}");
}

fn start_interactive(lab: &Lab, node: &Node, state: &str) -> Pty {
    let mut command = lab.command(1, &["shell", "--data", &data_dir(node)]);
    command.env("XDG_STATE_HOME", state);
    Pty::start(command, (100, 30))
}

#[test]
fn interactive_shell_supports_multiline_input_completion_and_history() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 1);
    let state = lab.path("state").display().to_string();
    let mut shell = start_interactive(&lab, &nodes[0], &state);
    let offset = shell.wait_for_output(0, "demo@n1> ");
    // A statement runs only once its semicolon is entered, here on the second line.
    shell.send("SELECT 6 *\r");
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
    shell.send("\u{4}");
    assert!(shell.wait_for_exit().success(), "{}", &shell.output()[offset..]);
    let history = std::path::Path::new(&state).join("quorate/history");
    let mode = std::fs::metadata(&history).expect("a file").permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
    let saved = std::fs::read_to_string(&history).expect("text");
    assert!(
        saved.contains("INSERT INTO t (writer) VALUES (77);"),
        "Tab must complete the column name: {saved}"
    );

    let mut again = start_interactive(&lab, &nodes[0], &state);
    let offset = again.wait_for_output(0, "demo@n1> ");
    again.send("\u{1b}[A\r");
    again.wait_for_output(offset, "42");
    again.send(".quit\r");
    assert!(again.wait_for_exit().success());
}
