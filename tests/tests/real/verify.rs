//! `quorate verify`: comparing the content of all copies.

use quorate_tests::{
    CheckOutput as _, Lab, Node, Running, SETTLE_TIMEOUT, eventually, under_load, with_database,
};
use serde_json::{Value, json};

fn verify(node: &Node, args: &[&str]) -> (i32, String) {
    node.run(&[&["verify", "demo"], args].concat())
}

#[test]
fn verify_compares_at_one_lsn_under_load_and_detects_a_modified_copy() {
    let lab = Lab::loopback();
    let mut nodes = with_database(&lab, 3);
    let write = |_, running: Running<'_>| {
        let mut writes = 0;
        while running() {
            let body = json!({ "sql": "INSERT INTO t (number) VALUES (?)", "args": [writes] });
            nodes[1].post_ok("/db/demo/execute", &body).unwrap();
            writes += 1;
        }
        writes
    };
    let writes = under_load(1, write, || {
        let mut lsns = Vec::new();
        for index in [0, 1, 2, 0, 1] {
            let output = verify(&nodes[index], &["--json"]).assert(0, &[]);
            let report: Value = serde_json::from_str(&output).expect("JSON");
            assert_eq!(report[0]["equal"], true, "{output}");
            let copies = report[0]["copies"].as_object().expect("copies").clone();
            assert_eq!(copies.len(), 3, "{output}");
            assert!(copies.values().all(|copy| copy["hash"] == copies["n1"]["hash"]), "{output}");
            assert!(copies.values().all(|copy| copy["lsn"] == copies["n1"]["lsn"]), "{output}");
            assert_eq!(copies["n1"]["agrees_with"], json!(["n2", "n3"]), "{output}");
            lsns.push(copies["n1"]["lsn"].as_u64().expect("a number"));
        }
        assert!(
            lsns.windows(2).all(|pair| pair[0] < pair[1]),
            "the verified LSN must advance: {lsns:?}"
        );
    })[0];
    assert!(writes > 5, "{writes}");
    let (code, output) = verify(&nodes[0], &["--shard", "main"]);
    assert_eq!((code, output.matches(" equal").count()), (0, 3), "{output}");

    // Modify one copy while its node is down.
    nodes[2].kill();
    let files = nodes[2].copy_dirs().into_iter().map(|dir| dir.join("copy.sqlite"));
    for file in files.filter(|file| file.exists()) {
        quorate_tests::edit_copy(file, "UPDATE t SET number = -1 WHERE id = 1");
    }
    let away = eventually("verify reports the missing copy", SETTLE_TIMEOUT, || {
        verify(&nodes[0], &[]).check(11, &[])
    });
    assert!(away.contains("no answer") && away.contains("demo/main"), "{away}");
    nodes[2].start();
    let output =
        eventually("all copies respond", SETTLE_TIMEOUT, || match verify(&nodes[0], &[]) {
            (code, output) if !output.contains("no answer") => Ok((code, output)),
            other => Err(format!("{other:?}")),
        });
    if output.0 == 0 {
        // An earlier comparison has already had the copy replaced.
        assert!(nodes.iter().any(|node| node.log().contains(r#"outvoted="n3""#)), "{output:?}");
    } else {
        assert_eq!(output.0, 11, "{output:?}");
        let line = |name: &str| {
            output.1.lines().find(|line| line.contains(name)).expect("the server's line")
        };
        assert!(line(" n3 ").contains("DIFFERENT"), "{}", output.1);
        assert!(line(" n1 ").contains("equal") && line(" n2 ").contains("equal"), "{}", output.1);
    }
    let (code, output) = nodes[0].sql("demo", "INSERT INTO t (number) VALUES (0)");
    assert_eq!(code, 0, "writes must still work: {output}");

    for (args, expected, part) in [
        (&["verify", "nothing"][..], 1, "there is no database 'nothing'"),
        (&["verify", "demo/nothing"], 1, "has no shard 'nothing'"),
        (&["verify", "de.mo"], 2, "invalid database name"),
    ] {
        nodes[0].run(args).assert(expected, &[part]);
    }
}
