//! Draws statements, values and parameters, and compares a driver's results with plain SQLite's.
//!
//! A driver's program reads one statement from each line of a file, with its parameters after tabs. For each it
//! prints `ok` and the values of all rows, or `error`, the SQLSTATE and the message. A value is `-` for NULL, or
//! a letter and its text: `i` or `r` and a number, or `s` or `b` and bytes in hexadecimal. The code is `unsent` if the
//! driver cannot convert a parameter to the announced type.
//!
//! `QUORATE_DIFFERENTIAL_SEED` selects other statements.

use quorate_tests::Grammar;
use rusqlite::types::Value;
use rusqlite::{Connection, params_from_iter};

use super::Site;

const STATEMENTS: usize = 120;
/// The codes with which Quorate asks for a `CAST`.
const REFUSALS: [&str; 4] = ["42804", "42P18", "22P02", "22P03"];

/// `d` has the values that its columns declare. `m` has others too, and `w` is written to.
const SETUP: [&str; 9] = [
    "DROP TABLE IF EXISTS d",
    "DROP TABLE IF EXISTS m",
    "DROP TABLE IF EXISTS w",
    "CREATE TABLE d (id INTEGER PRIMARY KEY, i INTEGER, r REAL, s TEXT, b BLOB, n NUMERIC, u)",
    "CREATE TABLE m (id INTEGER PRIMARY KEY, i INTEGER, r REAL, s TEXT, b BLOB, n NUMERIC, u)",
    "CREATE TABLE w (id INTEGER PRIMARY KEY, i INTEGER, r REAL, s TEXT, b BLOB, n NUMERIC, u)",
    "INSERT INTO d VALUES (1, 7, 2.5, 'é''\\', x'00ff', 3, 7), (2, -3, 2, '12', x'', 2.25, 12), \
     (3, 0, -0.1, '', x'3132', -1, 2), (4, 9007199254740993, 1e100, 'Ab', x'5c78', 1e20, NULL), \
     (5, NULL, NULL, NULL, NULL, NULL, NULL), (6, 2, 12, '7', x'41', 12, 0)",
    "INSERT INTO m VALUES (1, 7, 2.5, 'a', x'00', 3, 1), (2, 2.5, 'x', x'41', 'b', 'n', '12'), \
     (3, 'x', x'01', 7, 7, x'02', 2.5), (4, 12, 7, '12', x'3132', 2.5, x'00')",
    "INSERT INTO w SELECT * FROM d",
];
const CONTENT: &str =
    "SELECT id, quote(i), quote(r), quote(s), quote(b), quote(n), quote(u) FROM w";

