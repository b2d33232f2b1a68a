//! `quorate import` and `.import` of CSV and JSON, as people save them.

use std::fs;

use quorate_tests::{CheckOutput as _, Lab, Node, with_database};
use serde_json::{Value, json};

const TABLE: &str =
    "CREATE TABLE items(sku INTEGER PRIMARY KEY, name TEXT, unit_price REAL, stock INTEGER)";
const CLEAN: &str =
    "sku,name,unit_price,stock\n1,Café,1234.5,\n2,\"Pot, \"\"big\"\"\",3,7\n3,,0.25,0\n";

fn clean_rows() -> Vec<Value> {
    vec![
        json!([1, "Café", 1234.5, null]),
        json!([2, "Pot, \"big\"", 3.0, 7]),
        json!([3, null, 0.25, 0]),
    ]
}

fn rows(node: &Node) -> Vec<Value> {
    node.query("demo", "SELECT * FROM items").expect("rows")
}

fn with_items(lab: &Lab) -> Node {
    let node = with_database(lab, 1).remove(0);
    node.run_ok(&["sql", "demo", TABLE]);
    node
}

/// Imports a file with this name and content into `items`.
fn import(
    lab: &Lab,
    node: &Node,
    name: &str,
    content: impl AsRef<[u8]>,
    flags: &[&str],
) -> (i32, String) {
    fs::write(lab.path(name), content).expect("written");
    node.run(&[&["import", "demo", &lab.path_string(name), "--table", "items"], flags].concat())
}

fn utf16(text: &str) -> Vec<u8> {
    text.encode_utf16().flat_map(u16::to_le_bytes).collect()
}

#[test]
fn ordinary_ways_to_save_a_table_give_the_same_rows() {
    let lab = Lab::loopback();
    let node = with_items(&lab);
    let objects = [
        r#"{"sku": 1, "name": "Caf\u00e9", "unit_price": 1234.5}"#,
        r#"{"name": "Pot, \"big\"", "SKU": 2, "unit_price": 3, "stock": "7"}"#,
        r#"{"sku": 3, "name": null, "unit_price": 2.5e-1, "stock": false}"#,
    ];
    let tabs = "sku\tname\tunit_price\tstock\n1\tCafé\t1234.5\t\n2\t\"Pot, \"\"big\"\"\"\t3\t7\n3\t\t.25\t0";
    for (name, content) in [
        ("clean.csv", CLEAN.as_bytes().to_vec()),
        ("windows.CSV", format!("\u{feff}{}\r\n,,,\r\n", CLEAN.replace('\n', "\r\n")).into()),
        ("mac.txt", CLEAN.replace('\n', "\r").into()),
        ("utf16.csv", utf16(&format!("\u{feff}{CLEAN}"))),
        ("unused-column.csv", CLEAN.replace('\n', ",\n").into()),
        ("tabs.tsv", tabs.into()),
        ("declared.csv", format!("sep=;\n{}", tabs.replace('\t', ";")).into()),
        ("spaced.csv", tabs.replace('\t', ", ").into()),
        (
            "reordered-and-quoted.csv",
            "\"Name\",\"SKU\",\"Stock\",\"Unit Price\"\n\"Café\",\"1\",\"\",\"1234.50\"\n\
             \"Pot, \"\"big\"\"\",\"2\",\"7.0\",\"3\"\n\"\",\"3\",\"0\",\"0.25\"\n"
                .into(),
        ),
        ("lines.jsonl", objects.join("\n").into()),
        ("array.json", format!("[\n{}\n]", objects.join(",\n")).into()),
        ("without-extension", objects.join("\r\n").into()),
    ] {
        import(&lab, &node, name, content, &[]).assert(0, &["3 rows imported"]);
        assert_eq!(rows(&node), clean_rows(), "{name}");
        node.run_ok(&["sql", "demo", "DELETE FROM items"]);
    }
}

