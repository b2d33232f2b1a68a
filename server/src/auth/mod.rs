//! Authentication and authorization for the HTTP and client ports.
//!
//! While the cluster has no users, only local connections are accepted. They can view the status
//! without credentials if they address the node by IP address or as `localhost`, and can do
//! everything with the node's admin token. Once users exist, every request must authenticate. The
//! admin token keeps the admin role.
//!
//! Decisions use the cluster configuration that this node has applied, so a partitioned node may
//! still accept credentials that have been revoked.

pub(crate) mod admin_token;
mod credentials;
mod errors;
mod origin;
mod passwords;
mod rate_limit;
mod reauthorize;
#[cfg(test)]
mod tests;
mod tokens;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;

use axum::extract::{Request, State};
use axum::http::{HeaderMap, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use quorate_core::client::AccessLevel;
use quorate_core::configuration::{Configuration, PasswordHash, TokenHash, UserRole};
use quorate_io::net::Source;

use self::admin_token::AdminToken;
pub(crate) use self::credentials::Credentials;
pub(crate) use self::errors::AuthRejection;
use self::errors::{AuthError, auth_error_response, insufficient_role};
pub(crate) use self::origin::host_is_ip_or_localhost;
use self::passwords::{PasswordError, PasswordService};
use self::rate_limit::{FailureLimiter, PasswordLimiter};
use self::reauthorize::ReauthorizingBody;
use self::tokens::Tokens;
pub(crate) use self::tokens::{generate, is_expired, unix_time};
use crate::api::users::Password;
use crate::http::{App, error_response};

/// The level of access that a route requires.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum RequiredRole {
    /// View status and layout. Requires a reader, or a local connection while there are no users.
    View,
    /// Read databases. Requires a reader.
    Query,
    /// Write to databases. Requires a writer.
    Write,
    /// Requires an admin.
    Admin,
}

impl RequiredRole {
    fn role(self) -> UserRole {
        match self {
            Self::View | Self::Query => UserRole::Reader,
            Self::Write => UserRole::Writer,
            Self::Admin => UserRole::Admin,
        }
    }
}

/// The remote end of a connection.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Peer {
    ip: IpAddr,
    /// The peer is on this host, so its traffic never crosses a network.
    local: bool,
}

impl Peer {
    /// `local_addr` is the local address of the connection. A peer with the same IP address counts as
    /// local: that traffic never leaves the host, and the kernel drops outside packets with a local
    /// source address. This lets operators reach a node that listens only on an external address.
    pub(crate) fn new(peer: SocketAddr, local_addr: Option<SocketAddr>) -> Self {
        let ip = peer.ip().to_canonical();
        let local_addr = local_addr.map(|local_addr| local_addr.ip().to_canonical());
        Self { ip, local: ip.is_loopback() || local_addr == Some(ip) }
    }
}

/// How a principal authenticated. It is checked again on every use, because roles and tokens can
/// change.
#[derive(Clone, Debug)]
enum AuthMethod {
    /// An anonymous local connection, while the cluster has no users.
    Local,
    /// The node's admin token.
    AdminToken,
    /// The admin token of another member on this host. Valid for SQL on the client port only.
    PeerAdminToken(TokenHash),
    /// A user's token.
    Token { user: String, token: String, hash: TokenHash },
    /// A user's password.
    Password { user: String, hash: PasswordHash },
}

/// An authenticated client.
#[derive(Clone, Debug)]
pub(crate) struct Principal(AuthMethod);

#[cfg(test)]
impl Principal {
    /// The holder of the admin token.
    pub(crate) fn admin() -> Self {
        Self(AuthMethod::AdminToken)
    }
}

impl Principal {
    /// Name for messages and logs.
    pub(crate) fn name(&self) -> &str {
        match &self.0 {
            AuthMethod::Local => "anonymous local client",
            AuthMethod::AdminToken => "admin token",
            AuthMethod::PeerAdminToken(_) => "admin token of another node",
            AuthMethod::Token { user, .. } | AuthMethod::Password { user, .. } => user,
        }
    }

