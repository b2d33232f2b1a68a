//! The SQLite authorizer: classifies each statement while it is compiled, and rejects unsupported
//! ones.
//!
//! A statement may read or change only replicated content in the copy's file. Rejected with a
//! specific message: transaction control, access to other files, changes to the file format, and
//! Quorate's internal tables.

use quorate_system::lock;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

use rusqlite::Connection;
use rusqlite::hooks::{AuthAction, AuthContext, Authorization};

use super::pragmas::{self, PragmaReply};
use super::settings::Setting;
use super::visible_schema;

/// The tables that ANALYZE fills.
pub(crate) const STATISTICS: [&str; 2] = ["sqlite_stat1", "sqlite_stat4"];

/// The name prefix reserved for Quorate's internal schema objects.
pub(crate) const RESERVED_PREFIX: &str = "_quorate";

/// With this name, a patch in `io/sqlite-sys/patches` asks whether `table_list` is to compile views.
const VIEW_COLUMNS: &str = "quorate.view_columns";

/// Virtual table modules that store their content in ordinary tables, or have no content.
#[rustfmt::skip]
const MODULES: [&str; 10] = [
    "dbstat", "fts3", "fts3tokenize", "fts4", "fts4aux", "fts5", "fts5vocab", "geopoly", "rtree",
    "rtree_i32",
];

/// Common functions whose time is linear in the size of their arguments and their result. So is
/// that of the date functions `django_*`.
#[rustfmt::skip]
const CHEAP_FUNCTIONS: [&str; 32] = [
    "->", "->>", "abs", "avg", "coalesce", "count", "current_date", "current_timestamp", "date",
    "datetime", "hex", "ifnull", "iif", "json", "json_array", "json_extract", "json_group_array",
    "json_object", "julianday", "length", "lower", "max", "min", "nullif", "round", "row_number",
    "substr", "sum", "total", "typeof", "unixepoch", "upper",
];

/// The properties of a statement that matter for replication.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct StatementInfo {
    /// It inserts, updates or deletes rows.
    pub(crate) writes: bool,
    /// It inserts rows, directly or through a trigger.
    pub(crate) inserts: bool,
    /// The statement itself, or a virtual table on its behalf, inserts rows outside a trigger.
    pub(crate) inserts_directly: bool,
    /// It adds rows directly: any form of INSERT, or CREATE TABLE AS SELECT.
    pub(crate) adds_rows: bool,
    /// A trigger or view that it uses calls `changes()`.
    pub(crate) nested_changes_call: bool,
    /// It contains a SELECT.
    pub(crate) selects: bool,
    /// It reads `dbstat` or the table of a pragma, which can tell how the data is stored.
    pub(crate) reads_storage: bool,
    /// It writes to `sqlite_sequence` directly.
    pub(crate) writes_sequences: bool,
    /// It writes to a statistics table directly.
    pub(crate) writes_statistics: bool,
    /// It changes the schema.
    pub(crate) changes_schema: bool,
    /// It creates this table.
    pub(crate) created: Option<String>,
    /// It drops this table, which may be a virtual one.
    pub(crate) dropped: Option<String>,
    /// The table that an `ALTER TABLE` names.
    pub(crate) altered: Option<String>,
    /// It rebuilds indexes, as `REINDEX` does.
    pub(crate) reindexes: bool,
    /// It updates the statistics tables.
    pub(crate) analyzes: bool,
    /// The pragma's name and argument, if the statement is a pragma.
    pub(crate) pragma: Option<(String, Option<String>)>,
    /// The reply to a pragma that is accepted without being executed.
    pub(crate) pragma_reply: Option<PragmaReply>,
    /// The per-client setting that a pragma reads, or assigns the value to.
    pub(crate) setting: Option<(Setting, Option<String>)>,
    /// It creates a temporary object.
    pub(crate) creates_temp: bool,
    /// Set once it is known to call a function that may take long. SQLite can recompile a cached
    /// statement when it runs, so this may be found late.
    pub(crate) is_costly: OnceLock<()>,
}

#[derive(Default)]
struct AuthorizerState {
    enforcing: bool,
    info: StatementInfo,
    denial: Option<String>,
    /// Whether a function outside [`CHEAP_FUNCTIONS`] was compiled since the last reset.
    saw_costly_function: bool,
    /// Whether the client's statement has run a pragma that may list temporary objects.
    saw_listing: bool,
    /// The callback of [`Authorizer::observe_created_tables`], while that is running.
    table_observer: Option<TableObserver>,
}

