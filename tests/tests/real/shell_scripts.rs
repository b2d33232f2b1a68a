//! Scripts that were written for `sqlite3`, and the output formats of the shell and of `quorate sql`.

use std::fs;
use std::process::Command;

use quorate_tests::{CheckOutput as _, Lab, with_database};
use serde_json::json;

#[test]
fn report_script_writes_what_sqlite3_writes() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 1);
    let data = lab.file("pets.txt", "id;name\n1;Rex\n2;\"Tom; jr\"\n3;\n");
    let script = |directory: &str| {
        format!(
            "#!/usr/bin/sqlite3\n.bail on\n.timeout 2000\n.eqp off\n.mode csv\n.separator ;\n\
             .import {data} pets\n.output {directory}/report\n.print Pets of 'the house'\n.header on\n\
             .nullvalue -\n.mode list\n.separator \"\\t\"\nSELECT *, NULL AS age FROM pets;\n\
             .mode column\n.width 4 -8\nSELECT * FROM pets;\n.width\n.mode line\n\
             SELECT * FROM pets LIMIT 2;\n.mode box\nSELECT id AS i, name AS \"the name\" FROM pets;\n\
             .headers off\n.mode insert animals\nSELECT * FROM pets;\n.mode quote\nSELECT 1, 'a', NULL;\n\
             .output stdout\n.mode tabs\n.once {directory}/once\nSELECT count(*), 1 FROM pets;\n\
             .echo on\nSELECT 'on the screen';\n.exit 0\nSELECT 'never';\n"
        )
    };
    let [ours, theirs] = ["ours", "theirs"].map(|name| lab.path_string(name));
    fs::create_dir(&ours).and_then(|()| fs::create_dir(&theirs)).expect("directories");
    let input = fs::File::open(lab.file("report.sql", &script(&theirs))).expect("a file");
    let expected = Command::new("sqlite3").stdin(input).output().expect("sqlite3 is installed");
    let actual = nodes[0].run_with(&["shell", "demo"], &[], &script(&ours)).assert(0, &[]);
    assert_eq!(actual, String::from_utf8_lossy(&expected.stdout));
    for name in ["report", "once"] {
        let [actual, expected] = [&ours, &theirs].map(|directory| {
            let text = fs::read_to_string(format!("{directory}/{name}")).expect("a file");
            Vec::from_iter(text.lines().map(|line| line.trim_end().to_owned()))
        });
        assert_eq!(actual, expected);
    }
}

#[test]
fn script_can_go_on_after_errors() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 1);
    let script = ".bail off\nBEGIN;\nINSERT INTO t(id) VALUES (1);\nINSERT INTO t(id) VALUES (1);\n\
        INSERT INTO t(id) VALUES (2);\nCOMMIT;\n.open other\n";
    let errors =
        ["line 4: UNIQUE", "line 7: this shell has no .open; use .use", "2 of the script's"];
    nodes[0].run_with(&["shell"], &[], script).assert(1, &errors);
    assert_eq!(nodes[0].query("demo", "SELECT id FROM t"), Ok(vec![json!([1]), json!([2])]));
}

#[test]
fn sql_command_has_the_formats_of_the_shell() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 1);
    let sql = "SELECT 1 AS a, 2.0 AS b, 'x,y' AS c, x'00' AS d, NULL AS e; SELECT 1 WHERE 0;";
    for flags in [
        &[][..],
        &["--csv"],
        &["--mode=json"],
        &["--mode=vertical"],
        &["--mode=tabs", "--no-header"],
    ] {
        let expected = nodes[0].run_with(&[&["shell", "demo"], flags].concat(), &[], sql);
        let actual = nodes[0].run_ok(&[&["sql", "demo", sql], flags].concat());
        assert_eq!(actual, expected.assert(0, &[]), "{flags:?}");
    }
}
