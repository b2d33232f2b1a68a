//! Fuzzes link framing: the plaintext packet stream, as an authenticated but malicious peer could
//! send it, and the encrypted records, as an attacker on the network could modify them.
#![no_main]

use std::sync::OnceLock;

use libfuzzer_sys::fuzz_target;
use quorate_net::Credentials;
use quorate_net::frame::{FrameReader, FrameWriter, PacketReader};
use quorate_net::handshake::messages::{Initiator, Responder};
use quorate_node::NodeId;
use quorate_node::wire::PACKET_BYTES_MAX;

fuzz_target!(|chunks: Vec<Vec<u8>>| {
    plaintext(&chunks);
    records(&chunks);
});

fn plaintext(chunks: &[Vec<u8>]) {
    let mut packets = PacketReader::default();
    let mut buffered = 0;
    for chunk in chunks {
        packets.feed(chunk);
        buffered += chunk.len();
        loop {
            assert_eq!(packets.buffered_bytes(), buffered);
            match packets.next_packet() {
                Ok(Some(packet)) => {
                    assert!(packet.len() <= PACKET_BYTES_MAX);
                    buffered -= packet.len() + 4;
                }
                Ok(None) => break,
                Err(_) => return,
            }
        }
    }
}

/// Sends the first chunk as a valid encrypted packet and the remaining chunks as raw bytes.
fn records(chunks: &[Vec<u8>]) {
    static CREDENTIALS: OnceLock<Credentials> = OnceLock::new();
    let credentials = CREDENTIALS.get_or_init(|| Credentials::derive("group", "password", None));
    let (initiator, hello) = Initiator::new(credentials, NodeId(1));
    let Ok((responder, challenge)) = Responder::challenge(credentials, NodeId(2), &hello) else {
        unreachable!("a valid hello is accepted")
    };
    let Ok((proving, proof)) = initiator.prove(&challenge) else {
        unreachable!("a valid challenge is accepted")
    };
    let Ok((ours, answer)) = responder.answer(&proof) else {
        unreachable!("a valid proof is accepted")
    };
    let Ok(theirs) = proving.finish(&answer) else { unreachable!("a valid answer is accepted") };
    let mut writer = FrameWriter::new(theirs.session.encryptor);
    let mut reader = FrameReader::new(ours.session.opener);
    let Some((genuine, rest)) = chunks.split_first() else { return };
    if writer.push(genuine).and_then(|()| writer.flush()).is_err() {
        return;
    }
    reader.buffer().extend_from_slice(writer.sealed());
    assert_eq!(reader.next_packet().unwrap().as_deref(), Some(&genuine[..]));
    for chunk in rest {
        reader.buffer().extend_from_slice(chunk);
        match reader.next_packet() {
            Ok(packet) => assert_eq!(packet, None, "garbage was accepted as a packet"),
            Err(_) => return,
        }
    }
}