    /// The principal's role in `config`. `None` if it has no role or its credentials are no
    /// longer valid.
    pub(crate) fn role(&self, config: Option<&Configuration>) -> Option<UserRole> {
        let user = |name: &str| config.and_then(|config| config.users.get(name));
        match &self.0 {
            AuthMethod::Local | AuthMethod::PeerAdminToken(_) => None,
            AuthMethod::AdminToken => Some(UserRole::Admin),
            AuthMethod::Token { user: name, token, hash } => {
                let user = user(name)?;
                let entry = user.tokens.get(token).filter(|entry| entry.hash == *hash)?;
                (!tokens::is_expired(entry, unix_time())).then_some(user.role)
            }
            AuthMethod::Password { user: name, hash } => {
                let user = user(name)?;
                (user.password.as_ref() == Some(hash)).then_some(user.role)
            }
        }
    }

    /// The kind and the name of the identity, which are the same on every node.
    pub(crate) fn identity(&self) -> (&'static str, &str) {
        match &self.0 {
            AuthMethod::Local => ("local", ""),
            AuthMethod::AdminToken | AuthMethod::PeerAdminToken(_) => ("admin", ""),
            AuthMethod::Token { user, .. } | AuthMethod::Password { user, .. } => ("user", user),
        }
    }

    /// Whether the principal has the access `need` according to `config`.
    pub(crate) fn is_allowed(&self, need: RequiredRole, config: Option<&Configuration>) -> bool {
        match &self.0 {
            AuthMethod::Local => need == RequiredRole::View && !has_users(config),
            _ => self.role(config).is_some_and(|role| role >= need.role()),
        }
    }
}

fn has_users(config: Option<&Configuration>) -> bool {
    config.is_some_and(|config| !config.users.is_empty())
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
    admin_token: AdminToken,
    tokens: Tokens,
    passwords: PasswordService,
    password_limiter: PasswordLimiter,
    token_limiter: FailureLimiter<Source>,
}

