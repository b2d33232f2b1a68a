//! Polls a future again at once if it woke itself.
//!
//! hyper passes a request body through a channel within the connection's task, so that task wakes
//! itself on every request. Tokio treats this as a yield and wakes another worker thread to steal
//! the task, which costs more than a short request.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::task::{Context, Wake, Waker};

use futures_util::task::AtomicWaker;

/// After this many polls in a row the future yields to other tasks.
const POLLS_MAX: usize = 4;

const IDLE: u8 = 0;
const POLLING: u8 = 1;
const WOKEN_WHILE_POLLING: u8 = 2;

#[derive(Default)]
struct WakeFilter {
    state: AtomicU8,
    task: AtomicWaker,
}

impl Wake for WakeFilter {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        let absorb = |state| (state != IDLE).then_some(WOKEN_WHILE_POLLING);
        if self.state.try_update(Ordering::SeqCst, Ordering::SeqCst, absorb).is_err() {
            self.task.wake();
        }
    }
}

/// Runs `future` without passing on the wakeups that occur while it is being polled.
pub(super) async fn repoll<F: Future>(future: F) -> F::Output {
    let (mut future, filter) = (pin!(future), Arc::<WakeFilter>::default());
    let waker = Waker::from(Arc::clone(&filter));
    std::future::poll_fn(|context| {
        filter.task.register(context.waker());
        for _ in 0..POLLS_MAX {
            filter.state.store(POLLING, Ordering::SeqCst);
            let poll = future.as_mut().poll(&mut Context::from_waker(&waker));
            if filter.state.swap(IDLE, Ordering::SeqCst) == POLLING || poll.is_ready() {
                return poll;
            }
        }
        context.waker().wake_by_ref();
        std::task::Poll::Pending
    })
    .await
}

#[cfg(test)]
mod tests {
    use std::task::Poll;

    use super::*;

    /// Counts how often the runtime polls a future that wakes itself `wakeups` times.
    async fn outer_polls(mut wakeups: usize) -> usize {
        let inner = std::future::poll_fn(|context| {
            let Some(left) = wakeups.checked_sub(1) else { return Poll::Ready(()) };
            wakeups = left;
            context.waker().wake_by_ref();
            Poll::Pending
        });
        let (mut outer, mut polls) = (pin!(repoll(inner)), 0);
        std::future::poll_fn(|context| {
            polls += 1;
            outer.as_mut().poll(context)
        })
        .await;
        polls
    }

    #[tokio::test]
    async fn only_a_few_own_wakeups_are_absorbed() {
        assert_eq!(outer_polls(POLLS_MAX - 1).await, 1);
        assert_eq!(outer_polls(POLLS_MAX).await, 2);
    }

    #[tokio::test]
    async fn wakeups_from_other_threads_are_never_lost() {
        let (tx, mut rx) = tokio::sync::mpsc::channel(1);
        std::thread::spawn(move || (0..10_000).for_each(|n| tx.blocking_send(n).unwrap()));
        repoll(async {
            for n in 0..10_000 {
                assert_eq!(rx.recv().await, Some(n));
            }
        })
        .await;
    }
}
