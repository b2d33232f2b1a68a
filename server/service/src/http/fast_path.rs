//! Dispatches SQL requests, which are nearly all traffic, without going through the router. Also
//! dispatches libSQL (Hrana) requests, whose irregular slashes the router cannot match.
//!
//! An SQL request takes the fast path only in its simplest form: it can be authorized without
//! waiting, has no query string, and has a small, valid body of known length. Everything else, including
//! requests that will be rejected, goes through the router, so that each error is produced in one
//! place.

use std::convert::Infallible;

use axum::Router;
use axum::body::Body;
use axum::http::{Method, Request, header};
use axum::response::{IntoResponse as _, Response};
use hyper::body::Body as _;
use hyper::service::Service;
use hyper_util::service::TowerToHyperService;
use quorate_http::{BodyReadTimeout, ResponseFuture};
use quorate_node::budget::SMALL_BYTES_MAX;

use super::routes::sql;
use super::routes::sql::SqlAccess;
use super::{App, cors, cut_off};
use crate::api::sql::SqlBody;
use crate::auth::{Need, Peer, Principal};
use crate::counted::Counted;
use crate::gateway::Backend;
use crate::web::body::Object;
use crate::web::request_body;
use crate::{auth, hrana};

/// The service for one connection. Cheap to clone.
#[derive(Clone)]
pub(crate) struct FastPath {
    pub(super) app: App,
    pub(super) router: TowerToHyperService<Router>,
    pub(super) peer: Peer,
}

impl FastPath {
    async fn transaction(
        self,
        request: Request<BodyReadTimeout>,
        (database, access): (String, SqlAccess),
        principal: Principal,
    ) -> Result<Response, Infallible> {
        let (parts, body) = request.into_parts();
        let (body, mut memory) = match request_body::read(body).await {
            Ok(read) => read,
            Err(error) => return Ok(error.into_response()),
        };
        let parse = || serde_json::from_slice::<Counted<Object<SqlBody>>>(&body);
        match request_body::reserve(request_body::count(parse), &mut memory) {
            Ok(Ok(Counted(Object(body)))) => {
                let node = Backend::Node(self.app.node.clone(), principal);
                Ok(sql::run(&node, database, None, body, access).await)
            }
            Err(error) => Ok(error.into_response()),
            Ok(Err(_)) => {
                drop(memory);
                let mut request = Request::from_parts(parts, Body::from(body));
                request.extensions_mut().insert(self.peer);
                self.router.call(request).await
            }
        }
    }
}

impl Service<Request<BodyReadTimeout>> for FastPath {
    type Response = Response;
    type Error = Infallible;
    type Future = ResponseFuture;

    fn call(&self, request: Request<BodyReadTimeout>) -> ResponseFuture {
        let Some(origin) = cors::allowed_origin(&self.app, &request) else {
            return self.dispatch(request);
        };
        if cors::is_preflight(&request) {
            return Box::pin(std::future::ready(Ok(cors::share(cors::preflight(), origin))));
        }
        let response = self.dispatch(request);
        Box::pin(async { Ok(cors::share(response.await?, origin)) })
    }
}

impl FastPath {
    fn dispatch(&self, request: Request<BodyReadTimeout>) -> ResponseFuture {
        let Some(status) = cut_off::requested_status(&self.app, request.headers()) else {
            return self.route(request);
        };
        let this = self.clone();
        Box::pin(async move {
            match cut_off::refusal(&this.app, status).await {
                Some(refusal) => Ok(refusal),
                None => this.route(request).await,
            }
        })
    }

    fn route(&self, mut request: Request<BodyReadTimeout>) -> ResponseFuture {
        if let Some(refusal) = hrana::refuse_second_name(&request) {
            return Box::pin(std::future::ready(Ok(refusal)));
        }
        let length = request.body().size_hint().exact();
        let bounded = length.is_some_and(|bytes| bytes <= SMALL_BYTES_MAX as u64);
        let authenticate = || auth::authenticate_now(&self.app.auth, &self.peer, request.headers());
        if bounded
            && let Some((database, access)) = match_sql_route(&request)
            && let Some(Ok(principal)) = authenticate()
            && self.app.auth.check(&principal, access.need(database)).is_ok()
        {
            let route = (database.to_owned(), access);
            return Box::pin(self.clone().transaction(request, route, principal));
        }
        // Whether a database exists must not show in the answer to a client that may not see it.
        let exists = |name: &str| match authenticate() {
            Some(Ok(principal)) if self.app.auth.check(&principal, Need::Inspect(name)).is_ok() => {
                self.app.handle.configuration().is_some_and(|all| all.databases.contains_key(name))
            }
            Some(_) => false,
            // The drivers send no passwords.
            None => true,
        };
        // A database may be called `v2`, and no driver uses these methods.
        let is_change = matches!(*request.method(), Method::PUT | Method::PATCH | Method::DELETE);
        if let Some(route) = hrana::match_route(&request)
            && !route.shadowed_by().is_some_and(|name| is_change || exists(name))
        {
            return Box::pin(hrana::serve(
                self.app.node.clone(),
                self.peer.clone(),
                route,
                request,
            ));
        }
        request.extensions_mut().insert(self.peer.clone());
        Box::pin(self.router.call(request))
    }
}

/// Returns the database and kind of access if the request qualifies for the fast path.
fn match_sql_route<B>(request: &Request<B>) -> Option<(&str, SqlAccess)> {
    let json = request.headers().get(header::CONTENT_TYPE);
    let plain = request.method() == Method::POST
        && request.uri().query().is_none()
        && json.is_some_and(|json| json == "application/json");
    if !plain {
        return None;
    }
    let path = request.uri().path().strip_prefix("/db/")?;
    let (database, action) = path.split_once('/')?;
    let access = match action {
        "execute" => SqlAccess::Write,
        "query" => SqlAccess::Read,
        _ => return None,
    };
    // Percent-encoded names are left to the router. `/db/v1/execute` comes from a libSQL driver
    // that dropped the database name because its URL has no trailing slash.
    let name_was_dropped = (database, action) == ("v1", "execute");
    (!database.is_empty() && !database.contains('%') && !name_was_dropped)
        .then_some((database, access))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(method: Method, target: &str, json: Option<&str>) -> Request<()> {
        let mut request = Request::builder().method(method).uri(target);
        if let Some(json) = json {
            request = request.header(header::CONTENT_TYPE, json);
        }
        request.body(()).unwrap()
    }

    #[test]
    fn only_simple_sql_requests_take_fast_path() {
        let json = Some("application/json");
        let plain = |target| request(Method::POST, target, json);
        assert_eq!(match_sql_route(&plain("/db/demo/execute")), Some(("demo", SqlAccess::Write)));
        assert_eq!(match_sql_route(&plain("/db/demo/query")), Some(("demo", SqlAccess::Read)));
        for target in [
            "/db/v1/execute",
            "/db/demo/query?shard=usa",
            "/db/demo/execute?",
            "/db/a%2Fb/query",
            "/db//query",
            "/db/demo/query/",
            "/db/demo/x/query",
            "/db/demo/verify",
            "/db/demo",
            "/admin/stop",
        ] {
            assert_eq!(match_sql_route(&plain(target)), None, "{target}");
        }
        assert_eq!(match_sql_route(&request(Method::GET, "/db/demo/query", json)), None);
        assert_eq!(match_sql_route(&request(Method::POST, "/db/demo/query", None)), None);
        let text = Some("text/plain");
        assert_eq!(match_sql_route(&request(Method::POST, "/db/demo/query", text)), None);
    }
}
