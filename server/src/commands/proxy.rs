//! `quorate proxy`: flags and lifecycle. The handlers are in [`quorate_service::proxy`].

use std::io::Write as _;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use quorate_client::{ConnectError, Options};
use quorate_service::admission::RequestSizeArgs;
use quorate_service::listener::Tls;
use quorate_service::listener::{Listen, ListenAddress, bind_exact, raise_open_files};
use quorate_service::proxy::ProxyState;
use quorate_service::shutdown::Phase;
use quorate_service::{plaintext, postgres, proxy};
use tracing::{info, warn};

use super::logging::LogArgs;
use super::{logging, signals};
use crate::api_client::NativeTarget;
use crate::args::Target;
use crate::exit::Failure;

/// A warning is logged if no server is reachable this long after startup.
const STARTUP_CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// Arguments of `quorate proxy`.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  quorate proxy --data a                            lends the admin token of the node in a
  quorate proxy --url quorate://db1,db2 --tls       then use http://127.0.0.1:8081/db/NAME/
  quorate proxy --url quorate://db1,db2/demo --tls  demo is the default database for drivers
  quorate proxy --url quorate://db1 --tls-ca ca.pem --token-file app.token

The proxy serves POST /db/NAME/query and /db/NAME/execute, the libSQL API (/db/NAME/v1 to v3), and
GET /layout, /events, /healthz and /readyz. If a node fails, requests fail over to another node and
each write is applied exactly once. A request that times out returns 503 if it was not applied, or
504 if its outcome is unknown.

The cluster authenticates each request by its own token. With --token or --data, requests without a token
use the proxy's if they come from a process of the same Unix user. They must address the proxy by IP
address or as localhost, which prevents DNS rebinding. A user token is valid on every node; an admin
token only on its node's host.

On SIGTERM or SIGINT (Ctrl-C), /readyz fails at once. After --shutdown-delay the port closes, and
in-flight requests get up to 15 seconds to finish.")]
pub(crate) struct ProxyArgs {
    /// Listen address: HOST:PORT with an IP address, a name or an interface; :PORT for all addresses; or PORT for 127.0.0.1
    #[arg(long, env = "QUORATE_LISTEN", value_name = "ADDR", default_value = "127.0.0.1:8081")]
    listen: ListenAddress,
    /// Listen address for PostgreSQL's drivers, in the forms of --listen. They send SQLite's SQL, and a
    /// token as their password [default: off]
    #[arg(long, env = "QUORATE_POSTGRES", value_name = "ADDR")]
    postgres: Option<Listen>,
    /// Lend the proxy's token to every client that can connect: other Unix users, and other hosts if
    /// --listen is not a loopback address
    #[arg(long)]
    lend_token: bool,
    /// PEM certificate chain; enables TLS on the listen addresses
    #[arg(long, env = "QUORATE_TLS_CERT", value_name = "FILE", requires = "tls_key")]
    tls_cert: Option<PathBuf>,
    /// PEM private key for --tls-cert
    #[arg(long, env = "QUORATE_TLS_KEY", value_name = "FILE", requires = "tls_cert")]
    tls_key: Option<PathBuf>,
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    request_size: RequestSizeArgs,
    #[command(flatten)]
    log: LogArgs,
    #[command(flatten)]
    timeouts: quorate_service::timeouts::ClientTimeouts,
}

/// Runs the proxy until it receives a signal.
///
/// # Errors
/// [`Failure::Usage`] for invalid flags or a port that is in use.
pub(crate) fn run(args: &ProxyArgs, cli: &clap::Command) -> Result<(), Failure> {
    let (options, database) = client_options(args)?;
    let _logging = logging::start(&args.log)?;
    crate::args::check_variables(cli, "proxy")?;
    raise_open_files();
    quorate_system::Allocator::limit_retention();
    args.request_size.apply();
    // Single-threaded, because a request costs less than waking another thread.
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(|error| {
            Failure::Refused(format!(
                "cannot start the async I/O runtime: {error}; check the thread and open-file limits"
            ))
        })?;
    runtime.block_on(serve(args, options, database))
}

