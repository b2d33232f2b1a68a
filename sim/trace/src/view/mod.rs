//! The HTML viewer, which shows a run as a timeline with one lane per host and client.
//!
//! The recording is fed by the same calls as the lines of [`crate::Trace`] and consumes no
//! randomness, so a run has the same events and hash with or without it.

mod columns;
mod event;
mod message;
mod outline;
mod page;
mod recording;
mod state;

pub use event::{EventKind, Lane, RequestOutcome, RequestRef, TraceEvent};
pub(crate) use message::MessageInfo;
pub use page::page;
pub use recording::{DeliveryOutcome, MessageId, Recording, TransitFault};
