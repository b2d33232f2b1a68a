//! A TCP relay that adds a fixed delay in each direction, without limiting throughput.
//!
//! Unlike netem, it works on every kernel. It uses threads, because Tokio's timers have a
//! resolution of one millisecond.

use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use crate::report::{Samples, ms};

/// Half of the round-trip time.
const DELAY: Duration = Duration::from_millis(1);
const CHUNK_BYTES: usize = 256 * 1024;
/// The number of chunks in flight per direction, beyond which the sender is blocked.
const CHUNKS_MAX: usize = 256;

/// A listening relay. Dropping it stops new connections; open ones end when either side closes.
pub(super) struct Relay {
    pub(super) address: SocketAddr,
    listener: TcpListener,
}

impl Relay {
    /// Relays connections to `target`, in the network namespace of the current thread.
    pub(super) fn start(target: SocketAddr) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("bind the relay");
        let acceptor = listener.try_clone().expect("a second handle");
        thread::spawn(move || {
            for client in acceptor.incoming().map_while(Result::ok) {
                // If the target is not listening yet, the client sees a closed connection.
                let _ = TcpStream::connect(target).and_then(|server| {
                    forward(client.try_clone()?, server.try_clone()?)?;
                    forward(server, client)
                });
            }
        });
        Self { address: listener.local_addr().expect("the relay's address"), listener }
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        // On Linux, shutting down a listening socket makes `accept` fail. Only `TcpStream` has the
        // method.
        let socket = self.listener.try_clone().map(std::os::fd::OwnedFd::from);
        let _ = socket.and_then(|socket| TcpStream::from(socket).shutdown(Shutdown::Both));
    }
}

/// Starts copying one direction of a connection.
fn forward(mut from: TcpStream, mut to: TcpStream) -> io::Result<()> {
    to.set_nodelay(true)?;
    let (sender, in_flight) = mpsc::sync_channel(CHUNKS_MAX);
    thread::spawn(move || {
        let mut buffer = vec![0; CHUNK_BYTES];
        while let Ok(length @ 1..) = from.read(&mut buffer) {
            if sender.send((Instant::now() + DELAY, buffer[..length].to_vec())).is_err() {
                break;
            }
        }
    });
    thread::spawn(move || {
        let _ = in_flight.iter().try_for_each(|(due, chunk): (Instant, Vec<u8>)| {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            to.write_all(&chunk)
        });
        let _ = to.shutdown(Shutdown::Write);
    });
    Ok(())
}

/// Measures the median round-trip time through a relay.
pub(super) fn round_trip_ms() -> f64 {
    let measure = || -> io::Result<Samples> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let relay = Relay::start(listener.local_addr()?);
        let mut client = TcpStream::connect(relay.address)?;
        let (mut server, _) = listener.accept()?;
        let round_trip = |_| {
            let start = Instant::now();
            client.write_all(&[0]).and_then(|()| server.read_exact(&mut [0]))?;
            server.write_all(&[0]).and_then(|()| client.read_exact(&mut [0]))?;
            Ok(ms(start.elapsed()))
        };
        (0..50).map(round_trip).collect()
    };
    measure().expect("exchange data through the relay").median()
}
