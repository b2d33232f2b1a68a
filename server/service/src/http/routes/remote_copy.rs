//! Streams another server's copy of a shard, for a backup through a node whose own is missing or
//! behind.

use axum::body::{Body, Bytes};
use futures_util::stream;
use quorate_node::configuration::{CopyStatus, ShardQueries as _, ShardRef};
use quorate_node::transfer::{ChunkData, ChunkLayout, CopyMessage};
use quorate_node::{Command, CommandReply, Index, LogId, NodeId};

use crate::http::App;
use crate::random::random_bytes;

/// A snapshot that a donor keeps until this is dropped.
pub(super) struct RemoteCopy {
    app: App,
    donor: NodeId,
    log: LogId,
    transfer: u64,
    /// The log index of its content.
    pub(super) index: Index,
    pub(super) shape: ChunkLayout,
}

impl RemoteCopy {
    /// Asks the other servers with a copy in turn for a snapshot that includes entry `at_least`.
    ///
    /// # Errors
    /// The answer of each.
    pub(super) async fn open(
        app: &App,
        shard: ShardRef<'_>,
        at_least: Index,
    ) -> Result<Self, String> {
        let me = app.handle.process().await.map_err(|stopped| stopped.to_string())?.node;
        // Without a coordinator, the recorded status of even the owner's copy may be outdated. It
        // matters only if no position is required, because an empty copy would then qualify.
        let qualifies = |(node, status): &(&NodeId, &CopyStatus)| {
            **node != me && (**status == CopyStatus::Online || at_least > Index::ZERO)
        };
        let copies = shard.shard.copies.iter().filter(qualifies);
        let mut donors = Vec::from_iter(copies.map(|(node, _)| *node));
        // The owner has the most other work, but is certain to have the entry.
        donors.sort_by_key(|node| shard.preferred_leader() == Some(*node));
        let (log, mut failures) = (shard.shard.log, Vec::new());
        for donor in donors {
            let transfer = u64::from_le_bytes(random_bytes().map_err(|error| error.to_string())?);
            let (app, shape) = (app.clone(), ChunkLayout { bytes: 0, chunk: 0 });
            let mut copy = Self { app, donor, log, transfer, index: at_least, shape };
            match copy.ask(CopyMessage::Request { transfer, at_least }).await {
                Ok(CopyMessage::Offer { base, shape, .. })
                    if shape.is_valid() && base.index >= at_least =>
                {
                    (copy.index, copy.shape) = (base.index, shape);
                    return Ok(copy);
                }
                answer => {
                    failures.push(format!("{}: {}", shard.config.name_of(donor), failure(answer)))
                }
            }
        }
        match failures.is_empty() {
            true => Err("no other server has an online copy".to_owned()),
            false => Err(format!("no server could provide a copy ({})", failures.join("; "))),
        }
    }

    /// The file. Each chunk is fetched once the client has taken the previous one.
    pub(super) fn into_body(self) -> Body {
        Body::from_stream(stream::try_unfold((self, 0), async |(copy, chunk)| {
            if chunk == copy.shape.chunks() {
                return Ok(None);
            }
            let bytes = copy.fetch(chunk).await.map_err(std::io::Error::other)?;
            std::io::Result::Ok(Some((bytes, (copy, chunk + 1))))
        }))
    }

    async fn fetch(&self, chunk: u32) -> Result<Bytes, String> {
        let transfer = self.transfer;
        match self.ask(CopyMessage::Fetch { transfer, chunk, known: None, compress: false }).await {
            Ok(CopyMessage::Chunk { chunk: number, data: ChunkData::Plain(bytes), .. })
                if number == chunk && bytes.len() == self.shape.chunk_range(chunk).1 as usize =>
            {
                Ok(bytes)
            }
            answer => Err(failure(answer)),
        }
    }

    async fn ask(&self, message: CopyMessage) -> Result<CopyMessage, String> {
        let command = Command::AskDonor { donor: self.donor, log: self.log, message };
        match self.app.handle.command(command).await {
            Ok(CommandReply::Donor(answer)) => Ok(answer),
            _ => Err("it does not answer".to_owned()),
        }
    }
}

impl Drop for RemoteCopy {
    fn drop(&mut self) {
        let (handle, message) =
            (self.app.handle.clone(), CopyMessage::End { transfer: self.transfer });
        let command = Command::AskDonor { donor: self.donor, log: self.log, message };
        tokio::spawn(async move { handle.command(command).await });
    }
}

fn failure(answer: Result<CopyMessage, String>) -> String {
    match answer {
        Ok(CopyMessage::Refused { reason, .. }) => reason.to_string(),
        Ok(_) => "its answer does not fit the request".to_owned(),
        Err(reason) => reason,
    }
}
