//! Repeats the authorization check when a request body has been fully received.
//!
//! An upload can take hours, and the sender's access may be revoked in the meantime.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use axum::BoxError;
use axum::body::{Body, Bytes, HttpBody};
use hyper::body::{Frame, SizeHint};

/// A request body that fails at its end if the sender is no longer authorized.
pub(super) struct Judged<F> {
    body: Body,
    may: F,
}

impl<F: Fn() -> bool + Send + Unpin + 'static> Judged<F> {
    /// Wraps `body`, unless it is already complete.
    pub(super) fn wrap(body: Body, may: F) -> Body {
        if body.is_end_stream() { body } else { Body::new(Self { body, may }) }
    }
}

impl<F: Fn() -> bool + Unpin> HttpBody for Judged<F> {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        if frame.is_none() && !(self.may)() {
            let error =
                "permission denied: access was revoked while the request was being received";
            return Poll::Ready(Some(Err(error.into())));
        }
        Poll::Ready(frame.map(|frame| frame.map_err(Into::into)))
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};

    use http_body_util::BodyExt as _;

    use super::*;

    #[tokio::test]
    async fn body_fails_if_access_is_revoked_during_upload() {
        for stays in [true, false] {
            let may = Arc::new(AtomicBool::new(true));
            let asks = Arc::clone(&may);
            let mut body = Judged::wrap(Body::from("all"), move || asks.load(Ordering::Relaxed));
            let first = body.frame().await.unwrap().unwrap().into_data().unwrap();
            assert_eq!(first, "all");
            may.store(stays, Ordering::Relaxed);
            assert_eq!(body.collect().await.is_ok(), stays);
        }
    }
}
