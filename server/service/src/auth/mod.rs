//! Authentication and authorization for the HTTP and client ports.
//!
//! While the cluster has no users, only local connections are accepted. They can view the status
//! without credentials if they address the node by IP address or as `localhost`, and can do
//! everything with the node's admin token. Once users exist, every request must authenticate. The
//! admin token keeps the admin role.
//!
//! Every interface asks [`Principal::check`] whether a client may do something. The proxy decides
//! nothing: it passes its clients' tokens to the client port.
//!
//! Decisions use the cluster configuration that this node has applied, so a partitioned node may
//! still accept credentials that have been revoked.

pub mod admin_token;
mod audit;
mod credentials;
pub(crate) mod errors;
mod origin;
mod passwords;
mod principal;
mod rate_limit;
mod signed;
mod sql_role;
#[cfg(test)]
mod tests;
mod tokens;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;

use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use quorate_net::Source;
use quorate_node::configuration::{Caller, Configuration, HostState, PasswordHash, UserRole};
use quorate_node::sql::RequestError;

use self::admin_token::AdminToken;
use self::audit::Audit;
pub(crate) use self::credentials::Credentials;
pub(crate) use self::errors::AuthRejection;
use self::errors::{AuthError, auth_error_response, denial_rejection};
pub(crate) use self::origin::host_is_ip_or_localhost;
use self::passwords::{PasswordError, PasswordService};
use self::principal::Identity;
pub(crate) use self::principal::{Denial, Need, Principal, changed_databases};
use self::rate_limit::{FailureLimiter, PasswordLimiter};
use self::signed::SignedTokenVerifier;
pub use self::signed::{ISSUED_AHEAD_MAX, format_public_key, parse_public_key};
use self::tokens::Tokens;
pub(crate) use self::tokens::{generate, is_expired, looks_like_token};
use crate::api::users::Password;
use crate::api::view::RESTORING;
pub use crate::clock::unix_time;
use crate::listener::Slot;
use crate::web::error_response;
use quorate_runtime::Handle;

/// The remote end of a connection.
#[derive(Clone, Debug)]
pub(crate) struct Peer {
    ip: IpAddr,
    /// The peer is on this host, so its traffic never crosses a network.
    local: bool,
    slot: Option<Arc<Slot>>,
}

impl Peer {
    /// `local_addr` is the local address of the connection. A peer with the same IP address counts as
    /// local: that traffic never leaves the host, and the kernel drops outside packets with a local
    /// source address. This lets operators reach a node that listens only on an external address.
    pub(crate) fn new(peer: SocketAddr, local_addr: Option<SocketAddr>) -> Self {
        let ip = peer.ip().to_canonical();
        let local_addr = local_addr.map(|local_addr| local_addr.ip().to_canonical());
        Self { ip, local: ip.is_loopback() || local_addr == Some(ip), slot: None }
    }

    pub(crate) fn is_local(&self) -> bool {
        self.local
    }

    /// Ties the peer to its connection's place at the port.
    pub(crate) fn in_slot(self, slot: Arc<Slot>) -> Self {
        Self { slot: Some(slot), ..self }
    }

    /// Keeps the connection open when the port is full, and counts it against the share of `user`.
    /// Returns false if that is used up.
    pub(crate) fn keep(&self, user: Option<&str>) -> bool {
        self.slot.as_ref().is_none_or(|slot| slot.authenticate(user))
    }

    /// Completes if the connection must be closed to make room for another.
    pub(crate) async fn evicted(&self) {
        match &self.slot {
            Some(slot) => slot.evicted().await,
            None => std::future::pending().await,
        }
    }

    /// Accepts an authenticated client, unless its user has too many connections.
    fn admit(&self, principal: Principal) -> Result<Principal, AuthError> {
        let is_anonymous = principal.is_anonymous();
        let is_kept = is_anonymous || self.keep(principal.caller().map(|caller| caller.name()));
        if is_kept { Ok(principal) } else { Err(AuthError::TooManyConnections) }
    }

    fn authenticated_as(&self, identity: Identity) -> Principal {
        Principal { identity, address: self.ip }
    }

