//! The client port, which serves Quorate's native protocol and pushes layout changes to every
//! client.
//!
//! `quorate_node::client::Service` interprets and authorizes the messages.

mod connection;
mod layouts;
mod progress;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::DuplexStream;
use tokio::net::TcpStream;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;

use self::connection::ConnectionError;
use crate::auth::Peer;
use crate::gateway::LocalNode;
use crate::listener::accept;
use crate::listener::{BoundListener, Slot};
use crate::postgres::unless_postgres;

/// The reason given to a client of another protocol version. The release number alone would not do
/// as advice, because the builds between two releases share one.
const VERSION_REFUSAL: &str = concat!(
    "the client is too old or too new; use the client library, shell or proxy from the same build \
     as the server, which has version ",
    env!("CARGO_PKG_VERSION")
);

/// Whether a server of any build has given `reason` because of the client's version.
pub fn is_version_refusal(reason: &str) -> bool {
    reason.split(';').next() == VERSION_REFUSAL.split(';').next()
}

/// Maximum number of concurrent clients. Further connections wait in the listen backlog.
const CLIENTS_MAX: u32 = 4096;
/// Timeout for the TLS handshake, and separately for the hello message.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time allowed for in-flight responses after the node stops.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// Serves clients until `stop_rx` is set, then drains in-flight requests for up to one second.
///
/// Unlike the HTTP port, this one stays open while the node leaves. Its clients take a refused
/// request to another server, whereas a closed connection would leave outcomes in doubt.
pub(crate) async fn serve(
    listener: BoundListener,
    app: Arc<LocalNode>,
    tls: Option<TlsAcceptor>,
    stop_rx: watch::Receiver<bool>,
) {
    let loopback = app.loopback.get().cloned().unwrap_or_default();
    let layouts = layouts::spawn_publisher(app.handle.clone(), loopback);
    let connection = |stream, from, slot| {
        client(app.clone(), stream, (from, slot), tls.clone(), layouts.clone(), stop_rx.clone())
    };
    let mut stopping = stop_rx.clone();
    let stop = connection::wait_for_shutdown(&mut stopping);
    let open = listener.serve_each(CLIENTS_MAX, stop, connection).await;
    let _ = tokio::time::timeout(DRAIN_TIMEOUT, open.ended()).await;
}

/// Like [`serve`], for the clients in this process, whose connections arrive through `pipes`.
pub(crate) async fn serve_in_process(
    mut pipes: mpsc::UnboundedReceiver<DuplexStream>,
    app: Arc<LocalNode>,
    stop_rx: watch::Receiver<bool>,
) {
    let (mut stopping, mut open, mut layouts) = (stop_rx.clone(), JoinSet::new(), None);
    loop {
        tokio::select! {
            Some(pipe) = pipes.recv() => {
                let loopback = app.loopback.get().cloned().unwrap_or_default();
                let spawn = || layouts::spawn_publisher(app.handle.clone(), loopback);
                let layouts = layouts.get_or_insert_with(spawn).clone();
                let peer = Peer::new(([127, 0, 0, 1], 0).into(), None);
                open.spawn(connection::serve(app.clone(), pipe, peer, layouts, stop_rx.clone()));
            }
            Some(_) = open.join_next() => {}
            () = connection::wait_for_shutdown(&mut stopping) => break,
        }
    }
    let drain = async { while open.join_next().await.is_some() {} };
    let _ = tokio::time::timeout(DRAIN_TIMEOUT, drain).await;
}

async fn client(
    app: Arc<LocalNode>,
    stream: TcpStream,
    (from, slot): (SocketAddr, Arc<Slot>),
    tls: Option<TlsAcceptor>,
    layouts: layouts::LayoutReceiver,
    stop_rx: watch::Receiver<bool>,
) {
    let peer = Peer::new(from, stream.local_addr().ok()).in_slot(slot);
    let Some(stream) = unless_postgres(stream, "client").await else { return };
    let result = match tls {
        None => connection::serve(app, stream, peer, layouts, stop_rx).await,
        Some(tls) => match tokio::time::timeout(HANDSHAKE_TIMEOUT, accept(&tls, stream)).await {
            Ok(Ok(stream)) => connection::serve(app, stream, peer, layouts, stop_rx).await,
            Ok(Err(error)) => Err(ConnectionError::Tls(error.to_string())),
            Err(_) => Err(ConnectionError::HandshakeTimeout),
        },
    };
    if let Err(reason) = result {
        tracing::debug!(client = %from, %reason, "client connection closed");
    }
}
