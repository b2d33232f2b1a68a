//! `GET /db/{db}/changes`. See [`crate::changes`].

use axum::Extension;
use axum::extract::rejection::QueryRejection;
use axum::extract::{Path, Query, State};
use axum::http::HeaderMap;
use axum::response::Response;

use crate::auth::Principal;
use crate::changes::{self, ChangesParams};
use crate::gateway::Backend;
use crate::http::App;

pub(crate) async fn serve(
    State(app): State<App>,
    Extension(principal): Extension<Principal>,
    Path(database): Path<String>,
    params: Result<Query<ChangesParams>, QueryRejection>,
    headers: HeaderMap,
) -> Response {
    let backend = Backend::Node(app.node.clone(), principal);
    changes::serve((backend, &app.feeds, &app.shutdown), database, params, &headers).await
}
