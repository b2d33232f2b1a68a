//! Derives [`Timings`] from Hazelcast's properties. The rules are documented on
//! [`Settings`](super::Settings).

use std::time::Duration;

use quorate_cluster::Timings;

use super::error::{ConfigError, Result};
use super::hazelcast::{Hazelcast, Located, Properties};
use super::note::Notes;

/// Hazelcast's heartbeat interval is divided by this to get the Raft heartbeat interval.
const HEARTBEAT_DIVISOR: u32 = 50;
/// The longest Raft heartbeat interval. It gives an election timeout of 3 to 6 s.
const HEARTBEAT_MAX: Duration = Duration::from_secs(1);
/// The smallest heartbeat timeout, in intervals, that does not cause a warning.
const TIMEOUT_INTERVALS_MIN: u64 = 3;
/// The default heartbeat timeout, in intervals.
const TIMEOUT_INTERVALS_DEFAULT: u64 = 6;
/// How much longer than its own bootstrap wait a node defers to another node.
const DEFER_MARGIN: Duration = Duration::from_secs(1);
/// The smallest heartbeat timeout, in election timeouts, that does not cause a warning.
const TIMEOUT_ELECTIONS_MIN: u32 = 3;
/// The shortest wait before bootstrapping, in intervals between the announcements of a node that is
/// looking for a cluster.
const BOOTSTRAP_ANNOUNCEMENTS_MIN: u32 = 2;

/// Computes the timings for this file.
pub(super) fn from_hazelcast(hazelcast: &Hazelcast, notes: &mut Notes) -> Result<Timings> {
    let mut timings = Timings::default();
    let properties = &hazelcast.properties;
    apply_heartbeat_interval(&mut timings, properties, notes);
    heartbeat_timeout(&mut timings, properties, notes)?;
    apply_bootstrap_waits(&mut timings, hazelcast, notes);
    add_property_notes(properties, notes);
    Ok(timings)
}

fn seconds(property: &Located<u32>) -> Duration {
    Duration::from_secs(u64::from(property.value))
}

fn apply_heartbeat_interval(timings: &mut Timings, properties: &Properties, notes: &mut Notes) {
    let Some(interval) = &properties.heartbeat_interval else { return };
    let default_interval = timings.heartbeat;
    timings.heartbeat =
        (seconds(interval) / HEARTBEAT_DIVISOR).clamp(default_interval, HEARTBEAT_MAX);
    timings.election_min = timings.heartbeat * 3;
    timings.election_max = timings.heartbeat * 6;
    let ms = timings.heartbeat.as_millis();
    let message =
        format!("scaled to a Raft heartbeat interval of {ms} ms to keep leader elections fast");
    notes.info(interval.location.clone(), message);
}

fn heartbeat_timeout(
    timings: &mut Timings,
    properties: &Properties,
    notes: &mut Notes,
) -> Result<()> {
    let interval = properties.heartbeat_interval.as_ref().map(|property| u64::from(property.value));
    let Some(heartbeat_timeout) = &properties.max_no_heartbeat else {
        let derived = Duration::from_secs(interval.unwrap_or(0) * TIMEOUT_INTERVALS_DEFAULT);
        timings.max_no_heartbeat = timings.max_no_heartbeat.max(derived);
        return Ok(());
    };
    timings.max_no_heartbeat = seconds(heartbeat_timeout);
    let limit_seconds = u64::from(heartbeat_timeout.value);
    if let Some(interval_seconds) = interval {
        let min_seconds = interval_seconds * TIMEOUT_INTERVALS_MIN;
        if limit_seconds <= interval_seconds {
            let location = heartbeat_timeout.location.clone();
            return Err(ConfigError::HeartbeatTimeoutTooShort {
                location,
                limit_seconds,
                interval_seconds,
                min_seconds,
            });
        }
        if limit_seconds < min_seconds {
            notes.warn(
                heartbeat_timeout.location.clone(),
                format!(
                    "shorter than three heartbeat intervals, so a brief pause may remove healthy \
                     servers; use {min_seconds} or more"
                ),
            );
            return Ok(());
        }
    }
    if timings.max_no_heartbeat < timings.election_max * TIMEOUT_ELECTIONS_MIN {
        let ms = timings.election_max.as_millis();
        let message = format!(
            "close to the election timeout (up to {ms} ms), so a brief pause may remove healthy \
             servers; use 2 or more"
        );
        notes.warn(heartbeat_timeout.location.clone(), message);
    }
    Ok(())
}

fn apply_bootstrap_waits(timings: &mut Timings, hazelcast: &Hazelcast, notes: &mut Notes) {
    let properties = &hazelcast.properties;
    let multicast = &hazelcast.network.join.multicast;
    let wait = match &properties.wait_before_join {
        Some(wait) => Some(seconds(wait)),
        None if multicast.enabled => multicast.timeout,
        None => None,
    };
    if let Some(wait) = wait {
        let min_wait = timings.announce_seeking * BOOTSTRAP_ANNOUNCEMENTS_MIN;
        timings.bootstrap_wait = wait.max(min_wait);
        timings.defer_wait = timings.bootstrap_wait + DEFER_MARGIN;
        if wait < min_wait
            && let Some(property) = &properties.wait_before_join
        {
            let ms = min_wait.as_millis();
            let message =
                format!("raised to {ms} ms, the minimum time needed to discover other nodes");
            notes.warn(property.location.clone(), message);
        }
    }
    let Some(max_wait) = &properties.max_wait_before_join else { return };
    if seconds(max_wait) < timings.bootstrap_wait {
        let message = "shorter than the wait before bootstrapping a cluster, which is not reduced";
        notes.warn(max_wait.location.clone(), message);
    }
    let rest = seconds(max_wait).saturating_sub(timings.bootstrap_wait);
    timings.defer_wait = timings.defer_wait.min(rest.max(DEFER_MARGIN));
}

fn add_property_notes(properties: &Properties, notes: &mut Notes) {
    let mut note = |property: &Option<Located<u32>>, message: &str| {
        if let Some(Located { location, .. }) = property {
            notes.info(location.clone(), message);
        }
    };
    if properties.initial_min_cluster_size.as_ref().is_some_and(|property| property.value > 1) {
        note(
            &properties.initial_min_cluster_size,
            "nodes start normally, but databases can be created only once the cluster has reached \
             this size",
        );
    }
    note(&properties.max_join, "ignored: a node retries joining indefinitely");
    let merge = "ignored: clusters with the same group name are compared as soon as they discover each \
         other";
    note(&properties.merge_first_run_delay, merge);
    note(&properties.merge_next_run_delay, merge);
}
