//! A cluster in other processes, reached through one failover client for each token. The proxy and the
//! shell use it. The cluster authorizes each request.

mod borrower;
mod caller;
mod pool;

use std::sync::Arc;
use std::time::Duration;

use axum::http::{HeaderMap, StatusCode, header};
use quorate_client::{ConnectError, Options};
use tokio::time::Instant;

pub(crate) use self::borrower::Borrower;
pub use self::caller::ProxyCaller;
use self::pool::ClientPool;
pub(crate) use self::pool::{TokenKey, sweep};
use crate::auth::{AuthRejection, Credentials, host_is_ip_or_localhost};
use crate::timeouts::ClientTimeouts;

/// The connections to a cluster, and the defaults for its requests.
pub struct Remote {
    pool: ClientPool,
    /// The operator's token, used for requests without one.
    pub(crate) default_token: Option<Arc<str>>,
    /// The database for Hrana requests that name none. If this is `None`, the only database is used.
    pub(crate) default_database: Option<String>,
    pub(crate) timeouts: ClientTimeouts,
}

impl Remote {
    /// Describes the cluster in `options`, whose token is used for requests without one.
    pub(crate) fn new(
        mut options: Options,
        default_database: Option<String>,
        timeouts: ClientTimeouts,
    ) -> Arc<Self> {
        let default_token = options.token.take().map(Into::into);
        Arc::new(Self { pool: ClientPool::new(options), default_token, default_database, timeouts })
    }

    /// Starts connecting with the operator's token, if any.
    ///
    /// # Errors
    /// A setup error that would make every request fail.
    pub async fn start_connecting(&self) -> Result<(), ConnectError> {
        let token_key = TokenKey::of(self.default_token.as_deref());
        self.pool.client(token_key, self.default_token.as_deref()).await.map(|_| ())
    }

    /// Returns the reason if no server is reachable within `timeout`.
    pub async fn unreachable_reason(self: &Arc<Self>, timeout: Duration) -> Option<String> {
        let caller = ProxyCaller::new(self.clone(), self.default_token.clone());
        let deadline = Instant::now() + timeout;
        match caller.authenticate(timeout).await {
            Ok(_) => caller.disconnected_reason(deadline).await,
            Err(rejection) => (rejection.status != StatusCode::UNAUTHORIZED
                || self.default_token.is_some())
            .then_some(rejection.message),
        }
    }

    /// Identifies the caller from the request headers. The cluster validates the token later.
    ///
    /// # Errors
    /// The credentials cannot be forwarded, or an anonymous request may come from a web page or
    /// from another user.
    pub(crate) fn caller(
        self: &Arc<Self>,
        headers: &HeaderMap,
        borrower: Borrower,
    ) -> Result<ProxyCaller, AuthRejection> {
        let reject = |message: &str| Err(AuthRejection::new(StatusCode::UNAUTHORIZED, message));
        let token = match Credentials::from_headers(headers) {
            Credentials::Bearer(token) => Some(token.into()),
            // Any web page in a local browser can reach this port (CSRF).
            Credentials::Missing
                if self.default_token.is_some() && headers.contains_key(header::ORIGIN) =>
            {
                return reject(
                    "the proxy's token is not used for requests from a browser page (Origin \
                     header); send a user token as `Authorization: Bearer TOKEN`",
                );
            }
            // Prevent DNS rebinding. This matters even without a default token, because a cluster
            // without users trusts the proxy as a local client.
            Credentials::Missing if !host_is_ip_or_localhost(headers) => {
                return reject(
                    "requests without a token must address the proxy by IP address or as \
                     localhost, to prevent DNS rebinding from a browser. To use a host name, send \
                     a user token as `Authorization: Bearer TOKEN`",
                );
            }
            Credentials::Missing
                if self.default_token.is_some() && borrower != Borrower::Trusted =>
            {
                return reject(
                    "the proxy lends its token only to processes of its own Unix user; send a user \
                     token as `Authorization: Bearer TOKEN`, or start the proxy with --lend-token",
                );
            }
            Credentials::Missing => self.default_token.clone(),
            Credentials::Basic { .. } => {
                return reject(
                    "the proxy does not support password authentication: send a user token as \
                     `Authorization: Bearer TOKEN`; an admin can create one with `quorate user \
                     token add NAME`",
                );
            }
            Credentials::Malformed => {
                return reject("malformed Authorization header: expected `Bearer` and a token");
            }
        };
        Ok(ProxyCaller::new(self.clone(), token))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::remote as proxy;

    fn token_key(
        proxy: &Arc<Remote>,
        headers: &[(&'static str, &str)],
    ) -> Result<TokenKey, StatusCode> {
        let header = |&(name, value): &(_, &str)| {
            (header::HeaderName::from_static(name), value.parse().unwrap())
        };
        let caller = proxy.caller(&headers.iter().map(header).collect(), Borrower::Trusted);
        caller.map(|caller| caller.token_key()).map_err(|rejection| rejection.status)
    }

    #[test]
    fn proxy_token_is_used_only_for_requests_without_one() {
        let (without_default, with_default) = (proxy(None), proxy(Some("default")));
        let key_for = |token| Ok(TokenKey::of(token));
        for proxy in [&without_default, &with_default] {
            let with_token = [("authorization", "Bearer mine")];
            assert_eq!(token_key(proxy, &with_token), key_for(Some("mine")));
            let page = [with_token[0], ("origin", "http://localhost")];
            assert_eq!(token_key(proxy, &page), key_for(Some("mine")));
            for wrong in ["Basic YTpi", "Bearer a b c", "Digest x"] {
                let actual = token_key(proxy, &[("authorization", wrong)]);
                // The token's format is left for the cluster to validate.
                let expected = match wrong {
                    "Bearer a b c" => key_for(Some("a b c")),
                    _ => Err(StatusCode::UNAUTHORIZED),
                };
                assert_eq!(actual, expected, "{wrong}");
            }
        }
        // Drivers without a token send a bare `Bearer`.
        for nothing in [&[][..], &[("authorization", "Bearer")]] {
            assert_eq!(token_key(&without_default, nothing), key_for(None));
            assert_eq!(token_key(&with_default, nothing), key_for(Some("default")));
        }
    }

    #[test]
    fn browser_page_does_not_get_proxy_token() {
        let page = [("origin", "http://elsewhere.example")];
        assert_eq!(token_key(&proxy(Some("default")), &page), Err(StatusCode::UNAUTHORIZED));
        // Without a default token, the cluster decides.
        assert_eq!(token_key(&proxy(None), &page), Ok(TokenKey::of(None)));
    }

    #[test]
    fn request_by_host_name_requires_token() {
        for proxy in [proxy(Some("default")), proxy(None)] {
            let name = ("host", "evil.example:8081");
            assert_eq!(token_key(&proxy, &[name]), Err(StatusCode::UNAUTHORIZED));
            let with_token = [name, ("authorization", "Bearer mine")];
            assert_eq!(token_key(&proxy, &with_token), Ok(TokenKey::of(Some("mine"))));
            assert!(token_key(&proxy, &[("host", "localhost:8081")]).is_ok());
        }
    }
}
