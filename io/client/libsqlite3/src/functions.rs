//! The program's definitions, and the computation of the calls that a server asks for. See
//! [`quorate_sql::application`] for the protocol.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::iter::Enumerate;
use std::time::SystemTime;
use std::vec;

use quorate_client::pointer_file::Target;
use quorate_sql::Value;
use quorate_sql::application::{
    Answers, Application, Call, CallKey, Definitions, Feature, Function, MissingCalls, Operand,
};
use quorate_sql::limits::SQLITE_LIMITS;

use crate::connection::RemoteConnection;
use crate::error::{Error, Result, code};
use crate::ffi::callbacks::Callback;
use crate::ffi::definitions::Invocation;
use crate::ffi::process::utc_offset;
use crate::ffi::system::Db;

/// Each call of a function that is not deterministic takes a pass, and so may each step of a recursive query. A pass
/// repeats the work of all earlier ones.
const PASSES_MAX: u32 = 1_000;
/// The limit on the size of one statement's answers, in bytes.
const ANSWER_BYTES_MAX: usize = 64 << 20;
/// The Unix epoch, in milliseconds since the Julian one.
const UNIX_EPOCH: i64 = 210_866_760_000_000;

/// The functions that `prefer-server = *` covers, in a program that has defined all of them: those of Django for
/// which the server's version has the same results. Test: `djangos_functions_on_the_server_give_its_own_results`.
#[rustfmt::skip]
const DJANGO: [&str; 12] = [
    "bitxor", "django_time_diff", "lpad", "md5", "repeat", "reverse", "rpad", "sha1", "sha224", "sha256", "sha384",
    "sha512",
];

/// Whether one of `patterns` is `name`, or its beginning followed by `*`.
fn is_listed(patterns: &[String], name: &str) -> bool {
    patterns.iter().any(|it| match it.strip_suffix('*') {
        Some(start) => !start.is_empty() && name.starts_with(start),
        None => it == name,
    })
}

/// The definitions and options of one connection.
#[derive(Default)]
pub(crate) struct Additions {
    definitions: Definitions,
    disabled: u8,
    limits: BTreeMap<i32, i32>,
}

impl Additions {
    /// Defines `function`, or else removes the one with its name and arity.
    pub(crate) fn set_function(&mut self, function: Function, is_defined: bool) {
        let all = &mut self.definitions.functions;
        all.retain(|it| (&it.name, it.arity) != (&function.name, function.arity));
        all.extend(is_defined.then_some(function));
    }

    pub(crate) fn set_collation(&mut self, name: String, is_defined: bool) {
        set_name(&mut self.definitions.collations, name, is_defined);
    }

    pub(crate) fn set_module(&mut self, name: String, is_defined: bool) {
        set_name(&mut self.definitions.modules, name, is_defined);
    }

    pub(crate) fn set_limit(&mut self, limit: i32, value: i32) {
        match usize::try_from(limit).is_ok_and(|at| SQLITE_LIMITS.get(at) > Some(&value)) {
            true => self.limits.insert(limit, value),
            false => self.limits.remove(&limit),
        };
    }

    /// Turns a feature on or off if that is `wanted`, and returns whether it is on.
    pub(crate) fn configure(&mut self, feature: Feature, wanted: Option<bool>) -> bool {
        match wanted {
            Some(true) => self.disabled &= !(feature as u8),
            Some(false) => self.disabled |= feature as u8,
            None => {}
        }
        self.disabled & feature as u8 == 0
    }

    pub(crate) fn definitions(&self) -> &Definitions {
        &self.definitions
    }

    /// The form in which they travel, unless there are none.
    pub(crate) fn application(&self, target: &Target) -> Result<Option<Application>> {
        let is_empty = self.definitions == Definitions::default() && self.limits.is_empty();
        if is_empty && self.disabled == 0 { Ok(None) } else { self.with_time_zone(target) }
    }

    /// The same, with the function that gives the process's time zone.
    pub(crate) fn with_time_zone(&self, target: &Target) -> Result<Option<Application>> {
        let mut definitions = self.definitions.clone();
        let is_django = target.prefer_server.iter().any(|it| it == "*")
            && DJANGO.iter().all(|name| definitions.find(name.as_bytes(), None).is_some());
        let gives_way = |name: &str| is_listed(&target.prefer_server, name);
        for function in &mut definitions.functions {
            let name = function.name.as_str();
            function.is_fallback = gives_way(name) || is_django && DJANGO.contains(&name);
            if is_listed(&target.deterministic, name) {
                function.flags |= Function::DETERMINISTIC;
            }
        }
        definitions.functions.extend((!gives_way("localtime")).then(|| Function {
            name: Function::UTC_OFFSET.to_owned(),
            arity: Some(1),
            flags: Function::DETERMINISTIC,
            is_aggregate: false,
            is_fallback: false,
        }));
        definitions.collations.retain(|name| !gives_way(name));
        definitions.modules.retain(|name| !gives_way(name));
        // Every statement may use the default collation, without naming it.
        if definitions.collations.iter().any(|name| name == "binary") {
            return Err(Error::unsupported("the program's collation BINARY"));
        }
        Ok(Application::new(&definitions, self.disabled, self.limits.clone()))
    }
}

fn set_name(names: &mut Vec<String>, name: String, is_defined: bool) {
    names.retain(|it| *it != name);
    names.extend(is_defined.then_some(name));
}

