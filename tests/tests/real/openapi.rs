//! The OpenAPI description matches the methods, roles, requests and responses of a real node.

use quorate_tests::{
    CheckOutput as _, Lab, add_token, add_user_with_token, await_copies_online, tool_path,
    with_user,
};

#[test]
fn every_described_operation_works_as_described() {
    let lab = Lab::loopback();
    let (nodes, writer) = with_user(&lab, 1);
    let admin = add_token(&nodes[0], "root", "openapi");
    let reader = add_user_with_token(&nodes[0], "viewer", "reader");
    await_copies_online(&nodes);
    let script = lab.file("openapi.py", include_str!("openapi.py"));
    let url = format!("http://{}", nodes[0].http().unwrap());
    lab.run_program(1, &tool_path("python"), &[&script, &url, &reader, &writer, &admin])
        .assert(0, &["all done"]);
}
