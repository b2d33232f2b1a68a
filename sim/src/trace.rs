//! The macros with which the world traces its events.

pub use quorate_sim_trace::*;

/// Traces an event of a world. The text is formatted only if tracing is on.
macro_rules! trace_event {
    ($world:expr, $event:expr, $($text:tt)*) => {
        if $world.trace.is_on() {
            let now = $world.now;
            $world.trace.record(now, $event, format_args!($($text)*));
        }
    };
}
pub(crate) use trace_event;

/// Traces an event of a host, with the name of its [`EventKind`](crate::view::EventKind) and
/// optionally the log that it concerns.
macro_rules! trace_host {
    ($world:expr, $host:expr, $kind:ident($log:expr), $($text:tt)*) => {{
        use $crate::view::{EventKind, TraceEvent};
        let event = TraceEvent::Log($host, EventKind::$kind, $log);
        $crate::trace::trace_event!($world, event, $($text)*)
    }};
    ($world:expr, $host:expr, $kind:ident, $($text:tt)*) => {{
        use $crate::view::{EventKind, TraceEvent};
        $crate::trace::trace_event!($world, TraceEvent::at($host, EventKind::$kind), $($text)*)
    }};
}
pub(crate) use trace_host;

/// Traces an event of a failover client. The line starts with the client's name.
macro_rules! trace_client {
    ($world:expr, $app:expr, $($text:tt)*) => {{
        use $crate::view::{EventKind, Lane, TraceEvent};
        let event = TraceEvent::InLane(Lane::Failover($app), EventKind::Clients);
        $crate::trace::trace_event!($world, event, "client {} {}", $app, format_args!($($text)*))
    }};
}
pub(crate) use trace_client;
