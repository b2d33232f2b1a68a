//! One authenticated connection: its messages, prepared statements and portals.
//!
//! An `Execute` does not run at once. It joins a queue, together with the answers that follow it, so that
//! all statements up to a `Sync` can travel as one request. See [`transaction`].

mod copy_in;
mod copy_out;
mod local;
mod results;
mod statement;
mod transaction;

use std::collections::{HashMap, VecDeque};
use std::pin::Pin;
use std::sync::Arc;

use bytes::BytesMut;
use pgwire::messages::data::{NoData, ParameterDescription};
use pgwire::messages::extendedquery::{
    Bind, BindComplete, CloseComplete, Parse, ParseComplete,
    TARGET_TYPE_BYTE_STATEMENT as STATEMENT,
};
use pgwire::messages::response::ReadyForQuery;
use pgwire::messages::{Message, PgWireFrontendMessage as Frontend};
use quorate_sql::connection::Connection;
use quorate_sql::lexer::Script;

use self::statement::{Portal, Prepared};
use self::transaction::Block;
use crate::error::{Code, Error};
use crate::link::Link;
use crate::settings::Settings;
use crate::sql::{Command, SplitTrigger, rewrite};
use crate::wire::{Incoming, Wire, put};

/// The queue is run once it has this size, without waiting for a `Sync`.
const QUEUE_BYTES_MAX: usize = 1024 * 1024;
/// The size that a statement in the queue, or an answer, counts with at least.
const ITEM_BYTES: usize = 256;
/// The limit on the size of a connection's named statements.
const PREPARED_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Each portal may hold a result.
const PORTALS_MAX: usize = 32;

/// An `Execute` in the queue.
struct Run {
    portal: Portal,
    /// The name to which the portal returns, unless it has been closed or replaced since.
    name: Option<String>,
    /// Whether a description precedes its rows.
    describes: bool,
    /// Whether it is part of a `Query`, for which no message says that it has no rows.
    is_simple: bool,
    /// The most rows to send.
    limit: usize,
    /// The answers to the messages between this one and the next.
    answers: BytesMut,
}

pub(crate) struct Session {
    wire: Wire,
    link: Link,
    settings: Settings,
    connection: Connection,
    block: Block,
    statements: HashMap<String, Arc<Prepared>>,
    portals: HashMap<String, Portal>,
    queue: VecDeque<Run>,
    queue_bytes: usize,
    /// The portal of a `Describe` that is not answered yet. If an `Execute` follows, its values tell the types.
    undescribed: Option<String>,
    trigger: SplitTrigger,
}

impl Session {
    pub(crate) fn new(wire: Wire, link: Link, settings: Settings) -> Self {
        let (connection, block, statements, portals, queue) = Default::default();
        Self {
            wire,
            link,
            settings,
            connection,
            block,
            statements,
            portals,
            queue,
            queue_bytes: 0,
            undescribed: None,
            trigger: SplitTrigger::default(),
        }
    }

