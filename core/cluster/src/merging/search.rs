//! Whether this node has looked for another cluster itself.
//!
//! A link proves only that two nodes have the same group and password. It may have been opened by the
//! other side, which was looking for a server that used to have this address. Databases therefore move
//! or are archived without an operator only if this node's own settings lead to the other cluster.
//! Test: `server_that_has_not_looked_for_a_cluster_stays_out_of_it`.

use std::collections::BTreeSet;

use crate::View;
use crate::ids::ClusterId;
use crate::peers::dialer::Dialer;

/// Whether this node has heard the multicast of `cluster`, or one of its seeds is a member.
pub(super) fn has_sought(cx: &View, dialer: &Dialer, cluster: ClusterId) -> bool {
    if dialer.was_announced(cluster) {
        return true;
    }
    let links = cx.links.all.values().filter(|link| link.cluster() == Some(cluster));
    let members = BTreeSet::from_iter(links.map(|link| link.peer));
    let mut seeds = cx.options.seeds.iter();
    seeds.any(|seed| members.iter().any(|node| dialer.leads_to(cx, *seed, *node)))
}

/// Whether this single server has not found `cluster`, although it has had the time. The other side may
/// simply have been the first to dial, so that takes an announcement and one more in case it is lost.
pub(crate) fn ignores(cx: &View, dialer: &Dialer, cluster: ClusterId) -> bool {
    let patience = cx.options.timings.announce_member * 2;
    let mut links = cx.links.all.values().filter(|link| link.cluster() == Some(cluster));
    cx.cluster_config.is_some_and(|it| it.cluster != cluster && it.servers.len() == 1)
        && links.any(|link| cx.now.since(link.opened_at) > patience)
        && !has_sought(cx, dialer, cluster)
}
