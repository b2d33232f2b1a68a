//! The settings of a node. Their comments are also the help of `quorate start`.

use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::builder::BoolishValueParser;
use clap::{Args, FromArgMatches as _, ValueEnum};
use quorate_config::{PublicAddress, Secret};
use quorate_node::JoinOptions;
use quorate_node::configuration;
use quorate_node::configuration::{Registration, Rejection, check_server_name};
use quorate_runtime::RESULT_BYTES_DEFAULT;

use super::backup::BackupArgs;
use super::local_reads::LocalReadArgs;
use crate::Error;
use crate::admission::RequestSizeArgs;
use crate::listener::{Listen, local_address};
use crate::timeouts::NodeTimeouts;

/// The default data directory of `quorate start`.
pub const DATA_DEFAULT: &str = "./quorate-data";
const SQL_MEMORY_MIN: u32 = 16;
const MEGABYTES: RangeInclusive<u64> = 1..=1_000_000_000;
const COPY_RATES: RangeInclusive<u64> = 1..=1_000_000;

/// The settings of a node. Begin with [`Settings::new`] or [`Settings::standalone`].
///
/// Each field is the flag of `quorate start` with the same name, and messages name that flag. A program
/// that uses `clap` can offer all of these flags with `#[command(flatten)]`.
#[derive(Args, Clone, Debug)]
#[command(about = None, long_about = None)]
#[non_exhaustive]
pub struct Settings {
    /// Data directory, created if missing. If root runs `quorate start` on another user's directory, it
    /// switches to that user, who must be able to read the files named by the other flags [default:
    /// ./quorate-data, or a temporary directory with --standalone]
    #[arg(long, env = "QUORATE_DATA", value_name = "DIR")]
    #[arg(help_heading = "Cluster")]
    pub data: Option<PathBuf>,
    /// Server name, unique in the cluster [default: the previous name, or the host name; generated
    /// on loopback or a port other than 2434]
    #[arg(long, env = "QUORATE_NAME")]
    #[arg(help_heading = "Cluster")]
    pub name: Option<String>,
    /// A file whose first line is the cluster password, the same on every node. A password
    /// in the second line is accepted too. Without this flag, --config or --bind, only nodes on this machine
    /// can join [default: the password in --config, or else one generated in ~/.quorate/password]
    #[arg(long, env = "QUORATE_PASSWORD_FILE", value_name = "FILE")]
    #[arg(help_heading = "Cluster")]
    pub password_file: Option<PathBuf>,
    /// The cluster password, instead of `password_file`. It has no flag, because other users can read a
    /// process's arguments.
    #[arg(skip)]
    pub password: Option<Secret>,
    /// Nodes to join, instead of using multicast. The list may include this node, so all nodes can
    /// be started with the same one. Names that do not resolve yet are retried
    #[arg(long, env = "QUORATE_JOIN", value_name = "HOST[:PORT],...", value_delimiter = ',')]
    #[arg(help_heading = "Cluster")]
    pub join: Vec<String>,
    /// Refuse to create the first database until N servers have been members at the same time. On
    /// a node that joins, it delays only readiness, so pass it to all initial nodes [default: a
    /// majority of the servers that --join, --discover or --config lists; with multicast, 1]
    #[arg(long, env = "QUORATE_EXPECT", value_name = "N")]
    #[arg(help_heading = "Cluster")]
    pub expect: Option<u32>,
    /// Find nodes through a provider, instead of using multicast: `dns:NAME[:PORT]`, `srv:NAME`,
    /// `aws:region=REGION,tag-key=KEY,tag-value=VALUE` or `k8s:service-name=NAME,namespace=NS`.
    /// May be repeated
    // Parsed later, because clap's errors would repeat credentials in the value.
    #[arg(long, env = "QUORATE_DISCOVER", value_name = "PROVIDER", hide_env_values = true)]
    #[arg(help_heading = "Cluster")]
    pub discover: Vec<String>,
    /// Cluster group name; only nodes of the same group form a cluster [default: quorate]
    #[arg(long, env = "QUORATE_GROUP", value_name = "NAME")]
    #[arg(help_heading = "Cluster")]
    pub group: Option<String>,
    /// Run a throwaway node for tests. It looks for no other node and admits none, takes free ports,
    /// creates the database `test` or --default-database, and prints its URLs. Without --data, its data
    /// is deleted when it stops
    #[arg(long, env = "QUORATE_STANDALONE", value_parser = BoolishValueParser::new())]
    #[arg(help_heading = "Cluster")]
    pub standalone: bool,
    /// HTTP listen address: HOST:PORT with an IP address, a name or an interface; :PORT for all IPv4
    /// and IPv6 addresses; PORT for 127.0.0.1; or `off`. An explicit port must be free [default:
    /// 127.0.0.1:2480 or the next free port, kept across restarts]
    #[arg(long, env = "QUORATE_HTTP", value_name = "ADDR")]
    #[arg(help_heading = "Ports and TLS")]
    pub http: Option<Listen>,
    /// Native-protocol listen address, in the forms of --http [default: 127.0.0.1:2424 or the next
    /// free port, kept across restarts]
    #[arg(long, env = "QUORATE_CLIENT", value_name = "ADDR")]
    #[arg(help_heading = "Ports and TLS")]
    pub client: Option<Listen>,
    /// Listen address for PostgreSQL's drivers, in the forms of --http. They send SQLite's SQL [default: off]
    #[arg(long, env = "QUORATE_POSTGRES", value_name = "ADDR")]
    #[arg(help_heading = "Ports and TLS")]
    pub postgres: Option<Listen>,
    /// PEM certificate chain; enables TLS on the ports for clients. Reloaded when the file
    /// changes and on SIGHUP
    #[arg(long, env = "QUORATE_TLS_CERT", value_name = "FILE", requires = "tls_key")]
    #[arg(help_heading = "Ports and TLS")]
    pub tls_cert: Option<PathBuf>,
    /// PEM private key for --tls-cert
    #[arg(long, env = "QUORATE_TLS_KEY", value_name = "FILE", requires = "tls_cert")]
    #[arg(help_heading = "Ports and TLS")]
    pub tls_key: Option<PathBuf>,
    /// Allow --http, --client and --postgres to listen beyond loopback without TLS. Tokens, passwords and data
    /// then cross the network unencrypted
    #[arg(long, env = "QUORATE_ALLOW_PLAINTEXT", value_parser = BoolishValueParser::new())]
    #[arg(help_heading = "Ports and TLS")]
    pub allow_plaintext: bool,
    /// IP address, name or interface for node-to-node traffic and multicast, resolved at the start
    /// [default: all interfaces with --password-file or --config, otherwise 127.0.0.1]
    #[arg(long, env = "QUORATE_BIND", value_name = "HOST", value_parser = local_address)]
    #[arg(help_heading = "Ports and TLS")]
    pub bind: Option<IpAddr>,
    /// Port for node-to-node traffic, also assumed for members listed without a port. If omitted,
    /// the node reuses its previous port or takes the next free one [default: 2434]
    #[arg(long, env = "QUORATE_PORT")]
    #[arg(help_heading = "Ports and TLS")]
    pub port: Option<u16>,
    /// Database for libSQL drivers whose URL has no database path, such as http://HOST:PORT
    /// [default: the only database]
    #[arg(long, env = "QUORATE_DEFAULT_DATABASE", value_name = "NAME")]
    #[arg(help_heading = "Ports and TLS")]
    pub default_database: Option<String>,
    #[command(flatten)]
    pub backup: BackupArgs,
    #[command(flatten)]
    pub membership: Membership,
    /// Memory for SQLite, for all databases together, in megabytes; statements that need more
    /// fail [default: 4000, or half of the available memory if that is less]
    #[arg(long, env = "QUORATE_SQL_MEMORY", value_name = "MB",
        value_parser = clap::value_parser!(u32).range(i64::from(SQL_MEMORY_MIN)..))]
    #[arg(help_heading = "Size limits")]
    pub sql_memory: Option<u32>,
    /// Maximum size of the results of one request, in megabytes. Results above 4 MiB are kept on
    /// this node's disk until the client has read them; smaller ones are always allowed
    #[arg(long, env = "QUORATE_MAX_RESULT_SIZE", value_name = "MB",
        default_value_t = RESULT_BYTES_DEFAULT / 1_000_000,
        value_parser = clap::value_parser!(u64).range(MEGABYTES))]
    #[arg(help_heading = "Size limits")]
    pub max_result_size: u64,
    /// Size limit for the changes of one transaction, in megabytes. The value at the shard's owner
    /// counts [default: 64000]
    #[arg(long, env = "QUORATE_MAX_TRANSACTION_SIZE", value_name = "MB",
        value_parser = clap::value_parser!(u64).range(MEGABYTES))]
    #[arg(help_heading = "Size limits")]
    pub max_transaction_size: Option<u64>,
    /// Rate limit for each incoming full sync, in megabytes per second, to leave bandwidth for
    /// writes [default: unlimited]
    #[arg(long, env = "QUORATE_COPY_RATE", value_name = "MB/S",
        value_parser = clap::value_parser!(u64).range(COPY_RATES))]
    #[arg(help_heading = "Size limits")]
    pub copy_rate: Option<u64>,
    #[command(flatten)]
    pub request_size: RequestSizeArgs,
    #[command(flatten)]
    pub timeouts: NodeTimeouts,
    /// Log SQL requests that take at least this many milliseconds, without their parameters and
    /// literals. 0 disables the log
    #[arg(long, env = "QUORATE_SLOW_QUERY_MS", value_name = "MS", default_value_t = 1000)]
    #[arg(help_heading = "Logging")]
    pub slow_query_ms: u64,
    #[command(flatten)]
    pub local_reads: LocalReadArgs,
    /// Defaults for databases and servers, in JSON
    #[arg(long, env = "QUORATE_DB_CONFIG", value_name = "FILE")]
    #[arg(help_heading = "Configuration files")]
    pub db_config: Option<PathBuf>,
    /// Network settings and failure timeouts in XML; see docs/reference/configuration.md
    #[arg(long, env = "QUORATE_CONFIG", value_name = "FILE")]
    #[arg(help_heading = "Configuration files")]
    pub config: Option<PathBuf>,
}

