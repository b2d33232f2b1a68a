//! Prepared statements and portals, and the types of their parameters and results.

use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use bytes::Bytes;
use quorate_sql::connection::ConnectionError;
use quorate_sql::{Column, RequestError, SqlErrorKind, Statement, StatementKind, Value};

use super::results::{Cursor, Shape, is_binary};
use super::{ITEM_BYTES, Session};
use crate::error::{Code, Error};
use crate::sql::{Command, Inference, Sql};
use crate::values::{Input, Type};

/// The OIDs with which a client leaves the type to the server.
const UNSPECIFIED: [u32; 2] = [0, 705];
/// A statement gets this many descriptions of other queries. Its remaining names have no type.
const PROBES_MAX: usize = 256;

/// A parameter with its OID, unless it has no type.
type Parameter = Option<(u32, Input)>;

pub(super) struct Prepared {
    pub(super) command: Command,
    pub(super) parameters: Vec<Parameter>,
    /// The types that the statement gives its parameters, if they were needed.
    contexts: Vec<Option<Type>>,
    /// The columns of a statement that has been described, and their types as far as it tells them.
    described: OnceLock<(Vec<Column>, Vec<Option<Type>>)>,
    /// The last description that the client has got, and whether that was one of the statement itself. A
    /// driver relies on it from then on.
    announced: Mutex<Option<(Arc<Shape>, bool)>>,
}

fn inferred(of: Type) -> (u32, Input) {
    (of.oid(), Input { of, is_inferred: true })
}

fn untyped(index: usize) -> Error {
    let name = format!("${}", index + 1);
    let message = format!(
        "the type of {name} does not follow from the statement; write CAST({name} AS INTEGER), or REAL, TEXT or BLOB"
    );
    Error::new(Code::UNKNOWN_TYPE, message)
}

impl Prepared {
    pub(super) fn new(command: Command, oids: &[u32]) -> Result<Self, Error> {
        let used = if let Command::Sql(sql) = &command { &sql.parameters[..] } else { &[] };
        let parameter =
            |index: usize| match oids.get(index).filter(|oid| !UNSPECIFIED.contains(oid)) {
                Some(&oid) => Type::of_oid(oid)
                    .map(|of| Some((oid, Input { of, is_inferred: false })))
                    .ok_or_else(|| {
                        Error::foreign(format!(
                            "${} has the type with OID {oid}, such as an array, which SQLite lacks",
                            index + 1
                        ))
                    }),
                None => Ok((used.get(index) != Some(&true)).then(|| inferred(Type::Text))),
            };
        let parameters =
            (0..used.len().max(oids.len())).map(parameter).collect::<Result<_, _>>()?;
        let (contexts, described, announced) = Default::default();
        Ok(Self { command, parameters, contexts, described, announced })
    }

    pub(super) fn sql(&self) -> Option<&Sql> {
        if let Command::Sql(sql) = &self.command { Some(sql) } else { None }
    }

    pub(super) fn bytes(&self) -> usize {
        let columns = self.described.get().map_or(0, |(columns, _)| columns.len());
        self.sql().map_or(0, |it| it.text.len())
            + ITEM_BYTES * (1 + columns)
            + size_of_val(&self.parameters[..])
    }

    pub(super) fn parameter_oids(&self) -> Result<Vec<u32>, Error> {
        self.parameters
            .iter()
            .enumerate()
            .map(|(index, it)| Ok(it.ok_or_else(|| untyped(index))?.0))
            .collect()
    }

