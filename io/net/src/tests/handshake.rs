//! Tests of the handshake, without sockets.

use std::time::Duration;

use proptest::prelude::*;
use quorate_raft::ids::NodeId;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
use tokio::time::timeout;

use super::{TEST_TIMEOUT, credentials, settings, wrong_credentials};
use crate::handshake::messages::{
    ANSWER_BYTES, CHALLENGE_BYTES, HEADER_BYTES, HELLO_BYTES, Initiator, MAGIC, PROOF_BYTES,
    Responder, header, refusal,
};
use crate::handshake::{Established, HandshakeError, initiate, respond};
use crate::{Credentials, EncryptionSettings};

const A: NodeId = NodeId(0xa);
const B: NodeId = NodeId(0xb);

type Outcome = Result<Established, HandshakeError>;

/// Runs a handshake in which `tamper(message, bytes)` may modify each of the four messages.
/// Like the transport, the responder answers a failed proof with a refusal.
fn exchange(
    initiator_key: &Credentials,
    responder_key: &Credentials,
    tamper: impl Fn(usize, &mut [u8]),
) -> (Outcome, Outcome) {
    let (initiator, mut hello) = Initiator::new(initiator_key, A);
    tamper(1, &mut hello);
    let (responder, mut challenge) = match Responder::challenge(responder_key, B, &hello) {
        Ok(challenged) => challenged,
        Err(error) => return (Err(HandshakeError::NotQuorate), Err(error)),
    };
    tamper(2, &mut challenge);
    let (proving, mut proof) = match initiator.prove(&challenge) {
        Ok(proven) => proven,
        Err(error) => return (Err(error), Err(HandshakeError::NotQuorate)),
    };
    tamper(3, &mut proof);
    let (responded, mut answer) = match responder.answer(&proof) {
        Ok((established, answer)) => (Ok(established), answer),
        Err(error) => (Err(error), refusal()),
    };
    tamper(4, &mut answer);
    (proving.finish(&answer), responded)
}

fn is_refused(outcome: &Outcome) -> bool {
    matches!(outcome, Err(HandshakeError::Refused))
}

#[test]
fn equal_credentials_establish_a_session_and_exchange_ids() {
    let (initiated, responded) = exchange(&credentials(), &credentials(), |_, _| {});
    let (mut a, mut b) = (initiated.unwrap(), responded.unwrap());
    assert_eq!((a.peer, b.peer), (B, A));
    for text in [&b"first"[..], b"", b"second"] {
        let (mut encrypted, mut plain) = (Vec::new(), vec![0; text.len()]);
        a.session.encryptor.encrypt(text, &mut encrypted).unwrap();
        assert_eq!(b.session.decryptor.open(&encrypted, &mut plain), Ok(text.len()));
        assert_eq!(plain, text);
        encrypted.clear();
        b.session.encryptor.encrypt(text, &mut encrypted).unwrap();
        assert_eq!(a.session.decryptor.open(&encrypted, &mut plain), Ok(text.len()));
    }
}

#[test]
fn any_difference_in_encryption_settings_is_rejected() {
    fn derive(settings: &EncryptionSettings) -> Credentials {
        Credentials::derive("group", "password", Some(settings))
    }
    let ours = derive(&settings("thepass", "thesalt", 19));
    let (initiated, responded) =
        exchange(&ours, &derive(&settings("thepass", "thesalt", 19)), |_, _| {});
    assert!(initiated.is_ok() && responded.is_ok());
    let others = [
        settings("thepas", "sthesalt", 19),
        settings("thepass", "thesalz", 19),
        settings("thepass", "thesalt", 20),
    ];
    for other in &others {
        let (initiated, responded) = exchange(&ours, &derive(other), |_, _| {});
        assert!(is_refused(&initiated) && is_refused(&responded), "{}", other.iteration_count);
    }
}

#[test]
fn both_sides_report_the_same_error_for_any_mismatch() {
    for (difference, other) in wrong_credentials() {
        for (initiator_key, responder_key) in [(other, &credentials()), (&credentials(), other)] {
            let (initiated, responded) = exchange(initiator_key, responder_key, |_, _| {});
            assert!(is_refused(&initiated), "{difference}");
            assert!(is_refused(&responded), "{difference}");
            let texts = [initiated, responded].map(|o| o.err().unwrap().to_string());
            assert_eq!(texts[0], texts[1]);
            assert!(texts[0].contains("group name, password or encryption settings differ"));
        }
    }
}

#[test]
fn swapped_node_id_is_rejected_by_both_sides() {
    for message in [1, 2] {
        let (initiated, responded) = exchange(&credentials(), &credentials(), |n, bytes| {
            if n == message {
                bytes[HEADER_BYTES..HELLO_BYTES].copy_from_slice(&0xc_u128.to_be_bytes());
            }
        });
        assert!(is_refused(&initiated), "message {message}");
        assert!(is_refused(&responded), "message {message}");
    }
}

