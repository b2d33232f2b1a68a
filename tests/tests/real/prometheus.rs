//! A real Prometheus server scrapes a cluster and evaluates the shipped alert rules.

use std::path::Path;

use quorate_tests::{
    CheckOutput as _, Lab, Process, SETTLE_TIMEOUT, add_user_with_token, add_writer, eventually,
    exchange, insert_all, tool_path, with_database_on,
};
use serde_json::{Value, json};

const ADDRESS: &str = "127.0.0.1:9090";

/// Returns the `data` of a response from Prometheus's HTTP API.
fn api(lab: &Lab, path: &str) -> Result<Value, String> {
    let path = format!("/api/v1/{path}");
    let (_, body) = lab.inside(1, || exchange(ADDRESS, "GET", &path, "", ""))?;
    // A long response has chunked encoding, in chunks that end at arbitrary places.
    let body = match body.starts_with('{') {
        true => body,
        false => body.split("\r\n").skip(1).step_by(2).collect(),
    };
    let response: Value = serde_json::from_str(&body).map_err(|_| body)?;
    Ok(response["data"].clone())
}

/// Waits until the PromQL expression `query` yields `count` series.
#[track_caller]
pub(super) fn await_series(lab: &Lab, query: &str, count: usize) {
    let encoded: String = query.bytes().map(|byte| format!("%{byte:02X}")).collect();
    eventually(query, 2 * SETTLE_TIMEOUT, || {
        let data = api(lab, &format!("query?query={encoded}"))?;
        let found = data["result"].as_array().map(Vec::len);
        if found == Some(count) { Ok(()) } else { Err(data.to_string()) }
    });
}

#[test]
fn prometheus_scrapes_three_nodes_and_raises_alerts() {
    let lab = Lab::loopback();
    let mut nodes = with_database_on(&lab, lab.nodes(3));
    add_writer(&nodes);
    let token = add_user_with_token(&nodes[0], "prometheus", "monitor");
    let rules = Path::new(env!("CARGO_MANIFEST_DIR")).join("../packaging/prometheus/alerts.yml");
    let targets = Vec::from_iter(nodes.iter().map(|node| node.http().unwrap()));
    let targets_file = lab.file("targets.json", &json!([{ "targets": targets }]).to_string());
    // JSON is valid YAML.
    let config = json!({
        "global": { "scrape_interval": "1s", "evaluation_interval": "1s" },
        "rule_files": [rules],
        "scrape_configs": [{
            "job_name": "quorate",
            "authorization": { "credentials": token },
            "file_sd_configs": [{ "files": [targets_file], "refresh_interval": "1s" }],
        }],
    });
    let mut command = lab.program_command(1, &tool_path("prometheus"));
    command.current_dir(lab.path("")).args(["--web.listen-address", ADDRESS, "--config.file"]);
    command.arg(lab.file("prometheus.yml", &config.to_string()));
    let _prometheus = Process::spawn_logged(&mut command, &lab.path("prometheus.log"));

    insert_all(&nodes[1], 0..10);
    nodes[2].sql("demo", "SELECT * FROM missing").assert(1, &["no such table"]);
    for (query, count) in [
        ("up == 1", 3),
        ("quorate_request_duration_seconds_count{kind='write'} >= 10", 1),
        ("quorate_request_errors_total{code='SQLITE_ERROR'} >= 1", 1),
        ("sum(quorate_commit_duration_seconds_count) >= 10", 1),
        ("histogram_quantile(0.5, quorate_fsync_duration_seconds_bucket) > 0", 3),
        ("quorate_database_size_bytes{database='demo'} >= 4096", 3),
        ("quorate_database_apply_lag_entries{database='demo'} == 0", 3),
        ("quorate_database_replication_lag_entries{database='demo'} == 0", 1),
        ("quorate_owner_elections_total >= 1 and quorate_copies == 1", 3),
        ("quorate_disk_free_bytes < quorate_disk_size_bytes", 3),
    ] {
        await_series(&lab, query, count);
    }
    let shipped = std::fs::read_to_string(&rules).unwrap().matches("- alert:").count();
    eventually("every rule has been evaluated", SETTLE_TIMEOUT, || {
        let groups = api(&lab, "rules")?;
        let rules = groups["groups"][0]["rules"].as_array().into_iter().flatten();
        let healthy = rules.filter(|rule| rule["health"] == "ok").count();
        if healthy == shipped { Ok(()) } else { Err(groups.to_string()) }
    });

    nodes[1].kill();
    await_series(&lab, "ALERTS{alertname='QuorateNodeDown'}", 1);
    await_series(&lab, "ALERTS{severity='critical'}", 0);
    nodes[2].kill();
    await_series(&lab, "ALERTS{alertname='QuorateNodeDown'}", 2);
    await_series(
        &lab,
        "ALERTS{alertname='QuorateCritical',code='no_quorum',severity='critical'}",
        1,
    );

    // The conditions vanish with the last node, and `up` with the targets.
    nodes[0].kill();
    await_series(&lab, "quorate_conditions", 0);
    await_series(&lab, "ALERTS{alertname='QuorateDown',severity='critical'}", 1);
    std::fs::write(&targets_file, "[]").unwrap();
    await_series(&lab, "up", 0);
    await_series(&lab, "ALERTS{alertname='QuorateAbsent',severity='critical'}", 1);
}

#[test]
fn slow_query_log_shows_statements_without_their_values() {
    let lab = Lab::loopback();
    let nodes = with_database_on(&lab, lab.nodes_with(1, ["--slow-query-ms", "1"]));
    let sql = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 200000) \
               SELECT count(*) FROM n WHERE i NOT IN (?, 'secret literal')";
    let body = json!({ "sql": sql, "args": ["secret parameter"] });
    nodes[0].post_ok("/db/demo/query", &body).unwrap();
    nodes[0].await_log("WHERE i NOT IN (?, ?)", SETTLE_TIMEOUT);
    assert!(!nodes[0].log().contains("secret"), "{}", nodes[0].log());
}
