//! Reports a statement's kind, columns and parameters without running it.

use quorate_sql::application::Action;
use quorate_sql::{Column, Description, Rows};
use rusqlite::Statement;

use super::authorizer::StatementInfo;
use super::pragmas;

/// The columns and the description of a compiled statement.
pub(crate) fn describe(
    statement: &Statement<'_>,
    info: &StatementInfo,
    actions: Vec<Action>,
) -> Rows {
    let column = |column: rusqlite::Column<'_>| Column {
        name: column.name().to_owned(),
        decltype: column.decl_type().map(str::to_owned),
    };
    let replied = info.pragma_reply.iter().flat_map(|reply| reply.to_rows().columns);
    let columns = statement.columns().map(column).chain(replied).collect();
    let name = |number| statement.parameter_name(number).map(str::to_owned);
    let is_explain = statement.is_explain() != 0;
    let origin = |it: rusqlite::ColumnMetadata<'_>| {
        Some([it.database_name()?, it.table_name()?, it.origin_name()?].map(str::to_owned))
    };
    let description = Description {
        origins: statement.columns_with_metadata().map(origin).collect(),
        actions,
        parameters: (1..=statement.parameter_count()).map(name).collect(),
        is_explain,
        writes: !is_explain && writes(statement, info),
    };
    Rows { columns, description: Some(Box::new(description)), ..Rows::default() }
}

/// The description of a write that has neither result columns nor parameters.
pub(crate) fn describe_write() -> Rows {
    let description = Description { writes: true, ..Description::default() };
    Rows { description: Some(Box::new(description)), ..Rows::default() }
}

/// Whether a statement changes anything. SQLite reports some setting pragmas as read-only.
pub(crate) fn writes(statement: &Statement<'_>, info: &StatementInfo) -> bool {
    let sets = info.pragma.as_ref().is_some_and(|(name, value)| {
        (name == "optimize" || value.is_some()) && !pragmas::is_read_only(name)
    });
    sets || (statement.is_explain() == 0 && !statement.readonly())
}
