//! Fuzzes the parsers of Hrana over HTTP and WebSocket, and the count of their memory.
#![no_main]
#![allow(dead_code)]

#[path = "../../../server/service/src/counted.rs"]
mod counted;

#[path = "../../../server/service/src/hrana"]
mod hrana {
    mod proto;
    mod websocket {
        mod requests;

        pub(super) fn parse(bytes: &[u8]) {
            crate::check::<requests::ClientMessage>(bytes);
        }
    }

    pub(super) fn parse(bytes: &[u8]) {
        crate::check::<proto::PipelineRequest>(bytes);
        crate::check::<proto::CursorRequest>(bytes);
        crate::check::<proto::ExecuteRequest>(bytes);
        websocket::parse(bytes);
    }
}

use counted::{Allowance, Counted};

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| hrana::parse(bytes));

/// Counting changes no verdict, unless the allowance is exceeded.
fn check<T: serde::de::DeserializeOwned>(bytes: &[u8]) {
    let verdict = |result: serde_json::Result<()>| result.map_err(|error| error.to_string());
    let plain = verdict(serde_json::from_slice::<T>(bytes).map(drop));
    let counted = || verdict(serde_json::from_slice::<Counted<T>>(bytes).map(drop));
    if let Ok((counted, _)) = (Allowance { bytes: 8192, elements: 16 }).spend(counted) {
        assert_eq!(counted, plain);
    }
}
