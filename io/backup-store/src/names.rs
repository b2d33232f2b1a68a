//! The text form of object names and times.

use jiff::Timestamp;
use quorate_backup::{ManifestName, SegmentName, SnapshotName, Stamp, Timeline, Uptime};
use quorate_raft::ids::{ClusterId, ConfigVersion, Index, LogId, Term};
use quorate_raft::time::WallTime;
use quorate_sql::Position;

const SNAPSHOT_SUFFIX: &str = ".sqlite.zst";
const SEGMENT_SUFFIX: &str = ".log.zst";
const ORIGIN_SUFFIX: &str = ".origin";
const RESTORE_SUFFIX: &str = ".restore";
const UNCONFIRMED_SUFFIX: &str = ".unconfirmed";
const ENCRYPTED_SUFFIX: &str = ".age";
/// Precedes the ID of the keys of an encrypted snapshot.
const KEYS_PREFIX: &str = ".keys";
const NO_TIME: &str = "none";

fn timestamp(time: WallTime) -> Timestamp {
    let micros = i64::try_from(time.0).ok();
    micros.and_then(|micros| Timestamp::from_microsecond(micros).ok()).unwrap_or(Timestamp::MAX)
}

/// Formats a time in RFC 3339, in UTC and with microseconds.
#[must_use]
pub fn format_time(time: WallTime) -> String {
    format!("{:.6}", timestamp(time))
}

/// Parses an RFC 3339 or ISO 8601 time. `None` if it is invalid, has no UTC offset or precedes 1970.
pub(super) fn parse_time(text: &str) -> Option<WallTime> {
    u64::try_from(text.parse::<Timestamp>().ok()?.as_microsecond()).ok().map(WallTime)
}

/// A time in the basic format of ISO 8601, which has no characters that are special in names.
fn compact_time(time: WallTime) -> String {
    format_time(time).replace(['-', ':'], "")
}

/// The folder for the segments that were closed in the same hour as `uptime`. Sorts by uptime.
pub(super) fn hour_folder(uptime: Uptime) -> String {
    format!("{:06}", uptime.since(Uptime(0)).as_secs() / 3600)
}

/// The name of a timeline's folder, which identifies it among those of its shard.
#[must_use]
pub fn timeline_id(timeline: &Timeline) -> String {
    format!("{}-{}", timeline.cluster, timeline.log.0)
}

pub(super) fn parse_timeline_id(text: &str) -> Option<(ClusterId, LogId)> {
    let (cluster, log) = text.split_once('-')?;
    Some((ClusterId::parse(cluster)?, LogId(log.parse().ok()?)))
}

pub(super) fn snapshot_file(name: SnapshotName) -> String {
    let SnapshotName { at, uptime, taken, is_confirmed, keys } = name;
    let suffix = match keys {
        Some(keys) => format!("{KEYS_PREFIX}{}{SNAPSHOT_SUFFIX}{ENCRYPTED_SUFFIX}", keys.0),
        None => SNAPSHOT_SUFFIX.to_owned(),
    };
    let unconfirmed = if is_confirmed { "" } else { UNCONFIRMED_SUFFIX };
    let times = [taken.time, taken.earliest, taken.latest].map(compact_time);
    let times = if taken.is_certain() { times[0].clone() } else { times.join("-") };
    format!("{:020}-{}-{}-{times}{unconfirmed}{suffix}", at.index.0, at.term, uptime.0)
}

pub(super) fn parse_snapshot_file(file: &str) -> Option<SnapshotName> {
    let (stem, keys) = match file.strip_suffix(ENCRYPTED_SUFFIX) {
        Some(file) => {
            let (stem, keys) = file.strip_suffix(SNAPSHOT_SUFFIX)?.split_once(KEYS_PREFIX)?;
            (stem, Some(ConfigVersion(keys.parse().ok()?)))
        }
        None => (file.strip_suffix(SNAPSHOT_SUFFIX)?, None),
    };
    let is_confirmed = !stem.ends_with(UNCONFIRMED_SUFFIX);
    let stem = stem.strip_suffix(UNCONFIRMED_SUFFIX).unwrap_or(stem);
    let certain = fields(stem).map(|[index, term, uptime, t]| [index, term, uptime, t, t, t]);
    let [index, term, uptime, times @ ..] = certain.or_else(|| fields(stem))?;
    let [time, earliest, latest] = times.map(parse_time);
    let taken = Stamp { time: time?, earliest: earliest?, latest: latest? };
    Some(SnapshotName {
        at: position(index, term)?,
        uptime: Uptime(uptime.parse().ok()?),
        taken,
        is_confirmed,
        keys,
    })
}

