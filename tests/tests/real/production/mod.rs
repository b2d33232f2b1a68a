//! The production page, run as written.
//!
//! Each server is a container in which the real dpkg installs the package, and a real systemd runs
//! its unit, without a journal or any other service. `nsenter` stands in for SSH, and SeaweedFS for
//! S3. The workstation and the application share a fourth host.

mod next_steps;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use quorate_tests::{
    CheckOutput as _, Lab, Process, S3_VARIABLES, SETTLE_TIMEOUT, eventually, quorate,
    start_seaweedfs, tool_path,
};

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/operations/production.md");
const MACHINE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/real/production/machine.sh");
const HOSTS: &str = "127.0.0.1 localhost\n10.77.0.2 db1\n10.77.0.3 db2\n10.77.0.4 db3\n";
/// Precedes every script on the workstation.
const PRELUDE: &str = r#"
    mount --bind hosts /etc/hosts
    PATH=$PWD/prefix/bin:$PATH
    export no_proxy='*'
    ssh() {
        nsenter --all --target "$(pgrep --parent "$(cat "${1#root@}.pid")")" \
            env -i PATH=/usr/sbin:/usr/bin sh -c "umask 022; cd /root; ${*:2}"
    }
"#;

/// A container, in a cgroup of its own for its systemd to manage.
struct Machine {
    cgroup: PathBuf,
    _process: Process,
}

impl Machine {
    fn boot(lab: &Lab, name: &str, host: usize) -> Self {
        let mounts = fs::read_to_string("/proc/mounts").expect("the mounts");
        let mount = mounts.lines().find(|line| line.contains(" cgroup2 "));
        let root = mount.and_then(|line| line.split(' ').nth(1)).expect("cgroup v2");
        let cgroup = Path::new(root).join(format!("qrt-{}-{name}", std::process::id()));
        fs::create_dir(&cgroup).expect("a cgroup");
        let unshare = lab.program_command(host, Path::new("unshare"));
        let mut command = Command::new("sh");
        command.args(["-c", r#"echo $$ > "$0/cgroup.procs" && exec "$@""#]).arg(&cgroup);
        command.arg(unshare.get_program()).args(unshare.get_args()).current_dir(lab.path(""));
        command.args(["-mpuiC", "--kill-child", "bash", MACHINE, name]);
        let process = Process::spawn_logged(&mut command, &lab.path(&format!("{name}.log")));
        let _ = lab.file(&format!("{name}.pid"), &process.child.id().to_string());
        let machine = Self { cgroup, _process: process };
        eventually("systemd has started", SETTLE_TIMEOUT, || {
            // Until then, the container may still see this machine's files and its systemd.
            fs::metadata(machine.cgroup.join("init.scope")).map_err(|error| error.to_string())?;
            run(lab, &format!("ssh {name} systemctl is-active multi-user.target")).check(0, &[])
        });
        machine
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        let _ = fs::write(self.cgroup.join("cgroup.kill"), "1");
        let remove = r#"until find "$0" -type d -delete; do sleep 0.1; done"#;
        let _ = Command::new("timeout").args(["60", "sh", "-c", remove]).arg(&self.cgroup).output();
    }
}

fn workstation(lab: &Lab, script: &str) -> Command {
    let mut shell = lab.program_command(1, Path::new("unshare"));
    shell.args(["-m", "bash", "-euxo", "pipefail", "-c", &format!("{PRELUDE}{script}")]);
    shell.env("PACKAGING", concat!(env!("CARGO_MANIFEST_DIR"), "/../packaging"));
    shell.env("BINARY", quorate()).current_dir(lab.path(""));
    shell
}

fn run(lab: &Lab, script: &str) -> (i32, String) {
    let output = workstation(lab, script).output().expect("bash runs");
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    (output.status.code().unwrap_or(-1), text)
}

/// Waits until `server` sees the three servers of the page, and no problem.
fn await_health(lab: &Lab, server: &str) {
    eventually("the status is as the checklist says", 4 * SETTLE_TIMEOUT, || {
        let expected = [&format!("node {server} ("), "quorum 2 of 3", "backup: 1 of 1"];
        let status = run(lab, &format!("ssh {server} quorate status")).check(0, &expected)?;
        let is_healthy = status.matches("ONLINE").count() == 3 && !status.contains("\n! ");
        if is_healthy { Ok(()) } else { Err(status) }
    });
}

#[test]
fn the_production_page_works_as_written() {
    let lab = Lab::bridged(4);
    let _ = lab.file("hosts", HOSTS);
    let variables = S3_VARIABLES.map(|(name, value)| format!("{name}={value}\n")).concat();
    let _ = lab.file("s3.env", &variables.replace("127.0.0.1", "10.77.0.1"));
    let _machines = [1, 2, 3].map(|number| Machine::boot(&lab, &format!("db{number}"), number + 1));
    let _store = start_seaweedfs(&lab);
    let downloads = r#"
        install -Ds "$BINARY" prefix/bin/quorate
        "$PACKAGING/debian/build.sh" prefix .
        cp "$PACKAGING/prometheus/alerts.yml" .
    "#;
    run(&lab, downloads).assert(0, &[]);

    let page = fs::read_to_string(PAGE).unwrap();
    let blocks = page.split("```").skip(1).step_by(2);
    let script: String = blocks.map(|block| block.strip_prefix("sh").expect("commands")).collect();
    run(&lab, &script).assert(0, &["restored teapot"]);

    await_health(&lab, "db3");
    let by_https = "--url https://db3:2480 --tls-ca ca.crt --token-file app.token";
    run(&lab, &format!("echo .dump | quorate shell shop {by_https}")).assert(0, &["teapot"]);
    run(&lab, "env $(cat s3.env) quorate backups verify --from s3://backups/production")
        .assert(1, &["is encrypted"]);

    let mut prometheus = workstation(&lab, r#"exec "$0" --web.listen-address 127.0.0.1:9090"#);
    prometheus.arg(tool_path("prometheus"));
    let _prometheus = Process::spawn_logged(&mut prometheus, &lab.path("prometheus.log"));
    super::prometheus::await_series(&lab, "up == 1", 3);

    next_steps::follow_those_of_exits(&lab);
    next_steps::follow_those_of_conditions(&lab);
}
