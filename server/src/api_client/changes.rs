//! Requests that change the cluster, and the failures that their error responses stand for.

use std::fmt::Display;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use quorate_service::api::confirmation;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use ureq::http::{Method, Request};

use super::{COMMAND_TIMEOUT, Client};
use crate::exit::Failure;

/// Encodes a name for a path or a query.
pub(crate) fn segment(name: &str) -> impl Display {
    const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_');
    utf8_percent_encode(name, RESERVED)
}

impl Client {
    /// Sends a change and parses the response. `()` stands for an empty body in both directions.
    ///
    /// # Errors
    /// The [`Failure`] that corresponds to the `kind` of an error response, or as for [`Client::post`].
    pub(crate) fn change<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: &impl Serialize,
    ) -> Result<T, Failure> {
        let body = Some(json!(body)).filter(|body| !body.is_null());
        let request = Request::builder()
            .method(method)
            .uri(format!("{}{path}", self.url))
            .header("authorization", self.require_auth_header("making changes")?)
            .header("content-type", "application/json")
            .header(confirmation::HEADER, self.confirmation())
            .body(body.map(|body| body.to_string()).unwrap_or_default())
            .map_err(|error| self.transport_failure(&error.into()))?;
        let request = self.agent.configure_request(request).timeout_global(Some(COMMAND_TIMEOUT));
        let (status, text) = self.read_body(self.agent.run(request.build()))?;
        if status.is_success() {
            return self.parse_json(if text.is_empty() { "null" } else { &text });
        }
        let error: Value = serde_json::from_str(&text).unwrap_or_default();
        let unexplained = || format!("the node at {} returned {status}", self.label);
        let message = error["error"].as_str().map_or_else(unexplained, str::to_owned);
        Err(match status.as_u16() {
            401 | 403 | 429 => Failure::PermissionDenied(message),
            // A load balancer may have passed the request on before it failed.
            502 | 504 => Failure::OutcomeUnknown(message),
            _ if error["kind"] == "no-quorum" => Failure::NoQuorum(message),
            _ => Failure::Refused(message),
        })
    }
}
