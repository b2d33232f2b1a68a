//! Sends and receives discovery announcements by UDP multicast, and tracks interfaces as they come
//! and go.

mod sockets;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr, SocketAddrV4};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use quorate_cluster::wire::DATAGRAM_BYTES_MAX;
use tokio::net::UdpSocket;
use tokio::time::{MissedTickBehavior, interval};

use self::sockets::Sender;
use super::bind::StartError;
use super::config::MulticastConfig;
use super::events::{NetEvent, NetNotice};
use super::interfaces::{self, HostAddress, MulticastInterface};
use super::shared::TransportState;
use quorate_config::Patterns;
use quorate_system::lock;

/// The lower bound on the configured interval for polling the interfaces. Tokio's `interval` panics
/// on zero.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(10);
/// The pause after a failure to receive a datagram.
const RECEIVE_ERROR_PAUSE: Duration = Duration::from_millis(10);

/// Membership of the multicast group on all selected interfaces.
pub(crate) struct Multicast {
    config: MulticastConfig,
    group: SocketAddrV4,
    bind: IpAddr,
    filter: Patterns,
    shared: Arc<TransportState>,
    interface_states: Mutex<BTreeMap<MulticastInterface, InterfaceState>>,
}

/// The state of one selected interface.
#[derive(Default)]
struct InterfaceState {
    /// The sending socket, if it could be opened.
    sender: Option<Sender>,
    /// Whether the group has been joined on this interface.
    is_joined: bool,
    /// The last reported status, so that only changes are logged.
    reported: ReportedStatus,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum ReportedStatus {
    #[default]
    Unreported,
    Active,
    Failing(io::ErrorKind),
}

impl Multicast {
    /// Joins the group on all selected interfaces and starts a task that tracks interface changes.
    ///
    /// # Errors
    /// [`StartError::NotMulticast`], [`StartError::Multicast`] or [`StartError::Interfaces`]. A
    /// failure on an individual interface is not an error and is retried.
    pub(crate) fn start(
        config: MulticastConfig,
        bind: IpAddr,
        filter: Patterns,
        shared: Arc<TransportState>,
    ) -> Result<Arc<Self>, StartError> {
        if !config.group.is_multicast() {
            return Err(StartError::NotMulticast(config.group));
        }
        let group = SocketAddrV4::new(config.group, config.port);
        let failed = |error| StartError::Multicast { group: group.into(), error };
        let receiver = sockets::receiver(group).map_err(failed)?;
        let hosts = interfaces::list().map_err(StartError::Interfaces)?;
        let interface_states = Mutex::default();
        let this = Arc::new(Self { config, group, bind, filter, shared, interface_states });
        this.update_interfaces(&receiver, &hosts);
        if this.interface_states().is_empty() {
            this.shared.report_notice(NetNotice::NoMulticastInterface);
        }
        this.shared.tasks.spawn(this.clone().run(receiver));
        Ok(this)
    }

    fn interface_states(&self) -> MutexGuard<'_, BTreeMap<MulticastInterface, InterfaceState>> {
        lock(&self.interface_states)
    }

    /// Sends a datagram on every working interface.
    pub(crate) fn send(&self, datagram: &Bytes) {
        quorate_system::dev_assert!(
            datagram.len() <= DATAGRAM_BYTES_MAX,
            "the core sent an oversized datagram"
        );
        if datagram.len() > DATAGRAM_BYTES_MAX {
            self.shared.count(|c| c.datagrams_oversized += 1);
            return;
        }
        for (interface, state) in self.interface_states().iter_mut() {
            let Some(sender) = &state.sender else { continue };
            match sender.send(datagram, self.group) {
                Ok(()) if state.is_joined => self.report_status(interface, state, Ok(())),
                Ok(()) => {}
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => {
                    self.shared.count(|c| c.datagrams_dropped += 1);
                }
                Err(error) => self.report_status(interface, state, Err(error)),
            }
        }
    }

