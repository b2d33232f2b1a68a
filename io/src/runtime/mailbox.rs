//! A queue of calls to a worker thread.
//!
//! The standard library's channel is not used because it notifies while holding its lock. If the
//! woken thread preempts the sender, it blocks on that lock and goes back to sleep.

use std::collections::VecDeque;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use crate::lull::Lull;

struct Queue<T> {
    waiting: VecDeque<T>,
    /// Whether the receiver is blocked on the condition variable.
    asleep: bool,
    /// Whether the sender or the receiver has been dropped.
    closed: bool,
}

struct Shared<T> {
    queue: Mutex<Queue<T>>,
    bell: Condvar,
}

/// The sending end. After it is dropped, the receiver drains the queue and then gets `None`.
pub(super) struct Sender<T>(Arc<Shared<T>>);

/// The receiving end.
pub(super) struct Receiver<T> {
    shared: Arc<Shared<T>>,
    lull: Lull,
}

/// An additional, non-blocking consumer of the queue.
pub(super) struct Helper<T>(Arc<Shared<T>>);

/// No item arrived before the timeout.
struct NothingCame;

/// Creates an unbounded mailbox. The sender is responsible for limiting its size.
pub(super) fn mailbox<T>() -> (Sender<T>, Receiver<T>) {
    let queue = Queue { waiting: VecDeque::new(), asleep: false, closed: false };
    let shared = Arc::new(Shared { queue: Mutex::new(queue), bell: Condvar::new() });
    (Sender(Arc::clone(&shared)), Receiver { shared, lull: Lull::default() })
}

impl<T> Shared<T> {
    fn lock(&self) -> MutexGuard<'_, Queue<T>> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn change(&self, change: impl FnOnce(&mut Queue<T>)) {
        let mut queue = self.lock();
        change(&mut queue);
        let asleep = queue.asleep;
        drop(queue);
        if asleep {
            self.bell.notify_one();
        }
    }
}

impl<T> Sender<T> {
    /// Enqueues an item, or drops it if the receiver is gone.
    pub(super) fn send(&self, item: T) {
        self.0.change(|queue| {
            if !queue.closed {
                queue.waiting.push_back(item);
            }
        });
    }

    /// Creates an additional consumer.
    pub(super) fn helper(&self) -> Helper<T> {
        Helper(Arc::clone(&self.0))
    }
}

impl<T> Helper<T> {
    /// Takes the first item if it satisfies `fits`. Never blocks.
    pub(super) fn take_if(&self, fits: impl FnOnce(&T) -> bool) -> Option<T> {
        let mut queue = self.0.lock();
        if queue.waiting.front().is_some_and(fits) { queue.waiting.pop_front() } else { None }
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        self.0.change(|queue| queue.closed = true);
    }
}

impl<T> Receiver<T> {
    /// Waits for the next item, or returns `None` once the mailbox is closed and empty. Calls
    /// `rest` once if nothing arrives within `patience`, and then keeps waiting.
    pub(super) fn receive_or(&mut self, patience: Duration, rest: impl FnOnce()) -> Option<T> {
        let began = Instant::now();
        let at_once = self.lull.look(began, || {
            let mut queue = self.shared.lock();
            let next = queue.waiting.pop_front();
            (next.is_some() || queue.closed).then_some(next)
        });
        let next = at_once.unwrap_or_else(|| self.sleep(patience, rest));
        self.lull.ended(began);
        next
    }

    fn sleep(&self, patience: Duration, rest: impl FnOnce()) -> Option<T> {
        let mut rest = Some(rest);
        loop {
            let at_most = if rest.is_some() { patience } else { Duration::MAX };
            match (self.sleep_for(at_most), rest.take()) {
                (Ok(next), _) => return next,
                (Err(NothingCame), Some(rest)) => rest(),
                (Err(NothingCame), None) => {}
            }
        }
    }

    fn sleep_for(&self, at_most: Duration) -> Result<Option<T>, NothingCame> {
        let idle = |queue: &mut Queue<T>| queue.waiting.is_empty() && !queue.closed;
        let mut queue = self.shared.lock();
        queue.asleep = idle(&mut queue);
        let slept = self.shared.bell.wait_timeout_while(queue, at_most, idle);
        let (mut queue, waited) = slept.unwrap_or_else(PoisonError::into_inner);
        queue.asleep = false;
        if waited.timed_out() { Err(NothingCame) } else { Ok(queue.waiting.pop_front()) }
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        let mut queue = self.shared.lock();
        queue.closed = true;
        let waiting = std::mem::take(&mut queue.waiting);
        drop(queue);
        drop(waiting);
    }
}

#[cfg(test)]
mod tests {
    use std::thread;
    use std::time::Duration;

    use super::*;

    fn next<T>(receiver: &mut Receiver<T>) -> Option<T> {
        receiver.receive_or(Duration::MAX, || ())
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
        let (there, mut calls) = mailbox();
        let (back, mut answers) = mailbox();
        let thread = thread::spawn(move || {
            while let Some(n) = next(&mut calls) {
                back.send(n);
            }
        });
        for n in 0..2000 {
            // Occasionally wait long enough for the receiver to park.
            if n % 100 == 0 {
                thread::sleep(Duration::from_millis(2));
            }
            there.send(n);
            assert_eq!(next(&mut answers), Some(n));
        }
        drop(there);
        assert_eq!(next(&mut answers), None);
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
        let patience = Duration::from_millis(1);
        assert_eq!(receiver.receive_or(patience, || unreachable!("an item is queued")), Some(1));
        let thread = thread::spawn(move || {
            let mut rests = 0;
            (receiver.receive_or(patience, || rests += 1), rests)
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
