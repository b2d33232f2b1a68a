//! The tokens of a statement, with whole numbers and operators, and with its nesting.

use std::ops::Range;

use quorate_sql::lexer::{Lexeme, Token as Raw, lexemes};

const OPERATORS: [&str; 10] = ["->>", "->", "||", "<=", ">=", "<>", "!=", "==", "<<", ">>"];

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Kind {
    /// A keyword or a name.
    Word,
    QuotedName,
    String,
    Blob,
    Integer,
    Real,
    /// With its index, counted from 0.
    Parameter(usize),
    Symbol,
}

#[derive(Clone, Debug)]
pub(super) struct Token {
    pub(super) kind: Kind,
    span: Range<usize>,
    /// The `(` or `CASE` that encloses it.
    pub(super) parent: Option<usize>,
    /// The other end of a `(`, `)`, `CASE` or `END`. Any other token is its own.
    pub(super) partner: usize,
    /// The number of commas before it that have the same parent.
    pub(super) place: usize,
}

pub(super) struct Tokens<'s> {
    sql: &'s str,
    pub(super) all: Vec<Token>,
}

/// The kind and the length of the token with which `rest` begins. The lexer has read a part of it as `first`.
fn classify(first: &Lexeme<'_>, rest: &str) -> (Kind, usize) {
    let bytes = rest.as_bytes();
    let digits = |from: usize| {
        from + bytes[from..].iter().take_while(|it| it.is_ascii_digit() || **it == b'_').count()
    };
    match (first.token, bytes) {
        (Raw::Quoted(_), [b'\'', ..]) => (Kind::String, first.span.len()),
        (Raw::Quoted(_), _) => (Kind::QuotedName, first.span.len()),
        (_, [b'x' | b'X', b'\'', ..]) => {
            (Kind::Blob, rest[2..].find('\'').map_or(rest.len(), |at| at + 3))
        }
        (_, [b'0', b'x' | b'X', ..]) => (Kind::Integer, first.span.len()),
        (_, [b'0'..=b'9', ..] | [b'.', b'0'..=b'9', ..]) => {
            let mut end = digits(0);
            end = if bytes.get(end) == Some(&b'.') { digits(end + 1) } else { end };
            end = match bytes[end..] {
                [b'e' | b'E', b'+' | b'-', ..] => digits(end + 2),
                [b'e' | b'E', ..] => digits(end + 1),
                _ => end,
            };
            (
                if rest[..end].replace('_', "").parse::<i64>().is_ok() {
                    Kind::Integer
                } else {
                    Kind::Real
                },
                end,
            )
        }
        (_, [b'?', ..]) if let Ok(number @ 1..) = rest[1..digits(1)].parse::<usize>() => {
            (Kind::Parameter(number - 1), digits(1))
        }
        (Raw::Word(_), _) => (Kind::Word, first.span.len()),
        _ => (
            Kind::Symbol,
            OPERATORS
                .iter()
                .find(|it| rest.starts_with(**it))
                .map_or(first.span.len(), |it| it.len()),
        ),
    }
}

impl<'s> Tokens<'s> {
    pub(super) fn new(sql: &'s str) -> Self {
        let (mut tokens, mut open, mut place) =
            (Self { sql, all: Vec::new() }, Vec::<usize>::new(), 0);
        for lexeme in lexemes(sql) {
            let (start, at) = (lexeme.span.start, tokens.len());
            if tokens.all.last().is_some_and(|last| last.span.end > start) {
                continue;
            }
            let (kind, length) = classify(&lexeme, &sql[start..]);
            tokens.all.push(Token {
                kind,
                span: start..start + length,
                parent: open.last().copied(),
                partner: at,
                place,
            });
            let closes = |opener: &mut usize| {
                tokens.is(at, if tokens.is(*opener, "(") { ")" } else { "end" })
            };
            if let Some(opener) = open.pop_if(closes) {
                tokens.all[opener].partner = at;
                (tokens.all[at].partner, tokens.all[at].parent) =
                    (opener, tokens.all[opener].parent);
                place = tokens.all[opener].place;
                tokens.all[at].place = place;
            } else if tokens.is_any(at, &["(", "case"]) {
                open.push(at);
                place = 0;
            }
            place += usize::from(tokens.is(at, ","));
        }
        tokens
    }

