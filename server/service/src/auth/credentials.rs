//! Parses the `Authorization` header of a request.

use axum::http::{HeaderMap, header};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use zeroize::Zeroizing;

use crate::api::users::Password;

/// The credentials in an `Authorization` header.
pub(crate) enum Credentials<'a> {
    Missing,

    Bearer(&'a str),
    /// A user name and password (RFC 7617).
    Basic {
        user: String,
        password: Password,
    },
    /// A malformed header, an unknown scheme, or several headers.
    Malformed,
}

impl<'a> Credentials<'a> {
    pub(crate) fn from_headers(headers: &'a HeaderMap) -> Self {
        let mut all = headers.get_all(header::AUTHORIZATION).iter();
        let (first, more) = (all.next(), all.next());
        let Some(value) = first else { return Self::Missing };
        if more.is_some() {
            return Self::Malformed;
        }
        let Ok(text) = value.to_str() else { return Self::Malformed };
        let (scheme, encoded) = text.split_once(' ').unwrap_or((text, ""));
        let encoded = encoded.trim_matches(' ');
        if scheme.eq_ignore_ascii_case("bearer") {
            // Without a token, the libSQL crate and its bindings send an empty value, and PyPI's
            // libsql-client sends `None`.
            let none = encoded.is_empty() || encoded == "None";
            return if none { Self::Missing } else { Self::Bearer(encoded) };
        }
        if scheme.eq_ignore_ascii_case("basic") {
            return basic(encoded).unwrap_or(Self::Malformed);
        }
        Self::Malformed
    }
}

fn basic(encoded: &str) -> Option<Credentials<'static>> {
    let bytes = Zeroizing::new(BASE64.decode(encoded).ok()?);
    let (user, password) = std::str::from_utf8(&bytes).ok()?.split_once(':')?;
    Some(Credentials::Basic { user: user.to_owned(), password: password.to_owned().into() })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(values: &[&str]) -> String {
        let mut headers = HeaderMap::new();
        for value in values {
            headers.append(header::AUTHORIZATION, value.parse().unwrap());
        }
        match Credentials::from_headers(&headers) {
            Credentials::Missing => "nothing".to_owned(),
            Credentials::Bearer(token) => format!("bearer {token}"),
            Credentials::Basic { user, password } => format!("basic {user} {}", password.expose()),
            Credentials::Malformed => "unreadable".to_owned(),
        }
    }

    #[test]
    fn authorization_header_is_parsed_strictly() {
        assert_eq!(parse(&[]), "nothing");
        assert_eq!(parse(&["Bearer abc"]), "bearer abc");
        assert_eq!(parse(&["bearer  abc "]), "bearer abc");
        for none in ["Bearer", "Bearer ", "Bearer None"] {
            assert_eq!(parse(&[none]), "nothing", "{none}");
        }
        let basic = |text: &str| format!("Basic {}", BASE64.encode(text));
        assert_eq!(parse(&[&basic("ada:se:cret")]), "basic ada se:cret");
        assert_eq!(parse(&[&basic("ada:")]), "basic ada ");
        for wrong in ["", "Basic", "Basic ???", "Digest x", &basic("ada")] {
            assert_eq!(parse(&[wrong]), "unreadable", "{wrong}");
        }
        assert_eq!(parse(&["Bearer a", "Bearer b"]), "unreadable", "several headers are ambiguous");
    }
}
