//! Parses the times of recovery targets and schedules, as psql prints them and as people type them.

use anyhow::{Context as _, Result, anyhow, bail};
use jiff::civil::{Date, Time};
use jiff::fmt::strtime::BrokenDownTime;
use jiff::tz::{Offset, TimeZone};
use jiff::{Span, Timestamp as JiffTimestamp};
use synapsedb_core::time::Timestamp;
use time::OffsetDateTime;

/// The accepted date formats. `01/02/2026` is omitted because its meaning depends on `DateStyle`.
const DATES: [&str; 8] = [
    "%Y-%m-%d",
    "%Y/%m/%d",
    "%d.%m.%Y",
    "%Y%m%d",
    "%a %b %d %Y",
    "%a %d %b %Y",
    "%b %d %Y",
    "%d %b %Y",
];
/// The accepted time formats. Each format precedes the formats that match a prefix of it.
const TIMES: [&str; 4] = ["%I:%M:%S %p", "%I:%M %p", "%H:%M:%S%.f", "%H:%M"];
/// Hours east of UTC. `CST` and `IST` are omitted because each names several time zones.
const ABBREVIATIONS: [(i8, &str); 14] = [
    (0, "Z UTC GMT WET"),
    (1, "CET WEST BST"),
    (2, "CEST EET SAST"),
    (3, "EEST MSK"),
    (9, "JST KST"),
    (10, "AEST"),
    (11, "AEDT"),
    (12, "NZST"),
    (13, "NZDT"),
    (-4, "EDT"),
    (-5, "EST CDT"),
    (-6, "MDT"),
    (-7, "MST PDT"),
    (-8, "PST"),
];

/// A time of day in a time zone.
pub(crate) struct TimeOfDay {
    time: Time,
    zone: TimeZone,
}

impl TimeOfDay {
    /// Parses a time with an optional time zone. The default time zone is UTC.
    pub(crate) fn parse(text: &str) -> Result<Self> {
        let text = text.trim();
        let is_compact = text.bytes().take_while(u8::is_ascii_digit).count() == 6;
        let formats = if is_compact { &["%H%M%S%.f"][..] } else { &TIMES };
        let parsed = formats.iter().find_map(|format| {
            let (time, length) = BrokenDownTime::parse_prefix(format, text).ok()?;
            Some((time.to_time().ok()?, text.get(length..)?))
        });
        let (time, rest) = parsed.context("expected a time of day such as 14:30")?;
        Ok(Self { time, zone: time_zone(rest.trim())? })
    }

    /// The latest occurrence that is not after `now`, moved back by a number of calendar days.
    pub(crate) fn latest(&self, now: OffsetDateTime, days_back: u64) -> Result<OffsetDateTime> {
        let now = to_jiff(now)?;
        let on = |date: Date| self.zone.to_timestamp(date.to_datetime(self.time));
        let today = self.zone.to_datetime(now).date();
        let days = i64::try_from(days_back)? + i64::from(on(today)? > now);
        from_jiff(on(today.checked_sub(Span::new().try_days(days)?)?)?)
    }
}

/// Parses a timestamp, or an interval before `now`. The default time zone is UTC.
///
/// # Errors
/// The text is neither, or is ambiguous.
pub fn parse(text: &str, now: OffsetDateTime) -> Result<OffsetDateTime> {
    let (text, now) = (normalize(text), to_jiff(now)?);
    // 08:05:00 would also be a valid interval.
    if !text.contains(':')
        && let Ok(interval) = text.to_lowercase().parse::<Span>()
    {
        return from_jiff(
            now.to_zoned_datetime(TimeZone::UTC).checked_sub(interval.abs())?.timestamp(),
        );
    }
    let dated = DATES.iter().find_map(|format| {
        let (date, length) = BrokenDownTime::parse_prefix(format, &text).ok()?;
        let date = date.to_date().ok().filter(|date| date.year() >= 1970)?;
        Some((date, text.get(length..)?.trim_start_matches('T')))
    });
    let rest = match dated {
        Some((_, rest)) => rest,
        None => text.strip_prefix("TODAY").or(text.strip_prefix("YESTERDAY")).unwrap_or(&text),
    };
    if rest == text && !text.chars().take(3).any(|letter| letter == ':') {
        bail!("expected a time such as \"2025-05-17 08:00:00+02\" or \"10 minutes ago\"");
    }
    let TimeOfDay { time, zone } = TimeOfDay::parse(rest)?;
    let date = match dated {
        Some((date, _)) => date,
        None if text.starts_with("YESTERDAY") => zone.to_datetime(now).date().yesterday()?,
        None => zone.to_datetime(now).date(),
    };
    from_jiff(zone.to_ambiguous_timestamp(date.to_datetime(time)).unambiguous().map_err(|_| {
        anyhow!("a daylight saving time transition skips or repeats this time; specify a UTC offset such as +02")
    })?)
}

