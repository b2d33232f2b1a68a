//! Network partitions, which can be one-way and can block datagrams, streams or both.

/// The maximum number of hosts in a run.
pub const HOSTS_MAX: usize = 24;

/// The traffic that one fault blocks.
#[derive(Clone, Debug)]
pub struct Partition {
    /// The id used to heal the partition.
    pub id: u32,
    /// For each sender, a bit mask of the hosts that its datagrams do not reach.
    pub datagrams: [u32; HOSTS_MAX],
    /// For each sender, a bit mask of the hosts that its streams do not reach.
    pub streams: [u32; HOSTS_MAX],
}

impl Partition {
    /// Creates a partition that blocks traffic from the hosts in mask `from` to those in mask `to`.
    pub fn one_way(id: u32, from: u32, to: u32, datagrams: bool, streams: bool) -> Self {
        let mut partition = Self { id, datagrams: [0; HOSTS_MAX], streams: [0; HOSTS_MAX] };
        for host in (0..HOSTS_MAX).filter(|host| from & (1 << host) != 0) {
            let others = to & !(1 << host);
            partition.datagrams[host] = if datagrams { others } else { 0 };
            partition.streams[host] = if streams { others } else { 0 };
        }
        partition
    }

    /// Blocks the reverse direction too.
    #[must_use]
    pub fn both_ways(mut self) -> Self {
        let one_way = self.clone();
        for (from, to) in (0..HOSTS_MAX).flat_map(|a| (0..HOSTS_MAX).map(move |b| (a, b))) {
            self.datagrams[to] |= ((one_way.datagrams[from] >> to) & 1) << from;
            self.streams[to] |= ((one_way.streams[from] >> to) & 1) << from;
        }
        self
    }
}

/// The network partitions that have begun and have not healed yet.
#[derive(Clone, Debug, Default)]
pub struct Partitions {
    partitions: Vec<Partition>,
    datagrams: [u32; HOSTS_MAX],
    streams: [u32; HOSTS_MAX],
}

impl Partitions {
    /// Blocks the traffic of `partition` too.
    pub fn begin(&mut self, partition: Partition) {
        self.partitions.push(partition);
        self.recompute();
    }

    /// Heals the partition with this id.
    pub fn heal(&mut self, id: u32) {
        self.partitions.retain(|partition| partition.id != id);
        self.recompute();
    }

    /// Ends all partitions.
    pub fn heal_all(&mut self) {
        self.partitions.clear();
        self.recompute();
    }

    fn recompute(&mut self) {
        self.datagrams = [0; HOSTS_MAX];
        self.streams = [0; HOSTS_MAX];
        for partition in &self.partitions {
            for host in 0..HOSTS_MAX {
                self.datagrams[host] |= partition.datagrams[host];
                self.streams[host] |= partition.streams[host];
            }
        }
    }

    /// A bit mask of the hosts that a datagram from `from` does not reach. A host always reaches
    /// itself.
    pub fn datagrams_blocked_from(&self, from: usize) -> u32 {
        self.datagrams[from] & !(1 << from)
    }

    /// Whether a datagram gets through.
    pub fn datagram_open(&self, from: usize, to: usize) -> bool {
        self.datagrams[from] & (1 << to) == 0
    }

    /// Whether a stream gets through, in this direction.
    pub fn stream_open(&self, from: usize, to: usize) -> bool {
        self.streams[from] & (1 << to) == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partitions_are_directional_and_heal_completely() {
        let mut partitions = Partitions::default();
        partitions.begin(Partition::one_way(1, 0b0011, 0b1100, true, false));
        assert!(!partitions.datagram_open(0, 2) && partitions.datagram_open(2, 0));
        assert!(partitions.stream_open(0, 2), "datagrams only");
        partitions.begin(Partition::one_way(2, 0b0001, 0b1110, false, true).both_ways());
        assert!(!partitions.stream_open(0, 3) && !partitions.stream_open(3, 0));
        assert!(partitions.stream_open(1, 2));
        partitions.heal(1);
        assert!(partitions.datagram_open(0, 2));
        partitions.heal(2);
        assert!(partitions.stream_open(0, 3) && partitions.stream_open(3, 0));
    }
}
