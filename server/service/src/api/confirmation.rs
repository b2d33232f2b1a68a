//! The effects that a request must confirm before the node carries it out.

use serde::{Deserialize, Serialize};

/// The header that lists the confirmed effects, separated by commas. It is not a field of the
/// request, because an upload has no JSON body and the previous release refuses unknown fields.
pub const HEADER: &str = "x-quorate-confirm";

/// An effect that cannot be undone, or that stops writes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Hazard {
    DropsData,
    EndsQuorum,
}

impl Hazard {
    /// Its name in [`HEADER`], and the `kind` of the refusal.
    pub fn name(self) -> &'static str {
        match self {
            Self::DropsData => "drops-data",
            Self::EndsQuorum => "ends-quorum",
        }
    }

    /// The flag with which a command confirms it.
    pub fn flag(self) -> &'static str {
        match self {
            Self::DropsData => "--yes",
            Self::EndsQuorum => "--force",
        }
    }
}

/// A hazard of one request.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Consequence {
    pub kind: Hazard,
    /// A description of the loss.
    pub message: String,
}
