//! The schema, the statements and the consistency checks that all systems share.
//!
//! The tables and the TPC-B transaction are those of pgbench; see
//! <https://www.postgresql.org/docs/15/pgbench.html>.

use std::ops::RangeInclusive;

/// pgbench's scale factor, which is the number of branches.
pub(super) const SCALE: i64 = 10;
const TELLERS: i64 = 10 * SCALE;
const ACCOUNTS: i64 = 100_000 * SCALE;

/// An SQL statement. `?` stands for the next of its parameters.
pub(super) struct Statement {
    pub(super) sql: &'static str,
    pub(super) parameters: &'static [Parameter],
}

/// An integer that is drawn at random once per operation.
#[derive(Clone, Copy)]
pub(super) enum Parameter {
    Account,
    Teller,
    Branch,
    Delta,
    /// Not random: the value that the operation has read, the counter or a new id.
    Count,
}

impl Parameter {
    pub(super) const ALL: [Self; 5] =
        [Self::Account, Self::Teller, Self::Branch, Self::Delta, Self::Count];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Account => "aid",
            Self::Teller => "tid",
            Self::Branch => "bid",
            Self::Delta => "delta",
            Self::Count => "n",
        }
    }

    pub(super) fn range(self) -> RangeInclusive<i64> {
        match self {
            Self::Account => 1..=ACCOUNTS,
            Self::Teller => 1..=TELLERS,
            Self::Branch => 1..=SCALE,
            Self::Delta => -5_000..=5_000,
            Self::Count => 0..=0,
        }
    }
}

/// The parameter values of one operation.
pub(super) struct Arguments([i64; Parameter::ALL.len()]);

impl Arguments {
    pub(super) fn random() -> Self {
        Self(Parameter::ALL.map(|parameter| fastrand::i64(parameter.range())))
    }

    pub(super) fn get(&self, parameter: Parameter) -> i64 {
        self.0[parameter as usize]
    }

    pub(super) fn set_count(&mut self, count: i64) {
        self.0[Parameter::Count as usize] = count;
    }
}

const READ: Statement = Statement {
    sql: "SELECT abalance FROM pgbench_accounts WHERE aid = ?",
    parameters: &[Parameter::Account],
};

const INSERT: Statement = Statement {
    sql: "INSERT INTO events (aid, delta, mtime) VALUES (?, ?, CURRENT_TIMESTAMP)",
    parameters: &[Parameter::Account, Parameter::Delta],
};

const TPCB: [Statement; 5] = [
    Statement {
        sql: "UPDATE pgbench_accounts SET abalance = abalance + ? WHERE aid = ?",
        parameters: &[Parameter::Delta, Parameter::Account],
    },
    READ,
    Statement {
        sql: "UPDATE pgbench_tellers SET tbalance = tbalance + ? WHERE tid = ?",
        parameters: &[Parameter::Delta, Parameter::Teller],
    },
    Statement {
        sql: "UPDATE pgbench_branches SET bbalance = bbalance + ? WHERE bid = ?",
        parameters: &[Parameter::Delta, Parameter::Branch],
    },
    Statement {
        sql: "INSERT INTO pgbench_history (tid, bid, aid, delta, mtime) \
              VALUES (?, ?, ?, ?, CURRENT_TIMESTAMP)",
        parameters: &[Parameter::Teller, Parameter::Branch, Parameter::Account, Parameter::Delta],
    },
];

const TPCB_RETURNING: [Statement; 5] = [
    Statement {
        sql: "UPDATE pgbench_accounts SET abalance = abalance + ? WHERE aid = ? RETURNING *",
        parameters: TPCB[0].parameters,
    },
    READ,
    Statement {
        sql: "UPDATE pgbench_tellers SET tbalance = tbalance + ? WHERE tid = ? RETURNING *",
        parameters: TPCB[2].parameters,
    },
    Statement {
        sql: "UPDATE pgbench_branches SET bbalance = bbalance + ? WHERE bid = ? RETURNING *",
        parameters: TPCB[3].parameters,
    },
    Statement { sql: TPCB[4].sql, parameters: TPCB[4].parameters },
];

const COUNTER: [Statement; 2] = [
    Statement { sql: "SELECT n FROM counter WHERE id = 1", parameters: &[] },
    Statement { sql: "UPDATE counter SET n = ? + 1 WHERE id = 1", parameters: &[Parameter::Count] },
];

const CHILD: Statement = Statement {
    sql: "INSERT INTO children (parent, delta) VALUES (?, ?)",
    parameters: &[Parameter::Count, Parameter::Delta],
};

const FAMILY: [Statement; 4] = [
    Statement {
        sql: "INSERT INTO parents (aid) VALUES (?) RETURNING n",
        parameters: &[Parameter::Account],
    },
    CHILD,
    CHILD,
    CHILD,
];

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub(super) enum Workload {
    /// Read one account by its primary key
    Read,
    /// Insert one row
    Insert,
    /// The TPC-B transaction in one round trip
    Batch,
    /// The TPC-B transaction with one round trip per statement
    Interactive,
    /// The same with the client delay before each round trip
    Distant,
    /// The same with `RETURNING *` in each update
    Returning,
    /// Insert a parent and three children with generated ids, with the client delay
    Children,
    /// Read one counter, and write it back incremented
    Counter,
}

