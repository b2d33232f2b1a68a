//! A server whose wall clock is wrong.

use super::*;

const HOUR: i64 = 3_600;
const DAY: i64 = 24 * HOUR;

/// Nodes whose wall clocks can be moved, and the time after each row that they have stored.
struct Cluster<'a> {
    store: Store<'a>,
    nodes: Vec<Node>,
    times: Vec<String>,
}

impl<'a> Cluster<'a> {
    /// Starts one node for each of the clocks, which are this many seconds ahead.
    fn start(lab: &'a Lab, clocks: &[i64]) -> Self {
        let source = lab.file("wall_clock.c", include_str!("wall_clock.c"));
        let library = lab.path_string("wall_clock.so");
        let compiled =
            Command::new("cc").args(["-shared", "-fPIC", "-o", &library, &source]).status();
        assert!(compiled.expect("a C compiler").success());
        let store = Store { lab, url: lab.path_string("store") };
        let node = |(number, ahead): (usize, &i64)| {
            let name = format!("n{}", number + 1);
            let offset = lab.file(&format!("{name}.offset"), &ahead.to_string());
            let mut node = store.node(&name).with(["--backup-snapshot-interval", "300ms"]);
            node.launcher.push(format!("LD_PRELOAD={library}"));
            node.launcher.push(format!("WALL_CLOCK_OFFSET={offset}"));
            node
        };
        let nodes = with_database_on(lab, clocks.iter().enumerate().map(node).collect());
        Self { store, nodes, times: Vec::new() }
    }

    fn set_clock(&self, node: usize, ahead: i64) {
        let lab = self.store.lab;
        let offset = lab.path(&format!("{}.offset", self.nodes[node].name));
        fs::rename(lab.file("next.offset", &ahead.to_string()), offset).expect("renamed");
    }

    /// Inserts the next row, and waits until a periodic snapshot has it.
    fn write(&mut self) {
        let id = i64::try_from(self.times.len()).expect("few rows");
        await_insert(&self.nodes[0], id, SETTLE_TIMEOUT);
        let lsn = self.nodes[0].execute("demo", "UPDATE t SET writer = random()");
        let lsn = lsn.expect("committed")["lsn"].as_u64();
        eventually("snapshots continue", SETTLE_TIMEOUT, || {
            let timelines = self.store.timelines();
            let newest = timelines.first().and_then(|found| found["newest_snapshot_lsn"].as_u64());
            (newest >= lsn).then_some(()).ok_or(format!("{timelines:?}"))
        });
        self.times.push(now().1);
    }

    /// Restores to the time after `row`. Returns whether exactly the rows up to it are there, and
    /// whether the command warned of a clock.
    fn restore(&self, row: usize) -> (bool, bool) {
        let file = self.store.lab.path_string("restored.sqlite");
        let args = ["restore", "demo", "--output", &file, "--at", &self.times[row]];
        let output = self.store.run(&args).assert(0, &[]);
        (take_ids(&file) == (0..).take(row + 1).collect(), output.contains("clock was wrong"))
    }

    #[track_caller]
    fn assert_all_rows_restore_exactly(&self) {
        for row in 0..self.times.len() {
            assert!(self.restore(row).0, "the restore to row {row} has other rows");
        }
    }

    /// Waits until every node names the clock of `wrong`, or no clock.
    #[track_caller]
    fn await_condition(&self, wrong: Option<usize>) {
        let expected = wrong.map(|wrong| format!("the clock of {} ", self.nodes[wrong].name));
        for node in &self.nodes {
            eventually("the status shows the clocks", SETTLE_TIMEOUT, || {
                let status = node.run(&["status"]).1;
                let is_shown = match &expected {
                    Some(text) => status.contains(text),
                    None => !status.contains("CLOCK"),
                };
                is_shown.then_some(()).ok_or(status)
            });
        }
    }
}

