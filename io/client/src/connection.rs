//! A single connection from the client to a node: TCP and TLS setup, the hello, and the read/write
//! loop.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::BytesMut;
use quorate_sql::client::{ConnectionId, ToClient, ToServer};
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream};
use tokio::net::TcpStream;
use tokio::net::tcp::OwnedWriteHalf;
use tokio::sync::mpsc;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;

use super::wire::{self, Hello, MessageReader, RESPONSE_BYTES_MAX};

#[cfg(test)]
mod tests;

/// Capacity of the channel from the connection tasks to the client's state machine.
pub(super) const CONNECTION_EVENTS_MAX: usize = 256;

/// Limit on unsent bytes in the kernel's socket buffer (`TCP_NOTSENT_LOWAT`). The client cannot
/// observe the progress of buffered data, and by default the kernel buffers megabytes, which take
/// seconds on a slow link.
#[cfg(target_os = "linux")]
const UNSENT_BYTES_MAX: u32 = 128 * 1024;

/// An event that a connection task reports to the driver.
#[expect(clippy::large_enum_variant, reason = "nearly all events are the large variant")]
#[derive(Debug)]
pub(super) enum ConnectionEvent {
    /// The TCP connection is established.
    Accepted(ConnectionId),
    /// A message was received from the node.
    Message(ConnectionId, ToClient),
    /// Part of a large message was sent or received, so the connection is alive.
    Progress(ConnectionId),
    /// The connection was closed, for the given reason.
    Closed(ConnectionId, String),
}

/// Opens a connection to a node in this process.
pub(super) type Pipe = Arc<dyn Fn() -> DuplexStream + Send + Sync>;

/// Authentication and TLS settings for new connections.
#[derive(Clone)]
pub(super) struct ConnectSettings {
    pub(super) token: Option<Arc<str>>,
    /// Replaces TCP and TLS.
    pub(super) pipe: Option<Pipe>,
    pub(super) tls: Option<TlsConnector>,
    /// PEM file with the trusted CA certificates. `None` uses the system trust store.
    pub(super) ca_file: Option<Arc<Path>>,
    /// The local server whose certificate is not verified, and the connector to use for it.
    pub(super) trusted_local: Option<(SocketAddr, TlsConnector)>,
    /// The configured host name of each resolved address. Certificates are verified against it.
    pub(super) names: Arc<BTreeMap<SocketAddr, String>>,
    /// The name that the cluster's layout gives for the certificate of the dialed server.
    pub(super) layout_name: Option<String>,
}

impl ConnectSettings {
    /// Reloads the trusted CA certificates, because a long-running client can outlive a CA
    /// rotation. Keeps the previous ones if loading fails.
    pub(super) fn reload_trust_roots(&mut self) {
        if self.tls.is_some()
            && let Ok(connector) = super::tls::connector(self.ca_file.as_deref())
        {
            self.tls = Some(connector);
        }
    }

    /// Returns the names for which the certificate of `to` may be issued, in the order to try them.
    ///
    /// These are the name that the user gave for it, or else its address, and the name in the layout.
    /// That one is as good as the user's, because the layout came from a server whose certificate was
    /// verified.
    fn acceptable_names(&self, to: SocketAddr) -> Vec<ServerName<'static>> {
        let by_name = |name: &String| ServerName::try_from(name.clone()).ok();
        let address = ServerName::IpAddress(to.ip().into());
        let given = self.names.get(&to).and_then(by_name).unwrap_or(address);
        let published = self.layout_name.as_ref().and_then(by_name).filter(|name| *name != given);
        // The layout's name comes first, because each mismatch costs a connection.
        published.into_iter().chain([given]).collect()
    }
}

/// Whether `error` means that the certificate is trusted but issued for a different name.
fn is_name_mismatch(error: &std::io::Error) -> bool {
    use tokio_rustls::rustls::{CertificateError as Bad, Error};
    let error = error.get_ref().and_then(|error| error.downcast_ref::<Error>());
    matches!(
        error,
        Some(Error::InvalidCertificate(Bad::NotValidForName | Bad::NotValidForNameContext { .. }))
    )
}

/// Runs a connection until it fails, the server closes it, or the sender of `outgoing` is dropped.
pub(super) async fn run(
    id: ConnectionId,
    to: SocketAddr,
    settings: ConnectSettings,
    outgoing: mpsc::UnboundedReceiver<ToServer>,
    events: mpsc::Sender<ConnectionEvent>,
) {
    let result = connect(id, to, &settings, outgoing, &events).await;
    let reason = result.err().unwrap_or_else(|| "connection closed by the server".to_owned());
    // The driver may already have stopped.
    let _ = events.send(ConnectionEvent::Closed(id, reason)).await;
}

