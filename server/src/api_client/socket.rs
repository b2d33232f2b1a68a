//! TCP transport for the CLI's HTTP client.
//!
//! Transfers can take hours and a node may need a long time to prepare one, so they have no overall
//! timeout. TCP keepalive detects a dead peer instead. The transport also records whether the
//! connection was established, so that callers know whether a failed request may have been sent.

use std::io;
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use quorate_client::is_on_this_host;
use socket2::{SockRef, TcpKeepalive};
use ureq::config::Config;
use ureq::http::Uri;
use ureq::unversioned::resolver::{DefaultResolver, ResolvedSocketAddrs, Resolver};
use ureq::unversioned::transport::{
    Buffers, ConnectionDetails, Connector, LazyBuffers, NextTimeout, RustlsConnector, Transport,
};
use ureq::{Agent, Error, Timeout};

/// `TCP_USER_TIMEOUT`: the connection fails if the peer acknowledges nothing for this long.
#[cfg(target_os = "linux")]
const DEAD_PEER_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval between keepalive probes on an idle connection.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum gap between reads once a response has started. Detects a hung node.
const READ_STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// Whether the last request's connection was established, including the TLS handshake. If not,
/// nothing was sent.
#[derive(Clone, Default, Debug)]
pub(super) struct ConnectedFlag(Arc<AtomicBool>);

impl ConnectedFlag {
    pub(super) fn is_set(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// Builds an agent that uses this transport.
pub(super) fn agent(config: Config, destination: Destination) -> (Agent, ConnectedFlag) {
    let connected = ConnectedFlag::default();
    let connector =
        Dialer(connected.clone()).chain(RustlsConnector::default()).chain(connected.clone());
    (Agent::with_parts(config, connector, destination), connected)
}

/// Where the agent connects.
#[derive(Clone, Copy, Debug)]
pub(super) struct Destination {
    /// Replaces the URL's host, which then serves only to verify the certificate.
    pub(super) address: Option<SocketAddr>,
    /// Whether it may be another host without TLS.
    pub(super) allows_plaintext: bool,
}

impl Resolver for Destination {
    fn resolve(
        &self,
        uri: &Uri,
        config: &Config,
        timeout: NextTimeout,
    ) -> Result<ResolvedSocketAddrs, Error> {
        let found = match self.address {
            Some(address) => vec![address],
            None => DefaultResolver::default().resolve(uri, config, timeout)?.to_vec(),
        };
        let may_leave_host = self.allows_plaintext || uri.scheme_str() == Some("https");
        let mut usable = self.empty();
        for address in found.into_iter().filter(|it| may_leave_host || is_on_this_host(*it)) {
            usable.push(address);
        }
        if usable.is_empty() { Err(Error::RequireHttpsOnly(uri.to_string())) } else { Ok(usable) }
    }
}

/// Last connector in the chain, so it runs only if all others succeeded.
impl<In: Transport> Connector<In> for ConnectedFlag {
    type Out = In;

    fn connect(&self, _: &ConnectionDetails, transport: Option<In>) -> Result<Option<In>, Error> {
        self.0.store(transport.is_some(), Ordering::Relaxed);
        Ok(transport)
    }
}

/// First connector in the chain: opens the TCP connection.
#[derive(Debug)]
struct Dialer(ConnectedFlag);

impl Connector for Dialer {
    type Out = Socket;

    fn connect(&self, to: &ConnectionDetails, _: Option<()>) -> Result<Option<Socket>, Error> {
        self.0.0.store(false, Ordering::Relaxed);
        let stream = dial(to)?;
        stream.set_nodelay(true)?;
        let socket = SockRef::from(&stream);
        socket.set_tcp_keepalive(
            &TcpKeepalive::new().with_time(KEEPALIVE_INTERVAL).with_interval(KEEPALIVE_INTERVAL),
        )?;
        #[cfg(target_os = "linux")]
        socket.set_tcp_user_timeout(Some(DEAD_PEER_TIMEOUT))?;
        let (input, output) = (to.config.input_buffer_size(), to.config.output_buffer_size());
        Ok(Some(Socket {
            stream,
            buffers: LazyBuffers::new(input, output),
            response_started: false,
        }))
    }
}

/// Tries each address of the host in turn, splitting the connect timeout evenly between them.
fn dial(to: &ConnectionDetails) -> Result<TcpStream, Error> {
    let mut last_error = Error::HostNotFound;
    let per_address =
        to.timeout.not_zero().map(|total| *total / u32::try_from(to.addrs.len()).unwrap_or(1));
    for address in to.addrs.iter() {
        let dialled = match per_address {
            Some(limit) => TcpStream::connect_timeout(address, limit),
            None => TcpStream::connect(address),
        };
        match dialled {
            Ok(stream) => return Ok(stream),
            Err(error) if error.kind() == ErrorKind::TimedOut => {
                last_error = Error::Timeout(Timeout::Connect);
            }
            Err(error) => last_error = Error::Io(error),
        }
    }
    Err(last_error)
}

#[derive(Debug)]
struct Socket {
    stream: TcpStream,
    buffers: LazyBuffers,
    /// Part of the response to the last request has arrived.
    response_started: bool,
}

impl Transport for Socket {
    fn buffers(&mut self) -> &mut dyn Buffers {
        &mut self.buffers
    }

    fn transmit_output(&mut self, amount: usize, timeout: NextTimeout) -> Result<(), Error> {
        self.response_started = false;
        self.stream.set_write_timeout(remaining(timeout)?)?;
        let written = self.stream.write_all(&self.buffers.output()[..amount]);
        written.map_err(|error| map_io_error(error, timeout))
    }

    fn await_input(&mut self, timeout: NextTimeout) -> Result<bool, Error> {
        let stall_limit = self.response_started.then_some(READ_STALL_TIMEOUT);
        let limit = remaining(timeout)?.into_iter().chain(stall_limit).min();
        self.stream.set_read_timeout(limit)?;
        let read = loop {
            match self.stream.read(self.buffers.input_append_buf()) {
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                read => break read.map_err(|error| map_io_error(error, timeout))?,
            }
        };
        self.buffers.input_appended(read);
        self.response_started = true;
        Ok(read > 0)
    }

    fn is_open(&mut self) -> bool {
        // No request is outstanding, so a readable socket means that the peer closed it.
        let is_idle = |stream: &TcpStream| {
            stream.set_nonblocking(true)?;
            let peeked = stream.peek(&mut [0]);
            stream.set_nonblocking(false)?;
            Ok::<_, io::Error>(peeked.is_err_and(|error| error.kind() == ErrorKind::WouldBlock))
        };
        is_idle(&self.stream).unwrap_or(false)
    }
}

/// Returns the time remaining, or `None` if there is no timeout.
fn remaining(timeout: NextTimeout) -> Result<Option<Duration>, Error> {
    match timeout.after.is_zero() {
        true => Err(Error::Timeout(timeout.reason)),
        false => Ok(timeout.not_zero().map(|remaining| *remaining)),
    }
}

/// Maps an expired socket timeout (`WouldBlock`) to a request timeout. `TimedOut` means that the
/// peer is dead and remains an I/O error.
fn map_io_error(error: io::Error, timeout: NextTimeout) -> Error {
    match error.kind() {
        ErrorKind::WouldBlock => Error::Timeout(timeout.reason),
        _ => Error::Io(error),
    }
}
