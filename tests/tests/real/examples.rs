//! The applications in `examples/` and `apps/`, with the real frameworks and migration tools.

use std::fs;
use std::path::{Path, PathBuf};

use quorate_tests::drivers::{Language, application};
use quorate_tests::{CheckOutput as _, Lab, Node, SETTLE_TIMEOUT, await_rows, await_verified};
use serde_json::{Value, json};

use super::concurrent::{COMMITS, await_total};

/// A copy of an example, and a cluster with its empty database `blog`.
struct Example {
    nodes: Vec<Node>,
    dir: PathBuf,
    lab: Lab,
}

impl Example {
    fn start(language: Language, path: &str) -> Self {
        let lab = Lab::loopback();
        let dir = lab.path("application");
        application(language, path, &dir);
        let nodes = lab.cluster(2);
        nodes[0].run_ok(&["db", "create", "blog"]);
        Self { nodes, dir, lab }
    }

    /// Runs a shell command in the example's directory. Returns its exit code and output.
    fn run(&self, command: &str) -> (i32, String) {
        let node = &self.nodes[1];
        let script = format!(
            "cd '{}' && export PATH=$PWD/node_modules/.bin:$PWD/venv/bin:$PATH \
             DATABASE_URL=http://{}/db/blog/ QUORATE_TOKEN={} && {command}",
            self.dir.display(),
            node.http().expect("an address"),
            node.admin_token(),
        );
        self.lab.run_program(1, Path::new("sh"), &["-c", &script])
    }

    fn edit(&self, file: &str, old: &str, new: &str) {
        let text = fs::read_to_string(self.dir.join(file)).expect("a file");
        assert!(text.contains(old), "{file} lacks {old}");
        fs::write(self.dir.join(file), text.replace(old, new)).expect("written");
    }

    /// Fills `users` up to 200,000 rows. `values` may refer to the ID `i`.
    fn fill_users(&self, values: &str) {
        let sql = format!(
            "WITH RECURSIVE n(i) AS (SELECT 2 UNION ALL SELECT i + 1 FROM n WHERE i < 200000) \
             INSERT INTO users SELECT i, {values} FROM n"
        );
        self.nodes[1].run_ok(&["sql", "blog", &sql, "--timeout", "300"]);
    }

    /// The first row of a query, once every copy has applied the last migration.
    fn row(&self, sql: &str) -> Value {
        await_verified(&self.nodes[0], "blog");
        self.nodes[1].query("blog", sql).expect("the query succeeds").swap_remove(0)
    }

    fn users_table(&self) -> String {
        let sql = self.row("SELECT sql FROM sqlite_schema WHERE name = 'users'");
        sql[0].as_str().expect("text").to_owned()
    }

    /// Runs `app.js` with concurrent transactions turned on, and checks that it used one.
    fn run_concurrently(&self, expected: &str) {
        self.nodes[0].run_ok(&["db", "config", "blog", "--concurrent-transactions", "on", "--yes"]);
        self.lab.await_cluster(&self.nodes);
        self.run("node app.js").assert(0, &[expected]);
        await_total(&self.nodes, COMMITS, 1);
    }

    /// Runs a script that loads a user, its posts and their author, and prints that author's name. An ORM may
    /// build such a result from subqueries, whose JSON has another shape since SQLite 3.54.1.
    fn assert_nested_relations(&self, interpreter: &str, file: &str, script: &str) {
        fs::write(self.dir.join(file), script).expect("written");
        self.run(&format!("{interpreter} {file}")).assert(0, &["Hello by Ada"]);
    }

    /// Checks that a migration has kept all rows and left no other table behind.
    fn assert_data_is_intact(&self) {
        let sql = "SELECT count(*), sum(name = 'Name ' || id), (SELECT count(*) FROM posts), \
            (SELECT count(*) FROM sqlite_schema WHERE type = 'table' AND name LIKE '%users') FROM users";
        assert_eq!(self.row(sql), json!([200_000, 199_999, 1, 1]));
        let orphan = "INSERT INTO posts(author, title) VALUES(0, '')";
        self.nodes[1].sql("blog", orphan).assert(1, &["FOREIGN KEY"]);
    }
}

#[test]
fn drizzle_pushes_alters_and_rebuilds() {
    let app = Example::start(Language::JavaScript, "examples/drizzle");
    app.run("drizzle-kit push").assert(0, &["Changes applied"]);
    app.run("node app.js").assert(0, &["Ada: 1 post(s)"]);
    app.fill_users("'person' || i || '@example.org', 'Name ' || i");

    app.edit("schema.js", "name: text()", "name: text().default('x')");
    let output = app.run("drizzle-kit push").assert(0, &[]);
    assert!(app.users_table().contains("DEFAULT 'x'"), "{output}");

    app.edit("schema.js", "// check(", "check(");
    let output = app.run("drizzle-kit push").assert(0, &[]);
    assert!(app.users_table().contains("email_has_at"), "{output}");
    app.assert_data_is_intact();
}

