//! Command-line definitions. The doc comments on the clap types are the `--help` text.

mod interactive;
mod membership;
mod proxy;
mod users;

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use percent_encoding::NON_ALPHANUMERIC;

use clap::{Args, Parser, Subcommand, ValueEnum};

use crate::exit;
pub(crate) use interactive::{Playground, Shell};
pub(crate) use membership::Membership;
pub(crate) use proxy::Proxy;
pub(crate) use users::{User, UserRole, UserToken};

/// Default data directory.
pub(crate) const DATA_DEFAULT: &str = "./quorate-data";

/// A self-forming, Raft-replicated SQLite cluster.
#[derive(Parser, Debug)]
#[command(
    name = "quorate",
    version,
    max_term_width = 100,
    arg_required_else_help = true,
    after_help = "Start three nodes on one machine; they discover each other and form a cluster:\n  \
        quorate start --data a\n  quorate start --data b\n  quorate start --data c\n  \
        quorate status --data a",
    after_long_help = long_help_footer()
)]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Command,
}

fn long_help_footer() -> String {
    format!(
        "Start three nodes on one machine; they discover each other and form a cluster:\n  \
         quorate start --data a\n  quorate start --data b\n  quorate start --data c\n  \
         quorate status --data a\n\n{}",
        exit::CODES
    )
}

/// The subcommands of `quorate`.
#[derive(Subcommand, Debug)]
pub(crate) enum Command {
    /// Start a node, which joins an existing cluster or bootstraps a new one
    Start(Box<Start>),
    /// Show the cluster status as seen by a running node
    Status(Status),
    /// Shut down a running node gracefully
    Stop(Stop),
    /// Remove a server, or change its role, registration or copies
    #[command(subcommand)]
    Server(Server),
    /// Create, drop, configure and list databases
    #[command(subcommand)]
    Db(Db),
    /// Manage users, passwords and tokens
    #[command(subcommand)]
    User(User),
    /// Run SQL statements through any node
    Sql(Sql),
    /// Run SQL interactively or from a script, with automatic failover
    Shell(Shell),
    /// Run a local proxy that gives HTTP and libSQL clients automatic failover
    Proxy(Proxy),
    /// Run a local demo cluster with a live writer, and kill or freeze its nodes
    Playground(Playground),
    /// Check that all copies of a database are identical, without blocking writes
    Verify(Verify),
    /// Bring a node's copies of a database up to date, or force a full sync
    Sync(Sync),
    /// Back up a database to a file, without blocking writes
    Backup(Backup),
    /// Replace the contents of a database or shard with a backup
    Restore(Restore),
    /// Resolve a SPLIT: join the other cluster, archiving databases whose names conflict
    Merge(crate::commands::merge::Merge),
    /// Force one stopped node to become a cluster of its own after permanent quorum loss
    Recover(Recover),
    /// Print a shell completion script
    #[command(after_help = "Example:\n  source <(quorate completions bash)")]
    Completions {
        /// The shell to generate the script for
        shell: clap_complete::Shell,
    },
}

/// Arguments of `quorate start`.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  quorate start --data a       try it out: nodes on this machine find each other over loopback

Across machines, create a cluster password once and copy the file to each of them:
  (umask 077; head -c 32 /dev/urandom | base64 > password)
  quorate start --password-file password --name db1 --data /srv/quorate
  quorate start --password-file password --expect 3
  quorate start --password-file password --config hazelcast.xml --db-config db-config.json
  quorate start --password-file password --http 0.0.0.0:2480 --tls-cert n1.pem --tls-key n1.key

