//! No budget refuses memory inside a callback. The statement fails once the callback has returned.

use std::sync::mpsc;

use super::*;
use crate::ffi::memory;
use crate::ffi::preupdate::ObservedConnection;
use crate::tenant;

const MEGABYTE: u64 = 1_000_000;

/// Whether a query can allocate `bytes` on `conn`.
fn can_allocate(conn: &rusqlite::Connection, bytes: u64) -> bool {
    conn.query_row("SELECT length(randomblob(?))", [bytes.cast_signed()], |_| Ok(())).is_ok()
}

#[test]
fn preupdate_hook_is_granted_memory_beyond_the_budget() {
    let (other, (sender, seen)) = (open_plain(":memory:"), mpsc::channel());
    let conn = ObservedConnection::new(open_plain(":memory:"), move |row| {
        let before = (memory::is_overdrawn(), row.new_value(0).is_ok());
        let granted = can_allocate(&other, 4 * MEGABYTE);
        sender.send((before, granted, (memory::is_overdrawn(), row.new_value(0).is_ok()))).unwrap();
    });
    conn.execute_batch("CREATE TABLE t(a)").unwrap();
    memory::limited(MEGABYTE, || {
        conn.execute_batch("INSERT INTO t VALUES(1), (2)").unwrap();
        assert!(!memory::is_overdrawn() && !can_allocate(&conn, 4 * MEGABYTE));
    });
    assert_eq!(Vec::from_iter(seen.try_iter()), [((false, true), true, (true, false)); 2]);
}

#[test]
fn callback_is_granted_memory_beyond_the_share_of_its_user() {
    let conn = open_plain(":memory:");
    let caller = quorate_configuration::Caller::Password {
        added: Default::default(),
        user: "overdrawn".to_owned(),
        hash: quorate_configuration::PasswordHash(String::new()),
    };
    // This uses up the user's share, and leaves a quarter of the node's budget to other tests.
    let share = (tenant::sql_memory_limit() / 4 * 3).cast_signed();
    tenant::run_for(Some(caller.into()), None, || {
        tenant::account_memory(share, false);
        let results = memory::limited(100 * MEGABYTE, || {
            let outside = (can_allocate(&conn, 3 * MEGABYTE), tenant::take_refusal().is_some());
            let inside = || (can_allocate(&conn, 3 * MEGABYTE), memory::is_overdrawn());
            (outside, memory::callback(inside), tenant::take_refusal().map(|error| error.kind))
        });
        tenant::account_memory(-share, false);
        assert_eq!(results, ((false, true), (true, true), Some(SqlErrorKind::Memory)));
    });
}

#[test]
fn statement_fails_after_its_hook_has_exceeded_the_budget() {
    let mut copies = Copies::with(&["CREATE TABLE t(a, b)", "INSERT INTO t VALUES(1, 1)"]);
    copies.run(&["INSERT INTO t VALUES(2, randomblob(2500000))"]);
    copies.limits.memory_bytes = 2 * MEGABYTE;
    // Only the hook reads the large value.
    let delete = "DELETE FROM t WHERE a > 0";
    copies.rejects(&[delete], Memory, "while capturing");

    copies.owner.begin(&copies.limits).unwrap();
    let mut step = |sql| copies.owner.step(&transaction(&[sql])).unwrap().outcome.result;
    step("INSERT INTO t VALUES(3, 3)").unwrap();
    assert_kind(&step(delete).unwrap_err(), Memory, "while capturing");
    step("DELETE FROM t WHERE rowid = 1").unwrap();
    let effects = copies.owner.finish().unwrap().effects;
    copies.replicate(effects);
    assert_eq!(query(&copies.follower, "SELECT a FROM t"), [[int(2)], [int(3)]]);
    copies.finish();
}

/// The callback would be granted the memory, whatever its size.
#[test]
fn zeroblob_is_refused_before_a_callback_reads_it() {
    let (sender, seen) = mpsc::channel();
    let conn = ObservedConnection::new(open_plain(":memory:"), move |_| sender.send(()).unwrap());
    conn.execute_batch("CREATE TABLE t(a); INSERT INTO t VALUES(1)").unwrap();
    let called = |_: &mut rusqlite::functions::Context<'_>| Ok(true);
    conn.create_scalar_function("called", 1, Default::default(), called).unwrap();
    assert_eq!(seen.try_iter().count(), 1);
    for sql in [
        "INSERT INTO t VALUES(zeroblob(4000000))",
        "UPDATE t SET a = zeroblob(4000000)",
        "SELECT called(zeroblob(4000000))",
    ] {
        let error = memory::limited(MEGABYTE, || conn.execute_batch(sql)).unwrap_err();
        assert_eq!(error.sqlite_error_code(), Some(rusqlite::ErrorCode::OutOfMemory), "{sql}");
    }
    assert_eq!(seen.try_iter().count(), 0);
}
