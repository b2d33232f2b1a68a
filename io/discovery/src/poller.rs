//! Polls every source independently and merges the results.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use quorate_cluster::{SeedSource, SeedSourceState};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::{JoinSet, spawn_blocking};
use tracing::{info, warn};

use super::{LookupResult, Provider, Sources};
use quorate_config::ConfigLimits;

/// The interval after a new address or a new error, because changes come in bursts. It then doubles.
const INTERVAL_MIN: Duration = Duration::from_millis(500);
/// The interval while the results have nothing new.
const INTERVAL_MAX: Duration = Duration::from_secs(10);
/// Each lookup occupies a thread.
const CONCURRENT_LOOKUPS: usize = 16;

/// All known seed addresses and the state of their sources.
#[derive(Debug)]
pub struct SeedUpdate {
    /// The addresses found.
    pub addrs: Vec<SocketAddr>,
    /// The state of each source.
    pub sources: Vec<SeedSource>,
    /// The servers that the sources name, each with its addresses.
    pub listed_servers: Vec<Vec<SocketAddr>>,
}

/// Sends an update whenever a source's result changes. Every update includes `fixed`, and a failing
/// source keeps contributing the addresses of its last successful lookup.
pub async fn poll(sources: Sources, fixed: Vec<SocketAddr>, updates: mpsc::Sender<SeedUpdate>) {
    let mut states = sources.pending();
    let mut known = vec![Vec::new(); states.len()];
    let (sender, mut changes) = mpsc::channel(1);
    let permits = Arc::new(Semaphore::new(CONCURRENT_LOOKUPS));
    // Dropping the set stops the tasks.
    let mut tasks = JoinSet::new();
    for (index, (_, provider)) in sources.0.iter().cloned().enumerate() {
        tasks.spawn(poll_source(index, provider, permits.clone(), sender.clone()));
    }
    drop(sender);
    while let Some((index, result)) = changes.recv().await {
        let source = &mut states[index];
        match result {
            Ok(addresses) => {
                info!(source = source.name, addresses = addresses.len(), "discovery updated");
                source.state = SeedSourceState::Ok { addresses: addresses.len() };
                known[index] = addresses;
            }
            Err(error) => {
                warn!(source = source.name, error, "discovery failed; retrying");
                source.state = SeedSourceState::Failed { error };
            }
        }
        let mut seen = BTreeSet::new();
        let all = fixed.iter().chain(known.iter().flatten()).copied();
        let mut addrs: Vec<_> = all.filter(|address| seen.insert(*address)).collect();
        if addrs.len() > ConfigLimits::CANDIDATES {
            let (found, max) = (addrs.len(), ConfigLimits::CANDIDATES);
            warn!(found, max, "discovery returned too many addresses; narrow the filters");
            addrs.truncate(max);
        }
        let found = sources.0.iter().zip(&known);
        let servers = found.flat_map(|((_, provider), addresses)| provider.servers(addresses));
        let listed_servers = servers.take(ConfigLimits::CANDIDATES).collect();
        let update = SeedUpdate { addrs, sources: states.clone(), listed_servers };
        if updates.send(update).await.is_err() {
            return;
        }
    }
}

async fn poll_source(
    index: usize,
    provider: Arc<dyn Provider>,
    permits: Arc<Semaphore>,
    changes: mpsc::Sender<(usize, LookupResult)>,
) {
    let mut previous = None;
    let mut pace = Pace::default();
    loop {
        let permit = permits.acquire().await;
        let provider = provider.clone();
        let result = spawn_blocking(move || provider.lookup()).await;
        drop(permit);
        let mut result = result.unwrap_or_else(|_| Err("internal error in the lookup".to_owned()));
        if let Ok(addresses) = &mut result {
            // Name servers rotate their records, which is not a change.
            addresses.sort_unstable();
            addresses.dedup();
        }
        let interval = pace.interval_after(&result);
        if previous.as_ref() != Some(&result) {
            previous = Some(result.clone());
            if changes.send((index, result)).await.is_err() {
                return;
            }
        }
        tokio::time::sleep(interval).await;
    }
}

/// Chooses the intervals between the lookups of one source.
#[derive(Default)]
struct Pace {
    interval: Duration,
    /// The error of the last lookup.
    error: Option<String>,
    /// The addresses of earlier lookups. Consul and Route 53 answer each query with a few random ones
    /// of a name's addresses, so a result that only differs from the last is no news.
    seen: BTreeSet<SocketAddr>,
}

impl Pace {
    fn interval_after(&mut self, result: &LookupResult) -> Duration {
        // Addresses come and go over the years.
        if self.seen.len() > 2 * ConfigLimits::CANDIDATES {
            self.seen.clear();
        }
        let known = self.seen.len();
        self.seen.extend(result.iter().flatten().take(ConfigLimits::CANDIDATES));
        let error = result.as_ref().err().cloned();
        let is_news = self.seen.len() > known || error != self.error;
        self.error = error;
        let doubled = (self.interval * 2).clamp(INTERVAL_MIN, INTERVAL_MAX);
        self.interval = if is_news { INTERVAL_MIN } else { doubled };
        self.interval
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn random_subsets_of_known_addresses_do_not_speed_up_polling() {
        let hosts = |hosts: [u8; 3]| Ok(hosts.map(|n| ([10, 0, 0, n], 1).into()).to_vec());
        let mut pace = Pace::default();
        let subsets = (0..10).map(|n| [n % 5, (n + 1) % 5, (n + 2) % 5]);
        let intervals = Vec::from_iter(subsets.map(|it| pace.interval_after(&hosts(it))));
        assert_eq!((intervals[2], intervals[9]), (INTERVAL_MIN, INTERVAL_MAX));
        assert_eq!(pace.interval_after(&hosts([0, 1, 5])), INTERVAL_MIN);
        let failure = Err("no response".to_owned());
        let results = [&failure, &failure, &hosts([0, 1, 2])];
        let intervals = results.map(|result| pace.interval_after(result));
        assert_eq!(intervals, [INTERVAL_MIN, INTERVAL_MIN * 2, INTERVAL_MIN]);
    }
}
