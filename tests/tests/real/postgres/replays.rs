//! Clients that these tests cannot install. They are not run: this sends what their sources do.
//!
//! The queries of catalogs keep their lists of results, by which they are recognized, and are otherwise shortened.

use super::raw::{Raw, run};
use super::{PROXY_PORT, ROOT, Site};

/// See `PostgresDatabaseInfo.cs` and `NpgsqlConnector.cs` in <https://github.com/npgsql/npgsql>.
#[test]
fn npgsql_loads_types_and_resets_pooled_connections() {
    let site = Site::start(1);
    let mut raw = Raw::connect(&site, PROXY_PORT);
    let answer = raw.query(
        "SELECT version();\r\n
         SELECT ns.nspname, t.oid, t.typname, t.typtype, t.typnotnull, t.elemtypoid
         FROM (-- a comment's; text
             SELECT CASE WHEN typtype = 'a' THEN 1 END FROM pg_type AS typ) AS t ORDER BY CASE WHEN 1 THEN 0 END;\r\n
         -- a comment
         SELECT typ.oid, att.attname, att.atttypid FROM pg_type AS typ;\r\n
         SELECT pg_type.oid, enumlabel FROM pg_enum JOIN pg_type ON pg_type.oid=enumtypid;\r\n",
    );
    let results = Vec::from_iter(answer.split("|C SELECT "));
    assert_eq!(results.len(), 5, "{answer}");
    assert!(results[1].contains("|D pg_catalog,20,int8,b,f,NULL|"), "{answer}");
    assert!(answer.ends_with("|C SELECT 0|T oid:25,enumlabel:25|C SELECT 0|Z I"), "{answer}");

    let state =
        raw.sync(&[run("select pg_is_in_recovery()"), run("SHOW default_transaction_read_only")]);
    assert_eq!(state, "D f|C SELECT 1|D off|C SHOW|Z I");
    assert_eq!(raw.query("BEGIN TRANSACTION ISOLATION LEVEL READ COMMITTED"), "C BEGIN|Z T");
    assert_eq!(raw.query("ROLLBACK"), "C ROLLBACK|Z I");
    assert_eq!(raw.query("DISCARD ALL"), "C DISCARD ALL|Z I");
    // This replaces `DISCARD ALL` if the connection has prepared statements.
    let reset = "SET SESSION AUTHORIZATION DEFAULT;RESET ALL;CLOSE ALL;UNLISTEN *;\
                 SELECT pg_advisory_unlock_all();DISCARD SEQUENCES;DISCARD TEMP";
    raw.query("CREATE TEMP TABLE scratch (a)");
    assert_eq!(raw.query(reset).matches("C ").count(), 7, "{}", raw.error);
    assert_eq!(raw.query("SELECT * FROM scratch"), "E 42P01|Z I");
}

/// See `types.ex` in <https://github.com/elixir-ecto/postgrex>.
#[test]
fn postgrex_loads_types() {
    let site = Site::start(1);
    let answer = Raw::connect(&site, PROXY_PORT).query(
        "SELECT t.oid, t.typname, t.typsend, t.typreceive, t.typoutput, t.typinput,
         coalesce(d.typelem, t.typelem), coalesce(r.rngsubtype, 0), ARRAY (SELECT a.atttypid FROM pg_attribute AS a)
         FROM pg_type AS t WHERE (t.typrelid = 0)\n\n",
    );
    assert!(answer.contains("|D 20,int8,int8send,int8recv,int8out,int8in,0,0,{}|"), "{answer}");
    assert!(
        answer.contains("|D 2950,uuid,uuid_send,uuid_recv,uuid_out,uuid_in,0,0,{}|"),
        "{answer}"
    );
}

/// Grafana expands its macros, and sends the result with lib/pq or pgx. See
/// <https://grafana.com/docs/grafana/latest/datasources/postgres/>.
#[test]
fn grafana_gets_the_series_of_the_example() {
    let site = Site::start(1);
    let mut raw = Raw::connect(&site, PROXY_PORT);
    let example = |name| std::fs::read_to_string(format!("{ROOT}/examples/{name}")).unwrap();
    raw.query(&example("shop.sql"));
    for time in ["08:59:59", "09:00:00", "09:59:59.5", "10:30:00", "11:00:01"] {
        raw.query(&format!(
            "INSERT INTO orders (item, placed) VALUES ('tea', '2026-12-31 {time}')"
        ));
    }
    let (from, to) = ("'2026-12-31T09:00:00Z'", "'2026-12-31T11:00:00.25Z'");
    let query = example("grafana/orders-per-hour.sql")
        .replace("$__timeFrom()", from)
        .replace("$__timeTo()", to);
    assert_eq!(
        raw.query(&query),
        "T time:20,metric:25,orders:20|D 1798707600,tea,2|D 1798711200,tea,1|C SELECT 2|Z I"
    );

    // `$__timeFilter(placed)` would select none of them.
    assert_eq!(
        raw.query(&format!("SELECT * FROM orders WHERE placed BETWEEN {from} AND {to}")),
        "E 0A000|Z I"
    );
    assert!(raw.error.contains("datetime("), "{}", raw.error);
}