async fn connect(
    id: ConnectionId,
    to: SocketAddr,
    settings: &ConnectSettings,
    mut outgoing: mpsc::UnboundedReceiver<ToServer>,
    events: &mpsc::Sender<ConnectionEvent>,
) -> Result<(), String> {
    let token = settings.token.as_deref().map(str::to_owned);
    if let Some(pipe) = &settings.pipe {
        let _ = events.send(ConnectionEvent::Accepted(id)).await;
        return exchange_messages(id, pipe(), token, outgoing, events).await;
    }
    let trusted_local =
        settings.trusted_local.as_ref().filter(|(at, _)| *at == to).map(|(_, tls)| tls);
    let Some(tls) = trusted_local.or(settings.tls.as_ref()) else {
        let stream = dial((id, to), &mut outgoing, events).await?;
        return exchange_messages(id, stream, token, outgoing, events).await;
    };
    let mut expected = settings.acceptable_names(to).into_iter().peekable();
    while let Some(name) = expected.next() {
        let stream = dial((id, to), &mut outgoing, events).await?;
        let (reader, writer) = stream.into_split();
        let stream = tokio::io::join(reader, Unvectored(writer));
        let handshake = tokio::select! {
            handshake = tls.connect(name, stream) => handshake,
            () = closed(&mut outgoing) => return Err(CANCELED.to_owned()),
        };
        match handshake {
            Ok(stream) => return exchange_messages(id, stream, token, outgoing, events).await,
            Err(error) if is_name_mismatch(&error) && expected.peek().is_some() => {}
            Err(error) => return Err(format!("TLS handshake failed: {error}")),
        }
    }
    Err(CANCELED.to_owned())
}

/// Keeps TLS from using `writev`, which unlike `send` raises `SIGPIPE` if the server has died. That would
/// kill a C program.
struct Unvectored(OwnedWriteHalf);

impl AsyncWrite for Unvectored {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<std::io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}

const CANCELED: &str = "connection attempt canceled";

async fn dial(
    (id, to): (ConnectionId, SocketAddr),
    outgoing: &mut mpsc::UnboundedReceiver<ToServer>,
    events: &mpsc::Sender<ConnectionEvent>,
) -> Result<TcpStream, String> {
    // The driver cancels the attempt by dropping its sender.
    let stream = tokio::select! {
        stream = TcpStream::connect(to) => stream.map_err(|error| error.to_string())?,
        () = closed(outgoing) => return Err(CANCELED.to_owned()),
    };
    let _ = events.send(ConnectionEvent::Accepted(id)).await;
    let _ = stream.set_nodelay(true);
    #[cfg(target_os = "linux")]
    let _ = socket2::SockRef::from(&stream).set_tcp_notsent_lowat(UNSENT_BYTES_MAX);
    Ok(stream)
}

/// Waits until the sender is dropped. No message is lost here, because the state machine sends
/// nothing before it has received the server's welcome.
async fn closed(outgoing: &mut mpsc::UnboundedReceiver<ToServer>) {
    while outgoing.recv().await.is_some() {}
}

/// Detects progress on a connection while a large message is only partly transferred.
#[derive(Default)]
struct TransferProgress {
    /// Bytes of the next incoming message that were buffered at the last check.
    received: usize,
    /// Whether the last write left data unsent because the socket was full.
    socket_full: bool,
    /// Whether a full socket has since accepted more data, which shows that the node is reading.
    sent_more: bool,
}

impl TransferProgress {
    /// Records a write of `written` bytes, after which `unsent` bytes remain to be sent.
    fn record_write(&mut self, written: usize, unsent: usize) {
        self.sent_more |= self.socket_full && written > 0;
        self.socket_full = unsent > 0;
    }

    /// Returns whether any data was transferred since the last call. `received` is the number of
    /// bytes of the next incoming message that are buffered now.
    fn take_progress(&mut self, received: usize) -> bool {
        let received_more =
            std::mem::replace(&mut self.received, received) != received && received > 0;
        std::mem::take(&mut self.sent_more) || received_more
    }
}

async fn exchange_messages(
    id: ConnectionId,
    stream: impl AsyncRead + AsyncWrite,
    token: Option<String>,
    mut outgoing: mpsc::UnboundedReceiver<ToServer>,
    events: &mpsc::Sender<ConnectionEvent>,
) -> Result<(), String> {
    let (reader, mut writer) = tokio::io::split(stream);
    let mut reader = std::pin::pin!(reader);
    let mut incoming = MessageReader::<_, ToClient>::new(&mut reader, RESPONSE_BYTES_MAX);
    let (mut out, mut needs_flush) = (BytesMut::new(), false);
    let mut progress = TransferProgress::default();
    wire::frame(&Hello::new(token), &mut out);
    loop {
        tokio::select! {
            biased;
            written = wire::write(&mut writer, &mut out, &mut needs_flush), if needs_flush || !out.is_empty() => {
                progress.record_write(written.map_err(|error| error.to_string())?, out.len());
            }
            message = incoming.next() => {
                let Some(message) = message else { return Ok(()) };
                let message = message.map_err(|error| error.to_string())?;
                if events.send(ConnectionEvent::Message(id, message)).await.is_err() {
                    return Ok(());
                }
            }
            message = outgoing.recv() => match message {
                Some(message) => {
                    let mut has_ping = matches!(message, ToServer::Ping(_));
                    wire::frame(&message, &mut out);
                    while let Ok(message) = outgoing.try_recv() {
                        has_ping |= matches!(message, ToServer::Ping(_));
                        wire::frame(&message, &mut out);
                    }
                    // The reply to a ping queues behind all data in flight, so report partial
                    // progress as a sign of life.
                    if has_ping && progress.take_progress(incoming.buffered_bytes()) {
                        let _ = events.send(ConnectionEvent::Progress(id)).await;
                    }
                }
                None => return Ok(()),
            },
        }
    }
}
