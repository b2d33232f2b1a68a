//! The inputs of the lifecycle: time, packets, I/O results and operator commands.

use std::net::SocketAddr;

use bytes::Bytes;

use crate::configuration::{Addresses, ConfigCommand, OperatorChange};
use crate::ids::{ClusterId, CommandId, LinkId, LogId, NodeId, PersistId};
use crate::wire::Content;
use crate::{SeedSource, Usage};

/// An event that the driver passes to [`crate::Cluster::handle`].
#[derive(Clone, Debug)]
pub enum Input {
    /// [`crate::Cluster::next_timeout`] has passed.
    Timer,
    /// A multicast datagram arrived.
    Datagram {
        /// The sender's address.
        from: SocketAddr,
        /// The payload.
        bytes: Bytes,
    },
    /// A link is open, and the handshake proved that group, password and encryption settings match.
    LinkUp {
        /// The new link.
        link: LinkId,
        /// The peer's id, authenticated by the handshake.
        peer: NodeId,
        /// The address that was dialled; `None` if the peer dialled.
        dialed: Option<SocketAddr>,
        /// Whether the peer runs on this host, judging by the connection's two addresses.
        same_host: bool,
    },
    /// A link closed. Packets in flight on it are lost.
    LinkDown {
        /// The closed link.
        link: LinkId,
    },
    /// An [`Output::Dial`](super::Output::Dial) failed.
    DialFailed {
        /// The dialled address.
        addr: SocketAddr,
        /// The cause.
        error: DialError,
    },
    /// An inbound connection failed the handshake: group, password or encryption settings differ.
    PeerRefused {
        /// The peer's address.
        from: SocketAddr,
    },
    /// A complete, decrypted packet arrived.
    Packet {
        /// The link that it arrived on.
        link: LinkId,
        /// The encoded packet.
        bytes: Bytes,
    },
    /// An [`Output::Persist`](super::Output::Persist) batch is durable. Batches complete in order.
    Persisted {
        /// The batch id.
        id: PersistId,
    },
    /// An [`Output::ProbeStorage`](super::Output::ProbeStorage) has ended, with or without an error.
    StorageProbed,
    /// The resource usage of the process. Send it twice a second, or work counts as ill health.
    Usage(Usage),
    /// Storage failed permanently, for example because the disk is full or an fsync failed. No
    /// further batch will complete.
    StorageFailed {
        /// The operating system's error message.
        reason: String,
    },
    /// The node's advertised addresses changed, for example because an interface got a new IP.
    AddressesChanged {
        /// The new addresses.
        addresses: Addresses,
    },
    /// The result of a discovery source has changed.
    Seeds {
        /// The addresses from all sources.
        addrs: Vec<SocketAddr>,
        /// The state of every source.
        sources: Vec<SeedSource>,
        /// The addresses from `--join` alone: the new
        /// [`JoinOptions::targets`](super::JoinOptions::targets).
        join_targets: Vec<SocketAddr>,
    },
    /// An operator command. It gets exactly one [`Output::Reply`](super::Output::Reply).
    Command {
        /// Echoed in the reply.
        id: CommandId,
        /// The command.
        command: Command,
    },
    /// The result of an [`Output::CheckSpace`](super::Output::CheckSpace).
    SpaceChecked {
        /// Whether the disk has room.
        is_sufficient: bool,
    },
    /// The result of an [`Output::CheckContent`](super::Output::CheckContent).
    ContentChecked {
        /// The link of the request.
        link: LinkId,
        /// The replica's log.
        log: LogId,
        /// The replica's content.
        content: Content,
    },
}

/// Why a dial failed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DialError {
    /// The connection failed or timed out.
    Unreachable,
    /// The handshake failed: group, password or encryption settings differ.
    Refused,
    /// The address leads to this node itself.
    Myself,
}

/// An operator command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Command {
    /// Shut down gracefully. A dynamic server leaves the cluster; a static one stays in it.
    Stop,
    /// Set [`PeerInfo::intends_to_stop`](crate::wire::PeerInfo::intends_to_stop) at all peers.
    AnnounceStop {
        /// False withdraws the announcement.
        is_intended: bool,
    },
    /// Remove a server, or change its role or registration.
    ChangeServer {
        /// The server's name or id.
        server: String,
        /// The change.
        change: OperatorChange,
    },
    /// Start or renew the request to dissolve this cluster into another. It lapses after 15 seconds.
    Merge {
        /// The cluster that remains.
        into: ClusterId,
    },
    /// Propose a change to the cluster configuration.
    Change(Box<ConfigCommand>),
}