    fn with_password(&self, config: &Configuration, user: String, hash: PasswordHash) -> Principal {
        let added = HostState::of(config).users.get(&user).map(|it| it.added).unwrap_or_default();
        self.authenticated_as(Identity::Caller(Arc::new(Caller::Password { user, hash, added })))
    }
}

fn has_users(config: Option<&Configuration>) -> bool {
    config.is_some_and(|config| !HostState::of(config).users.is_empty())
}

/// Whether this node is in a cluster that has reached the size of `--expect`.
fn has_formed(config: Option<&Configuration>) -> bool {
    config.is_some_and(|config| config.expect_met)
}

/// Whether this node knows neither users nor databases. It will join any cluster of its group that
/// it meets, so its refusals say nothing about the cluster that a client means.
pub(crate) fn is_blank(config: Option<&Configuration>) -> bool {
    config
        .is_none_or(|config| HostState::of(config).users.is_empty() && config.databases.is_empty())
}

/// The result of the non-blocking part of authentication.
enum AuthResult {
    Authenticated(Principal),
    Rejected(AuthError),
    /// The password needs a full, slow verification.
    VerifyPassword {
        user: String,
        password: Password,
    },
}

/// A node's authentication state: admin token, credential caches and rate limiters.
pub(crate) struct Authenticator {
    handle: Handle,
    admin_token: AdminToken,
    tokens: Tokens,
    signed_tokens: SignedTokenVerifier,
    passwords: PasswordService,
    password_limiter: PasswordLimiter,
    token_limiter: FailureLimiter<Source>,
    pub(crate) audit: Audit,
}

impl Authenticator {
    pub(crate) fn new(handle: Handle, admin_token: AdminToken) -> std::io::Result<Self> {
        Ok(Self {
            handle,
            admin_token,
            tokens: Tokens::default(),
            signed_tokens: SignedTokenVerifier::default(),
            passwords: PasswordService::new()?,
            password_limiter: PasswordLimiter::default(),
            token_limiter: FailureLimiter::default(),
            audit: Audit::default(),
        })
    }

    /// Hashes a password for storage in the cluster configuration. May wait for other hash
    /// computations.
    ///
    /// # Errors
    /// An error response if the password is invalid or too many are queued.
    pub(crate) async fn hash(&self, password: Password) -> Result<PasswordHash, Response> {
        self.passwords.hash(password).await.map_err(|problem| match problem {
            PasswordError::Busy => auth_error_response(&AuthError::Busy),
            PasswordError::Invalid(problem) => error_response(StatusCode::BAD_REQUEST, problem),
        })
    }

    /// Like [`Authenticator::authenticate`], for an HTTP request. Also applies the browser checks.
    fn authenticate_request(
        &self,
        peer: &Peer,
        headers: &HeaderMap,
        config: Option<&Arc<Configuration>>,
    ) -> AuthResult {
        let credentials = Credentials::from_headers(headers);
        if matches!(credentials, Credentials::Basic { .. }) && origin::has_origin_header(headers) {
            return AuthResult::Rejected(AuthError::BrowserPassword);
        }
        match self.authenticate(peer, credentials, config) {
            // A web page in a local browser also connects locally (DNS rebinding).
            AuthResult::Authenticated(Principal { identity: Identity::Local, .. })
                if !origin::host_is_ip_or_localhost(headers) =>
            {
                AuthResult::Rejected(AuthError::UntrustedHost)
            }
            result => result,
        }
    }

