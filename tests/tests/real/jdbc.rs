//! sqld's first HTTP API, with the requests of DBeaver's libSQL JDBC driver
//! (<https://github.com/dbeaver/dbeaver-jdbc-libsql>).

use quorate_tests::{Lab, Proxy, add_user_with_token, exchange, url, with_user};
use serde_json::{Value, json};

/// A JDBC connection: a URL, and a token that the driver gets as the password.
#[derive(Clone, Copy)]
struct Connection<'c> {
    lab: &'c Lab,
    address: &'c str,
    path: &'c str,
    token: &'c str,
}

impl Connection<'_> {
    fn send(self, statements: &Value) -> (u16, Value) {
        let bearer = format!("Bearer {}", self.token);
        let body = json!({ "statements": statements }).to_string();
        let send = || exchange(self.address, "POST", self.path, &bearer, &body);
        let (code, body) = self.lab.inside(1, send).expect("a response");
        (code, serde_json::from_str(&body).expect(&body))
    }

    /// Runs statements as the driver does, which ignores the status and throws the first `error`.
    fn batch(self, statements: &Value) -> Result<Vec<Value>, String> {
        let entries = match self.send(statements).1 {
            Value::Array(entries) => entries,
            other => vec![other],
        };
        let outcome = |entry: Value| match entry["error"].as_str() {
            Some(error) => Err(error.to_owned()),
            None => Ok(entry["results"].clone()),
        };
        entries.into_iter().map(outcome).collect()
    }

    #[track_caller]
    fn execute(self, statement: impl Into<Value>) -> Value {
        self.batch(&json!([statement.into()])).expect("results").remove(0)
    }

    #[track_caller]
    fn fails(self, statements: &Value, part: &str) {
        let error = self.batch(statements).expect_err("an error");
        assert!(error.contains(part), "{error}");
    }
}

fn check_connecting(connection: Connection<'_>) {
    for path in ["/db/demo/", "/db/demo", "/"] {
        let one = json!([{ "results": { "columns": ["1"], "rows": [[1]], "rows_written": 0 } }]);
        assert_eq!(Connection { path, ..connection }.send(&json!(["SELECT 1"])), (200, one));

        let path = format!("{}/version", path.trim_end_matches('/'));
        let get = || exchange(connection.address, "GET", &path, "", "");
        let (code, version) = connection.lab.inside(1, get).expect("a response");
        assert!(code == 200 && version.starts_with("quorate 0."), "{code} {version}");
    }
    let select = json!(["SELECT 1"]);
    Connection { path: "/db/typo", ..connection }.fails(&select, "'typo' does not exist");
    let (code, body) = Connection { token: "wrong", ..connection }.send(&select);
    assert!(code == 401 && body["error"].is_string(), "{code} {body}");
}

fn check_statements(connection: Connection<'_>) {
    connection.execute("CREATE TABLE j(id INTEGER PRIMARY KEY, v)");
    let values = json!([null, true, i64::MAX, 1.5, "é", { "base64": "AQ" }, { "base64": "Ag==" }]);
    let insert = "INSERT INTO j(v) VALUES (?), (?), (?), (?), (?), (?), (?)";
    assert_eq!(connection.execute(json!({ "q": insert, "params": values }))["rows_written"], 7);
    assert_eq!(
        connection.execute("SELECT v FROM j")["rows"],
        json!([[null], [1], [i64::MAX], [1.5], ["é"], [{ "base64": "AQ" }], [{ "base64": "Ag" }]])
    );
    let delete = "DELETE FROM j WHERE id BETWEEN :low AND @high";
    let delete = json!({ "q": delete, "params": { "low": 2, "@high": 7 } });
    assert_eq!(connection.execute(delete)["rows_written"], 6);

    let columns = "WITH tables AS (SELECT name AS n FROM sqlite_master WHERE name = 'j') \
        SELECT n, c.name FROM tables INNER JOIN pragma_table_info(n) c;";
    assert_eq!(connection.execute(columns)["rows"], json!([["j", "id"], ["j", "v"]]));
    assert_eq!(connection.execute("pragma index_list('j')")["columns"][1], "name");
    connection.fails(&json!(["SELECT * FROM nosuch"]), "no such table: nosuch");
    connection.fails(&json!([{ "q": "SELECT ?", "params": [[]] }]), "not a valid parameter");
}

fn check_transactions(connection: Connection<'_>) {
    let insert = |id: i32| format!("INSERT INTO j(id) VALUES ({id})");
    let (code, entries) = connection.send(&json!([insert(2), insert(1), insert(3)]));
    assert!(code == 200 && entries[1]["code"] == "SQLITE_CONSTRAINT", "{code} {entries}");
    assert_eq!(entries.get(2), Some(&Value::Null));
    connection.fails(&json!(["BEGIN", insert(4), insert(1), "COMMIT"]), "UNIQUE");
    connection.fails(&json!(["BEGIN", insert(5)]), "left a transaction open");
    let child = "CREATE TABLE c(j REFERENCES j DEFERRABLE INITIALLY DEFERRED)";
    connection.fails(&json!([child, insert(6), "INSERT INTO c VALUES (0)"]), "FOREIGN KEY");

    connection.batch(&json!(["BEGIN", insert(7), "COMMIT"])).expect("results");
    let results = connection.batch(&json!([insert(8), "SELECT id FROM j"])).expect("results");
    assert_eq!((results.len(), &results[1]["rows"]), (2, &json!([[1], [7], [8]])));
}

#[test]
fn jdbc_requests_work_at_a_node_and_at_the_proxy() {
    let lab = Lab::loopback();
    let (nodes, writer) = with_user(&lab, 1);
    let reader = add_user_with_token(&nodes[0], "viewer", "reader");
    let proxy = Proxy::start(&lab, "proxy", &["--url", &url(&nodes, "")]);
    for address in [&nodes[0].http().unwrap(), &proxy.address] {
        let connection = Connection { lab: &lab, address, path: "/db/demo/", token: &writer };
        check_connecting(connection);
        check_statements(connection);
        check_transactions(connection);

        let viewer = Connection { token: &reader, ..connection };
        viewer.batch(&json!(["SELECT 1", "SELECT * FROM j"])).unwrap();
        viewer.fails(&json!(["DROP TABLE j"]), "requires the writer role");
        connection.execute("DROP TABLE j");
    }
}
