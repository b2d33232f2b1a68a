//! A static owner keeps its role while it is away and is never replaced.

use quorate_tests::{
    CheckOutput as _, Lab, SETTLE_TIMEOUT, await_exact_ids, eventually, ids, with_database,
};
use serde_json::json;

#[test]
fn while_the_static_owner_is_away_only_inserts_are_rejected() {
    let lab = Lab::loopback();
    let mut nodes = with_database(&lab, 3);
    nodes[0].run_ok(&["server", "set-owner", "demo", "n3"]);
    let (code, output) = nodes[0].sql("demo", "INSERT INTO t VALUES (1, 1, 1)");
    assert_eq!(code, 0, "the write must be forwarded to the owner: {output}");
    nodes[2].kill();
    for statement in [
        "INSERT INTO t VALUES (2, 2, 2)",
        "REPLACE INTO t VALUES (1, 9, 9)",
        "INSERT INTO t VALUES (1, 9, 9) ON CONFLICT DO UPDATE SET number = 9",
    ] {
        let output = eventually("the insert is rejected", SETTLE_TIMEOUT, || {
            match nodes[0].sql("demo", statement) {
                (10, output) => Ok(output),
                // The write was forwarded before the owner's failure was noticed.
                (4 | 5, output) => Err(output),
                other => panic!("{statement}: {other:?}"),
            }
        });
        assert!(output.contains("'n3' is unreachable") && output.contains("set-owner"), "{output}");
    }
    let body = json!({ "sql": "INSERT INTO t VALUES (2, 2, 2)" });
    let (code, output) = nodes[1].post("/db/demo/execute", &body).expect("a response");
    assert_eq!(
        (code, &output["kind"], &output["outcome"]),
        (503, &json!("owner-away"), &json!("nothing-done"))
    );
    nodes[1].sql("demo", "UPDATE t SET number = 5 WHERE id = 1").assert(0, &["1 row affected"]);
    eventually("`db list` shows the acting owner", SETTLE_TIMEOUT, || {
        let (_, output) = nodes[0].run(&["db", "list"]);
        let is_listed = output.contains("n3 (static, down: no inserts; acting owner n");
        if is_listed { Ok(()) } else { Err(output) }
    });
    let body = json!({ "sql": "SELECT number FROM t", "consistency": "linearizable" });
    let (code, output) = nodes[0].post("/db/demo/query", &body).expect("a response");
    assert_eq!((code, &output["results"][0]["rows"]), (200, &json!([[5]])), "{output}");
    nodes[2].start();
    eventually("the owner is back", SETTLE_TIMEOUT, || {
        match nodes[0].sql("demo", "INSERT INTO t VALUES (2, 2, 2)") {
            (0, _) => Ok(()),
            (10 | 4 | 5, output) => Err(output),
            // An earlier attempt with an unknown outcome was applied.
            (_, output) if output.contains("UNIQUE") => Ok(()),
            other => panic!("{other:?}"),
        }
    });
    await_exact_ids(&nodes, &[1, 2].into());
    assert_eq!(ids(&nodes[2]), Ok([1, 2].into()));
}