async fn serve(
    args: &ProxyArgs,
    options: Options,
    database: Option<String>,
) -> Result<(), Failure> {
    let tls = Tls::load(args.tls_cert.as_deref().zip(args.tls_key.as_deref()))?;
    let is_exposed = tls.is_none()
        && plaintext::check_listener("--listen", args.listen.first, args.target.allow_plaintext)?;
    let listener = bind_exact(&args.listen).await.map_err(|error| {
        Failure::Usage(format!(
            "the proxy cannot listen on {}: {error}. Choose another address with --listen; port 0 \
             picks a free port and prints it",
            args.listen
        ))
    })?;
    if let (Some(Listen::Addr(address)), None) = (&args.postgres, &tls)
        && plaintext::check_listener("--postgres", address.first, args.target.allow_plaintext)?
    {
        warn!(%address, "--postgres listens without TLS on a non-loopback address; tokens and data are unencrypted");
    }
    let postgres = postgres::Port::bind(args.postgres.as_ref(), tls.as_ref()).await?;
    let to: Vec<String> =
        options.servers.iter().map(|(host, port)| format!("{host}:{port}")).collect();
    let lends_token = options.token.is_some();
    let proxy = ProxyState::new(options, database, args.timeouts);
    let shutdown = proxy.shutdown.clone();
    let drain = move || {
        shutdown.advance(Phase::Announced);
        info!("shutting down after in-flight requests finish; a second signal stops immediately");
    };
    signals::StopSignals::catch()?.listen(
        drain,
        || {},
        "a second signal interrupted in-flight requests",
    );
    match proxy.remote.start_connecting().await {
        Err(error @ ConnectError::Tls { .. }) => return Err(Failure::Usage(error.to_string())),
        Err(error) => warn!(%error, "cannot connect to the cluster yet; requests will wait"),
        Ok(()) => {}
    }
    if let Some(tls) = &tls {
        tls.watch();
        let reloaded = tls.clone();
        signals::on_hangup(move || reloaded.request_reload())?;
        proxy.tls.get_or_init(|| tls.clone());
    }
    let acceptor = tls.as_ref().map(Tls::acceptor).transpose()?;
    let scheme = if tls.is_some() { "https" } else { "http" };
    let at = listener.address;
    if is_exposed {
        warn!(%at, "listening without TLS on a non-loopback address; tokens and data are unencrypted \
             unless --tls-cert and --tls-key are set");
    }
    info!(listening = %at, to = %to.join(","), lends_token, "proxy started");
    // Print the URL for callers that used port 0. A closed stdout is fine.
    let second = postgres.as_ref().map(|it| format!("\npostgresql://{}", it.address()));
    let _ = std::io::stdout()
        .write_all(format!("{scheme}://{at}{}\n", second.unwrap_or_default()).as_bytes());
    let probe = proxy.remote.clone();
    tokio::spawn(async move {
        if let Some(reason) = probe.unreachable_reason(STARTUP_CHECK_TIMEOUT).await {
            warn!(%reason, "cluster is unavailable");
        }
    });
    proxy::serve(listener, proxy, acceptor, args.lend_token, postgres).await;
    info!("proxy stopped");
    Ok(())
}

/// Returns the client options and the default database for libSQL drivers.
fn client_options(args: &ProxyArgs) -> Result<(Options, Option<String>), Failure> {
    let NativeTarget { mut options, database, shard } = NativeTarget::find(&args.target)?;
    // The admin token opens every database, so the proxy lends it only on request.
    if options.token_is_local && args.target.data.is_none() {
        (options.token, options.token_is_local) = (None, false);
    }
    if let Some(shard) = shard {
        let hint = "requests select a shard with ?shard=";
        return Err(Failure::Usage(format!(
            "--url must not name a shard: remove '/{shard}'; {hint}"
        )));
    }
    if options.timeout != Options::new(Vec::new()).timeout {
        return Err(Failure::usage(
            "--url must not set timeout-ms: each request sets its own timeout with \"timeout_ms\"",
        ));
    }
    Ok((options, database))
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::cli::{Cli, Command};

    fn args(flags: &[&str]) -> ProxyArgs {
        match Cli::parse_from([&["quorate", "proxy"], flags].concat()).command {
            Command::Proxy(args) => args,
            other => panic!("{other:?}"),
        }
    }

    fn problem(flags: &[&str]) -> String {
        match client_options(&args(flags)) {
            Err(Failure::Usage(problem)) => problem,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn url_gives_servers_and_optional_database() {
        let (options, database) = client_options(&args(&["--url", "quorate://a,b:7"])).unwrap();
        assert_eq!((options.servers.len(), database), (2, None));
        let (_, database) = client_options(&args(&["--url", "quorate://a/demo"])).unwrap();
        assert_eq!(database.as_deref(), Some("demo"));
        assert!(problem(&["--url", "quorate://a/demo/usa"]).contains("?shard="));
        assert!(problem(&["--url", "quorate://a?timeout-ms=5"]).contains("timeout_ms"));
    }

    #[test]
    fn errors_do_not_reveal_token_in_url() {
        let message = problem(&["--url", "quorate://a/x/y?token=secret"]);
        assert!(!message.contains("secret"), "{message}");
    }
}
