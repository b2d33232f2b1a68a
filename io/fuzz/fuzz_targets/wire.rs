//! Fuzzes the packet and datagram codec of `quorate_node`. A packet that decodes must round-trip.
#![no_main]

use libfuzzer_sys::fuzz_target;
use quorate_node::wire::{decode_announce, decode_packet, encode_packet};

fuzz_target!(|bytes: &[u8]| {
    if let Ok(packet) = decode_packet(bytes) {
        assert_eq!(decode_packet(&encode_packet(&packet)), Ok(packet));
    }
    let _ = decode_announce(bytes);
});
