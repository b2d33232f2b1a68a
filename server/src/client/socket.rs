//! The connections of commands to nodes.
//!
//! A transfer may take hours, and a node may have to prepare for long what it sends: no time is set for that.
//! What ends a wait is that the other machine's system does not answer any more, and only the socket knows.
//! It is also known here alone whether a failure came before anything of a request was sent.

use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use ureq::config::Config;
use ureq::unversioned::resolver::DefaultResolver;
use ureq::unversioned::transport::{
    Buffers, ConnectionDetails, Connector, LazyBuffers, NextTimeout, RustlsConnector, Transport,
};
use ureq::{Agent, Error, Timeout};

/// A machine that has acknowledged nothing for so long is gone.
#[cfg(target_os = "linux")]
const GONE: Duration = Duration::from_secs(60);
/// While nothing is on its way it is asked this often whether it is there.
const ASK: Duration = Duration::from_secs(10);
/// A node that has begun to answer does not fall silent for so long, unless it hangs.
const SILENT: Duration = Duration::from_secs(60);

/// Whether the connection for the last request came about, TLS included. If not, nothing was sent.
#[derive(Clone, Default, Debug)]
pub(super) struct Connected(Arc<AtomicBool>);

impl Connected {
    pub(super) fn is_so(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// An agent whose connections are those of this module.
pub(super) fn agent(config: Config) -> (Agent, Connected) {
    let connected = Connected::default();
    let connector =
        Dialer(connected.clone()).chain(RustlsConnector::default()).chain(connected.clone());
    (Agent::with_parts(config, connector, DefaultResolver::default()), connected)
}

/// The last in the chain: it is reached when all others have succeeded.
impl<In: Transport> Connector<In> for Connected {
    type Out = In;

    fn connect(&self, _: &ConnectionDetails, made: Option<In>) -> Result<Option<In>, Error> {
        self.0.store(made.is_some(), Ordering::Relaxed);
        Ok(made)
    }
}

/// The first in the chain.
#[derive(Debug)]
struct Dialer(Connected);

impl Connector for Dialer {
    type Out = Socket;

    fn connect(&self, to: &ConnectionDetails, _: Option<()>) -> Result<Option<Socket>, Error> {
        self.0.0.store(false, Ordering::Relaxed);
        let stream = dial(to)?;
        stream.set_nodelay(true)?;
        let socket = SockRef::from(&stream);
        socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(ASK).with_interval(ASK))?;
        #[cfg(target_os = "linux")]
        socket.set_tcp_user_timeout(Some(GONE))?;
        let (input, output) = (to.config.input_buffer_size(), to.config.output_buffer_size());
        Ok(Some(Socket { stream, buffers: LazyBuffers::new(input, output), answering: false }))
    }
}

/// Tries one address of the host after the other; all together may take as long as one.
fn dial(to: &ConnectionDetails) -> Result<TcpStream, Error> {
    let mut failed = Error::HostNotFound;
    let each = to.timeout.not_zero().map(|all| *all / u32::try_from(to.addrs.len()).unwrap_or(1));
    for address in to.addrs.iter() {
        let dialled = match each {
            Some(limit) => TcpStream::connect_timeout(address, limit),
            None => TcpStream::connect(address),
        };
        match dialled {
            Ok(stream) => return Ok(stream),
            Err(error) if error.kind() == ErrorKind::TimedOut => {
                failed = Error::Timeout(Timeout::Connect);
            }
            Err(error) => failed = Error::Io(error),
        }
    }
    Err(failed)
}

/// A connection.
#[derive(Debug)]
struct Socket {
    stream: TcpStream,
    buffers: LazyBuffers,
    /// Something of the answer to the last request has come.
    answering: bool,
}

impl Transport for Socket {
    fn buffers(&mut self) -> &mut dyn Buffers {
        &mut self.buffers
    }

    fn transmit_output(&mut self, amount: usize, timeout: NextTimeout) -> Result<(), Error> {
        self.answering = false;
        self.stream.set_write_timeout(left(timeout)?)?;
        let written = self.stream.write_all(&self.buffers.output()[..amount]);
        written.map_err(|error| in_time(error, timeout))
    }

    fn await_input(&mut self, timeout: NextTimeout) -> Result<bool, Error> {
        let silent = self.answering.then_some(SILENT);
        let limit = left(timeout)?.into_iter().chain(silent).min();
        self.stream.set_read_timeout(limit)?;
        let read = loop {
            match self.stream.read(self.buffers.input_append_buf()) {
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                read => break read.map_err(|error| in_time(error, timeout))?,
            }
        };
        self.buffers.input_appended(read);
        self.answering = true;
        Ok(read > 0)
    }

    fn is_open(&mut self) -> bool {
        // Nothing has been asked for: whatever there is to read is its end.
        let silent = |stream: &TcpStream| {
            stream.set_nonblocking(true)?;
            let peeked = stream.peek(&mut [0]);
            stream.set_nonblocking(false)?;
            Ok::<_, io::Error>(peeked.is_err_and(|error| error.kind() == ErrorKind::WouldBlock))
        };
        silent(&self.stream).unwrap_or(false)
    }
}

/// What is left of the time that was set, if one was.
fn left(timeout: NextTimeout) -> Result<Option<Duration>, Error> {
    match timeout.after.is_zero() {
        true => Err(Error::Timeout(timeout.reason)),
        false => Ok(timeout.not_zero().map(|left| *left)),
    }
}

/// The system says "would block" when the time that was set is over, and "timed out" of a machine that is gone.
fn in_time(error: io::Error, timeout: NextTimeout) -> Error {
    match error.kind() {
        ErrorKind::WouldBlock => Error::Timeout(timeout.reason),
        _ => Error::Io(error),
    }
}
