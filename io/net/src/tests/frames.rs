//! Tests of record and packet framing, without sockets.

use bytes::Bytes;
use proptest::prelude::*;
use quorate_cluster::wire::PACKET_BYTES_MAX;
use quorate_raft::ids::NodeId;

use super::credentials;
use crate::frame::{FrameError, FrameReader, FrameWriter, PacketReader, RECORD_HEADER_BYTES};
use crate::handshake::Established;
use crate::handshake::messages::{Initiator, Responder};
use crate::handshake::session::{RECORD_BYTES_MAX, Session, SessionError, TAG_BYTES};

/// Runs a handshake and returns the sessions of both sides.
fn sessions() -> (Session, Session) {
    let (initiator, hello) = Initiator::new(&credentials(), NodeId(1));
    let (responder, challenge) = Responder::challenge(&credentials(), NodeId(2), &hello).unwrap();
    let (proving, proof) = initiator.prove(&challenge).unwrap();
    let (Established { session: b, .. }, answer) = responder.answer(&proof).unwrap();
    (proving.finish(&answer).unwrap().session, b)
}

fn direction() -> (FrameWriter, FrameReader) {
    let (a, b) = sessions();
    (FrameWriter::new(a.encryptor), FrameReader::new(b.decryptor))
}

/// Encrypts `packet` in a record of its own.
fn send(writer: &mut FrameWriter, packet: &[u8]) {
    writer.push(packet).unwrap();
    writer.flush().unwrap();
}

fn read_all(reader: &mut FrameReader) -> Result<Vec<Bytes>, FrameError> {
    let mut packets = Vec::new();
    while let Some(packet) = reader.next_packet()? {
        packets.push(packet);
    }
    Ok(packets)
}

#[test]
fn small_packets_share_a_record_and_large_ones_span_several() {
    let (mut writer, mut reader) = direction();
    for n in 0..100_u8 {
        writer.push(&[n; 10]).unwrap();
    }
    writer.flush().unwrap();
    let one_record = RECORD_HEADER_BYTES + 100 * 14 + TAG_BYTES;
    assert_eq!(writer.encrypted().len(), one_record);
    let long = vec![9; PACKET_BYTES_MAX];
    send(&mut writer, &long);
    for chunk in writer.encrypted()[..one_record].chunks(7) {
        reader.buffer().extend_from_slice(chunk);
    }
    assert_eq!(read_all(&mut reader).unwrap().len(), 100);
    let mut packets = Vec::new();
    for chunk in writer.encrypted()[one_record..].chunks(100_000) {
        reader.buffer().extend_from_slice(chunk);
        packets.extend(read_all(&mut reader).unwrap());
        assert!(reader.buffered_bytes() <= PACKET_BYTES_MAX + 2 * RECORD_BYTES_MAX + 100_000);
    }
    assert_eq!(packets, [long]);
    assert_eq!(reader.buffered_bytes(), 0);
}

#[test]
fn oversized_packet_is_rejected_before_writing() {
    let (mut writer, _) = direction();
    let error = writer.push(&vec![0; PACKET_BYTES_MAX + 1]).unwrap_err();
    assert_eq!(error, FrameError::PacketTooLong { bytes: PACKET_BYTES_MAX + 1 });
    writer.flush().unwrap();
    assert!(writer.encrypted().is_empty());
}

#[test]
fn oversized_length_prefix_is_rejected_immediately() {
    for claimed in [u32::MAX, u32::try_from(PACKET_BYTES_MAX).unwrap() + 1] {
        let mut packets = PacketReader::default();
        packets.feed(&claimed.to_be_bytes());
        assert!(matches!(packets.next_packet(), Err(FrameError::PacketTooLong { .. })));
    }
}

#[test]
fn too_short_record_is_rejected() {
    for length in 0..=u16::try_from(TAG_BYTES).unwrap() {
        let (_, mut reader) = direction();
        reader.buffer().extend_from_slice(&length.to_be_bytes());
        let bytes = usize::from(length);
        assert_eq!(reader.next_packet(), Err(FrameError::RecordTooShort { bytes }));
    }
}

#[test]
fn replayed_dropped_and_reordered_records_are_detected() {
    let record = |writer: &mut FrameWriter, text: &[u8]| {
        send(writer, text);
        let encrypted = writer.encrypted().to_vec();
        writer.clear_output(0);
        encrypted
    };
    let forged = Err(FrameError::Session(SessionError::Forged));
    for order in [&[0, 0][..], &[1], &[1, 0], &[0, 2]] {
        let (mut writer, mut reader) = direction();
        let records: Vec<_> = [b"one", b"two", b"six"].map(|text| record(&mut writer, text)).into();
        for n in order {
            reader.buffer().extend_from_slice(&records[*n]);
        }
        assert_eq!(read_all(&mut reader), forged, "{order:?}");
    }
}

