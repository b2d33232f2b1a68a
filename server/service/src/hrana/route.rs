//! Matches request paths to Hrana endpoints.
//!
//! Some drivers append their path to the database URL as text, and others resolve it as a relative
//! reference. Trailing and repeated slashes are therefore ignored.

use std::borrow::Cow;

use axum::http::{Method, Request, header};
use percent_encoding::percent_decode_str;

/// The operation that a libSQL driver selects with the method and path of its request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Endpoint {
    /// `GET v1`, `v2` or `v3`: checks whether the version is supported. `GET health`: checks whether
    /// the server runs.
    Probe,
    /// `POST v1/execute`: runs one statement.
    Execute,
    /// `POST v1/batch`: runs a batch of statements.
    Batch,
    /// `POST v2/pipeline` and `v3/pipeline`.
    Pipeline { is_version_3: bool },
    /// `POST v3/cursor`: runs a batch, and returns its results as a sequence of entries.
    Cursor,
    /// `POST` to the URL of the database itself: sqld's first HTTP API.
    Statements,
    /// `GET version`: reports the server's version.
    Version,
    /// A WebSocket handshake at the URL of the database itself.
    WebSocket,
    /// A request of an embedded replica, which is refused.
    Replica,
}

/// How a path selects the database.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum DatabaseSelector {
    /// The path starts with `/db/{db}`, which names the database.
    Named(String),
    /// The path names no database.
    Default,
    /// The driver resolved its path against `http://host/db/NAME` without a trailing slash, which
    /// dropped the name. Such a request is refused, because it could be meant for any database.
    NameDropped {
        /// The database for which the HTTP API uses the same path.
        shadow: Option<String>,
    },
}

/// Returns the route of a request, or `None` if it is not a Hrana request.
pub(crate) fn match_route<B>(request: &Request<B>) -> Option<HranaRoute> {
    let parts = segments(request.uri().path());
    match request.headers().get(header::UPGRADE) {
        Some(protocol) if protocol.as_bytes().eq_ignore_ascii_case(b"websocket") => {
            parse_database_url(&parts, Endpoint::WebSocket)
        }
        _ if request.method() == Method::POST => {
            parse_database_url(&parts, Endpoint::Statements).or_else(|| parse_route(&parts))
        }
        _ => parse_route(&parts),
    }
}

/// Matches the URL of a database itself.
fn parse_database_url(parts: &[&str], endpoint: Endpoint) -> Option<HranaRoute> {
    let selector = match parts {
        [] => DatabaseSelector::Default,
        ["db", name] => named_database(name),
        _ => return None,
    };
    Some(HranaRoute { selector, endpoint })
}

fn segments(path: &str) -> Vec<&str> {
    // Searching for a set of characters is cheaper for short segments.
    path.split(['/']).filter(|part| !part.is_empty()).collect()
}

fn named_database(segment: &str) -> DatabaseSelector {
    let name = percent_decode_str(segment).decode_utf8().unwrap_or(Cow::Borrowed(segment));
    DatabaseSelector::Named(name.into_owned())
}

fn parse_route(parts: &[&str]) -> Option<HranaRoute> {
    if let ["db", version, rest @ ..] = parts
        && let Some(route) = parse_without_name(version, rest)
    {
        return Some(route);
    }
    let (selector, rest) = match parts {
        ["db", name, rest @ ..] => (named_database(name), rest),
        rest => (DatabaseSelector::Default, rest),
    };
    Some(HranaRoute { selector, endpoint: endpoint(rest)? })
}

/// Matches `/db/VERSION/…`, where a version takes the place of the database name.
fn parse_without_name(version: &str, rest: &[&str]) -> Option<HranaRoute> {
    let json_version = version.strip_suffix("-protobuf").unwrap_or(version);
    if !matches!(json_version, "v1" | "v2" | "v3") {
        return None;
    }
    let endpoint = endpoint(&[&[json_version], rest].concat())?;
    let is_ambiguous = matches!(endpoint, Endpoint::Probe | Endpoint::Execute);
    let shadow = is_ambiguous.then(|| version.to_owned());
    Some(HranaRoute { selector: DatabaseSelector::NameDropped { shadow }, endpoint })
}

