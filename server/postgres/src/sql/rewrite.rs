//! Rewrites the tokens that drivers insert by themselves, and which SQLite would misread.

use std::fmt::Write as _;

use quorate_sql::Value;
use quorate_sql::lexer::{Token, Tokens};

use crate::error::{Code, Error};
use crate::values::{Input, TYPES, Type, text_of};

/// Turns `$N` into `?N`, because SQLite would number those in the order of their appearance. Turns
/// `E'…'` and `'…'::type` into SQLite's literals.
pub(crate) fn rewrite(sql: &str) -> Result<String, Error> {
    let (mut output, mut tokens) = (String::with_capacity(sql.len()), Tokens(sql));
    loop {
        let before = tokens.0;
        let Some(token) = tokens.next() else { return Ok(output) };
        let text = &before[..before.len() - tokens.0.len()];
        match token {
            Token::Word(word) if let Some(number) = word.strip_prefix('$') => {
                if !number.parse::<u16>().is_ok_and(|it| it > 0) {
                    return Err(other_parameter(word));
                }
                if tokens.clone().next_significant() == Some(Token::Other(':')) {
                    return Err(Error::foreign(format!(
                        "write CAST({word} AS TYPE) instead of {word}::type"
                    )));
                }
                output.extend(["?", number]);
            }
            Token::Other('?' | '@' | '#') => return Err(other_parameter(text)),
            Token::Other(':') if tokens.0.starts_with(':') => {
                // SQLite refuses this, unless the statement has a fixed answer.
                output += "::";
                tokens.next();
            }
            Token::Other(':') => return Err(other_parameter(text)),
            Token::Word("E" | "e") if tokens.0.starts_with('\'') => {
                literal(&mut tokens, true, &mut output)?
            }
            Token::Quoted(_) if text.starts_with('\'') && tokens.0.starts_with(['\'', ':']) => {
                tokens.0 = before;
                literal(&mut tokens, false, &mut output)?;
            }
            _ => output += text,
        }
    }
}

fn other_parameter(text: &str) -> Error {
    let message = format!(
        "syntax error at {text:?}: on this port, parameters are $1, $2 and so on, and strings are in single quotes"
    );
    Error::new(Code::SYNTAX, message)
}

/// Rewrites the string at which `tokens` are, and its cast if it has one.
fn literal(tokens: &mut Tokens<'_>, has_escapes: bool, output: &mut String) -> Result<(), Error> {
    let (bytes, mut end) = (tokens.0.as_bytes(), 1);
    loop {
        match bytes.get(end..).unwrap_or_default() {
            [] => return Err(Error::new(Code::SYNTAX, "unterminated quoted string")),
            [b'\'', b'\'', ..] => end += 2,
            [b'\\', ..] if has_escapes => end += 2,
            [b'\'', ..] => break,
            _ => end += 1,
        }
    }
    let content = &tokens.0[1..end];
    let text = match has_escapes {
        true => text_of(&unescape(content.as_bytes(), true))?.to_owned(),
        false => content.replace("''", "'"),
    };
    tokens.0 = &tokens.0[end + 1..];
    let of = cast(tokens).unwrap_or(Type::Text);
    // Writing to a string cannot fail.
    let _ = match (Input { of, is_inferred: false }).text(&text)? {
        Value::Integer(integer) => write!(output, "({integer})"),
        Value::Real(real) if real.is_finite() => write!(output, "({real:?})"),
        Value::Real(real) => write!(output, "({}e999)", real.signum()),
        Value::Blob(bytes) => write!(output, " X'{}'", hex::encode(bytes)),
        Value::Text(text) => write!(output, "'{}'", text.replace('\'', "''")),
        Value::Null | Value::RawText(_) => unreachable!("no text is read as this"),
    };
    Ok(())
}

/// Reads `::type`, if that follows and the type is known.
fn cast(tokens: &mut Tokens<'_>) -> Option<Type> {
    let mut rest = Tokens(tokens.0.strip_prefix("::")?);
    let Token::Word(name) = rest.next()? else { return None };
    let own = TYPES.iter().find(|it| it.1.eq_ignore_ascii_case(name)).map(|it| it.2);
    let of =
        own.or_else(|| Type::of_declared(name)).filter(|it| *it != Type::Bytea || own.is_some())?;
    // The name of the type would continue, as in `timestamp with time zone`.
    let continues =
        |it: Token<'_>| ["with", "without", "precision", "varying"].iter().any(|word| it.is(word));
    if rest.0.starts_with(['[', '(']) || rest.clone().next_significant().is_some_and(continues) {
        return None;
    }
    *tokens = rest;
    Some(of)
}

/// Resolves the backslashes of a field of `COPY`, or of an `E'…'` string if `is_string`.
pub(crate) fn unescape(mut rest: &[u8], is_string: bool) -> Vec<u8> {
    /// Takes the number that up to `count` digits spell.
    fn number(rest: &mut &[u8], radix: u32, count: usize) -> u32 {
        let digits = rest.iter().take(count).map_while(|it| char::from(*it).to_digit(radix));
        let (value, length) =
            digits.fold((0, 0), |(value, length), digit| (value * radix + digit, length + 1));
        *rest = &rest[length..];
        value
    }
    let mut bytes = Vec::with_capacity(rest.len());
    while let Some(&byte) = rest.split_off_first() {
        let is_escape = byte == b'\\' || is_string && byte == b'\'';
        let before = rest;
        bytes.push(match if is_escape { rest.split_off_first() } else { None } {
            None => byte,
            Some(b'b') => 8,
            Some(b'f') => 12,
            Some(b'n') => b'\n',
            Some(b'r') => b'\r',
            Some(b't') => b'\t',
            Some(b'v') => 11,
            Some(b'0'..=b'7') => {
                rest = before;
                number(&mut rest, 8, 3).to_le_bytes()[0]
            }
            Some(b'x') if rest.first().is_some_and(u8::is_ascii_hexdigit) => {
                number(&mut rest, 16, 2).to_le_bytes()[0]
            }
            Some(letter @ (b'u' | b'U')) if is_string => {
                // A NUL stands for what is no character, and makes the text invalid.
                let found =
                    char::from_u32(number(&mut rest, 16, if *letter == b'u' { 4 } else { 8 }));
                bytes.extend(found.unwrap_or('\0').encode_utf8(&mut [0; 4]).bytes());
                continue;
            }
            Some(other) => *other,
        });
    }
    bytes
}