pub(super) fn manifest_stem(ManifestName { version, uptime, time }: ManifestName) -> String {
    format!("{:020}-{}-{}", version.0, uptime.0, compact_time(time))
}

pub(super) fn parse_manifest_stem(stem: &str) -> Option<ManifestName> {
    let [version, uptime, time] = fields(stem)?;
    let (version, uptime) = (ConfigVersion(version.parse().ok()?), Uptime(uptime.parse().ok()?));
    Some(ManifestName { version, uptime, time: parse_time(time)? })
}

/// The name of the object which says that a cluster has continued a former one since a time.
pub(super) fn origin_file((former, since): (ClusterId, WallTime)) -> String {
    format!("{former}-{}{ORIGIN_SUFFIX}", compact_time(since))
}

pub(super) fn parse_origin_file(file: &str) -> Option<(ClusterId, WallTime)> {
    let [former, since] = fields(file.strip_suffix(ORIGIN_SUFFIX)?)?;
    Some((ClusterId::parse(former)?, parse_time(since)?))
}

pub(super) fn segment_file(name: SegmentName) -> String {
    let SegmentName { first, last: Position { index, term }, uptime: Uptime(uptime), .. } = name;
    let first_committed = name.first_committed.map_or_else(|| NO_TIME.to_owned(), compact_time);
    let times = [first_committed, compact_time(name.committed), compact_time(name.closed)];
    let (times, restore) =
        (times.join("-"), if name.ends_with_restore { RESTORE_SUFFIX } else { "" });
    format!("{:020}-{:020}-{term}-{uptime}-{times}{restore}{SEGMENT_SUFFIX}", first.0, index.0)
}

pub(super) fn parse_segment_file(file: &str) -> Option<SegmentName> {
    let stem = file.strip_suffix(SEGMENT_SUFFIX)?;
    let before_restore = stem.strip_suffix(RESTORE_SUFFIX);
    let [first, last, term, uptime, first_committed, committed, closed] =
        fields(before_restore.unwrap_or(stem))?;
    Some(SegmentName {
        first: Index(first.parse().ok()?),
        last: position(last, term)?,
        first_committed: match first_committed {
            NO_TIME => None,
            time => Some(parse_time(time)?),
        },
        committed: parse_time(committed)?,
        closed: parse_time(closed)?,
        uptime: Uptime(uptime.parse().ok()?),
        ends_with_restore: before_restore.is_some(),
    })
}

fn fields<const N: usize>(stem: &str) -> Option<[&str; N]> {
    stem.split('-').collect::<Vec<_>>().try_into().ok()
}

fn position(index: &str, term: &str) -> Option<Position> {
    Some(Position { index: Index(index.parse().ok()?), term: Term(term.parse().ok()?) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_stable_and_round_trip() {
        let time = parse_time("2026-03-01 13:00:05.25+01:00").unwrap();
        assert_eq!(format_time(time), "2026-03-01T12:00:05.250000Z");
        let uptime = Uptime(7_300_000_000);
        assert_eq!(hour_folder(uptime), "000002");
        let at = Position { index: Index(42), term: Term(3) };
        let snapshot = SnapshotName {
            at,
            uptime,
            taken: Stamp::certain(time),
            is_confirmed: true,
            keys: None,
        };
        let file = "00000000000000000042-3-7300000000-20260301T120005.250000Z.sqlite.zst";
        assert_eq!(snapshot_file(snapshot), file);
        assert_eq!(parse_snapshot_file(file), Some(snapshot));
        let taken = Stamp { time, earliest: WallTime(1), latest: time };
        let keys = Some(ConfigVersion(7));
        let doubted = SnapshotName { taken, is_confirmed: false, keys, ..snapshot };
        assert_eq!(parse_snapshot_file(&snapshot_file(doubted)), Some(doubted));
        for (ends_with_restore, first_committed) in [(false, None), (true, Some(time))] {
            let (first, committed) = (Index(7), WallTime(0));
            let name = SegmentName {
                first,
                last: at,
                first_committed,
                uptime,
                committed,
                closed: time,
                ends_with_restore,
            };
            assert_eq!(parse_segment_file(&segment_file(name)), Some(name));
        }
        assert_eq!(parse_segment_file("notes.log.zst"), None);
        assert_eq!(parse_time("2026-03-01 13:00:05"), None, "the time zone would be a guess");
    }
}