#[test]
fn replayed_handshake_is_rejected() {
    let recorded = std::cell::RefCell::new(Vec::new());
    let (initiated, responded) = exchange(&credentials(), &credentials(), |_, bytes| {
        recorded.borrow_mut().push(bytes.to_vec());
    });
    assert!(initiated.is_ok() && responded.is_ok());
    let recorded = recorded.into_inner();
    // Replay the initiator's messages to the responder.
    let (_, responded) = exchange(&credentials(), &credentials(), |n, bytes| {
        if n == 1 || n == 3 {
            bytes.copy_from_slice(&recorded[n - 1]);
        }
    });
    assert!(is_refused(&responded));
    // Replay the responder's messages to the initiator.
    let (initiated, _) = exchange(&credentials(), &credentials(), |n, bytes| {
        if n == 2 || n == 4 {
            bytes.copy_from_slice(&recorded[n - 1]);
        }
    });
    assert!(is_refused(&initiated));
}

#[test]
fn reflection_attack_is_rejected() {
    // The attacker echoes the initiator's own messages.
    let (initiator, hello) = Initiator::new(&credentials(), A);
    let mut challenge = [0; CHALLENGE_BYTES];
    challenge[..HELLO_BYTES].copy_from_slice(&hello);
    let (proving, proof) = initiator.prove(&challenge).unwrap();
    let mut answer = [0; ANSWER_BYTES];
    answer.copy_from_slice(&proof[32..]);
    assert!(is_refused(&proving.finish(&answer)));
}

#[test]
fn invalid_group_elements_fail_like_a_wrong_password() {
    let identity: [u8; 32] = std::array::from_fn(|i| u8::from(i == 0));
    let no_point = [0xff; 32];
    for element in [identity, [0; 32], no_point] {
        for (message, at) in [(2, HELLO_BYTES), (3, 0)] {
            let (initiated, responded) = exchange(&credentials(), &credentials(), |n, bytes| {
                if n == message {
                    bytes[at..at + 32].copy_from_slice(&element);
                }
            });
            assert!(is_refused(&initiated) && is_refused(&responded));
        }
    }
}

/// Returns the bytes of each direction of one handshake, as an eavesdropper sees them.
async fn eavesdrop(initiator_key: Credentials, responder_key: Credentials) -> (Vec<u8>, Vec<u8>) {
    async fn pump(
        mut from: impl AsyncReadExt + Unpin,
        mut to: impl AsyncWriteExt + Unpin,
    ) -> Vec<u8> {
        let mut seen = Vec::new();
        let mut buffer = [0; 512];
        while let Ok(bytes @ 1..) = from.read(&mut buffer).await {
            seen.extend_from_slice(&buffer[..bytes]);
            if to.write_all(&buffer[..bytes]).await.is_err() {
                break;
            }
        }
        seen
    }
    let (mut a, left) = duplex(1024);
    let (right, mut b) = duplex(1024);
    let (left_read, left_write) = tokio::io::split(left);
    let (right_read, right_write) = tokio::io::split(right);
    let forth = tokio::spawn(pump(left_read, right_write));
    let back = tokio::spawn(pump(right_read, left_write));
    let initiating = async {
        let _ = initiate(&mut a, &initiator_key, A).await;
        drop(a);
    };
    let responding = async {
        if let Err(HandshakeError::Refused) = respond(&mut b, &responder_key, B).await {
            b.write_all(&refusal()).await.unwrap();
        }
        drop(b);
    };
    timeout(TEST_TIMEOUT, async { tokio::join!(initiating, responding) }).await.unwrap();
    (forth.await.unwrap(), back.await.unwrap())
}

#[tokio::test]
async fn eavesdropper_cannot_distinguish_success_from_failure() {
    let success = eavesdrop(credentials(), credentials()).await;
    assert_eq!(success.0.len(), HELLO_BYTES + 2 * PROOF_BYTES);
    assert_eq!(success.1.len(), 2 * CHALLENGE_BYTES + ANSWER_BYTES);
    for (difference, other) in wrong_credentials() {
        let failure = eavesdrop(credentials(), other.clone()).await;
        assert_eq!(
            (failure.0.len(), failure.1.len()),
            (success.0.len(), success.1.len()),
            "{difference}"
        );
        // The non-random part is identical and contains only magic, version and id.
        assert_eq!(failure.0[..HELLO_BYTES], success.0[..HELLO_BYTES], "{difference}");
        assert_eq!(failure.1[..HELLO_BYTES], success.1[..HELLO_BYTES], "{difference}");
        assert_ne!(failure.0[HELLO_BYTES..], success.0[HELLO_BYTES..], "{difference}");
    }
}

#[tokio::test]
async fn handshakes_share_only_magic_version_and_ids() {
    let one = eavesdrop(credentials(), credentials()).await;
    let two = eavesdrop(credentials(), credentials()).await;
    // Each of the two challenges starts with a hello.
    let without_hellos = |(forth, back): &(Vec<u8>, Vec<u8>)| {
        let (first, rest) = back.split_at(CHALLENGE_BYTES);
        [&forth[HELLO_BYTES..], &first[HELLO_BYTES..], &rest[HELLO_BYTES..]].concat()
    };
    let (one, two) = (without_hellos(&one), without_hellos(&two));
    assert!(one.chunks(16).zip(two.chunks(16)).all(|(a, b)| a != b));
}

