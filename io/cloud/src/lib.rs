//! The HTTP client and AWS's credentials for discovery and backup, which do not know the services that
//! they call.
#![forbid(unsafe_code)]

pub mod aws;
pub mod http;
