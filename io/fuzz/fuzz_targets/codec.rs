//! Fuzzes the binary codec with the messages of the native protocol, and the state in a baton.
//! Whatever decodes must have a stable encoding, whether or not its memory is counted.
#![no_main]

#[path = "../../../server/service/src/counted.rs"]
mod counted;

use counted::{Allowance, Counted};
use libfuzzer_sys::fuzz_target;
use quorate_codec::{decode, encode, encoded_len};
use quorate_node::client::{ToClient, ToServer};
use quorate_node::connection::Connection;

fuzz_target!(|bytes: &[u8]| {
    check::<ToServer>(bytes);
    check::<ToClient>(bytes);
    check::<Connection>(bytes);
});

/// Compares encodings, because a value with a NaN does not equal itself.
fn check<T: serde::Serialize + serde::de::DeserializeOwned>(bytes: &[u8]) {
    let encoded = decode::<T>(bytes).map(|value| (encode(&value), encoded_len(&value)));
    let counted = || decode::<Counted<T>>(bytes).map(|Counted(value)| encode(&value));
    if let Ok((counted, _)) = (Allowance { bytes: 1 << 16, elements: usize::MAX }).spend(counted) {
        assert_eq!(counted.as_ref().ok(), encoded.as_ref().ok().map(|(encoded, _)| encoded));
    }
    if let Ok((encoded, length)) = encoded {
        assert_eq!(encoded.len(), length);
        assert_eq!(decode::<T>(&encoded).map(|value| encode(&value)), Ok(encoded));
    }
}
