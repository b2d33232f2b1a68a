//! Lets a caller on this node read another server's copy, through the transfer protocol.
//!
//! The caller decides what to fetch and when, so a slow one needs no buffer here.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::CommandReply;
use crate::context::Context;
use crate::ids::{CommandId, LogId, NodeId};
use crate::sql::RequestError;
use crate::time::Time;
use crate::transfer::CopyMessage;

/// How long a donor may be silent. One that is preparing its snapshot says so every second.
const SILENCE_MAX: Duration = Duration::from_secs(20);

/// The commands that wait for a donor, by donor and transfer.
#[derive(Default, Debug)]
pub(crate) struct Downloads {
    waiting: BTreeMap<(NodeId, u64), (CommandId, Time)>,
}

impl Downloads {
    pub(super) fn next(&self) -> Option<Time> {
        self.waiting.values().map(|(_, deadline)| *deadline).min()
    }

    /// Passes a message on to a donor for [`Command::AskDonor`](crate::Command::AskDonor).
    pub(crate) fn ask(
        &mut self,
        cx: &mut Context,
        id: CommandId,
        (donor, log): (NodeId, LogId),
        message: CopyMessage,
    ) {
        let transfer = match message {
            CopyMessage::Request { transfer, .. } | CopyMessage::Fetch { transfer, .. } => {
                Some(transfer)
            }
            _ => None,
        };
        cx.send_copy_message(log, donor, message);
        let Some(transfer) = transfer else {
            let version = cx.config_version();
            return cx.reply(id, CommandReply::Done { version });
        };
        if let Some((replaced, _)) =
            self.waiting.insert((donor, transfer), (id, cx.now + SILENCE_MAX))
        {
            cx.reply(replaced, CommandReply::Failed(RequestError::Busy.into()));
        }
    }

    /// Handles a donor's message, if a command waits for it.
    pub(super) fn on_message(&mut self, cx: &mut Context, donor: NodeId, message: &CopyMessage) {
        match *message {
            CopyMessage::Preparing { transfer } => {
                self.waiting.entry((donor, transfer)).and_modify(|it| it.1 = cx.now + SILENCE_MAX);
            }
            CopyMessage::Offer { transfer, .. }
            | CopyMessage::Refused { transfer, .. }
            | CopyMessage::Chunk { transfer, .. } => {
                if let Some((id, _)) = self.waiting.remove(&(donor, transfer)) {
                    cx.reply(id, CommandReply::Donor(message.clone()));
                }
            }
            _ => {}
        }
    }

    /// Fails the commands whose donor is silent or disconnected.
    pub(super) fn expire(&mut self, cx: &mut Context) {
        let is_over = |(donor, _): &(NodeId, u64), (_, deadline): &mut (CommandId, Time)| {
            cx.now >= *deadline || !cx.peer(*donor).is_connected
        };
        for (_, (id, _)) in Vec::from_iter(self.waiting.extract_if(.., is_over)) {
            cx.reply(id, CommandReply::Failed(RequestError::TimedOut.into()));
        }
    }
}
