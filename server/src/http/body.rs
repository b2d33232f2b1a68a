//! JSON body extractors whose rejections use the API's error format.

use axum::Json;
use axum::body::Bytes;
use axum::extract::rejection::JsonRejection;
use axum::extract::{FromRequest, Request};
use axum::response::Response;
use serde::de::DeserializeOwned;

use super::error_response;

/// A required JSON body.
pub(crate) struct JsonBody<T>(pub(super) T);

/// An optional JSON body.
pub(crate) struct JsonBodyOrDefault<T>(pub(super) T);

impl<S: Send + Sync, T: DeserializeOwned> FromRequest<S> for JsonBody<T> {
    type Rejection = Response;

    async fn from_request(request: Request, state: &S) -> Result<Self, Response> {
        let parsed = <Json<T> as FromRequest<S>>::from_request(request, state).await;
        parsed.map(|Json(body)| Self(body)).map_err(|rejection| rejection_response(&rejection))
    }
}

impl<S: Send + Sync, T: DeserializeOwned + Default> FromRequest<S> for JsonBodyOrDefault<T> {
    type Rejection = Response;

    async fn from_request(request: Request, state: &S) -> Result<Self, Response> {
        // Axum's optional extractor would ignore a body that lacks a content type.
        let parsed = match Bytes::from_request(request, state).await {
            Ok(bytes) if bytes.is_empty() => Ok(T::default()),
            Ok(bytes) => Json::from_bytes(&bytes).map(|Json(body)| body),
            Err(rejection) => Err(rejection.into()),
        };
        parsed.map(Self).map_err(|rejection| rejection_response(&rejection))
    }
}

pub(crate) fn rejection_response(rejection: &JsonRejection) -> Response {
    error_response(rejection.status(), &rejection.body_text())
}
