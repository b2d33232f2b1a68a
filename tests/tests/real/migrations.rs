//! Migration tools that rebuild a table, and the advice that they get when its drop is refused.

use quorate_tests::drivers::{Language, script};
use quorate_tests::{CheckOutput as _, Lab, Node, with_database};
use serde_json::json;

/// Runs command number `index` of those that `refusal` suggests.
fn follow_advice(node: &Node, refusal: &str, index: usize) {
    let command = refusal.split("quorate sql DATABASE ").nth(index + 1).expect(refusal);
    let quoted = command.split_once("'. ").expect(refusal).0.trim_start_matches('\'');
    node.run_ok(&["sql", "demo"].into_iter().chain(quoted.split("' '")).collect::<Vec<_>>());
}

#[test]
fn alembic_rebuilding_a_parent_table_keeps_its_children() {
    let (python, script) = script(Language::Python, "alembic_rebuild.py");
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 1);
    let node = &nodes[0];
    let run = |statement: &str| node.run_ok(&["sql", "demo", statement]);
    run("CREATE TABLE a(id INTEGER PRIMARY KEY, x TEXT)");
    run("CREATE TABLE b(a INTEGER REFERENCES a(id) ON DELETE CASCADE)");
    run("INSERT INTO a VALUES(1, 'x')");
    run("INSERT INTO b VALUES(1)");
    let address = format!("{}/db/demo", node.http().expect("an address"));
    let token = node.admin_token();
    let args = [script.to_str().expect("a UTF-8 path"), &address, &token];
    let state = "SELECT a, x, (SELECT sum(\"notnull\") FROM pragma_table_info('a') WHERE name = 'x') FROM a, b";

    lab.run_program(1, &python, &args).assert(0, &[]);
    assert_eq!(node.query("demo", state), Ok(vec![json!([1, "x", 1])]));
}

/// The sequence that Payload 3.90 generates for a new default in a collection with drafts and an
/// array field, without the columns and indexes that play no part.
const PAYLOAD_MIGRATION: [&str; 11] = [
    "PRAGMA foreign_keys=OFF;",
    "CREATE TABLE `__new_posts` (`id` integer PRIMARY KEY NOT NULL, `title` text DEFAULT 'b');",
    r#"INSERT INTO `__new_posts`("id", "title") SELECT "id", "title" FROM `posts`;"#,
    "DROP TABLE `posts`;",
    "ALTER TABLE `__new_posts` RENAME TO `posts`;",
    "PRAGMA foreign_keys=ON;",
    "CREATE TABLE `__new__posts_v` (`id` integer PRIMARY KEY NOT NULL, `parent_id` integer,
     FOREIGN KEY (`parent_id`) REFERENCES `posts`(`id`) ON UPDATE no action ON DELETE set null);",
    r#"INSERT INTO `__new__posts_v`("id", "parent_id") SELECT "id", "parent_id" FROM `_posts_v`;"#,
    "DROP TABLE `_posts_v`;",
    "ALTER TABLE `__new__posts_v` RENAME TO `_posts_v`;",
    "CREATE INDEX `_posts_v_parent_idx` ON `_posts_v` (`parent_id`);",
];

#[test]
fn following_the_advice_completes_a_payload_migration() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 1);
    let node = &nodes[0];
    node.run_ok(&[
        "sql",
        "demo",
        "CREATE TABLE posts(id INTEGER PRIMARY KEY, title TEXT DEFAULT 'a')",
        "CREATE TABLE posts_tags(parent REFERENCES posts ON DELETE CASCADE)",
        "CREATE TABLE _posts_v(id INTEGER PRIMARY KEY, parent_id REFERENCES posts ON DELETE SET NULL)",
        "CREATE TABLE _posts_v_tags(parent REFERENCES _posts_v ON DELETE CASCADE)",
        "INSERT INTO posts(id) VALUES (1)",
        "INSERT INTO posts_tags VALUES (1)",
        "INSERT INTO _posts_v VALUES (2, 1)",
        "INSERT INTO _posts_v_tags VALUES (2)",
    ]);
    // Payload sends each statement on a stream of its own.
    let migrate = || {
        PAYLOAD_MIGRATION.iter().try_for_each(|sql| {
            let requests =
                json!([{ "type": "execute", "stmt": { "sql": sql } }, { "type": "close" }]);
            let response =
                node.post_ok("/db/demo/v2/pipeline", &json!({ "requests": requests }))?;
            let error = response["results"][0]["error"]["message"].as_str();
            error.map_or(Ok(()), |message| Err(message.to_owned()))
        })
    };

    let refusal = migrate().expect_err("the drop is refused");
    follow_advice(node, &refusal, 0);
    assert_eq!(migrate(), Ok(()));
    follow_advice(node, &refusal, 1);

    node.run_ok(&["sql", "demo", "INSERT INTO posts(id) VALUES (3)"]);
    let state =
        "SELECT group_concat(title), parent_id FROM posts, posts_tags, _posts_v, _posts_v_tags";
    assert_eq!(node.query("demo", state), Ok(vec![json!(["a,b", 1])]));
    node.sql("demo", "INSERT INTO posts_tags VALUES (9)").assert(1, &["FOREIGN KEY"]);
}