/// Writes a row before, during and after a jump of the owner's clock, and one more.
fn write_around_a_jump(lab: &Lab, servers: usize, ahead: i64) -> Cluster<'_> {
    let mut cluster = Cluster::start(lab, &vec![0; servers]);
    cluster.write();
    let owner = owner(&cluster.nodes);
    cluster.set_clock(owner, ahead);
    cluster.write();
    cluster.set_clock(owner, 0);
    cluster.write();
    cluster.write();
    cluster
}

#[test]
fn owner_whose_clock_jumps_past_the_retention_period_prunes_nothing() {
    write_around_a_jump(&Lab::loopback(), 3, 8 * DAY).assert_all_rows_restore_exactly();
}

#[test]
fn write_under_a_clock_that_is_ahead_hides_no_later_writes() {
    let lab = Lab::loopback();
    let cluster = write_around_a_jump(&lab, 3, HOUR);
    assert_eq!([0, 2, 3].map(|row| cluster.restore(row)), [(true, false); 3]);
}

#[test]
fn snapshot_under_a_clock_that_is_behind_is_not_taken_for_an_earlier_one() {
    let lab = Lab::loopback();
    let mut cluster = Cluster::start(&lab, &[0; 3]);
    (0..3).for_each(|_| cluster.write());
    let (owner, file) = (owner(&cluster.nodes), lab.path_string("copy.sqlite"));
    cluster.set_clock(owner, -8 * DAY);
    cluster.nodes[owner].run_ok(&["backup", "demo", &file]);
    cluster.nodes[owner].run_ok(&["restore", "demo", &file, "--yes"]);
    cluster.write();
    cluster.await_condition(Some(owner));
    cluster.set_clock(owner, 0);
    cluster.await_condition(None);
    cluster.assert_all_rows_restore_exactly();
}

#[test]
fn clock_that_is_wrong_from_the_start_is_outvoted_and_reported() {
    let lab = Lab::loopback();
    let mut cluster = Cluster::start(&lab, &[0, 0, 0]);
    cluster.write();
    cluster.nodes[2].kill();
    cluster.set_clock(2, 8 * DAY);
    cluster.nodes[2].start();
    cluster.await_condition(Some(2));
    let config = lab.file(
        "owner.json",
        r#"{"clusters": {"*": {"servers": ["n1", "n2", "n3"], "owner": "n3"}}}"#,
    );
    cluster.nodes[0].run_ok(&["db", "config", "demo", "--file", &config, "--yes"]);
    eventually("n3 owns the shard", SETTLE_TIMEOUT, || {
        (owner(&cluster.nodes) == 2).then_some(()).ok_or(String::new())
    });
    (0..2).for_each(|_| cluster.write());
    await_current(&cluster.nodes[0]);
    cluster.assert_all_rows_restore_exactly();
}

#[test]
fn lone_server_goes_by_its_monotonic_clock_and_warns() {
    for ahead in [8 * DAY, -8 * DAY] {
        let lab = Lab::loopback();
        let mut cluster = write_around_a_jump(&lab, 1, ahead);
        cluster.assert_all_rows_restore_exactly();
        assert_eq!(cluster.restore(3), (true, false));
        assert!(cluster.restore(if ahead > 0 { 1 } else { 0 }).1, "the clocks disagreed");
        cluster.set_clock(0, ahead);
        cluster.write();
        cluster.await_condition(Some(0));
    }
}

#[test]
fn lone_server_that_starts_with_a_wrong_clock_prunes_nothing_and_warns() {
    let lab = Lab::loopback();
    let mut cluster = Cluster::start(&lab, &[0]);
    cluster.write();
    for ahead in [8 * DAY, 0] {
        assert_eq!(cluster.nodes[0].stop(), 0);
        cluster.set_clock(0, ahead);
        lab.start(&mut cluster.nodes);
        (0..2).for_each(|_| cluster.write());
    }
    assert_eq!(cluster.restore(0), (true, false));
    assert!(cluster.restore(4).1, "later writes carry earlier times");
}
