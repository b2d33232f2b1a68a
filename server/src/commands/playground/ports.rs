//! Finds free loopback ports for the playground's nodes.

use std::net::{Ipv4Addr, TcpListener};

use quorate_service::random::random_bytes;

use crate::exit::Failure;

/// The range lies below Linux's ephemeral ports (32768 and up), so that an outgoing connection
/// cannot take the port of a node that is down.
const FIRST: u16 = 20_000;
const SPAN: u16 = 10_000;

/// Returns `count` loopback ports that are currently free.
///
/// # Errors
/// There are not enough free ports, or the OS random number generator failed.
pub(super) fn free(count: usize) -> Result<Vec<u16>, Failure> {
    let offset = u16::from_le_bytes(random_bytes().map_err(Failure::refused)?) % SPAN;
    let candidates = (0..SPAN).map(|step| FIRST + (offset + step) % SPAN);
    let free = candidates.filter(|port| TcpListener::bind((Ipv4Addr::LOCALHOST, *port)).is_ok());
    let ports: Vec<u16> = free.take(count).collect();
    if ports.len() == count {
        return Ok(ports);
    }
    Err(Failure::Refused(format!(
        "cannot find {count} free ports on 127.0.0.1 from {FIRST} upwards; they are all in use, \
         or the loopback interface is down"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_are_free_and_distinct() {
        let mut ports = free(9).unwrap();
        let listeners: Vec<_> =
            ports.iter().map(|port| TcpListener::bind((Ipv4Addr::LOCALHOST, *port))).collect();
        // A concurrent test may take some of them, but most should still be free.
        assert!(listeners.iter().filter(|listener| listener.is_ok()).count() > 4);
        ports.sort_unstable();
        ports.dedup();
        assert_eq!(ports.len(), 9);
        assert!(ports.iter().all(|port| (FIRST..FIRST + SPAN).contains(port)));
    }
}