#[test]
fn reflected_record_is_rejected() {
    let (a, _) = sessions();
    let (mut writer, mut reader) = (FrameWriter::new(a.encryptor), FrameReader::new(a.decryptor));
    send(&mut writer, b"mirror");
    reader.buffer().extend_from_slice(writer.encrypted());
    assert_eq!(reader.next_packet(), Err(FrameError::Session(SessionError::Forged)));
}

#[test]
fn both_sides_rekey_at_the_same_record() {
    let (a, b) = sessions();
    let (a, b) = (a.rekey_every(3), b.rekey_every(3));
    let mut forth = (FrameWriter::new(a.encryptor), FrameReader::new(b.decryptor));
    let mut back = (FrameWriter::new(b.encryptor), FrameReader::new(a.decryptor));
    for n in 0..20_u8 {
        for (writer, reader) in [&mut forth, &mut back] {
            send(writer, &[n]);
            reader.buffer().extend_from_slice(writer.encrypted());
            writer.clear_output(0);
            assert_eq!(read_all(reader).unwrap(), [vec![n]]);
        }
    }
}

#[test]
fn mismatched_rekey_intervals_fail_authentication() {
    let (a, b) = sessions();
    let mut writer = FrameWriter::new(a.rekey_every(2).encryptor);
    let mut reader = FrameReader::new(b.decryptor);
    (0..3).for_each(|_| send(&mut writer, b"x"));
    reader.buffer().extend_from_slice(writer.encrypted());
    assert_eq!(read_all(&mut reader), Err(FrameError::Session(SessionError::Forged)));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn packets_survive_arbitrary_fragmentation(
        packets in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..3000), 0..20),
        flushes in prop::collection::vec(any::<bool>(), 20),
        chunk_size in 1_usize..5000,
    ) {
        let (mut writer, mut reader) = direction();
        for (packet, flush) in packets.iter().zip(&flushes) {
            writer.push(packet).unwrap();
            if *flush {
                writer.flush().unwrap();
            }
        }
        writer.flush().unwrap();
        let mut got = Vec::new();
        for chunk in writer.encrypted().chunks(chunk_size) {
            reader.buffer().extend_from_slice(chunk);
            got.extend(read_all(&mut reader).unwrap());
        }
        prop_assert_eq!(got, packets);
        prop_assert_eq!(reader.buffered_bytes(), 0);
    }

    #[test]
    fn tampered_byte_delivers_only_earlier_packets(
        packets in prop::collection::vec(prop::collection::vec(any::<u8>(), 1..200), 1..10),
        at in any::<prop::sample::Index>(),
        change in 1_u8..=255,
    ) {
        let (mut writer, mut reader) = direction();
        packets.iter().for_each(|packet| send(&mut writer, packet));
        let mut bytes = writer.encrypted().to_vec();
        let at = at.index(bytes.len());
        bytes[at] ^= change;
        reader.buffer().extend_from_slice(&bytes);
        let mut got: Vec<Bytes> = Vec::new();
        while let Ok(Some(packet)) = reader.next_packet() {
            got.push(packet);
        }
        prop_assert!(got.len() < packets.len());
        prop_assert!(got.iter().zip(&packets).all(|(got, sent)| got == sent));
    }

    #[test]
    fn garbage_never_panics_or_yields_a_packet(
        chunks in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..2000), 0..20),
    ) {
        let (_, mut reader) = direction();
        for chunk in &chunks {
            reader.buffer().extend_from_slice(chunk);
            match reader.next_packet() {
                Ok(None) => {}
                Ok(Some(_)) => prop_assert!(false, "garbage was accepted as a packet"),
                Err(_) => break,
            }
        }
    }

    #[test]
    fn packet_reader_never_buffers_more_than_its_input(
        chunks in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..300), 0..50),
    ) {
        let mut packets = PacketReader::default();
        let mut fed = 0;
        'all: for chunk in &chunks {
            packets.feed(chunk);
            fed += chunk.len();
            loop {
                prop_assert!(packets.buffered_bytes() <= fed);
                match packets.next_packet() {
                    Ok(Some(packet)) => fed -= packet.len() + 4,
                    Ok(None) => break,
                    Err(FrameError::PacketTooLong { bytes }) => {
                        prop_assert!(bytes > PACKET_BYTES_MAX);
                        break 'all;
                    }
                    Err(other) => prop_assert!(false, "{}", other),
                }
            }
        }
    }
}
