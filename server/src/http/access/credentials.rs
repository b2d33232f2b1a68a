//! Parses the `Authorization` header of a request.

use axum::http::{HeaderMap, header};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use zeroize::Zeroizing;

use super::passwords::Password;

/// The credentials in an `Authorization` header.
pub(in crate::http) enum Given<'a> {
    /// No credentials.
    Nothing,
    /// A bearer token.
    Bearer(&'a str),
    /// A user name and password (RFC 7617).
    Basic { user: String, password: Password },
    /// A malformed header, an unknown scheme, or several headers.
    Unreadable,
}

impl<'a> Given<'a> {
    pub(in crate::http) fn of(headers: &'a HeaderMap) -> Self {
        let mut all = headers.get_all(header::AUTHORIZATION).iter();
        let (first, more) = (all.next(), all.next());
        let Some(value) = first else { return Self::Nothing };
        let Some(text) = value.to_str().ok().filter(|_| more.is_none()) else {
            return Self::Unreadable;
        };
        let (scheme, shown) = text.split_once(' ').unwrap_or((text, ""));
        let shown = shown.trim_matches(' ');
        if scheme.eq_ignore_ascii_case("bearer") {
            // Without a token, the libSQL crate and its bindings send an empty value, and PyPI's
            // libsql-client sends `None`.
            let none = shown.is_empty() || shown == "None";
            return if none { Self::Nothing } else { Self::Bearer(shown) };
        }
        if scheme.eq_ignore_ascii_case("basic") {
            return basic(shown).unwrap_or(Self::Unreadable);
        }
        Self::Unreadable
    }
}

fn basic(shown: &str) -> Option<Given<'static>> {
    let bytes = Zeroizing::new(BASE64.decode(shown).ok()?);
    let (user, password) = std::str::from_utf8(&bytes).ok()?.split_once(':')?;
    Some(Given::Basic { user: user.to_owned(), password: Password::from(password.to_owned()) })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn given(values: &[&str]) -> String {
        let mut headers = HeaderMap::new();
        for value in values {
            headers.append(header::AUTHORIZATION, value.parse().unwrap());
        }
        match Given::of(&headers) {
            Given::Nothing => "nothing".to_owned(),
            Given::Bearer(token) => format!("bearer {token}"),
            Given::Basic { user, password } => format!("basic {user} {}", password.expose()),
            Given::Unreadable => "unreadable".to_owned(),
        }
    }

    #[test]
    fn authorization_header_is_parsed_strictly() {
        assert_eq!(given(&[]), "nothing");
        assert_eq!(given(&["Bearer abc"]), "bearer abc");
        assert_eq!(given(&["bearer  abc "]), "bearer abc");
        for none in ["Bearer", "Bearer ", "Bearer None"] {
            assert_eq!(given(&[none]), "nothing", "{none}");
        }
        let basic = |text: &str| format!("Basic {}", BASE64.encode(text));
        assert_eq!(given(&[&basic("ada:se:cret")]), "basic ada se:cret");
        assert_eq!(given(&[&basic("ada:")]), "basic ada ");
        for wrong in ["", "Basic", "Basic ???", "Digest x", &basic("ada")] {
            assert_eq!(given(&[wrong]), "unreadable", "{wrong}");
        }
        assert_eq!(given(&["Bearer a", "Bearer b"]), "unreadable", "several headers are ambiguous");
    }
}
