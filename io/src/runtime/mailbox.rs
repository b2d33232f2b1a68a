//! A queue of calls to a worker thread.
//!
//! The standard library's channel is not used because it notifies while holding its lock. If the
//! woken thread preempts the sender, it blocks on that lock and goes back to sleep.

use std::collections::VecDeque;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use crate::lock;
use crate::spin_wait::SpinWait;

struct Queue<T> {
    items: VecDeque<T>,
    /// Whether the receiver is blocked on the condition variable.
    receiver_parked: bool,
    /// Whether the sender or the receiver has been dropped.
    closed: bool,
}

struct Shared<T> {
    queue: Mutex<Queue<T>>,
    not_empty: Condvar,
}

/// The sending end. After it is dropped, the receiver drains the queue and then gets `None`.
pub(super) struct Sender<T>(Arc<Shared<T>>);

/// The receiving end.
pub(super) struct Receiver<T> {
    shared: Arc<Shared<T>>,
    spin_wait: SpinWait,
}

/// An additional, non-blocking consumer of the queue.
pub(super) struct Helper<T>(Arc<Shared<T>>);

/// Creates an unbounded mailbox. The sender is responsible for limiting its size.
pub(super) fn mailbox<T>() -> (Sender<T>, Receiver<T>) {
    let queue = Queue { items: VecDeque::new(), receiver_parked: false, closed: false };
    let shared = Arc::new(Shared { queue: Mutex::new(queue), not_empty: Condvar::new() });
    (Sender(Arc::clone(&shared)), Receiver { shared, spin_wait: SpinWait::default() })
}

impl<T> Shared<T> {
    fn lock(&self) -> MutexGuard<'_, Queue<T>> {
        lock(&self.queue)
    }

    fn update(&self, change: impl FnOnce(&mut Queue<T>)) {
        let mut queue = self.lock();
        change(&mut queue);
        let receiver_parked = queue.receiver_parked;
        drop(queue);
        if receiver_parked {
            self.not_empty.notify_one();
        }
    }
}

impl<T> Sender<T> {
    /// Enqueues an item, or drops it if the receiver is gone.
    pub(super) fn send(&self, item: T) {
        self.0.update(|queue| {
            if !queue.closed {
                queue.items.push_back(item);
            }
        });
    }

    /// Creates an additional consumer.
    pub(super) fn helper(&self) -> Helper<T> {
        Helper(Arc::clone(&self.0))
    }
}

impl<T> Helper<T> {
    /// Takes the first item if it satisfies `predicate`. Never blocks.
    pub(super) fn take_if(&self, predicate: impl FnOnce(&T) -> bool) -> Option<T> {
        let mut queue = self.0.lock();
        if queue.items.front().is_some_and(predicate) { queue.items.pop_front() } else { None }
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        self.0.update(|queue| queue.closed = true);
    }
}

impl<T> Receiver<T> {
    /// Waits for the next item, or returns `None` once the mailbox is closed and empty. Calls
    /// `on_idle` once if nothing arrives within `idle_timeout`, and then keeps waiting.
    pub(super) fn recv_or_idle(
        &mut self,
        idle_timeout: Duration,
        on_idle: impl FnOnce(),
    ) -> Option<T> {
        let start = Instant::now();
        let spun = self.spin_wait.spin(start, || {
            let mut queue = self.shared.lock();
            let next = queue.items.pop_front();
            (next.is_some() || queue.closed).then_some(next)
        });
        let next = spun.unwrap_or_else(|| self.park(idle_timeout, on_idle));
        self.spin_wait.finish_wait(start);
        next
    }

    fn park(&self, idle_timeout: Duration, on_idle: impl FnOnce()) -> Option<T> {
        self.park_timeout(idle_timeout).unwrap_or_else(|| {
            on_idle();
            self.park_timeout(Duration::MAX).flatten()
        })
    }

    /// Returns `None` on timeout, and `Some(None)` once the mailbox is closed and empty.
    fn park_timeout(&self, timeout: Duration) -> Option<Option<T>> {
        let idle = |queue: &mut Queue<T>| queue.items.is_empty() && !queue.closed;
        let mut queue = self.shared.lock();
        queue.receiver_parked = idle(&mut queue);
        let slept = self.shared.not_empty.wait_timeout_while(queue, timeout, idle);
        let (mut queue, waited) = slept.unwrap_or_else(PoisonError::into_inner);
        queue.receiver_parked = false;
        (!waited.timed_out()).then(|| queue.items.pop_front())
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        let mut queue = self.shared.lock();
        queue.closed = true;
        let items = std::mem::take(&mut queue.items);
        drop(queue);
        drop(items);
    }
}

#[cfg(test)]
mod tests {
    use std::thread;
    use std::time::Duration;

    use super::*;

    fn next<T>(receiver: &mut Receiver<T>) -> Option<T> {
        receiver.recv_or_idle(Duration::MAX, || ())
    }

    #[test]
    fn items_arrive_in_order_after_the_sender_is_dropped() {
        let (sender, mut receiver) = mailbox();
        (0..5).for_each(|n| sender.send(n));
        drop(sender);
        let all: Vec<i32> = std::iter::from_fn(|| next(&mut receiver)).collect();
        assert_eq!(all, [0, 1, 2, 3, 4]);
        assert_eq!(next(&mut receiver), None);
    }

    #[test]
    fn no_item_is_lost_whether_the_receiver_spins_or_parks() {
        let (call_tx, mut calls) = mailbox();
        let (reply_tx, mut replies) = mailbox();
        let thread = thread::spawn(move || {
            while let Some(n) = next(&mut calls) {
                reply_tx.send(n);
            }
        });
        for n in 0..2000 {
            // Occasionally wait long enough for the receiver to park.
            if n % 100 == 0 {
                thread::sleep(Duration::from_millis(2));
            }
            call_tx.send(n);
            assert_eq!(next(&mut replies), Some(n));
        }
        drop(call_tx);
        assert_eq!(next(&mut replies), None);
        thread.join().unwrap();
    }

    #[test]
    fn helper_takes_the_first_item_only_if_it_matches() {
        let (sender, mut receiver) = mailbox();
        let helper = sender.helper();
        assert_eq!(helper.take_if(|_| true), None);
        [1, 2].into_iter().for_each(|n| sender.send(n));
        assert_eq!(helper.take_if(|n| *n == 2), None);
        assert_eq!(helper.take_if(|n| *n == 1), Some(1));
        assert_eq!(next(&mut receiver), Some(2));
    }

    #[test]
    fn idle_callback_runs_once_and_waiting_continues() {
        let (sender, mut receiver) = mailbox();
        sender.send(1);
        let idle_timeout = Duration::from_millis(1);
        let queued = receiver.recv_or_idle(idle_timeout, || unreachable!("an item is queued"));
        assert_eq!(queued, Some(1));
        let thread = thread::spawn(move || {
            let mut idle_calls = 0;
            (receiver.recv_or_idle(idle_timeout, || idle_calls += 1), idle_calls)
        });
        thread::sleep(Duration::from_millis(20));
        sender.send(2);
        assert_eq!(thread.join().unwrap(), (Some(2), 1));
    }

    #[test]
    fn items_are_dropped_once_the_receiver_is_gone() {
        let (sender, receiver) = mailbox();
        let item = Arc::new(());
        sender.send(Arc::clone(&item));
        drop(receiver);
        sender.send(Arc::clone(&item));
        assert_eq!(Arc::strong_count(&item), 1);
    }
}
