//! Repeats the authorization check for each part of a body, and at its end.
//!
//! An upload or a download can take hours, and the client's access may be revoked in the meantime.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use axum::BoxError;
use axum::body::{Body, Bytes, HttpBody};
use hyper::body::{Frame, SizeHint};

/// A body that fails as soon as its client is no longer authorized.
pub(crate) struct ReauthorizingBody<F> {
    body: Body,
    is_authorized: F,
}

impl<F: Fn() -> bool + Send + Unpin + 'static> ReauthorizingBody<F> {
    /// Wraps `body`, unless it is already complete.
    pub(crate) fn wrap(body: Body, is_authorized: F) -> Body {
        if body.is_end_stream() { body } else { Body::new(Self { body, is_authorized }) }
    }
}

impl<F: Fn() -> bool + Unpin> HttpBody for ReauthorizingBody<F> {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        if !(self.is_authorized)() {
            let error = "permission denied: access was revoked during the transfer";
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
        for keeps_access in [true, false] {
            let is_authorized = Arc::new(AtomicBool::new(true));
            let flag = Arc::clone(&is_authorized);
            let mut body =
                ReauthorizingBody::wrap(Body::from("all"), move || flag.load(Ordering::Relaxed));
            let first = body.frame().await.unwrap().unwrap().into_data().unwrap();
            assert_eq!(first, "all");
            is_authorized.store(keeps_access, Ordering::Relaxed);
            assert_eq!(body.collect().await.is_ok(), keeps_access);
        }
    }
}
