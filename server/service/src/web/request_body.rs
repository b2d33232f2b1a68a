//! Reads and parses the bodies of SQL requests, which may be hundreds of megabytes long.
//!
//! Bodies count against the [memory budget](crate::admission). Large ones are parsed on a blocking
//! thread, so that they do not delay other requests or heartbeats.

use std::sync::LazyLock;

use axum::Json;
use axum::body::{Body, Bytes, HttpBody};
use axum::extract::{FromRequest, Request};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use http_body_util::BodyExt as _;
use quorate_node::budget::{Overloaded, Reservation, SMALL_BYTES_MAX, TINY_BYTES_MAX};
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::json;
use thiserror::Error;
use tokio::sync::Semaphore;

use super::body::{Object, rejection_response};
use super::error_response;
use crate::admission::{
    CHECK_INTERVAL, PartialRequest, RETRY_AFTER_SECONDS, budget, request_bytes_max,
};
use crate::counted::{Allowance, Counted, Exceeded};

/// A rejected body is read and discarded up to this far beyond the limit, so that the client
/// receives the error response instead of a connection reset.
const DRAIN_BYTES_MAX: usize = 1024 * 1024 * 1024;

/// No valid request has a longer list. The margin leaves it to the specific limits to report a
/// request that is a little too long.
const LIST_LENGTH_MAX: usize = 2 * crate::api::sql::STATEMENTS_MAX;

/// The memory of the few lists of a tiny request, with their spare capacity.
const ESSENTIAL_BYTES_MAX: usize = 4 * TINY_BYTES_MAX;

/// Why a body was rejected.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub(crate) enum BodyError {
    #[error("incomplete request body; no changes were made")]
    Incomplete,
    #[error(
        "request is longer than {} bytes; split it or raise --max-request-size. No changes were \
         made",
        request_bytes_max()
    )]
    TooLarge,
    #[error(
        "request has too many values: a list may have {LIST_LENGTH_MAX}, and all together may take \
         {} bytes once they are parsed; split it or raise --max-request-size. No changes were made",
        request_bytes_max()
    )]
    TooManyValues,
    #[error(transparent)]
    Overloaded(#[from] Overloaded),
}

impl BodyError {
    pub(crate) fn status(self) -> StatusCode {
        match self {
            Self::Incomplete => StatusCode::BAD_REQUEST,
            Self::TooLarge | Self::TooManyValues => StatusCode::PAYLOAD_TOO_LARGE,
            Self::Overloaded(_) => StatusCode::SERVICE_UNAVAILABLE,
        }
    }
}

impl IntoResponse for BodyError {
    fn into_response(self) -> Response {
        let (status, message) = (self.status(), self.to_string());
        let Self::Overloaded(_) = self else { return error_response(status, &message) };
        let body = json!({ "error": message, "outcome": "nothing-done", "kind": "busy" });
        (status, [(header::RETRY_AFTER, RETRY_AFTER_SECONDS)], Json(body)).into_response()
    }
}

/// Reads a whole body. Keep the reservation until the request is answered.
///
/// A tiny body is always admitted, because it may end a transaction. The connection limit bounds
/// their number.
pub(crate) async fn read(
    mut body: impl HttpBody<Data = Bytes> + Unpin,
) -> Result<(Bytes, Reservation), BodyError> {
    let declared = body.size_hint().exact().and_then(|bytes| usize::try_from(bytes).ok());
    if let Some(bytes @ ..=TINY_BYTES_MAX) = declared {
        let body = body.collect().await.map_err(|_| BodyError::Incomplete)?;
        return Ok((body.to_bytes(), budget().charge(bytes)));
    }
    let result = read_within_budget(&mut body, declared).await;
    if matches!(result, Err(BodyError::TooLarge | BodyError::Overloaded(_))) {
        let mut discarded = 0;
        while discarded <= request_bytes_max() + DRAIN_BYTES_MAX
            && let Some(Ok(frame)) = body.frame().await
        {
            discarded += frame.data_ref().map_or(0, Bytes::len);
        }
    }
    result
}

