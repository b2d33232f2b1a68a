//! Batons, with which clients continue their streams over HTTP.
//!
//! A baton is the whole state of its stream, followed by a keyed hash. No server keeps anything
//! between requests, so any node continues any stream, also after a restart. The key binds a baton
//! to its cluster, user and database.
//!
//! Drivers resend a baton after a missed response. Outside a transaction, that continues the stream
//! from its earlier state. Inside one, the owner refuses the step; see [`quorate_node::connection`].

use axum::http::StatusCode;
use base64::Engine as _;

use super::errors::HranaRejection;
use super::stream::StreamState;
use crate::blob_text::URL_SAFE;

pub(super) fn encode(state: &StreamState, key: &[u8; 32]) -> String {
    let mut bytes = quorate_codec::encode(state);
    bytes.extend(*blake3::keyed_hash(key, &bytes).as_bytes());
    URL_SAFE.encode(bytes)
}

pub(super) fn decode(baton: &str, key: &[u8; 32]) -> Result<StreamState, HranaRejection> {
    let invalid = |message| HranaRejection::new(StatusCode::BAD_REQUEST, "BATON_INVALID", message);
    let malformed = || invalid("malformed baton: send the baton from the previous response");
    let bytes = URL_SAFE.decode(baton).unwrap_or_default();
    let (payload, hash) = bytes.split_last_chunk::<32>().ok_or_else(malformed)?;
    // Compared in constant time.
    if blake3::keyed_hash(key, payload) != blake3::Hash::from(*hash) {
        return Err(invalid(
            "this baton was issued to another user, for another database or by another cluster, or \
             it has moved between a proxy and a node",
        ));
    }
    quorate_codec::decode(payload).map_err(|_| malformed())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn baton_needs_its_key_and_every_byte() {
        let mut state = StreamState::default();
        state.stored.store(7, "SELECT 1".to_owned(), 100).unwrap();
        state.connection.set_foreign_keys(false);
        let baton = encode(&state, &[1; 32]);
        assert_eq!(decode(&baton, &[1; 32]), Ok(state));
        assert!(decode(&baton, &[2; 32]).is_err());
        for index in 0..baton.len() {
            let mut changed = baton.clone();
            changed
                .replace_range(index..=index, if &baton[index..=index] == "A" { "Q" } else { "A" });
            assert!(decode(&changed, &[1; 32]).is_err(), "byte {index}");
            assert!(decode(&baton[..index], &[1; 32]).is_err(), "{index} bytes");
        }
    }

    #[test]
    fn encodings_match_the_recorded_schemas() {
        quorate_codec::schema::Roots::default()
            .with::<StreamState>("baton")
            .assert_recorded("baton", quorate_node::ClusterVersion::READABLE);
    }
}