    /// Reads the values of a `Bind`. NULL needs no type.
    pub(super) fn arguments(
        &self,
        values: &[Option<Bytes>],
        formats: &[i16],
    ) -> Result<Vec<Value>, Error> {
        let (given, expected) = (values.len(), self.parameters.len());
        if given != expected || formats.len() > 1 && formats.len() != given {
            return Err(Error::new(
                Code::SYNTAX,
                format!("the statement has {expected} parameters, but got {given} values"),
            ));
        }
        let decode = |(index, (value, parameter)): (usize, (&Option<Bytes>, &Parameter))| {
            let Some(bytes) = value else { return Ok(Value::Null) };
            let (input, number) = (parameter.ok_or_else(|| untyped(index))?.1, index + 1);
            let context = self.contexts.get(index).copied().flatten();
            input.decode_for(context, bytes, is_binary(formats, index)).map_err(|it| {
                let advice = match input.is_inferred
                    && [Code::INVALID_TEXT, Code::INVALID_BINARY].contains(&it.code)
                {
                    true => "; to give it another type, use CAST",
                    false => "",
                };
                Error::new(it.code, format!("parameter ${number}: {}{advice}", it.message))
            })
        };
        let used = self.sql().map_or(0, |it| it.parameters.len());
        values.iter().zip(&self.parameters).take(used).enumerate().map(decode).collect()
    }

    /// The description on which the client relies. If it `asks` for another, only a fixed one counts.
    pub(super) fn announced(&self, asks: bool) -> Option<Arc<Shape>> {
        let announced = self.announced.lock().unwrap_or_else(PoisonError::into_inner);
        announced
            .as_ref()
            .filter(|(_, is_fixed)| *is_fixed || !asks)
            .map(|(shape, _)| Arc::clone(shape))
    }

    pub(super) fn announce(&self, shape: &Arc<Shape>, is_fixed: bool) {
        let mut announced = self.announced.lock().unwrap_or_else(PoisonError::into_inner);
        if announced.as_ref().is_none_or(|(_, was_fixed)| !was_fixed) {
            *announced = Some((Arc::clone(shape), is_fixed));
        }
    }

    /// The types of `columns`, as far as their declarations and the statement tell them.
    pub(super) fn result_types(&self, columns: &[Column]) -> Vec<Option<Type>> {
        match (self.described.get(), self.sql()) {
            (Some((described, types)), _) if described == columns => types.clone(),
            (_, Some(sql)) if columns.iter().any(|it| it.decltype.is_none()) => {
                declared_or(columns, Inference::new(&sql.text).results(columns))
            }
            _ => columns.iter().map(declared).collect(),
        }
    }
}

pub(super) fn declared(column: &Column) -> Option<Type> {
    Type::of_declared(column.decltype.as_deref()?)
}

fn declared_or(columns: &[Column], others: Vec<Option<Type>>) -> Vec<Option<Type>> {
    columns.iter().zip(others).map(|(column, other)| declared(column).or(other)).collect()
}

/// A statement with its arguments.
pub(super) struct Portal {
    pub(super) prepared: Arc<Prepared>,
    pub(super) args: Vec<Value>,
    pub(super) formats: Vec<i16>,
    pub(super) shape: Option<Arc<Shape>>,
    /// The rest of the result, once it has run.
    pub(super) cursor: Option<Cursor>,
}

impl Portal {
    pub(super) fn new(prepared: Arc<Prepared>, args: Vec<Value>, formats: Vec<i16>) -> Self {
        Self { prepared, args, formats, shape: None, cursor: None }
    }

    pub(super) fn bytes(&self) -> usize {
        ITEM_BYTES
            + self.prepared.sql().map_or(0, |it| it.text.len())
            + self.args.iter().map(Value::bytes).sum::<usize>()
    }

    /// The statement, unless it is not SQLite's or has run.
    pub(super) fn pending(&self) -> Option<&Sql> {
        self.cursor.is_none().then(|| self.prepared.sql())?
    }
}

