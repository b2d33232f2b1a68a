//! Answers one question: does the cluster still list this node?
//!
//! The node cannot simply look at its configuration. The leader stops replicating to a removed
//! server, often before that has received its removal. And a new server replays versions from
//! before its admission, which do not list it either. So there are three sources, and the latest
//! version among them counts: the applied configuration, the reports of peers, and the
//! coordinator's responses. [`Tenure::standing`] is the only place that combines them.

use std::collections::BTreeSet;

use crate::configuration::{Configuration, Registration};
use crate::ids::{ConfigVersion, LogId};
use crate::wire::PeerInfo;
use crate::{State, View};

/// This node's standing in its cluster, by the latest evidence.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Standing {
    /// No configuration that could list the node has reached it yet.
    Unconfirmed,
    /// The configuration lists it, and nothing later says otherwise.
    Listed,
    /// The configuration no longer lists it. Each log keeps it as a voter until that log has
    /// committed its exclusion too.
    Removed {
        /// Whether an operator removed the node while it was running as a member. Such a node
        /// stops. After any other removal, a node that is not shutting down joins again.
        is_expelled: bool,
        /// The logs whose leaders report that they have committed its exclusion.
        released: BTreeSet<LogId>,
    },
}

impl Standing {
    pub(crate) fn is_expelled(&self) -> bool {
        matches!(self, Self::Removed { is_expelled: true, .. })
    }

    pub(crate) fn is_released_from(&self, log: LogId) -> bool {
        matches!(self, Self::Removed { released, .. } if released.contains(&log))
    }
}

/// The configuration versions at which this process has learned that its membership began or ended.
/// Each is zero until then.
#[derive(Default, Debug)]
pub(crate) struct Tenure {
    /// The node's absence from versions before this one means nothing.
    pub(super) admitted: ConfigVersion,
    /// Its presence in versions before this one means nothing. This is remembered, because the peer
    /// that reported it may disconnect.
    pub(super) removed: ConfigVersion,
    /// The version that recorded its shutdown, which removes a dynamic server.
    pub(super) shut_down: ConfigVersion,
}

impl Tenure {
    pub(crate) fn standing(&self, cx: &View) -> Standing {
        let me = cx.id();
        let own = cx.cluster_config.filter(|config| self.is_missing_from(cx, config));
        let listing = cx.cluster_config.and_then(|config| config.servers.get(&me));
        // The coordinator's response does not say whether it has removed the server or recorded it
        // as away. Assume a removal until that version arrives, because a removed node waits
        // longer.
        let has_shut_down = cx.config_version() < self.shut_down
            && listing.is_some_and(|server| server.registration == Registration::Dynamic);
        let reports = || {
            let all = cx.links.all.values().filter_map(|link| Some((link, link.info.as_ref()?)));
            all.filter(|(_, info)| self.is_missing_at(cx, info))
        };
        let is_reported = self.is_current(cx, self.removed) || reports().next().is_some();
        if own.is_none() && !has_shut_down && !is_reported {
            return if listing.is_some() { Standing::Listed } else { Standing::Unconfirmed };
        }
        let is_by_operator = own.is_some_and(|config| config.expelled.contains_key(&me))
            || reports().any(|(link, info)| link.usable() && info.you_were_removed);
        let latest = cx.links.infos().filter(|info| self.is_missing_at(cx, info));
        Standing::Removed {
            // Starting a removed server is how an operator brings it back.
            is_expelled: is_by_operator && cx.state == State::Member,
            released: latest.flat_map(|info| &info.released).copied().collect(),
        }
    }

    /// Whether `config` is evidence of a removal.
    pub(super) fn is_missing_from(&self, cx: &View, config: &Configuration) -> bool {
        config.version >= self.admitted && !config.servers.contains_key(&cx.id())
    }

    /// Whether a peer's report is evidence of a removal. A peer that lags behind this node may have
    /// seen an earlier removal, and not the admission that followed it.
    pub(crate) fn is_missing_at(&self, cx: &View, info: &PeerInfo) -> bool {
        !info.you_are_member && cx.is_own_cluster(info.cluster) && self.is_current(cx, info.version)
    }

    fn is_current(&self, cx: &View, version: ConfigVersion) -> bool {
        version > ConfigVersion::ZERO && version >= cx.config_version().max(self.admitted)
    }
}
