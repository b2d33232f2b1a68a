//! Records the fixture of a release. See `tests/fixtures/README.md`.

use std::fs;
use std::path::Path;

use quorate_node::ClusterVersion;
use quorate_tests::{CheckOutput as _, Lab, add_token};
use serde_json::{Value, json};

use super::fixtures::{Exchange, Expected, LAST_WRITE, archive, exercise, node_of, send};
use crate::continuous_backup::await_current;

/// Prints a signed token that expires in 2100, and writes its key to `public.pem`.
const SIGN: &str = r#"
encode() { basenc --base64url -w0 | tr -d =; }
openssl genpkey -algorithm ed25519 -out private.pem && openssl pkey -in private.pem -pubout -out public.pem
printf %s.%s $(printf '{"alg":"EdDSA"}' | encode) $(printf '{"id":"demo","exp":4102444800}' | encode) | tee claims
echo .$(openssl pkeyutl -sign -rawin -inkey private.pem -in claims | encode)"#;

fn shell(lab: &Lab, script: &str) -> String {
    let script = format!("cd {} && {script}", lab.path_string(""));
    lab.run_program(1, Path::new("bash"), &["-ec", &script]).assert(0, &[]).trim().to_owned()
}

#[test]
#[ignore = "run once for each cluster version; see CONTRIBUTING.md"]
fn record_fixture() {
    let path = archive(ClusterVersion::NEWEST);
    assert!(!path.exists(), "the fixture of a version is never replaced");
    let lab = Lab::loopback();
    let mut node = node_of(&lab, "plain");
    node.start();
    lab.await_cluster([&node]);
    let run = |line: &str| node.run_ok(&Vec::from_iter(line.split(' ')));
    run(
        "db create demo --change-feed on --change-feed-tables t,child --change-feed-max-age 36500d",
    );
    run(
        "db create tenant --copies 1 --zone east --max-size 50 --statement-timeout 9 --foreign-keys off",
    );
    run("db create dropped --concurrent-transactions on");
    run("db drop dropped --yes");
    run("origins set https://app.example");
    run("server set-tie-breaker n1");
    // Everything from here on is replayed from the log segments of the plain backup.
    await_current(&node);
    node.run_with(&["shell", "demo"], &[], include_str!("content.sql")).assert(0, &[]);
    run(&format!(
        "restore tenant {} --yes",
        lab.file("dump.sql", "CREATE TABLE r AS SELECT 5 AS n;")
    ));
    run("verify demo");
    let add = ["user", "add", "root", "--role", "admin", "--password-stdin"];
    node.run_with(&add, &[], "fixture-password\n").assert(0, &[]);
    run("user add app --role writer --db demo --db ten*");
    let user = &format!("Bearer {}", add_token(&node, "app", "first"));
    let signed = &format!("Bearer {}", shell(&lab, SIGN));
    let password = &format!("Basic {}", shell(&lab, "printf root:fixture-password | base64"));
    run(&format!("key add signer {}", lab.path_string("public.pem")));

    let ask = |path: &str, body: Value| send(&lab, &node, user, path, &body).expect(path);
    let record = |authorization: &str, path: &str, body: Value, pointer: &str| {
        let response = send(&lab, &node, authorization, path, &body).expect(path);
        let expected = response.pointer(pointer).unwrap_or_else(|| panic!("{response}")).clone();
        let [authorization, path, pointer] = [authorization, path, pointer].map(str::to_owned);
        Exchange { authorization, path, body, pointer, expected }
    };
    let feed = |after: &Value| {
        format!("/db/demo/changes?limit=9&after={}", after.as_str().expect("a position"))
    };
    let execute = |sql: &str| json!({ "type": "execute", "stmt": { "sql": sql } });
    let requests = [
        execute("CREATE TEMP TABLE scratch AS SELECT 1 AS a, 2.5 AS b, 'c' AS c, x'0d' AS d"),
        execute("PRAGMA recursive_triggers = ON"),
        json!({ "type": "store_sql", "sql_id": 4, "sql": "SELECT * FROM scratch, pragma_recursive_triggers" }),
    ];
    let baton = &ask("/db/demo/v2/pipeline", json!({ "requests": requests }))["baton"];
    let continued =
        json!({ "baton": baton, "requests": [{ "type": "execute", "stmt": { "sql_id": 4 } }] });
    let once = json!({ "session": ask("/db/demo/session", json!({}))["session"], "sequence": 1 });
    let write = json!({ "sql": "UPDATE t SET added = random() WHERE id = 1 RETURNING added", "once": once });
    let token = &ask("/db/demo/execute", write.clone())["token"];
    assert!(token.is_string());
    let first_page = ask("/db/demo/changes?after=earliest&limit=9", Value::Null);
    let snapshot = ask("/db/demo/changes?snapshot=true&limit=9", Value::Null);
    const ROWS: &str = "/results/0/rows";
    let continuations = vec![
        record(user, "/db/demo/execute", write, ROWS),
        record(user, "/db/demo/v2/pipeline", continued, "/results/0/response/result/rows"),
        record(user, "/db/demo/query", json!({ "sql": "SELECT 1", "token": token }), ROWS),
        record(user, &feed(&first_page["next"]), Value::Null, "/changes"),
        record(user, &feed(&snapshot["next"]), Value::Null, "/changes/0/after"),
    ];
    let query = |authorization, sql: &str| {
        record(authorization, "/db/demo/query", json!({ "sql": sql }), ROWS)
    };
    let content = vec![
        query(user, "SELECT * FROM summary ORDER BY id"),
        query(signed, "SELECT rowid FROM words('n7')"),
        query(password, "SELECT id FROM vector_top_k('nearest', '[3, 1]', 1)"),
        query(
            user,
            "SELECT length(data), seq, user_version FROM large, sqlite_sequence, pragma_user_version",
        ),
        // Recomputes the indexed functions.
        query(password, "PRAGMA integrity_check"),
        record(user, "/db/tenant/query", json!({ "sql": "SELECT * FROM r" }), ROWS),
        record(password, "/db/tenant", Value::Null, "/settings"),
        record(password, "/admin/allowed-origins", Value::Null, ""),
    ];
    run(&format!("backup demo {}", lab.path_string("demo.sqlite")));
    await_current(&node);
    assert_eq!(node.stop(), 0);

    let recipient = shell(&lab, "age-keygen -o backup.key 2>/dev/null; age-keygen -y backup.key");
    node = node_of(&lab, "encrypted").with(["--backup-recipient", &recipient]);
    node.start();
    await_current(&node);
    node.run_ok(&["sql", "demo", LAST_WRITE]);
    await_current(&node);
    // Leaves a WAL and an open log to recover.
    node.kill();
    shell(&lab, "mkdir fixture && cp -a n1 plain encrypted backup.key demo.sqlite fixture");
    node.start();
    let expected = Expected { content, continuations, files: exercise(&lab, &node) };
    fs::write(lab.path("fixture/expected.json"), json!(expected).to_string()).expect("written");
    shell(&lab, &format!("tar -cJSf {} --owner 0 --group 0 -C fixture .", path.display()));
}