    /// Reports the status of an interface if it has changed.
    fn report_status(
        &self,
        interface: &MulticastInterface,
        state: &mut InterfaceState,
        result: io::Result<()>,
    ) {
        let name = format!("{} ({})", interface.name, interface.ip);
        let reported = result
            .as_ref()
            .map_or_else(|e| ReportedStatus::Failing(e.kind()), |()| ReportedStatus::Active);
        if reported == state.reported {
            return;
        }
        state.reported = reported;
        self.shared.report_notice(match result {
            Ok(()) => NetNotice::MulticastActive { interface: name },
            Err(error) => NetNotice::MulticastFailing { interface: name, error },
        });
    }

    /// Receives datagrams and polls the interfaces until the transport stops.
    async fn run(self: Arc<Self>, receiver: UdpSocket) {
        let mut poll = interval(self.config.poll_interval.max(POLL_INTERVAL_MIN));
        poll.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // One byte more than the limit, to detect oversized datagrams.
        let mut buffer = [0; DATAGRAM_BYTES_MAX + 1];
        loop {
            tokio::select! {
                received = receiver.recv_from(&mut buffer) => match received {
                    Ok((bytes, from)) => self.receive(&buffer[..bytes], from),
                    // Avoid a busy loop if the socket keeps failing.
                    Err(_) => tokio::time::sleep(RECEIVE_ERROR_PAUSE).await,
                },
                _ = poll.tick() => match interfaces::list() {
                    Ok(hosts) => self.update_interfaces(&receiver, &hosts),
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
        let is_own = |p: &InterfaceState| p.sender.as_ref().is_some_and(|s| s.local == from);
        if self.interface_states().values().any(is_own) {
            return;
        }
        let bytes = Bytes::copy_from_slice(bytes);
        match self.shared.events.try_send(NetEvent::Datagram { from, bytes }) {
            Ok(()) => self.shared.count(|c| c.datagrams_received += 1),
            Err(_) => self.shared.count(|c| c.datagrams_dropped += 1),
        }
    }

    /// Leaves the group on removed interfaces, joins it on new ones, and retries failed ones.
    fn update_interfaces(&self, receiver: &UdpSocket, hosts: &[HostAddress]) {
        let chosen: BTreeSet<MulticastInterface> =
            interfaces::for_multicast(hosts, self.bind, &self.filter);
        let mut interface_states = self.interface_states();
        interface_states.retain(|interface, state| {
            if chosen.contains(interface) {
                return true;
            }
            // This fails harmlessly if the interface was removed, which also ended its membership.
            let _ = sockets::leave(receiver, *self.group.ip(), interface.index);
            // Loopback is deselected when a real network comes back, which is not worth reporting.
            if state.reported != ReportedStatus::Unreported && !interface.ip.is_loopback() {
                let interface = format!("{} ({})", interface.name, interface.ip);
                self.shared.report_notice(NetNotice::InterfaceDown { interface });
            }
            false
        });
        for interface in chosen {
            let mut state = interface_states.remove(&interface).unwrap_or_default();
            if !state.is_joined {
                let joined = self.join(receiver, &interface, &mut interface_states);
                state.is_joined = joined.is_ok();
                self.report_status(&interface, &mut state, joined);
            }
            // Open the sender even if joining failed: peers may still receive our announcements.
            if state.sender.is_none() {
                match Sender::open(&interface, &self.config) {
                    Ok(sender) => state.sender = Some(sender),
                    Err(error) => self.report_status(&interface, &mut state, Err(error)),
                }
            }
            interface_states.insert(interface, state);
        }
    }

    /// Joins the group on `interface`. The OS allows about 20 memberships per socket, so if joining
    /// fails on a physical network, a container bridge's membership is given up for it.
    fn join(
        &self,
        receiver: &UdpSocket,
        interface: &MulticastInterface,
        interface_states: &mut BTreeMap<MulticastInterface, InterfaceState>,
    ) -> io::Result<()> {
        let joined = sockets::join(receiver, *self.group.ip(), interface.index);
        let is_container = interfaces::is_container_interface;
        let (Err(_), false) = (&joined, is_container(&interface.name)) else { return joined };
        let bridge =
            interface_states.iter_mut().find(|(i, state)| state.is_joined && is_container(&i.name));
        let Some((bridge, state)) = bridge else { return joined };
        state.is_joined = false;
        let _ = sockets::leave(receiver, *self.group.ip(), bridge.index);
        sockets::join(receiver, *self.group.ip(), interface.index)
    }
}