    fn authenticate(
        &self,
        peer: &Peer,
        credentials: Credentials<'_>,
        config: Option<&Arc<Configuration>>,
    ) -> AuthResult {
        let any_users = has_users(config.map(Arc::as_ref));
        if !any_users && !peer.local {
            return AuthResult::Rejected(match has_formed(config.map(Arc::as_ref)) {
                true => AuthError::NotLocal,
                false => AuthError::NotInCluster,
            });
        }
        if let Credentials::Bearer(token) = &credentials
            && self.admin_token.matches(token)
        {
            return AuthResult::Authenticated(peer.authenticated_as(Identity::AdminToken));
        }
        let config = match config {
            Some(config) if any_users => config,
            _ => return AuthResult::Authenticated(peer.authenticated_as(Identity::Local)),
        };
        match credentials {
            Credentials::Missing => AuthResult::Rejected(AuthError::MissingCredentials),
            Credentials::Malformed => AuthResult::Rejected(AuthError::MalformedHeader),
            Credentials::Bearer(token) => match self.authenticate_token(token, config) {
                Ok(caller) => {
                    AuthResult::Authenticated(peer.authenticated_as(Identity::Caller(caller)))
                }
                Err(error) => AuthResult::Rejected(error),
            },
            Credentials::Basic { user, password } => {
                let stored = HostState::of(config)
                    .users
                    .get(&user)
                    .and_then(|entry| entry.password.as_ref());
                match stored.filter(|stored| self.passwords.is_cached(&user, &password, stored)) {
                    Some(hash) => {
                        let hash = hash.clone();
                        AuthResult::Authenticated(peer.with_password(config, user, hash))
                    }
                    None => AuthResult::VerifyPassword { user, password },
                }
            }
        }
    }

    fn authenticate_token(
        &self,
        token: &str,
        config: &Arc<Configuration>,
    ) -> Result<Arc<Caller>, AuthError> {
        let caller = match signed::has_signed_format(token) {
            true => self.signed_tokens.verify(token, config, unix_time())?,
            false => self.tokens.find(token, config).ok_or(AuthError::InvalidCredentials)?,
        };
        let is_expired = |expires: Option<u64>| expires.is_some_and(|at| unix_time() >= at);
        match (&*caller, caller.rights(config).map(|rights| is_expired(rights.expires()))) {
            (_, Some(false)) => Ok(caller),
            (Caller::Token { user, token, .. }, _) => {
                Err(AuthError::Expired { user: user.clone(), token: token.clone() })
            }
            (_, Some(true)) => Err(AuthError::SignedToken("it has expired".to_owned())),
            (_, None) => Err(AuthError::SignedToken("it has been revoked".to_owned())),
        }
    }

    /// Logs a rejection of credentials. `user` is the user that they named, if that exists.
    fn record_failure(&self, peer: &Peer, user: Option<&str>, error: &AuthError) {
        // Browsers and probes first try without credentials.
        if *error != AuthError::MissingCredentials {
            self.audit.refusal((user, peer.ip), "login failed", error);
        }
    }

    /// Counts an invalid token against its source address. Tokens cannot be guessed, but attempts
    /// are still throttled. The limiter is separate from the one for passwords, so password users
    /// behind the same address are unaffected.
    fn throttle(&self, peer: &Peer, error: AuthError) -> AuthError {
        if error == AuthError::InvalidCredentials
            && let Err(seconds) = self.token_limiter.attempt(peer.ip, Instant::now())
        {
            return AuthError::RateLimited { seconds };
        }
        error
    }

    async fn verify(
        &self,
        peer: &Peer,
        user: String,
        password: Password,
        config: &Configuration,
    ) -> Result<Principal, AuthError> {
        // Concurrent requests with the same credentials, as from a connection pool, share one
        // verification.
        let lock = self.passwords.verification_lock(&user, &password);
        let _guard = lock.lock().await;
        let stored =
            HostState::of(config).users.get(&user).and_then(|entry| entry.password.clone());
        let is_cached = |entry: &&PasswordHash| self.passwords.is_cached(&user, &password, entry);
        if let Some(hash) = stored.as_ref().filter(is_cached).cloned() {
            return Ok(peer.with_password(config, user, hash));
        }
        // Count the attempt before verifying it, so that concurrent guesses cannot exceed the
        // limit.
        let now = Instant::now();
        let counted = self.password_limiter.attempt(peer.ip, &user, now);
        counted.map_err(|seconds| AuthError::RateLimited { seconds })?;
        let verified = self.passwords.verify(&user, password, stored, config).await;
        let verified = verified.transpose().ok_or(AuthError::InvalidCredentials)?;
        // Only a wrong password counts against the limit.
        self.password_limiter.refund(peer.ip, &user);
        Ok(peer.with_password(config, user, verified.map_err(|_| AuthError::Busy)?))
    }
}