impl Settings {
    /// The defaults of `quorate start`, with the data directory `data`. No variable is read.
    #[must_use]
    pub fn new(data: impl Into<PathBuf>) -> Self {
        Self { data: Some(data.into()), ..Self::defaults() }
    }

    /// The settings of a throwaway node, as with `quorate start --standalone`.
    #[must_use]
    pub fn standalone() -> Self {
        Self { standalone: true, ..Self::defaults() }
    }

    fn defaults() -> Self {
        let command = Self::augment_args(clap::Command::new("")).mut_args(|arg| arg.env(None));
        let matches = command.no_binary_name(true).get_matches_from([""; 0]);
        Self::from_arg_matches(&matches).expect("every setting has a default")
    }

    /// The data directory, or `None` if the node gets a temporary one.
    #[must_use]
    pub fn data_dir(&self) -> Option<&Path> {
        self.data.as_deref().or((!self.standalone).then_some(Path::new(DATA_DEFAULT)))
    }

    /// Checks what the parser checks for flags, because a program sets the fields directly.
    pub(super) fn check(&self) -> Result<(), Error> {
        if self.data.as_deref() == Some(Path::new("")) {
            return Err(Error::settings("--data is empty; name a directory"));
        }
        Error::unless_within("--sql-memory", self.sql_memory, SQL_MEMORY_MIN..=u32::MAX)?;
        Error::unless_within("--max-result-size", Some(self.max_result_size), MEGABYTES)?;
        Error::unless_within("--max-transaction-size", self.max_transaction_size, MEGABYTES)?;
        Error::unless_within("--copy-rate", self.copy_rate, COPY_RATES)?;
        if self.tls_cert.is_some() != self.tls_key.is_some() {
            return Err(Error::settings("--tls-cert and --tls-key must be given together"));
        }
        match &self.password {
            Some(_) if self.password_file.is_some() => {
                return Err(Error::settings("give either a password or --password-file"));
            }
            Some(password) if password.expose().is_empty() => {
                return Err(Error::settings("the cluster password is empty"));
            }
            _ => {}
        }
        self.membership.zone.as_deref().map(parse_zone).transpose().map_err(Error::settings)?;
        self.request_size.check()?;
        self.timeouts.check()
    }
}

