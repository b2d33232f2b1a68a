//! The event queue, ordered by time and then by insertion.
//!
//! The heap holds only 24-byte keys. The events live in a slab whose slots are reused, so sifting
//! is cheap and the queue does not allocate in the steady state.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Key {
    at: u64,
    sequence: u64,
    slot: u32,
}

/// A priority queue of timed events.
#[derive(Debug)]
pub(crate) struct Queue<E> {
    heap: BinaryHeap<Reverse<Key>>,
    slab: Vec<Option<E>>,
    free: Vec<u32>,
    sequence: u64,
}

impl<E> Default for Queue<E> {
    fn default() -> Self {
        Self { heap: BinaryHeap::new(), slab: Vec::new(), free: Vec::new(), sequence: 0 }
    }
}

impl<E> Queue<E> {
    /// Adds an event. Events with the same time are popped in insertion order.
    ///
    /// # Panics
    /// Panics if more than 2^32 events are queued.
    pub(crate) fn push(&mut self, at: u64, event: E) {
        let slot = match self.free.pop() {
            Some(slot) => {
                self.slab[slot as usize] = Some(event);
                slot
            }
            None => {
                self.slab.push(Some(event));
                u32::try_from(self.slab.len() - 1).expect("fewer than 2^32 events at once")
            }
        };
        self.heap.push(Reverse(Key { at, sequence: self.sequence, slot }));
        self.sequence += 1;
    }

    /// When the next event is due.
    pub(crate) fn next_at(&self) -> Option<u64> {
        self.heap.peek().map(|Reverse(key)| key.at)
    }

    pub(crate) fn pop(&mut self) -> Option<(u64, E)> {
        let Reverse(key) = self.heap.pop()?;
        self.free.push(key.slot);
        self.slab[key.slot as usize].take().map(|event| (key.at, event))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_ordered_by_time_then_insertion() {
        let mut queue = Queue::default();
        for (at, name) in [(5, 'c'), (1, 'a'), (5, 'd'), (2, 'b'), (5, 'e')] {
            queue.push(at, name);
        }
        let order: String = std::iter::from_fn(|| queue.pop().map(|(_, name)| name)).collect();
        assert_eq!(order, "abcde");
        assert!(queue.next_at().is_none());
    }

    #[test]
    fn slots_are_reused() {
        let mut queue = Queue::default();
        for round in 0..100 {
            queue.push(round, round);
            queue.push(round, round);
            assert!(queue.pop().is_some() && queue.pop().is_some());
        }
        assert_eq!(queue.slab.len(), 2);
    }
}
