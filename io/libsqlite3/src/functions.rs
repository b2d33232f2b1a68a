//! The program's definitions, and the computation of the calls that a server asks for. See
//! [`quorate_sql::application`] for the protocol.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::iter::Enumerate;
use std::time::SystemTime;
use std::vec;

use quorate_sql::application::{
    Answers, Application, Call, CallKey, Definitions, Feature, Function, MissingCalls,
};

use crate::error::{Error, Result, code};
use crate::ffi::callbacks::Callback;
use crate::ffi::definitions::Invocation;
use crate::ffi::system::Db;

/// A recursive query takes one pass for each step.
const PASSES_MAX: u32 = 1_000;
/// The limit on the size of one statement's answers, in bytes.
const ANSWER_BYTES_MAX: usize = 64 << 20;
/// The Unix epoch, in milliseconds since the Julian one.
const UNIX_EPOCH: i64 = 210_866_760_000_000;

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
        self.limits.insert(limit, value);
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

    /// The form in which they travel. `prefer_server` is the setting of the pointer file.
    pub(crate) fn application(&self, prefer_server: &[String]) -> Result<Option<Application>> {
        let gives_way = |name: &String| prefer_server.iter().any(|it| it == "*" || it == name);
        let mut definitions = self.definitions.clone();
        definitions.functions.iter_mut().for_each(|it| it.is_fallback = gives_way(&it.name));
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
    pub(crate) fn new() -> Self {
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis();
        let mut answers =
            Answers { time: UNIX_EPOCH + i64::try_from(now).unwrap_or(0), ..Answers::default() };
        getrandom::fill(&mut answers.seed).expect("the client has already used this source");
        let (missing, failures, halted, invocations) = Default::default();
        Self { answers, bytes: 0, passes: 0, missing, running: None, failures, halted, invocations }
    }

    pub(crate) fn answers(&self) -> &Answers {
        &self.answers
    }

    /// Takes the calls that a pass has lacked.
    pub(crate) fn add(&mut self, MissingCalls(calls): MissingCalls) -> Result<()> {
        self.passes += 1;
        if self.passes >= PASSES_MAX {
            let name = calls.first().map_or("", |call| &call.name);
            return Err(Error::unsupported(&format!(
                "a statement that has new arguments for the program's function {name} in each of {PASSES_MAX} runs"
            )));
        }
        self.missing = calls.into_iter().enumerate();
        self.halted.clear();
        Ok(())
    }

    /// Collects the result of the last call, and returns the next. `None` if the next pass can start.
    pub(crate) fn advance(&mut self, db: &Db, additions: &Additions) -> Result<Option<Callback>> {
        self.collect()?;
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
            let signature = (call.name.clone(), call.width);
            let invocation = match self.invocations.entry(signature.clone()) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(place) => {
                    let definitions = &additions.definitions;
                    let index = definitions
                        .find(call.name.as_bytes(), Some(call.width))
                        .ok_or_else(unknown)?;
                    place.insert(Invocation::prepare(
                        db,
                        &definitions.functions[index],
                        call.width,
                    )?)
                }
            };
            let stmt = invocation.start(call.rows().ok_or_else(unknown)?)?;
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
            Err(error) if position == 0 => return Err(error),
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