/// `@` and a letter stand for a parameter, whose value is drawn from the choice of that name.
const CHOICES: [(&str, &[&str]); 12] = [
    ("i", &["i0", "i2", "i7", "i12", "i-3", "i2147483648", "i9007199254740993", "-"]),
    ("r", &["r2.5", "r-0.1", "r2.0", "r12.0", "r1e100", "r0.30000000000000004", "-"]),
    ("s", &["s", "s3132", "s37", "s4162", "sc3a9275c", "s2531", "s322e35", "sf09f9982", "-"]),
    ("b", &["b", "b00ff", "b3132", "b5c78", "-"]),
    (
        "table",
        &["d", "d", "d", "d", "m", "(SELECT * FROM d)", "(SELECT * FROM d UNION SELECT * FROM m)"],
    ),
    (
        "number",
        &[
            "i",
            "i",
            "r",
            "r",
            "n",
            "id",
            "u",
            "2",
            "0.5",
            "CAST(@i AS INTEGER)",
            "CAST(@r AS REAL)",
            "(i + @i)",
            "(r * @r)",
            "(id - @r)",
            "(id / @i)",
            "(id / @r)",
            "((id + @r) / 2)",
            "({number} + {number})",
            "({number} / {number})",
            "-(id % 3)",
            "abs({number})",
            "length({text})",
            "coalesce(i, @i)",
            "ifnull(r, @r)",
            "max({number}, {number})",
            "round({number})",
            "(id & @i)",
            "({condition})",
            "CASE WHEN {condition} THEN {number} ELSE {number} END",
            "(SELECT max(i) FROM d WHERE r < @r)",
        ],
    ),
    (
        "text",
        &[
            "s",
            "s",
            "'x'",
            "CAST(@s AS TEXT)",
            "(s || @s)",
            "upper(@s)",
            "hex(b)",
            "typeof({value})",
            "coalesce(s, @s)",
            "substr({text}, 2)",
            "CAST(id AS TEXT)",
            "iif({condition}, {text}, {text})",
        ],
    ),
    (
        "value",
        &[
            "{number}",
            "{number}",
            "{number}",
            "{number}",
            "{text}",
            "{text}",
            "{text}",
            "b",
            "CAST(@b AS BLOB)",
            "NULL",
            "coalesce({value}, {value})",
            "json_array(id) ->> 0",
            "{parameter}",
        ],
    ),
    ("parameter", &["@i", "@r", "@s", "@b"]),
    (
        "condition",
        &[
            "i = @i",
            "i < @i",
            "@r <= r",
            "r > @i",
            "n = @r",
            "n <> @i",
            "s = @s",
            "s > @s",
            "s = @i",
            "b = @b",
            "s LIKE @s",
            "i IN (@i, @i)",
            "r BETWEEN @r AND @r",
            "i IS NOT @i",
            "length(s) = @i",
            "u = {parameter}",
            "id * 2 > @r",
            "{number} < {number}",
            "{text} = @s",
            "1",
            "1",
            "({condition} OR {condition})",
            "id IN (SELECT id FROM m WHERE s = @s)",
        ],
    ),
    ("returning", &["", "", " RETURNING *", " RETURNING id, {value}"]),
    (
        "statement",
        &[
            "SELECT {value}, {value} FROM {table} WHERE {condition} ORDER BY id, quote(i), quote(s)",
            "SELECT {value} FROM d WHERE {condition} ORDER BY id",
            "SELECT {number} AS x, {text} y FROM d ORDER BY id LIMIT 3",
            "SELECT * FROM {table} WHERE {condition} ORDER BY id, quote(i), quote(s)",
            "SELECT count(*), sum({number}), avg({number}), min({value}) FROM {table} WHERE {condition}",
            "SELECT id % 2, total(r), max({text}) FROM d GROUP BY 1 HAVING count(*) > @i ORDER BY 1",
            "WITH c AS (SELECT id, s AS i, i AS s FROM d) SELECT i, s FROM c WHERE i = @s OR s = @i ORDER BY id",
            "SELECT {value} FROM d WHERE id = 1 UNION ALL SELECT {value} FROM d WHERE id = 2",
            "INSERT INTO w (i, r, s, b, n) VALUES (@i, @r, @s, @b, @r){returning}",
            "INSERT INTO w VALUES (NULL, @i, @i, @i, @b, @i, {parameter}){returning}",
            "INSERT INTO w (id, s) VALUES (2, @s) ON CONFLICT (id) DO UPDATE SET r = @r{returning}",
            "UPDATE w SET r = {number}, s = @s WHERE id = 3 AND {condition}{returning}",
            "DELETE FROM w WHERE id > 6 AND {condition}",
        ],
    ),
];

/// The lines of the file. Statements are repeated, because drivers then change how they send them.
fn generate(seed: u64) -> Vec<String> {
    let mut grammar = Grammar::new(seed, &CHOICES);
    let mut lines = Vec::from(SETUP.map(str::to_owned));
    for _ in 0..STATEMENTS {
        let template = grammar.expand("{statement}");
        let (mut parts, mut parameters) = (template.split('@'), String::new());
        let mut sql = parts.next().unwrap_or_default().to_owned();
        for (part, number) in parts.zip(1..) {
            sql += &format!("${number}{}", &part[1..]);
            parameters += &format!("\t{{{}}}", &part[..1]);
        }
        for _ in 0..grammar.pick(&[1, 1, 2, 8]) {
            lines.push(sql.clone() + &grammar.expand(&parameters));
        }
    }
    lines.push(CONTENT.to_owned());
    lines
}

