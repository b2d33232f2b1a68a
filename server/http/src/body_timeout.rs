//! Read timeout for request bodies.
//!
//! Without it, clients that stall in the middle of a request could hold every connection slot.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::BoxError;
use axum::body::Bytes;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use tokio::time::Sleep;

/// A body that fails if no data arrives for `max_wait`. A slow but steady sender is not affected.
pub struct BodyReadTimeout<B = Incoming> {
    body: B,
    max_wait: Duration,
    /// Timer, started by the first pending read after the last data.
    timer: Option<Pin<Box<Sleep>>>,
    was_polled: bool,
}

impl<B> BodyReadTimeout<B> {
    pub(crate) fn new(body: B, max_wait: Duration) -> Self {
        Self { body, max_wait, timer: None, was_polled: false }
    }
}

impl<B: Body<Data = Bytes> + Unpin> Body for BodyReadTimeout<B>
where
    B::Error: Into<BoxError>,
{
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        if let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(context) {
            self.timer = None;
            return Poll::Ready(frame.map(|frame| frame.map_err(Into::into)));
        }
        if !std::mem::replace(&mut self.was_polled, true) {
            // hyper delivers a body only after the first poll, even if it came with the headers.
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        let max_wait = self.max_wait;
        let timer = self.timer.get_or_insert_with(|| Box::pin(tokio::time::sleep(max_wait)));
        ready!(timer.as_mut().poll(context));
        let timed_out =
            io::Error::new(io::ErrorKind::TimedOut, "timed out reading the request body");
        Poll::Ready(Some(Err(timed_out.into())))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use futures_util::stream;
    use http_body_util::{BodyExt as _, StreamBody};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn slow_body_succeeds_and_stalled_body_times_out() {
        let max_wait = Duration::from_secs(1);
        let parts = |last: Duration| {
            let part = move |index: u32| async move {
                let pause = if index == 7 { last } else { max_wait / 4 };
                tokio::time::sleep(pause).await;
                (index < 8).then(|| {
                    let part = Frame::data(Bytes::from_static(b"part"));
                    (Ok::<_, Infallible>(part), index + 1)
                })
            };
            BodyReadTimeout::new(StreamBody::new(Box::pin(stream::unfold(0, part))), max_wait)
        };
        let collected = parts(max_wait / 4).collect().await.unwrap();
        assert_eq!(collected.to_bytes().len(), 32);
        let error = parts(max_wait * 60).collect().await.unwrap_err();
        assert!(error.to_string().contains("timed out reading"), "{error}");
    }
}
