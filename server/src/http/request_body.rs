//! Reads and parses the bodies of SQL requests, which may be hundreds of megabytes long.
//!
//! Large bodies share one memory budget, so that many clients cannot exhaust the server's memory.
//! They are parsed on a blocking thread, because the node's thread must keep sending heartbeats.

use std::sync::atomic::{AtomicUsize, Ordering};

use axum::Json;
use axum::body::{Body, Bytes, HttpBody};
use axum::extract::{FromRequest, Request};
use axum::http::StatusCode;
use axum::response::Response;
use clap::Args;
use http_body_util::BodyExt as _;
use serde::de::{DeserializeOwned, IgnoredAny};
use thiserror::Error;

use super::body::rejection_response;
use super::error_response;

/// A body of at most this many bytes is parsed in place and does not count against the budget.
pub(crate) const SMALL_BYTES_MAX: usize = 256 * 1024;
/// The budget holds this many requests of the maximum size.
const BUDGET_REQUESTS: usize = 2;
const BUDGET_BYTES_MIN: usize = 64 * 1024 * 1024;
/// A rejected body is read and discarded up to this far beyond the limit, so that the client
/// receives the error response instead of a connection reset.
const DRAIN_BYTES_MAX: usize = 1024 * 1024 * 1024;
const DEFAULT_MEGABYTES: u16 = 256;

static BYTES_MAX: AtomicUsize = AtomicUsize::new(DEFAULT_MEGABYTES as usize * 1_000_000);
/// Bytes of the budget that are in use.
static RESERVED: AtomicUsize = AtomicUsize::new(0);

/// The flag that limits the size of requests.
#[derive(Args, Debug)]
pub(crate) struct RequestSizeArgs {
    /// Maximum size of one SQL request with its parameters, in megabytes
    #[arg(long, env = "QUORATE_MAX_REQUEST_SIZE", value_name = "MB",
        default_value_t = DEFAULT_MEGABYTES, value_parser = clap::value_parser!(u16).range(1..=480))]
    max_request_size: u16,
}

impl RequestSizeArgs {
    /// Sets the limit for this process. Call before serving requests.
    pub(crate) fn apply(&self) {
        BYTES_MAX.store(usize::from(self.max_request_size) * 1_000_000, Ordering::Relaxed);
    }
}

/// Maximum size of an SQL request, in bytes.
pub(crate) fn request_bytes_max() -> usize {
    BYTES_MAX.load(Ordering::Relaxed)
}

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
    #[error("too many large requests are in progress; retry later. No changes were made")]
    Overloaded,
}

impl BodyError {
    pub(crate) fn status(self) -> StatusCode {
        match self {
            Self::Incomplete => StatusCode::BAD_REQUEST,
            Self::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            Self::Overloaded => StatusCode::SERVICE_UNAVAILABLE,
        }
    }
}

/// A share of the memory budget, which is released on drop. Keep it until the request completes.
#[derive(Default, Debug)]
pub(crate) struct Reservation {
    bytes: usize,
}

impl Reservation {
    /// Covers a body of `bytes` bytes.
    fn grow_to(&mut self, bytes: usize) -> Result<(), BodyError> {
        if bytes > request_bytes_max() {
            return Err(BodyError::TooLarge);
        }
        if bytes > SMALL_BYTES_MAX {
            let budget = BUDGET_BYTES_MIN.max(BUDGET_REQUESTS * request_bytes_max());
            let add = |used: usize| Some(used + bytes - self.bytes).filter(|sum| *sum <= budget);
            RESERVED
                .fetch_update(Ordering::Relaxed, Ordering::Relaxed, add)
                .map_err(|_| BodyError::Overloaded)?;
            self.bytes = bytes;
        }
        Ok(())
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        RESERVED.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// Reads a whole body. Memory is reserved as data arrives, so a stalled client holds only what it
/// has sent.
pub(crate) async fn read(
    mut body: impl HttpBody<Data = Bytes> + Unpin,
) -> Result<(Bytes, Reservation), BodyError> {
    let mut state = Ok((Vec::new(), Reservation::default()));
    let mut length = 0;
    while let Some(frame) = body.frame().await {
        let Ok(data) = frame.map_err(|_| BodyError::Incomplete)?.into_data() else { continue };
        length += data.len();
        if let Ok((buffer, reservation)) = &mut state {
            match reservation.grow_to(length) {
                Ok(()) => buffer.extend_from_slice(&data),
                Err(error) => state = Err(error),
            }
        } else if length > request_bytes_max() + DRAIN_BYTES_MAX {
            break;
        }
    }
    state.map(|(buffer, reservation)| (buffer.into(), reservation))
}

/// Calls `parse` on `input`, on a blocking thread if the input is large.
pub(crate) async fn parse_with<T: Send + 'static>(
    input: &Bytes,
    parse: impl FnOnce(&[u8]) -> T + Send + 'static,
) -> T {
    if input.len() <= SMALL_BYTES_MAX {
        return parse(input);
    }
    let input = input.clone();
    match tokio::task::spawn_blocking(move || parse(&input)).await {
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
        let (body, reservation) =
            read(body).await.map_err(|error| error_response(error.status(), &error.to_string()))?;
        // axum checks the content type only while extracting, so give it a trivial body.
        let headers_only = Request::from_parts(parts, Body::from("null"));
        let parsed = match Json::<IgnoredAny>::from_request(headers_only, state).await {
            Ok(_) => parse_with(&body, Json::<T>::from_bytes).await,
            Err(rejection) => Err(rejection),
        };
        parsed.map(|Json(value)| Self(value, reservation)).map_err(|e| rejection_response(&e))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_bodies_share_a_budget_and_small_ones_are_exempt() {
        let reserve = |bytes| {
            let mut reservation = Reservation::default();
            reservation.grow_to(bytes / 2)?;
            reservation.grow_to(bytes).map(|()| reservation)
        };
        let max = request_bytes_max();
        assert_eq!(reserve(max + 1).unwrap_err(), BodyError::TooLarge);
        let (first, _second) = (reserve(max).unwrap(), reserve(max).unwrap());
        assert_eq!(reserve(SMALL_BYTES_MAX + 1).unwrap_err(), BodyError::Overloaded);
        reserve(SMALL_BYTES_MAX).unwrap();
        drop(first);
        reserve(max).unwrap();
    }
}