/// Authenticates an HTTP request without logging or counting a failure. Returns `None` if it has a
/// password that needs a slow verification.
pub(crate) fn authenticate_now(
    auth: &Authenticator,
    peer: &Peer,
    headers: &HeaderMap,
) -> Option<Result<Principal, ()>> {
    match auth.authenticate_request(peer, headers, auth.handle.configuration().as_ref()) {
        AuthResult::Authenticated(principal) => Some(peer.admit(principal).map_err(drop)),
        AuthResult::Rejected(_) => Some(Err(())),
        AuthResult::VerifyPassword { .. } => None,
    }
}

/// Authenticates a native-protocol client by its token.
///
/// # Errors
/// The reason for the rejection, and whether it is final, meaning that every other node would
/// reject the client too.
pub(crate) fn authenticate_client(
    auth: &Authenticator,
    peer: &Peer,
    token: Option<&str>,
) -> Result<Principal, (String, bool)> {
    let (config, is_current) = auth.handle.configuration_and_currency();
    let foreign = token
        .filter(|token| admin_token::has_admin_format(token) && !auth.admin_token.matches(token));
    if let Some(hash) = foreign.map(admin_token::hash)
        && peer.local
        && auth.handle.is_local_admin_token(hash)
    {
        peer.keep(None);
        return Ok(peer.authenticated_as(Identity::PeerAdminToken(hash)));
    }
    let credentials = token.map_or(Credentials::Missing, Credentials::Bearer);
    let is_blank = is_blank(config.as_deref());
    let error = match auth.authenticate(peer, credentials, config.as_ref()) {
        // Refusing makes the client try another node, instead of staying here without rights.
        AuthResult::Authenticated(Principal { identity: Identity::Local, .. })
            if is_blank && token.is_some() && foreign.is_none() =>
        {
            let reason = "this node has neither users nor databases, and does not know the token";
            return Err((reason.to_owned(), false));
        }
        AuthResult::Authenticated(Principal { identity: Identity::Local, .. })
            if foreign.is_some() =>
        {
            let reason = "the admin token does not belong to a cluster member on this host";
            return Err((reason.to_owned(), has_formed(config.as_deref()) && is_current));
        }
        AuthResult::Authenticated(principal) => {
            return peer.admit(principal).map_err(|error| (error.to_string(), false));
        }
        AuthResult::Rejected(AuthError::MissingCredentials) => {
            let message = "authentication required: provide a token; an admin can create one with \
                `quorate user token add NAME`";
            return Err((message.to_owned(), true));
        }
        AuthResult::Rejected(error) => auth.throttle(peer, error),
        // Unreachable in practice: only passwords need verification.
        AuthResult::VerifyPassword { .. } => AuthError::InvalidCredentials,
    };
    auth.record_failure(peer, None, &error);
    let is_node_specific = !is_current
        || is_blank
        || matches!(
            error,
            AuthError::NotInCluster | AuthError::RateLimited { .. } | AuthError::Busy
        );
    Err((error.to_string(), !is_node_specific))
}

impl Authenticator {
    /// Decides whether a client currently has the access `need`.
    pub(crate) fn check(&self, principal: &Principal, need: Need<'_>) -> Result<(), Denial> {
        match principal.identity {
            Identity::PeerAdminToken(hash) if !self.handle.is_local_admin_token(hash) => {
                Err(Denial::Revoked)
            }
            _ => principal.check(need, self.handle.configuration().as_deref()),
        }
    }

    /// Like [`Self::check`], and logs a denial of the request that `request` describes.
    pub(crate) fn authorize(
        &self,
        principal: &Principal,
        need: Need<'_>,
        request: impl FnOnce() -> String,
    ) -> Result<(), AuthRejection> {
        self.check(principal, need).map_err(|denial| {
            self.record_denial(principal, &request());
            denial_rejection(principal, (need, denial), self.handle.configuration().as_deref())
        })
    }

