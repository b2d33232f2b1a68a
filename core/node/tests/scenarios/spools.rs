//! Routing of requests for spooled results.

use super::*;
use quorate_node::sql::{Reply, SpoolId, SpoolOperation, SpoolRequest};

fn read_page(world: &mut World, at: usize, holder: NodeId) -> Reply {
    let operation = SpoolOperation::Read { start: 0, end: 9 };
    let request = SpoolRequest { id: SpoolId { holder, key: 7 }, operation };
    world.query(at, "demo", Op::Spool(request), Work::default())
}

#[test]
fn spool_requests_reach_their_holder_and_no_other_server() {
    let mut world = with_database(4, &Defaults::default(), &places(&["n0", "n1", "n2"]));
    world.wait(SECOND * 5, |w| online_count(w, 0, "demo") == 3);
    let holder = world.id(1);
    // Each test machine responds with its own number.
    for at in 0..4 {
        assert_eq!(read_page(&mut world, at, holder), Reply::Page(vec![1]));
    }
    world.kill(1);
    for at in [0, 3] {
        let Reply::Failed(error) = read_page(&mut world, at, holder) else { panic!("no error") };
        assert!(error.to_string().contains("holds the result is unreachable"), "{error}");
    }
}
