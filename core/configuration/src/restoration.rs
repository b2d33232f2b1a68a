//! Rebuilding a cluster from the backup of another.
//!
//! The operator's command begins the restoration, creates and fills the databases, and finishes it.
//! Clients cannot write in between, so an interrupted command can continue without overwriting an
//! acknowledged write. The credentials arrive last and in one entry, so no application finds a
//! database empty.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{Configuration, HostRejection, HostState, Rejection, SignedTokens, User, users};
use quorate_raft::ids::ClusterId;
use quorate_raft::time::WallTime;

/// The point in another cluster's backup from which this cluster is being rebuilt.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Restoration {
    /// The cluster that wrote the backup.
    pub source: ClusterId,
    /// The time to restore; `None` for everything in the backup.
    pub at: Option<WallTime>,
}

/// Everything that decides who has access to a cluster.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Credentials {
    /// The users, with the hashes of their passwords and tokens.
    pub users: BTreeMap<String, Arc<User>>,
    /// The keys and revocations of signed tokens.
    pub signed_tokens: Arc<SignedTokens>,
}

impl Credentials {
    /// The credentials of `config`.
    #[must_use]
    pub fn of(config: &Configuration) -> Self {
        let state = HostState::of(config);
        Self { users: state.users.clone(), signed_tokens: Arc::clone(&state.signed_tokens) }
    }
}

/// A step of a [`Restoration`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum RestorationStep {
    /// Begins it in a cluster without databases, or confirms that it is in progress.
    Begin,
    /// Ends it, and adds the credentials. They replace users and keys of the same names.
    Finish(Credentials),
}

pub(super) fn transition(
    state: &mut HostState,
    config: &Configuration,
    restoration: Restoration,
    step: &RestorationStep,
) -> Result<(), Rejection> {
    let is_running = state.restoration == Some(restoration);
    match step {
        RestorationStep::Begin if is_running || config.databases.is_empty() => {
            state.restoration = Some(restoration);
        }
        RestorationStep::Finish(credentials) if is_running => {
            users::add_all(state, config, &credentials.users)?;
            Arc::make_mut(&mut state.signed_tokens).merge(&credentials.signed_tokens, config)?;
            (state.restoration, state.restored_from) = (None, Some(restoration.source));
        }
        _ if state.restoration.is_some() => return Err(HostRejection::OtherRestoration.into()),
        _ => return Err(HostRejection::RestorationNeedsEmptyCluster.into()),
    }
    Ok(())
}
