//! Authentication and authorization for the HTTP and client ports.
//!
//! While the cluster has no users, only local connections are accepted. They can view the status
//! without credentials if they address the node by IP address or as `localhost`, and can do
//! everything with the node's admin token. Once users exist, every request must authenticate. The
//! admin token keeps the admin role.
//!
//! Decisions use the cluster configuration that this node has applied, so a partitioned node may
//! still accept credentials that have been revoked.

mod credentials;
mod failures;
mod pages;
mod passwords;
mod refusals;
mod still;
mod tokens;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Instant, SystemTime};

use axum::extract::{Request, State};
use axum::http::{HeaderMap, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use quorate_core::client::Rights;
use quorate_core::configuration::{Configuration, PasswordHash, TokenHash, UserRole};
use quorate_io::net::Source;

pub(crate) use passwords::Password;
pub(super) use tokens::{generate, is_over};

pub(super) use self::credentials::Given;
use self::failures::{Failures, Guesses};
pub(super) use self::pages::is_by_address;
use self::passwords::{Passwords, Unverified};
pub(super) use self::refusals::Shut;
use self::refusals::{Denied, denied, may_not};
use self::still::Judged;
use self::tokens::Tokens;
use super::{App, refuse};
use crate::token::{self, Token};

/// The level of access that a route requires.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Need {
    /// View status and layout. Requires a reader, or a local connection while there are no users.
    Look,
    /// Read databases. Requires a reader.
    Query,
    /// Write to databases. Requires a writer.
    Write,
    /// Requires an admin.
    Admin,
}

