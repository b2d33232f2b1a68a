//! `GET /openapi.yaml`: the OpenAPI description of the HTTP API.

use axum::http::header;
use axum::response::IntoResponse;

const DESCRIPTION: &str = include_str!("../../../openapi.yaml");

pub(crate) async fn serve() -> impl IntoResponse {
    ([(header::CONTENT_TYPE, "application/yaml")], DESCRIPTION)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// A system test checks the methods, roles and schemas of the described paths.
    #[tokio::test]
    async fn described_paths_are_exactly_the_routes() {
        let lines = DESCRIPTION.lines().filter(|line| line.starts_with("  /"));
        let described: BTreeSet<&str> =
            lines.map(|line| line.trim().trim_end_matches(':')).collect();
        // axum lists a router's paths only in its debug output.
        let router = format!("{:?}", crate::http::router(crate::test_support::app().0));
        let is_route = |text: &&str| text.starts_with('/') && !text.contains("fallback");
        assert_eq!(router.split('"').filter(is_route).collect::<BTreeSet<_>>(), described);
    }
}
