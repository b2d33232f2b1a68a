//! Checks that the previous release could read what a node sends and stores, by its recorded schemas.

use quorate_codec::schema::Schema;
use quorate_node::backup::BackupOp;
use quorate_node::raft::Payload;
use quorate_node::{LogId, Output, StorageOp, Versions, shard};

use crate::plan::UpgradePlan;

/// The recorded schemas of the cluster version before the newest. The files are links to those
/// in `quorate-codec`, because a published crate cannot include the files of another.
const RECORDS: [&str; 2] =
    [include_str!("../previous-schemas/node.json"), include_str!("../previous-schemas/shard.json")];

/// The schemas of the previous release.
#[derive(Debug)]
pub struct PreviousFormats {
    node: Schema,
    shard: Schema,
}

impl PreviousFormats {
    /// Reads the recorded schemas of the release that `plan` upgrades from.
    pub fn new(plan: UpgradePlan) -> Self {
        let [node, shard] =
            RECORDS.map(|json| Schema::parse(&json.replace(plan.unreleased.unwrap_or(""), "")));
        Self { node, shard }
    }

    /// Fails with the path to a part of `output` that the release does not know.
    pub fn check(&self, output: &Output) -> Result<(), String> {
        match output {
            Output::Packet { bytes, .. } => self.node.check("packet", bytes),
            Output::Datagram { bytes } => self.node.check("datagram", bytes),
            Output::Persist { ops, .. } => ops.iter().try_for_each(|op| self.check_write(op)),
            Output::Backup(call) => match &call.op {
                _ if call.cluster_version > Versions::SUPPORTED.oldest => {
                    Err("a backup's version".into())
                }
                BackupOp::PutSegment(_, it) => {
                    self.node.check("backup segment", &quorate_codec::encode(it))
                }
                BackupOp::PutManifest(_, it) => {
                    self.node.check("backup manifest", &quorate_codec::encode(it))
                }
                _ => Ok(()),
            },
            _ => Ok(()),
        }
    }

    fn check_write(&self, op: &StorageOp) -> Result<(), String> {
        self.node.check("write", &quorate_codec::encode(op))?;
        match op {
            StorageOp::Identity(it) if it.cluster_version > Versions::SUPPORTED.oldest => {
                Err("the directory's version".into())
            }
            StorageOp::Snapshot { log: LogId::CONFIGURATION, snapshot, .. } => {
                self.node.check("configuration", &snapshot.data)
            }
            StorageOp::Append { log, entries } => entries.iter().try_for_each(|entry| {
                let Payload::Data(data) = &entry.payload else { return Ok(()) };
                if *log == LogId::CONFIGURATION {
                    return self.node.check("command", data);
                }
                self.shard.check("entry", data)?;
                let executed = shard::records(data).unwrap_or_default().executed;
                let mut cached = executed.iter().filter(|it| !it.response.is_empty());
                cached.try_for_each(|it| self.shard.check("response", &it.response))
            }),
            _ => Ok(()),
        }
    }
}