/// Flags that control how the node joins a cluster.
#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Membership")]
#[non_exhaustive]
pub struct Membership {
    /// The address at which other nodes reach this one, for example behind NAT [default: a local
    /// address, and the node port]
    #[arg(long, env = "QUORATE_ADVERTISE", value_name = "HOST[:PORT]", value_parser = address)]
    pub advertise: Option<PublicAddress>,
    /// The HTTP address published to clients [default: --http, with the advertised host in place of
    /// a wildcard]
    #[arg(long, env = "QUORATE_ADVERTISE_HTTP", value_name = "HOST[:PORT]", value_parser = address)]
    pub advertise_http: Option<PublicAddress>,
    /// The native-protocol address published to clients [default: --client, with the advertised
    /// host in place of a wildcard]
    #[arg(long, env = "QUORATE_ADVERTISE_CLIENT", value_name = "HOST[:PORT]", value_parser = address)]
    pub advertise_client: Option<PublicAddress>,
    /// This server's role, applied at every start. A replica does not vote, and never bootstraps a
    /// cluster [default: its current role, or the cluster's default]
    #[arg(long, env = "QUORATE_ROLE", ignore_case = true)]
    pub role: Option<Role>,
    /// The group of servers that may fail together with this one, such as a data center. Databases
    /// with `copies` spread over zones. A dot in the name becomes `_` [default: none]
    #[arg(long, env = "QUORATE_ZONE", value_name = "NAME", value_parser = parse_zone)]
    pub zone: Option<String>,
    /// How long a server may be unreachable before databases with `copies` rebuild its copies
    /// elsewhere. The coordinator's value counts, so pass it to all masters
    #[arg(long, env = "QUORATE_REPLACE_AFTER", value_name = "DURATION", default_value = "10m", value_parser = humantime::parse_duration)]
    pub replace_after: Duration,
    /// Whether this server remains a member while it is down (static) or is removed (dynamic). The
    /// first server sets the cluster's default [default: the cluster's default, initially static]
    #[arg(long, env = "QUORATE_NEW_NODE_STRATEGY", value_name = "STRATEGY", ignore_case = true)]
    pub new_node_strategy: Option<Strategy>,
    /// Never archive a database in order to join a cluster that has one of the same name; report a
    /// SPLIT and wait for `quorate merge` instead
    #[arg(long, env = "QUORATE_NO_AUTO_ARCHIVE", value_parser = BoolishValueParser::new())]
    pub no_auto_archive: bool,
}