#[test]
fn refusal_names_the_option_with_which_the_file_gives_the_same_rows() {
    let lab = Lab::loopback();
    let node = with_items(&lab);
    let western =
        |text: &str| Vec::from_iter(text.chars().map(|c| u8::try_from(c).expect("Latin-1")));
    let german = "Preisliste;;;\r\n\r\nsku;name;unit_price;stock\r\n1;Café;1.234,50;\r\n\
        2;\"Pot, \"\"big\"\"\";3;7\r\n3;;0,25;0\r\n";
    /// A part of the refusal, and the flags that it names.
    type Step = (&'static str, &'static [&'static str]);
    let steps: [(Vec<u8>, &[Step]); 6] = [
        (
            western(german),
            &[
                ("line 1: the fields seem to be separated by ';'", &["--separator", ";"]),
                ("line 1: the table has no column \"Preisliste\"", &["--skip", "2"]),
                ("line 4 is not UTF-8", &["--encoding", "windows-1252"]),
                (
                    "line 4: column \"unit_price\" takes a number",
                    &["--decimal-comma", "--thousands", "."],
                ),
            ],
        ),
        (utf16(CLEAN), &[("line 1 contains a NUL byte", &["--encoding", "utf-16le"])]),
        (CLEAN.split_once('\n').expect("a header").1.into(), &[("line 1: ", &["--no-header"])]),
        (
            CLEAN.replace(",\n", ",NA\n").replace(",,", ",NA,").into(),
            &[("line 2: ", &["--null", "NA"])],
        ),
        (CLEAN.replace('\n', ",note\n").into(), &[("no column \"note\"", &["--ignore", "note"])]),
        (format!("{CLEAN}1,Other,1,1\n").into(), &[("line 5: UNIQUE", &["--on-conflict", "skip"])]),
    ];
    for (content, steps) in steps {
        let mut flags = Vec::new();
        for (problem, further) in steps {
            import(&lab, &node, "items.csv", &content, &flags)
                .assert(1, &[problem, further[0], "Nothing was imported"]);
            assert_eq!(rows(&node), [] as [Value; 0]);
            flags.extend(*further);
        }
        import(&lab, &node, "items.csv", &content, &flags).assert(0, &["3 rows imported"]);
        assert_eq!(rows(&node), clean_rows(), "{flags:?}");
        node.run_ok(&["sql", "demo", "DELETE FROM items"]);
    }
}

#[test]
fn malformed_file_names_its_line_and_changes_nothing() {
    let lab = Lab::loopback();
    let node = with_items(&lab);
    // More rows than one request carries.
    let many = String::from_iter((2..30_000).map(|sku| format!("{sku},name\r\n")));
    for (content, problem) in [
        ("1,\"Heroes\n2,Low\n3,Lodger\n".to_owned(), "line 2: a quotation mark is never closed"),
        (
            "1,\"Heroes\n2,Low\n3,Single 12\"\n4,Lodger\n".to_owned(),
            "line 2: a quotation mark opens",
        ),
        (format!("{many}30000\r\n"), "line 30000 has 1 field, but the header on line 1 has 2"),
        (format!("{many}1,a,b\r\n"), "line 30000 has 3 fields"),
        (format!("{many}1.5,a\r\n"), "line 30000: column \"sku\" takes an integer"),
        (format!("{many}7,again\r\n"), "line 30000: UNIQUE"),
        ("1,a\nsku,name\n2,b\n".to_owned(), "line 3 is a header"),
    ] {
        let file = lab.file("items.csv", &format!("sku,name\n{content}"));
        node.run(&["import", "demo", &file]).assert(1, &[problem]);
        node.run_with(&["shell", "demo"], &[], &format!(".import {file} items"))
            .assert(1, &[problem]);
        assert_eq!(rows(&node), [] as [Value; 0]);
    }
    import(&lab, &node, "items.csv", "{\"sku\": 1}\n", &[]).assert(1, &["line 1", "--format json"]);
    import(&lab, &node, "items.csv", "PK\x03\x04", &[]).assert(1, &["save the sheet as CSV"]);
    import(&lab, &node, "items.csv", "'name'\n'a'\n", &[])
        .assert(1, &["line 1: the quotation marks"]);
    import(&lab, &node, "items.csv", "", &[]).assert(1, &["the file is empty"]);
}

#[test]
fn conflicts_keep_or_update_rows_without_touching_their_children() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 1);
    let node = &nodes[0];
    let table = "CREATE TABLE items(sku INTEGER PRIMARY KEY, name TEXT NOT NULL CHECK (name <> 'bad'), \
        part_of INTEGER REFERENCES items ON DELETE CASCADE)";
    node.run_ok(&["sql", "demo", table]);
    // The parent comes several statements after its child.
    let others = String::from_iter((3..5000).map(|sku| format!("{sku},other,\n")));
    import(&lab, node, "a.csv", format!("sku,name,part_of\n2,,1\n{others}1,pot,\n"), &[])
        .assert(0, &[]);
    let with = |content, action| import(&lab, node, "b.csv", content, &["--on-conflict", action]);
    with("sku,name\n1,pan\n0,cup\n", "skip").assert(0, &["1 row imported; skipped 1 row"]);
    with("sku,name\n-1,bad\n", "skip").assert(1, &["line 2: CHECK"]);
    with("sku,name,part_of\n-1,lost,-2\n", "fail")
        .assert(1, &["FOREIGN KEY", "Nothing was imported"]);
    with("sku,name\n,first\n5000,second\n", "skip")
        .assert(1, &["line 2: the key \"sku\" is empty"]);
    with("sku,name\n1,jug\n", "update").assert(0, &["1 row imported"]);
    let expected = [json!([0, "cup", null]), json!([1, "jug", null]), json!([2, "", 1])];
    assert_eq!(node.query("demo", "SELECT * FROM items WHERE sku < 3").expect("rows"), expected);
}

