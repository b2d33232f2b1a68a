//! Decides how much disk space and request memory a node may use, without knowing what uses them.
#![forbid(unsafe_code)]

pub mod budget;
pub mod space;
