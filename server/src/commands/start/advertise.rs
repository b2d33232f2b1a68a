//! The addresses that a node advertises when others cannot reach the ones it listens on.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use quorate_io::config::PublicAddress;
use quorate_io::net;
use quorate_io::runtime::Handle;
use tracing::{info, warn};

use super::Start;
use crate::exit::Failure;
use crate::listener::Listen;

/// The interval between attempts to resolve a name for the first time.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// A name that does not resolve is logged once per this many attempts.
const ATTEMPTS_PER_WARNING: u64 = 30;
/// The interval between later lookups. Just after a restart, DNS may still return an old address.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);

/// One `HOST[:PORT]` to advertise, with the setting that it came from.
#[derive(Clone, Debug)]
struct Endpoint {
    /// The flag or XML element, for messages.
    setting: &'static str,
    address: PublicAddress,
    allows_loopback: bool,
    resolved: Option<IpAddr>,
}

impl Endpoint {
    /// Looks up the host. Prefers the current address, then the address family of `bind`.
    async fn resolve(&mut self, bind: IpAddr) -> Result<(), String> {
        let addresses = self.address.lookup().await.map_err(|error| error.to_string())?;
        let ipv6_only = bind.is_ipv6() && !bind.is_unspecified();
        let usable = addresses.into_iter().filter(|ip| self.is_usable(*ip));
        let best = usable.min_by_key(|ip| (Some(*ip) != self.resolved, ip.is_ipv6() != ipv6_only));
        let ip =
            best.ok_or("the name has no address that other hosts can reach; check /etc/hosts")?;
        if self.resolved.replace(ip) != Some(ip) {
            info!(setting = self.setting, host = self.address.host, %ip, "advertising address");
        }
        Ok(())
    }

    fn is_usable(&self, ip: IpAddr) -> bool {
        !ip.is_unspecified() && (self.allows_loopback || !ip.is_loopback())
    }
}

/// The advertised node, HTTP and client addresses.
#[derive(Clone, Debug)]
pub(super) struct Advertise {
    bind: IpAddr,
    node: Option<Endpoint>,
    http: Option<Endpoint>,
    client: Option<Endpoint>,
}

impl Advertise {
    /// Validates the flags. `from_file` is `<public-address>`, and `bind` the node port's address.
    pub(super) fn new(
        args: &Start,
        from_file: Option<&PublicAddress>,
        bind: IpAddr,
    ) -> Result<Self, Failure> {
        let flags = &args.membership;
        let endpoint = |setting, address: Option<&PublicAddress>, allows_loopback| {
            Some(Endpoint { setting, address: address?.clone(), allows_loopback, resolved: None })
        };
        let mut advertise = Self {
            bind,
            node: endpoint("--advertise", flags.advertise.as_ref(), bind.is_loopback())
                .or_else(|| endpoint("<public-address>", from_file, bind.is_loopback())),
            // A container's ports are often published on the loopback address of its host.
            http: endpoint("--advertise-http", flags.advertise_http.as_ref(), true),
            client: endpoint("--advertise-client", flags.advertise_client.as_ref(), true),
        };
        for (endpoint, flag, listen) in
            [(&advertise.http, "--http", &args.http), (&advertise.client, "--client", &args.client)]
        {
            let Some(Endpoint { setting, .. }) = endpoint else { continue };
            match listen {
                Some(Listen::Off) => {
                    return Err(Failure::Usage(format!("{setting} conflicts with `{flag} off`")));
                }
                Some(Listen::Addr(_)) => {}
                Some(Listen::Port(_)) | None => warn!(
                    "{setting} is set, but the port listens on 127.0.0.1 only; unless a local \
                     proxy forwards to it, add `{flag} :PORT`"
                ),
            }
        }
        for endpoint in advertise.endpoints() {
            if endpoint.address.host.parse().is_ok_and(|ip| !endpoint.is_usable(ip)) {
                return Err(Failure::Usage(format!(
                    "{} {}: other hosts cannot connect to this address; specify one that they can \
                     reach",
                    endpoint.setting, endpoint.address.host
                )));
            }
        }
        Ok(advertise)
    }

    fn endpoints(&mut self) -> impl Iterator<Item = &mut Endpoint> {
        [&mut self.node, &mut self.http, &mut self.client].into_iter().flatten()
    }

    /// Waits until every name resolves, so that the node never joins with a wrong address.
    ///
    /// # Errors
    /// The node is `confined` to loopback for lack of a password, but advertises another address.
    pub(super) async fn resolve(&mut self, confined: bool) -> Result<(), Failure> {
        let bind = self.bind;
        for endpoint in self.endpoints() {
            let mut attempts = 0_u64;
            while let Err(error) = endpoint.resolve(bind).await {
                if attempts.is_multiple_of(ATTEMPTS_PER_WARNING) {
                    let (setting, host) = (endpoint.setting, &endpoint.address.host);
                    warn!(setting, host, error, "advertised name does not resolve yet; retrying");
                }
                attempts += 1;
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
        match self.node().filter(|node| confined && !node.ip.is_loopback()) {
            Some(node) => Err(Failure::Usage(format!(
                "--advertise {}: without --password-file the node listens on 127.0.0.1 only. \
                 The node was not started; add --password-file",
                node.ip
            ))),
            None => Ok(()),
        }
    }

    pub(super) fn node(&self) -> Option<net::PublicAddress> {
        let node = self.node.as_ref()?;
        Some(net::PublicAddress { ip: node.resolved?, port: node.address.port })
    }

    /// The address to publish for HTTP, given the one it listens on.
    pub(super) fn http(&self, listening: Option<SocketAddr>) -> Option<SocketAddr> {
        self.published(self.http.as_ref(), listening?)
    }

    /// The address to publish for the client port, given the one it listens on.
    pub(super) fn client(&self, listening: Option<SocketAddr>) -> Option<SocketAddr> {
        self.published(self.client.as_ref(), listening?)
    }

    fn published(&self, endpoint: Option<&Endpoint>, listening: SocketAddr) -> Option<SocketAddr> {
        match endpoint {
            Some(e) => {
                Some(SocketAddr::new(e.resolved?, e.address.port.unwrap_or(listening.port())))
            }
            None => (!listening.ip().is_loopback() || self.bind.is_loopback()).then_some(listening),
        }
    }

    /// Follows changes of the names until the node stops. A failed lookup keeps the last address.
    pub(super) async fn refresh(
        mut self,
        handle: Handle,
        http: Option<SocketAddr>,
        client: Option<SocketAddr>,
    ) {
        let bind = self.bind;
        if self.endpoints().all(|endpoint| endpoint.address.host.parse::<IpAddr>().is_ok()) {
            return;
        }
        loop {
            tokio::time::sleep(REFRESH_INTERVAL).await;
            for endpoint in self.endpoints() {
                let _ = endpoint.resolve(bind).await;
            }
            handle
                .advertise(self.node().map(|node| node.ip), self.http(http), self.client(client))
                .await;
        }
    }
}