async fn read_within_budget(
    body: &mut (impl HttpBody<Data = Bytes> + Unpin),
    declared: Option<usize>,
) -> Result<(Bytes, Reservation), BodyError> {
    if declared > Some(request_bytes_max()) {
        return Err(BodyError::TooLarge);
    }
    let mut request = PartialRequest::new(budget(), declared.unwrap_or(SMALL_BYTES_MAX));
    let mut buffer = Vec::new();
    while !request.is_too_slow() {
        let Ok(frame) = tokio::time::timeout(CHECK_INTERVAL, body.frame()).await else { continue };
        let Some(frame) = frame else { return Ok((buffer.into(), request.into_reservation())) };
        let Ok(data) = frame.map_err(|_| BodyError::Incomplete)?.into_data() else { continue };
        let length = buffer.len() + data.len();
        if length > request_bytes_max() {
            return Err(BodyError::TooLarge);
        }
        if length > TINY_BYTES_MAX {
            request.grow_to(length)?;
        }
        buffer.extend_from_slice(&data);
    }
    Err(Overloaded.into())
}

/// Calls `parse`, which deserializes JSON as a [`Counted`] value. Also returns the memory of its lists.
pub(crate) fn count<T>(parse: impl FnOnce() -> T) -> Result<(T, usize), BodyError> {
    let allowance = Allowance { bytes: request_bytes_max(), elements: LIST_LENGTH_MAX };
    allowance.spend(parse).map_err(|Exceeded| BodyError::TooManyValues)
}

/// Extends the reservation of a request to the memory that [`count`] has found.
pub(crate) fn reserve<T>(
    counted: Result<(T, usize), BodyError>,
    memory: &mut Reservation,
) -> Result<T, BodyError> {
    let (parsed, bytes) = counted?;
    // A request with a few values may end a transaction, and is never refused.
    if bytes > ESSENTIAL_BYTES_MAX {
        memory.grow_to(bytes)?;
    }
    Ok(parsed)
}

/// Calls `parse` on `input`, on a blocking thread if the input is large.
pub(crate) async fn parse_with<T: Send + 'static>(
    input: &Bytes,
    parse: impl FnOnce(&[u8]) -> T + Send + 'static,
) -> T {
    if input.len() <= SMALL_BYTES_MAX {
        return parse(input);
    }
    // Dozens of parsing threads would take the CPU away from heartbeats and from the log.
    static PARSERS: LazyLock<Semaphore> =
        LazyLock::new(|| Semaphore::new(quorate_system::cores().div_ceil(2)));
    let (permit, input) = (PARSERS.acquire().await, input.clone());
    let parse = move || {
        let _permit = permit;
        parse(&input)
    };
    match tokio::task::spawn_blocking(parse).await {
        Ok(parsed) => parsed,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        // The runtime is shutting down and will drop this task.
        Err(_) => std::future::pending().await,
    }
}

/// Extracts a JSON body of up to [`request_bytes_max`] bytes.
pub(crate) struct LargeJson<T>(pub(crate) T, pub(crate) Reservation);

impl<S: Send + Sync, T: DeserializeOwned + Send + 'static> FromRequest<S> for LargeJson<T> {
    type Rejection = Response;

    async fn from_request(request: Request, state: &S) -> Result<Self, Response> {
        let (parts, body) = request.into_parts();
        let (body, mut reservation) = read(body).await.map_err(BodyError::into_response)?;
        // axum checks the content type only while extracting, so give it a trivial body.
        let headers_only = Request::from_parts(parts, Body::from("null"));
        let parsed = match Json::<IgnoredAny>::from_request(headers_only, state).await {
            Ok(_) => {
                let parse = |body: &[u8]| count(|| Json::<Counted<Object<T>>>::from_bytes(body));
                let counted = parse_with(&body, parse).await;
                reserve(counted, &mut reservation).map_err(BodyError::into_response)?
            }
            Err(rejection) => Err(rejection),
        };
        parsed
            .map(|Json(Counted(Object(value)))| Self(value, reservation))
            .map_err(|e| rejection_response(&e))
    }
}