#[tokio::test]
async fn responder_accepts_either_of_its_passwords_and_initiator_proves_only_its_first() {
    let [old, new, other] =
        [credentials(), wrong_credentials()[1].1.clone(), wrong_credentials()[0].1.clone()];
    let both =
        |first: &Credentials, second: &Credentials| first.clone().also_accepting(second.clone());
    for (initiator, responder, is_accepted) in [
        (old.clone(), both(&old, &new), true),
        (both(&old, &new), old.clone(), true),
        (both(&old, &new), both(&new, &old), true),
        (both(&old, &new), new.clone(), false),
        (other, both(&old, &new), false),
    ] {
        let (mut a, mut b) = duplex(1024);
        let responding = async move { respond(&mut b, &responder, B).await };
        let (initiated, responded) = tokio::join!(initiate(&mut a, &initiator, A), responding);
        assert_eq!([initiated.is_ok(), responded.is_ok()], [is_accepted; 2]);
    }
}

#[tokio::test]
async fn version_mismatch_is_reported_to_both_sides() {
    let (mut ours, mut theirs) = duplex(1024);
    let newer = async {
        let mut head = Vec::from(MAGIC);
        head.extend_from_slice(&[200, 201]);
        head.extend_from_slice(b"?");
        theirs.write_all(&head).await.unwrap();
        let mut received_header = [0; HEADER_BYTES];
        theirs.read_exact(&mut received_header).await.unwrap();
        received_header
    };
    let credentials = credentials();
    let (responded, received_header) = tokio::join!(respond(&mut ours, &credentials, B), newer);
    assert_eq!(received_header, header());
    let mismatch = |outcome: &Outcome| match outcome {
        Err(HandshakeError::VersionMismatch(it)) => Some((it.found.oldest.0, it.found.newest.0)),
        _ => None,
    };
    assert_eq!(mismatch(&responded), Some((200, 201)));

    let (mut ours, mut theirs) = duplex(1024);
    theirs.write_all(&MAGIC).await.unwrap();
    theirs.write_all(&[18, 19]).await.unwrap();
    let initiated = initiate(&mut ours, &credentials, A).await;
    assert_eq!(mismatch(&initiated), Some((18, 19)));
}

#[tokio::test]
async fn foreign_protocol_is_detected_by_its_header() {
    let (mut ours, mut theirs) = duplex(1024);
    theirs.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
    let responded = respond(&mut ours, &credentials(), B).await;
    assert!(matches!(responded, Err(HandshakeError::NotQuorate)));
}

/// Sends arbitrary bytes as one side of the handshake, then disconnects.
async fn send_and_disconnect(mut stream: DuplexStream, bytes: Vec<u8>) {
    let _ = stream.write_all(&bytes).await;
    let _ = stream.shutdown().await;
    let _ = timeout(Duration::from_millis(20), stream.read_to_end(&mut Vec::new())).await;
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn flipped_bit_is_never_accepted_by_both_sides(
        message in 1_usize..=4,
        at in any::<prop::sample::Index>(),
        bit in 0_u8..8,
    ) {
        let (initiated, responded) = exchange(&credentials(), &credentials(), |n, bytes| {
            if n == message {
                let at = at.index(bytes.len());
                bytes[at] ^= 1 << bit;
            }
        });
        // The side that receives the modified message, or one derived from it, rejects the
        // handshake. The responder is done once it sends message 4, so only the initiator can
        // detect a change to that one.
        prop_assert!(initiated.is_err());
        prop_assert!(message == 4 || responded.is_err());
    }

    #[test]
    fn garbage_and_truncated_messages_fail_without_panic(
        prefix in 0_usize..=HELLO_BYTES + 2 * PROOF_BYTES,
        garbage in prop::collection::vec(any::<u8>(), 0..300),
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let mut bytes = Initiator::new(&credentials(), A).1.to_vec();
            bytes.extend([7; 2 * PROOF_BYTES]);
            bytes.truncate(prefix);
            bytes.extend(garbage);
            let (mut ours, theirs) = duplex(2048);
            let peer_task = tokio::spawn(send_and_disconnect(theirs, bytes.clone()));
            let responded = timeout(TEST_TIMEOUT, respond(&mut ours, &credentials(), B)).await;
            assert!(responded.expect("the handshake terminates").is_err());
            drop(ours);
            peer_task.await.unwrap();

            let (mut ours, theirs) = duplex(2048);
            let peer_task = tokio::spawn(send_and_disconnect(theirs, bytes));
            let initiated = timeout(TEST_TIMEOUT, initiate(&mut ours, &credentials(), A)).await;
            assert!(initiated.expect("the handshake terminates").is_err());
            drop(ours);
            peer_task.await.unwrap();
        });
    }
}
