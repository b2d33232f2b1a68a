//! The role that an SQL request needs on its database.

use quorate_node::configuration::UserRole;
use quorate_node::sql::{Op, Request, Statements};
use quorate_sqlite::changes_defaults;

pub(super) fn required_by(Request { op, transaction, .. }: &Request) -> UserRole {
    let needs_admin =
        |all: &Statements| all.statements().iter().any(|it| changes_defaults(&it.sql));
    let replayed = if let Op::Resume(resume) = op { resume.journal.steps() } else { &[] };
    if op.is_read_only() {
        UserRole::Reader
    } else if needs_admin(transaction) || replayed.iter().any(|it| needs_admin(&it.transaction)) {
        UserRole::Admin
    } else {
        UserRole::Writer
    }
}
