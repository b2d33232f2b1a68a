//! The origins of the web pages that may use the HTTP API.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::HostRejection;

/// Origins as a browser sends them, such as `https://app.example.com`, or `*` for all.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct AllowedOrigins(pub BTreeSet<String>);

impl AllowedOrigins {
    /// The maximum number of origins.
    pub const COUNT_MAX: usize = 32;
    /// The longest origin, in bytes.
    pub const BYTES_MAX: usize = 256;

    /// Whether a page may read responses, given its `Origin` header.
    #[must_use]
    pub fn allows(&self, origin: &str) -> bool {
        self.0.contains(origin) || self.0.contains("*")
    }

    pub(super) fn check(&self) -> Result<(), HostRejection> {
        if self.0.len() > Self::COUNT_MAX {
            return Err(HostRejection::TooManyOrigins { max: Self::COUNT_MAX });
        }
        match self.0.iter().find(|origin| *origin != "*" && !is_origin(origin)) {
            Some(origin) => {
                Err(HostRejection::BadOrigin { origin: origin.chars().take(80).collect() })
            }
            None => Ok(()),
        }
    }
}

/// Whether `text` is `SCHEME://HOST[:PORT]` in lowercase (RFC 6454, section 6.2).
fn is_origin(text: &str) -> bool {
    let consists_of = |part: &str, signs: &str| {
        !part.is_empty()
            && part.chars().all(|c| matches!(c, 'a'..='z' | '0'..='9') || signs.contains(c))
    };
    let (scheme, host) = text.split_once("://").unwrap_or_default();
    text.len() <= AllowedOrigins::BYTES_MAX
        && consists_of(scheme, "+.-")
        && consists_of(host, "._:[]-")
}