Precedence, highest first: flag, environment variable, configuration file, default.
SIGTERM or SIGINT (Ctrl-C) starts a graceful shutdown; a second signal stops the node immediately.")]
pub(crate) struct Start {
    /// Network configuration file, in the Hazelcast format that OrientDB uses [default: none]
    #[arg(long, env = "QUORATE_CONFIG", value_name = "HAZELCAST.XML")]
    pub(crate) config: Option<PathBuf>,
    /// Defaults for databases and servers, in OrientDB's JSON format [default: none]
    #[arg(long, env = "QUORATE_DB_CONFIG", value_name = "FILE")]
    pub(crate) db_config: Option<PathBuf>,
    /// Server name, unique in the cluster [default: the previous name, or a generated one]
    #[arg(long, env = "QUORATE_NAME")]
    pub(crate) name: Option<String>,
    /// Data directory, created if missing. If root starts the node on another user's directory, the
    /// node switches to that user, who must be able to read the files named by the other flags
    #[arg(long, env = "QUORATE_DATA", value_name = "DIR", default_value = DATA_DEFAULT)]
    pub(crate) data: PathBuf,
    /// Address for node-to-node traffic and multicast [default: all interfaces with --password-file
    /// or --config, otherwise 127.0.0.1]
    #[arg(long, env = "QUORATE_BIND", value_name = "IP")]
    pub(crate) bind: Option<IpAddr>,
    /// Port for node-to-node traffic, also assumed for members listed without a port. If omitted,
    /// the node reuses its previous port or takes the next free one [default: 2434]
    #[arg(long, env = "QUORATE_PORT")]
    pub(crate) port: Option<u16>,
    /// HTTP listen address: PORT, IP:PORT or `off`. An explicit port must be free [default:
    /// 127.0.0.1:2480 or the next free port, kept across restarts]
    #[arg(long, env = "QUORATE_HTTP", value_name = "ADDR")]
    pub(crate) http: Option<Listen>,
    /// Database for libSQL drivers whose URL has no database path, such as http://HOST:PORT
    /// [default: the only database]
    #[arg(long, env = "QUORATE_DEFAULT_DATABASE", value_name = "NAME")]
    pub(crate) default_database: Option<String>,
    /// Native-protocol listen address: PORT, IP:PORT or `off` [default: 127.0.0.1:2424 or the next
    /// free port, kept across restarts]
    #[arg(long, env = "QUORATE_CLIENT", value_name = "ADDR")]
    pub(crate) client: Option<Listen>,
    /// PEM certificate chain; enables TLS on the HTTP and client ports. Reloaded when the file
    /// changes and on SIGHUP
    #[arg(long, env = "QUORATE_TLS_CERT", value_name = "FILE", requires = "tls_key")]
    pub(crate) tls_cert: Option<PathBuf>,
    /// PEM private key for --tls-cert
    #[arg(long, env = "QUORATE_TLS_KEY", value_name = "FILE", requires = "tls_cert")]
    pub(crate) tls_key: Option<PathBuf>,
    /// Nodes to join, instead of using multicast. The list may include this node, so all nodes can
    /// be started with the same one. Names that do not resolve yet are retried
    #[arg(long, env = "QUORATE_JOIN", value_name = "HOST[:PORT],...", value_delimiter = ',')]
    pub(crate) join: Vec<String>,
    /// Find nodes through a provider, instead of using multicast: `dns:NAME[:PORT]`, `srv:NAME`,
    /// `aws:region=REGION,tag-key=KEY,tag-value=VALUE` or `k8s:service-name=NAME,namespace=NS`.
    /// May be repeated
    // Parsed later, because clap's errors would repeat credentials in the value.
    #[arg(long, env = "QUORATE_DISCOVER", value_name = "PROVIDER", hide_env_values = true)]
    pub(crate) discover: Vec<String>,
    /// Cluster group name; only nodes of the same group form a cluster [default: orientdb]
    #[arg(long, env = "QUORATE_GROUP", value_name = "NAME")]
    pub(crate) group: Option<String>,
    /// A file whose first line is the cluster password, the same on every node. Without it, --config
    /// or --bind, only nodes on this machine can join
    #[arg(long, env = "QUORATE_PASSWORD_FILE", value_name = "FILE")]
    pub(crate) password_file: Option<PathBuf>,
    /// Refuse to create the first database until N servers have been members at the same time. Only
    /// the bootstrapping node's value counts, so pass it to all initial nodes [default: 0]
    #[arg(long, env = "QUORATE_EXPECT", value_name = "N")]
    pub(crate) expect: Option<u32>,
    /// Rate limit for each incoming full sync, in megabytes per second, to leave bandwidth for
    /// writes [default: unlimited]
    #[arg(long, env = "QUORATE_COPY_RATE", value_name = "MB/S",
        value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    pub(crate) copy_rate: Option<u64>,
    /// Move the contents of the data directory aside, deleting nothing, and start as a new node.
    /// Use this after a StaleDisk error
    #[arg(long)]
    pub(crate) new_identity: bool,
    #[command(flatten)]
    pub(crate) membership: Membership,
    /// Exit when this parent process exits. Used by the playground
    #[arg(long, hide = true, value_name = "PID")]
    pub(crate) ends_with: Option<u32>,
    /// Log output format
    #[arg(long, env = "QUORATE_LOG_FORMAT", value_enum, default_value_t = LogFormat::Text)]
    pub(crate) log_format: LogFormat,
    /// Log filter: a level, or `target=level,...`
    #[arg(long, env = "QUORATE_LOG", value_name = "FILTER", default_value = "info")]
    pub(crate) log: String,
}

