//! Tests of the encoding of frames and segment headers.

use proptest::prelude::*;
use quorate_raft::ids::{Index, LogId, NodeId};

use crate::frame::{
    BLOCK, FIRST_FRAME, FrameHeader, FrameKind, SegmentHeader, encode_frame, frame_bytes,
};
use crate::item::{decode_changes, decode_entry};

const SEGMENT: SegmentHeader = SegmentHeader {
    number: 5,
    salt: 77,
    first_frame: 100,
    initial_frames: 2,
    previous_salt: 76,
    size: 1 << 20,
    checkpoint: true,
    node: NodeId(1 << 100),
};

/// Builds a segment with one frame.
fn segment_with_frame(parts: [&[u8]; 3]) -> Vec<u8> {
    let mut frame = Vec::new();
    encode_frame(&mut frame, SEGMENT.position(FIRST_FRAME, 103), parts);
    assert_eq!(frame.len() as u64, frame_bytes(parts.concat().len()));
    [SEGMENT.encode(), frame].concat()
}

#[test]
fn segment_header_round_trips_and_detects_bit_flips() {
    let block = SEGMENT.encode();
    assert_eq!(SegmentHeader::decode(&block), Some(SEGMENT));
    for bit in 0..80 * 8 {
        let mut changed = block.clone();
        changed[bit / 8] ^= 1 << (bit % 8);
        assert_eq!(SegmentHeader::decode(&changed), None, "bit {bit}");
    }
}

#[test]
fn frame_is_valid_only_in_its_own_segment_and_offset() {
    let bytes = segment_with_frame([&[9; 100], &[], &[]]);
    assert!(FrameHeader::decode(&SEGMENT, &bytes, FIRST_FRAME).is_some());
    let other_salt = SegmentHeader { salt: 78, ..SEGMENT };
    assert_eq!(FrameHeader::decode(&other_salt, &bytes, FIRST_FRAME), None);
    let other_number = SegmentHeader { number: 6, ..SEGMENT };
    assert_eq!(FrameHeader::decode(&other_number, &bytes, FIRST_FRAME), None);
    let moved = [vec![0; 4096], bytes].concat();
    assert_eq!(FrameHeader::decode(&SEGMENT, &moved, FIRST_FRAME + BLOCK), None);
}

proptest! {
    #[test]
    fn frame_round_trips_and_detects_bit_flips(
        parts in prop::array::uniform3(prop::collection::vec(any::<u8>(), 0..5000)),
        bit in any::<prop::sample::Index>(),
    ) {
        let bytes = segment_with_frame(parts.each_ref().map(Vec::as_slice));
        let read = |bytes: &[u8]| {
            let frame = FrameHeader::decode(&SEGMENT, bytes, FIRST_FRAME)?;
            let parts = [frame.payload, frame.manifest, frame.mirror];
            Some((frame, parts.map(|part| part.read(bytes).map(<[u8]>::to_vec))))
        };
        let (frame, decoded) = read(&bytes).expect("just written");
        prop_assert_eq!((frame.number, frame.kind), (103, FrameKind::Data));
        prop_assert_eq!(decoded, parts.clone().map(Some));
        prop_assert_eq!(frame.next_offset(), bytes.len() as u64);

        let bit = bit.index((72 + parts.concat().len()) * 8);
        let mut changed = bytes.clone();
        changed[8192 + bit / 8] ^= 1 << (bit % 8);
        let intact = read(&changed).map(|(_, parts)| parts.iter().flatten().count());
        prop_assert_eq!(intact, (bit >= 72 * 8).then_some(2), "bit {}", bit);
    }

    #[test]
    fn decoding_arbitrary_bytes_never_panics(
        bytes in prop::collection::vec(any::<u8>(), 0..5000),
        valid in any::<bool>(),
    ) {
        let _ = SegmentHeader::decode(&bytes);
        let _ = FrameHeader::decode(&SEGMENT, &bytes, 0);
        // Also test arbitrary bodies with a valid length and checksum.
        let mut item = bytes;
        if valid && item.len() >= 8 {
            let length = u32::try_from(item.len() - 8).expect("it is short");
            let crc = crc32c::crc32c(&item[8..]);
            item[..4].copy_from_slice(&length.to_le_bytes());
            item[4..8].copy_from_slice(&crc.to_le_bytes());
        }
        if let Some(changes) = decode_changes(&item) {
            prop_assert!(changes.len() <= item.len());
        }
        let _ = decode_entry(&item, LogId(1), Index(1));
    }
}
