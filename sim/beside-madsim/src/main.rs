//! The message-passing benchmark, implemented on madsim for comparison with `quorate-sim`.
//!
//! Takes four arguments: the number of hosts, the message size in bytes, the interval between
//! rounds in milliseconds, and the number of rounds. Prints the number of delivered messages, the
//! simulated time and the wall-clock time, both in nanoseconds.
#![forbid(unsafe_code)]

use std::io::{Error, Result};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use madsim::Config;
use madsim::net::Endpoint;
use madsim::runtime::{Handle, Runtime};
use madsim::time::{TimeHandle, interval_at};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The madsim tag used for all datagrams.
const TAG: u64 = 0;

#[derive(Clone, Copy)]
struct Job {
    hosts: u64,
    bytes: usize,
    every: Duration,
    rounds: u64,
}

impl Job {
    fn from_arguments() -> Option<Self> {
        let mut numbers = std::env::args().skip(1).map(|number| number.parse::<u64>().ok());
        let mut next = || numbers.next().flatten();
        Some(Self {
            hosts: next()?,
            bytes: usize::try_from(next()?).ok()?,
            every: Duration::from_millis(next()?),
            rounds: next()?,
        })
    }
}

fn address(host: u64) -> SocketAddr {
    let last = u8::try_from(host + 1).unwrap_or(u8::MAX);
    SocketAddr::new(IpAddr::V4(Ipv4Addr::new(10, 0, 0, last)), 2434)
}

async fn send(job: Job, host: u64, endpoint: Endpoint) -> Result<()> {
    let mut message = vec![0; job.bytes.max(8)];
    let mut ticks = interval_at(madsim::time::Instant::now() + job.every, job.every);
    for round in 1..=job.rounds {
        ticks.tick().await;
        message[..8].copy_from_slice(&round.to_le_bytes());
        for other in (0..job.hosts).filter(|other| *other != host) {
            endpoint.send_to(address(other), TAG, &message).await?;
        }
    }
    Ok(())
}

/// Receives all messages sent to one host. Returns their count and the sum of their round numbers.
async fn receive(job: Job, endpoint: Endpoint) -> Result<(u64, u64)> {
    let mut message = vec![0; job.bytes.max(8)];
    let (mut count, mut sum) = (0, 0_u64);
    while count < job.rounds * (job.hosts - 1) {
        let (length, _) = endpoint.recv_from(TAG, &mut message).await?;
        let number = message[..length].first_chunk().ok_or(Error::other("message is too short"))?;
        sum = sum.wrapping_add(u64::from_le_bytes(*number));
        count += 1;
    }
    Ok((count, sum))
}

/// Runs the job inside the simulation. Returns the delivered messages and the simulated time.
async fn all(job: Job) -> Result<(u64, Duration)> {
    let began = TimeHandle::current().elapsed();
    let hosts = (0..job.hosts).map(|host| {
        let node = Handle::current().create_node().ip(address(host).ip()).build();
        node.spawn(async move {
            let endpoint = Endpoint::bind(address(host)).await?;
            let sending = madsim::task::spawn(send(job, host, endpoint.clone()));
            let received = receive(job, endpoint).await?;
            sending.await.map_err(Error::other)??;
            Ok::<_, Error>(received)
        })
    });
    let hosts: Vec<_> = hosts.collect();
    let mut arrived = 0;
    for host in hosts {
        let (count, sum) = host.await.map_err(Error::other)??;
        assert_eq!(sum, (job.hosts - 1) * job.rounds * (job.rounds + 1) / 2, "each message arrives exactly once");
        arrived += count;
    }
    Ok((arrived, TimeHandle::current().elapsed().saturating_sub(began)))
}

fn main() -> Result<()> {
    let job = Job::from_arguments().ok_or(Error::other("usage: beside-madsim HOSTS BYTES INTERVAL_MS ROUNDS"))?;
    // Outside the madsim runtime, `Instant` is the wall clock.
    let started = Instant::now();
    // With madsim's defaults, datagrams take 1 to 10 ms and are never lost.
    let runtime = Runtime::with_seed_and_config(1, Config::default());
    let (arrived, simulated) = runtime.block_on(all(job))?;
    println!("{arrived} {} {}", simulated.as_nanos(), started.elapsed().as_nanos());
    Ok(())
}
