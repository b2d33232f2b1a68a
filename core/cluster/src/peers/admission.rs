//! Admission control for a cluster whose host restricts access, but which still uses the default
//! password.
//!
//! A member receives all data, so admitting any machine that knows a public password would bypass
//! whatever the host does to authenticate its users. Such a cluster keeps its members, but neither
//! admits nor merges with new nodes on other machines. Test:
//! `only_local_and_returning_nodes_are_admitted`.

use crate::ids::LinkId;
use crate::wire::CoordinatorRequest;
use crate::{Context, Event, View};

/// Whether `link` leads to a node that must be kept out of this cluster.
#[must_use]
pub fn is_untrusted(cx: &View, link: LinkId) -> bool {
    let (Some(config), Some(link)) = (cx.cluster_config, cx.links.all.get(&link)) else {
        return false;
    };
    if !cx.options.default_password || link.same_host || !cx.host_rules.restricts_access(config) {
        return false;
    }
    // A dynamic server leaves the configuration when it stops, and must be able to return.
    let returning =
        config.departed.contains_key(&link.peer) && !config.expelled.contains_key(&link.peer);
    !config.servers.contains_key(&link.peer) && !returning
}

/// Whether the coordinator may consider `request`, which arrived on `link`.
pub(crate) fn admits(cx: &View, link: LinkId, request: &CoordinatorRequest) -> bool {
    if !is_untrusted(cx, link) {
        return true;
    }
    match request {
        // An import that was accepted earlier must finish: its source cluster is gone.
        CoordinatorRequest::Join { dissolved_from, .. } => {
            let source = cx.cluster_config.zip(dissolved_from.last());
            source.is_some_and(|(config, cluster)| config.reservations.contains_key(cluster))
        }
        // These requests add no member, and `is_authorized` checks their sender.
        CoordinatorRequest::Leave
        | CoordinatorRequest::Change(_)
        | CoordinatorRequest::CancelImport { .. } => true,
        _ => false,
    }
}

/// Logs an untrusted peer. It may have a cluster of its own and never send a request.
pub(crate) fn report_untrusted(cx: &mut Context, id: LinkId) {
    if is_untrusted(cx, id)
        && let Some(link) = cx.links.all.get(&id)
        && let (Some(hello), Some(info)) = (&link.hello, &link.info)
        && info.cluster != cx.identity.cluster
    {
        let peer = hello.addresses.node;
        cx.emit(Event::PeerNotAdmitted { peer });
    }
}
