//! Chooses the address that this node advertises to its peers, and updates it as the host's
//! interfaces change.
//!
//! A node that listens on all addresses must pick one to advertise, usually before any peer has
//! connected. At that point an interface may have no address yet, or one that is not unique, such
//! as a virtual machine's address behind NAT. The choice is therefore re-evaluated when the
//! interfaces change and when a link shows which address peers can reach.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use tokio::time::{MissedTickBehavior, interval};

use super::bind::StartError;
use super::config::NetConfig;
use super::events::NetEvent;
use super::interfaces::{self, HostAddress, Reachability};
use super::shared::TransportState;
use quorate_config::Patterns;
use quorate_system::lock;

/// Interval between scans of the host's interfaces.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The advertised address and the inputs for choosing it.
pub(crate) struct AdvertisedAddress {
    /// The wildcard bind address and the interface filter, or `None` if the operator configured the
    /// address.
    auto_select: Option<(IpAddr, Patterns)>,
    state: Mutex<State>,
}

struct State {
    address: SocketAddr,
    /// The evidence for each local address. Bounded by the number of addresses of the host.
    reachability: BTreeMap<IpAddr, Reachability>,
}

impl AdvertisedAddress {
    /// Uses the configured public address, or else a specific bind address, or else the best
    /// address of this host.
    pub(crate) fn new(config: &NetConfig, local: SocketAddr) -> Result<Self, StartError> {
        let public = config.public_address.map(|public| public.with_bound_port(local.port()));
        let chosen = public.or_else(|| Some(local).filter(|local| !local.ip().is_unspecified()));
        let (address, auto_select) = match chosen {
            Some(address) => (address, None),
            None => {
                let hosts = interfaces::list().map_err(StartError::Interfaces)?;
                let filter = config.interfaces.clone();
                let best = interfaces::best(&hosts, local.ip(), &filter, |_| Reachability::Unknown);
                let no_interface = || StartError::NoInterface { filter: filter.to_string() };
                let address = SocketAddr::new(best.ok_or_else(no_interface)?, local.port());
                (address, Some((local.ip(), filter)))
            }
        };
        let state = Mutex::new(State { address, reachability: BTreeMap::new() });
        Ok(Self { auto_select, state })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// Returns the address that peers should currently dial.
    pub(crate) fn address(&self) -> SocketAddr {
        self.state().address
    }

    /// Whether the operator configured the address, in which case it never changes.
    pub(crate) fn is_configured(&self) -> bool {
        self.auto_select.is_none()
    }

    /// Records a link between the local address `local` and `peer`. Returns whether the advertised
    /// address changed.
    pub(crate) fn record_link(
        &self,
        local: IpAddr,
        peer: IpAddr,
        reachability: Reachability,
    ) -> bool {
        let (local, peer) = (local.to_canonical(), peer.to_canonical());
        // A link within this host shows nothing about reachability from other hosts.
        if self.is_configured() || local.is_loopback() || local == peer {
            return false;
        }
        {
            let mut state = self.state();
            let known = state.reachability.entry(local).or_insert(Reachability::Unknown);
            if *known <= reachability {
                return false;
            }
            *known = reachability;
        }
        interfaces::list().is_ok_and(|hosts| self.reselect(&hosts))
    }

    /// Chooses again among the host's current addresses and returns whether the choice changed. If
    /// the host has no address, the previous one is kept, because it is the most likely to come
    /// back.
    fn reselect(&self, hosts: &[HostAddress]) -> bool {
        let Some((bind, filter)) = &self.auto_select else { return false };
        let mut state = self.state();
        state.reachability.retain(|ip, _| hosts.iter().any(|host| host.ip == *ip));
        let reachability =
            |ip: IpAddr| state.reachability.get(&ip).copied().unwrap_or(Reachability::Unknown);
        let best =
            interfaces::best(hosts, *bind, filter, reachability).filter(|ip| !ip.is_loopback());
        let Some(best) = best.filter(|ip| *ip != state.address.ip()) else { return false };
        state.address.set_ip(best);
        true
    }

    /// Polls the interfaces until the transport stops.
    pub(crate) async fn watch(shared: Arc<TransportState>) {
        let mut poll = interval(POLL_INTERVAL);
        poll.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                _ = poll.tick() => {}
                () = shared.stopped() => return,
            }
            match interfaces::list() {
                Ok(hosts) if shared.advertised.reselect(&hosts) => {
                    let _ = shared.events.send(NetEvent::AddressChanged).await;
                }
                Ok(_) => {}
                Err(error) => tracing::debug!(%error, "cannot list network interfaces"),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    const ANY: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);

    fn host(index: u32, name: &str, ip: &str) -> HostAddress {
        let ip = ip.parse().unwrap();
        HostAddress { index, name: name.into(), ip, up: true, point_to_point: false }
    }

    fn advertised(address: &str) -> AdvertisedAddress {
        let state = State { address: address.parse().unwrap(), reachability: BTreeMap::new() };
        let auto_select = Some((ANY, Patterns::default()));
        AdvertisedAddress { auto_select, state: Mutex::new(state) }
    }

    #[test]
    fn late_address_is_advertised_and_kept_while_absent() {
        let late = advertised("127.0.0.1:2434");
        let lo = host(1, "lo", "127.0.0.1");
        assert!(!late.reselect(std::slice::from_ref(&lo)));
        assert!(late.reselect(&[lo.clone(), host(2, "eth0", "10.0.0.7")]));
        assert_eq!(late.address().to_string(), "10.0.0.7:2434");
        assert!(!late.reselect(std::slice::from_ref(&lo)));
        assert!(late.reselect(&[lo, host(2, "eth0", "10.1.0.7")]), "another network");
        assert_eq!(late.address().to_string(), "10.1.0.7:2434");
    }

    #[test]
    fn address_used_by_links_is_preferred_over_the_first_interface() {
        let address = advertised("10.0.2.15:2434");
        let hosts = [host(2, "eth0", "10.0.2.15"), host(3, "eth1", "192.168.56.3")];
        assert!(!address.reselect(&hosts));
        let used = "192.168.56.3".parse().unwrap();
        address.state().reachability.insert(used, Reachability::Outbound);
        assert!(address.reselect(&hosts));
        assert_eq!(address.address().to_string(), "192.168.56.3:2434");
        assert!(!address.reselect(&hosts));
        address.state().reachability.insert("10.0.2.15".parse().unwrap(), Reachability::Inbound);
        assert!(address.reselect(&hosts));
    }
}
