//! Splits SQL requests and replies that exceed the packet size limit, and reassembles them.
//!
//! A link delivers SQL packets in order, so the fragments of a message are consecutive and need no
//! identifier. Other packets, such as heartbeats, may be sent between them.

use bytes::Bytes;

use super::{Packet, WireError, encode_packet};
pub use crate::sql::limits::MESSAGE_BYTES_MAX;

/// Splits an encoded [`Packet::Sql`] or [`Packet::SqlReply`] into encoded [`Packet::Fragment`]s.
pub(crate) fn split(message: Bytes, fragment_bytes: usize) -> impl Iterator<Item = Bytes> {
    (0..message.len()).step_by(fragment_bytes).map(move |start| {
        let end = message.len().min(start + fragment_bytes);
        let (last, bytes) = (end == message.len(), message.slice(start..end));
        encode_packet(&Packet::Fragment { last, bytes }).into()
    })
}

/// The fragments of the current message on one link.
#[derive(Default, Debug)]
pub(crate) struct Reassembly {
    received: Vec<u8>,
}

impl Reassembly {
    /// Adds a fragment, and returns the message if it is now complete.
    ///
    /// # Errors
    /// The message is too long or is not SQL. The link must be closed.
    pub(crate) fn add(&mut self, bytes: &[u8], last: bool) -> Result<Option<Packet>, WireError> {
        if self.received.len() + bytes.len() > MESSAGE_BYTES_MAX {
            return Err(WireError::TooLong);
        }
        self.received.extend_from_slice(bytes);
        if !last {
            return Ok(None);
        }
        let message = quorate_codec::decode(&std::mem::take(&mut self.received));
        match message.map_err(|_| WireError::Malformed)? {
            packet @ (Packet::Sql { .. } | Packet::SqlReply { .. }) => Ok(Some(packet)),
            _ => Err(WireError::Malformed),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sql::{Position, Reply, Rows, Value};
    use crate::wire::{ClusterPacket, decode_packet};

    #[test]
    fn consecutive_messages_are_reassembled() {
        let mut reassembly = Reassembly::default();
        for length in 1980..2000 {
            let rows = Rows { rows: vec![vec![Value::Blob(vec![7; length])]], ..Rows::default() };
            let reply = Reply::Done { at: Position::default(), rows: vec![rows] };
            let sent = Packet::SqlReply { id: 1, response: reply.into() };
            let received = split(encode_packet(&sent).into(), 1000).filter_map(|fragment| {
                let Ok(Packet::Fragment { last, bytes }) = decode_packet(&fragment) else {
                    panic!("not a fragment");
                };
                reassembly.add(&bytes, last).unwrap()
            });
            assert!(received.eq([sent]));
        }
    }

    #[test]
    fn only_sql_may_be_fragmented() {
        let other = encode_packet(&Packet::Cluster(ClusterPacket::Alive {
            heard: Vec::new(),
            missed: [].into(),
        }));
        assert_eq!(Reassembly::default().add(&other, true), Err(WireError::Malformed));
    }
}
