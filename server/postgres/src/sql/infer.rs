//! Takes the types of parameters and results from a statement.
//!
//! SQLite resolves the names: to learn the type of a column, a *probe* describes a query that selects it
//! from the same tables. Inference is repeated until it wants no further probe.
//!
//! A wrong type for a result only causes an error, because each value is checked. A wrong type for a
//! parameter could change its value, so any doubt leaves it without one.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Range;

use quorate_sql::Column;

use super::tokens::{Kind, Tokens};
use crate::values::Type;

const COMPARISONS: [&str; 9] = ["=", "==", "!=", "<>", "<", "<=", ">", ">=", "is"];
const PATTERNS: [&str; 5] = ["like", "glob", "match", "regexp", "escape"];
const CONDITIONS: [&str; 8] = ["and", "or", "not", "in", "between", "exists", "isnull", "notnull"];
const ARITHMETIC: [&str; 5] = ["+", "-", "*", "/", "%"];
const BITWISE: [&str; 5] = ["&", "|", "<<", ">>", "~"];
/// The keywords that end a `FROM` clause.
const CLAUSES: [&str; 10] = [
    "where",
    "group",
    "having",
    "window",
    "order",
    "limit",
    "union",
    "intersect",
    "except",
    "returning",
];
/// With those and the comparisons, the tokens that end an operand.
const BOUNDS: [&str; 18] = [
    ",", "select", "distinct", "all", "from", "on", "join", "set", "by", "when", "then", "else",
    "as", "do", "asc", "desc", "offset", "collate",
];
/// Deeper expressions have no type.
const DEPTH_MAX: usize = 64;

/// The functions whose result has a fixed type.
const FUNCTIONS: [(Type, &str); 4] = [
    (
        Type::Int8,
        "changes count dense_rank instr json_array_length json_valid last_insert_rowid length ntile octet_length \
                  random rank row_number sign total_changes unicode",
    ),
    (
        Type::Float8,
        "avg bm25 cos cume_dist exp julianday ln log log10 log2 percent_rank pi pow power round sin sqrt tan total",
    ),
    (
        Type::Text,
        "char concat concat_ws date datetime format group_concat hex highlight json json_array json_group_array \
                  json_group_object json_insert json_object json_patch json_quote json_remove json_replace json_set json_type \
                  lower ltrim printf quote replace rtrim snippet sqlite_version strftime string_agg time timediff trim typeof upper",
    ),
    (Type::Bytea, "randomblob unhex zeroblob"),
];
/// The functions that take only text.
const ON_TEXT: &str =
    "json json_each json_extract json_tree json_valid lower ltrim replace rtrim trim upper";
/// The functions that return one of their arguments.
const CHOICES: &str = "coalesce ifnull max min nullif";
/// The functions that take a time.
const ON_TIME: &str = "date datetime julianday unixepoch";
/// The columns of pragmas that have integers. They have no declared type, and cannot be cast.
const PRAGMA_INTEGERS: &str = "application_id cid data_version defer_foreign_keys desc fkid foreign_keys freelist_count \
    hidden id key ncol notnull page_count page_size partial pk query_only recursive_triggers rowid schema_version seq \
    seqno strict unique user_version wr";

fn is_listed(list: &str, name: &str) -> bool {
    list.split(' ').any(|it| it.eq_ignore_ascii_case(name))
}

/// The tables in which names are looked up, by the place of their statement's keyword.
type Scope = usize;

pub(crate) struct Inference<'s> {
    tokens: Tokens<'s>,
    /// The innermost scope of each token.
    scopes: Vec<Option<Scope>>,
    /// Whether a name may stand for columns of several types, or for a table that a probe would not see.
    has_doubtful_names: bool,
    divides: bool,
    /// The types of the columns that each probe has selected, or `None` if it has failed.
    known: HashMap<(Scope, &'s str), Option<Vec<Option<Type>>>>,
    wanted: RefCell<BTreeMap<Scope, BTreeSet<&'s str>>>,
}

/// A query to describe.
pub(crate) struct Probe<'s> {
    scope: Scope,
    pub(crate) columns: Vec<&'s str>,
}

