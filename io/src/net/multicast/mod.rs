//! Sends and receives discovery announcements by UDP multicast, and tracks interfaces as they come
//! and go.

mod sockets;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr, SocketAddrV4};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use quorate_core::wire::DATAGRAM_BYTES_MAX;
use tokio::net::UdpSocket;
use tokio::time::{MissedTickBehavior, interval};

use self::sockets::Sender;
use super::bind::StartError;
use super::config::MulticastConfig;
use super::events::{NetEvent, Trouble};
use super::interfaces::{self, HostAddress, MulticastInterface};
use super::shared::Shared;
use crate::config::Patterns;

/// Membership of the multicast group on all selected interfaces.
pub(crate) struct Multicast {
    config: MulticastConfig,
    group: SocketAddrV4,
    bind: IpAddr,
    filter: Patterns,
    shared: Arc<Shared>,
    ports: Mutex<BTreeMap<MulticastInterface, Port>>,
}

/// The state of one selected interface.
#[derive(Default)]
struct Port {
    /// The sending socket, if it could be opened.
    sender: Option<Sender>,
    /// Whether the group has been joined on this interface.
    is_joined: bool,
    /// The last reported status, so that only changes are logged.
    said: Said,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Said {
    #[default]
    Nothing,
    Works,
    Failing(io::ErrorKind),
}

impl Multicast {
    /// Joins the group on all selected interfaces and starts a task that tracks interface changes.
    ///
    /// # Errors
    /// [`StartError::NotAGroup`], [`StartError::Multicast`] or [`StartError::Interfaces`]. A
    /// failure on an individual interface is not an error and is retried.
    pub(crate) fn start(
        config: MulticastConfig,
        bind: IpAddr,
        filter: Patterns,
        shared: Arc<Shared>,
    ) -> Result<Arc<Self>, StartError> {
        if !config.group.is_multicast() {
            return Err(StartError::NotAGroup(config.group));
        }
        let group = SocketAddrV4::new(config.group, config.port);
        let failed = |error| StartError::Multicast { group: group.into(), error };
        let receiver = sockets::receiver(group).map_err(failed)?;
        let now = interfaces::list().map_err(StartError::Interfaces)?;
        let ports = Mutex::default();
        let this = Arc::new(Self { config, group, bind, filter, shared, ports });
        this.follow(&receiver, &now);
        if this.ports().is_empty() {
            this.shared.trouble(Trouble::NoMulticastInterface);
        }
        let routed = |host: &HostAddress| matches!(host.ip, IpAddr::V6(ip) if !ip.is_loopback() && !ip.is_unicast_link_local());
        if !bind.is_loopback()
            && this.ports().keys().all(|interface| interface.ip.is_loopback())
            && now.iter().any(|host| host.up && routed(host))
        {
            this.shared.trouble(Trouble::AnnouncedHereAlone);
        }
        this.shared.tasks.spawn(this.clone().run(receiver));
        Ok(this)
    }

    fn ports(&self) -> MutexGuard<'_, BTreeMap<MulticastInterface, Port>> {
        self.ports.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sends a datagram on every working interface.
    pub(crate) fn send(&self, datagram: &Bytes) {
        debug_assert!(
            datagram.len() <= DATAGRAM_BYTES_MAX,
            "the core never sends oversized datagrams"
        );
        if datagram.len() > DATAGRAM_BYTES_MAX {
            self.shared.count(|c| c.datagrams_oversized += 1);
            return;
        }
        for (interface, port) in self.ports().iter_mut() {
            let Some(sender) = &port.sender else { continue };
            match sender.send(datagram, self.group) {
                Ok(()) if port.is_joined => self.say(interface, port, Ok(())),
                Ok(()) => {}
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => {
                    self.shared.count(|c| c.datagrams_dropped += 1);
                }
                Err(error) => self.say(interface, port, Err(error)),
            }
        }
    }

    /// Reports the status of an interface if it has changed.
    fn say(&self, interface: &MulticastInterface, port: &mut Port, now: io::Result<()>) {
        let name = format!("{} ({})", interface.name, interface.ip);
        let said = now.as_ref().map_or_else(|e| Said::Failing(e.kind()), |()| Said::Works);
        if said == port.said {
            return;
        }
        port.said = said;
        self.shared.trouble(match now {
            Ok(()) => Trouble::MulticastWorks { interface: name },
            Err(error) => Trouble::MulticastFailing { interface: name, error },
        });
    }