/// A server's role.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Role {
    Master,
    Replica,
}

/// How the cluster treats a server that stops or becomes unreachable.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum Strategy {
    Static,
    Dynamic,
}

/// Parses the name of a zone. It is empty for none, as the Helm chart passes it for a pod without one.
pub fn parse_zone(text: &str) -> Result<String, Rejection> {
    // A zone's name has the same form as a server's, but a Kubernetes label may also have dots.
    let name = text.replace('.', "_");
    if name.is_empty() || check_server_name(&name).is_ok() {
        return Ok(name);
    }
    Err(Rejection::BadZoneName { name: format!("{text:.80}") })
}

fn address(text: &str) -> Result<PublicAddress, &'static str> {
    PublicAddress::parse(text).ok_or("expected HOST, HOST:PORT or [IPV6]:PORT")
}

impl Membership {
    pub(super) fn join_options(&self) -> JoinOptions {
        let role = self.role.map(|role| match role {
            Role::Master => configuration::Role::Master,
            Role::Replica => configuration::Role::Replica,
        });
        let registration = self.new_node_strategy.map(|strategy| match strategy {
            Strategy::Static => Registration::Static,
            Strategy::Dynamic => Registration::Dynamic,
        });
        JoinOptions {
            auto_archive: !self.no_auto_archive,
            role,
            registration,
            zone: self
                .zone
                .as_deref()
                .and_then(|zone| parse_zone(zone).ok())
                .filter(|zone| !zone.is_empty()),
        }
    }
}