/// A parsed Hrana path.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct HranaRoute {
    pub(super) selector: DatabaseSelector,
    pub(super) endpoint: Endpoint,
}

impl HranaRoute {
    /// The database whose HTTP API has the same path, and takes precedence if it exists.
    pub(crate) fn shadowed_by(&self) -> Option<&str> {
        match &self.selector {
            DatabaseSelector::NameDropped { shadow } => shadow.as_deref(),
            DatabaseSelector::Named(_) | DatabaseSelector::Default => None,
        }
    }
}

fn endpoint(parts: &[&str]) -> Option<Endpoint> {
    match parts {
        ["v1" | "v2" | "v3" | "health"] => Some(Endpoint::Probe),
        ["v1", "execute"] => Some(Endpoint::Execute),
        ["v1", "batch"] => Some(Endpoint::Batch),
        [version @ ("v2" | "v3"), "pipeline"] => {
            Some(Endpoint::Pipeline { is_version_3: *version == "v3" })
        }
        ["v3", "cursor"] => Some(Endpoint::Cursor),
        ["version"] => Some(Endpoint::Version),
        ["info"] | ["wal_log.ReplicationLog" | "proxy.Proxy", _] => Some(Endpoint::Replica),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trailing_and_repeated_slashes_are_ignored() {
        use DatabaseSelector::{Default, NameDropped};
        let dropped = |shadow: Option<&str>| NameDropped { shadow: shadow.map(str::to_owned) };
        let named = |name: &str| DatabaseSelector::Named(name.to_owned());
        let pipeline = |is_version_3| Endpoint::Pipeline { is_version_3 };
        for (path, selector, endpoint) in [
            ("/db/demo/v2/pipeline", named("demo"), pipeline(false)),
            ("/db/demo//v3/pipeline", named("demo"), pipeline(true)),
            ("//db//demo//v3//cursor//", named("demo"), Endpoint::Cursor),
            ("/db/demo/v1/execute/", named("demo"), Endpoint::Execute),
            ("/db/d%65mo/v1/batch", named("demo"), Endpoint::Batch),
            ("/db/demo/v2", named("demo"), Endpoint::Probe),
            ("/health", Default, Endpoint::Probe),
            ("/db/demo/health", named("demo"), Endpoint::Probe),
            ("/v3/", Default, Endpoint::Probe),
            ("/v2/pipeline", Default, pipeline(false)),
            ("/db/v2/pipeline", dropped(None), pipeline(false)),
            ("/db/v3-protobuf/cursor", dropped(None), Endpoint::Cursor),
            ("/db/v1/execute", dropped(Some("v1")), Endpoint::Execute),
            ("/db/v2", dropped(Some("v2")), Endpoint::Probe),
            ("/db/v2/v3", named("v2"), Endpoint::Probe),
            ("/db/v2/v2/pipeline", named("v2"), pipeline(false)),
        ] {
            assert_eq!(
                parse_route(&segments(path)),
                Some(HranaRoute { selector, endpoint }),
                "{path}"
            );
        }
    }

    #[test]
    fn other_paths_do_not_match() {
        let other_routes =
            ["/", "", "/db", "/db/demo", "/db/info", "/db/v2/query", "/db/v2/execute", "/status"];
        let unknown_endpoints = ["/v4", "/v2/cursor", "/v1/pipeline", "/v3-protobuf"];
        let extra_segments = ["/v2/pipeline/x", "/demo/v2/pipeline", "/db/a/b/v2/pipeline"];
        for path in [&other_routes[..], &unknown_endpoints, &extra_segments].concat() {
            assert_eq!(parse_route(&segments(path)), None, "{path}");
        }
    }
}
