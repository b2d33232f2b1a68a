//! How much disk space and request memory a node may use. The crate does not know what uses them.
#![forbid(unsafe_code)]

pub mod budget;
pub mod space;