impl Need {
    fn role(self) -> UserRole {
        match self {
            Self::Look | Self::Query => UserRole::Reader,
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
    /// `own` is the local address of the connection. A peer with the same IP address counts as
    /// local: that traffic never leaves the host, and the kernel drops outside packets with a local
    /// source address. This lets operators reach a node that listens only on an external address.
    pub(crate) fn new(peer: SocketAddr, own: Option<SocketAddr>) -> Self {
        let ip = peer.ip().to_canonical();
        let own = own.map(|own| own.ip().to_canonical());
        Self { ip, local: ip.is_loopback() || own == Some(ip) }
    }
}

/// How a principal authenticated. It is checked again on every use, because roles and tokens can
/// change.
#[derive(Clone, Debug)]
enum Proof {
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
pub(crate) struct Who(Proof);

#[cfg(test)]
impl Who {
    /// The holder of the admin token.
    pub(super) fn admin() -> Self {
        Self(Proof::AdminToken)
    }

    /// A user who authenticated with a password.
    pub(super) fn user(name: &str) -> Self {
        Self(Proof::Password { user: name.to_owned(), hash: PasswordHash(String::new()) })
    }
}

impl Who {
    /// Name for messages and logs.
    pub(super) fn name(&self) -> &str {
        match &self.0 {
            Proof::Local => "anonymous local client",
            Proof::AdminToken => "admin token",
            Proof::PeerAdminToken(_) => "admin token of another node",
            Proof::Token { user, .. } | Proof::Password { user, .. } => user,
        }
    }

    /// The principal's role in `document`. `None` if it has no role or its credentials are no
    /// longer valid.
    fn role(&self, document: Option<&Configuration>) -> Option<UserRole> {
        let user = |name: &str| document.and_then(|document| document.users.get(name));
        match &self.0 {
            Proof::Local | Proof::PeerAdminToken(_) => None,
            Proof::AdminToken => Some(UserRole::Admin),
            Proof::Token { user: name, token, hash } => {
                let user = user(name)?;
                let held = user.tokens.get(token).filter(|held| held.hash == *hash)?;
                (!tokens::is_over(held, SystemTime::now())).then_some(user.role)
            }
            Proof::Password { user: name, hash } => {
                let user = user(name)?;
                (user.password.as_ref() == Some(hash)).then_some(user.role)
            }
        }
    }

    /// Whether `other` is the same identity, even if it authenticated differently.
    pub(super) fn is(&self, other: &Self) -> bool {
        use Proof::{AdminToken, Local, Password, Token};
        match (&self.0, &other.0) {
            (Local, Local) | (AdminToken, AdminToken) => true,
            (
                Token { user, .. } | Password { user, .. },
                Token { user: other, .. } | Password { user: other, .. },
            ) => user == other,
            _ => false,
        }
    }

    /// Whether the principal has the access `need` according to `document`.
    pub(super) fn may(&self, need: Need, document: Option<&Configuration>) -> bool {
        match &self.0 {
            Proof::Local => need == Need::Look && !has_users(document),
            _ => self.role(document).is_some_and(|role| role >= need.role()),
        }
    }
}

fn has_users(document: Option<&Configuration>) -> bool {
    document.is_some_and(|document| !document.users.is_empty())
}

/// The result of the non-blocking part of authentication.
enum Known {
    Yes(Who),
    No(Denied),
    /// The password needs a full, slow verification.
    Verify {
        user: String,
        password: Password,
    },
}

/// A node's authentication state: admin token, credential caches and rate limiters.
pub(super) struct Access {
    admin: Token,
    tokens: Tokens,
    passwords: Passwords,
    guesses: Guesses,
    wrong_tokens: Failures<Source>,
}

impl Access {
    pub(super) fn new(admin: Token) -> std::io::Result<Self> {
        Ok(Self {
            admin,
            tokens: Tokens::default(),
            passwords: Passwords::new()?,
            guesses: Guesses::default(),
            wrong_tokens: Failures::default(),
        })
    }

    /// Hashes a password for storage in the cluster configuration. May wait for other hash
    /// computations.
    ///
    /// # Errors
    /// An error response if the password is invalid or too many are queued.
    pub(super) async fn hash(&self, password: Password) -> Result<PasswordHash, Response> {
        self.passwords.hash(password).await.map_err(|problem| match problem {
            Unverified::Busy => denied(&Denied::Busy),
            Unverified::Unfit(problem) => refuse(StatusCode::BAD_REQUEST, problem),
        })
    }

    /// Like [`Access::known`], for an HTTP request. Also applies the browser checks.
    fn asking(
        &self,
        peer: Peer,
        headers: &HeaderMap,
        document: Option<&Arc<Configuration>>,
    ) -> Known {
        let given = Given::of(headers);
        if matches!(given, Given::Basic { .. }) && pages::has_sent(headers) {
            return Known::No(Denied::Page);
        }
        match self.known(peer, given, document) {
            // A web page in a local browser also connects locally (DNS rebinding).
            Known::Yes(Who(Proof::Local)) if !pages::is_by_address(headers) => {
                Known::No(Denied::ByName)
            }
            known => known,
        }
    }

    fn known(&self, peer: Peer, given: Given<'_>, document: Option<&Arc<Configuration>>) -> Known {
        let users = has_users(document.map(Arc::as_ref));
        if !users && !peer.local {
            return Known::No(match document {
                Some(_) => Denied::NotLocal,
                None => Denied::InNoCluster,
            });
        }
        if let Given::Bearer(token) = &given
            && self.admin.is(token)
        {
            return Known::Yes(Who(Proof::AdminToken));
        }
        let Some(document) = document.filter(|_| users) else {
            return Known::Yes(Who(Proof::Local));
        };
        match given {
            Given::Nothing => Known::No(Denied::Nameless),
            Given::Unreadable => Known::No(Denied::Unreadable),
            Given::Bearer(token) => self.by_token(token, document),
            Given::Basic { user, password } => {
                let stored = document.users.get(&user).and_then(|held| held.password.as_ref());
                match stored.filter(|stored| self.passwords.remembers(&user, &password, stored)) {
                    Some(hash) => {
                        let hash = hash.clone();
                        Known::Yes(Who(Proof::Password { user, hash }))
                    }
                    None => Known::Verify { user, password },
                }
            }
        }
    }

    fn by_token(&self, token: &str, document: &Arc<Configuration>) -> Known {
        let Some((user, name, hash)) = self.tokens.find(token, document) else {
            return Known::No(Denied::Wrong);
        };
        let who = Who(Proof::Token { user: user.clone(), token: name.clone(), hash });
        match who.role(Some(document)) {
            Some(_) => Known::Yes(who),
            None => Known::No(Denied::Expired { user, token: name }),
        }
    }

    /// Counts an invalid token against its source address. Tokens cannot be guessed, but attempts
    /// are still throttled. The limiter is separate from the one for passwords, so password users
    /// behind the same address are unaffected.
    fn counted(&self, peer: Peer, why: Denied) -> Denied {
        match why {
            Denied::Wrong => match self.wrong_tokens.attempt(peer.ip, Instant::now()) {
                Ok(()) => Denied::Wrong,
                Err(seconds) => Denied::TooOften { seconds },
            },
            other => other,
        }
    }

    async fn verify(
        &self,
        peer: Peer,
        user: String,
        password: Password,
        document: &Configuration,
    ) -> Result<Who, Denied> {
        // Concurrent requests with the same credentials, as from a connection pool, share one
        // verification.
        let turn = self.passwords.turn(&user, &password);
        let _turn = turn.lock().await;
        let stored = document.users.get(&user).and_then(|held| held.password.clone());
        let remembered = |held: &&PasswordHash| self.passwords.remembers(&user, &password, held);
        if let Some(hash) = stored.as_ref().filter(remembered).cloned() {
            return Ok(Who(Proof::Password { user, hash }));
        }
        // Count the attempt before verifying it, so that concurrent guesses cannot exceed the
        // limit.
        let now = Instant::now();
        let counted = self.guesses.attempt(peer.ip, &user, now);
        counted.map_err(|seconds| Denied::TooOften { seconds })?;
        match self.passwords.verify(&user, password, stored, document).await {
            Ok(Some(hash)) => {
                self.guesses.pardon(peer.ip, &user);
                Ok(Who(Proof::Password { user, hash }))
            }
            Ok(None) => Err(Denied::Wrong),
            Err(_) => {
                self.guesses.pardon(peer.ip, &user);
                Err(Denied::Busy)
            }
        }
    }
}

/// Whether the request is authorized without a slow password verification.
pub(super) fn at_once(app: &App, peer: Peer, headers: &HeaderMap, need: Need) -> bool {
    let document = app.handle.configuration();
    match app.access.asking(peer, headers, document.as_ref()) {
        Known::Yes(who) => who.may(need, document.as_deref()),
        Known::No(_) | Known::Verify { .. } => false,
    }
}

/// Authenticates a native-protocol client by its token.
///
/// # Errors
/// The reason for the rejection, and whether it is final, meaning that every other node would
/// reject the client too.
pub(crate) fn client(app: &App, peer: Peer, token: Option<&str>) -> Result<Who, (String, bool)> {
    let document = app.handle.configuration();
    let foreign =
        token.filter(|token| token::has_admin_format(token) && !app.access.admin.is(token));
    if let Some(hash) = foreign.map(token::hash)
        && peer.local
        && app.handle.is_local_admin_token(hash)
    {
        return Ok(Who(Proof::PeerAdminToken(hash)));
    }
    let given = token.map_or(Given::Nothing, Given::Bearer);
    let why = match app.access.known(peer, given, document.as_ref()) {
        // Refusing makes the client try another node, instead of staying here without rights.
        Known::Yes(Who(Proof::Local)) if foreign.is_some() => {
            let reason = "the admin token does not belong to a cluster member on this host";
            return Err((reason.to_owned(), app.handle.layout().coordinator.is_some()));
        }
        Known::Yes(who) => return Ok(who),
        Known::No(Denied::Nameless) => {
            let said = "authentication required: provide a token; an admin can create one with `quorate \
                 user token add NAME`";
            return Err((said.to_owned(), true));
        }
        Known::No(why) => app.access.counted(peer, why),
        // Unreachable in practice: only passwords need verification.
        Known::Verify { .. } => Denied::Wrong,
    };
    tracing::debug!(peer = %peer.ip, ?why, "client authentication failed");
    // A node that has just started may have an outdated user list.
    let behind = app.handle.layout().coordinator.is_none();
    let here_only =
        behind || matches!(why, Denied::InNoCluster | Denied::TooOften { .. } | Denied::Busy);
    Err((refusals::in_words(&why).1, !here_only))
}

/// The current rights of an authenticated native-protocol client. `None` if it has lost all access.
pub(crate) fn rights(app: &App, who: &Who) -> Option<Rights> {
    if let Proof::PeerAdminToken(hash) = who.0 {
        return app.handle.is_local_admin_token(hash).then_some(Rights::Write);
    }
    let document = app.handle.configuration();
    let may = |need| who.may(need, document.as_deref());
    let all =
        [(Need::Write, Rights::Write), (Need::Query, Rights::Read), (Need::Look, Rights::Look)];
    all.into_iter().find(|(need, _)| may(*need)).map(|(_, rights)| rights)
}

/// Whether `who` may still view the cluster according to `document`.
pub(super) fn still(who: &Who, document: &Configuration) -> bool {
    who.may(Need::Look, Some(document))
}

/// Middleware that requires [`Need::Look`].
pub(super) async fn look(state: State<App>, request: Request, next: Next) -> Response {
    guard(state.0, Need::Look, request, next).await
}

/// Middleware that requires [`Need::Query`].
pub(super) async fn query(state: State<App>, request: Request, next: Next) -> Response {
    guard(state.0, Need::Query, request, next).await
}

/// Middleware that requires [`Need::Write`].
pub(super) async fn write(state: State<App>, request: Request, next: Next) -> Response {
    guard(state.0, Need::Write, request, next).await
}

/// Middleware that requires [`Need::Admin`].
pub(super) async fn admin(state: State<App>, request: Request, next: Next) -> Response {
    guard(state.0, Need::Admin, request, next).await
}

async fn guard(app: App, need: Need, mut request: Request, next: Next) -> Response {
    // The listener sets this on every request. Fail closed if it is missing.
    let Some(peer) = request.extensions().get::<Peer>().copied() else {
        return denied(&Denied::NotLocal);
    };
    match admit(&app, peer, request.headers(), need).await {
        Ok(who) => {
            request.extensions_mut().insert(who.clone());
            let may = move || who.may(need, app.handle.configuration().as_deref());
            next.run(request.map(|body| Judged::wrap(body, may))).await
        }
        Err(shut) => shut.into_response(),
    }
}

/// Authenticates and authorizes an HTTP request.
///
/// # Errors
/// The rejection to send to the client.
pub(super) async fn admit(
    app: &App,
    peer: Peer,
    headers: &HeaderMap,
    need: Need,
) -> Result<Who, Shut> {
    let document = app.handle.configuration();
    let who = match app.access.asking(peer, headers, document.as_ref()) {
        Known::Yes(who) => Ok(who),
        Known::No(why) => Err(app.access.counted(peer, why)),
        Known::Verify { user, password } => match document.as_deref() {
            Some(document) => app.access.verify(peer, user, password, document).await,
            None => Err(Denied::InNoCluster),
        },
    };
    match who {
        Err(why) => {
            tracing::debug!(peer = %peer.ip, ?why, "authentication failed");
            Err(Shut::from(&why))
        }
        Ok(who) if who.may(need, document.as_deref()) => Ok(who),
        Ok(who) => Err(may_not(&who, need, document.as_deref())),
    }
}

#[cfg(test)]
mod tests;