impl Authenticator {
    pub(crate) fn new(admin_token: AdminToken) -> std::io::Result<Self> {
        Ok(Self {
            admin_token,
            tokens: Tokens::default(),
            passwords: PasswordService::new()?,
            password_limiter: PasswordLimiter::default(),
            token_limiter: FailureLimiter::default(),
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
        peer: Peer,
        headers: &HeaderMap,
        config: Option<&Arc<Configuration>>,
    ) -> AuthResult {
        let credentials = Credentials::from_headers(headers);
        if matches!(credentials, Credentials::Basic { .. }) && origin::has_origin_header(headers) {
            return AuthResult::Rejected(AuthError::BrowserPassword);
        }
        match self.authenticate(peer, credentials, config) {
            // A web page in a local browser also connects locally (DNS rebinding).
            AuthResult::Authenticated(Principal(AuthMethod::Local))
                if !origin::host_is_ip_or_localhost(headers) =>
            {
                AuthResult::Rejected(AuthError::UntrustedHost)
            }
            result => result,
        }
    }

    fn authenticate(
        &self,
        peer: Peer,
        credentials: Credentials<'_>,
        config: Option<&Arc<Configuration>>,
    ) -> AuthResult {
        let any_users = has_users(config.map(Arc::as_ref));
        if !any_users && !peer.local {
            return AuthResult::Rejected(match config {
                Some(_) => AuthError::NotLocal,
                None => AuthError::NotInCluster,
            });
        }
        if let Credentials::Bearer(token) = &credentials
            && self.admin_token.matches(token)
        {
            return AuthResult::Authenticated(Principal(AuthMethod::AdminToken));
        }
        let Some(config) = config.filter(|_| any_users) else {
            return AuthResult::Authenticated(Principal(AuthMethod::Local));
        };
        match credentials {
            Credentials::Missing => AuthResult::Rejected(AuthError::MissingCredentials),
            Credentials::Malformed => AuthResult::Rejected(AuthError::MalformedHeader),
            Credentials::Bearer(token) => self.authenticate_token(token, config),
            Credentials::Basic { user, password } => {
                let stored = config.users.get(&user).and_then(|entry| entry.password.as_ref());
                match stored.filter(|stored| self.passwords.is_cached(&user, &password, stored)) {
                    Some(hash) => {
                        let hash = hash.clone();
                        AuthResult::Authenticated(Principal(AuthMethod::Password { user, hash }))
                    }
                    None => AuthResult::VerifyPassword { user, password },
                }
            }
        }
    }

    fn authenticate_token(&self, token: &str, config: &Arc<Configuration>) -> AuthResult {
        let Some((user, name, hash)) = self.tokens.find(token, config) else {
            return AuthResult::Rejected(AuthError::InvalidCredentials);
        };
        let principal =
            Principal(AuthMethod::Token { user: user.clone(), token: name.clone(), hash });
        match principal.role(Some(config)) {
            Some(_) => AuthResult::Authenticated(principal),
            None => AuthResult::Rejected(AuthError::Expired { user, token: name }),
        }
    }

    /// Counts an invalid token against its source address. Tokens cannot be guessed, but attempts
    /// are still throttled. The limiter is separate from the one for passwords, so password users
    /// behind the same address are unaffected.
    fn throttle(&self, peer: Peer, error: AuthError) -> AuthError {
        if error == AuthError::InvalidCredentials
            && let Err(seconds) = self.token_limiter.attempt(peer.ip, Instant::now())
        {
            return AuthError::RateLimited { seconds };
        }
        error
    }

    async fn verify(
        &self,
        peer: Peer,
        user: String,
        password: Password,
        config: &Configuration,
    ) -> Result<Principal, AuthError> {
        // Concurrent requests with the same credentials, as from a connection pool, share one
        // verification.
        let lock = self.passwords.verification_lock(&user, &password);
        let _guard = lock.lock().await;
        let stored = config.users.get(&user).and_then(|entry| entry.password.clone());
        let is_cached = |entry: &&PasswordHash| self.passwords.is_cached(&user, &password, entry);
        if let Some(hash) = stored.as_ref().filter(is_cached).cloned() {
            return Ok(Principal(AuthMethod::Password { user, hash }));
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
        Ok(Principal(AuthMethod::Password { user, hash: verified.map_err(|_| AuthError::Busy)? }))
    }
}

/// Whether this node's list of users may be outdated, as it is just after a start.
fn is_behind(app: &App) -> bool {
    app.handle.layout().coordinator.is_none()
}

/// Whether the request is authorized without a slow password verification.
pub(crate) fn is_authorized_now(
    app: &App,
    peer: Peer,
    headers: &HeaderMap,
    need: RequiredRole,
) -> bool {
    let config = app.handle.configuration();
    match app.auth.authenticate_request(peer, headers, config.as_ref()) {
        AuthResult::Authenticated(principal) => principal.is_allowed(need, config.as_deref()),
        AuthResult::Rejected(_) | AuthResult::VerifyPassword { .. } => false,
    }
}

/// Authenticates a native-protocol client by its token.
///
/// # Errors
/// The reason for the rejection, and whether it is final, meaning that every other node would
/// reject the client too.
pub(crate) fn authenticate_client(
    app: &App,
    peer: Peer,
    token: Option<&str>,
) -> Result<Principal, (String, bool)> {
    let config = app.handle.configuration();
    let foreign = token.filter(|token| {
        admin_token::has_admin_format(token) && !app.auth.admin_token.matches(token)
    });
    if let Some(hash) = foreign.map(admin_token::hash)
        && peer.local
        && app.handle.is_local_admin_token(hash)
    {
        return Ok(Principal(AuthMethod::PeerAdminToken(hash)));
    }
    let credentials = token.map_or(Credentials::Missing, Credentials::Bearer);
    let error = match app.auth.authenticate(peer, credentials, config.as_ref()) {
        // Refusing makes the client try another node, instead of staying here without rights.
        AuthResult::Authenticated(Principal(AuthMethod::Local)) if foreign.is_some() => {
            let reason = "the admin token does not belong to a cluster member on this host";
            return Err((reason.to_owned(), app.handle.layout().coordinator.is_some()));
        }
        AuthResult::Authenticated(principal) => return Ok(principal),
        AuthResult::Rejected(AuthError::MissingCredentials) => {
            let message = "authentication required: provide a token; an admin can create one with \
                `quorate user token add NAME`";
            return Err((message.to_owned(), true));
        }
        AuthResult::Rejected(error) => app.auth.throttle(peer, error),
        // Unreachable in practice: only passwords need verification.
        AuthResult::VerifyPassword { .. } => AuthError::InvalidCredentials,
    };
    tracing::debug!(peer = %peer.ip, %error, "client authentication failed");
    let is_node_specific = is_behind(app)
        || matches!(
            error,
            AuthError::NotInCluster | AuthError::RateLimited { .. } | AuthError::Busy
        );
    Err((error.to_string(), !is_node_specific))
}

/// The current rights of an authenticated native-protocol client. `None` if it has lost all access.
pub(crate) fn client_rights(app: &App, principal: &Principal) -> Option<AccessLevel> {
    if let AuthMethod::PeerAdminToken(hash) = principal.0 {
        return app.handle.is_local_admin_token(hash).then_some(AccessLevel::Write);
    }
    let config = app.handle.configuration();
    let allows = |need| principal.is_allowed(need, config.as_deref());
    let levels = [
        (RequiredRole::Write, AccessLevel::Write),
        (RequiredRole::Query, AccessLevel::Read),
        (RequiredRole::View, AccessLevel::Observe),
    ];
    levels.into_iter().find(|(need, _)| allows(*need)).map(|(_, level)| level)
}

/// Middleware that rejects requests without the access `need`.
pub(crate) async fn guard(
    State((app, need)): State<(App, RequiredRole)>,
    mut request: Request,
    next: Next,
) -> Response {
    // The listener sets this on every request. Fail closed if it is missing.
    let Some(peer) = request.extensions().get::<Peer>().copied() else {
        return auth_error_response(&AuthError::NotLocal);
    };
    match authorize(&app, peer, request.headers(), need).await {
        Ok(principal) => {
            request.extensions_mut().insert(principal.clone());
            let is_allowed =
                move || principal.is_allowed(need, app.handle.configuration().as_deref());
            next.run(request.map(|body| ReauthorizingBody::wrap(body, is_allowed))).await
        }
        Err(rejection) => rejection.into_response(),
    }
}

/// Authenticates and authorizes an HTTP request.
pub(crate) async fn authorize(
    app: &App,
    peer: Peer,
    headers: &HeaderMap,
    need: RequiredRole,
) -> Result<Principal, AuthRejection> {
    let config = app.handle.configuration();
    let principal = match app.auth.authenticate_request(peer, headers, config.as_ref()) {
        AuthResult::Authenticated(principal) => Ok(principal),
        AuthResult::Rejected(error) => Err(app.auth.throttle(peer, error)),
        AuthResult::VerifyPassword { user, password } => match config.as_deref() {
            Some(config) => app.auth.verify(peer, user, password, config).await,
            None => Err(AuthError::NotInCluster),
        },
    };
    match principal {
        Err(AuthError::InvalidCredentials) if is_behind(app) => {
            Err(AuthRejection::from(&AuthError::UsersOutdated))
        }
        Err(error) => {
            tracing::debug!(peer = %peer.ip, %error, "authentication failed");
            Err(AuthRejection::from(&error))
        }
        Ok(principal) if principal.is_allowed(need, config.as_deref()) => Ok(principal),
        Ok(principal) => Err(insufficient_role(&principal, need, config.as_deref())),
    }
}