    pub(crate) async fn serve(mut self, mut stop: Pin<&mut (dyn Future<Output = ()> + Send + '_)>) {
        let ended = loop {
            if let Err(error) = self.ready().await {
                break Some(error);
            }
            let first = tokio::select! {
                biased;
                first = self.wire.read() => first,
                () = &mut stop, if self.block == Block::None => Err(Error::new(Code::SHUTDOWN, "the server is shutting down")),
            };
            self.link.cancellation.reset();
            match self.exchange(first).await {
                Ok(true) => {}
                ended => break ended.err(),
            }
        };
        self.connection.roll_back(&mut self.link).await;
        if let Some(error) = ended {
            self.wire.close(&error).await;
        }
    }

    async fn ready(&mut self) -> Result<(), Error> {
        if self.block == Block::None {
            self.portals.clear();
        }
        self.wire.put(&ReadyForQuery::new(self.block.status()))?;
        // Other connections run first, so that the answers leave in a burst and their clients wake less often.
        tokio::task::yield_now().await;
        self.wire.flush().await
    }

    /// Handles the messages up to a `Sync` or a `Query`. Returns false if the client has said goodbye.
    async fn exchange(&mut self, mut next: Result<Incoming, Error>) -> Result<bool, Error> {
        let mut has_failed = false;
        loop {
            let incoming = next?;
            let is_last = matches!(incoming, Incoming::Message(Frontend::Sync(_)))
                || !has_failed
                    && matches!(
                        incoming,
                        Incoming::Message(Frontend::Query(_)) | Incoming::BadText(true)
                    );
            if matches!(incoming, Incoming::Message(Frontend::Terminate(_))) {
                return Ok(false);
            }
            if !has_failed && let Err(error) = self.handle(incoming).await {
                self.fail(error).await?;
                has_failed = true;
            }
            if is_last {
                return Ok(true);
            }
            if self.wire.is_full() || has_failed && !self.wire.output.is_empty() {
                self.wire.flush().await?;
            }
            next = self.wire.read().await;
        }
    }

    /// Reports an error, after the results of the statements before it, and fails the transaction.
    async fn fail(&mut self, error: Error) -> Result<(), Error> {
        if error.is_fatal() {
            return Err(error);
        }
        let error = self.settle(false).await.err().unwrap_or(error);
        if error.is_fatal() {
            return Err(error);
        }
        self.undescribed = None;
        self.trigger.fail();
        self.fail_transaction().await;
        self.wire.put(&error.response(false))
    }

    /// Sends `message` once the statements in the queue have been answered.
    fn answer(&mut self, message: &impl Message) -> Result<(), Error> {
        let Some(last) = self.queue.back_mut() else { return self.wire.put(message) };
        self.queue_bytes += message.message_length();
        put(&mut last.answers, message)
    }

    async fn handle(&mut self, incoming: Incoming) -> Result<(), Error> {
        let Incoming::Message(message) = incoming else {
            return Err(Error::new(Code::INVALID_ENCODING, "the statement is not UTF-8"));
        };
        let executes = |name: &String| matches!(&message, Frontend::Execute(it) if it.name.as_deref().unwrap_or("") == name);
        if let Some(name) = self.undescribed.take_if(|name| !executes(name)) {
            Box::pin(self.describe_portal(&name)).await?;
        }
        match message {
            Frontend::Query(query) => Box::pin(self.query(&query.query)).await?,
            Frontend::Parse(parse) => Box::pin(self.parse(parse)).await?,
            Frontend::Bind(bind) => self.bind(bind)?,
            Frontend::Describe(it) if it.target_type == STATEMENT => {
                Box::pin(self.describe_statement(&it.name.unwrap_or_default())).await?;
            }
            Frontend::Describe(it) => self.undescribed = Some(it.name.unwrap_or_default()),
            Frontend::Execute(it) => {
                let name = it.name.unwrap_or_default();
                let portal = self.take_portal(&name).await?;
                let limit =
                    usize::try_from(it.max_rows).ok().filter(|it| *it > 0).unwrap_or(usize::MAX);
                let describes = self.undescribed.take().is_some();
                self.enqueue(Run {
                    portal,
                    name: Some(name),
                    describes,
                    is_simple: false,
                    limit,
                    answers: BytesMut::new(),
                })
                .await?;
            }
            Frontend::Close(it) => {
                let name = it.name.unwrap_or_default();
                if it.target_type == STATEMENT {
                    _ = self.statements.remove(&name)
                } else {
                    self.close_portal(&name)
                }
                self.answer(&CloseComplete::new())?;
            }
            Frontend::Flush(_) => {
                self.settle(false).await?;
                self.wire.flush().await?;
            }
            Frontend::Sync(_) => {
                self.trigger.check_finished()?;
                self.settle(true).await?;
            }
            // These may still arrive after a `COPY` has failed.
            Frontend::CopyData(_) | Frontend::CopyDone(_) | Frontend::CopyFail(_) => {}
            _ => return Err(Error::violation("it is not expected here")),
        }
        if self.queue_bytes > QUEUE_BYTES_MAX {
            self.settle(false).await?;
        }
        Ok(())
    }

    async fn enqueue(&mut self, run: Run) -> Result<(), Error> {
        // The messages that follow a `COPY` are its data, and those that follow a `DEALLOCATE` depend on it.
        let is_urgent = matches!(
            run.portal.prepared.command,
            Command::Copy(_) | Command::Deallocate(_) | Command::Discard(_)
        );
        let is_full = self.queue_bytes > QUEUE_BYTES_MAX;
        self.queue_bytes += run.portal.bytes();
        self.queue.push_back(run);
        if is_urgent || is_full { self.settle(false).await } else { Ok(()) }
    }

    /// The statements of `script`, of which there is at least one.
    fn commands(&mut self, script: &str) -> Result<Vec<Command>, Error> {
        let Some(script) = self.trigger.join(script)? else {
            return Ok(vec![Command::Nothing("CREATE TRIGGER (continues until END)")]);
        };
        let commands =
            Script(&rewrite(&script)?).map(Command::parse).collect::<Result<Vec<_>, _>>()?;
        Ok(if commands.is_empty() { vec![Command::Empty] } else { commands })
    }

    async fn query(&mut self, script: &str) -> Result<(), Error> {
        let commands = self.commands(script)?;
        // Only psql shows that a statement was taken as a part. A program would believe that it has run.
        if self.settings.get("application_name")?.1 != "psql" {
            self.trigger.check_finished()?;
        }
        for command in commands {
            let mut prepared = Prepared::new(command, &[])?;
            if !prepared.parameters.is_empty() {
                return Err(Error::new(Code::SYNTAX, "a simple query has no parameters"));
            }
            self.infer(&mut prepared, false).await?;
            let portal = Portal::new(Arc::new(prepared), Vec::new(), Vec::new());
            self.enqueue(Run {
                portal,
                name: None,
                describes: true,
                is_simple: true,
                limit: usize::MAX,
                answers: BytesMut::new(),
            })
            .await?;
        }
        self.settle(true).await
    }

    async fn parse(&mut self, Parse { name, query, type_oids, .. }: Parse) -> Result<(), Error> {
        let name = name.unwrap_or_default();
        // A driver parses a name again if an earlier error has made it assume that this message was skipped.
        self.statements.remove(&name);
        let Ok([command]) = <[_; 1]>::try_from(self.commands(&query)?) else {
            return Err(Error::new(
                Code::SYNTAX,
                "cannot insert multiple commands into a prepared statement",
            ));
        };
        let mut prepared = Prepared::new(command, &type_oids)?;
        let bytes =
            || self.statements.iter().map(|(name, it)| name.len() + it.bytes()).sum::<usize>();
        if !name.is_empty() && bytes() + prepared.bytes() > PREPARED_BYTES_MAX {
            return Err(Error::new(
                Code::LIMIT_EXCEEDED,
                "too many prepared statements; close some",
            ));
        }
        self.infer(&mut prepared, !name.is_empty()).await?;
        self.statements.insert(name, Arc::new(prepared));
        self.answer(&ParseComplete::new())
    }

    fn statement(&self, name: &str) -> Result<Arc<Prepared>, Error> {
        let unknown = || {
            Error::new(
                Code::UNKNOWN_STATEMENT,
                format!("prepared statement {name:?} does not exist"),
            )
        };
        self.statements.get(name).cloned().ok_or_else(unknown)
    }

    fn bind(&mut self, bind: Bind) -> Result<(), Error> {
        let prepared = self.statement(bind.statement_name.as_deref().unwrap_or_default())?;
        let args = prepared.arguments(&bind.parameters, &bind.parameter_format_codes)?;
        let name = bind.portal_name.unwrap_or_default();
        self.close_portal(&name);
        if self.portals.len() >= PORTALS_MAX {
            return Err(Error::new(
                Code::LIMIT_EXCEEDED,
                format!("a connection may have {PORTALS_MAX} open results; close some"),
            ));
        }
        self.portals.insert(name, Portal::new(prepared, args, bind.result_column_format_codes));
        self.answer(&BindComplete::new())
    }

    fn close_portal(&mut self, name: &str) {
        if self.portals.remove(name).is_none() {
            self.queue.iter_mut().rev().find_map(|run| run.name.take_if(|it| it == name));
        }
    }

    async fn take_portal(&mut self, name: &str) -> Result<Portal, Error> {
        if !self.portals.contains_key(name) {
            self.settle(false).await?;
        }
        self.portals.remove(name).ok_or_else(|| {
            Error::new(Code::UNKNOWN_PORTAL, format!("portal {name:?} does not exist"))
        })
    }

    async fn describe_statement(&mut self, name: &str) -> Result<(), Error> {
        let prepared = self.statement(name)?;
        let parameters = ParameterDescription::new(prepared.parameter_oids()?);
        let shape = self.shape_before_running(&prepared).await?;
        prepared.announce(&shape, true);
        self.answer(&parameters)?;
        if shape.columns.is_empty() {
            self.answer(&NoData::new())
        } else {
            self.answer(&shape.description(&[]))
        }
    }

    async fn describe_portal(&mut self, name: &str) -> Result<(), Error> {
        let mut portal = self.take_portal(name).await?;
        let shape = match portal.shape.take() {
            Some(shape) => shape,
            None => self.shape_before_running(&portal.prepared).await?,
        };
        portal.prepared.announce(&shape, false);
        if shape.columns.is_empty() {
            self.answer(&NoData::new())?
        } else {
            self.answer(&shape.description(&portal.formats))?
        }
        self.portals.insert(name.to_owned(), Portal { shape: Some(shape), ..portal });
        Ok(())
    }
}
