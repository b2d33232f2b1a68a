//! A client for Quorate's HTTP API.

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::client::conn::http1;
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HOST, HeaderValue};
use hyper::{Method, Request, StatusCode};
use hyper_util::rt::TokioIo;
use quorate_tests::Node;
use serde_json::Value;

use super::{Error, INSERT, Outcome};
use crate::block_on;

/// One persistent HTTP/1.1 connection.
pub(crate) struct Http {
    sender: http1::SendRequest<Full<Bytes>>,
    authorization: HeaderValue,
}

pub(crate) fn admin_token(node: &Node) -> String {
    let token = std::fs::read_to_string(node.data.join("admin.token"));
    token.expect("read the admin token").trim().to_owned()
}

impl Http {
    pub(crate) fn to_node(node: &Node) -> Result<Self, Error> {
        Self::connect(&node.http()?, &admin_token(node))
    }

    pub(crate) fn connect(address: &str, token: &str) -> Result<Self, Error> {
        block_on(async {
            let stream = TokioIo::new(super::connect(address).await?);
            let (sender, connection) = http1::handshake(stream).await?;
            tokio::spawn(connection);
            Ok(Self { sender, authorization: format!("Bearer {token}").try_into()? })
        })
    }

    pub(crate) async fn post(
        &mut self,
        path: &str,
        json: String,
    ) -> Result<(StatusCode, Bytes), Error> {
        self.send(Method::POST, path, json).await
    }

    pub(crate) async fn create_database(&mut self, name: &str) {
        let sent = self.send(Method::PUT, &format!("/db/{name}"), String::new()).await;
        assert_eq!(sent.expect("send a request").0, StatusCode::CREATED);
    }

    async fn send(
        &mut self,
        method: Method,
        path: &str,
        json: String,
    ) -> Result<(StatusCode, Bytes), Error> {
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header(HOST, HeaderValue::from_static("localhost"))
            .header(AUTHORIZATION, &self.authorization)
            .header(CONTENT_TYPE, HeaderValue::from_static("application/json"))
            .body(json.into())?;
        self.sender.ready().await?;
        let response = self.sender.send_request(request).await?;
        Ok((response.status(), response.collect().await?.to_bytes()))
    }

    /// Posts `json`, and panics unless the request succeeds.
    pub(crate) async fn call(&mut self, path: &str, json: &Value) {
        let (status, body) = self.post(path, json.to_string()).await.expect("send a request");
        assert_eq!(status, StatusCode::OK, "{path}: {body:?}");
    }

    pub(super) async fn insert(&mut self, id: u64, text: &str) -> Result<Outcome, Error> {
        let json = format!(r#"{{"sql":"{INSERT}","args":[{id},"{text}"]}}"#);
        Ok(match self.post("/db/bench/execute", json).await? {
            (StatusCode::OK, _) => Outcome::Committed,
            (status, body) => Outcome::Rejected(format!("{status}: {body:?}")),
        })
    }
}
