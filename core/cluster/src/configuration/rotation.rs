//! A fair, stable preference order of servers for each log.
//!
//! Like `log mod n`, it spreads logs evenly over the servers. Unlike it, adding a server moves only
//! the logs that the new server takes over: one in every n from each other server. With up to 5
//! servers, the numbers of logs for which each server is first differ by at most 2 over any
//! consecutive range. The logs of a skipped server are spread evenly too, because the rotation
//! continues within its share.

/// The preference order of `count` slots for log `number`: a permutation of `0..count`.
pub(crate) fn order(number: u64, count: usize) -> Vec<usize> {
    let mut unused: Vec<usize> = (0..count).collect();
    let mut order = Vec::with_capacity(count);
    let mut rank = number;
    while !unused.is_empty() {
        let (slot, within) = first_slot(rank, unused.len());
        order.push(unused.remove(slot));
        rank = within;
    }
    order
}

/// The first slot for `number`, and how many smaller numbers have the same first slot.
fn first_slot(number: u64, count: usize) -> (usize, u64) {
    let (mut slot, mut rank) = (0, number);
    for (newest, size) in (1..count).zip(2u64..) {
        // The newest slot takes one in every `size` turns of each earlier slot. The offset differs
        // per slot, so that it does not take consecutive numbers.
        let taken = (slot as u64 + 1) % size;
        let (round, place) = (rank / size, rank % size);
        if place == taken {
            rank = round * (size - 1) + slot as u64;
            slot = newest;
        } else {
            rank = round * (size - 1) + place - u64::from(place > taken);
        }
    }
    (slot, rank)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// For each slot, how many of the first `logs` logs prefer it when `skipped` slots are ignored.
    fn shares(logs: u64, count: usize, skipped: &[usize]) -> Vec<usize> {
        let mut shares = vec![0; count];
        for log in 0..logs {
            let first = order(log, count).into_iter().find(|slot| !skipped.contains(slot));
            shares[first.unwrap()] += 1;
        }
        shares
    }

    fn spread(shares: &[usize], skipped: &[usize]) -> usize {
        let counts =
            || shares.iter().enumerate().filter(|(s, _)| !skipped.contains(s)).map(|(_, n)| *n);
        counts().max().unwrap() - counts().min().unwrap()
    }

    #[test]
    fn every_order_is_a_permutation() {
        for count in 0..=9 {
            for log in 0..500 {
                let mut all = order(log, count);
                all.sort_unstable();
                assert_eq!(all, (0..count).collect::<Vec<_>>());
            }
        }
        assert_eq!(order(u64::MAX, 64).len(), 64);
    }

    #[test]
    fn logs_are_spread_evenly_even_when_a_slot_is_skipped() {
        for (count, max_gap, max_gap_skip) in
            [(2, 1, 0), (3, 1, 2), (4, 2, 3), (5, 2, 3), (7, 3, 4)]
        {
            for logs in 1..400 {
                assert!(spread(&shares(logs, count, &[]), &[]) <= max_gap, "{count} {logs}");
                let skipped = [0];
                let shares = shares(logs, count, &skipped);
                assert!(spread(&shares, &skipped) <= max_gap_skip, "{count} {logs}");
            }
        }
    }

    #[test]
    fn adding_a_slot_moves_logs_only_to_the_new_slot() {
        for count in 1..12 {
            let mut moved = 0;
            for log in 0..1000 {
                let (before, after) = (order(log, count)[0], order(log, count + 1)[0]);
                assert!(after == before || after == count, "log {log} of {count}");
                moved += usize::from(after == count);
            }
            assert!(moved.abs_diff(1000 / (count + 1)) <= count, "{count}: {moved}");
        }
    }
}
