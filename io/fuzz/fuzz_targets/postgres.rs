//! Fuzzes a connection of one of PostgreSQL's drivers, on a backend whose every statement succeeds.
#![no_main]

use std::future::{pending, ready};
use std::io::{self, Cursor};
use std::pin::Pin;
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll};

use libfuzzer_sys::fuzz_target;
use quorate_node::sql::{
    Column, Home, Op, Position, Reply, RequestError, Response, Rows, ShardId, Statements,
    TransactionId, UserId, Value,
};
use quorate_postgres::{Backend, Cancellation, Cancellations, Login, Opening, Socket};
use quorate_raft::ids::{ClusterId, DatabaseId, LogId};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::runtime::{Builder, Runtime};

const STARTUP: &[u8] = b"\0\0\0\x10\0\x03\0\0user\0a\0\0";
const KINDS: &[u8] = b"QPBDECHSdcfpX";
const TYPES: [&str; 8] = ["INT", "TEXT", "REAL", "DECIMAL", "TIMESTAMPTZ", "UUID", "BLOB", "TIME"];
static RUNTIME: LazyLock<Runtime> =
    LazyLock::new(|| Builder::new_current_thread().enable_time().build().unwrap());

/// Sends its bytes, and discards the answers.
struct Client(Cursor<Vec<u8>>);

impl Socket for Client {
    fn end_message(&mut self, _: usize) {}
}

impl AsyncRead for Client {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buffer)
    }
}

impl AsyncWrite for Client {
    fn poll_write(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

struct Agreeable;

impl Backend for Agreeable {
    fn send(
        &self,
        op: Op,
        statements: Statements,
        _: Cancellation,
    ) -> Pin<Box<dyn Future<Output = Response> + Send + '_>> {
        let result = |length: usize| Rows {
            columns: vec![Column {
                name: "a".into(),
                decltype: TYPES.get(length % 9).map(|it| (*it).into()),
            }],
            rows: vec![vec![Value::Integer(1)]; 3],
            ..Rows::default()
        };
        let (rows, at) = (
            statements.statements().iter().map(|it| result(it.sql.len())).collect(),
            Position::ZERO,
        );
        let shard = ShardId { cluster: ClusterId(1), database: DatabaseId(1), log: LogId(1) };
        let transaction =
            TransactionId { shard, home: Home::Owner(at), number: 1, user: UserId::ADMIN_TOKEN };
        let reply = match op {
            Op::Begin(..) => Reply::Began { transaction, at, rows },
            Op::Step(..) => Reply::Stepped { rows },
            _ => Reply::Done { at, rows },
        };
        Box::pin(ready(reply.into()))
    }

    fn describe_error(&self, error: &RequestError) -> String {
        error.to_string()
    }
}

/// Gives each part of `data` a kind and its length, which a fuzzer would rarely get right.
fn framed(data: &[u8]) -> Vec<u8> {
    let mut bytes = STARTUP.to_vec();
    for (kind, body) in data.split(|byte| *byte == 0xfe).filter_map(<[u8]>::split_first) {
        bytes.push(KINDS[usize::from(*kind) % KINDS.len()]);
        bytes.extend(u32::try_from(body.len() + 4).unwrap().to_be_bytes());
        bytes.extend(body);
    }
    bytes
}

async fn serve(mut stream: Client) {
    if let Some(Opening::Start(startup)) = Opening::read(&mut stream, false).await {
        let login = Login::new(Box::new(stream), startup);
        login.serve(Arc::new(Agreeable), (&Cancellations::default(), 1 << 20), pending()).await;
    }
}

fuzz_target!(|data: &[u8]| {
    for bytes in [data.to_vec(), [STARTUP, data].concat(), framed(data)] {
        RUNTIME.block_on(serve(Client(Cursor::new(bytes))));
    }
});