    /// Receives datagrams and polls the interfaces until the transport stops.
    async fn run(self: Arc<Self>, receiver: UdpSocket) {
        let mut poll = interval(self.config.poll.max(std::time::Duration::from_millis(10)));
        poll.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // One byte more than the limit, to detect oversized datagrams.
        let mut buffer = [0; DATAGRAM_BYTES_MAX + 1];
        loop {
            tokio::select! {
                received = receiver.recv_from(&mut buffer) => match received {
                    Ok((bytes, from)) => self.receive(&buffer[..bytes], from),
                    // Avoid a busy loop if the socket keeps failing.
                    Err(_) => tokio::time::sleep(std::time::Duration::from_millis(10)).await,
                },
                _ = poll.tick() => match interfaces::list() {
                    Ok(now) => self.follow(&receiver, &now),
                    Err(error) => tracing::debug!(%error, "cannot list network interfaces"),
                },
                () = self.shared.stopped() => return,
            }
        }
    }

    fn receive(&self, bytes: &[u8], from: SocketAddr) {
        if bytes.len() > DATAGRAM_BYTES_MAX {
            return self.shared.count(|c| c.datagrams_oversized += 1);
        }
        if !self.config.trusted.allows(from.ip()) {
            return self.shared.count(|c| c.datagrams_untrusted += 1);
        }
        let mine = |p: &Port| p.sender.as_ref().is_some_and(|s| s.local() == from);
        if self.ports().values().any(mine) {
            return;
        }
        let bytes = Bytes::copy_from_slice(bytes);
        match self.shared.events.try_send(NetEvent::Datagram { from, bytes }) {
            Ok(()) => self.shared.count(|c| c.datagrams_received += 1),
            Err(_) => self.shared.count(|c| c.datagrams_dropped += 1),
        }
    }

    /// Leaves the group on removed interfaces, joins it on new ones, and retries failed ones.
    fn follow(&self, receiver: &UdpSocket, now: &[HostAddress]) {
        let chosen: BTreeSet<MulticastInterface> =
            interfaces::for_multicast(now, self.bind, &self.filter);
        let mut ports = self.ports();
        ports.retain(|interface, port| {
            if chosen.contains(interface) {
                return true;
            }
            // This fails harmlessly if the interface was removed, which also ended its membership.
            let _ = sockets::leave(receiver, *self.group.ip(), interface.index);
            // Loopback is deselected when a real network comes back, which is not worth reporting.
            if port.said != Said::Nothing && !interface.ip.is_loopback() {
                let interface = format!("{} ({})", interface.name, interface.ip);
                self.shared.trouble(Trouble::InterfaceGone { interface });
            }
            false
        });
        for interface in chosen {
            let mut port = ports.remove(&interface).unwrap_or_default();
            if !port.is_joined {
                let joined = self.join(receiver, &interface, &mut ports);
                port.is_joined = joined.is_ok();
                self.say(&interface, &mut port, joined);
            }
            // Open the sender even if joining failed: peers may still receive our announcements.
            if port.sender.is_none() {
                match Sender::open(&interface, &self.config) {
                    Ok(sender) => port.sender = Some(sender),
                    Err(error) => self.say(&interface, &mut port, Err(error)),
                }
            }
            ports.insert(interface, port);
        }
    }

    /// Joins the group on `interface`. The OS allows about 20 memberships per socket, so if joining
    /// fails on a physical network, a container bridge's membership is given up for it.
    fn join(
        &self,
        receiver: &UdpSocket,
        interface: &MulticastInterface,
        ports: &mut BTreeMap<MulticastInterface, Port>,
    ) -> io::Result<()> {
        let joined = sockets::join(receiver, *self.group.ip(), interface.index);
        let of_containers = interfaces::is_of_containers;
        let (Err(_), false) = (&joined, of_containers(&interface.name)) else { return joined };
        let bridge = ports.iter_mut().find(|(i, port)| port.is_joined && of_containers(&i.name));
        let Some((bridge, port)) = bridge else { return joined };
        port.is_joined = false;
        let _ = sockets::leave(receiver, *self.group.ip(), bridge.index);
        sockets::join(receiver, *self.group.ip(), interface.index)
    }
}
