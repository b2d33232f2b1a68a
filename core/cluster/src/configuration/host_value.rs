//! A value that the configuration stores for the host, without knowing its type.

use std::any::Any;
use std::fmt::Debug;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// A value whose type only the host knows. Two are equal if their encodings are.
///
/// It is decoded at most once, and clones share the result. Reading the host's settings therefore
/// costs a request next to nothing, although the configuration has a new version after every
/// change.
#[derive(Clone, Serialize, Deserialize)]
#[serde(from = "Bytes", into = "Bytes")]
pub struct HostValue(Arc<(Bytes, OnceLock<Option<Decoded>>)>);

type Decoded = Box<dyn Any + Send + Sync>;

impl HostValue {
    /// Encodes `value` with [`quorate_codec`].
    pub fn new(value: &impl Serialize) -> Self {
        Bytes::from(quorate_codec::encode(value)).into()
    }

    /// The value, or `None` if it is not an encoded `T`. All calls must ask for the same type.
    pub fn get<T: DeserializeOwned + Send + Sync + 'static>(&self) -> Option<&T> {
        let (bytes, decoded) = &*self.0;
        let decode = || Some(Box::new(quorate_codec::decode::<T>(bytes).ok()?) as _);
        decoded.get_or_init(decode).as_ref()?.downcast_ref()
    }
}

impl From<Bytes> for HostValue {
    fn from(bytes: Bytes) -> Self {
        Self(Arc::new((bytes, OnceLock::new())))
    }
}

impl From<HostValue> for Bytes {
    fn from(value: HostValue) -> Self {
        value.0.0.clone()
    }
}

impl PartialEq for HostValue {
    fn eq(&self, other: &Self) -> bool {
        self.0.0 == other.0.0
    }
}

impl Eq for HostValue {}

/// Shows only the size, because the value may contain credentials.
impl Debug for HostValue {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "HostValue({} bytes)", self.0.0.len())
    }
}
