//! Arguments of `quorate proxy`, which runs on application hosts.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::Args;

use super::LogFormat;

/// Arguments of `quorate proxy`.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  quorate proxy --data a                           a cluster on this machine; no token needed
  quorate proxy --to quorate://db1,db2             then use http://127.0.0.1:8081/db/NAME/
  quorate proxy --to quorate://db1,db2/demo        demo is the default database for drivers
  quorate proxy --to quorate://db1 --tls-ca ca.pem --token-file app.token

The proxy serves POST /db/NAME/query and /db/NAME/execute, the libSQL API (/db/NAME/v1 to v3), and
GET /layout, /events, /healthz and /readyz. If a node fails, requests fail over to another node and
each write is applied exactly once. A request that times out returns 503 if it was not applied, or
504 if its outcome is unknown.

The cluster authenticates each request by its own token. With --token, requests without a token use
the proxy's, so any client that can connect gets its permissions. Such requests must address the
proxy by IP address or as localhost, which prevents DNS rebinding. A user token is valid on every
node; an admin token only on its node's host.

On SIGTERM or SIGINT (Ctrl-C), in-flight requests get up to 15 seconds to finish.")]
pub(crate) struct Proxy {
    /// Cluster URL listing one or more servers: `quorate://HOST[:PORT],HOST[/DB][?key=value]`.
    /// Keys: strategy, data-center, reading, tls, tls-ca
    #[arg(long, env = "QUORATE_TO", value_name = "URL", hide_env_values = true)]
    #[arg(required_unless_present = "data")]
    pub(crate) to: Option<String>,
    /// The data directory of a running node on this machine, instead of --to. Unless a token is
    /// given, requests without one use the node's admin token
    #[arg(long, value_name = "DIR", conflicts_with = "to")]
    pub(crate) data: Option<PathBuf>,
    /// Listen address: IP:PORT
    #[arg(long, env = "QUORATE_LISTEN", value_name = "ADDR", default_value = "127.0.0.1:8081")]
    pub(crate) listen: SocketAddr,
    /// User token for requests that carry none. Prefer the environment variable, which other local
    /// users cannot see
    #[arg(long, env = "QUORATE_TOKEN", value_name = "TOKEN", hide_env_values = true)]
    pub(crate) token: Option<String>,
    /// File containing the token, instead of --token
    #[arg(long, env = "QUORATE_TOKEN_FILE", value_name = "FILE")]
    pub(crate) token_file: Option<PathBuf>,
    /// Also use the proxy's token for remote clients, when --listen is not a loopback address
    #[arg(long)]
    pub(crate) lend_token: bool,
    /// Connect to the cluster with TLS, trusting the CA certificates in this PEM file
    #[arg(long, env = "QUORATE_TLS_CA", value_name = "FILE")]
    pub(crate) tls_ca: Option<PathBuf>,
    /// PEM certificate chain; enables TLS on the listen address
    #[arg(long, env = "QUORATE_TLS_CERT", value_name = "FILE", requires = "tls_key")]
    pub(crate) tls_cert: Option<PathBuf>,
    /// PEM private key for --tls-cert
    #[arg(long, env = "QUORATE_TLS_KEY", value_name = "FILE", requires = "tls_cert")]
    pub(crate) tls_key: Option<PathBuf>,
    /// Log output format
    #[arg(long, env = "QUORATE_LOG_FORMAT", value_enum, default_value_t = LogFormat::Text)]
    pub(crate) log_format: LogFormat,
    /// Log filter: a level, or `target=level,...`
    #[arg(long, env = "QUORATE_LOG", value_name = "FILTER", default_value = "info")]
    pub(crate) log: String,
}