impl<'s> Inference<'s> {
    pub(crate) fn new(sql: &'s str) -> Self {
        let tokens = Tokens::new(sql);
        let (mut scopes, mut has_doubtful_names) = (Vec::new(), false);
        // The last keyword directly inside each parenthesis.
        let mut current = HashMap::new();
        for (at, token) in tokens.all.iter().enumerate() {
            let is_verb =
                tokens.is(at, "select") || at == tokens.verb() && !tokens.is(at, "values");
            if is_verb {
                current.insert(token.parent, at);
            } else if token.parent.is_none()
                && (tokens.is(at, "returning") || tokens.has(at, "on conflict"))
            {
                current.insert(None, tokens.verb());
            }
            scopes.push(current.get(&token.parent).copied().or_else(|| scopes[token.parent?]));
            let is_compound = token
                .parent
                .is_some_and(|it| !tokens.is_any(it.wrapping_sub(1), &["in", "exists"]))
                && tokens.is_any(at, &["union", "intersect", "except"]);
            has_doubtful_names |=
                is_compound || at > 0 && tokens.is(at, "with") && !tokens.is(at + 1, "time");
        }
        Self {
            divides: (0..tokens.len()).any(|at| tokens.is(at, "/")),
            tokens,
            scopes,
            has_doubtful_names,
            known: HashMap::new(),
            wanted: RefCell::default(),
        }
    }

