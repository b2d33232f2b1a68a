//! Refuses a request that would drop data or end a quorum, unless it confirms that effect.

use std::convert::Infallible;

use axum::extract::FromRequestParts;
use axum::http::request::Parts;

use crate::api::confirmation::{Consequence, HEADER, Hazard};
use crate::web::ApiError;

/// The names of the hazards that a request confirms.
pub(crate) struct Confirmed(Vec<String>);

impl<S: Sync> FromRequestParts<S> for Confirmed {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Infallible> {
        let lists = parts.headers.get_all(HEADER).iter().filter_map(|value| value.to_str().ok());
        Ok(Self(lists.flat_map(|list| list.split(',')).map(|it| it.trim().to_owned()).collect()))
    }
}

impl Confirmed {
    /// Refuses a request that has the hazard `kind`, which `message` describes, without confirming it.
    pub(crate) fn require(&self, kind: Hazard, message: impl AsRef<str>) -> Result<(), ApiError> {
        let (name, flag, message) = (kind.name(), kind.flag(), message.as_ref());
        if self.0.iter().any(|confirmed| confirmed == name) {
            return Ok(());
        }
        let message = format!(
            "nothing was changed: {message}. To do it anyway, pass {flag} (over HTTP, the header \
             \"{HEADER}: {name}\")"
        );
        Err(ApiError::conflict(message).of_kind(name))
    }

    /// Like [`Self::require`]. A refusal names all consequences of its kind.
    pub(crate) fn require_all(&self, consequences: &[Consequence]) -> Result<(), ApiError> {
        consequences.iter().try_for_each(|Consequence { kind, .. }| {
            let same = consequences.iter().filter(|it| it.kind == *kind);
            self.require(*kind, Vec::from_iter(same.map(|it| it.message.as_str())).join("; "))
        })
    }
}
