//! The header `x-namespace`, with which libSQL drivers name a database.
//!
//! A request runs on the database that it names, or on none. One that names two is therefore refused,
//! and so is one that names a database or a shard in a way that is not understood.

use axum::http::{HeaderMap, HeaderName, Request};
use axum::response::{IntoResponse as _, Response};
use percent_encoding::percent_decode_str;

use super::errors::HranaRejection;
use super::route::DatabaseSelector;

const HEADER: HeaderName = HeaderName::from_static("x-namespace");
/// Parameters of a query string that would choose the data on which a request runs.
const SELECTING_PARAMETERS: [&str; 4] = ["db", "database", "namespace", "shard"];

/// The response to a request of any API whose path and `x-namespace` headers name different databases.
pub(crate) fn refuse_second_name<B>(request: &Request<B>) -> Option<Response> {
    let mut headers = request.headers().get_all(HEADER).iter();
    let named = headers.next()?.as_bytes();
    let mut segments = request.uri().path().split('/').filter(|part| !part.is_empty());
    let in_path = if segments.next() == Some("db") { segments.next() } else { None };
    let is_one = headers.all(|other| other == named)
        && in_path.is_none_or(|name| percent_decode_str(name).eq(named.iter().copied()));
    let message = "the path and the x-namespace header name different databases; no changes were \
                   made. Name the database in only one of them";
    (!is_one).then(|| HranaRejection::malformed(message).into_response())
}

/// The database of a Hrana request whose path has chosen `by_path`.
pub(super) fn select(
    by_path: DatabaseSelector,
    headers: &HeaderMap,
    query: Option<&str>,
) -> Result<DatabaseSelector, HranaRejection> {
    let mut keys = query.unwrap_or_default().split('&').filter_map(|pair| pair.split('=').next());
    if let Some(key) = keys.find(|key| SELECTING_PARAMETERS.contains(key)) {
        return Err(HranaRejection::malformed(format!(
            "the libSQL API has no parameter '{key}'; no changes were made. It uses the shard main \
             of the database in http://HOST:PORT/db/NAME/"
        )));
    }
    Ok(match (by_path, headers.get(HEADER)) {
        (DatabaseSelector::Default, Some(name)) => {
            DatabaseSelector::Named(String::from_utf8_lossy(name.as_bytes()).into_owned())
        }
        (by_path, _) => by_path,
    })
}
