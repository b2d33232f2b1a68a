//! One connection to a node: made, greeted, read and written, until either end gives it up.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use bytes::BytesMut;
use quorate_core::client::{ConnectionId, ToClient, ToServer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;

use super::wire::{self, ANSWER_BYTES_MAX, Hello, Incoming, MAGIC};

#[cfg(test)]
mod tests;

/// Messages from nodes that may wait for the client's machine.
pub(super) const ARRIVALS_MAX: usize = 256;

/// So much the system takes that it has not sent yet. Of what it holds nobody here can tell whether it
/// moves, and by itself it holds megabytes: seconds on a slow link.
#[cfg(target_os = "linux")]
const UNSENT_BYTES_MAX: u32 = 128 * 1024;

/// What connections tell.
#[derive(Debug)]
pub(super) enum Arrival {
    /// The node has sent something.
    Message(ConnectionId, ToClient),
    /// Part of a long message has come from the node, or gone to it.
    Part(ConnectionId),
    /// It is over; why.
    Closed(ConnectionId, String),
}

/// How connections are made.
#[derive(Clone)]
pub(super) struct Way {
    pub(super) token: Option<Arc<str>>,
    /// Whether the token must stay on this host.
    pub(super) token_is_local: bool,
    pub(super) tls: Option<TlsConnector>,
    /// The file with the authorities that are trusted, if not the system's are.
    pub(super) authorities: Option<Arc<Path>>,
    /// The one server whose certificate need not be good.
    pub(super) own: Option<(SocketAddr, TlsConnector)>,
    /// The names by which addresses were given: certificates are checked against them.
    pub(super) names: Arc<BTreeMap<SocketAddr, String>>,
    /// What the cluster calls the server that is dialled, of which only the cluster has told.
    pub(super) called: Option<String>,
}

impl Way {
    /// Looks again whom to trust: an authority is renewed as certificates are, and a client may run for longer than
    /// both. What is wrong by now changes nothing.
    pub(super) fn trust_again(&mut self) {
        if self.tls.is_some()
            && let Ok(connector) = super::tls::connector(self.authorities.as_deref())
        {
            self.tls = Some(connector);
        }
    }

    /// The token to send on `stream`, which is connected to `to`.
    fn token_for(&self, stream: &TcpStream, to: SocketAddr) -> Option<String> {
        let local = to.ip().is_loopback() || stream.local_addr().is_ok_and(|at| at.ip() == to.ip());
        self.token.as_deref().filter(|_| local || !self.token_is_local).map(str::to_owned)
    }

    /// For whom a certificate may be. Of a server that was not named by its name the cluster's word is taken: it
    /// comes from one whose certificate was good.
    fn expected(&self, to: SocketAddr) -> Vec<ServerName<'static>> {
        let by_name = |name: &String| ServerName::try_from(name.clone()).ok();
        let address = ServerName::IpAddress(to.ip().into());
        match self.names.get(&to) {
            Some(given) => vec![by_name(given).unwrap_or(address)],
            None => self.called.as_ref().and_then(by_name).into_iter().chain([address]).collect(),
        }
    }
}

/// Whether a certificate is good, and for somebody else.
fn is_for_another(error: &std::io::Error) -> bool {
    use tokio_rustls::rustls::{CertificateError as Bad, Error};
    let error = error.get_ref().and_then(|error| error.downcast_ref::<Error>());
    matches!(
        error,
        Some(Error::InvalidCertificate(Bad::NotValidForName | Bad::NotValidForNameContext { .. }))
    )
}

/// Runs a connection until it is over; nobody sends any more: then it is closed.
pub(super) async fn run(
    id: ConnectionId,
    to: SocketAddr,
    way: Way,
    outgoing: mpsc::UnboundedReceiver<ToServer>,
    arrivals: mpsc::Sender<Arrival>,
) {
    let ended = connect(id, to, &way, outgoing, &arrivals).await;
    let why = ended.err().unwrap_or_else(|| "the server has closed the connection".to_owned());
    // Nobody is there to hear it: so be it.
    let _ = arrivals.send(Arrival::Closed(id, why)).await;
}