#[test]
fn drizzle_runs_generated_migrations_and_concurrent_transactions() {
    let app = Example::start(Language::JavaScript, "examples/drizzle");
    app.run("drizzle-kit generate").assert(0, &[]);
    app.edit("schema.js", "name: text()", "name: text().notNull()");
    let output = app.run("drizzle-kit generate && drizzle-kit migrate").assert(0, &[]);
    let column = "SELECT \"notnull\" FROM pragma_table_info('users') WHERE name = 'name'";
    assert_eq!(app.row(column), json!([1]), "{output}");
    app.run_concurrently("Ada: 1 post(s)");
    app.assert_nested_relations("node", "nested.js", include_str!("apps/nested/drizzle.js"));
}

#[test]
fn prisma_runs_transactions_with_pauses() {
    let app = Example::start(Language::JavaScript, "examples/prisma");
    app.run("npm run generate").assert(0, &[]);
    let migration = app.dir.join("prisma/migrations/0_init/migration.sql");
    let migration = fs::read_to_string(migration).expect("a file");
    app.nodes[1].run_with(&["shell", "blog"], &[], &migration).assert(0, &[]);
    // Prisma's own limit is raised, because a starved machine may exceed it.
    app.edit("app.js", "} });\n});", "} });\n}, { maxWait: 60000, timeout: 60000 });");
    app.run("node app.js").assert(0, &["ada@example.org: 1 post(s)"]);

    let pause = "await new Promise((done) => setTimeout(done, 3000));\n  await tx.post.create";
    app.edit("app.js", "await tx.post.create", pause);
    app.run("node app.js").assert(0, &["ada@example.org: 2 post(s)"]);
    app.run_concurrently("ada@example.org: 3 post(s)");
    app.assert_nested_relations("node", "nested.js", include_str!("apps/nested/prisma.js"));
}

#[test]
fn alembic_rebuilds_a_parent_table_and_keeps_its_children() {
    let app = Example::start(Language::Python, "examples/sqlalchemy");
    app.run("alembic upgrade 1 && python app.py").assert(0, &["Ada: 1 post(s)"]);
    app.assert_nested_relations("python", "nested.py", include_str!("apps/nested/sqlalchemy.py"));
    app.fill_users("CASE WHEN i > 2 THEN 'Name ' || i END");

    // The failed attempt must not leave its new table behind.
    app.run("alembic upgrade head").assert(1, &["NOT NULL constraint failed"]);
    app.nodes[1].run_ok(&["sql", "blog", "UPDATE users SET name = 'Name 2' WHERE id = 2"]);
    app.run("alembic upgrade head").assert(0, &[]);
    assert!(app.users_table().contains("name VARCHAR NOT NULL"), "{}", app.users_table());
    app.assert_data_is_intact();
    app.run("alembic check").assert(0, &["No new upgrade operations"]);
}

#[test]
fn astro_db_pushes_to_a_new_database_and_executes_a_script() {
    let app = Example::start(Language::JavaScript, "tests/tests/real/apps/astro");
    let astro = |command: &str| {
        app.run(&format!(
            "ASTRO_TELEMETRY_DISABLED=1 ASTRO_DB_REMOTE_URL=$DATABASE_URL \
             ASTRO_DB_APP_TOKEN=$QUORATE_TOKEN astro db {command} --remote"
        ))
    };
    astro("push").assert(0, &["Push complete"]);
    astro("execute db/fill.js").assert(0, &[]);
    app.edit("db/config.js", "// stars", "stars");
    astro("push").assert(0, &["Push complete"]);
    assert_eq!(app.row("SELECT count(*), sum(stars) FROM Note"), json!([2, 10]));
}

#[test]
fn mastra_searches_a_vector_index_that_survives_a_dump_and_a_restart() {
    let mut app = Example::start(Language::JavaScript, "tests/tests/real/apps/mastra");
    app.run("node app.js").assert(0, &["all done"]);
    let nearest = "SELECT vector_id FROM vector_top_k('docs_vector_idx', '[0,1,0]', 1) AS v \
        JOIN docs ON docs.rowid = v.id";
    assert_eq!(app.row(nearest), json!(["y"]));

    let (code, dump, errors) = app.nodes[1].run_with(&["shell", "blog"], &[], ".dump\n");
    assert_eq!(code, 0, "{errors}");
    app.nodes[1].run_ok(&["db", "create", "copy", "--from", &app.lab.file("dump.sql", &dump)]);
    app.nodes[1].restart();
    for database in ["blog", "copy"] {
        await_rows(&app.nodes, database, nearest, &json!([["y"]]), SETTLE_TIMEOUT);
    }
}
