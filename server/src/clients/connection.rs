//! Serves one native-protocol connection: handshake, requests, responses and layout updates.

use std::time::Duration;

use bytes::BytesMut;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use quorate_core::client::{self, NumberInUse, Rights, Service, ToClient, ToServer};
use quorate_core::node::SqlRequest;
use quorate_io::client::wire::{
    self, HELLO_BYTES_MAX, Hello, Incoming, MAGIC, REQUEST_BYTES_MAX, WireError,
};
use quorate_io::runtime::{Handle, SqlAnswer, Stopped};
use thiserror::Error;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::watch;
use tokio::time::Instant;

use super::layouts::{Layouts, Told};
use super::{END_MAX_WAIT, HELLO_MAX_WAIT};
use crate::http::{App, Peer, UNREAD_MAX_WAIT, Who, authenticate_client, client_rights};

#[cfg(test)]
mod tests;

/// Backpressure threshold: no requests are read while more than this many bytes wait to be sent.
const UNREAD_BYTES_MAX: usize = 1024 * 1024;
/// Bounds the memory that a slow client can hold. With N times this many bytes unsent, the client
/// is disconnected once it has read nothing for [`UNREAD_END`] / N. At N = [`UNREAD_TIMES_MAX`] it
/// is disconnected however fast it reads.
const UNREAD_BYTES_END: usize = 32 * 1024 * 1024;
const UNREAD_END: Duration = Duration::from_secs(1);
const UNREAD_TIMES_MAX: usize = 8;
/// A client that sends nothing for this long is disconnected. Clients ping every 500 ms, and part
/// of a long request counts as activity.
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// Interval between timeout and authorization checks. Authorization is also checked on every layout
/// change.
const LOOK: Duration = Duration::from_secs(10);

/// Response to a client that sends HTTP to this port.
const NOT_HTTP: &[u8] =
    b"HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain\r\nconnection: close\r\n\r\n\
    this port serves Quorate's native client protocol; use the HTTP port (usually 2480)\n";

