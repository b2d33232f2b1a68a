//! Write timeout for HTTP connections.
//!
//! Without it, clients that never read their responses could hold every connection slot, because
//! the header timeout does not run while a response is being sent.

use std::pin::Pin;
use std::time::Duration;

use tokio::io::AsyncWrite;
use tokio_io_timeout::TimeoutWriter;

/// A client that reads nothing for this long while data is pending is disconnected. Also used on
/// the client port.
pub(crate) const WRITE_TIMEOUT: Duration = Duration::from_secs(15);

/// A stream whose writes fail after `max_wait` without progress. A slow but steady reader is not
/// affected.
pub(crate) type WriteTimeout<S> = Pin<Box<TimeoutWriter<S>>>;

/// Wraps `stream` so that a write fails after `max_wait` without progress.
pub(crate) fn with_write_timeout<S: AsyncWrite>(stream: S, max_wait: Duration) -> WriteTimeout<S> {
    let mut stream = TimeoutWriter::new(stream);
    stream.set_timeout(Some(max_wait));
    Box::pin(stream)
}

#[cfg(test)]
mod tests {
    use std::io;

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn slow_reader_succeeds_and_stalled_reader_times_out() {
        let max_wait = Duration::from_secs(1);
        let (server, mut client) = tokio::io::duplex(10);
        let mut server = with_write_timeout(server, max_wait);
        let reading = tokio::spawn(async move {
            for _ in 0..8 {
                tokio::time::sleep(max_wait / 4).await;
                client.read_exact(&mut [0; 10]).await.unwrap();
            }
            client
        });
        server.write_all(&[7; 80]).await.unwrap();
        let _client = reading.await.unwrap();
        let error = server.write_all(&[7; 80]).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }
}