/// Log output format.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub(crate) enum LogFormat {
    /// Human-readable text.
    Text,
    /// One JSON object per line.
    Json,
}

/// The value of `--http` or `--client`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Listen {
    /// Do not listen.
    Off,
    /// Listen on this loopback port.
    Port(u16),
    /// Listen on this address.
    Addr(SocketAddr),
}

impl std::str::FromStr for Listen {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text.eq_ignore_ascii_case("off") {
            return Ok(Self::Off);
        }
        if let Ok(port) = text.parse() {
            return Ok(Self::Port(port));
        }
        text.parse()
            .map(Self::Addr)
            .map_err(|_| "expected a port (2480), IP:PORT (0.0.0.0:2480) or off")
    }
}

/// Flags that select the node to connect to and the credentials to use.
#[derive(Args, Debug, Clone)]
pub(crate) struct Target {
    /// Data directory of a local node, from which its address and admin token are read
    #[arg(long, env = "QUORATE_DATA", value_name = "DIR", default_value = DATA_DEFAULT)]
    pub(crate) data: PathBuf,
    /// HTTP address of a node, instead of --data: http://HOST:PORT or https://HOST:PORT
    #[arg(long, env = "QUORATE_URL", value_name = "URL")]
    pub(crate) http: Option<String>,
    /// User token. Prefer the environment variable, which other local users cannot see
    #[arg(long, env = "QUORATE_TOKEN", value_name = "TOKEN", hide_env_values = true)]
    pub(crate) token: Option<String>,
    /// File containing a user token or a node's admin token [default: admin.token in --data, unless
    /// --http points to a different host or port]
    #[arg(long, env = "QUORATE_TOKEN_FILE", value_name = "FILE")]
    pub(crate) token_file: Option<PathBuf>,
    /// Authenticate as this user instead of with a token. The password is read from
    /// QUORATE_PASSWORD or prompted for
    #[arg(id = "as_user", long = "user", env = "QUORATE_USER", value_name = "NAME")]
    pub(crate) user: Option<String>,
    /// Connect with TLS, as with an https:// address
    #[arg(long, env = "QUORATE_TLS")]
    pub(crate) tls: bool,
    /// PEM file of trusted CA certificates [default: the system trust store]
    #[arg(long, env = "QUORATE_TLS_CA", value_name = "FILE")]
    pub(crate) tls_ca: Option<PathBuf>,
}

impl Target {
    /// Targets the node running on `data`, using its admin token.
    pub(crate) fn for_data_dir(data: &std::path::Path) -> Self {
        Self {
            data: data.to_owned(),
            http: None,
            token: None,
            token_file: None,
            user: None,
            tls: false,
            tls_ca: None,
        }
    }
}

/// Arguments of `quorate status`.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  quorate status                          the node in ./quorate-data
  quorate status --data /srv/quorate
  quorate status --http http://127.0.0.1:2481 --json
  quorate status --watch                  refresh every second until Ctrl-C
  quorate status --db                     owner (X) and copies (o) of each shard
  quorate status --db shop --latency      one database, plus replication latency
  quorate status --all --json

