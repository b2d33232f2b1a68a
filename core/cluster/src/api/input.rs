//! The inputs of the lifecycle: time, packets, I/O results and operator commands.

use std::net::SocketAddr;

use bytes::Bytes;

use crate::configuration::{Addresses, ConfigCommand, OperatorChange};
use crate::ids::{ClusterId, CommandId, LinkId, LogId, NodeId, PersistId};
use crate::wire::Outline;
use crate::{SeedSource, Usage};

/// An event that the driver passes to [`crate::Cluster::handle`].
#[allow(missing_docs)]
#[derive(Clone, Debug)]
pub enum Input {
    /// The time of [`crate::Cluster::next_timeout`] has come.
    Timer,
    /// A multicast datagram has arrived `from` this source address.
    Datagram { from: SocketAddr, bytes: Bytes },
    /// A link is open, and the handshake proved that group, password and encryption settings match.
    LinkUp {
        /// The driver's id for the connection, which it never uses again.
        link: LinkId,
        /// The peer's id, authenticated by the handshake.
        peer: NodeId,
        /// The address that was dialled; `None` if the peer dialled.
        dialed: Option<SocketAddr>,
        /// Whether the peer runs on this host, judging by the connection's two addresses.
        same_host: bool,
    },
    /// A link closed. Packets in flight on it are lost.
    LinkDown { link: LinkId },
    /// The [`Output::Dial`](super::Output::Dial) of `addr` has not led to a link.
    DialFailed { addr: SocketAddr, error: DialError },
    /// An inbound connection `from` this address failed the handshake: group, password or
    /// encryption settings differ.
    PeerRefused { from: SocketAddr },
    /// A complete, decrypted packet has arrived on `link`.
    Packet { link: LinkId, bytes: Bytes },
    /// More of an incomplete packet has arrived on `link`. Send it a few times a second while a packet
    /// is arriving slowly, or the link is closed as silent and the packet is never delivered.
    Receiving { link: LinkId },
    /// The [`Output::Persist`](super::Output::Persist) batch with this `id` is durable. Batches
    /// complete in order.
    Persisted { id: PersistId },
    /// An [`Output::ProbeStorage`](super::Output::ProbeStorage) has ended, with or without an error.
    StorageProbed,
    /// The resource usage of the process. Send it twice a second, or work counts as ill health.
    Usage(Usage),
    /// Storage has failed permanently, for example because the disk is full or an fsync failed. No
    /// further batch will complete. `reason` is the operating system's message.
    StorageFailed { reason: String },
    /// The node's advertised addresses changed, for example because an interface got a new IP.
    AddressesChanged { addresses: Addresses },
    /// The result of a discovery source has changed.
    Seeds {
        /// The addresses from all sources.
        addrs: Vec<SocketAddr>,
        /// The state of every source.
        sources: Vec<SeedSource>,
        /// The new [`ClusterOptions::listed_servers`](super::ClusterOptions::listed_servers).
        listed_servers: Vec<Vec<SocketAddr>>,
    },
    /// An operator command. It gets exactly one [`Output::Reply`](super::Output::Reply), with the
    /// same `id`.
    Command { id: CommandId, command: Command },
    /// The result of an [`Output::CheckSpace`](super::Output::CheckSpace): whether the disk has
    /// room.
    SpaceChecked { is_sufficient: bool },
    /// The result of the [`Output::Outline`](super::Output::Outline) for `log`; `None` if the replica
    /// cannot be read.
    Outlined { log: LogId, outline: Option<Outline> },
    /// The result of the [`Output::Compare`](super::Output::Compare) with this `link` and `log`.
    Compared { link: LinkId, log: LogId, is_included: bool },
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

/// An operator's request to a node, or through it to the cluster.
#[allow(missing_docs)]
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Command {
    /// Shut down gracefully. A dynamic server leaves the cluster; a static one stays in it.
    Stop,
    /// Set [`PeerInfo::intends_to_stop`](crate::wire::PeerInfo::intends_to_stop) at all peers, or
    /// withdraw that announcement.
    AnnounceStop { is_intended: bool },
    /// Remove the `server` with this name or id, or change its role or registration.
    ChangeServer { server: String, change: OperatorChange },
    /// Start or renew the request to dissolve this cluster `into` another. It lapses after 15
    /// seconds.
    Merge { into: ClusterId },
    /// Propose a change to the cluster configuration.
    Change(Box<ConfigCommand>),
}