fn parse(field: &str) -> Value {
    let (kind, text) = field.split_at(1);
    let byte = |at: usize| u8::from_str_radix(&text[at..at + 2], 16).expect(field);
    let bytes = || (0..text.len()).step_by(2).map(byte).collect();
    match kind {
        "-" => Value::Null,
        "s" => Value::Text(String::from_utf8(bytes()).expect(field)),
        "b" => Value::Blob(bytes()),
        "i" if let Ok(integer) = text.parse() => Value::Integer(integer),
        _ => Value::Real(text.parse().expect(field)),
    }
}

/// A column has one type, so an integer may arrive as the equal real, and the other way round.
fn is_same(ours: &Value, plain: &Value) -> bool {
    match (ours, plain) {
        (Value::Integer(integer), Value::Real(real)) => *integer as f64 == *real,
        (Value::Real(real), Value::Integer(integer)) => {
            format!("{real:.1}") == format!("{integer}.0")
        }
        _ => ours == plain,
    }
}

fn run_plain(plain: &Connection, line: &str) -> rusqlite::Result<Vec<Value>> {
    let mut fields = line.split('\t');
    let mut statement = plain.prepare(&fields.next().unwrap_or_default().replace('$', "?"))?;
    let width = statement.column_count();
    let (mut rows, mut values) =
        (statement.query(params_from_iter(fields.map(parse)))?, Vec::new());
    while let Some(row) = rows.next()? {
        values.extend((0..width).map(|index| row.get_unwrap::<_, Value>(index)));
    }
    Ok(values)
}

/// Returns what `program` prints for each of `lines`.
pub(super) fn answers(site: &Site, port: u16, program: &str, lines: &[String]) -> Vec<String> {
    let file = site.lab.file("statements", &(lines.join("\n") + "\n"));
    let output = site.run(port, &format!("{program} {file}"));
    assert_eq!(output.lines().count(), lines.len(), "{output}");
    output.lines().map(str::to_owned).collect()
}

/// Each result is SQLite's, or the statement asks for a `CAST` and changes nothing.
pub(super) fn compare(site: &Site, port: u16, program: &str) {
    let first =
        std::env::var("QUORATE_DIFFERENTIAL_SEED").map_or(0, |it| it.parse().expect("a seed"));
    let (lines, plain) = (generate(first + u64::from(port)), Connection::open_in_memory().unwrap());
    let (mut refused, mut wrong) = (0, Vec::new());
    for (line, answer) in lines.iter().zip(answers(site, port, program, &lines)) {
        let fields = Vec::from_iter(answer.split('\t'));
        let asks_for_cast = || REFUSALS.contains(&fields[1]) && answer.contains("CAST");
        if fields[0] == "error" && (fields[1] == "unsent" || asks_for_cast()) {
            refused += 1;
            continue;
        }
        let expected = run_plain(&plain, line);
        let is_right = match (&expected, fields.split_first()) {
            (Ok(expected), Some((&"ok", values))) => {
                values.len() == expected.len()
                    && values.iter().zip(expected).all(|(ours, plain)| is_same(&parse(ours), plain))
            }
            _ => expected.is_err() && fields[0] == "error",
        };
        wrong.extend((!is_right).then(|| format!("{line}\n  {answer}\n  {expected:?}")));
    }
    println!("port {port}: {} statements, {refused} refused, {} wrong", lines.len(), wrong.len());
    assert!(wrong.is_empty(), "port {port}:\n{}", wrong.join("\n"));
    assert!(refused < lines.len() / 2, "port {port}: {refused} of {} were refused", lines.len());
}
