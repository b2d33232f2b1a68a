//! Decodes effects that arrive in parts, which may be split anywhere.

use super::decode::{DecoderState, TRUNCATED};
use super::{DecodeError, Decoder, Segment};

/// The buffer capacity that is kept after a large row.
const KEPT_BYTES: usize = 1024 * 1024;

#[derive(Default)]
pub(crate) struct SegmentStream {
    /// `None` before the version byte.
    decoder: Option<DecoderState>,
    /// The start of a segment whose end has not arrived yet.
    partial: Vec<u8>,
}

impl SegmentStream {
    /// Visits the segments that `bytes` complete.
    pub(crate) fn feed<E: From<DecodeError>>(
        &mut self,
        bytes: &[u8],
        visit: impl FnMut(Segment<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        if bytes.is_empty() {
            return Ok(());
        }
        let mut partial = std::mem::take(&mut self.partial);
        if partial.is_empty() {
            let used = self.visit_complete(bytes, visit)?;
            partial.extend_from_slice(&bytes[used..]);
        } else {
            partial.extend_from_slice(bytes);
            let used = self.visit_complete(&partial, visit)?;
            if used > 0 {
                partial.drain(..used);
                partial.shrink_to(KEPT_BYTES);
            }
        }
        self.partial = partial;
        Ok(())
    }

    /// Checks that the effects ended at a segment boundary.
    pub(crate) fn check_complete(&self) -> Result<(), DecodeError> {
        if self.partial.is_empty() { Ok(()) } else { Err(TRUNCATED) }
    }

    /// Visits the complete segments at the start of `bytes`, and returns their length.
    fn visit_complete<E: From<DecodeError>>(
        &mut self,
        bytes: &[u8],
        mut visit: impl FnMut(Segment<'_>) -> Result<(), E>,
    ) -> Result<usize, E> {
        let mut decoder = match self.decoder.take() {
            Some(state) => Decoder::resume(bytes, state),
            None => Decoder::new(bytes)?,
        };
        loop {
            let used = bytes.len() - decoder.rest().len();
            match decoder.next() {
                Ok(Some(segment)) => visit(segment)?,
                Ok(None) | Err(TRUNCATED) => {
                    self.decoder = Some(decoder.into_state());
                    return Ok(used);
                }
                Err(error) => return Err(error.into()),
            }
        }
    }
}