With --db, --latency or --messages, the node queries all servers and waits up to two seconds.
Servers that do not respond are listed, and their values are shown as `?`.")]
pub(crate) struct Status {
    #[command(flatten)]
    pub(crate) target: Target,
    /// Show the server table (the default if no other section is selected)
    #[arg(long)]
    pub(crate) servers: bool,
    /// Show the owner, copies, quorums and write availability of each shard, for all databases or
    /// for NAME
    #[arg(long, value_name = "NAME", num_args = 0..=1, default_missing_value = "")]
    pub(crate) db: Option<String>,
    /// Show replication latency: the time from an owner sending an entry until it is durable on
    /// each other server
    #[arg(long)]
    pub(crate) latency: bool,
    /// Show traffic between servers by message kind, including queued and dropped messages
    #[arg(long)]
    pub(crate) messages: bool,
    /// Show all sections
    #[arg(long)]
    pub(crate) all: bool,
    /// Print JSON
    #[arg(long)]
    pub(crate) json: bool,
    /// First wait until the node is running and ready for writes, for 60 seconds unless given
    #[arg(long, value_name = "SECONDS", num_args = 0..=1, default_missing_value = "60")]
    pub(crate) wait: Option<u64>,
    /// Refresh until interrupted
    #[arg(long)]
    pub(crate) watch: bool,
    /// Refresh interval for --watch, in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 1.0, requires = "watch")]
    pub(crate) interval: f64,
}

impl Status {
    /// Whether to show the server table.
    pub(crate) fn shows_servers(&self) -> bool {
        let other = self.db.is_some() || self.latency || self.messages;
        self.servers || self.all || !other
    }

    /// The request path and query string for the selected sections.
    pub(crate) fn path(&self) -> String {
        let database = self.db.as_deref().or(self.all.then_some(""));
        let name = |name| percent_encoding::utf8_percent_encode(name, NON_ALPHANUMERIC);
        let params = [
            database.map(|database| format!("db={}", name(database))),
            (self.latency || self.all).then(|| "latency=true".to_owned()),
            (self.messages || self.all).then(|| "messages=true".to_owned()),
        ];
        let params: Vec<String> = params.into_iter().flatten().collect();
        match params.is_empty() {
            true => "/status".to_owned(),
            false => format!("/status?{}", params.join("&")),
        }
    }
}

/// Arguments of `quorate stop`.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  quorate stop                       the node in ./quorate-data
  quorate stop --data /srv/quorate

The node transfers its leadership first. A dynamic server is removed from the cluster; a static
server is marked AWAY and remains a member.")]
pub(crate) struct Stop {
    #[command(flatten)]
    pub(crate) target: Target,
}

/// Subcommands of `quorate server`.
#[derive(Subcommand, Debug)]
pub(crate) enum Server {
    /// Remove a server from the cluster, leaving its data directory untouched
    #[command(after_help = "Example:\n  quorate server remove db3")]
    Remove {
        /// Server name or ID
        server: String,
        #[command(flatten)]
        target: Target,
    },
    /// Make a server a master (votes and can lead) or a replica (non-voting)
    #[command(after_help = "Example:\n  quorate server set-role db3 replica")]
    SetRole {
        /// Server name or ID
        server: String,
        /// The new role
        role: Role,
        #[command(flatten)]
        target: Target,
    },
    /// Keep a server in the cluster while it is down; it still counts towards the quorum
    #[command(after_help = "Example:\n  quorate server set-static db3")]
    SetStatic {
        /// Server name or ID
        server: String,
        #[command(flatten)]
        target: Target,
    },
    /// Pin a shard's ownership to one server; inserts fail while that server is down
    #[command(after_help = "\
Examples:
  quorate server set-owner demo db3
  quorate server set-owner world/client_usa usa
  quorate server set-owner demo --none          return to automatic ownership")]
    SetOwner {
        /// DB or DB/SHARD [default shard: main]
        database: String,
        /// Name of a master that the shard is placed on
        #[arg(required_unless_present = "none", conflicts_with = "none")]
        server: Option<String>,
        /// Remove the static owner
        #[arg(long)]
        none: bool,
        #[command(flatten)]
        target: Target,
    },
    /// Take a copy of a shard offline: it keeps replicating but cannot own the shard or serve reads
    #[command(after_help = "\
Examples:
  quorate server set-offline demo db3
  quorate server set-offline world/client_usa usa
  quorate server set-online demo db3              bring it back online

The copy stays offline, even across restarts, until it is set online. Its vote still counts.")]
    SetOffline {
        /// DB or DB/SHARD [default shard: main]
        database: String,
        /// Server name or ID
        server: String,
        #[command(flatten)]
        target: Target,
    },
    /// Bring a copy back online after `set-offline`
    #[command(after_help = "Example:\n  quorate server set-online demo db3")]
    SetOnline {
        /// DB or DB/SHARD [default shard: main]
        database: String,
        /// Server name or ID
        server: String,
        #[command(flatten)]
        target: Target,
    },
    /// Remove a server automatically when it becomes unreachable, which shrinks the quorum
    #[command(after_help = "Example:\n  quorate server set-dynamic db3")]
    SetDynamic {
        /// Server name or ID
        server: String,
        #[command(flatten)]
        target: Target,
    },
}

