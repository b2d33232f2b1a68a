//! Background work on a node's files, which runs on a thread of its own or as a step.
//!
//! A node gives each task a thread. A simulator must decide when everything happens, so it calls
//! [`use_steps`]. A task is then a [`Step`] that runs when the simulator chooses, or when something
//! waits for it.

use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex, mpsc};
use std::thread::{self, Builder, JoinHandle};

use quorate_system::lock;

thread_local! {
    /// The steps that this thread has started and not taken. `None` if it starts threads.
    static STEPS: RefCell<Option<Vec<Step>>> = const { RefCell::new(None) };
}

/// Makes steps of all the tasks that this thread starts from now on.
pub fn use_steps() {
    STEPS.with_borrow_mut(|steps| _ = steps.get_or_insert_default());
}

/// Whether this thread has called [`use_steps`].
pub fn uses_steps() -> bool {
    STEPS.with_borrow(Option::is_some)
}

/// Takes the steps that this thread has started since the last call, oldest first.
#[must_use]
pub fn take_steps() -> Vec<Step> {
    STEPS.with_borrow_mut(|steps| steps.as_mut().map(std::mem::take).unwrap_or_default())
}

/// A thread with the stack that SQLite needs. On any other, it refuses less deep statements.
pub fn sql_thread(name: impl Into<String>) -> Builder {
    Builder::new().name(name.into()).stack_size(crate::STACK_BYTES)
}

type Work = Box<dyn FnOnce() + Send>;

/// A task without a thread.
#[derive(Clone)]
pub struct Step(Arc<Mutex<Option<Work>>>);

impl Step {
    /// Runs the task to its end, unless it has run already.
    pub fn run(&self) {
        let work = lock(&self.0).take();
        work.into_iter().for_each(|work| work());
    }
}

/// A handle to background work with a result. Dropping it does not stop the work.
pub enum Task<T> {
    /// Work that runs on its own thread.
    Thread(JoinHandle<T>),
    /// Work that the simulator runs as a step, and its result.
    Step(Step, Mutex<mpsc::Receiver<thread::Result<T>>>),
}

impl<T: Send + 'static> Task<T> {
    /// Starts `work`. Fails if a thread cannot be spawned.
    pub fn start(
        name: impl Into<String>,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> std::io::Result<Self> {
        if !uses_steps() {
            return sql_thread(name).spawn(work).map(Self::Thread);
        }
        let (sender, result) = mpsc::channel();
        let work = move || _ = sender.send(catch_unwind(AssertUnwindSafe(work)));
        let step = Step(Arc::new(Mutex::new(Some(Box::new(work)))));
        STEPS.with_borrow_mut(|steps| steps.iter_mut().for_each(|steps| steps.push(step.clone())));
        Ok(Self::Step(step, Mutex::new(result)))
    }

    /// Whether the work has ended.
    pub fn is_finished(&self) -> bool {
        match self {
            Self::Thread(thread) => thread.is_finished(),
            Self::Step(step, _) => lock(&step.0).is_none(),
        }
    }

    /// Waits for the result. Fails if the work has panicked.
    pub fn join(self) -> thread::Result<T> {
        match self {
            Self::Thread(thread) => thread.join(),
            Self::Step(step, result) => {
                step.run();
                lock(&result).try_recv().unwrap_or_else(|error| Err(Box::new(error)))
            }
        }
    }
}

impl<T> std::fmt::Debug for Task<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Task").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn step_runs_once_when_it_is_chosen_or_awaited() {
        let on_own_thread = thread::spawn(|| {
            use_steps();
            let start = || Task::start("test", || thread::current().id()).unwrap();
            let (chosen, awaited) = (start(), start());
            let steps = take_steps();
            steps[0].run();
            assert!(chosen.is_finished() && !awaited.is_finished());
            for task in [chosen, awaited] {
                assert_eq!(task.join().unwrap(), thread::current().id());
            }
            steps[1].run();
        });
        on_own_thread.join().unwrap();
    }
}
