//! The budgets belong to the process, so the tests that exhaust them use real nodes.

use quorate_core::configuration::PasswordHash;

use super::*;

fn user(name: &str) -> Option<Arc<Caller>> {
    Some(Arc::new(Caller::Password { user: name.to_owned(), hash: PasswordHash(String::new()) }))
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
        assert_eq!(take_refusal().map(|error| error.kind), Some(SqlErrorKind::Busy));
    });
    assert_eq!(tenant.memory.load(Ordering::Relaxed), 0);
    account_memory(-some, false);
}
