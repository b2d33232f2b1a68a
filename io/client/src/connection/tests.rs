//! Tests of connections over slow links and over streams that buffer writes.

use std::net::Ipv4Addr;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use quorate_raft::ids::{ClusterId, DatabaseId, Index, LogId, NodeId, Term};
use quorate_sql::client::greeting;
use quorate_sql::{
    Consistency, Op, Position, Reply, Response, Rows, SessionId, ShardId, Statement, Value,
};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, ReadBuf};
use tokio::net::{TcpSocket, TcpStream};

use super::super::wire::{HELLO_BYTES_MAX, REQUEST_BYTES_MAX};
use super::super::{Client, Options};
use super::*;

const MIB: usize = 1024 * 1024;

/// A value that nearly fills a message. It is text because text decodes in one step. In a debug
/// build, decoding a BLOB of this size would block the thread, which client and server share here,
/// for longer than the client's ping timeout.
fn large_text() -> String {
    "x".repeat(4 * MIB - 1024)
}

/// A fake server's response. Every read returns one large value.
fn respond(message: ToServer) -> ToClient {
    let (id, op) = match message {
        ToServer::Ping(number) | ToServer::Cancel(number) => return ToClient::Pong(number),
        ToServer::Sql { id, request } => (id, request.op),
    };
    let at = Position { index: Index(1), term: Term(1) };
    let row = |value| vec![Rows { rows: vec![vec![value]], ..Rows::default() }];
    let reply = match op {
        Op::OpenSession => Reply::Session { session: SessionId { at, number: 0 } },
        Op::Read(_) => Reply::Done { at, rows: row(Value::Text(large_text())) },
        _ => Reply::Done { at, rows: Vec::new() },
    };
    let of = ShardId { cluster: ClusterId(1), database: DatabaseId(1), log: LogId(7) };
    ToClient::Reply {
        id,
        response: Response {
            reply,
            state: None,
            inputs: None,
            predecessors: None,
            grant: None,
            shard: Some(of),
        },
    }
}

async fn serve(stream: TcpStream) {
    let (reader, mut writer) = stream.into_split();
    let mut incoming = MessageReader::<_, Hello>::new(reader, HELLO_BYTES_MAX);
    let Some(Ok(_)) = incoming.next().await else { return };
    let mut incoming = incoming.switch_to::<ToServer>(REQUEST_BYTES_MAX);
    let mut out = BytesMut::new();
    wire::frame(
        &greeting(quorate_sql::ServerProcess { node: NodeId(1), incarnation: 1 }),
        &mut out,
    );
    while writer.write_all_buf(&mut out).await.is_ok() {
        let Some(Ok(message)) = incoming.next().await else { return };
        wire::frame(&respond(message), &mut out);
    }
}

/// Forwards data at 1 MiB/s.
async fn throttle(mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) {
    let mut buffer = vec![0; MIB / 32];
    while let Ok(length @ 1..) = from.read(&mut buffer).await {
        let written = to.write_all(&buffer[..length]).await;
        if written.is_err() {
            return;
        }
        tokio::time::sleep(Duration::from_secs(1).mul_f64(length as f64 / MIB as f64)).await;
    }
}

fn listener() -> tokio::net::TcpListener {
    let socket = TcpSocket::new_v4().unwrap();
    // Keep the buffer small: data buffered at the relay has not crossed the slow link yet.
    socket.set_recv_buffer_size(32 * 1024).unwrap();
    socket.bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
    socket.listen(16).unwrap()
}

/// Connects a client to a fake server through a link of 1 MiB/s.
async fn client_over_slow_link() -> Client {
    let (server, relay) = (listener(), listener());
    let (server_addr, relay_addr) = (server.local_addr().unwrap(), relay.local_addr().unwrap());
    tokio::spawn(async move {
        while let Ok((stream, _)) = server.accept().await {
            tokio::spawn(serve(stream));
        }
    });
    tokio::spawn(async move {
        while let Ok((client, _)) = relay.accept().await {
            let (from, to) = client.into_split();
            let (from_server, to_server) =
                TcpStream::connect(server_addr).await.unwrap().into_split();
            tokio::spawn(throttle(from, to_server));
            tokio::spawn(throttle(from_server, to));
        }
    });
    let options = Options::new(vec![(relay_addr.ip().to_string(), relay_addr.port())]);
    Client::connect_with(options, "demo", None).await.unwrap()
}

#[tokio::test]
async fn large_response_completes_over_a_slow_link() {
    let client = client_over_slow_link().await;
    let statements = vec![Statement::new("SELECT content FROM file")];
    let (_, results) = client.run(statements, Op::Read(Consistency::Local)).await.unwrap();
    assert_eq!(results[0].rows[0], [Value::Text(large_text())]);
}

#[tokio::test]
async fn large_request_completes_over_a_slow_link() {
    let client = client_over_slow_link().await;
    client.execute("INSERT INTO file (content) VALUES (?)", (large_text(),)).await.unwrap();
}

/// A stream that buffers writes until it is flushed, as TLS does when the socket is full.
struct BufferedStream {
    inner: DuplexStream,
    buffer: BytesMut,
}

impl AsyncRead for BufferedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.inner).poll_read(cx, buf)
    }
}

impl AsyncWrite for BufferedStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<std::io::Result<usize>> {
        self.buffer.extend_from_slice(buf);
        Poll::Ready(Ok(buf.len()))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        let Self { inner, buffer } = &mut *self;
        while !buffer.is_empty() {
            let written = ready!(Pin::new(&mut *inner).poll_write(cx, buffer))?;
            let _ = buffer.split_to(written);
        }
        Pin::new(inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        ready!(self.as_mut().poll_flush(cx))?;
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}

#[tokio::test]
async fn every_message_is_flushed() {
    // The pipe is smaller than one message.
    let (inner, server) = tokio::io::duplex(16);
    let token = Some("secret".to_owned());
    let (send, outgoing) = mpsc::unbounded_channel();
    let (events, _receiver) = mpsc::channel(CONNECTION_EVENTS_MAX);
    let stream = BufferedStream { inner, buffer: BytesMut::new() };
    tokio::spawn(async move {
        exchange_messages(ConnectionId(1), stream, token, outgoing, &events).await
    });
    let timeout = Duration::from_secs(10);
    let mut incoming = MessageReader::<_, Hello>::new(server, HELLO_BYTES_MAX);
    let hello =
        tokio::time::timeout(timeout, incoming.next()).await.expect("the whole hello arrives");
    assert_eq!(hello.unwrap().unwrap().token.as_deref(), Some("secret"));
    send.send(ToServer::Ping(5)).unwrap();
    let mut incoming = incoming.switch_to::<ToServer>(REQUEST_BYTES_MAX);
    let ping =
        tokio::time::timeout(timeout, incoming.next()).await.expect("the whole ping arrives");
    assert_eq!(ping.unwrap().unwrap(), ToServer::Ping(5));
}
