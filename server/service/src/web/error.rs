//! The error responses of the API: a status, a stable `kind` and a message.

use axum::Json;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use quorate_node::configuration::{HostRejection, Rejection};
use quorate_node::{ClusterError, CommandError};
use serde_json::json;

use crate::advice;

use super::BODY_BYTES_MAX;

/// A request that has failed.
#[derive(Debug)]
pub(crate) struct ApiError {
    pub(crate) status: StatusCode,
    pub(crate) kind: &'static str,
    pub(crate) message: String,
}

impl ApiError {
    /// An error with the general kind of its status.
    pub(crate) fn new(status: StatusCode, message: impl ToString) -> Self {
        let kind = match status.as_u16() {
            401 => "not-let-in",
            403 => "denied",
            404 => "not-found",
            409 => "conflict",
            413 => "too-large",
            429 => "busy",
            503 => "unavailable",
            504 => "outcome-unknown",
            507 => "disk-full",
            500.. => "internal",
            _ => "invalid",
        };
        Self { status, kind, message: message.to_string() }
    }

    /// A request that no cluster would accept.
    pub(crate) fn invalid(message: impl ToString) -> Self {
        Self::new(StatusCode::BAD_REQUEST, message)
    }

    /// A request that the state of the cluster does not allow.
    pub(crate) fn conflict(message: impl ToString) -> Self {
        Self::new(StatusCode::CONFLICT, message)
    }

    pub(crate) fn of_kind(self, kind: &'static str) -> Self {
        Self { kind, ..self }
    }
}

impl From<Rejection> for ApiError {
    fn from(rejection: Rejection) -> Self {
        use HostRejection as H;
        use Rejection as R;
        let message = advice::rejection(&rejection);
        let missing = |message| Self::new(StatusCode::NOT_FOUND, message);
        if let Some(own) = HostRejection::of(&rejection) {
            return match own {
                H::BadUserName { .. }
                | H::BadOrigin { .. }
                | H::BadPattern { .. }
                | H::BadPasswordHash { .. } => Self::invalid(message),
                H::UnknownUser { .. }
                | H::UnknownGrant { .. }
                | H::UnknownToken { .. }
                | H::UnknownKey { .. } => missing(message),
                H::UserExists { .. } | H::TokenExists { .. } | H::KeyExists { .. } => {
                    Self::conflict(message).of_kind("exists")
                }
                _ => Self::conflict(message),
            };
        }
        match rejection {
            R::BadName { .. }
            | R::BadDatabaseName { .. }
            | R::BadShardName { .. }
            | R::BadZoneName { .. } => Self::invalid(message),
            R::UnknownDatabase { .. } => missing(message).of_kind("unknown-database"),
            R::UnknownShard { .. } | R::UnknownLog { .. } => {
                missing(message).of_kind("unknown-shard")
            }
            R::UnknownServer { .. } | R::NoCopy { .. } => missing(message),
            R::DatabaseExists { .. } => Self::conflict(message).of_kind("exists"),
            _ => Self::conflict(message),
        }
    }
}

impl From<HostRejection> for ApiError {
    fn from(rejection: HostRejection) -> Self {
        Rejection::from(rejection).into()
    }
}

impl From<ClusterError> for ApiError {
    fn from(error: ClusterError) -> Self {
        let message = advice::cluster_error(&error);
        let unavailable = Self::new(StatusCode::SERVICE_UNAVAILABLE, &message);
        match error {
            ClusterError::Refused(rejection) => rejection.into(),
            ClusterError::Merge(_) => Self::conflict(message),
            ClusterError::NoQuorum(_) => unavailable.of_kind("no-quorum"),
            ClusterError::Busy => unavailable.of_kind("busy"),
            ClusterError::NotMember { .. } | ClusterError::Stopping => unavailable,
            ClusterError::OutcomeUnknown => Self::new(StatusCode::GATEWAY_TIMEOUT, message),
        }
    }
}

impl From<CommandError> for ApiError {
    fn from(error: CommandError) -> Self {
        match error {
            CommandError::Cluster(error) => error.into(),
            other => Self::new(StatusCode::SERVICE_UNAVAILABLE, other),
        }
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        (self.status, Json(json!({ "error": self.message, "kind": self.kind }))).into_response()
    }
}

impl From<ApiError> for Response {
    fn from(error: ApiError) -> Self {
        error.into_response()
    }
}

/// Gives the same form to axum's own rejections of a method, a path or a query.
pub(crate) async fn as_json(response: Response) -> Response {
    let (status, media_type) = (response.status(), response.headers().get(header::CONTENT_TYPE));
    if !status.is_client_error() || media_type.is_some_and(|it| it == "application/json") {
        return response;
    }
    let text = axum::body::to_bytes(response.into_body(), BODY_BYTES_MAX).await.unwrap_or_default();
    match text.is_empty() {
        true => ApiError::new(status, status.canonical_reason().unwrap_or_default()).into(),
        false => ApiError::new(status, String::from_utf8_lossy(&text)).into(),
    }
}
