//! Base64 for BLOBs and batons, which can be megabytes long.

use std::sync::LazyLock;

use base64::engine::general_purpose::{NO_PAD, NO_PAD_INDIFFERENT, PAD};
use base64::{Engine as _, engine::Simd};

/// The standard alphabet, with padding.
pub(crate) static PADDED: LazyLock<Simd> = LazyLock::new(|| Simd::standard(PAD));
/// The standard alphabet. It writes no padding, as sqld does, and accepts both forms.
pub(crate) static UNPADDED: LazyLock<Simd> = LazyLock::new(|| Simd::standard(NO_PAD_INDIFFERENT));
/// The alphabet for URLs, without padding.
pub(crate) static URL_SAFE: LazyLock<Simd> = LazyLock::new(|| Simd::url_safe(NO_PAD));

/// Appends the encoding of `bytes`. It has no character that JSON would escape.
pub(crate) fn append(out: &mut Vec<u8>, engine: &Simd, bytes: &[u8]) {
    let start = out.len();
    out.resize(start + bytes.len().div_ceil(3) * 4, 0);
    let written = engine.encode_slice(bytes, &mut out[start..]);
    out.truncate(start + written.unwrap_or_else(|error| unreachable!("there is room: {error}")));
}
