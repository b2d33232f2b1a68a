//! Signal handling: the first SIGTERM or SIGINT starts a graceful shutdown, and the second exits
//! immediately.

use quorate_service::Error;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::exit::Failure;

/// Installs the handlers. The first signal calls `on_first`. The second calls `on_second` and exits with
/// the message `killed`.
///
/// # Errors
/// [`Error::Refused`] if a handler cannot be installed.
pub(crate) fn listen(
    on_first: impl FnOnce() + Send + 'static,
    on_second: impl FnOnce() + Send + 'static,
    killed: &'static str,
) -> Result<(), Error> {
    let mut terminate = catch(SignalKind::terminate())?;
    let mut interrupt = catch(SignalKind::interrupt())?;
    tokio::spawn(async move {
        next(&mut terminate, &mut interrupt).await;
        on_first();
        next(&mut terminate, &mut interrupt).await;
        on_second();
        let killed = Failure::Killed(killed.to_owned());
        killed.print();
        std::process::exit(killed.code().into());
    });
    Ok(())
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
    signal(kind).map_err(|error| Error::Refused(format!("cannot install signal handlers: {error}")))
}

async fn next(terminate: &mut Signal, interrupt: &mut Signal) {
    tokio::select! {
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
}
