//! Signal handling: the first SIGTERM or SIGINT starts a graceful shutdown, and the second exits
//! immediately.

use quorate_service::Error;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::exit::Failure;

/// SIGTERM and SIGINT, which no longer end the process.
pub(crate) struct StopSignals {
    terminate: Signal,
    interrupt: Signal,
}

impl StopSignals {
    /// Installs the handlers. Must be called within a runtime.
    ///
    /// # Errors
    /// [`Error::Refused`] if a handler cannot be installed.
    pub(crate) fn catch() -> Result<Self, Error> {
        let terminate = catch(SignalKind::terminate())?;
        Ok(Self { terminate, interrupt: catch(SignalKind::interrupt())? })
    }

    /// Like [`Self::catch`], before there is a runtime. A signal is kept until [`Self::listen`].
    pub(crate) fn catch_early() -> Result<Self, Error> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build();
        runtime.map_err(failed_to_catch)?.block_on(async { Self::catch() })
    }

    /// The first signal calls `on_first`. The second calls `on_second` and exits with the message
    /// `killed`.
    pub(crate) fn listen(
        mut self,
        on_first: impl FnOnce() + Send + 'static,
        on_second: impl FnOnce() + Send + 'static,
        killed: &'static str,
    ) {
        tokio::spawn(async move {
            self.next().await;
            on_first();
            self.next().await;
            on_second();
            let killed = Failure::Killed(killed.to_owned());
            killed.print();
            std::process::exit(killed.code().into());
        });
    }

    async fn next(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
        }
    }
}

/// Calls `reload` at each SIGHUP, which then no longer ends the process.
///
/// # Errors
/// [`Error::Refused`] if the handler cannot be installed.
pub(crate) fn on_hangup(reload: impl Fn() + Send + 'static) -> Result<(), Error> {
    let mut hangup = catch(SignalKind::hangup())?;
    tokio::spawn(async move {
        while hangup.recv().await.is_some() {
            reload();
        }
    });
    Ok(())
}

/// The handler stays installed for the life of the process, even if the `Signal` is dropped.
pub(super) fn catch(kind: SignalKind) -> Result<Signal, Error> {
    signal(kind).map_err(failed_to_catch)
}

fn failed_to_catch(error: std::io::Error) -> Error {
    Error::Refused(format!("cannot install signal handlers: {error}"))
}
