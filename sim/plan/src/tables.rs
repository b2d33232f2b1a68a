//! The names of the tables that the workloads use.

/// The table into which clients insert unique keys.
pub const APPENDS: &str = "a";
/// The table of bank accounts, whose total balance is constant.
pub const BANK: &str = "b";
/// The table whose keys the engine generates. It is created with [`BANK`].
pub const GENERATED: &str = "g";
/// The table with one row, which transactions use as an optimistic lock. It is created with [`BANK`].
pub const LOCKS: &str = "o";
/// The table of registers.
pub const REGISTERS: &str = "r";
/// The table of counters, which clients increment in sessions.
pub const COUNTERS: &str = "n";
