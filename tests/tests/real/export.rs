//! `quorate export`, and importing what it has written.

use std::process::Command;

use quorate_tests::{CheckOutput as _, Lab, Node, with_database};

const COLUMNS: &str = "(id INTEGER, \"a, b\" TEXT, r REAL, b BLOB, any, day DATE)";
/// Values that a format could take for others.
const ROWS: &str = r#"INSERT INTO items VALUES
    (9223372036854775807, '', 0.1, x'', 7, '2026-01-02'),
    (-1, NULL, 9e999, x'00ff', '7', NULL),
    (NULL, NULL, NULL, NULL, NULL, NULL),
    (2, '007', 5e-324, NULL, 7.0, NULL),
    (3, '\N', -1.7976931348623157e308, NULL, x'01', NULL),
    (4, ' "q"' || char(13, 10, 9, 0) || ';|é🙂 ', 1e21, NULL, 'x''01' || char(39), NULL),
    (5, '=1+1', 3, NULL, '', NULL),
    (6, 'stray,,,,' || char(10) || '7,quote', NULL, NULL, NULL, NULL),
    (7, '12', NULL, NULL, '{"base64":"AA=="}', NULL)"#;

fn content(node: &Node, table: &str) -> String {
    node.run_ok(&["sql", "demo", &format!("SELECT * FROM {table}"), "--mode", "quote"])
}

#[test]
fn every_format_is_imported_back_equal() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 1);
    let node = &nodes[0];
    node.run_ok(&["sql", "demo", &format!("CREATE TABLE items{COLUMNS}"), ROWS]);
    let original = content(node, "items");
    for extension in ["csv", "tsv.gz", "json", "jsonl.zst", "sql.gz"] {
        let file = lab.path_string(&format!("items.{extension}"));
        node.run_ok(&["export", "demo", &file, "--table", "items"]);
        let is_dump = extension == "sql.gz";
        node.run_ok(&[
            "sql",
            "demo",
            if is_dump { "DROP TABLE items" } else { "DELETE FROM items" },
        ]);
        node.run_ok(&["import", "demo", &file]);
        assert_eq!(content(node, "items"), original, "{extension}");
        if !is_dump {
            node.run_ok(&["import", "demo", &file, "--table", "new", "--create"]);
            assert_eq!(content(node, "new"), original, "{extension}, into a new table");
            node.run_ok(&["sql", "demo", "DROP TABLE new"]);
        }
        node.run(&["export", "demo", &file]).assert(2, &["already exists"]);
    }

    // Through pipes, with one column.
    let query = "SELECT \"a, b\" FROM items";
    let csv =
        node.run_with(&["export", "demo", "--query", query], &[], "").assert(0, &["--format xlsx"]);
    node.run_with(&["import", "demo", "-", "--table", "one", "--create"], &[], &csv).assert(0, &[]);
    assert_eq!(content(node, "one"), content(node, &format!("({query})")));
}

#[test]
fn values_that_an_import_would_change_are_reported() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 1);
    let node = &nodes[0];
    let rows = "INSERT INTO items VALUES ('', x'01'), ('many', 'x''01' || char(39)), (1.5, NULL)";
    node.run_ok(&["sql", "demo", "CREATE TABLE items(n INTEGER, s TEXT)", rows]);
    let original = content(node, "items");
    for name in ["items.csv", "items.json"] {
        let file = lab.path_string(name);
        node.run(&["export", "demo", &file]).assert(0, &["row 1", "--mixed-types"]);
        node.run_ok(&["sql", "demo", "DELETE FROM items"]);
        node.run(&["import", "demo", &file]).assert(1, &["--mixed-types"]);
        node.run_ok(&["import", "demo", &file, "--mixed-types"]);
        assert_eq!(content(node, "items"), original, "{name}");
    }
    let file = lab.path_string("failed.csv");
    for (query, problem) in [
        ("SELECT CAST(x'e9' AS TEXT)", "not UTF-8"),
        ("SELECT n, n FROM items", "two columns"),
        ("DELETE FROM items RETURNING n", "READONLY"),
    ] {
        node.run(&["export", "demo", &file, "--query", query]).assert(1, &[problem]);
    }
    let files = quorate_tests::list_dir(lab.path(""));
    assert!(!format!("{files:?}").contains("failed"), "{files:?}");
}

#[test]
fn text_stays_text_in_a_workbook() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 1);
    let file = lab.path_string("book.xlsx");
    let query =
        "SELECT '=1+1' AS \"=a\", '007' b, NULL c, 1.5 d, 12345678901234567 e, '<&' || char(1) f";
    nodes[0].run_ok(&["export", "demo", &file, "--query", query]);
    let read = "import sys, zipfile, xml.etree.ElementTree as xml
book = zipfile.ZipFile(sys.argv[1])
parts = {name: xml.fromstring(book.read(name)) for name in book.namelist()}
for row in parts['xl/sheet.xml'][0]:
    print(*(cell.get('t', 'n')[0] + ':' + ''.join(cell.itertext()) for cell in row))";
    let output = Command::new("python3").args(["-c", read, &file]).output().expect("Python runs");
    let cells = "i:=a i:b i:c i:d i:e i:f\ni:=1+1 i:007 n: n:1.5 i:12345678901234567 i:<&_x0001_\n";
    assert_eq!(String::from_utf8_lossy(&output.stdout), cells, "{output:?}");
}