/// The value of `db create --foreign-keys`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub(crate) enum ForeignKeys {
    On,
    Off,
}

/// Subcommands of `quorate db`.
#[derive(Subcommand, Debug)]
pub(crate) enum Db {
    /// Create a database
    #[command(after_help = "\
Examples:
  quorate db create demo
  quorate db create world --db-config sharded-db-config.json")]
    Create {
        /// Database name: 1 to 64 letters, digits, '-' and '_'
        name: String,
        /// Shard placement and quorums, in OrientDB's JSON format
        #[arg(long, value_name = "FILE")]
        db_config: Option<PathBuf>,
        /// Whether foreign keys are enforced; turn off for migration tools that rebuild tables
        #[arg(long, value_enum, value_name = "on|off", default_value = "on", ignore_case = true)]
        foreign_keys: ForeignKeys,
        #[command(flatten)]
        target: Target,
    },
    /// Drop a database on all servers and archive its files
    #[command(after_help = "\
Example:
  quorate db drop demo

Each server moves the database's files to backup/databases in its data directory. They are kept
until the disk space is needed for another copy; delete them to free the space sooner. To undo a
drop, run `quorate db create demo`, then `quorate restore demo FILE` with the archived copy.sqlite.")]
    Drop {
        /// Database name
        name: String,
        /// Do not prompt for confirmation
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        target: Target,
    },
    /// Show or change a database's configuration and shard placement
    #[command(after_help = "\
Examples:
  quorate db config demo > demo.json            save the configuration as JSON
  quorate db config demo --file demo.json       preview the changes, confirm, and apply
  quorate db config demo --file demo.json --dry-run
  quorate db config demo --drop notes --yes     drop a shard and archive its files

Shards that are new in the file are created. Existing shards that the file omits are kept and use
the \"*\" entry; only --drop removes a shard. Each server moves a dropped shard's files to
backup/databases in its data directory and keeps them until another copy needs the disk space.")]
    Config {
        /// Database name
        name: String,
        /// New configuration, in OrientDB's JSON format
        #[arg(long, value_name = "FILE")]
        file: Option<PathBuf>,
        /// Drop this shard on all servers and archive its files. May be repeated
        #[arg(long, value_name = "SHARD")]
        drop: Vec<String>,
        /// Show the changes without applying them
        #[arg(long, conflicts_with = "yes")]
        dry_run: bool,
        /// Do not prompt for confirmation
        #[arg(long)]
        yes: bool,
        /// Print JSON: the configuration with the current placement, or the planned changes
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        target: Target,
    },
    /// List databases, their shards and the status of each copy
    List {
        /// Print JSON
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        target: Target,
    },
}

/// Arguments of `quorate sql`.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  quorate sql demo \"CREATE TABLE t (id INTEGER PRIMARY KEY, name TEXT)\"
  quorate sql demo \"INSERT INTO t (name) VALUES (?)\" --arg Ada
  quorate sql demo/client_usa \"SELECT * FROM t\" --query --json
  quorate sql demo \"CREATE INDEX by_name ON t (name)\" --timeout 600

