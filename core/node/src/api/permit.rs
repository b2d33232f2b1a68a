//! The permits with which a driver or an application reads a copy without asking the node.

use std::sync::Arc;

use crate::configuration::Configuration;
use crate::ids::{LogId, NodeId};
use crate::shard::{LocalPermit, ReadPermit};
use crate::time::Time;

/// A change to a node's [`ReadPermits`](crate::ReadPermits).
#[derive(Clone, Debug)]
pub enum PermitUpdate {
    /// The configuration in which names are resolved; `None` while the node refuses requests.
    Configuration(Option<Arc<Configuration>>),
    /// The permit of the copy with this log; `None` withdraws it.
    Copy(LogId, Option<ReadPermit>),
    /// The last shared heartbeat that a peer has answered: its round, and when that began. It extends the
    /// leases of the sleeping shards.
    Answer(NodeId, (u64, Time)),
    /// The time until which users may read copies that are not known to be current.
    Contact(Time),
    /// The permit for other processes to read the database with this name; `None` withdraws it.
    Local(String, Option<Box<LocalPermit>>),
}