impl Workload {
    pub(super) fn label(self) -> &'static str {
        match self {
            Self::Read => "Point read",
            Self::Insert => "Single-row insert",
            Self::Batch => "TPC-B, one batch",
            Self::Interactive => "TPC-B, statement by statement",
            Self::Distant => "The same, distant client",
            Self::Returning => "Distant client, RETURNING *",
            Self::Children => "Distant, parent and 3 children",
            Self::Counter => "Read and write one counter",
        }
    }

    /// Whether each statement of the transaction takes a round trip.
    pub(super) fn is_interactive(self) -> bool {
        self >= Self::Interactive
    }

    /// Whether the client waits before each round trip.
    pub(super) fn is_distant(self) -> bool {
        matches!(self, Self::Distant | Self::Returning | Self::Children)
    }

    /// The statements of one operation, without `BEGIN` and `COMMIT`. Each returns or changes
    /// exactly one row.
    pub(super) fn statements(self) -> &'static [Statement] {
        match self {
            Self::Read => &[READ],
            Self::Insert => &[INSERT],
            Self::Batch | Self::Interactive | Self::Distant => &TPCB,
            Self::Returning => &TPCB_RETURNING,
            Self::Children => &FAMILY,
            Self::Counter => &COUNTER,
        }
    }
}

/// Creates and fills the counter.
pub(super) const COUNTER_SETUP: [&str; 2] =
    ["CREATE TABLE counter (id INTEGER PRIMARY KEY, n INT)", "INSERT INTO counter VALUES (1, 0)"];

/// The other tables that PostgreSQL needs in addition to those of `pgbench --initialize`.
pub(super) const POSTGRES_TABLES: &str = "\
    CREATE TABLE events (id bigserial PRIMARY KEY, aid int, delta int, mtime timestamp); \
    CREATE TABLE parents (n bigserial PRIMARY KEY, aid int); \
    CREATE TABLE children (id bigserial PRIMARY KEY, parent bigint REFERENCES parents, delta int)";

/// Statements that create and fill the same tables in SQLite.
pub(super) fn sqlite_setup() -> Vec<String> {
    const ROWS_PER_INSERT: i64 = 20_000;
    let tables = [
        "pgbench_branches (bid INTEGER PRIMARY KEY, bbalance INT, filler CHAR(88))",
        "pgbench_tellers (tid INTEGER PRIMARY KEY, bid INT, tbalance INT, filler CHAR(84))",
        "pgbench_accounts (aid INTEGER PRIMARY KEY, bid INT, abalance INT, filler CHAR(84))",
        "pgbench_history (tid INT, bid INT, aid INT, delta INT, mtime TIMESTAMP, filler CHAR(22))",
        "events (id INTEGER PRIMARY KEY, aid INT, delta INT, mtime TIMESTAMP)",
        "parents (n INTEGER PRIMARY KEY, aid INT)",
        "children (id INTEGER PRIMARY KEY, parent INT REFERENCES parents, delta INT)",
    ];
    let fill = |table: &str, first: i64, last: i64, columns: &str| {
        format!(
            "WITH RECURSIVE s(n) AS \
             (SELECT {first} UNION ALL SELECT n + 1 FROM s WHERE n < {last}) \
             INSERT INTO {table} SELECT n, {columns} FROM s"
        )
    };
    let mut statements = Vec::from(tables.map(|table| format!("CREATE TABLE {table}")));
    statements.extend(COUNTER_SETUP.map(str::to_owned));
    statements.push(fill("pgbench_branches", 1, SCALE, "0, NULL"));
    statements.push(fill("pgbench_tellers", 1, TELLERS, "(n - 1) / 10 + 1, 0, NULL"));
    // PostgreSQL pads the accounts' filler with spaces, so the rows have the same size.
    let account = format!("(n - 1) / 100000 + 1, 0, '{:84}'", "");
    statements.extend((0..ACCOUNTS / ROWS_PER_INSERT).map(|part| {
        fill("pgbench_accounts", part * ROWS_PER_INSERT + 1, (part + 1) * ROWS_PER_INSERT, &account)
    }));
    statements
}

/// A query whose result must equal [`Acknowledged::row_counts`].
pub(super) const COUNT_ROWS: &str = "\
    SELECT (SELECT count(*) FROM events), (SELECT count(*) FROM pgbench_history), n, \
    (SELECT count(*) FROM (SELECT 1 FROM children GROUP BY parent HAVING count(*) = 3) AS f) \
    FROM counter";

/// Returns [`BALANCED`] if no account is missing, and the balances of the accounts, the tellers and
/// the branches each add up to the sum of the history.
pub(super) const CHECK_BALANCES: &str = "\
    SELECT accounts, a - h, t - h, b - h FROM \
    (SELECT count(*) AS accounts, sum(abalance) AS a FROM pgbench_accounts) AS sa, \
    (SELECT sum(tbalance) AS t FROM pgbench_tellers) AS st, \
    (SELECT sum(bbalance) AS b FROM pgbench_branches) AS sb, \
    (SELECT coalesce(sum(delta), 0) AS h FROM pgbench_history) AS sh";
pub(super) const BALANCED: [i64; 4] = [ACCOUNTS, 0, 0, 0];

/// The writes that a system has acknowledged since it was loaded.
#[derive(Default)]
pub(super) struct Acknowledged {
    inserts: u64,
    transactions: u64,
    increments: u64,
    families: u64,
}

impl Acknowledged {
    pub(super) fn add(&mut self, workload: Workload, operations: u64) {
        match workload {
            Workload::Read => {}
            Workload::Insert => self.inserts += operations,
            Workload::Counter => self.increments += operations,
            Workload::Children => self.families += operations,
            _ => self.transactions += operations,
        }
    }

    pub(super) fn row_counts(&self) -> [i64; 4] {
        [self.inserts, self.transactions, self.increments, self.families].map(u64::cast_signed)
    }
}