To run several statements in one transaction, pass each as a separate argument.")]
pub(crate) struct Sql {
    /// DB or DB/SHARD [default shard: main]
    pub(crate) database: String,
    /// Statements to run as one transaction
    #[arg(required = true, value_name = "STATEMENT")]
    pub(crate) statements: Vec<String>,
    /// Value for the next `?` parameter (single statement only): `null`, a number (7, -1.5) or
    /// text. Numbers in non-canonical form (007, +7, 1.50, 1e3) are bound as text
    #[arg(long = "arg", value_name = "VALUE", allow_hyphen_values = true)]
    pub(crate) args: Vec<String>,
    /// Run as a read-only query, on the node's local copy unless the database's readQuorum is above
    /// 1
    #[arg(long)]
    pub(crate) query: bool,
    /// With --query: see every write acknowledged before the query, by any node
    #[arg(long, requires = "query")]
    pub(crate) linearizable: bool,
    /// With --query: read data at least as new as this consistency token ("token" in --json output)
    #[arg(long, value_name = "TOKEN", requires = "query", conflicts_with = "linearizable")]
    pub(crate) since: Option<String>,
    /// Time limit in seconds, including waiting. Transactions run for at most 10 seconds; a single
    /// schema change, such as indexing a large table, may run longer and blocks other writes
    #[arg(long, value_name = "SECONDS", default_value_t = 10,
        value_parser = clap::value_parser!(u64).range(1..=3600))]
    pub(crate) timeout: u64,
    /// Print JSON
    #[arg(long)]
    pub(crate) json: bool,
    #[command(flatten)]
    pub(crate) target: Target,
}

/// Arguments of `quorate verify`.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  quorate verify demo                       all shards
  quorate verify world --shard client_usa
  quorate verify demo --json --timeout 600  a large database

Each copy hashes its contents at the same entry of the shard's log. The exit code is 11 if a copy
differs or does not respond. Nothing is repaired.")]
pub(crate) struct Verify {
    /// DB or DB/SHARD
    pub(crate) database: String,
    /// Verify only this shard
    #[arg(long, value_name = "SHARD")]
    pub(crate) shard: Option<String>,
    /// Time limit per shard, in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 60)]
    pub(crate) timeout: u64,
    /// Print JSON, including the full hashes
    #[arg(long)]
    pub(crate) json: bool,
    #[command(flatten)]
    pub(crate) target: Target,
}

/// Arguments of `quorate sync`.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  quorate sync demo                        fetch missing data, even if autoDeploy is off
  quorate sync demo --full                 fetch a snapshot from another server
  quorate sync world --shard client_usa --full --force

The existing copy keeps serving until the new one is complete, and is then moved to
backup/databases in the node's data directory. A healthy copy is never replaced by one that lacks
its durable entries: with --force, the node looks for a sufficiently up-to-date donor for 30
seconds, not counting time queued behind other transfers. If there is no such donor or not enough
disk space, the existing copy is kept and the command fails with the reason.")]
pub(crate) struct Sync {
    /// DB or DB/SHARD
    pub(crate) database: String,
    /// Sync only this shard
    #[arg(long, value_name = "SHARD")]
    pub(crate) shard: Option<String>,
    /// Do a full sync even if replaying the log would be enough
    #[arg(long)]
    pub(crate) full: bool,
    /// With --full: replace the copy even if it is ONLINE and up to date
    #[arg(long, requires = "full")]
    pub(crate) force: bool,
    /// Return without waiting for the sync to finish
    #[arg(long)]
    pub(crate) no_wait: bool,
    /// Seconds to wait; the sync continues in the background after that
    #[arg(long, value_name = "SECONDS", default_value_t = 86_400)]
    pub(crate) timeout: u64,
    /// Print JSON
    #[arg(long)]
    pub(crate) json: bool,
    #[command(flatten)]
    pub(crate) target: Target,
}

/// Arguments of `quorate backup`.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  quorate backup demo demo.sqlite
  quorate backup world/client_usa usa.sqlite
  quorate backup world world.sqlite          one file per shard, such as world-main.sqlite

