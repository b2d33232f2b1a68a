//! Carries packets between nodes on encrypted TCP links and by multicast, without deciding whom to
//! dial.
//!
//! [`Transport`] is the runtime's entry point. A link starts with a [`handshake`], in which both
//! sides prove that they know the cluster's credentials, and then carries encrypted packets
//! ([`frame`]).
//!
//! Every length received from the network is checked against a limit before it is used, and the
//! resources that an unauthenticated peer can consume are bounded. See [`NetLimits`].
#![forbid(unsafe_code)]

mod advertised;
mod bind;
mod config;
mod credentials;
mod events;
pub mod frame;
pub mod handshake;
mod interfaces;
mod limits;
mod link;
mod links;
mod multicast;
mod outbox;
mod shared;
mod traffic;
mod transport;

#[cfg(test)]
mod tests;

pub use bind::StartError;
pub use config::{
    MulticastConfig, NetConfig, NetLimits, PORT_COUNT_DEFAULT, PORT_DEFAULT, PublicAddress,
};
pub use credentials::{Credentials, EncryptionSettings};
pub use events::{NetCounters, NetEvent, NetNotice};
pub use interfaces::host_for_wildcard;
pub use interfaces::{has_only_ipv6, interface_addresses, loopback_only};
pub use limits::{Source, evict};
pub use outbox::Outbox;
pub use transport::Transport;
