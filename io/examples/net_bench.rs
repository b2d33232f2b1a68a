//! Benchmarks the peer transport on 127.0.0.1: handshake rate, round-trip time and throughput.
//!
//! Run with `cargo run --release -p quorate-io --example net_bench`.

use std::error::Error;
use std::net::{IpAddr, Ipv4Addr};
use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_core::{LinkId, NodeId};
use quorate_io::net::{Credentials, NetConfig, NetEvent, Transport};
use tokio::sync::mpsc;

type BenchResult<T> = Result<T, Box<dyn Error>>;

const HANDSHAKES: u32 = 500;
const ROUND_TRIPS: usize = 20_000;
const BULK_PACKETS: usize = 1_000;
const BULK_PACKET_BYTES: usize = 1024 * 1024;
const SMALL_PACKETS: usize = 500_000;
const SMALL_PACKET_BYTES: usize = 100;
/// Maximum bytes in flight, chosen to stay below the write queue's limit.
const WINDOW_BYTES: usize = 8 * 1024 * 1024;

struct Peer {
    net: Transport,
    events: mpsc::Receiver<NetEvent>,
}

impl Peer {
    fn start(credentials: &Credentials, node: u128) -> BenchResult<Self> {
        let (bind, defaults) =
            (IpAddr::V4(Ipv4Addr::LOCALHOST), NetConfig::new(credentials.clone()));
        let config = NetConfig { bind, port: 0, multicast: None, ..defaults };
        let (sender, events) = mpsc::channel(1024);
        Ok(Self { net: Transport::start(config, NodeId(node), sender)?, events })
    }

    async fn link(&mut self) -> BenchResult<LinkId> {
        match self.event().await {
            Some(NetEvent::LinkUp { link, .. }) => Ok(link),
            other => Err(format!("expected a link, got {other:?}").into()),
        }
    }

    /// Returns the next event that is not stale. The side that closes second may already have
    /// queued a `LinkDown`.
    async fn event(&mut self) -> Option<NetEvent> {
        loop {
            let event = self.events.recv().await?;
            if self.net.is_current(&event) {
                return Some(event);
            }
        }
    }

    async fn packet(&mut self) -> BenchResult<Bytes> {
        match self.event().await {
            Some(NetEvent::Packet { bytes, .. }) => Ok(bytes),
            other => Err(format!("expected a packet, got {other:?}").into()),
        }
    }
}

#[tokio::main]
async fn main() -> BenchResult<()> {
    let before = Instant::now();
    let credentials = Credentials::derive("group", "password", None);
    println!("key derivation (once per process): {:.1} ms", ms(before.elapsed()));
    let mut a = Peer::start(&credentials, 1)?;
    let mut b = Peer::start(&credentials, 2)?;
    handshakes(&mut a, &mut b).await?;
    a.net.dial(b.net.local_addr());
    let (link_a, link_b) = (a.link().await?, b.link().await?);
    round_trips(&mut a, link_a, &mut b, link_b).await?;
    stream("1 MiB packets", &a, link_a, &mut b, BULK_PACKETS, BULK_PACKET_BYTES).await?;
    stream("100 B packets", &a, link_a, &mut b, SMALL_PACKETS, SMALL_PACKET_BYTES).await?;
    a.net.shutdown().await;
    b.net.shutdown().await;
    Ok(())
}

/// Both sides of each handshake run in this process, so the result covers the work of two nodes.
async fn handshakes(a: &mut Peer, b: &mut Peer) -> BenchResult<()> {
    let before = Instant::now();
    for _ in 0..HANDSHAKES {
        a.net.dial(b.net.local_addr());
        let (link_a, link_b) = (a.link().await?, b.link().await?);
        b.net.close(link_b);
        a.net.close(link_a);
    }
    let elapsed = before.elapsed();
    let each = ms(elapsed) / f64::from(HANDSHAKES);
    println!("sequential handshakes: {:.0}/s, {each:.2} ms each", 1e3 / each);
    Ok(())
}

async fn round_trips(
    a: &mut Peer,
    link_a: LinkId,
    b: &mut Peer,
    link_b: LinkId,
) -> BenchResult<()> {
    let ping = Bytes::from_static(&[7; SMALL_PACKET_BYTES]);
    let mut latencies = Vec::with_capacity(ROUND_TRIPS);
    for _ in 0..ROUND_TRIPS {
        let before = Instant::now();
        a.net.send(link_a, ping.clone());
        let got = b.packet().await?;
        b.net.send(link_b, got);
        a.packet().await?;
        latencies.push(before.elapsed());
    }
    latencies.sort();
    let us = |percentile: usize| ms(latencies[ROUND_TRIPS * percentile / 100]) * 1e3;
    println!("round trip of 100 B: p50 {:.0} µs, p99 {:.0} µs", us(50), us(99));
    Ok(())
}

async fn stream(
    label: &str,
    a: &Peer,
    link_a: LinkId,
    b: &mut Peer,
    packets: usize,
    packet_bytes: usize,
) -> BenchResult<()> {
    let packet = Bytes::from(vec![7; packet_bytes]);
    let window = (WINDOW_BYTES / packet_bytes).max(1).min(packets);
    let before = Instant::now();
    for _ in 0..window {
        a.net.send(link_a, packet.clone());
    }
    for n in 0..packets {
        let got = b.packet().await?;
        assert_eq!(got.len(), packet_bytes);
        if n + window < packets {
            a.net.send(link_a, packet.clone());
        }
    }
    let seconds = before.elapsed().as_secs_f64();
    let rate = packets as f64 / seconds;
    println!("{label}, one way: {:.0} MB/s, {rate:.0} packets/s", rate * packet_bytes as f64 / 1e6);
    Ok(())
}

fn ms(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1e3
}