impl Session {
    /// Gives the parameters their types. A statement that `is_reused` is also checked and described.
    pub(super) async fn infer(
        &mut self,
        prepared: &mut Prepared,
        is_reused: bool,
    ) -> Result<(), Error> {
        let Command::Sql(sql) = &prepared.command else { return Ok(()) };
        // Grafana's `$__timeFilter` writes this. It would miss the first day, and exceed the last.
        if sql.reads_by_time
            && let Some(time) =
                self.with_probes(sql, |it| it.misordered_time().map(str::to_owned)).await?
        {
            let advice = format!("compare datetime(column) with datetime({time})");
            return Err(Error::foreign(format!("{time} would be compared as text; {advice}")));
        }
        if prepared.parameters.iter().any(|it| it.is_none_or(|(_, input)| input.needs_context())) {
            prepared.contexts =
                self.with_probes(sql, |it| it.parameters(sql.parameters.len())).await?;
            for (parameter, of) in prepared.parameters.iter_mut().zip(&prepared.contexts) {
                *parameter = parameter.or(of.map(inferred));
            }
        }
        // A parameter may lack its type because the statement is wrong, which is then the better error. A
        // result must have the same type before and after a driver begins to reuse its statement.
        let computes = || {
            (!sql.writes || sql.has_returning) && Inference::new(&sql.text).computes_on_columns()
        };
        if is_reused || prepared.parameters.contains(&None) || computes() {
            self.describe(prepared).await?;
        }
        Ok(())
    }

    async fn describe<'p>(
        &mut self,
        prepared: &'p Prepared,
    ) -> Result<&'p (Vec<Column>, Vec<Option<Type>>), Error> {
        if let Some(described) = prepared.described.get() {
            return Ok(described);
        }
        let described = match &prepared.command {
            Command::Sql(sql) if sql.kind != StatementKind::Savepoint => {
                let columns =
                    self.columns_of(sql.text.clone()).await?.map_err(|it| self.link.error(&it))?;
                let mut types = Vec::from_iter(columns.iter().map(declared));
                if columns.iter().any(|it| it.decltype.is_none()) {
                    types = declared_or(
                        &columns,
                        self.with_probes(sql, |it| it.results(&columns)).await?,
                    );
                }
                (columns, types)
            }
            command => {
                let columns = self.local_rows(command)?.columns;
                let types = columns.iter().map(declared).collect();
                (columns, types)
            }
        };
        Ok(prepared.described.get_or_init(|| described))
    }

    /// The description of a statement without its values. What has no type is announced as text.
    pub(super) async fn shape_before_running(
        &mut self,
        prepared: &Prepared,
    ) -> Result<Arc<Shape>, Error> {
        if let Some(shape) = prepared.announced(true) {
            return Ok(shape);
        }
        let (columns, types) = self.describe(prepared).await?;
        Ok(Shape::new(columns.clone(), types.iter().copied()))
    }

    /// Asks for the columns of a statement. The inner error says that it is invalid.
    pub(super) async fn columns_of(
        &mut self,
        text: String,
    ) -> Result<Result<Vec<Column>, ConnectionError>, Error> {
        // It may depend on a schema change in the queue, or follow the end of a failed transaction.
        let keeps_schema = |sql: &Sql| {
            matches!(sql.kind, StatementKind::Query | StatementKind::With | StatementKind::Dml)
        };
        let is_harmless =
            |it: &Prepared| it.sql().map_or(matches!(it.command, Command::Begin(_)), keeps_schema);
        if !self.queue.iter().all(|run| is_harmless(&run.portal.prepared)) {
            Box::pin(self.settle(false)).await?;
        }
        self.block.check_not_failed()?;
        match self.connection.describe(&mut self.link, Statement::new(text)).await {
            Ok(rows) => Ok(Ok(rows.columns)),
            Err(ConnectionError::Request(RequestError::Sql(error)))
                if error.kind == SqlErrorKind::Statement =>
            {
                Ok(Err(RequestError::Sql(error).into()))
            }
            Err(error) => Err(self.link.error(&error)),
        }
    }

    async fn with_probes<T>(
        &mut self,
        sql: &Sql,
        infer: impl Fn(&Inference<'_>) -> T,
    ) -> Result<T, Error> {
        let (mut inference, mut count) = (Inference::new(&sql.text), 0);
        loop {
            let (result, mut probes) = (infer(&inference), inference.take_probes());
            if probes.is_empty() || count >= PROBES_MAX {
                return Ok(result);
            }
            while count < PROBES_MAX
                && let Some(probe) = probes.pop()
            {
                let columns = self.columns_of(inference.query(&probe)).await?.ok();
                probes.extend(
                    inference.answer(probe, columns.map(|it| it.iter().map(declared).collect())),
                );
                count += 1;
            }
        }
    }
}
