//! Signal handling: the first SIGTERM or SIGINT starts a graceful shutdown, and the second exits
//! immediately.

use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::exit::Failure;

/// Installs the handlers. The first signal calls `first`. The second calls `last` and exits with
/// the message `killed`.
///
/// # Errors
/// [`Failure::Refused`] if a handler cannot be installed.
pub(crate) fn listen(
    first: impl FnOnce() + Send + 'static,
    last: impl FnOnce() + Send + 'static,
    killed: &'static str,
) -> Result<(), Failure> {
    let (mut terminate, mut interrupt) =
        (catch(SignalKind::terminate())?, catch(SignalKind::interrupt())?);
    tokio::spawn(async move {
        next(&mut terminate, &mut interrupt).await;
        first();
        next(&mut terminate, &mut interrupt).await;
        last();
        let killed = Failure::Killed(killed.to_owned());
        killed.print();
        std::process::exit(killed.code().into());
    });
    Ok(())
}

/// Ignores SIGHUP, which would otherwise end the process. Used when there are no certificates to
/// reload.
///
/// # Errors
/// [`Failure::Refused`] if the handler cannot be installed.
pub(crate) fn ignore_hangup() -> Result<(), Failure> {
    catch(SignalKind::hangup()).map(drop)
}

/// The handler stays installed for the life of the process, even if the `Signal` is dropped.
fn catch(kind: SignalKind) -> Result<Signal, Failure> {
    signal(kind)
        .map_err(|error| Failure::Refused(format!("cannot install signal handlers: {error}")))
}

async fn next(terminate: &mut Signal, interrupt: &mut Signal) {
    tokio::select! {
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
}
