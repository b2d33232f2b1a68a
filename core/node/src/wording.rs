//! Words the lifecycle's rejections and a lost quorum for Quorate's operators.
//!
//! The lifecycle states only facts, because it does not know the program that runs on it. This
//! module adds the next step wherever a fact can last, and so appears in a condition and in the
//! log. The advice for a command that is refused at once belongs to the server.

use crate::configuration::{HostRejection, Rejection};
use crate::{NoQuorum, RecoveryAdvice};

/// The message for `rejection`. It includes the next step if that keeps a node from joining or a
/// cluster from merging.
#[must_use]
pub fn rejection(rejection: &Rejection) -> String {
    if let Some(own) = HostRejection::of(rejection) {
        return own.to_string();
    }
    let next_step = match rejection {
        Rejection::DuplicateName { name, .. } => {
            return format!(
                "{rejection}; choose another with --name. If this node is to replace that server, \
                 run `quorate server remove {name}`, or `quorate new-identity` here if the cluster \
                 no longer lists it"
            );
        }
        Rejection::ExpectNotMet { expected, present } => {
            return format!(
                "the cluster expects {expected} servers before its first database is created \
                 (--expect), but has {present}; start more servers"
            );
        }
        Rejection::ServerNameReserved { .. } => {
            "; restart this server with another --name, start the other one first, or release its \
             databases with `quorate db drop`"
        }
        Rejection::ImportPending { .. } => {
            "; start that server, or release its databases with `quorate db drop`"
        }
        Rejection::CopyUnusable { .. } => {
            ". See `quorate status` and the log, then free disk space, restore the database from a \
             backup, or drop it"
        }
        Rejection::NotReserved { .. } => {
            ". To join without them, stop the node, run `quorate new-identity --data DIR` and start it \
             again (their files stay under backup/clusters)"
        }
        Rejection::DefaultPassword => "; restart every node with the same --password-file",
        Rejection::VersionsDiffer { .. } => {
            "; upgrade the older one, and run `quorate upgrade finalize` there"
        }
        _ => "",
    };
    format!("{rejection}{next_step}")
}

/// The voters that are missing, followed by the way to recover without them if there is one.
#[must_use]
pub fn no_quorum(lost: &NoQuorum) -> String {
    match &lost.advice {
        Some(advice) if !lost.missing.is_empty() => format!("{lost}. {}", recovery(advice)),
        _ => lost.to_string(),
    }
}

/// The steps that restore service if the missing voters cannot return.
#[must_use]
pub fn recovery(advice: &RecoveryAdvice) -> String {
    let RecoveryAdvice { survivors, wiped, damaged, recovered_as, .. } = advice;
    if let Some(into) = recovered_as {
        return format!(
            "This cluster has already been recovered as cluster {into:.8}; do not recover it again. \
             This node is about to follow, or to stop and say why"
        );
    }
    let condition = if !damaged.is_empty() {
        format!(
            "The log is damaged on {}. Start any servers that are down. If that does not \
             restore the quorum",
            damaged.join(", ")
        )
    } else if wiped.is_empty() {
        "Restart the missing servers, or check this node's network if they are running. If their data \
         is permanently lost".to_owned()
    } else {
        format!(
            "{} restarted with an empty data directory and cannot vote. Unless enough voters \
             return with their original data",
            wiped.join(", ")
        )
    };
    let node = survivors.first().map_or("a server that has its data", String::as_str);
    format!(
        "{condition}, leave all remaining servers running and run `quorate recover --unsafe` on \
         {node}. It shows what would be kept and lost, and changes nothing until you confirm that"
    )
}
