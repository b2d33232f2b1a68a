//! The middleware that lets a request reach its route only if the client has the right to use that route.

use axum::extract::rejection::PathRejection;
use axum::extract::{Path, Request, State};
use axum::http::{Method, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use quorate_node::configuration::UserRole;
use quorate_node::sql::RequestError;

use super::reauthorize::ReauthorizingBody;
use super::routes::sql::shard_error_response;
use super::{App, access_unconfirmed};
use crate::auth::errors::{AuthError, auth_error_response};
use crate::auth::{Need, Peer, authenticate};

/// The access that a route requires, given the database in its path.
pub(crate) type RouteNeed = for<'a> fn(&'a str) -> Need<'a>;

/// Middleware that rejects requests without the access that `route` requires.
pub(crate) async fn guard(
    State((app, route)): State<(App, RouteNeed)>,
    database: Result<Path<String>, PathRejection>,
    mut request: Request,
    next: Next,
) -> Response {
    // The listener sets this on every request. Fail closed if it is missing.
    let Some(peer) = request.extensions().get::<Peer>().cloned() else {
        return auth_error_response(&AuthError::NotLocal);
    };
    let principal = match authenticate(&app.auth, &peer, request.headers()).await {
        Ok(principal) => principal,
        Err(rejection) => return rejection.into_response(),
    };
    // Only a role on the whole cluster covers the empty name.
    let database = database.map(|Path(name)| name).unwrap_or_default();
    let need = route(&database);
    let (method, uri) = (request.method(), request.uri());
    let describe = || format!("{method} {uri}");
    match (app.auth.authorize(&principal, need, describe), need) {
        // The path says what these do. The other administrative routes log their bodies.
        (Ok(()), Need::Database(_, UserRole::Admin)) => {
            app.auth.audit.action(&principal, "database operation requested", describe());
        }
        (Ok(()), Need::Admin | Need::SomeAdmin) if app.may_have_missed_revocation(&principal) => {
            return access_unconfirmed();
        }
        (Ok(()), _) => {}
        // The SQL routes have a more detailed format for a missing database.
        (Err(rejection), Need::Database(_, UserRole::Reader | UserRole::Writer))
            if rejection.status == StatusCode::NOT_FOUND =>
        {
            return shard_error_response(&app, &RequestError::unknown_database(&database));
        }
        (Err(rejection), _) => return rejection.into_response(),
    }
    // The long responses for other roles check for themselves, so that they can report why they end.
    let is_download = need.role() == UserRole::Admin && method == Method::GET;
    request.extensions_mut().insert(principal.clone());
    let is_allowed = move || app.auth.check(&principal, route(&database)).is_ok();
    let request = request.map(|body| ReauthorizingBody::wrap(body, is_allowed.clone()));
    let response = next.run(request).await;
    if is_download {
        response.map(|body| ReauthorizingBody::wrap(body, is_allowed))
    } else {
        response
    }
}