/// The reason a client connection was closed.
#[derive(Debug, Error)]
pub(super) enum Served {
    #[error("TLS handshake failed: {0}")]
    NoTls(String),
    #[error("client handshake timed out")]
    NoHello,
    #[error("client uses an incompatible protocol version")]
    OtherHello,
    #[error("client connection failed: {0}")]
    Wire(#[from] WireError),
    #[error("client protocol violation: {0}")]
    Protocol(#[from] NumberInUse),
    #[error("client connection failed: {0}")]
    Io(#[from] std::io::Error),
    #[error("client is not reading its responses")]
    Unread,
    #[error("client idle timeout")]
    Silent,
}

/// Serves a client until it disconnects or the node shuts down.
pub(super) async fn serve(
    app: App,
    stream: impl AsyncRead + AsyncWrite,
    peer: Peer,
    layouts: Layouts,
    ended: watch::Receiver<bool>,
) -> Result<(), Served> {
    let (reader, writer) = tokio::io::split(stream);
    let (reader, mut writer) = (std::pin::pin!(reader), std::pin::pin!(writer));
    let mut incoming = Incoming::<_, Hello>::new(reader, HELLO_BYTES_MAX);
    let hello = tokio::time::timeout(HELLO_MAX_WAIT, incoming.next()).await;
    let hello = match hello.map_err(|_| Served::NoHello)? {
        None => return Ok(()),
        Some(Ok(hello)) if hello.magic == MAGIC => hello,
        Some(Ok(_)) | Some(Err(WireError::Unreadable)) => {
            refuse(&mut writer, "the client uses an incompatible protocol version", true).await?;
            return Err(Served::OtherHello);
        }
        Some(Err(error @ WireError::TooLong)) => {
            // The length prefix is probably the start of an HTTP request.
            in_time(writer.write_all(NOT_HTTP)).await?;
            return Err(error.into());
        }
        Some(Err(error)) => return Err(error.into()),
    };
    let who = match authenticate_client(&app, peer, hello.token.as_deref()) {
        Ok(who) => who,
        Err((reason, final_)) => return Ok(refuse(&mut writer, &reason, final_).await?),
    };
    let node = match app.handle().status().await {
        Ok(status) => status.node,
        Err(Stopped) => return Ok(()),
    };
    let incoming = incoming.then::<ToServer>(REQUEST_BYTES_MAX);
    let mut out = BytesMut::new();
    wire::frame(&client::greeting(node), &mut out);
    let counted = app.clone();
    let _here = counted.served().client();
    let now = Instant::now();
    let (service, sent, heard) = (Service::default(), Told::default(), now);
    let (kept, taken, part) = (false, now, 0);
    let conversation =
        Conversation { app, who, layouts, service, out, kept, sent, heard, part, taken };
    conversation.run(incoming, writer, ended).await
}

async fn refuse(
    writer: &mut (impl AsyncWrite + Unpin),
    reason: &str,
    final_: bool,
) -> std::io::Result<()> {
    let mut out = BytesMut::new();
    wire::frame(&ToClient::Refused { reason: reason.to_owned(), final_ }, &mut out);
    let said = async {
        writer.write_all(&out).await?;
        writer.shutdown().await
    };
    in_time(said).await
}

/// Runs the final write to a client, giving up after a timeout if the client does not read.
async fn in_time(said: impl Future<Output = std::io::Result<()>>) -> std::io::Result<()> {
    tokio::time::timeout(END_MAX_WAIT, said).await.unwrap_or(Ok(()))
}

struct Conversation {
    app: App,
    who: Who,
    layouts: Layouts,
    service: Service,
    /// Bytes waiting to be written to the client.
    out: BytesMut,
    /// Written bytes may still be buffered in the writer; see [`wire::write`].
    kept: bool,
    /// The layout last sent to the client.
    sent: Told,
    /// When data last arrived from the client.
    heard: Instant,
    /// Bytes of the next message that had arrived at the last check.
    part: usize,
    /// When a write last made progress, or there was nothing to write.
    taken: Instant,
}

impl Conversation {
    async fn run<R: AsyncRead + Unpin>(
        mut self,
        mut incoming: Incoming<R, ToServer>,
        mut writer: impl AsyncWrite + Unpin,
        mut ended: watch::Receiver<bool>,
    ) -> Result<(), Served> {
        let mut under_way = FuturesUnordered::new();
        let mut look = tokio::time::interval(LOOK);
        let mut ending = None;
        loop {
            // Send the layout only when the buffer is empty, so a slow client skips to the latest.
            if self.out.is_empty() {
                if !self.kept {
                    self.taken = Instant::now();
                }
                let newest = self.layouts.borrow_and_update().clone();
                if newest != self.sent {
                    if !self.is_let_in(&mut writer).await? {
                        return Ok(());
                    }
                    if newest.layout != self.sent.layout {
                        self.out.extend_from_slice(&newest.layout);
                    }
                    if newest.copies != self.sent.copies {
                        self.out.extend_from_slice(&newest.copies);
                    }
                    self.sent = newest;
                }
            }
            if ending.is_some() && self.out.is_empty() && under_way.is_empty() {
                return Ok(in_time(writer.shutdown()).await?);
            }
            tokio::select! {
                written = wire::write(&mut writer, &mut self.out, &mut self.kept),
                    if self.kept || !self.out.is_empty() =>
                {
                    if written? > 0 {
                        self.taken = Instant::now();
                    }
                }
                Some((id, answer)) = under_way.next(), if !under_way.is_empty() => {
                    let Ok(SqlAnswer { reply, of }) = answer else { return Ok(()) };
                    if let Some(message) = self.service.replied(id, reply, of) {
                        if self.out.is_empty() && !self.kept {
                            self.taken = Instant::now();
                        }
                        wire::frame(&message, &mut self.out);
                    }
                    if self.is_far_behind() {
                        return Err(Served::Unread);
                    }
                }
                message = incoming.next(),
                    if ending.is_none() && self.listens() =>
                {
                    let Some(message) = message else { return Ok(()) };
                    self.heard = Instant::now();
                    if let Some((id, request)) = self.received(message?)? {
                        let handle = self.app.handle().clone();
                        under_way.push(ask(handle, id, request));
                    }
                }
                changed = self.layouts.changed(), if self.out.is_empty() && ending.is_none() => {
                    // The sender is dropped when the node stops.
                    if changed.is_err() {
                        ending = Some(Instant::now() + END_MAX_WAIT);
                    }
                }
                _ = look.tick() => {
                    self.is_in_order(incoming.part())?;
                    if !self.is_let_in(&mut writer).await? {
                        return Ok(());
                    }
                }
                () = ends(&mut ended), if ending.is_none() => {
                    ending = Some(Instant::now() + END_MAX_WAIT);
                }
                () = tokio::time::sleep_until(ending.unwrap_or(self.heard)), if ending.is_some() => {
                    return Ok(());
                }
            }
        }
    }

    fn received(&mut self, message: ToServer) -> Result<Option<(u64, SqlRequest)>, NumberInUse> {
        let rights = client_rights(&self.app, &self.who).unwrap_or(Rights::Look);
        match self.service.received(message, rights)? {
            client::Served::Ask(id, request) => {
                self.app.served().request();
                Ok(Some((id, request)))
            }
            client::Served::Send(message) => {
                wire::frame(&message, &mut self.out);
                Ok(None)
            }
        }
    }

    /// Whether to read more requests. False while too many bytes are unsent.
    fn listens(&self) -> bool {
        self.out.len() <= UNREAD_BYTES_MAX
    }

    /// Whether the client is so far behind that it must be disconnected; see [`UNREAD_BYTES_END`].
    fn is_far_behind(&self) -> bool {
        let waits = self.out.len() / UNREAD_BYTES_END;
        let patience = UNREAD_END.checked_div(u32::try_from(waits).unwrap_or(u32::MAX));
        waits >= UNREAD_TIMES_MAX || patience.is_some_and(|max| self.taken.elapsed() >= max)
    }

    /// Enforces the write and idle timeouts. `part` is the number of bytes received of the next
    /// message.
    fn is_in_order(&mut self, part: usize) -> Result<(), Served> {
        let owed = self.kept || !self.out.is_empty();
        if owed && self.taken.elapsed() >= UNREAD_MAX_WAIT {
            return Err(Served::Unread);
        }
        let more = std::mem::replace(&mut self.part, part) != part && part > 0;
        if more || !self.listens() {
            self.heard = Instant::now();
        }
        if self.heard.elapsed() >= SILENCE_MAX {
            return Err(Served::Silent);
        }
        Ok(())
    }

    /// Returns whether the client is still authorized, and notifies it if not. Its token may have
    /// been revoked or have expired.
    async fn is_let_in(&self, writer: &mut (impl AsyncWrite + Unpin)) -> std::io::Result<bool> {
        if client_rights(&self.app, &self.who).is_some() {
            return Ok(true);
        }
        let reason = "this connection's user or token is no longer valid";
        if self.out.is_empty() {
            refuse(writer, reason, true).await?;
        }
        Ok(false)
    }
}

async fn ends(ended: &mut watch::Receiver<bool>) {
    let _ = ended.wait_for(|ended| *ended).await;
}

async fn ask(handle: Handle, id: u64, request: SqlRequest) -> (u64, Result<SqlAnswer, Stopped>) {
    (id, handle.sql(request).await)
}
