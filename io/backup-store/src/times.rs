//! Reads the times that operators type.

use jiff::civil::{DateTime, Time};
use jiff::fmt::rfc2822;
use jiff::tz::TimeZone;
use jiff::{Span, Timestamp, ZonedDateTime};
use quorate_raft::time::WallTime;

const EXPECTED: &str = "expected a time such as 2026-03-01T12:00:05Z, '2026-03-01 13:00', 13:00:05, \
                        'yesterday 13:00' or '10 minutes ago'";

/// Reads an absolute or a relative time. One without an offset is in this machine's time zone.
///
/// # Errors
/// The text has no known form, or a change of the clocks has skipped or repeated that time.
pub fn read_time(text: &str) -> Result<WallTime, String> {
    let now = ZonedDateTime::now();
    // A machine that names no zone at all, as many containers do, is on UTC.
    let is_unnamed = now.time_zone().is_unknown() && std::env::var_os("TZ").is_none();
    let now = if is_unnamed { now.with_time_zone(TimeZone::UTC) } else { now };
    let micros = resolve(text.trim(), &now)?.as_microsecond();
    u64::try_from(micros).map(WallTime).map_err(|_| EXPECTED.to_owned())
}

fn resolve(text: &str, now: &ZonedDateTime) -> Result<Timestamp, String> {
    if let Some(instant) = instant(text, now) {
        return Ok(instant);
    }
    let (text, zone) = match [" UTC", " GMT"].iter().find_map(|name| text.strip_suffix(name)) {
        Some(text) => (text, TimeZone::UTC),
        None => (text, now.time_zone().clone()),
    };
    let civil = civil(text, &now.with_time_zone(zone.clone())).ok_or(EXPECTED)?;
    if zone.is_unknown() {
        return Err(
            "TZ names no known time zone; correct it, or add an offset, such as +01:00".to_owned()
        );
    }
    zone.to_ambiguous_timestamp(civil).unambiguous().map_err(|_| {
        format!(
            "a change of the clocks has skipped or repeated {civil}; add an offset, such as +01:00"
        )
    })
}

/// The forms that need no time zone.
fn instant(text: &str, now: &ZonedDateTime) -> Option<Timestamp> {
    let formatted = |format| Timestamp::strptime(format, text).ok();
    // A backup has only the past, whatever the sign.
    let ago = || Some(now.checked_sub(text.parse::<Span>().ok()?.abs()).ok()?.timestamp());
    (text.parse().ok())
        .or_else(|| (text == "now").then(|| now.timestamp()))
        .or_else(|| formatted("%F %T%.f %z").or(formatted("%F %T%.f %:z")).or(formatted("@%s")))
        .or_else(|| Some(rfc2822::parse(text).ok()?.timestamp()))
        .or_else(|| {
            Some(
                DateTime::strptime("%a %b %e %T UTC %Y", text)
                    .ok()?
                    .to_zoned_datetime(TimeZone::UTC)
                    .ok()?
                    .timestamp(),
            )
        })
        // 13:00:05 would also be a span.
        .or_else(|| if text.contains(':') { None } else { ago() })
}

/// A date and a time of day. Either may be missing.
fn civil(text: &str, now: &ZonedDateTime) -> Option<DateTime> {
    let (date, time) = match text.split_once(' ').unwrap_or((text, "00:00")) {
        ("today", time) => (now.date(), time),
        ("yesterday", time) => (now.date().yesterday().ok()?, time),
        // A bare number could be an hour, a year or an LSN.
        _ if text.contains('-') => return text.parse().ok(),
        _ => (now.date(), text),
    };
    let time = Time::strptime("%T%.f", time).or(Time::strptime("%R", time)).ok()?;
    Some(date.to_datetime(time))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<String, String> {
        let zone = TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap();
        let now = "2026-03-02T12:30:00Z".parse::<Timestamp>().unwrap().to_zoned_datetime(zone);
        resolve(text, &now).map(|it| it.to_string())
    }

    #[test]
    fn usual_spellings_give_the_same_time() {
        let spellings = [
            "2026-03-01T12:00:00Z",
            "2026-03-01T12:00:00.000000Z",
            "20260301T120000.000000Z",
            "2026-03-01 12:00Z",
            "2026-03-01 13:00:00+01",
            "2026-03-01 13:00:00 +0100",
            "2026-03-01 13:00:00.0 +01:00",
            "2026-03-01 12:00:00 UTC",
            "2026-03-01 13:00",
            "2026-03-01T13:00:00",
            "yesterday 13:00",
            "Sun, 01 Mar 2026 12:00:00 GMT",
            "Sun Mar  1 12:00:00 UTC 2026",
            "@1772366400",
            "1 day 30 minutes ago",
            "1470m",
            "-24h30m",
        ];
        for text in spellings {
            assert_eq!(read(text).as_deref(), Ok("2026-03-01T12:00:00Z"), "{text}");
        }
        let others = ["now", "09:05:07", "9:05", "2026-03-01"].map(|text| read(text).unwrap());
        assert_eq!(
            others,
            [
                "2026-03-02T12:30:00Z",
                "2026-03-02T08:05:07Z",
                "2026-03-02T08:05:00Z",
                "2026-02-28T23:00:00Z"
            ]
        );
    }

    #[test]
    fn time_that_would_be_a_guess_is_refused() {
        for text in ["", "12", "4711", "01/03/2026", "13:00+05:00", "2026-03-01 13:00 CST", "soon"]
        {
            assert_eq!(read(text), Err(EXPECTED.to_owned()), "{text}");
        }
        for text in ["2026-03-29 02:30", "2026-10-25 02:30"] {
            assert!(read(text).unwrap_err().contains("add an offset"));
        }
        let lost = Timestamp::UNIX_EPOCH.to_zoned_datetime(TimeZone::unknown());
        assert!(resolve("2026-03-01 13:00", &lost).unwrap_err().starts_with("TZ names no"));
        assert!(resolve("2026-03-01 13:00 UTC", &lost).is_ok());
    }
}
