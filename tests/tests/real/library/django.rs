//! Django with its stock SQLite backend.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use quorate_tests::drivers::{Language, application};
use quorate_tests::{Process, await_copies_online, await_verified, eventually, under_load};
use rustix::process::Signal;
use serde_json::{Value, json};

use super::Site;

const TIMEOUT: Duration = Duration::from_secs(120);
const HOME: &str = "http://127.0.0.1:8000/";
/// The modules of Django's test suite that run unless `DJANGO_TESTS` names others.
const SAMPLE: &str =
    "basic transactions aggregation db_functions.datetime migrations.test_executor";

/// The lines that the guide adds to the pointer file.
const GUIDE_SETTINGS: &str =
    "prefer-server = *, rand\ndeterministic = stddev_*, var_*, any_value, bit_*";

fn with_example(nodes: usize) -> Site {
    let site = Site::start(nodes);
    application(Language::Python, "examples/django", &site.lab.path("blog"));
    site
}

#[test]
fn djangos_own_tests_pass() {
    let site = with_example(1);
    site.nodes[0].run_ok(&["db", "create", "other"]);
    // The tests are only in the source distribution. The lab has no network.
    let mut pip = std::process::Command::new(site.lab.path("blog/venv/bin/pip"));
    pip.args("download --quiet --no-deps --no-binary django -r blog/requirements.txt".split(' '));
    assert!(pip.current_dir(site.lab.path("")).status().unwrap().success());
    site.run(&format!(
        "echo '{GUIDE_SETTINGS}' >> app.quorate
         sed s,/demo,/other, app.quorate > other.quorate
         tar xf django-*.tar.gz --strip-components 1 --wildcards 'django-*/tests'
         PYTHONPATH=$SOURCES quorate run -- blog/venv/bin/python tests/runtests.py \
             --settings django_settings --keepdb --parallel 1 ${{DJANGO_TESTS:-{SAMPLE}}}"
    ));
}

#[test]
fn djangos_functions_on_the_server_give_its_own_results() {
    with_example(1).run(
        "echo 'prefer-server = *' >> app.quorate
         quorate run -- blog/venv/bin/python $SOURCES/django_functions.py",
    );
}

/// Stops gunicorn together with its workers, which would outlive `SIGKILL`.
struct Gunicorn(Process);

impl Drop for Gunicorn {
    fn drop(&mut self) {
        self.0.signal(Signal::TERM);
        let _ = self.0.child.wait();
    }
}

/// Creates posts and follows the redirect to each, usually to another worker, while each node is killed.
fn serve_while_each_node_is_killed(mut site: Site) {
    let run = "cd blog; DATABASE=../app.quorate exec quorate run -- venv/bin/python";
    site.run(&format!("{run} manage.py migrate"));
    let mut command =
        site.script(&format!("{run} -m gunicorn --workers 3 --preload -t 120 blog.wsgi"));
    let _gunicorn = Gunicorn(Process::spawn_logged(&mut command, &site.lab.path("gunicorn.log")));
    let (Site { nodes, lab }, served) = (&mut site, AtomicUsize::new(0));
    let config = ureq::Agent::config_builder().proxy(None).timeout_global(Some(TIMEOUT));
    let agent = config.build().new_agent();
    let home = || lab.inside(1, || agent.get(HOME).call().map_err(|error| error.to_string()));
    eventually("gunicorn serves", TIMEOUT, home);

    let post = |title: &str| agent.post(HOME).send_form([("title", title)])?.body_mut().read_json();
    let await_requests = || {
        let wanted = served.load(Ordering::Relaxed) + 60;
        eventually("requests succeed", TIMEOUT, || match served.load(Ordering::Relaxed) {
            count if count < wanted => Err(format!("{count} of {wanted}")),
            _ => Ok(()),
        });
    };
    under_load(
        3,
        |client, is_running| {
            for number in (0..).take_while(|_| is_running()) {
                let title = format!("{client}.{number}");
                let page: Value = lab.inside(1, || post(&title)).expect("no request fails");
                assert_eq!(page, json!({ "title": title }));
                served.fetch_add(1, Ordering::Relaxed);
            }
        },
        || {
            for victim in 0..nodes.len() {
                await_requests();
                nodes[victim].kill();
                await_requests();
                nodes[victim].start();
                lab.await_cluster(&*nodes);
                await_copies_online(nodes);
            }
        },
    );
    await_verified(&nodes[0], "demo");
    let (served, sql) =
        (served.into_inner(), "SELECT count(*), count(DISTINCT title) FROM blog_post");
    assert_eq!(nodes[0].query("demo", sql), Ok(vec![json!([served, served])]));
}

#[test]
fn gunicorn_serves_without_an_error_while_each_node_is_killed() {
    serve_while_each_node_is_killed(with_example(3));
}

#[test]
fn gunicorn_with_local_reads_serves_without_an_error_while_each_node_is_killed() {
    let mut site = with_example(3);
    let directory = site.lab.path_string("local");
    site.nodes[0]
        .flags
        .extend(["--local-reads=demo:root".to_owned(), format!("--local-reads-dir={directory}")]);
    site.nodes[0].restart();
    site.lab.await_cluster(&site.nodes);
    site.run("echo 'local-reads = local' >> app.quorate");
    serve_while_each_node_is_killed(site);
}
