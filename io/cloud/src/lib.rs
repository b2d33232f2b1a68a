//! The HTTP client and AWS's credentials, for discovery and for backup. The crate does not know which
//! services they call.
#![forbid(unsafe_code)]

pub mod aws;
pub mod http;
