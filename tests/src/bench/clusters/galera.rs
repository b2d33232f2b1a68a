//! MariaDB with Galera replication.
//!
//! The servers run as the user `mysql`, which the Debian package creates. Under root, rsync drops
//! its privileges and cannot write the snapshot for a joining server.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use mysql_async::prelude::{FromRow, Queryable as _};
use mysql_async::{Conn, OptsBuilder};
use quorate_tests::{Lab, eventually};

use super::process::{Servers, ip};
use super::{Cluster, STARTUP_TIMEOUT};
use crate::block_on;
use crate::writers::{Error, INSERT, Writer};

pub(super) const PROGRAM: &str = "mariadbd";
pub(super) const PROVIDER: &str = "/usr/lib/galera/libgalera_smm.so";
/// The settings that affect performance.
pub(super) const TUNING: &str = "--innodb-flush-log-at-trx-commit=1 --skip-log-bin \
                                 --wsrep-sync-wait=0 --wsrep-slave-threads=4";
const CONNECT_TIMEOUT: Duration = Duration::from_millis(250);
const STATE: &str = "SELECT variable_value FROM information_schema.global_status \
                     WHERE variable_name = 'wsrep_local_state_comment'";

pub(super) struct Galera(Servers);

impl Galera {
    pub(super) fn start(lab: &Lab) -> Self {
        fs::set_permissions(lab.path(""), fs::Permissions::from_mode(0o755)).expect("chmod");
        let run = |program: &str, args: &str| {
            let args = Vec::from_iter(args.split_whitespace());
            let (code, output) = lab.run_program(1, Path::new(program), &args);
            assert_eq!(code, 0, "{program}: {output}");
        };
        let members = [0, 1, 2].map(ip).join(",");
        let mut servers = Servers::default();
        for server in 0..3 {
            let (dir, ip) = (lab.path(&format!("n{server}")).display().to_string(), ip(server));
            run("install", &format!("-d -o mysql -g mysql {dir}"));
            let mut args = format!("--no-defaults --user=mysql --datadir={dir}");
            if server == 0 {
                let root = "--auth-root-authentication-method=normal";
                run("mariadb-install-db", &format!("{args} --skip-test-db {root}"));
                args += " --wsrep-new-cluster";
            }
            args += &format!(
                " {TUNING} --socket={dir}/socket --pid-file={dir}/pid --bind-address={ip}
                 --skip-name-resolve --binlog-format=ROW --innodb-autoinc-lock-mode=2
                 --wsrep-on=ON --wsrep-provider={PROVIDER} --wsrep-sst-method=rsync
                 --wsrep-provider-options=gmcast.listen_addr=tcp://{ip}:4567
                 --wsrep-cluster-address=gcomm://{members}
                 --wsrep-node-address={ip} --wsrep-node-name=n{server}"
            );
            servers.start(lab, PROGRAM, &args);
            eventually("a Galera server is synced", STARTUP_TIMEOUT, || {
                match query::<String>(server, STATE) {
                    Ok(Some(state)) if state == "Synced" => Ok(()),
                    other => Err(format!("{other:?}")),
                }
            });
        }
        for sql in [
            "CREATE DATABASE bench",
            "CREATE TABLE bench.t (id BIGINT PRIMARY KEY, text VARCHAR(200)) ENGINE = InnoDB",
        ] {
            query::<String>(0, sql).expect("create the schema");
        }
        Self(servers)
    }
}

/// Connects as root, over TCP like the clients of the other systems.
async fn connect(server: usize, database: Option<&str>) -> Result<Conn, Error> {
    let options = OptsBuilder::default().ip_or_hostname(ip(server)).prefer_socket(false);
    let conn = Conn::new(options.user(Some("root")).db_name(database));
    Ok(tokio::time::timeout(CONNECT_TIMEOUT, conn).await??)
}

/// Runs `sql` on a new connection and returns the first row.
fn query<T: FromRow + Send + 'static>(server: usize, sql: &str) -> Result<Option<T>, Error> {
    block_on(async { Ok(connect(server, None).await?.query_first(sql).await?) })
}

impl Cluster for Galera {
    fn pids(&self) -> Vec<u32> {
        self.0.pids()
    }

    /// Galera has no leader, so all writes go to the first server.
    fn leader(&self) -> usize {
        0
    }

    fn writer(&self, server: usize) -> Result<Writer, Error> {
        block_on(async {
            let mut conn = connect(server, Some("bench")).await?;
            let insert = tokio::time::timeout(CONNECT_TIMEOUT, conn.prep(INSERT)).await??;
            Ok(Writer::Mysql(conn, insert))
        })
    }

    fn rows(&self, server: usize) -> Result<u64, Error> {
        Ok(query(server, "SELECT count(*) FROM bench.t")?.ok_or("no count")?)
    }

    fn kill(&mut self, server: usize) {
        self.0.kill(server);
    }
}
