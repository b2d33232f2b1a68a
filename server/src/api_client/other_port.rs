//! Finds a cluster's HTTP port given its client port, or the reverse.
//!
//! The layout lists both. But a user who has come through Docker's published ports or a tunnel may be
//! unable to reach the listed addresses, or find another cluster there.

use std::collections::BTreeSet;
use std::net::{SocketAddr, TcpStream, ToSocketAddrs as _};
use std::time::Duration;

use quorate_client::is_on_this_host;

use crate::exit::Failure;

/// The time for each address to accept a connection, in each round. The first is short, because a
/// container's address often drops packets.
const PROBE_TIMEOUTS: [Duration; 2] = [Duration::from_millis(250), Duration::from_secs(3)];

/// The kind of port that a command needs.
#[derive(Clone, Copy)]
pub(super) enum Port {
    Http,
    Client,
}

/// An address at which the wanted port may be.
#[derive(Clone)]
pub(super) struct Candidate {
    /// The name or IP address against which a certificate is verified.
    pub(super) host: String,
    pub(super) address: SocketAddr,
}

/// Resolves hosts and ports, and skips the names that do not resolve.
pub(super) fn resolve(servers: &[(String, u16)]) -> Vec<Candidate> {
    let candidates = servers.iter().flat_map(|(host, port)| {
        let addresses = (host.as_str(), *port).to_socket_addrs().into_iter().flatten();
        addresses.map(|address| Candidate { host: host.clone(), address })
    });
    candidates.collect()
}

/// Where the wanted port is likely to be forwarded: on the `given` hosts, as far from the given port as
/// it is on the servers. `servers` has the listed addresses of the given and of the wanted kind. Returns
/// nothing if the user has named one of those.
pub(super) fn forwarded(
    given: &[(String, u16)],
    servers: impl Iterator<Item = (SocketAddr, SocketAddr)>,
) -> Vec<Candidate> {
    let (given, mut offsets) = (resolve(given), BTreeSet::new());
    for (known, wanted) in servers {
        if given.iter().any(|it| it.address == known) {
            return Vec::new();
        }
        offsets.insert(wanted.port().wrapping_sub(known.port()));
    }
    let moved = |mut candidate: Candidate, offset: u16| {
        candidate.address.set_port(candidate.address.port().wrapping_add(offset));
        candidate
    };
    offsets.iter().flat_map(|offset| given.iter().map(|it| moved(it.clone(), *offset))).collect()
}

impl Port {
    /// The first candidate that accepts connections and `is_of_cluster`. It is on this host, unless a
    /// token `may_leave_host`.
    ///
    /// # Errors
    /// [`Failure::NoNode`] with what was wrong with each candidate.
    pub(super) fn find(
        self,
        candidates: &[Candidate],
        may_leave_host: bool,
        is_of_cluster: impl Fn(&Candidate) -> Result<bool, Failure>,
    ) -> Result<&Candidate, Failure> {
        let (mut problems, mut pending) = (BTreeSet::new(), Vec::from_iter(candidates));
        for timeout in PROBE_TIMEOUTS {
            for candidate @ Candidate { address, .. } in std::mem::take(&mut pending) {
                if !may_leave_host && !is_on_this_host(*address) {
                    problems
                        .insert(format!("{address}: not tried without TLS or --allow-plaintext"));
                    continue;
                }
                let problem = match TcpStream::connect_timeout(address, timeout).map(drop) {
                    Ok(()) => match is_of_cluster(candidate) {
                        Ok(true) => return Ok(candidate),
                        Ok(false) => "belongs to another cluster".to_owned(),
                        Err(failure) => failure.to_string(),
                    },
                    Err(_) if timeout == PROBE_TIMEOUTS[0] => {
                        pending.push(candidate);
                        continue;
                    }
                    Err(error) => error.to_string(),
                };
                problems.insert(format!("{address}: {problem}"));
            }
        }
        if problems.is_empty() {
            return Err(self.closed());
        }
        let (name, flag, url) = self.words();
        Err(Failure::NoNode(format!(
            "this command needs a server's {name} port, but reached none ({}). Open or publish that \
             port and name it with --url {url}, or start the nodes with --advertise-{flag} HOST:PORT",
            Vec::from_iter(problems).join("; ")
        )))
    }

    /// The failure for a cluster that lists no such port.
    pub(super) fn closed(self) -> Failure {
        let (name, flag, _) = self.words();
        Failure::NoNode(format!(
            "this command needs a server's {name} port, but none is open to this host; start the \
             nodes with --{flag} :PORT, or use --data on a node's host"
        ))
    }

    /// Its name, its flag and the form of its URL.
    fn words(self) -> (&'static str, &'static str, &'static str) {
        match self {
            Self::Http => ("HTTP", "http", "http[s]://HOST:PORT"),
            Self::Client => ("client", "client", "quorate://HOST:PORT"),
        }
    }
}