async fn connect(
    id: ConnectionId,
    to: SocketAddr,
    way: &Way,
    mut outgoing: mpsc::UnboundedReceiver<ToServer>,
    arrivals: &mpsc::Sender<Arrival>,
) -> Result<(), String> {
    let own = way.own.as_ref().filter(|(at, _)| *at == to).map(|(_, tls)| tls);
    let Some(tls) = own.or(way.tls.as_ref()) else {
        let stream = dial(to, &mut outgoing).await?;
        let token = way.token_for(&stream, to);
        return talk(id, stream, token, outgoing, arrivals).await;
    };
    let mut expected = way.expected(to).into_iter().peekable();
    while let Some(name) = expected.next() {
        let stream = dial(to, &mut outgoing).await?;
        let token = way.token_for(&stream, to);
        let secured = tokio::select! {
            secured = tls.connect(name, stream) => secured,
            () = closed(&mut outgoing) => return Err(GIVEN_UP.to_owned()),
        };
        match secured {
            Ok(stream) => return talk(id, stream, token, outgoing, arrivals).await,
            Err(error) if is_for_another(&error) && expected.peek().is_some() => {}
            Err(error) => return Err(format!("no TLS came about: {error}")),
        }
    }
    Err(GIVEN_UP.to_owned())
}

const GIVEN_UP: &str = "given up";

async fn dial(
    to: SocketAddr,
    outgoing: &mut mpsc::UnboundedReceiver<ToServer>,
) -> Result<TcpStream, String> {
    // Whoever dialled closes by dropping his end.
    let stream = tokio::select! {
        stream = TcpStream::connect(to) => stream.map_err(|error| error.to_string())?,
        () = closed(outgoing) => return Err(GIVEN_UP.to_owned()),
    };
    let _ = stream.set_nodelay(true);
    #[cfg(target_os = "linux")]
    let _ = socket2::SockRef::from(&stream).set_tcp_notsent_lowat(UNSENT_BYTES_MAX);
    Ok(stream)
}

/// Nothing is sent before the machine has heard the welcome: until then only its end is awaited.
async fn closed(outgoing: &mut mpsc::UnboundedReceiver<ToServer>) {
    while outgoing.recv().await.is_some() {}
}

/// What moves while no whole message does.
#[derive(Default)]
struct Moving {
    /// So many bytes of the next message from the node had come.
    came: usize,
    /// The node did not take at once all that was sent last.
    full: bool,
    /// It has taken more since, and so it has what went before.
    went: bool,
}

impl Moving {
    /// So much was written, and so much is left.
    fn wrote(&mut self, written: usize, left: usize) {
        self.went |= self.full && written > 0;
        self.full = left > 0;
    }

    /// Whether anything has moved since this was last asked, now that so much of the next message is here.
    fn has_moved(&mut self, came: usize) -> bool {
        let more = std::mem::replace(&mut self.came, came) != came && came > 0;
        std::mem::take(&mut self.went) || more
    }
}

async fn talk(
    id: ConnectionId,
    stream: impl AsyncRead + AsyncWrite,
    token: Option<String>,
    mut outgoing: mpsc::UnboundedReceiver<ToServer>,
    arrivals: &mpsc::Sender<Arrival>,
) -> Result<(), String> {
    let (reader, mut writer) = tokio::io::split(stream);
    let mut reader = std::pin::pin!(reader);
    let mut incoming = Incoming::<_, ToClient>::new(&mut reader, ANSWER_BYTES_MAX);
    let (mut out, mut kept) = (BytesMut::new(), false);
    let mut moving = Moving::default();
    wire::frame(&Hello { magic: MAGIC, token }, &mut out);
    loop {
        tokio::select! {
            biased;
            written = wire::write(&mut writer, &mut out, &mut kept), if kept || !out.is_empty() => {
                moving.wrote(written.map_err(|error| error.to_string())?, out.len());
            }
            message = incoming.next() => match message {
                Some(Ok(message)) => {
                    if arrivals.send(Arrival::Message(id, message)).await.is_err() {
                        return Ok(());
                    }
                }
                Some(Err(error)) => return Err(error.to_string()),
                None => return Ok(()),
            },
            message = outgoing.recv() => match message {
                Some(message) => {
                    let mut asks = matches!(message, ToServer::Ping(_));
                    wire::frame(&message, &mut out);
                    while let Ok(message) = outgoing.try_recv() {
                        asks |= matches!(message, ToServer::Ping(_));
                        wire::frame(&message, &mut out);
                    }
                    // Whether the node is there is answered behind all that is on its way.
                    if asks && moving.has_moved(incoming.part()) {
                        let _ = arrivals.send(Arrival::Part(id)).await;
                    }
                }
                None => return Ok(()),
            },
        }
    }
}
