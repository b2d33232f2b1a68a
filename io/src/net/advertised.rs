//! The address that others are told, followed through what becomes of the host's interfaces.
//!
//! A node that listens on all addresses has to choose the one that it names, mostly before anybody
//! has reached it: an interface may have no address yet, or one that many hosts have, as behind the
//! network translation of a virtual machine. So the choice is made again whenever the interfaces
//! change, and when a link shows which of the addresses others reach.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::{MissedTickBehavior, interval};

use super::bind::StartError;
use super::config::NetConfig;
use super::events::NetEvent;
use super::interfaces::{self, HostAddress};
use super::shared::Shared;
use crate::config::Patterns;

/// Between two looks at the host's interfaces.
const POLL: Duration = Duration::from_secs(1);

/// What links have shown of an address of this host; the best first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Shown {
    /// Another host has reached it.
    Reached,
    /// Another host was reached from it.
    Used,
    /// Nothing.
    Nothing,
}

/// The address, and what it is chosen by.
pub(crate) struct Advertised {
    /// The bound address, which stands for all, and the filter; `None`: an operator has chosen.
    choice: Option<(IpAddr, Patterns)>,
    state: Mutex<State>,
}

struct State {
    address: SocketAddr,
    /// Never more than the host has addresses.
    shown: BTreeMap<IpAddr, Shown>,
}

impl Advertised {
    /// The public address, or else the bound one, or else the best of this host.
    ///
    /// # Errors
    /// [`StartError::Interfaces`], [`StartError::NoInterface`].
    pub(crate) fn new(config: &NetConfig, local: SocketAddr) -> Result<Self, StartError> {
        let public = config.public_address.map(|public| public.with_bound_port(local.port()));
        let chosen = public.or_else(|| Some(local).filter(|local| !local.ip().is_unspecified()));
        let (address, choice) = match chosen {
            Some(address) => (address, None),
            None => {
                let all = interfaces::list().map_err(StartError::Interfaces)?;
                let filter = config.interfaces.clone();
                let best = interfaces::best(&all, local.ip(), &filter, |_| Shown::Nothing);
                let none = || StartError::NoInterface { filter: filter.to_string() };
                let address = SocketAddr::new(best.ok_or_else(none)?, local.port());
                (address, Some((local.ip(), filter)))
            }
        };
        let state = Mutex::new(State { address, shown: BTreeMap::new() });
        Ok(Self { choice, state })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// What others are to dial, as far as is known now.
    pub(crate) fn address(&self) -> SocketAddr {
        self.state().address
    }

    /// Whether an operator has chosen it: it never changes then.
    pub(crate) fn is_chosen(&self) -> bool {
        self.choice.is_none()
    }

    /// Notes what a link between the address `local` of this host and `peer` shows. Returns whether
    /// others are to be told another address from now on.
    pub(crate) fn linked(&self, local: IpAddr, peer: IpAddr, shown: Shown) -> bool {
        let (local, peer) = (local.to_canonical(), peer.to_canonical());
        // A link within the host says nothing of what others reach.
        if self.is_chosen() || local.is_loopback() || local == peer {
            return false;
        }
        {
            let mut state = self.state();
            let known = state.shown.entry(local).or_insert(Shown::Nothing);
            if *known <= shown {
                return false;
            }
            *known = shown;
        }
        interfaces::list().is_ok_and(|all| self.follow(&all))
    }

    /// Chooses anew among the addresses that the host has now. Returns whether the choice is another
    /// one. While the host has none, the last one stands: it is the likeliest to come back.
    fn follow(&self, all: &[HostAddress]) -> bool {
        let Some((bind, filter)) = &self.choice else { return false };
        let mut state = self.state();
        state.shown.retain(|ip, _| all.iter().any(|host| host.ip == *ip));
        let shown = |ip: IpAddr| state.shown.get(&ip).copied().unwrap_or(Shown::Nothing);
        let best = interfaces::best(all, *bind, filter, shown).filter(|ip| !ip.is_loopback());
        let Some(best) = best.filter(|ip| *ip != state.address.ip()) else { return false };
        state.address.set_ip(best);
        true
    }

    /// Follows the interfaces until the transport stops.
    pub(crate) async fn watch(shared: Arc<Shared>) {
        let mut poll = interval(POLL);
        poll.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                _ = poll.tick() => {}
                () = shared.stopped() => return,
            }
            match interfaces::list() {
                Ok(all) if shared.advertised.follow(&all) => {
                    let _ = shared.events.send(NetEvent::Moved).await;
                }
                Ok(_) => {}
                Err(error) => tracing::debug!(%error, "interfaces cannot be listed"),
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

    fn advertised(address: &str) -> Advertised {
        let state = State { address: address.parse().unwrap(), shown: BTreeMap::new() };
        Advertised { choice: Some((ANY, Patterns::default())), state: Mutex::new(state) }
    }

    #[test]
    fn an_address_that_comes_late_is_told_and_stays_while_it_is_gone_for_a_while() {
        let late = advertised("127.0.0.1:2434");
        let lo = host(1, "lo", "127.0.0.1");
        assert!(!late.follow(std::slice::from_ref(&lo)));
        assert!(late.follow(&[lo.clone(), host(2, "eth0", "10.0.0.7")]));
        assert_eq!(late.address().to_string(), "10.0.0.7:2434");
        assert!(!late.follow(std::slice::from_ref(&lo)));
        assert!(late.follow(&[lo, host(2, "eth0", "10.1.0.7")]), "another network");
        assert_eq!(late.address().to_string(), "10.1.0.7:2434");
    }

    #[test]
    fn an_address_that_others_reach_is_told_rather_than_the_first_interfaces() {
        let address = advertised("10.0.2.15:2434");
        let all = [host(2, "eth0", "10.0.2.15"), host(3, "eth1", "192.168.56.3")];
        assert!(!address.follow(&all));
        address.state().shown.insert("192.168.56.3".parse().unwrap(), Shown::Used);
        assert!(address.follow(&all));
        assert_eq!(address.address().to_string(), "192.168.56.3:2434");
        assert!(!address.follow(&all));
        address.state().shown.insert("10.0.2.15".parse().unwrap(), Shown::Reached);
        assert!(address.follow(&all));
    }
}
