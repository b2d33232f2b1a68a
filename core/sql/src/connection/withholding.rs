//! Sends statements without the connection's [temporary objects](crate::temp).

use std::sync::OnceLock;

use super::{Connection, ConnectionError, Transport};
use crate::temp::{TempNames, WITHHELD, may_need_image};
use crate::{ConnectionState, Position, Reply, RequestError, Rows, StatementKind, Statements};

/// The knowledge that allows it. A connection that has been deserialized starts without any.
#[derive(Clone, PartialEq, Debug, Default)]
pub(super) struct Withholding {
    /// Read from the image when they are first needed.
    names: OnceLock<Option<TempNames>>,
    /// Whether the owner of the last transaction is newer than release 0.3, which would roll it back.
    owner_accepts: bool,
}

impl Withholding {
    pub(super) fn on_new_image(&mut self) {
        self.names.take();
    }

    pub(super) fn on_reply(&mut self, reply: &Reply, image: &[u8]) {
        if let Reply::Began { at, .. } = reply {
            self.owner_accepts = !image.is_empty() && *at != Position::ZERO;
        }
    }
}

impl Connection {
    pub(super) fn can_withhold(&self, sql: &str) -> bool {
        let Withholding { names, owner_accepts } = &self.withholding;
        let names = || names.get_or_init(|| TempNames::of(&self.state.temp)).as_ref();
        !self.state.temp.is_empty()
            && (*owner_accepts || !self.is_writing())
            && names().is_some_and(|names| !names.may_concern(sql))
    }

    /// Returns `None` if the request has had no effect, and must be sent with the objects.
    pub(super) async fn run_withholding(
        &mut self,
        transport: &mut impl Transport,
        request: &Statements,
        kind: StatementKind,
    ) -> Option<Result<Rows, ConnectionError>> {
        let (mut request, before) = (request.clone(), self.state.clone());
        request.state = Some(ConnectionState { temp: WITHHELD, ..before.clone() });
        match self.run_request(transport, request, kind).await {
            Err(ConnectionError::Request(RequestError::Sql(error))) if may_need_image(&error) => {
                self.state = before;
                None
            }
            result => Some(result),
        }
    }
}
