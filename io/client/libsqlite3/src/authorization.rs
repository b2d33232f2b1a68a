//! Asks the program's authorizer about the actions that the server has listed for a statement. The server
//! then refuses to run it with any other, which a change of the schema may have added.

use std::sync::Arc;

use quorate_sql::application::Action;
use quorate_sql::{SavepointCommand, StatementKind};

use crate::connection::RemoteConnection;
use crate::error::{Error, Result, code};
use crate::ffi::callbacks::Callback;
use crate::hooks::Hooks;
use crate::prepared::Prepared;
use crate::shape::Shape;
use crate::text::Text;

// The replies and the actions of <https://www.sqlite.org/c3ref/c_alter_table.html>.
const DENY: i32 = 1;
const IGNORE: i32 = 2;
pub(crate) const PRAGMA: i32 = 19;
pub(crate) const READ: i32 = 20;
pub(crate) const SELECT: i32 = 21;
const TRANSACTION: i32 = 22;
pub(crate) const FUNCTION: i32 = 31;
const SAVEPOINT: i32 = 32;
pub(crate) const RECURSIVE: i32 = 33;

/// The consent for one statement.
#[derive(Default)]
pub(crate) struct Authorization {
    /// The description whose actions are asked about, and the number of the authorizer.
    subject: Option<(Arc<Shape>, u64)>,
    /// The keys of those that it has allowed so far.
    allowed: Vec<[u8; 8]>,
    /// The arguments of its running call.
    names: [Option<Text>; 4],
}

impl Authorization {
    /// Takes the `reply` to the last call, and returns the next. `None` if the statement may run.
    pub(crate) fn advance(
        &mut self,
        (remote, hooks): (&mut RemoteConnection, &Hooks),
        statement: &mut Prepared,
        reply: Option<i32>,
    ) -> Result<Option<Callback>> {
        if let Some((reply, action)) = reply.zip(self.next_action()) {
            judge(action, reply)?;
            self.allowed.push(action.key());
        }
        let Some(authorizer) = hooks.authorizer else {
            self.subject = None;
            return Ok(None);
        };
        if self.subject.as_ref().is_none_or(|(_, number)| *number != hooks.authorizers) {
            if !statement.shape.has_actions {
                remote.describe_again(statement, true)?;
            }
            self.subject = Some((Arc::clone(&statement.shape), hooks.authorizers));
            self.allowed.clear();
        }
        let Some(Action { code, names }) = self.next_action().cloned() else { return Ok(None) };
        self.names = names.map(|it| it.as_deref().map(Text::new));
        let names =
            self.names.each_ref().map(|it| it.as_ref().map_or(std::ptr::null(), Text::utf8));
        Ok(Some(Callback::Authorize(authorizer, code, names)))
    }

    fn next_action(&self) -> Option<&Action> {
        self.subject.as_ref()?.0.description.actions.get(self.allowed.len())
    }

    /// The sorted keys of the actions that the program's authorizer has allowed, as sent in
    /// [`quorate_sql::application::Callbacks::authorized`].
    pub(crate) fn keys(&self) -> Option<Vec<[u8; 8]>> {
        let mut keys = self.subject.as_ref().map(|_| self.allowed.clone())?;
        keys.sort_unstable();
        keys.dedup();
        Some(keys)
    }
}

fn judge(action: &Action, reply: i32) -> Result<()> {
    let [first, second, ..] = action.names.each_ref().map(|it| it.as_deref().unwrap_or_default());
    Err(match (reply, action.code) {
        (code::OK, _) => return Ok(()),
        (DENY, READ) if !second.is_empty() => {
            Error::new(code::AUTH, format!("access to {first}.{second} is prohibited"))
        }
        (DENY, FUNCTION) => {
            Error::new(code::ERROR, format!("not authorized to use function: {second}"))
        }
        (DENY, _) => Error::new(code::AUTH, "not authorized"),
        (IGNORE, _) => Error::unsupported("an authorizer's SQLITE_IGNORE"),
        _ => Error::new(code::ERROR, "authorizer malfunction"),
    })
}

/// The action of a statement that controls a transaction. No server compiles those.
pub(crate) fn control_action(sql: &str) -> Option<Action> {
    let (code, verb, name) = match StatementKind::of(sql) {
        StatementKind::Begin(_) => (TRANSACTION, "BEGIN", None),
        StatementKind::Commit => (TRANSACTION, "COMMIT", None),
        StatementKind::Rollback => (TRANSACTION, "ROLLBACK", None),
        _ => match SavepointCommand::parse(sql)? {
            SavepointCommand::Set(name) => (SAVEPOINT, "BEGIN", Some(name)),
            SavepointCommand::Release(name) => (SAVEPOINT, "RELEASE", Some(name)),
            SavepointCommand::RollbackTo(name) => (SAVEPOINT, "ROLLBACK", Some(name)),
        },
    };
    Some(Action { code, names: [Some(verb.to_owned()), name, None, None] })
}