/// Converts to PostgreSQL's representation.
pub fn to_postgres(at: OffsetDateTime) -> Timestamp {
    Timestamp::from_unix_us(i64::try_from(at.unix_timestamp_nanos() / 1000).unwrap_or(i64::MAX))
}

/// Converts from PostgreSQL's representation.
pub fn from_postgres(at: Timestamp) -> OffsetDateTime {
    OffsetDateTime::UNIX_EPOCH.saturating_add(time::Duration::microseconds(at.unix_us()))
}

/// Removes quotes and extra spaces, converts to upper case, and moves a year that follows the time to the date.
fn normalize(text: &str) -> String {
    let text =
        text.trim().trim_matches(['\'', '"']).replace(", ", " ").replace(',', ".").to_uppercase();
    let mut words: Vec<_> = text.split_whitespace().collect();
    let is_year = |word: &&str| word.len() == 4 && word.bytes().all(|byte| byte.is_ascii_digit());
    if let Some(time) = words.iter().position(|word| word.contains(':'))
        && let Some(distance) = words[time..].iter().position(is_year)
    {
        words[time..=time + distance].rotate_right(1);
    }
    words.join(" ")
}

fn time_zone(text: &str) -> Result<TimeZone> {
    if text.is_empty() {
        return Ok(TimeZone::UTC);
    }
    let abbreviated = ABBREVIATIONS
        .iter()
        .find(|(_, names)| names.split(' ').any(|name| name.eq_ignore_ascii_case(text)))
        .map(|(hours, _)| Offset::constant(*hours));
    let numeric = || {
        let padded = [
            text.to_owned(),
            format!("{text}00"),
            format!("{}0{}00", text.get(..1)?, text.get(1..)?),
        ];
        let parse = |format, text: &str| BrokenDownTime::parse(format, text).ok()?.offset();
        parse("%:z", text).or_else(|| padded.iter().find_map(|text| parse("%z", text)))
    };
    let named = || text.contains('/').then(|| TimeZone::get(text).ok()).flatten();
    abbreviated.or_else(numeric).map(TimeZone::fixed).or_else(named).with_context(|| {
        format!(
            "time zone \"{text}\" is unknown or ambiguous; specify a UTC offset such as +02 or a name such as \
             Europe/Berlin"
        )
    })
}

fn to_jiff(at: OffsetDateTime) -> Result<JiffTimestamp> {
    Ok(JiffTimestamp::from_nanosecond(at.unix_timestamp_nanos())?)
}

fn from_jiff(at: JiffTimestamp) -> Result<OffsetDateTime> {
    Ok(OffsetDateTime::from_unix_timestamp_nanos(i128::from(at.as_microsecond()) * 1000)?)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use time::format_description::well_known::Rfc3339;

    fn at(text: &str) -> OffsetDateTime {
        OffsetDateTime::parse(text, &Rfc3339).unwrap()
    }

    #[test]
    fn accepts_common_formats() {
        let (now, expected) = (at("2026-01-02T09:35:00Z"), at("2026-01-02T08:05:00Z"));
        let texts = "2026-01-02T08:05:00Z|2026-01-02t08:05:00z|20260102T080500Z| '2026-01-02  08:05' |\
            2026-01-02 09:05+01:00|2026-01-02 09:05:00+01|2026-01-02 13:35:00+05:30|2026-01-02 03:05 -5|\
            2026-01-02 08:05:00 +0000|2026-01-02 08:05:00,000 UTC|2026-01-02 09:05:00.000 CET|\
            2026-01-02 09:05 Europe/Berlin|Fri Jan 02 00:05:00.0 2026 PST|Fri 02 Jan 08:05:00 2026 UTC|\
            Fri Jan  2 08:05:00 UTC 2026|Fri, 02 Jan 2026 09:05:00 +0100|02.01.2026 09:05:00 CET|\
            2026/01/02 5:05 pm JST|08:05:00|today 8:05|yesterday 23:05 -09|90m|5400s|1h30m|90 Minutes ago";
        let wrong: Vec<_> =
            texts.split('|').filter(|text| parse(text, now).ok() != Some(expected)).collect();
        assert_eq!(wrong, [""; 0]);
        assert_eq!(parse("1d", now).unwrap(), at("2026-01-01T09:35:00Z"));
        assert_eq!(parse("2026-01-02 08:05:00.123456+00", now).unwrap().microsecond(), 123_456);
    }

    #[test]
    fn rejects_incomplete_and_ambiguous_times() {
        let texts = "|10|ä|yesterday|2026-01-02|2026-13-02 08:05|2026-01-02 08.05|2026-01-02 08:05:77|01/02/2026 08:05|\
            2026-01-02 08:05 IST|2026-01-02 08:05 UTC+1|2025-10-26 02:30 Europe/Berlin|20260102T080500Z-2|99999999999d";
        for text in texts.split('|') {
            assert!(parse(text, at("2026-01-02T09:35:00Z")).is_err(), "{text}");
        }
    }
}
