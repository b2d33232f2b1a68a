//! The end of a connection whose client does not take what it is sent.
//!
//! A client that asks on and on and reads no answer costs nothing but a place, and all places together are
//! the port: the time for a request's head does not run while an answer is on its way.

use std::pin::Pin;
use std::time::Duration;

use tokio::io::AsyncWrite;
use tokio_io_timeout::TimeoutWriter;

/// Who takes nothing for so long, while something is on its way to him, is let go; as on the port for
/// Quorate's own clients.
pub(crate) const UNREAD_MAX_WAIT: Duration = Duration::from_secs(15);

/// A connection on which a write fails that gets nowhere for so long. Whoever reads slowly is served on.
pub(super) type Unread<S> = Pin<Box<TimeoutWriter<S>>>;

/// Wraps `stream` so that a write fails after `max_wait` without progress.
pub(super) fn with_write_timeout<S: AsyncWrite>(stream: S, max_wait: Duration) -> Unread<S> {
    let mut stream = TimeoutWriter::new(stream);
    stream.set_timeout(Some(max_wait));
    Box::pin(stream)
}

#[cfg(test)]
mod tests {
    use std::io;

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[tokio::test]
    async fn whoever_reads_slowly_is_served_and_whoever_reads_nothing_is_not() {
        let max_wait = Duration::from_secs(1);
        let (near, mut far) = tokio::io::duplex(10);
        let mut near = with_write_timeout(near, max_wait);
        let reading = tokio::spawn(async move {
            for _ in 0..8 {
                tokio::time::sleep(max_wait / 4).await;
                far.read_exact(&mut [0; 10]).await.unwrap();
            }
            far
        });
        near.write_all(&[7; 80]).await.unwrap();
        let _far = reading.await.unwrap();
        let error = near.write_all(&[7; 80]).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }
}
