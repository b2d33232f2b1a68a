//! What a replica tells all servers about its shard's log.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::ids::{Index, NodeId, Term};
use crate::raft::Membership;

/// One replica's knowledge of the owner and the voters. Writes do not change it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ShardReport {
    /// The replica's term and the leader of that term, if it knows one.
    pub owner: Option<(Term, NodeId)>,
    /// The term of its last entry and the index of its last membership, both zero in an empty log. Of
    /// two replicas, the one with the greater position has the later voters.
    pub position: (Term, Index),
    /// The voter sets of that membership. They decide elections whether or not it is committed.
    pub voters: Arc<Membership>,
}