    /// Takes the probes that inference has lacked. One selects either `*` or single columns.
    pub(crate) fn take_probes(&mut self) -> Vec<Probe<'s>> {
        let mut probes = Vec::new();
        for (scope, mut columns) in self.wanted.take() {
            probes.extend(columns.remove("*").then(|| Probe { scope, columns: vec!["*"] }));
            probes.extend(
                (!columns.is_empty())
                    .then(|| Probe { scope, columns: columns.into_iter().collect() }),
            );
        }
        probes
    }

    pub(crate) fn query(&self, probe: &Probe<'_>) -> String {
        let (with, tables) = (self.tokens.text(0..self.tokens.verb()), self.tables(probe.scope));
        format!("{with} SELECT {} FROM {tables}", probe.columns.join(", "))
    }

    /// Records the declared types of a probe's columns. Returns the probes to try instead if it has failed.
    pub(crate) fn answer(
        &mut self,
        Probe { scope, columns }: Probe<'s>,
        types: Option<Vec<Option<Type>>>,
    ) -> Vec<Probe<'s>> {
        match (&columns[..], types) {
            (&[only], types) => _ = self.known.insert((scope, only), types),
            (_, Some(types)) => self.known.extend(
                columns.into_iter().zip(types).map(|(it, of)| ((scope, it), Some(vec![of]))),
            ),
            (_, None) => {
                return columns.into_iter().map(|it| Probe { scope, columns: vec![it] }).collect();
            }
        }
        Vec::new()
    }

    /// The `FROM` clause that has the tables of `scope`.
    fn tables(&self, scope: Scope) -> String {
        let tokens = &self.tokens;
        let rest = scope + 1..tokens.inside(tokens.all[scope].parent).end;
        let until = |start: usize, words: &[&str]| {
            tokens.text(start..tokens.find(start..rest.end, words).unwrap_or(rest.end))
        };
        let own = scope + 1..tokens.find(rest.clone(), &CLAUSES).unwrap_or(rest.end);
        let from =
            tokens.level(own).find(|at| tokens.is(*at, "from") && !tokens.is(at - 1, "distinct"));
        let upsert = |start: usize| {
            tokens
                .level(start..rest.end)
                .find(|at| tokens.has(*at, "on conflict") || tokens.is_any(*at, &CLAUSES))
        };
        let from = from.map(|at| tokens.text(at + 1..upsert(at + 1).unwrap_or(rest.end)));
        if tokens.is(scope, "update") {
            let table =
                until(rest.start + if tokens.is(rest.start, "or") { 2 } else { 0 }, &["set"]);
            from.map_or_else(|| table.to_owned(), |others| format!("{table}, {others}"))
        } else if let Some(into) = tokens.find(rest.start..rest.end.min(scope + 4), &["into"]) {
            until(into + 1, &["(", "values", "select", "default"]).to_owned()
        } else {
            from.unwrap_or("(SELECT NULL)").to_owned()
        }
    }

    /// The answer of a probe, or `None` if it is yet to be asked.
    fn probe(&self, scope: Scope, column: &'s str) -> Option<Option<&[Option<Type>]>> {
        let answer = self.known.get(&(scope, column));
        if answer.is_none() {
            self.wanted.borrow_mut().entry(scope).or_default().insert(column);
        }
        answer.map(Option::as_deref)
    }

    fn column(&self, mut range: Range<usize>) -> Option<Type> {
        let (tokens, name) = (&self.tokens, self.tokens.word(range.end - 1));
        let mut scope = self.scopes[range.start]?;
        range.start += if tokens.has(range.start, "excluded .") { 2 } else { 0 };
        loop {
            if let Some(types) = self.probe(scope, tokens.text(range.clone()))? {
                return types.first().copied()?;
            }
            // SQLite would find the alias of a result before a column of an outer query.
            let is_alias = |at: usize| {
                at != range.end - 1 && tokens.is(at, name) && !tokens.is_any(at - 1, &[".", "("])
            };
            if range.len() == 1 && (scope + 1..range.start).any(is_alias) {
                return None;
            }
            scope = self.scopes[tokens.all[scope].parent?]?;
        }
    }

    fn union(&self, parts: impl IntoIterator<Item = Range<usize>>, depth: usize) -> Option<Type> {
        let says_nothing = |it: &Range<usize>| {
            it.len() == 1
                && (self.tokens.is(it.start, "null")
                    || matches!(self.tokens.kind(it.start), Some(Kind::Parameter(_))))
        };
        // Collected first, so that all of them ask for their probes at once.
        let types = Vec::from_iter(
            parts.into_iter().filter(|it| !says_nothing(it)).map(|it| self.expression(it, depth)),
        );
        types.into_iter().reduce(|a, b| a?.union(b?))?
    }

    fn expression(&self, range: Range<usize>, depth: usize) -> Option<Type> {
        let (tokens, first, depth) = (&self.tokens, range.start, depth.checked_sub(1)?);
        let has = |words: &[&str]| tokens.find(range.clone(), words).is_some();
        let last = range.end.checked_sub(1).filter(|last| *last >= first)?;
        if has(&COMPARISONS) || has(&CONDITIONS) || has(&PATTERNS) {
            return Some(Type::Bool);
        } else if has(&BITWISE) {
            return Some(Type::Int8);
        } else if has(&ARITHMETIC) {
            let operands = tokens.split(range, &ARITHMETIC).into_iter().filter(|it| !it.is_empty());
            let types = Vec::from_iter(operands.map(|it| self.expression(it, depth)));
            let all = |of: &[Type]| types.iter().all(|it| it.is_some_and(|it| of.contains(&it)));
            let is_real =
                types.contains(&Some(Type::Float8)) && !types.contains(&Some(Type::Numeric));
            return Some(if all(&[Type::Int8, Type::Bool]) {
                Type::Int8
            } else if is_real {
                Type::Float8
            } else {
                Type::Numeric
            });
        } else if has(&["||", "->"]) && !has(&["->>"]) {
            return Some(Type::Text);
        }
        let is_whole = |opener: usize| {
            tokens.all.get(opener).is_some_and(|it| it.partner == last && opener < last)
        };
        match tokens.kind(first)? {
            _ if is_whole(first) && tokens.is(first + 1, "select") => {
                self.expression(self.list(first + 1)?.pop()?, depth)
            }
            _ if is_whole(first) && tokens.is(first, "(") => {
                self.expression(first + 1..last, depth)
            }
            _ if is_whole(first) => {
                let parts = tokens.split(first + 1..last, &["when", "then", "else"]);
                self.union(
                    parts.into_iter().filter(|it| tokens.is_any(it.start - 1, &["then", "else"])),
                    depth,
                )
            }
            Kind::Word if tokens.is(first + 1, "(") => {
                let end = tokens.all[first + 1].partner;
                (end == last || tokens.is_any(end + 1, &["over", "filter"]))
                    .then(|| self.call(first, depth))?
            }
            Kind::Integer if first == last => Some(Type::Int8),
            Kind::Real if first == last => Some(Type::Float8),
            Kind::String if first == last => Some(Type::Text),
            Kind::Blob if first == last => Some(Type::Bytea),
            _ if first == last && tokens.is_any(first, &["true", "false"]) => Some(Type::Bool),
            _ if first == last
                && tokens.is_any(first, &["current_date", "current_time", "current_timestamp"]) =>
            {
                Some(Type::Text)
            }
            _ if tokens.is(first, "null")
                || self.has_doubtful_names
                || range.len().is_multiple_of(2) =>
            {
                None
            }
            _ => {
                let is_part = |at: usize| {
                    if (at - first).is_multiple_of(2) {
                        tokens.is_name(at)
                    } else {
                        tokens.is(at, ".")
                    }
                };
                range.clone().all(is_part).then(|| self.column(range))?
            }
        }
    }

    /// The type of a call of the function at `name`, or of a `CAST`.
    fn call(&self, name: usize, depth: usize) -> Option<Type> {
        let (tokens, word) = (&self.tokens, self.tokens.word(name));
        let mut inside = tokens.inside(Some(name + 1));
        inside.start += usize::from(tokens.is(inside.start, "distinct"));
        if tokens.is(name, "cast") {
            return Type::of_declared(
                tokens.text(tokens.find(inside.clone(), &["as"])? + 1..inside.end),
            );
        }
        let arguments = tokens.split(inside, &[","]).into_iter();
        match FUNCTIONS.iter().find(|(_, names)| is_listed(names, word)) {
            Some((of, _)) => Some(*of),
            None if is_listed("unixepoch", word) => {
                Some(if arguments.len() > 1 { Type::Numeric } else { Type::Int8 })
            }
            None if is_listed(CHOICES, word) => self.union(arguments, depth),
            None if is_listed("iif if", word) => self.union(arguments.skip(1), depth),
            None if is_listed("first_value lag last_value lead substr substring", word) => {
                self.union(arguments.take(1), depth)
            }
            None if is_listed("abs ceil ceiling floor sum trunc", word) => Some(
                self.union(arguments, depth)
                    .and_then(|it| it.union(Type::Int8))
                    .unwrap_or(Type::Numeric),
            ),
            None => None,
        }
    }

    /// The expressions after the `SELECT` or `RETURNING` at `keyword`, without their aliases.
    fn list(&self, keyword: usize) -> Option<Vec<Range<usize>>> {
        let tokens = &self.tokens;
        let start = keyword + 1 + usize::from(tokens.is_any(keyword + 1, &["distinct", "all"]));
        let rest = start..tokens.inside(tokens.all.get(keyword)?.parent).end;
        let is_end = |at: &usize| {
            tokens.is_any(*at, &CLAUSES) || tokens.is(*at, "from") && !tokens.is(at - 1, "distinct")
        };
        let mut items = tokens
            .split(start..tokens.level(rest.clone()).find(is_end).unwrap_or(rest.end), &[","]);
        for item in items.iter_mut().filter(|it| it.len() > 1) {
            let (before, last) = (item.end - 2, item.end - 1);
            let follows_operand = tokens.is(before, ")")
                || tokens.kind(before) != Some(Kind::Symbol) && !self.is_bound(before);
            if tokens.is(before, "as") {
                item.end -= 2;
            } else if tokens.is_name(last)
                && follows_operand
                && !tokens.is(last, "end")
                && !tokens.is(before, "over")
            {
                item.end -= 1;
            }
        }
        Some(items)
    }

    /// The expressions of the statement's results.
    fn result_list(&self) -> Vec<Range<usize>> {
        let (tokens, verb) = (&self.tokens, self.tokens.verb());
        let keyword = if tokens.is(verb, "select") {
            Some(verb)
        } else {
            tokens.find(0..tokens.len(), &["returning"])
        };
        keyword.and_then(|it| self.list(it)).unwrap_or_default()
    }

    /// Whether the type of a result, other than a plain column, needs a probe.
    pub(crate) fn computes_on_columns(&self) -> bool {
        let is_plain =
            |it: &Range<usize>| it.len() == 1 || it.len() == 3 && self.tokens.is(it.start + 1, ".");
        for item in self.result_list().into_iter().filter(|it| !is_plain(it)) {
            self.expression(item, DEPTH_MAX);
        }
        !self.wanted.borrow().is_empty()
    }

    /// The type of each of the statement's result `columns`, by its syntax.
    pub(crate) fn results(&self, columns: &[Column]) -> Vec<Option<Type>> {
        let (tokens, items, count) = (&self.tokens, self.result_list(), columns.len());
        if tokens.is(0, "pragma") {
            let of = |it: &Column| is_listed(PRAGMA_INTEGERS, &it.name).then_some(Type::Int8);
            return columns.iter().map(of).collect();
        }
        // A star stands for any number of columns, so the others count from either end.
        let is_plain = |it: &&Range<usize>| !tokens.is(it.end - 1, "*");
        let type_of = |it: &Range<usize>| self.expression(it.clone(), DEPTH_MAX);
        let mut types = vec![None; count];
        types
            .iter_mut()
            .zip(items.iter().take_while(is_plain))
            .for_each(|(slot, it)| *slot = type_of(it));
        if items.len() != count || !items.iter().all(|it| is_plain(&it)) {
            types
                .iter_mut()
                .rev()
                .zip(items.iter().rev().take_while(is_plain))
                .for_each(|(slot, it)| *slot = type_of(it));
        }
        types
    }

    fn is_bound(&self, at: usize) -> bool {
        [&COMPARISONS[..], &PATTERNS, &CONDITIONS, &CLAUSES, &BOUNDS]
            .iter()
            .any(|words| self.tokens.is_any(at, words))
    }

    /// The tokens of the operand that ends before `end`, or before a `NOT` there.
    fn operand_before(&self, mut end: usize) -> Range<usize> {
        end -= usize::from(self.tokens.is(end.wrapping_sub(1), "not"));
        let (limit, mut start) = (self.tokens.inside(self.tokens.all[end].parent).start, end);
        while start > limit && !self.is_bound(start - 1) {
            start = self.tokens.all[start - 1].partner.min(start - 1);
        }
        start..end
    }

    fn operand_after(&self, operator: usize) -> Range<usize> {
        let start = operator + 1 + usize::from(self.tokens.is(operator + 1, "not"));
        let end = self.tokens.inside(self.tokens.all[operator].parent).end;
        start..self.tokens.level(start..end).find(|at| self.is_bound(*at)).unwrap_or(end)
    }

    /// The type of the column that takes the value at `place` of an insert's `count` values.
    fn inserted(&self, place: usize, count: usize) -> Option<Type> {
        let (tokens, verb) = (&self.tokens, self.tokens.verb());
        let source = tokens.find(verb..tokens.len(), &["values", "select"])?;
        let types = match tokens.find(verb..source, &["("]) {
            Some(list) => self.probe(verb, tokens.word(list + 1 + 2 * place))??,
            // A generated column would shift the others.
            None => self.probe(verb, "*")?.filter(|all| all.len() == count)?.get(place..)?,
        };
        types.first().copied()?
    }

    /// The type of a value that is compared with `operand`. SQLite's functions return times as text, but a
    /// driver's own text for a time would not be in their form.
    fn compared(&self, operand: Range<usize>) -> Option<Type> {
        let (tokens, name) = (&self.tokens, operand.start);
        let of = self.expression(operand.clone(), DEPTH_MAX)?;
        let calls = |function| {
            tokens.has(name, function) && tokens.all[name + 1].partner + 1 == operand.end
        };
        Some(if calls("date (") {
            Type::Date
        } else if calls("datetime (") {
            let argument = self.expression(tokens.inside(Some(name + 1)), DEPTH_MAX);
            argument.filter(|it| *it == Type::Timestamp).unwrap_or(Type::Timestamptz)
        } else {
            of
        })
    }

    /// The type that the surroundings of the parameter at `at` give it.
    fn context(&self, at: usize) -> Option<Type> {
        let (tokens, token) = (&self.tokens, &self.tokens.all[at]);
        let (before, after) = (at.checked_sub(1)?, at + 1);
        let touches = |words: &[&str]| tokens.is_any(before, words) || tokens.is_any(after, words);
        let type_of = |range| self.compared(range);
        if touches(&["||"]) {
            return Some(Type::Text);
        } else if touches(&["->", "->>"]) {
            return tokens.is_any(after, &["->", "->>"]).then_some(Type::Text);
        } else if touches(&ARITHMETIC) {
            // Drivers write the real 2.0 as 2, and a quotient depends on which of them is meant.
            return (!self.divides).then_some(Type::Numeric);
        } else if touches(&BITWISE) || tokens.is_any(before, &["limit", "offset"]) {
            return Some(Type::Int8);
        } else if touches(&PATTERNS) {
            return Some(Type::Text);
        }
        let operator = before - usize::from(before > 0 && tokens.has(before - 1, "is not"));
        if tokens.is_any(operator, &COMPARISONS) || tokens.is(operator, "between") {
            return type_of(self.operand_before(operator));
        } else if tokens.is(before, "and")
            && let Some(between) = self
                .operand_before(before)
                .start
                .checked_sub(1)
                .filter(|it| tokens.is(*it, "between"))
        {
            return type_of(self.operand_before(between));
        } else if tokens.is_any(after, &COMPARISONS) || tokens.is(after, "between") {
            return type_of(self.operand_after(after));
        }

        let (verb, parent) = (tokens.verb(), token.parent);
        let inserts = tokens.is_any(verb, &["insert", "replace"]);
        let Some(opener) = parent else {
            let select = self.scopes[at].filter(|it| inserts && tokens.is(*it, "select"))?;
            let items = self.list(select)?;
            return self.inserted(items.iter().position(|it| *it == (at..after))?, items.len());
        };
        let (name, closer) = (opener.checked_sub(1)?, tokens.all[opener].partner);
        if tokens.is(name, "cast") && tokens.is(after, "as") {
            return self.call(name, DEPTH_MAX);
        } else if !tokens.is_any(before, &["(", ","]) || !tokens.is_any(after, &[")", ","]) {
            return None;
        }
        let is_row = tokens.is_any(name, &["values", ","])
            && tokens.all[opener].parent.is_none()
            && self.scopes[at] == Some(verb);
        match tokens.word(name) {
            _ if tokens.is(name, "in") && !tokens.is(opener + 1, "select") => {
                type_of(self.operand_before(name))
            }
            _ if inserts && is_row => self.inserted(token.place, tokens.all[closer - 1].place + 1),
            word if is_listed(ON_TEXT, word) => Some(Type::Text),
            word if is_listed(ON_TIME, word) && closer - opener == 2 => Some(Type::Timestamptz),
            word if is_listed(CHOICES, word) && closer - opener < DEPTH_MAX => {
                self.call(name, DEPTH_MAX)
            }
            _ => None,
        }
    }

    /// The first string that is compared with times, but has a `T` where those have a space.
    pub(crate) fn misordered_time(&self) -> Option<&'s str> {
        let tokens = &self.tokens;
        let is_compared = |at: &usize| !tokens.is_any(at.wrapping_sub(1), &["(", ","]);
        let meets_times =
            |at: &usize| matches!(self.context(*at), Some(Type::Timestamp | Type::Timestamptz));
        let mut times = (0..tokens.len()).filter(|at| tokens.is_time_with_t(*at));
        times.find(|at| is_compared(at) && meets_times(at)).map(|at| tokens.word(at))
    }

    /// The type of each of the statement's `count` parameters, if its uses agree on one.
    pub(crate) fn parameters(&self, count: usize) -> Vec<Option<Type>> {
        let mut types: Vec<Option<Option<Type>>> = vec![None; count];
        for at in 0..self.tokens.len() {
            if let Some(Kind::Parameter(index)) = self.tokens.kind(at)
                && let Some(of) = self.context(at)
            {
                types[index] = Some(types[index].map_or(Some(of), |earlier| earlier?.union(of)));
            }
        }
        types.into_iter().map(Option::flatten).collect()
    }
}
