//! The OpenAPI description of the HTTP API.

use std::collections::BTreeSet;

/// A system test checks the methods, roles and schemas of the described paths.
#[tokio::test]
async fn described_paths_are_exactly_the_routes() {
    let lines = include_str!("../openapi.yaml").lines().filter(|line| line.starts_with("  /"));
    let described = BTreeSet::from_iter(lines.map(|line| line.trim().trim_end_matches(':')));
    let data = tempfile::tempdir().unwrap();
    let routes = quorate_service::http::route_paths(data.path()).unwrap();
    assert_eq!(BTreeSet::from_iter(routes.iter().map(String::as_str)), described);
}
