//! Reports of corruption in the log store.

use std::fmt;
use std::path::PathBuf;

use quorate_raft::Index;
use quorate_raft::ids::LogId;

/// Describes durable data that is corrupt or missing.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CorruptionFinding {
    /// The segment file in which the problem was found.
    pub path: PathBuf,
    /// The offset in bytes.
    pub offset: u64,
    /// A description of the problem.
    pub problem: &'static str,
    /// The data that it has destroyed.
    pub loss: Loss,
}

/// The data that a corruption has destroyed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Loss {
    /// Nothing, because a second copy is intact.
    Nothing,
    /// The content of these entries, which may be obsolete. Their indexes and terms are known.
    Entries(Vec<(LogId, Index)>),
    /// Records that may have changed any log.
    Records,
}

impl fmt::Display for CorruptionFinding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at byte {}: {}; ", self.path.display(), self.offset, self.problem)?;
        match &self.loss {
            Loss::Nothing => f.write_str("repaired from the second copy"),
            Loss::Records => f.write_str("records of any log may be lost"),
            Loss::Entries(entries) => {
                let Some((log, index)) = entries.first() else { return Ok(()) };
                write!(f, "entry {index} of log {} is unreadable", log.0)?;
                match entries.len() - 1 {
                    0 => Ok(()),
                    more => write!(f, ", and {more} more"),
                }
            }
        }
    }
}
