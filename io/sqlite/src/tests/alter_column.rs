//! libSQL's `ALTER TABLE … ALTER COLUMN … TO`.

use super::*;

fn definition(copies: &Copies) -> Value {
    query(&copies.follower, "SELECT sql FROM sqlite_schema WHERE name = 'u'").remove(0).remove(0)
}

#[test]
fn statements_of_drizzle_kit_change_the_column() {
    let mut copies = Copies::with(&[
        "CREATE TABLE p(id INTEGER PRIMARY KEY)",
        "CREATE TABLE `u` (`id` integer PRIMARY KEY, `na,me` text /* c */, \"a\"\"b\" int(1,2))",
        "CREATE TRIGGER log AFTER UPDATE ON u BEGIN INSERT INTO p VALUES(NULL); END",
        "INSERT INTO u VALUES(1, 'old', 7)",
    ]);
    copies
        .run(&[r#"ALTER TABLE `u` ALTER COLUMN "na,me" TO "na,me" text NOT NULL DEFAULT 'x''y';"#]);
    copies.run(&[r#"alter table main.U alter column [a"b] to [a"b] int REFERENCES p(id) -- c"#]);
    let expected = "CREATE TABLE `u` (`id` integer PRIMARY KEY, \"na,me\" text NOT NULL DEFAULT \
                    'x''y' /* c */, [a\"b] int REFERENCES p(id))";
    assert_eq!(definition(&copies), text(expected));
    copies.swap();
    copies.run(&["INSERT INTO u(id) VALUES(2)"]);
    assert_eq!(query(&copies.owner, "SELECT `na,me` FROM u"), [[text("old")], [text("x'y")]]);
    assert!(query(&copies.owner, "SELECT * FROM p").is_empty());
    copies.rejects(&["INSERT INTO u VALUES(3, NULL, NULL)"], Constraint, "NOT NULL");
    copies.rejects(&["INSERT INTO u VALUES(3, '', 9)"], Constraint, "FOREIGN KEY");
    // As in libSQL, a new CHECK constraint applies to later writes only.
    copies.run(&["ALTER TABLE u ALTER COLUMN `na,me` TO `na,me` CHECK (`na,me` <> 'old')"]);
    copies.rejects(&["INSERT INTO u VALUES(3, 'old', NULL)"], Constraint, "CHECK");
    copies.run(&["UPDATE u SET `na,me` = NULL"]);
    assert_eq!(query(&copies.follower, "SELECT count(*) FROM p"), [[int(2)]]);
    copies.finish();
}

#[test]
fn rows_older_than_the_column_keep_their_value() {
    let mut copies = Copies::with(&[
        "CREATE TABLE u(id INTEGER PRIMARY KEY)",
        "INSERT INTO u VALUES(1), (2)",
        "ALTER TABLE u ADD COLUMN k DEFAULT 1",
        "CREATE INDEX i ON u(k)",
        // Only the owner stores the default in this row.
        "UPDATE u SET k = k WHERE id = 1",
    ]);
    copies.run(&["ALTER TABLE u ALTER COLUMN k TO k DEFAULT (random())"]);
    assert_eq!(query(&copies.follower, "SELECT k FROM u NOT INDEXED"), [[int(1)], [int(1)]]);
    copies.run(&["DELETE FROM u WHERE id = 2"]);
    copies.finish();
}

#[test]
fn values_and_indexes_follow_a_new_type_collation_or_expression() {
    let mut copies = Copies::with(&[
        "CREATE TABLE u(a TEXT UNIQUE, b, s AS (typeof(a)) STORED, v AS (a || b))",
        "CREATE INDEX by_s ON u(s, v)",
        "CREATE INDEX partial ON u(b) WHERE a = 'b' OR a > 5",
        "INSERT INTO u VALUES('07', 1), ('1.0', 2), ('B', 3), ('a', 4), (NULL, 5)",
    ]);
    copies.run(&["ALTER TABLE u ALTER COLUMN a TO a INTEGER UNIQUE"]);
    assert_eq!(query(&copies.follower, "SELECT s FROM u WHERE a = 7"), [[text("integer")]]);
    for column in [
        "a TO a REAL UNIQUE",
        "a TO a TEXT COLLATE NOCASE UNIQUE",
        "s TO s AS (b * 2) STORED",
        "v TO v TEXT AS (b + 1)",
        "a TO a UNIQUE",
    ] {
        copies.run(&[&format!("ALTER TABLE u ALTER COLUMN {column}"), "UPDATE u SET b = b + 1"]);
        assert_eq!(query(&copies.follower, "PRAGMA integrity_check"), [[text("ok")]], "{column}");
        copies.swap();
    }
    assert_eq!(query(&copies.follower, "SELECT s, v FROM u WHERE a = 'B'"), [[int(16), text("9")]]);
    copies.finish();
}

#[test]
fn invalid_changes_leave_the_table_usable() {
    let mut copies = Copies::with(&[
        "CREATE TABLE u(id INTEGER PRIMARY KEY, a TEXT UNIQUE, b, g AS (b))",
        "CREATE TABLE w(k TEXT PRIMARY KEY, a TEXT) WITHOUT ROWID, STRICT",
        "CREATE VIRTUAL TABLE ft USING fts5(a)",
        "INSERT INTO u VALUES(1, '7', NULL), (2, '07', NULL)",
        "INSERT INTO w VALUES('k', 'x')",
    ]);
    for (change, expected) in [
        ("u ALTER COLUMN b TO b NOT NULL", "NOT NULL constraint failed: u.b"),
        ("u ALTER COLUMN g TO g AS (b) NOT NULL", "NOT NULL constraint failed: u.g"),
        ("u ALTER COLUMN a TO a INTEGER UNIQUE", "UNIQUE constraint failed"),
        ("w ALTER COLUMN a TO a INTEGER", "cannot store TEXT"),
        ("u ALTER COLUMN a TO a TEXT", "UNIQUE constraint cannot"),
        ("u ALTER COLUMN b TO b UNIQUE", "UNIQUE constraint cannot"),
        ("u ALTER COLUMN id TO id INT PRIMARY KEY", "PRIMARY KEY constraint cannot"),
        ("u ALTER COLUMN id TO id INTEGER PRIMARY KEY AUTOINCREMENT", "PRIMARY KEY"),
        ("w ALTER COLUMN k TO k TEXT COLLATE NOCASE PRIMARY KEY", "PRIMARY KEY"),
        ("w ALTER COLUMN k TO k INT PRIMARY KEY", "PRIMARY KEY"),
        ("u ALTER COLUMN g TO g", "GENERATED"),
        ("u ALTER COLUMN g TO g AS (g)", "loop"),
        ("u ALTER COLUMN b TO c", "RENAME COLUMN"),
        ("u ALTER COLUMN c TO c", "no such column"),
        ("u ALTER COLUMN b TO b CHECK (c)", "no such column"),
        ("u ALTER COLUMN b TO b, c", "syntax error"),
        ("u ALTER COLUMN b TO b) --", "syntax error"),
        ("u ALTER COLUMN b TO b; DROP TABLE w", "more than one statement"),
        ("u ALTER COLUMN b TO b REFERENCES _quorate_meta", "reserved"),
        ("_quorate_meta ALTER COLUMN format TO format", "no such table"),
        ("ft_content ALTER COLUMN c0 TO c0 INT", "cannot alter"),
        ("ft ALTER COLUMN a TO a INT", "cannot alter"),
    ] {
        let error = copies.refused(&[&format!("ALTER TABLE {change}")]);
        assert!(error.message.contains(expected), "{change}: {error}");
        copies.run(&["INSERT INTO u(b) VALUES(NULL)", "INSERT INTO ft VALUES('word')"]);
    }
    let alter = "ALTER TABLE u ALTER COLUMN b TO b DEFAULT 5 CHECK (b > 0)";
    copies.refused(&["INSERT INTO ft VALUES('a')", alter, "INSERT INTO u(b) VALUES(0)"]);
    assert_eq!(copies.run(&["INSERT INTO u(a) VALUES('z') RETURNING b"])[0].rows, [[Value::Null]]);
    copies.run(&["INSERT INTO ft VALUES('a')", alter, "INSERT INTO ft VALUES('b')"]);
    assert!(describe(&copies.owner, alter).unwrap().description.unwrap().writes);
    assert_eq!(read(&copies.owner, &[alter]).unwrap_err().kind, SqlErrorKind::ReadOnly);
    copies.finish();
}