/// A function's name and its number of arguments.
type Signature = (String, u16);

/// The calls of the program's functions for one execution of a statement.
pub(crate) struct Evaluation {
    answers: Answers,
    bytes: usize,
    passes: u32,
    /// Whether the last pass was the first, which has not read the statement's state.
    is_tentative: bool,
    /// The rest of the last pass's calls.
    missing: Enumerate<vec::IntoIter<Call>>,
    /// The call that is running, with its position in that pass.
    running: Option<(usize, Signature, CallKey)>,
    /// An error is raised only once a pass shows that SQLite would certainly make its call.
    failures: BTreeMap<CallKey, Error>,
    /// The functions that have failed in this pass. SQLite would not call them again.
    halted: BTreeSet<String>,
    invocations: BTreeMap<Signature, Invocation>,
}

impl Evaluation {
    /// Takes the calls that the first pass has lacked. A query that is read `by_rows` gets partial results.
    pub(crate) fn new(MissingCalls(calls): MissingCalls, by_rows: bool) -> Self {
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis();
        let (time, rows_seen) =
            (UNIX_EPOCH + i64::try_from(now).unwrap_or(0), by_rows.then_some(0));
        let mut answers = Answers { time, rows_seen, ..Answers::default() };
        getrandom::fill(&mut answers.seed).expect("the client has already used this source");
        let (failures, halted, invocations) = Default::default();
        Self {
            answers,
            bytes: 0,
            passes: 0,
            is_tentative: true,
            missing: calls.into_iter().enumerate(),
            running: None,
            failures,
            halted,
            invocations,
        }
    }

    pub(crate) fn count_row(&mut self) {
        self.answers.rows_seen = self.answers.rows_seen.map(|count| count + 1);
    }

    pub(crate) fn answers(&self) -> &Answers {
        &self.answers
    }

    /// Takes the calls that a pass has lacked.
    pub(crate) fn add(&mut self, MissingCalls(calls): MissingCalls) -> Result<()> {
        self.passes += 1;
        if self.passes > PASSES_MAX {
            let name = calls.first().map_or("", |call| &call.name);
            let message = format!(
                "the program's function {name} is called more than {PASSES_MAX} times in one statement, and each \
                 call takes a request on a Quorate database. If it has no effects, declare it deterministic, in the \
                 program or with `deterministic = {name}` in the pointer file. If the server has one of that name, \
                 `prefer-server = {name}` chooses it"
            );
            return Err(Error::new(code::ERROR, message));
        }
        self.is_tentative = false;
        self.missing = calls.into_iter().enumerate();
        self.halted.clear();
        Ok(())
    }

    /// Collects the result of the last call, and returns the next. `None` if the next pass can start.
    pub(crate) fn advance(
        &mut self,
        db: &Db,
        remote: &RemoteConnection,
    ) -> Result<Option<Callback>> {
        self.collect()?;
        let (definitions, target) =
            (remote.additions().definitions(), &remote.link.last_database().target);
        for (position, call) in self.missing.by_ref() {
            let key = call.key();
            match self.failures.get(&key) {
                Some(error) if position == 0 => return Err(error.clone()),
                Some(_) => _ = self.halted.insert(call.name.clone()),
                None => {}
            }
            if self.halted.contains(&call.name) {
                continue;
            }
            let unknown = || Error::new(code::ERROR, format!("no such function: {}", call.name));
            let rows = call.rows().ok_or_else(unknown)?;
            if let (Function::UTC_OFFSET, [Operand { value: Value::Integer(time), .. }]) =
                (call.name.as_str(), rows.first().map_or(&[][..], Vec::as_slice))
            {
                let offset = Operand { value: Value::Integer(utc_offset(*time)?), subtype: 0 };
                self.answers.results.insert(key, vec![offset]);
                continue;
            }
            let index =
                definitions.find(call.name.as_bytes(), Some(call.width)).ok_or_else(unknown)?;
            let function = &definitions.functions[index];
            // A server of release 0.3 also lists the calls with effects that are only likely.
            let is_certain = position == 0 && !self.is_tentative;
            if !is_certain
                && !function.is_deterministic()
                && !is_listed(&target.deterministic, &call.name)
            {
                continue;
            }
            let signature = (call.name.clone(), call.width);
            let invocation = match self.invocations.entry(signature.clone()) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(place) => {
                    place.insert(Invocation::prepare(db, function, call.width)?)
                }
            };
            let stmt = invocation.start(rows)?;
            self.running = Some((position, signature, key));
            return Ok(Some(Callback::Function(stmt)));
        }
        Ok(None)
    }

    fn collect(&mut self) -> Result<()> {
        let Some((position, signature, key)) = self.running.take() else { return Ok(()) };
        match self.invocations[&signature].finish() {
            Ok(result) => {
                self.bytes += size_of_val(&key) + result.value.bytes();
                self.answers.results.entry(key).or_default().push(result);
            }
            Err(error) if position == 0 && !self.is_tentative => return Err(error),
            Err(error) => {
                self.failures.insert(key, error);
                self.halted.insert(signature.0.clone());
            }
        }
        let too_large = || {
            format!(
                "the results of the program's function {} exceed {ANSWER_BYTES_MAX} bytes",
                signature.0
            )
        };
        if self.bytes > ANSWER_BYTES_MAX {
            Err(Error::new(code::TOOBIG, too_large()))
        } else {
            Ok(())
        }
    }
}