#[test]
fn new_table_gets_types_that_lose_nothing() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 1);
    let import = |content: &str, flags: &[&str]| {
        nodes[0].run_with(
            &[&["import", "demo", "-", "--table", "new"], flags].concat(),
            &[],
            content,
        )
    };
    import("a\n1\n", &[]).assert(1, &["no table", "--create"]);
    for (content, problem) in [
        ("sku;price\n1;2\n", "--separator ';'"),
        ("Report\nsku;price\n1;2\n", "--separator ';'"),
        ("Report,\nsku,price\n1,2\n", "--skip 1"),
        ("sku,price\n1,\"2,50\"\n", "--decimal-comma"),
        ("sku,price\n1,2\n2,NA\n", "--null 'NA'"),
        ("sku,price\n1,2\n2,3\nTotal,5\n", "line 4: column \"sku\""),
        ("1,2\n3,4\n", "--no-header"),
        ("a,A\n1,2\n", "occurs twice"),
    ] {
        import(content, &["--create"]).assert(1, &[problem]);
    }
    // Only the last row shows that `price` has fractions and that `zip` has leading zeros.
    let many = "1,2,10115,,1\n".repeat(20_000);
    let created = import(
        &format!("id,price,zip,note,code\n{many}2,2.50,01067,,2\n"),
        &["--create", "--text", "code"],
    );
    let columns = r#"("id" INTEGER, "price" REAL, "zip" TEXT, "note" TEXT, "code" TEXT)"#;
    assert_eq!(
        created.assert(0, &[]),
        format!("created table \"new\"{columns}\n20001 rows imported\n")
    );
    let last = nodes[0].query("demo", "SELECT * FROM new WHERE id = 2");
    assert_eq!(last, Ok(vec![json!([2, 2.5, "01067", null, "2"])]));
}

#[test]
fn shell_import_follows_the_header_and_the_output_mode() {
    let lab = Lab::loopback();
    let node = with_items(&lab);
    let reordered = "name,sku,stock,unit_price\nTeapot,1,,2.5\n";
    for (commands, name, content) in [
        (".import", "a.csv", reordered),
        (".import --csv --skip 1", "a.csv", reordered),
        (".import", "a.csv", "1,Teapot,2.5,\n"),
        (".mode list\n.import", "a.txt", "1|Teapot|2.5|\n"),
        (".mode csv\n.separator ;\n.import --decimal-comma", "a.csv", "1;Teapot;2,5;\n"),
        (".import --ascii", "a.txt", "1\x1fTeapot\x1f2.5\x1f\x1e"),
        (".import", "a.jsonl", r#"{"name": "Teapot", "sku": 1, "unit_price": 2.5}"#),
    ] {
        let script = format!("DELETE FROM items;\n{commands} {} items\n", lab.file(name, content));
        node.run_with(&["shell", "demo"], &[], &script).assert(0, &[]);
        assert_eq!(rows(&node), [json!([1, "Teapot", 2.5, null])], "{commands}");
    }
    let file = lab.file("b.csv", "sku;price\n1;2,50\n");
    for (commands, option) in
        [(".mode csv", "--separator ';'"), (".separator ;", "--decimal-comma")]
    {
        let script = format!("{commands}\n.import {file} new\n");
        node.run_with(&["shell", "demo"], &[], &script).assert(1, &[option]);
    }
}

#[test]
fn rows_are_packed_unless_they_are_too_wide() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 1);
    // An import would only be slower if the server refused this.
    let packed = nodes[0].query("demo", "SELECT c0 FROM _quorate_packed_rows(x'0100')");
    assert_eq!(packed, Ok(vec![json!([null])]));
    let row = |prefix: &str| {
        Vec::from_iter((1..=2000).map(|at| format!("{prefix}{at}"))).join(",") + "\n"
    };
    let file = lab.file("wide.csv", &(row("c") + &row("").repeat(20)));
    nodes[0].run_ok(&["import", "demo", &file, "--create"]);
    assert_eq!(
        nodes[0].query("demo", "SELECT sum(c1), sum(c2000) FROM wide"),
        Ok(vec![json!([20, 40_000])])
    );
}
