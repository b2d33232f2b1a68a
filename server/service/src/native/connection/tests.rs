//! Tests of a client connection's flushing, timeouts and slow-client limits.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::DuplexStream;

use super::*;

/// Buffers writes until they are flushed, as TLS does when the socket is full.
struct BufferedWriter {
    inner: DuplexStream,
    buffer: BytesMut,
}

impl AsyncWrite for BufferedWriter {
    fn poll_write(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.buffer.extend_from_slice(buf);
        Poll::Ready(Ok(buf.len()))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Self { inner, buffer } = &mut *self;
        while !buffer.is_empty() {
            let written = ready!(Pin::new(&mut *inner).poll_write(cx, buffer))?;
            let _ = buffer.split_to(written);
        }
        Pin::new(inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.as_mut().poll_flush(cx))?;
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}

/// A connection, and the values that must outlive it.
fn connection() -> (ClientConnection, impl Sized) {
    let (app, inbox) = crate::test_support::app();
    let peer = Peer::new(([127, 0, 0, 1], 1).into(), None);
    let principal =
        authenticate_client(&app.auth, &peer, None).expect("a local client is admitted");
    let (sender, layouts) = watch::channel(Arc::default());
    (ClientConnection::new(app.node.clone(), principal, layouts), (inbox, sender))
}

#[tokio::test]
async fn response_is_flushed_completely() {
    let (mut connection, _guards) = connection();
    let (_stop_tx, stop_rx) = watch::channel(false);
    let (server_end, mut requests) = tokio::io::duplex(1024);
    // The pipe is smaller than one response.
    let (inner, client_end) = tokio::io::duplex(1);
    let server_end = MeteredReader::new(server_end, budget());
    let incoming = MessageReader::<_, ToServer>::new(server_end, REQUEST_BYTES_MAX);
    let writer = BufferedWriter { inner, buffer: BytesMut::new() };
    tokio::spawn(async move { connection.run(incoming, writer, stop_rx).await });
    let mut request = BytesMut::new();
    wire::frame(&ToServer::Ping(5), &mut request);
    requests.write_all(&request).await.unwrap();
    let mut responses = MessageReader::<_, ToClient>::new(client_end, 1024);
    let response = tokio::time::timeout(Duration::from_secs(10), responses.next()).await;
    assert_eq!(response.expect("the whole response arrives").unwrap().unwrap(), ToClient::Pong(5));
}

#[tokio::test]
async fn idle_timeout_allows_partial_requests_and_backpressure() {
    let (mut connection, _guards) = connection();
    let long_ago = Instant::now()
        .checked_sub(IDLE_TIMEOUT)
        .expect("the monotonic clock is far enough from zero");
    let mut check = |part, out, last_write| {
        connection.out.resize(out, 0);
        (connection.last_read, connection.last_write) = (long_ago, last_write);
        connection.check_timeouts(part)
    };
    let now = Instant::now();
    assert!(matches!(check(0, 0, now), Err(ConnectionError::IdleTimeout)));
    assert!(check(1000, 0, now).is_ok());
    assert!(check(2000, 0, now).is_ok());
    assert!(
        matches!(check(2000, 0, now), Err(ConnectionError::IdleTimeout)),
        "the partial request has stalled"
    );
    assert!(check(2000, BACKPRESSURE_BYTES + 1, now).is_ok());
    let unread = check(2000, BACKPRESSURE_BYTES + 1, long_ago);
    assert!(matches!(unread, Err(ConnectionError::SlowClient)), "the client is not reading");
}

#[tokio::test]
async fn slow_client_is_disconnected_only_when_stalled_or_far_behind() {
    let (mut connection, _guards) = connection();
    let mut is_behind = |out, last_write| {
        connection.out.resize(out, 0);
        connection.last_write = last_write;
        connection.is_far_behind()
    };
    let now = Instant::now();
    let earlier =
        now.checked_sub(SLOW_CLIENT_TIMEOUT).expect("the monotonic clock is far enough from zero");
    assert!(!is_behind(SLOW_CLIENT_BYTES * 2, now));
    assert!(is_behind(SLOW_CLIENT_BYTES * 2, earlier));
    assert!(!is_behind(SLOW_CLIENT_BYTES / 2, earlier), "the backlog is below the limit");
    assert!(is_behind(SLOW_CLIENT_BYTES * SLOW_CLIENT_FACTOR_MAX, now));
}

#[tokio::test]
async fn client_of_a_distant_release_is_refused() {
    let (app, _inbox) = crate::test_support::app();
    let peer = Peer::new(([127, 0, 0, 1], 1).into(), None);
    let (_layouts_tx, layouts) = watch::channel(Arc::default());
    let (_stop_tx, stop_rx) = watch::channel(false);
    let (server_end, mut client_end) = tokio::io::duplex(1024);
    let mut hello = BytesMut::new();
    let mut distant = Hello::new(None);
    distant.versions = quorate_node::ClusterVersion(200).into();
    wire::frame(&distant, &mut hello);
    client_end.write_all(&hello).await.unwrap();
    let served = serve(app.node.clone(), server_end, peer, layouts, stop_rx).await;
    assert!(matches!(served, Err(ConnectionError::VersionMismatch)));
    let response = MessageReader::<_, ToClient>::new(client_end, 1024).next().await;
    let refusal = ToClient::Refused { reason: VERSION_REFUSAL.to_owned(), permanent: true };
    assert_eq!(response.unwrap().unwrap(), refusal);
}
