//! `bench library`: Python and Django on the client library, on PostgreSQL and on a plain file.

use std::path::PathBuf;
use std::process::Command;

use clap::Args;
use quorate_tests::{client_library, quorate};

use super::{postgresql, workload};
use crate::in_lab;

#[derive(Args)]
pub(crate) struct Options {
    /// A Python interpreter that has the packages django and psycopg
    #[arg(long, default_value = "python3")]
    python: PathBuf,
    /// Number of turns that each variant gets
    #[arg(long, default_value = "9")]
    rounds: u32,
}

pub(crate) fn run(options: &Options) {
    client_library();
    in_lab(|lab| {
        let _postgres = postgresql::Cluster::start(lab, false);
        let directory = |name: &str| lab.path_string(&format!("{name}-local"));
        let mut nodes = lab.nodes(3);
        for node in &mut nodes {
            let flag = format!("--local-reads-dir={}", directory(&node.name));
            node.flags.extend(["--local-reads=bench:root".to_owned(), flag]);
        }
        let cluster = super::quorate::Cluster::start(lab, nodes, false);
        let (owner, follower) = (cluster.owner(), cluster.follower());
        let local = format!("local-reads = {}", directory(&follower.name));
        for (name, node, extra) in
            [("owner", owner, ""), ("follower", follower, ""), ("local", follower, &local)]
        {
            let (address, data) = (node.client().expect("an address"), node.data_dir());
            let text = format!(
                "url = quorate://{address}/bench\ntoken-file = {data}/admin.token\n{extra}"
            );
            let _ = lab.file(&format!("{name}.quorate"), &text);
        }
        let _ = lab.file("setup.sql", &workload::sqlite_setup().join(";\n"));
        let script = lab.file("library.py", include_str!("library.py"));
        let mut command = Command::new(quorate());
        command.arg("run").arg(&options.python).args([script, options.rounds.to_string()]);
        assert!(command.status().expect("run Python").success());
    });
}