The backup is an ordinary SQLite database: a snapshot of the node's copy at one entry of the
shard's log. The node catches up first. If it cannot confirm that it is up to date, the command
warns that the newest writes may be missing. The node must hold a copy of every shard to back up.")]
pub(crate) struct Backup {
    /// DB (all shards) or DB/SHARD
    pub(crate) database: String,
    /// Output file, which must not exist yet
    pub(crate) file: PathBuf,
    #[command(flatten)]
    pub(crate) target: Target,
}

/// Arguments of `quorate restore`.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  quorate restore demo demo.sqlite
  quorate restore world/client_usa usa.sqlite --yes

The file can be the output of `quorate backup` or any SQLite database, and any node accepts it. It
is validated, sent to all reachable servers, and takes effect on all copies at one entry of the
shard's log: earlier writes are replaced, later writes are kept. Each node moves the previous
contents to backup/databases in its data directory.

If `quorate status` reports the shard as STUCK, take a backup and restore it. The restore moves
past the entry that cannot be applied and reports which entries are lost.")]
pub(crate) struct Restore {
    /// DB or DB/SHARD [default shard: main]
    pub(crate) database: String,
    /// SQLite database to restore; it must not be open in another program
    pub(crate) file: PathBuf,
    /// Do not prompt for confirmation
    #[arg(long)]
    pub(crate) yes: bool,
    /// Time limit in seconds, counted from the end of the upload
    #[arg(long, value_name = "SECONDS", default_value_t = 3600,
        value_parser = clap::value_parser!(u64).range(1..=86_400))]
    pub(crate) timeout: u64,
    /// Print JSON
    #[arg(long)]
    pub(crate) json: bool,
    #[command(flatten)]
    pub(crate) target: Target,
}

/// A server's role.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub(crate) enum Role {
    /// Votes, and can be coordinator or shard owner.
    Master,
    /// Replicates data but does not count towards any quorum.
    Replica,
}

/// Arguments of `quorate recover`.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  quorate recover --unsafe --data /srv/quorate                      preview what is kept and lost
  quorate recover --unsafe --data /srv/quorate --confirm 1a2b3c4d   recover

Use this only if the cluster has lost its quorum permanently. Run it on ONE stopped node, the one
with the most recent logs. Every other node of the old cluster must rejoin with an empty data
directory (or `start --new-identity`). Writes held only by the lost servers are lost.

It also recovers a server that reports DAMAGED and holds the only copy of a database; the contents
of that copy are kept.")]
pub(crate) struct Recover {
    /// Data directory of the stopped node
    #[arg(long, env = "QUORATE_DATA", value_name = "DIR", default_value = DATA_DEFAULT)]
    pub(crate) data: PathBuf,
    /// Accept that acknowledged writes may be lost
    #[arg(long = "unsafe")]
    pub(crate) accept_unsafe: bool,
    /// First eight digits of the cluster ID, as printed by a run without this flag
    #[arg(long, value_name = "CLUSTER")]
    pub(crate) confirm: Option<String>,
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn cli_definition_is_valid() {
        Cli::command().debug_assert();
    }

    #[test]
    fn listen_parses_port_address_or_off() {
        assert_eq!("off".parse(), Ok(Listen::Off));
        assert_eq!("2481".parse(), Ok(Listen::Port(2481)));
        let any = SocketAddr::from(([0, 0, 0, 0], 80));
        assert_eq!("0.0.0.0:80".parse(), Ok(Listen::Addr(any)));
        assert!("localhost".parse::<Listen>().is_err());
    }

    #[test]
    fn help_hides_token_from_environment() {
        let command = Cli::command();
        let status = command.find_subcommand("status").unwrap();
        let token = status.get_arguments().find(|arg| arg.get_id() == "token").unwrap();
        assert!(token.is_hide_env_values_set());
    }

    #[test]
    fn every_exit_code_is_documented() {
        for code in [0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 130] {
            assert!(exit::CODES.contains(&format!("\n  {code:<5}")), "{code}");
        }
    }
}
