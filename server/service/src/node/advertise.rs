//! The addresses that a node advertises when others cannot reach the ones it listens on.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use quorate_config::PublicAddress;
use quorate_net as net;
use quorate_runtime::Handle;
use tracing::{info, warn};

use super::Settings;
use crate::Error;
use crate::listener::{Listen, is_localhost};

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
    /// Whether the host may be a loopback address. A container's client ports are often published on
    /// the loopback address of its host.
    allows_loopback: bool,
    /// The address that the port listens on.
    listening: IpAddr,
    resolved: Option<IpAddr>,
}

impl Endpoint {
    /// Looks up the host. Prefers the current address, then the family that the port listens on.
    async fn resolve(&mut self, bind: IpAddr) -> Result<(), String> {
        let addresses = self.address.lookup().await.map_err(|error| error.to_string())?;
        let ipv6_only = self.listening.is_ipv6() && !self.listening.is_unspecified();
        let usable = addresses.iter().copied().filter(|ip| self.is_usable(*ip, bind));
        let best = usable.min_by_key(|ip| (Some(*ip) != self.resolved, ip.is_ipv6() != ipv6_only));
        let ip = best.ok_or_else(|| {
            format!(
                "the name has no address that other hosts can reach, only {addresses:?}; correct \
                 /etc/hosts, or advertise an IP address"
            )
        })?;
        if self.resolved.replace(ip) != Some(ip) {
            info!(setting = self.setting, host = self.address.host, %ip, "advertising address");
        }
        Ok(())
    }

    /// Whether others can connect to `ip`, for a node whose own port listens on `bind`.
    fn is_usable(&self, ip: IpAddr, bind: IpAddr) -> bool {
        match ip.to_canonical() {
            // Debian's installer gives the host's own name the address 127.0.1.1, so a loopback
            // address counts only if the operator evidently means it.
            ip if ip.is_loopback() => {
                let host = &self.address.host;
                let is_meant = ip == bind || host.parse::<IpAddr>().is_ok() || is_localhost(host);
                self.allows_loopback && is_meant
            }
            // Each host would need its own scope ID.
            IpAddr::V6(ip) if ip.is_unicast_link_local() => false,
            ip => !ip.is_unspecified() && !ip.is_multicast(),
        }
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
        args: &Settings,
        from_file: Option<&PublicAddress>,
        bind: IpAddr,
    ) -> Result<Self, Error> {
        let flags = &args.membership;
        let endpoint = |setting, address: Option<&PublicAddress>, allows_loopback, listening| {
            let address = address?.clone();
            Some(Endpoint { setting, address, allows_loopback, listening, resolved: None })
        };
        let [http, client] = [&args.http, &args.client].map(|listen| match listen {
            Some(Listen::Addr(address)) => address.first.ip(),
            _ => Ipv4Addr::LOCALHOST.into(),
        });
        let mut advertise = Self {
            bind,
            node: endpoint("--advertise", flags.advertise.as_ref(), bind.is_loopback(), bind)
                .or_else(|| endpoint("<public-address>", from_file, bind.is_loopback(), bind)),
            http: endpoint("--advertise-http", flags.advertise_http.as_ref(), true, http),
            client: endpoint("--advertise-client", flags.advertise_client.as_ref(), true, client),
        };
        for (endpoint, flag, listen) in
            [(&advertise.http, "--http", &args.http), (&advertise.client, "--client", &args.client)]
        {
            let Some(Endpoint { setting, .. }) = endpoint else { continue };
            match listen {
                Some(Listen::Off) => {
                    return Err(Error::Settings(format!("{setting} conflicts with `{flag} off`")));
                }
                Some(Listen::Addr(_)) => {}
                Some(Listen::Port(_)) | None => warn!(
                    "{setting} is set, but the port listens on 127.0.0.1 only; unless a local \
                     proxy forwards to it, add `{flag} :PORT`"
                ),
            }
        }
        for endpoint in advertise.endpoints() {
            if endpoint.address.host.parse().is_ok_and(|ip| !endpoint.is_usable(ip, bind)) {
                return Err(Error::Settings(format!(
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
    pub(super) async fn resolve(&mut self, confined: bool) -> Result<(), Error> {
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
            Some(node) => Err(Error::Settings(format!(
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

    /// Follows changes of the names and addresses until the node stops. A failed lookup keeps the last
    /// address.
    pub(super) async fn refresh(
        mut self,
        handle: Handle,
        http: Option<SocketAddr>,
        client: Option<SocketAddr>,
    ) {
        let bind = self.bind;
        let has_name = self.endpoints().any(|it| it.address.host.parse::<IpAddr>().is_err());
        // The transport reports new addresses of the host only if it listens on all of them.
        let has_wildcard = [http, client].iter().flatten().any(|it| it.ip().is_unspecified());
        if !has_name && (!has_wildcard || bind.is_unspecified()) {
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
