//! A relay in front of the [S3 server](crate::start_seaweedfs) that can be slow, throttle and refuse.

use std::io::{self, BufRead as _, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use crate::{Lab, S3_VARIABLES};

const ADDRESS: &str = "127.0.0.1:8334";
const SERVER: &str = "127.0.0.1:8333";
const PIECE_BYTES: usize = 16 << 10;
const ACCEPT_INTERVAL: Duration = Duration::from_millis(2);

/// A request that has reached the relay.
#[derive(Clone, Debug)]
pub struct S3Request {
    /// The method, the path and the query.
    pub line: String,
    /// The headers, in lower case.
    pub headers: String,
    /// The bytes of its response's body so far.
    pub response_bytes: Arc<AtomicU64>,
}

/// The relay's treatment of one request.
#[derive(Clone, Copy, Debug)]
pub enum S3Fault {
    /// It is passed on.
    None,
    /// It is answered with this status, error code and message.
    Refuse(u16, &'static str, &'static str),
    /// Its response is held back for this long.
    Delay(Duration),
    /// The connection breaks after this many bytes of its body, or of its response if it has none.
    Cut(u64),
}

type Rule = Box<dyn FnMut(&S3Request) -> S3Fault + Send>;

/// One direction of the link, which all connections share.
#[derive(Default)]
struct Link {
    /// 0 for no limit.
    bytes_per_second: AtomicU64,
    busy_until: Mutex<Option<Instant>>,
}

#[derive(Default)]
struct Shared {
    rule: Mutex<Option<Rule>>,
    requests: Mutex<Vec<S3Request>>,
    up: Link,
    down: Link,
    is_stopped: AtomicBool,
}

/// The running relay. It stops when it is dropped.
pub struct S3Relay(Arc<Shared>);

fn lock<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl S3Relay {
    /// The environment of a client of the store behind the relay.
    pub const VARIABLES: [(&str, &str); 4] = {
        let [key, secret, region, _] = S3_VARIABLES;
        [key, secret, region, ("AWS_ENDPOINT_URL", "http://127.0.0.1:8334")]
    };

    /// Starts it in the lab's first namespace.
    #[must_use]
    pub fn start(lab: &Lab) -> Self {
        let relay = Self(Arc::default());
        let shared = Arc::clone(&relay.0);
        // A thread inherits the namespace of the one that starts it.
        lab.inside(1, || {
            let listener = TcpListener::bind(ADDRESS).expect("a free port");
            listener.set_nonblocking(true).expect("a socket");
            thread::spawn(move || {
                while !shared.is_stopped.load(Ordering::Relaxed) {
                    let shared = Arc::clone(&shared);
                    match listener.accept() {
                        Ok((client, _)) => drop(thread::spawn(move || shared.serve(&client))),
                        Err(_) => thread::sleep(ACCEPT_INTERVAL),
                    }
                }
            });
        });
        relay
    }

    /// Lets `rule` decide on all further requests.
    pub fn set_rule(&self, rule: impl FnMut(&S3Request) -> S3Fault + Send + 'static) {
        *lock(&self.0.rule) = Some(Box::new(rule));
    }

    /// Limits each direction. 0 lifts the limit.
    pub fn set_rate(&self, bytes_per_second: u64) {
        for link in [&self.0.up, &self.0.down] {
            link.bytes_per_second.store(bytes_per_second, Ordering::Relaxed);
        }
    }

    /// The requests since the last call.
    #[must_use]
    pub fn take_requests(&self) -> Vec<S3Request> {
        std::mem::take(&mut lock(&self.0.requests))
    }
}

impl Drop for S3Relay {
    fn drop(&mut self) {
        self.0.is_stopped.store(true, Ordering::Relaxed);
    }
}

impl Shared {
    /// Serves one request, and closes the connection.
    fn serve(&self, mut client: &TcpStream) -> io::Result<()> {
        let (mut input, mut head) = (BufReader::new(client), String::new());
        while input.read_line(&mut head)? > 2 {}
        let Some((line, headers)) = head.split_once(" HTTP/1.1\r\n") else { return Ok(()) };
        let (line, headers) = (line.to_owned(), headers.to_ascii_lowercase());
        let length =
            headers.lines().find_map(|it| it.strip_prefix("content-length: ")?.parse().ok());
        let request = S3Request { line, headers, response_bytes: Arc::default() };
        let fault = lock(&self.rule).as_mut().map_or(S3Fault::None, |rule| rule(&request));
        lock(&self.requests).push(request.clone());
        let (length, cut) =
            (length.unwrap_or(0), if let S3Fault::Cut(at) = fault { at } else { u64::MAX });
        let mut body = Vec::new();
        self.up.copy(input.take(length.min(cut)), &mut body, &AtomicU64::new(0))?;
        if let S3Fault::Refuse(status, code, message) = fault {
            let xml = format!("<Error><Code>{code}</Code><Message>{message}</Message></Error>");
            let length = xml.len();
            return write!(
                client,
                "HTTP/1.1 {status} Refused\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{xml}"
            );
        }
        if (body.len() as u64) < length {
            return Ok(());
        }
        let mut server = TcpStream::connect(SERVER)?;
        let head = head.replacen("\r\n", "\r\nconnection: close\r\n", 1);
        server.write_all(&[head.as_bytes(), &body].concat())?;
        if let S3Fault::Delay(delay) = fault {
            thread::sleep(delay);
        }
        let (mut response, mut head) = (BufReader::new(server.take(cut)), String::new());
        while response.read_line(&mut head)? > 2 {}
        client.write_all(head.as_bytes())?;
        self.down.copy(response, &mut client, &request.response_bytes)
    }
}

impl Link {
    fn copy(&self, mut from: impl Read, to: &mut impl Write, count: &AtomicU64) -> io::Result<()> {
        let mut piece = [0; PIECE_BYTES];
        while let length @ 1.. = from.read(&mut piece)? {
            let nanos = (length as u64 * 1_000_000_000)
                .checked_div(self.bytes_per_second.load(Ordering::Relaxed));
            if let Some(nanos) = nanos {
                // A thread that wakes late must not waste the link.
                let (mut busy_until, idle) =
                    (lock(&self.busy_until), Instant::now().checked_sub(ACCEPT_INTERVAL));
                *busy_until =
                    idle.max(*busy_until).map(|start| start + Duration::from_nanos(nanos));
                let wait = busy_until.map(|until| until.saturating_duration_since(Instant::now()));
                drop(busy_until);
                thread::sleep(wait.unwrap_or_default());
            }
            to.write_all(&piece[..length])?;
            count.fetch_add(length as u64, Ordering::Relaxed);
        }
        Ok(())
    }
}
