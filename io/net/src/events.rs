//! Events and counters that the transport reports to the runtime.

use std::io;
use std::net::SocketAddr;

use bytes::Bytes;
use quorate_cluster::DialError;
use quorate_raft::ids::{LinkId, NodeId};
use thiserror::Error;

use super::frame::FrameError;

/// An event from the transport. Except for `Notice`, each corresponds to a
/// [`quorate_node::Input`].
#[derive(Debug)]
pub enum NetEvent {
    /// A link is open, authenticated and encrypted.
    LinkUp {
        /// The link's id, which is never reused.
        link: LinkId,
        /// The node at the other end.
        peer: NodeId,
        /// The address that was dialed, or `None` for an incoming connection.
        dialed: Option<SocketAddr>,
        /// Whether both ends of the connection are on this host.
        same_host: bool,
    },
    /// A link was closed by the peer or has failed.
    LinkDown {
        /// The id under which the link was reported as up.
        link: LinkId,
    },
    /// An outgoing connection attempt ended without a link.
    DialFailed {
        /// The address that was dialed.
        addr: SocketAddr,
        /// Why no link was established.
        error: DialError,
    },
    /// An incoming connection failed authentication.
    PeerRefused {
        /// The address that the connection came from.
        from: SocketAddr,
    },
    /// More of a packet that is arriving slowly has been received.
    Receiving {
        /// The link on which it is arriving.
        link: LinkId,
    },
    /// A complete packet was received and decrypted.
    Packet {
        /// The link on which it arrived.
        link: LinkId,
        /// The plaintext of the packet, which the transport does not decode.
        bytes: Bytes,
    },
    /// A multicast datagram was received from a trusted address.
    Datagram {
        /// The address and port of the sender.
        from: SocketAddr,
        /// The payload of the datagram, which the transport does not decode.
        bytes: Bytes,
    },
    /// The advertised address has changed. See [`Transport::advertised_addr`].
    ///
    /// [`Transport::advertised_addr`]: super::Transport::advertised_addr
    AddressChanged,
    /// A condition to log. It is not passed to the core.
    Notice(NetNotice),
}

/// A network condition for the operator's log. Reported when it starts, not every time it is
/// observed.
#[derive(Debug, Error)]
pub enum NetNotice {
    /// A peer's release has no cluster version in common with this one.
    #[error("the node at {peer} {mismatch}")]
    VersionMismatch {
        /// The address of the incompatible node.
        peer: SocketAddr,
        /// The versions of both.
        mismatch: quorate_raft::version::VersionMismatch,
    },
    /// A node that is bound to loopback was asked to dial another host.
    #[error(
        "cannot connect to {peer}: this node is bound to loopback; to reach other hosts, start it \
         with --password-file and without a loopback --bind"
    )]
    BeyondLoopback {
        /// The address that was not dialed.
        peer: SocketAddr,
    },
    /// Another process uses this node's id.
    #[error(
        "duplicate node id: the node at {peer} has the same id as this node, so one data \
         directory is a copy of the other. The outdated node stops once it contacts a server that \
         detects this. If neither stops, stop the unwanted node and restart it with an empty data \
         directory"
    )]
    DuplicateNodeId {
        /// The other process's address.
        peer: SocketAddr,
    },
    /// The other end of a connection does not use the node protocol.
    #[error("{peer} is not a Quorate node; check the member list and the port")]
    NotQuorate {
        /// The address of the other end of the connection.
        peer: SocketAddr,
    },
    /// An incoming connection exceeded the limit on concurrent handshakes.
    #[error("connection from {from} rejected: too many concurrent handshakes")]
    TooManyHandshakes {
        /// The address that the connection came from.
        from: SocketAddr,
    },
    /// An incoming connection exceeded the limit on open links.
    #[error("connection from {peer} rejected: the limit of {max} peer connections is reached")]
    TooManyLinks {
        /// The address that the connection came from.
        peer: SocketAddr,
        /// The largest number of links that may be open at once.
        max: usize,
    },
    /// Accepting a connection failed.
    #[error("cannot accept peer connections: {error}; check the open file limit (ulimit -n)")]
    Accept {
        /// The error from accepting on the listening socket.
        error: io::Error,
    },
    /// A link was closed because the peer does not read fast enough.
    #[error(
        "closed the connection to node {peer}: it is not reading fast enough ({queued_bytes} \
         bytes queued)"
    )]
    SlowPeer {
        /// The id of the link that was closed.
        link: LinkId,
        /// The node at the other end of the link.
        peer: NodeId,
        /// The size of the write queue in bytes.
        queued_bytes: usize,
    },
    /// A link was closed because of an invalid incoming record or an oversized packet.
    #[error("closed the connection to node {peer}: {error}")]
    BadFrame {
        /// The id of the link that was closed.
        link: LinkId,
        /// The node at the other end of the link.
        peer: NodeId,
        /// The reason why the record or packet was rejected.
        error: FrameError,
    },
    /// Multicast is failing on an interface and will be retried.
    #[error("multicast failed on {interface}: {error}; retrying every second")]
    MulticastFailing {
        /// The interface name and address.
        interface: String,
        /// The error from the multicast socket on that interface.
        error: io::Error,
    },
    /// Multicast started working on an interface, or recovered.
    #[error("multicast discovery is active on {interface}")]
    MulticastActive {
        /// The interface name and address.
        interface: String,
    },
    /// An interface used for multicast is down or was removed.
    #[error("interface {interface} is down or was removed; multicast resumes when it is back")]
    InterfaceDown {
        /// The interface name and address.
        interface: String,
    },
    /// No interface is usable for multicast.
    #[error("no usable interface for multicast discovery; waiting for one to come up")]
    NoMulticastInterface,
}

/// Transport counters since startup.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct NetCounters {
    /// Incoming connections that failed authentication.
    pub peers_refused: u64,
    /// Incoming connections rejected by the limit on concurrent handshakes.
    pub handshakes_rejected: u64,
    /// Incoming handshakes that failed through a timeout, a lost connection or invalid data.
    pub handshakes_failed: u64,
    /// Links closed because of a framing error.
    pub links_bad: u64,
    /// Links closed because the peer did not read fast enough.
    pub links_slow: u64,
    /// Datagrams dropped for exceeding the size limit.
    pub datagrams_oversized: u64,
    /// Datagrams dropped because their source is not trusted.
    pub datagrams_untrusted: u64,
    /// Datagrams dropped because the event channel or the socket buffer was full.
    pub datagrams_dropped: u64,
    /// Datagrams delivered to the runtime.
    pub datagrams_received: u64,
    /// Links established, by dialing or by accepting a connection.
    pub links_opened: u64,
}
