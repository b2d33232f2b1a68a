//! The SQL that only SQLite can run, and what must hold for its tables.
//!
//! Lists have items, which a cascade deletes with them. Triggers keep the total of each list and a
//! full-text index of the items. Other triggers follow the workloads' tables, so that their
//! transactions run triggers too. The statistics of `x_plans` decide which index a query uses.

use quorate_node::sql::Statement;
use quorate_sim::storage::Context;

const SCHEMA: [&str; 12] = [
    // A database that has rows here must have one in the model too.
    "CREATE TABLE IF NOT EXISTS s (k INTEGER PRIMARY KEY, v)",
    "INSERT OR IGNORE INTO s VALUES (0, 0)",
    "CREATE TABLE IF NOT EXISTS x_lists (
        id INTEGER PRIMARY KEY AUTOINCREMENT, name UNIQUE, total INTEGER NOT NULL DEFAULT 0)",
    "CREATE TABLE IF NOT EXISTS x_items (
        id INTEGER PRIMARY KEY, list NOT NULL REFERENCES x_lists ON DELETE CASCADE, amount, body,
        added DEFAULT CURRENT_TIMESTAMP, doubled AS (2 * amount) STORED)",
    "CREATE VIRTUAL TABLE IF NOT EXISTS x_text USING fts5(body, content=x_items, content_rowid=id)",
    "CREATE TRIGGER IF NOT EXISTS x_insert AFTER INSERT ON x_items BEGIN
        UPDATE x_lists SET total = total + new.amount WHERE id = new.list;
        INSERT INTO x_text (rowid, body) VALUES (new.id, new.body);
    END",
    "CREATE TRIGGER IF NOT EXISTS x_update AFTER UPDATE ON x_items BEGIN
        UPDATE x_lists SET total = total - old.amount + new.amount WHERE id = new.list;
        INSERT INTO x_text (x_text, rowid, body) VALUES ('delete', old.id, old.body);
        INSERT INTO x_text (rowid, body) VALUES (new.id, new.body);
    END",
    "CREATE TRIGGER IF NOT EXISTS x_delete AFTER DELETE ON x_items BEGIN
        UPDATE x_lists SET total = total - old.amount WHERE id = old.list;
        INSERT INTO x_text (x_text, rowid, body) VALUES ('delete', old.id, old.body);
    END",
    "CREATE TABLE IF NOT EXISTS x_journal (slot PRIMARY KEY, salt) WITHOUT ROWID",
    "CREATE TABLE IF NOT EXISTS x_plans (id INTEGER PRIMARY KEY, a, b, x, y)",
    "CREATE INDEX IF NOT EXISTS x_by_a ON x_plans (x, a)",
    "CREATE INDEX IF NOT EXISTS x_by_b ON x_plans (y, b)",
];

/// The table that exists if and only if all of [`SCHEMA`] does.
pub(super) const LAST_TABLE: &str = "x_plans";

/// Queries that must return no rows.
pub(super) const INVARIANTS: [&str; 4] = [
    "SELECT id FROM x_items WHERE list NOT IN (SELECT id FROM x_lists) OR doubled != 2 * amount",
    "SELECT id FROM x_lists AS l
     WHERE total != (SELECT coalesce(sum(amount), 0) FROM x_items WHERE list = l.id)",
    "SELECT id FROM x_items WHERE body LIKE 'red%' EXCEPT SELECT rowid FROM x_text('red')",
    "SELECT rowid FROM x_text('red') EXCEPT SELECT id FROM x_items WHERE body LIKE 'red%'",
];

/// A query whose result shows which statistics a connection has loaded.
pub(super) const PLAN: &str =
    "EXPLAIN QUERY PLAN SELECT id FROM x_plans WHERE a >= 0 AND b >= 0 AND x = 0 AND y = 0";

/// Whether these effects may change the result of [`PLAN`].
pub(super) fn may_change_plan(effects: &[u8]) -> bool {
    effects.windows(7).any(|name| name == b"x_plans")
}

/// Draws a transaction. It fails if it needs a table that does not exist yet, or no longer.
pub(super) fn draw(context: &mut Context<'_>) -> Vec<Statement> {
    let n = context.below(6);
    let body = "iif(random() % 2, 'red ', 'green ') || hex(randomblob(4))";
    let statements = match context.below(20) {
        0..3 => SCHEMA.map(str::to_owned).to_vec(),
        3..9 => vec![
            format!("INSERT INTO x_lists (name) VALUES ({n}) ON CONFLICT DO NOTHING"),
            format!(
                "INSERT INTO x_items (list, amount, body)
                 SELECT id, random() % 100, {body} FROM x_lists WHERE name <= {n} LIMIT 3"
            ),
        ],
        9..11 => vec![format!(
            "UPDATE x_items SET amount = random() % 100, body = {body} WHERE id % 16 = {n}"
        )],
        11..13 => vec![format!("DELETE FROM x_lists WHERE name = {n}")],
        13..16 => {
            let columns = if n.is_multiple_of(2) { "i, 0" } else { "0, i" };
            let rows = "WITH RECURSIVE n(i) AS (VALUES (1) UNION ALL SELECT i + 1 FROM n LIMIT 30)";
            let fill = format!("{rows} REPLACE INTO x_plans SELECT i, 9, 9, {columns} FROM n");
            vec![fill, "ANALYZE x_plans".to_owned()]
        }
        16 => {
            let (event, table) =
                if n.is_multiple_of(2) { ("INSERT", "a") } else { ("UPDATE", "b") };
            vec![
                SCHEMA[8].to_owned(),
                format!(
                    "CREATE TRIGGER IF NOT EXISTS x_on_{table} AFTER {event} ON {table} BEGIN
                     REPLACE INTO x_journal VALUES (new.k % 16, random()); END"
                ),
            ]
        }
        17 => vec![
            ["VACUUM", "INSERT INTO x_text (x_text) VALUES ('optimize')"][usize::from(n > 1)]
                .to_owned(),
        ],
        _ => vec![
            "CREATE TABLE IF NOT EXISTS x_old AS SELECT 1 AS id, randomblob(200) AS data"
                .to_owned(),
            match n {
                0 => "ALTER TABLE x_old ADD COLUMN extra DEFAULT 7",
                1 => "ALTER TABLE x_old DROP COLUMN extra",
                2 => "CREATE INDEX x_by_data ON x_old (length(data))",
                3 => "ALTER TABLE x_old RENAME TO x_new",
                4 => "DROP TABLE x_new",
                _ => "DROP TABLE x_old",
            }
            .to_owned(),
        ],
    };
    statements.into_iter().map(Statement::new).collect()
}
