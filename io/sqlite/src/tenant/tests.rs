//! The budgets belong to the process, so the tests that exhaust them use real nodes.

use std::sync::Barrier;
use std::thread;
use std::time::{Duration, Instant};

use quorate_configuration::PasswordHash;
use quorate_engine::{Reader as _, SqlLimits};

use super::*;
use crate::SqliteEngine;
use crate::testing::transaction;

fn user(name: &str) -> Option<Arc<Caller>> {
    Some(Arc::new(Caller::Password {
        user: name.to_owned(),
        hash: PasswordHash(String::new()),
        added: Default::default(),
    }))
}

#[test]
fn users_always_leave_room_for_another() {
    let tenants = ["a", "b", "c"].map(|name| Tenant::of(user(name).as_deref()));
    let mut used = 0;
    let held = tenants.map(|tenant| {
        let held = (0..).take_while(|n| tenant.may_hold(n + 1, used + n + 1, 256)).count() as u64;
        used += held;
        held
    });
    assert_eq!(held, [192, 48, 12]);
    assert!(Tenant::of(None).may_hold(256, 256, 256) && !Tenant::of(None).may_hold(1, 257, 256));
}

#[test]
fn memory_beyond_the_share_is_refused_and_the_rest_is_returned_after_the_call() {
    let tenant = Tenant::of(user("greedy").as_deref());
    let (some, limit) = (3 << 20, sql_memory_limit().cast_signed());
    run_for(user("greedy"), None, || {
        assert!(account_memory(some, true) && take_refusal().is_none());
        assert!(tenant.memory.load(Ordering::Relaxed) > 0);
        assert!(!account_memory(limit / 5 * 4, true));
        assert_eq!(take_refusal().map(|error| error.kind), Some(SqlErrorKind::Memory));

        // Each of these two would fit alone, so the second fails with a retryable error.
        let part = limit / 5;
        account_memory(part, false);
        let second =
            move || (account_memory(3 * part, true), take_refusal().map(|error| error.kind));
        let second = thread::spawn(move || run_for(user("greedy"), None, second)).join().unwrap();
        account_memory(-part, false);
        assert_eq!(second, (false, Some(SqlErrorKind::Busy)));
    });
    assert_eq!(tenant.memory.load(Ordering::Relaxed), 0);
    account_memory(-some, false);
}

#[test]
fn queries_that_ignore_their_interrupt_hold_up_only_their_own_user() {
    let dir = tempfile::TempDir::new().unwrap();
    let engine = SqliteEngine::create(&dir.path().join("copy.db")).unwrap();
    // Returns the watch of a query, and a function that runs it and then `rest` in the same call.
    let query = |name: &'static str| {
        let mut reader = engine.reader().unwrap();
        let watch = reader.watch();
        (reader.watch(), move |rest: &dyn Fn()| {
            run_for(user(name), Some(watch), || {
                let read = reader.query(&transaction(&["SELECT 1"]), &SqlLimits::default());
                rest();
                read.unwrap().1.result.map(drop).map_err(|error| error.kind)
            })
        })
    };
    let await_waiting = |watch: &StatementWatch| {
        let deadline = Instant::now() + Duration::from_secs(60);
        while !watch.is_waiting() {
            assert!(Instant::now() < deadline, "the query did not wait");
            thread::sleep(Duration::from_millis(1));
        }
    };
    // Like a long function call, a blocked thread reaches no progress handler.
    let (started, blocker) = (Barrier::new(2), Mutex::new(()));
    thread::scope(|scope| {
        let blocked = lock(&blocker);
        for _ in 0..slices::computing_max() {
            let (watch, run) = query("stuck");
            scope.spawn(|| {
                run(&|| {
                    started.wait();
                    drop(lock(&blocker));
                })
            });
            started.wait();
            watch.expire();
        }
        let [cancelled, patient] = [(); 2].map(|()| {
            let (watch, run) = query("stuck");
            let thread = scope.spawn(|| run(&|| ()));
            await_waiting(&watch);
            (watch, thread)
        });
        assert_eq!(query("other").1(&|| ()), Ok(()));
        cancelled.0.expire();
        assert_eq!(cancelled.1.join().unwrap(), Err(SqlErrorKind::Timeout));
        assert!(!patient.1.is_finished());
        drop(blocked);
        assert_eq!(patient.1.join().unwrap(), Ok(()));
    });
}
