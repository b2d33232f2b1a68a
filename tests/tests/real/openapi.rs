//! The OpenAPI description matches the methods, roles, requests and responses of a real node.

use quorate_tests::{
    CheckOutput as _, Lab, add_token, add_user_with_token, add_writer, await_copies_online,
    tool_path, with_database_on,
};

#[test]
fn every_described_operation_works_as_described() {
    let lab = Lab::loopback();
    let store = lab.path_string("store");
    let nodes = with_database_on(&lab, lab.nodes_with(1, ["--backup-to", &store]));
    nodes[0].run_ok(&["db", "config", "demo", "--change-feed", "on", "--yes"]);
    let writer = add_writer(&nodes);
    let admin = add_token(&nodes[0], "root", "openapi");
    let reader = add_user_with_token(&nodes[0], "viewer", "reader");
    let monitor = add_user_with_token(&nodes[0], "prometheus", "monitor");
    await_copies_online(&nodes);
    let script = lab.file("openapi.py", include_str!("openapi.py"));
    let url = format!("http://{}", nodes[0].http().unwrap());
    lab.run_program(1, &tool_path("python"), &[&script, &url, &monitor, &reader, &writer, &admin])
        .assert(0, &["all done"]);
}

/// `schemathesis.toml` lists what is left out, and why.
#[test]
fn generated_requests_are_answered_as_described() {
    let lab = Lab::loopback();
    let store = lab.path_string("store");
    let nodes = with_database_on(&lab, lab.nodes_with(1, ["--backup-to", &store]));
    nodes[0].run_ok(&["db", "config", "demo", "--change-feed", "on", "--yes"]);
    add_writer(&nodes);
    await_copies_online(&nodes);
    let config = lab.file("schemathesis.toml", include_str!("schemathesis.toml"));
    let url = format!("http://{}/openapi.yaml", nodes[0].http().unwrap());
    let mut command = lab.program_command(1, &tool_path("schemathesis"));
    command
        .args(["--config-file", &config, "run", &url])
        .current_dir(lab.path(""))
        .env("TOKEN", nodes[0].admin_token());
    let output = command.env("NO_PROXY", "*").env("PYTHONHASHSEED", "0").output().unwrap();
    println!("{}", String::from_utf8_lossy(&output.stdout));
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}