    pub(super) fn len(&self) -> usize {
        self.all.len()
    }

    pub(super) fn kind(&self, at: usize) -> Option<Kind> {
        self.all.get(at).map(|it| it.kind)
    }

    /// The text of a range of tokens, which is empty beyond the end.
    pub(super) fn text(&self, range: Range<usize>) -> &'s str {
        match self.all.get(range).unwrap_or_default() {
            [] => "",
            tokens => &self.sql[tokens[0].span.start..tokens[tokens.len() - 1].span.end],
        }
    }

    pub(super) fn word(&self, at: usize) -> &'s str {
        self.all.get(at).map_or("", |it| &self.sql[it.span.clone()])
    }

    /// A word, name or string without its quotes.
    pub(super) fn unquoted(&self, at: usize) -> String {
        quorate_sql::lexer::Tokens(self.word(at))
            .next_name()
            .unwrap_or_else(|| self.word(at).to_owned())
    }

    /// Whether the token is this keyword or symbol. There is none beyond either end.
    pub(super) fn is(&self, at: usize, word: &str) -> bool {
        self.word(at).eq_ignore_ascii_case(word)
    }

    pub(super) fn is_any(&self, at: usize, words: &[&str]) -> bool {
        words.iter().any(|word| self.is(at, word))
    }

    /// Whether these words, which spaces separate, begin at `at`.
    pub(super) fn has(&self, at: usize, words: &str) -> bool {
        words.split(' ').zip(at..).all(|(word, at)| self.is(at, word))
    }

    pub(super) fn is_name(&self, at: usize) -> bool {
        matches!(self.kind(at), Some(Kind::Word | Kind::QuotedName))
    }

    /// Whether the token is a string that begins like `'2026-12-31T`.
    pub(super) fn is_time_with_t(&self, at: usize) -> bool {
        let bytes = self.word(at).as_bytes();
        matches!(bytes, [b'\'', _, _, _, _, b'-', _, _, b'-', _, _, b'T', b'0'..=b'2', ..])
    }

    /// The tokens of `range` that nothing in it encloses. Of a pair, only the first is included.
    pub(super) fn level(&self, range: Range<usize>) -> impl Iterator<Item = usize> + Clone {
        let next = |at: &usize| self.all.get(*at).map(|it| it.partner.max(*at) + 1);
        std::iter::successors(Some(range.start), next).take_while(move |at| *at < range.end)
    }

    /// The first of `words` on the level of `range`.
    pub(super) fn find(&self, range: Range<usize>, words: &[&str]) -> Option<usize> {
        self.level(range).find(|at| self.is_any(*at, words))
    }

    /// The parts of `range` between `words` on its level.
    pub(super) fn split(&self, range: Range<usize>, words: &[&str]) -> Vec<Range<usize>> {
        let (mut start, end) = (range.start, range.end);
        let ends = self.level(range).filter(|at| self.is_any(*at, words)).chain([end]);
        ends.map(|end| std::mem::replace(&mut start, end + 1)..end).collect()
    }

    /// The tokens that the `(` or `CASE` at `opener` encloses, or the whole statement.
    pub(super) fn inside(&self, opener: Option<usize>) -> Range<usize> {
        opener.map_or(0..self.len(), |at| at + 1..self.all[at].partner.max(at + 1))
    }

    /// The keyword that says what the statement does, after any `WITH` clause.
    pub(super) fn verb(&self) -> usize {
        let verbs = ["select", "values", "insert", "replace", "update", "delete"];
        if self.is(0, "with") { self.find(0..self.len(), &verbs).unwrap_or(0) } else { 0 }
    }
}
