//! The next steps after a refused command, and for a node that is not running.
//!
//! The configuration and the store state only what is wrong. The commands that help are known to this
//! crate.

use std::path::Path;

use quorate_node::MergeError;
use quorate_node::configuration::{HostRejection, Rejection};
use quorate_node::{ClusterError, wording};

use crate::escape::shell_quote;

/// The data directory in `packaging/quorate.service`.
pub const SERVICE_DATA: &str = "/var/lib/quorate";
/// Exists while systemd runs the machine; see `sd_booted(3)`.
const SYSTEMD_MARKER: &str = "/run/systemd/system";

/// How to start the node of the directory `data`, as an imperative clause. It never offers a bare
/// `quorate start`: without its settings, the node would be a stranger to its cluster.
pub fn start(data: &Path) -> &'static str {
    if data == Path::new(SERVICE_DATA) && Path::new(SYSTEMD_MARKER).exists() {
        "run `systemctl start quorate`"
    } else if pod().is_some() {
        "let Kubernetes restart the node"
    } else {
        "start the node with its usual settings"
    }
}

/// The name of the Kubernetes pod in which this process runs, if any.
fn pod() -> Option<String> {
    std::env::var_os("KUBERNETES_SERVICE_HOST").and(std::env::var("HOSTNAME").ok())
}

/// How to make the stopped node of `data` rejoin as a new server, as an imperative clause.
pub(crate) fn rejoin(data: &Path) -> String {
    let command = format!("quorate new-identity --data {}", shell_quote(data));
    match pod() {
        // Nothing can be run in a container that keeps exiting, but a copy of its pod has its volume.
        Some(pod) => format!(
            "run `kubectl debug {pod} --copy-to repair --profile general --same-node --attach --container \
             quorate -- {command}`, and then `kubectl delete pod repair {pod}`"
        ),
        None => format!("run `{command}`, and then {}", start(data)),
    }
}

/// The message for a command that has failed.
pub(crate) fn cluster_error(error: &ClusterError) -> String {
    let not_merged = "clusters were not merged and no database was archived";
    match error {
        ClusterError::Refused(reason) => rejection(reason),
        ClusterError::Merge(MergeError::Refused(reason)) => {
            format!("{not_merged}: {}", rejection(reason))
        }
        ClusterError::Merge(MergeError::Unreachable) => {
            format!("{error}; check `quorate status` on both sides")
        }
        ClusterError::Merge(MergeError::ShardUnavailable { database, shard }) => format!(
            "{error}; nothing was changed. Start its servers. If they are lost or belong to the other \
             cluster, run `quorate db recover {database}/{shard}` on this server, and `quorate db \
             drop {database}` if that finds nothing to continue from. Then repeat the merge"
        ),
        ClusterError::NoQuorum(lost) => format!("no quorum: {}", wording::no_quorum(lost)),
        ClusterError::OutcomeUnknown => format!("{error}; check `quorate status` before retrying"),
        _ => error.to_string(),
    }
}

/// The message for a change that the configuration does not allow.
pub fn rejection(rejection: &Rejection) -> String {
    if let Some(own) = HostRejection::of(rejection) {
        return format!("{own}{}", next_step_after(own));
    }
    match rejection {
        Rejection::UnknownServer { .. } => format!("{rejection}; `quorate status` lists them"),
        Rejection::NameReserved { name, .. } => format!(
            "{rejection}; start that server, or release the name with `quorate db drop {name}`"
        ),
        Rejection::LastCopy { server, .. } => {
            format!(
                "{rejection}. If the database has `copies`, `quorate server drain {server}` moves it"
            )
        }
        Rejection::TieBreakerIsReplica { name } => {
            format!("{rejection}; run `quorate server set-role {name} master` first")
        }
        Rejection::ZoneTooSmall { .. } => format!(
            "{rejection}; start more servers with --zone, or change \"zone\" or \"commitInZone\""
        ),
        Rejection::ZoneNeeded { server, .. } => format!(
            "{rejection}; first start another server in its zone or in a new one. To give up that \
             protection instead, run `quorate server remove {server}`"
        ),
        Rejection::UpgradeIncomplete { .. } => format!(
            "{rejection}; start each with the new release, or use `quorate server remove` for one \
             that will not return"
        ),
        Rejection::NotFinalized { .. } => {
            format!("{rejection}. Upgrade all servers, and then run `quorate upgrade finalize`")
        }
        _ => wording::rejection(rejection),
    }
}

/// The next step, with the punctuation that joins it to the message. Empty if that says enough.
fn next_step_after(rejection: &HostRejection) -> &'static str {
    use HostRejection as R;
    match rejection {
        R::UserExists { .. } => "; change it with `quorate user role`, `password` or `token`",
        R::UnknownUser { .. } | R::UnknownGrant { .. } | R::UnknownToken { .. } => {
            "; `quorate user list` lists them"
        }
        R::FirstUser { .. } => "; add one with `quorate user add NAME --role admin`",
        R::LastAdmin { .. } => "; first promote another user with `quorate user role NAME admin`",
        R::TokenExists { .. } => "; choose another name with --name, or drop that token first",
        R::KeyWithoutUsers => "; first run `quorate user add NAME --role admin`",
        R::KeyExists { .. } => {
            "; it has the same name or the same public key. `quorate key list` lists the keys"
        }
        R::KeyDropped => "; generate a new key",
        R::KeysRemain => "; drop them first with `quorate key drop`",
        R::UnknownKey { .. } => "; `quorate key list` lists them",
        R::RestorationNeedsEmptyCluster => {
            "; restore a whole cluster into a new one, or single databases with `quorate restore DB \
             --from`"
        }
        _ => "",
    }
}
