//! Fuzzes the handshake by modifying its messages in transit. Any modification must make the
//! handshake fail.
#![no_main]

use std::sync::OnceLock;

use libfuzzer_sys::fuzz_target;
use quorate_net::Credentials;
use quorate_net::handshake::messages::{Initiator, Responder};
use quorate_node::NodeId;

fuzz_target!(|changes: Vec<(u8, u8, u8)>| {
    static CREDENTIALS: OnceLock<Credentials> = OnceLock::new();
    let credentials = CREDENTIALS.get_or_init(|| Credentials::derive("group", "password", None));
    // Each change is (message number, offset, value added to that byte). Returns whether the
    // message differs afterwards, because two changes can cancel out.
    let change = |message: u8, bytes: &mut [u8]| {
        let before = bytes.to_vec();
        for (_, at, add) in changes.iter().filter(|(m, ..)| m % 4 == message) {
            let at = usize::from(*at) % bytes.len();
            bytes[at] = bytes[at].wrapping_add(*add);
        }
        before != bytes
    };
    let (initiator, mut hello) = Initiator::new(credentials, NodeId(1));
    let mut changed = change(0, &mut hello);
    let Ok((responder, mut challenge)) = Responder::challenge(credentials, NodeId(2), &hello)
    else {
        return;
    };
    changed |= change(1, &mut challenge);
    let Ok((proving, mut proof)) = initiator.prove(&challenge) else { return };
    changed |= change(2, &mut proof);
    let Ok((_, mut answer)) = responder.answer(&proof) else {
        return assert!(changed, "an unmodified proof was rejected");
    };
    assert!(!changed, "the responder accepted a modified message");
    changed |= change(3, &mut answer);
    assert_eq!(proving.finish(&answer).is_err(), changed);
});
