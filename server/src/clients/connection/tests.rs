//! Tests of a client connection's flushing, timeouts and slow-client limits.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use quorate_io::runtime::channel;
use tokio::io::DuplexStream;

use super::*;

/// Buffers writes until they are flushed, as TLS does when the socket is full.
struct Keeps {
    inner: DuplexStream,
    kept: BytesMut,
}

impl AsyncWrite for Keeps {
    fn poll_write(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<std::io::Result<usize>> {
        self.kept.extend_from_slice(buf);
        Poll::Ready(Ok(buf.len()))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        let Self { inner, kept } = &mut *self;
        while !kept.is_empty() {
            let written = ready!(Pin::new(&mut *inner).poll_write(cx, kept))?;
            let _ = kept.split_to(written);
        }
        Pin::new(inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        ready!(self.as_mut().poll_flush(cx))?;
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}

/// A connection, and the values that must outlive it.
fn conversation() -> (Conversation, impl Sized) {
    let (handle, inbox) = channel();
    let dir = tempfile::tempdir().unwrap();
    let admin = crate::token::Token::of(dir.path()).unwrap();
    let app = App::new(handle, admin, Vec::new(), Default::default(), None).unwrap();
    let peer = Peer::new(([127, 0, 0, 1], 1).into(), None);
    let Ok(who) = authenticate_client(&app, peer, None) else {
        panic!("a local client is admitted")
    };
    let (tell, layouts) = watch::channel(Told::default());
    let now = Instant::now();
    let conversation = Conversation {
        app,
        who,
        layouts,
        service: Service::default(),
        out: BytesMut::new(),
        kept: false,
        sent: Told::default(),
        heard: now,
        part: 0,
        taken: now,
    };
    (conversation, (inbox, dir, tell))
}

#[tokio::test]
async fn response_is_flushed_completely() {
    let (conversation, _kept) = conversation();
    let (_end, ended) = watch::channel(false);
    let (asks, mut questions) = tokio::io::duplex(1024);
    // The pipe is smaller than one response.
    let (inner, there) = tokio::io::duplex(1);
    let incoming = Incoming::<_, ToServer>::new(asks, REQUEST_BYTES_MAX);
    let writer = Keeps { inner, kept: BytesMut::new() };
    tokio::spawn(async move { conversation.run(incoming, writer, ended).await });
    let mut question = BytesMut::new();
    wire::frame(&ToServer::Ping(5), &mut question);
    questions.write_all(&question).await.unwrap();
    let mut answers = Incoming::<_, ToClient>::new(there, 1024);
    let answer = tokio::time::timeout(Duration::from_secs(10), answers.next()).await;
    assert_eq!(answer.expect("the whole response arrives").unwrap().unwrap(), ToClient::Pong(5));
}

#[tokio::test]
async fn idle_timeout_allows_partial_requests_and_backpressure() {
    let (mut conversation, _kept) = conversation();
    let long_ago = Instant::now()
        .checked_sub(SILENCE_MAX)
        .expect("the monotonic clock is far enough from zero");
    let mut looked_at = |part, out, taken| {
        conversation.out.resize(out, 0);
        (conversation.heard, conversation.taken) = (long_ago, taken);
        conversation.is_in_order(part)
    };
    let now = Instant::now();
    assert!(matches!(looked_at(0, 0, now), Err(Served::Silent)));
    assert!(looked_at(1000, 0, now).is_ok());
    assert!(looked_at(2000, 0, now).is_ok());
    assert!(
        matches!(looked_at(2000, 0, now), Err(Served::Silent)),
        "the partial request has stalled"
    );
    assert!(looked_at(2000, UNREAD_BYTES_MAX + 1, now).is_ok());
    let unread = looked_at(2000, UNREAD_BYTES_MAX + 1, long_ago);
    assert!(matches!(unread, Err(Served::Unread)), "the client is not reading");
}

#[tokio::test]
async fn slow_client_is_disconnected_only_when_stalled_or_far_behind() {
    let (mut conversation, _kept) = conversation();
    let mut with = |out, taken| {
        conversation.out.resize(out, 0);
        conversation.taken = taken;
        conversation.is_far_behind()
    };
    let now = Instant::now();
    let earlier = now.checked_sub(UNREAD_END).expect("the monotonic clock is far enough from zero");
    assert!(!with(UNREAD_BYTES_END * 2, now));
    assert!(with(UNREAD_BYTES_END * 2, earlier));
    assert!(!with(UNREAD_BYTES_END / 2, earlier), "the backlog is below the limit");
    assert!(with(UNREAD_BYTES_END * UNREAD_TIMES_MAX, now));
}