    /// Authorizes an SQL request.
    pub(crate) fn authorize_sql(
        &self,
        principal: &Principal,
        request: &quorate_node::sql::Request,
    ) -> Result<(), RequestError> {
        let (database, op, role) = (&request.database, &request.op, sql_role::required_by(request));
        let Err(denial) = self.check(principal, Need::Database(database, role)) else {
            let is_restoring = || {
                self.handle
                    .configuration()
                    .is_some_and(|it| HostState::of(&it).restoration.is_some())
            };
            return match role != UserRole::Reader && is_restoring() {
                true => Err(RequestError::Unavailable(RESTORING.to_owned())),
                false => Ok(()),
            };
        };
        // This is how a plain `BEGIN` finds out that its client may only read.
        if denial != Denial::Role || op.begins().is_none() {
            let article = if role == UserRole::Admin { "an" } else { "a" };
            self.record_denial(principal, &format!("SQL as {article} {role} of {database}"));
        }
        Err(match denial {
            Denial::Hidden => RequestError::unknown_database(database),
            Denial::Revoked => RequestError::access_revoked(),
            Denial::Anonymous => RequestError::Denied(
                "this request requires a user or the node's admin token".into(),
            ),
            Denial::Role => {
                let holds =
                    |role: &_| self.check(principal, Need::Database(database, *role)).is_ok();
                let held = [UserRole::Writer, UserRole::Reader].into_iter().find(holds);
                let held = held.unwrap_or(UserRole::Monitor);
                RequestError::Denied(format!(
                    "permission denied: this statement requires the {role} role, but '{}' is a \
                     {held}",
                    principal.name()
                ))
            }
        })
    }

    fn record_denial(&self, principal: &Principal, request: &str) {
        let client = (Some(principal.name()), principal.address);
        self.audit.refusal(client, "access denied", request);
    }
}

/// Authenticates an HTTP request.
pub(crate) async fn authenticate(
    auth: &Authenticator,
    peer: &Peer,
    headers: &HeaderMap,
) -> Result<Principal, AuthRejection> {
    conclude(auth, peer, |config| auth.authenticate_request(peer, headers, config)).await
}

/// Authenticates a login with one `secret`, which is a token if it has that form and otherwise the password of
/// `user`.
pub(crate) async fn authenticate_login(
    auth: &Authenticator,
    peer: &Peer,
    user: &str,
    secret: &str,
) -> Result<Principal, AuthRejection> {
    // The JSON of a signed token's header begins with `{"`.
    let is_token = looks_like_token(secret)
        || admin_token::has_admin_format(secret)
        || secret.starts_with("eyJ") && signed::has_signed_format(secret);
    let credentials = match is_token {
        true => Credentials::Bearer(secret),
        false => Credentials::Basic { user: user.to_owned(), password: secret.to_owned().into() },
    };
    conclude(auth, peer, |config| auth.authenticate(peer, credentials, config)).await
}

/// Verifies a password if `attempt` needs that, and logs and counts a failure.
async fn conclude(
    auth: &Authenticator,
    peer: &Peer,
    attempt: impl FnOnce(Option<&Arc<Configuration>>) -> AuthResult,
) -> Result<Principal, AuthRejection> {
    let (config, is_current) = auth.handle.configuration_and_currency();
    let admit = |principal| peer.admit(principal).map_err(|error| AuthRejection::from(&error));
    let result = attempt(config.as_ref());
    let has_password = matches!(result, AuthResult::VerifyPassword { .. });
    let (error, user) = match result {
        AuthResult::Authenticated(principal) => return admit(principal),
        AuthResult::Rejected(error) => (auth.throttle(peer, error), None),
        AuthResult::VerifyPassword { user, password } => match config.as_deref() {
            Some(config) => match auth.verify(peer, user.clone(), password, config).await {
                Ok(principal) => return admit(principal),
                // An unknown name may be a password in the wrong field.
                Err(error) => (
                    error,
                    Some(user).filter(|user| HostState::of(config).users.contains_key(user)),
                ),
            },
            None => (AuthError::NotInCluster, None),
        },
    };
    auth.record_failure(peer, user.as_deref(), &error);
    Err(AuthRejection::from(match error {
        AuthError::InvalidCredentials if !is_current => &AuthError::UsersOutdated,
        AuthError::InvalidCredentials if has_password => &AuthError::InvalidPassword,
        _ => &error,
    }))
}