struct TableObserver {
    callback: Box<dyn Fn(&str) + Send>,
    called: bool,
}

/// The authorizer of one connection, and what it has recorded about the current statement.
#[derive(Clone)]
pub(crate) struct Authorizer(Arc<Mutex<AuthorizerState>>);

impl Authorizer {
    /// Installs an authorizer on `conn`, and the listings that hide internal tables.
    pub(crate) fn install(conn: &mut Connection) -> rusqlite::Result<Self> {
        visible_schema::install(conn)?;
        let authorizer = Self(Arc::default());
        let callback = authorizer.clone();
        conn.authorizer(Some(move |context: AuthContext<'_>| callback.decide(&context)))?;
        Ok(authorizer)
    }

    /// Enables the checks for client statements, or disables them for internal ones.
    pub(crate) fn set_enforcing(&self, enforcing: bool) {
        self.state().enforcing = enforcing;
    }

    /// Clears the recorded statement properties and denial.
    pub(crate) fn reset(&self) {
        let mut state = self.state();
        state.info = StatementInfo::default();
        state.denial = None;
        (state.saw_costly_function, state.saw_listing) = (false, false);
    }

    /// The statement properties recorded since the last reset.
    pub(crate) fn info(&self) -> StatementInfo {
        self.state().info.clone()
    }

    /// Whether the current statement, whose properties are `info`, calls a function that may take
    /// long. Call after it has been compiled, and again after it has run.
    pub(crate) fn is_costly(&self, info: &StatementInfo) -> bool {
        if self.state().saw_costly_function {
            info.is_costly.get_or_init(|| ());
        }
        info.is_costly.get().is_some()
    }

    /// Whether the statement that has just run may have listed temporary objects. A view can do so
    /// through the table of a pragma, which compiles that pragma each time that it is read.
    pub(crate) fn saw_listing(&self) -> bool {
        self.state().saw_listing
    }

    /// Takes the reason for the first denial since the last reset.
    pub(crate) fn take_denial(&self) -> Option<String> {
        self.state().denial.take()
    }

    /// Calls `run`, and meanwhile `callback` just before FTS3 creates a `…_stat` table. Returns
    /// whether it was called.
    pub(crate) fn observe_created_tables<T>(
        &self,
        callback: impl Fn(&str) + Send + 'static,
        run: impl FnOnce() -> T,
    ) -> (T, bool) {
        self.state().table_observer =
            Some(TableObserver { callback: Box::new(callback), called: false });
        let result = run();
        (result, self.state().table_observer.take().is_some_and(|observer| observer.called))
    }

    fn state(&self) -> MutexGuard<'_, AuthorizerState> {
        lock(&self.0)
    }

    fn decide(&self, context: &AuthContext<'_>) -> Authorization {
        let mut state = self.state();
        if let AuthAction::Pragma { pragma_name: VIEW_COLUMNS, .. } = context.action {
            // The preupdate hook looks up tables while a client's statement runs.
            let is_client = state.enforcing && !crate::ffi::memory::is_in_callback();
            return if is_client { Authorization::Allow } else { Authorization::Ignore };
        }
        if !state.enforcing {
            return Authorization::Allow;
        }
        if let AuthAction::Pragma { pragma_name, .. } = context.action {
            // Full-text indexes and R-Trees run these two.
            state.saw_listing |= !["data_version", "page_size"].contains(&pragma_name)
                && !crate::ffi::memory::is_in_callback();
        }
        if let AuthAction::Analyze { table_name } = context.action
            && is_reserved(table_name)
        {
            // A database-wide ANALYZE skips internal tables.
            return Authorization::Ignore;
        }
        if let AuthAction::Pragma { pragma_name, pragma_value } = context.action
            && let Some(setting) = Setting::named(&pragma_name.to_ascii_lowercase())
        {
            state.info.setting = Some((setting, pragma_value.map(str::to_owned)));
            return pragma_value.map_or(Authorization::Allow, |_| Authorization::Ignore);
        }
        if let AuthAction::Pragma { pragma_name, pragma_value } = context.action
            && let Some(reply) = pragmas::reply(&pragma_name.to_ascii_lowercase(), pragma_value)
        {
            // Many pragmas take effect while they are compiled. `Ignore` compiles a no-op instead.
            state.info.pragma_reply = Some(reply);
            return Authorization::Ignore;
        }
        if let AuthAction::Pragma { pragma_value: Some(table), .. } = context.action
            && is_reserved(table)
        {
            // Like a table that does not exist.
            state.info.pragma_reply = Some(PragmaReply::default());
            return Authorization::Ignore;
        }
        if let AuthAction::CreateTable { table_name } = context.action
            && table_name.ends_with("_stat")
            && let Some(observer) = &mut state.table_observer
        {
            (observer.callback)(table_name);
            observer.called = true;
        }
        let by_trigger = context.accessor.is_some();
        if let AuthAction::Insert { table_name } = context.action {
            state.info.inserts_directly |= !by_trigger && !is_schema_table(table_name);
        }
        if let AuthAction::Function { function_name } = context.action {
            state.info.nested_changes_call |= by_trigger && function_name == "changes";
            state.saw_costly_function |=
                !CHEAP_FUNCTIONS.contains(&function_name) && !function_name.starts_with("django_");
        }
        match authorize(&context.action, context.database_name, &mut state.info) {
            Ok(()) => Authorization::Allow,
            Err(reason) => {
                state.denial.get_or_insert(reason);
                Authorization::Deny
            }
        }
    }
}

/// Whether `name` is reserved for Quorate.
pub(crate) fn is_reserved(name: &str) -> bool {
    name.get(..RESERVED_PREFIX.len())
        .is_some_and(|start| start.eq_ignore_ascii_case(RESERVED_PREFIX))
}

fn reject_reserved(name: &str) -> Result<(), String> {
    if is_reserved(name) {
        return Err(format!("{name} is reserved for Quorate and cannot be used in statements"));
    }
    Ok(())
}

fn is_schema_table(table: &str) -> bool {
    ["sqlite_master", "sqlite_schema", "sqlite_temp_master", "sqlite_temp_schema"]
        .iter()
        .any(|name| table.eq_ignore_ascii_case(name))
}

/// Records `action` in `info`, or returns the reason why it is denied.
fn authorize(
    action: &AuthAction<'_>,
    database: Option<&str>,
    info: &mut StatementInfo,
) -> Result<(), String> {
    let in_temp = database.is_some_and(|name| name.eq_ignore_ascii_case("temp"));
    match action {
        AuthAction::Read { table_name, .. } if visible_schema::is_filtered_listing(table_name) => {}
        AuthAction::Read { table_name: quorate_sql::packed::PackedRows::TABLE, .. } => {}
        AuthAction::Read { table_name, .. } => {
            let is_pragma =
                table_name.get(..7).is_some_and(|it| it.eq_ignore_ascii_case("pragma_"));
            info.reads_storage |= is_pragma || table_name.eq_ignore_ascii_case("dbstat");
            if table_name.eq_ignore_ascii_case("pragma_optimize") {
                // SQLite considers this query read-only.
                return Err(
                    "pragma_optimize is not supported because the statistics that it writes would \
                     not be replicated; use the statement PRAGMA optimize"
                        .into(),
                );
            }
            return reject_reserved(table_name);
        }
        AuthAction::Select => info.selects = true,
        AuthAction::Recursive => {}
        AuthAction::Function { function_name } => check_function(function_name)?,
        AuthAction::Insert { table_name } => {
            info.creates_temp |= in_temp && is_schema_table(table_name);
            info.inserts |= !is_schema_table(table_name);
            record_row_change(table_name, info)?;
        }
        AuthAction::Update { table_name, .. } | AuthAction::Delete { table_name } => {
            record_row_change(table_name, info)?;
        }
        AuthAction::Pragma { pragma_name: name, pragma_value: Some(_) }
            if in_temp && !pragmas::is_read_only(&name.to_ascii_lowercase()) =>
        {
            return Err(format!("PRAGMA temp.{name} cannot be set: it would affect other clients"));
        }
        AuthAction::Pragma { pragma_name: name, pragma_value } => {
            pragma(name, *pragma_value, info)?
        }
        AuthAction::Analyze { .. } => info.analyzes = true,
        AuthAction::Reindex { .. } => info.reindexes |= !in_temp,
        AuthAction::Transaction { .. } | AuthAction::Savepoint { .. } => {
            return Err(TRANSACTION_CONTROL.into());
        }
        AuthAction::Attach { filename } => {
            let reason = "only the shard's own file is replicated";
            return Err(format!("ATTACH of {filename:?} is not supported: {reason}"));
        }
        AuthAction::Detach { database_name: name } => {
            return Err(format!("DETACH of {name} is not supported: a copy is a single file"));
        }
        _ => check_schema_change(action, info)?,
    }
    Ok(())
}

fn record_row_change(table: &str, info: &mut StatementInfo) -> Result<(), String> {
    info.writes |= !is_schema_table(table);
    info.writes_sequences |= table.eq_ignore_ascii_case("sqlite_sequence");
    info.writes_statistics |= STATISTICS.iter().any(|name| table.eq_ignore_ascii_case(name));
    reject_reserved(table)
}

fn check_schema_change(action: &AuthAction<'_>, info: &mut StatementInfo) -> Result<(), String> {
    use AuthAction as A;
    info.changes_schema = true;
    match *action {
        // Only ANALYZE can create these, and it reports doing so even if there is nothing to
        // analyze.
        A::CreateTable { table_name }
            if STATISTICS.iter().any(|name| table_name.eq_ignore_ascii_case(name)) =>
        {
            info.analyzes = true;
            Ok(())
        }
        A::CreateTable { table_name } | A::CreateTempTable { table_name } => {
            info.created.get_or_insert_with(|| table_name.to_owned());
            reject_reserved(table_name)
        }
        A::DropTable { table_name }
        | A::DropTempTable { table_name }
        | A::DropVtable { table_name, .. } => {
            info.dropped.get_or_insert_with(|| table_name.to_owned());
            reject_reserved(table_name)
        }
        A::CreateVtable { table_name, module_name } => {
            check_module(table_name, module_name)?;
            reject_reserved(table_name)
        }
        A::AlterTable { table_name, .. } => {
            info.altered.get_or_insert_with(|| table_name.to_owned());
            reject_reserved(table_name)
        }
        A::CreateIndex { index_name: name, table_name }
        | A::DropIndex { index_name: name, table_name }
        | A::CreateTrigger { trigger_name: name, table_name }
        | A::CreateTempIndex { index_name: name, table_name }
        | A::CreateTempTrigger { trigger_name: name, table_name }
        | A::DropTrigger { trigger_name: name, table_name } => {
            reject_reserved(name)?;
            reject_reserved(table_name)
        }
        A::CreateView { view_name } | A::DropView { view_name } => reject_reserved(view_name),
        A::CreateTempView { view_name } => reject_reserved(view_name),
        A::DropTempIndex { .. } | A::DropTempTrigger { .. } | A::DropTempView { .. } => Ok(()),
        A::Unknown { code, .. } => {
            Err(format!("unsupported statement: unknown SQLite authorizer action {code}"))
        }
        _ => Err("this kind of statement cannot be replicated".into()),
    }
}

/// Returns the reason why the virtual table `table` cannot use `module`, if it cannot.
pub(crate) fn check_module(table: &str, module: &str) -> Result<(), String> {
    if MODULES.iter().any(|known| module.eq_ignore_ascii_case(known)) {
        return Ok(());
    }
    if module.eq_ignore_ascii_case("vec0") {
        return Err(format!(
            "virtual table {table}: sqlite-vec's vector indexes (vec0) are not supported; store \
             the vectors in an ordinary table and search it with ORDER BY \
             vector_distance_cos(column, vector32(?)) LIMIT n"
        ));
    }
    Err(format!(
        "virtual table {table}: the module {module} is not available, and loadable extensions are \
         not supported; supported modules are {}",
        MODULES.join(", ")
    ))
}

const TRANSACTION_CONTROL: &str = "BEGIN, COMMIT, ROLLBACK, SAVEPOINT and RELEASE are not allowed \
    here: the statements of one request already form one transaction. Savepoints can be used in an \
    interactive transaction: on a driver's connection, send BEGIN first";

fn check_function(name: &str) -> Result<(), String> {
    if name.eq_ignore_ascii_case("load_extension") {
        return Err("load_extension() is not allowed: loadable extensions are not supported".into());
    }
    if name.eq_ignore_ascii_case("fts3_tokenizer") {
        let reason = "it accesses resources outside the database";
        return Err(format!("{name}() is not allowed because {reason}"));
    }
    if name.eq_ignore_ascii_case("optimize") {
        return Err(
            "optimize() is not supported because it writes during a query; use INSERT INTO \
             t(t) VALUES('optimize')"
                .into(),
        );
    }
    Ok(())
}

fn pragma(name: &str, value: Option<&str>, info: &mut StatementInfo) -> Result<(), String> {
    let name = name.to_ascii_lowercase();
    if !pragmas::is_executed(&name, value) {
        let argument = value.map_or_else(String::new, |value| format!(" = {value}"));
        return Err(format!(
            "PRAGMA {name}{argument} cannot be replicated because it changes the file or a single \
             connection on one node"
        ));
    }
    info.analyzes |= name == "optimize";
    info.pragma.get_or_insert((name, value.map(str::to_owned)));
    Ok(())
}
