//! Days and times as people write them: in a tenant's time zone, or in RFC 3339.
//!
//! The rules of time zones are compiled in, because those of a server may be old or missing. The
//! replicated state never uses them: the controller that proposes a turn says which day it is.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Mutex;

use jiff::civil::Date;
use jiff::tz::TimeZone;
use jiff::{Span, SpanRelativeTo, Timestamp};

use crate::base::names::{CalendarDay, QuotaUnit};

/// Remembers the current day of each time zone in use. There are about 600 zones.
#[derive(Debug, Default)]
pub struct ZonedDayCache(Mutex<HashMap<String, ZonedDay>>);

/// A day in a time zone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ZonedDay {
    pub day: CalendarDay,
    /// From its first moment to that of the next day, in Unix milliseconds.
    pub span_ms: Range<u64>,
    /// The first moment of the next month.
    month_end_ms: u64,
}

impl ZonedDay {
    /// When the quotas of a unit next reset, in Unix milliseconds.
    pub fn reset_ms(&self, unit: QuotaUnit) -> u64 {
        if unit.is_monthly() {
            self.month_end_ms
        } else {
            self.span_ms.end
        }
    }
}

impl ZonedDayCache {
    /// The day at `now_ms` in a zone. A zone that only a newer version knows counts as UTC.
    pub fn today(&self, zone: &str, now_ms: u64) -> ZonedDay {
        let mut days_by_zone = self.0.lock().expect("no panic while the days are held");
        if let Some(today) = days_by_zone.get(zone)
            && today.span_ms.contains(&now_ms)
        {
            return today.clone();
        }
        let today = day_in_zone(zone, now_ms).expect("the clock shows a year before 9999");
        days_by_zone.insert(zone.to_owned(), today.clone());
        today
    }
}

/// The official spelling of an IANA time zone, if there is one with this name.
pub fn canonical_zone_name(name: &str) -> Option<String> {
    TimeZone::get(name).ok()?.iana_name().map(str::to_owned)
}

/// Reads a time in RFC 3339 as Unix milliseconds.
pub fn parse_time(text: &str) -> Option<u64> {
    let time: Timestamp = text.parse().ok()?;
    time.as_millisecond().try_into().ok()
}

/// Parses a time as an operator types it: in RFC 3339, as a date, which begins in UTC, or as a duration such as `90d`.
/// `from_now` converts that duration's milliseconds to a time.
pub fn parse_operator_time(text: &str, from_now: impl FnOnce(u64) -> Option<u64>) -> Option<u64> {
    parse_time(text)
        .or_else(|| parse_time(&format!("{text}T00:00:00Z")))
        .or_else(|| from_now(parse_duration(text)?))
}

/// Reads a duration such as `45s`, `1h30m`, `90d` or `2w` as milliseconds.
pub fn parse_duration(text: &str) -> Option<u64> {
    let span: Span = text.parse().ok()?;
    let duration = span.to_duration(SpanRelativeTo::days_are_24_hours()).ok()?;
    duration.as_millis().try_into().ok()
}

/// Writes Unix milliseconds in RFC 3339, in UTC and to the second.
pub fn format_time(ms: u64) -> String {
    Timestamp::from_second((ms / 1000) as i64)
        .map_or_else(|_| ms.to_string(), |time| time.to_string())
}

/// Like [`format_time`], in a time zone and with its offset.
pub fn format_zoned_time(zone: &str, ms: u64) -> String {
    let zone = TimeZone::get(zone).unwrap_or(TimeZone::UTC);
    Timestamp::from_second((ms / 1000) as i64).map_or_else(
        |_| ms.to_string(),
        |time| time.display_with_offset(zone.to_offset(time)).to_string(),
    )
}

/// Reads a date such as `2026-12-24`.
pub fn parse_day(text: &str) -> Option<CalendarDay> {
    text.parse().ok().map(to_calendar_day)
}

/// The last date that is not after `number`, which may be day 0 of a month.
pub(crate) fn last_date_through(number: CalendarDay) -> Option<CalendarDay> {
    let first: Date = format!("{}-01", number.month()).parse().ok()?;
    if number < to_calendar_day(first) {
        first.yesterday().ok().map(to_calendar_day)
    } else {
        Some(number)
    }
}

fn day_in_zone(zone: &str, now_ms: u64) -> Result<ZonedDay, jiff::Error> {
    let zone = TimeZone::get(zone).unwrap_or(TimeZone::UTC);
    let now = Timestamp::from_millisecond(now_ms as i64)?.to_zoned_datetime(zone);
    let start = now.start_of_day()?;
    let end = start.tomorrow()?.start_of_day()?;
    let month_end = start.last_of_month()?.tomorrow()?.start_of_day()?;
    let ms = |time: jiff::ZonedDateTime| time.timestamp().as_millisecond().max(0) as u64;
    Ok(ZonedDay {
        day: to_calendar_day(now.date()),
        span_ms: ms(start)..ms(end),
        month_end_ms: ms(month_end),
    })
}

fn to_calendar_day(date: Date) -> CalendarDay {
    CalendarDay(date.year().max(0) as u32 * 10_000 + date.month() as u32 * 100 + date.day() as u32)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_moment_is_a_time_a_date_or_a_duration() {
        let read = |text| parse_operator_time(text, Some);
        for text in [
            "1970-01-15",
            "1970-01-15T08:00:00+08:00",
            "2w",
            "14d",
            "335h60m",
        ] {
            assert_eq!(read(text), Some(14 * 86_400_000), "{text}");
        }
        for text in [
            "",
            "90",
            "-1h",
            "3mo",
            "2027-02-30",
            "2027-06-30T18:00",
            "99999999999999999999d",
        ] {
            assert_eq!(read(text), None, "{text}");
        }
    }

    #[test]
    fn a_day_ends_at_local_midnight_however_long_it_is() {
        let calendar = ZonedDayCache::default();
        for (zone, now, day, hours) in [
            ("Asia/Shanghai", "2026-12-24T15:59:59Z", "2026-12-24", 24),
            ("Asia/Shanghai", "2026-12-24T16:00:00Z", "2026-12-25", 24),
            ("Europe/Berlin", "2026-03-29T12:00:00Z", "2026-03-29", 23),
            ("Europe/Berlin", "2026-10-25T12:00:00Z", "2026-10-25", 25),
            // This day began at one o'clock.
            ("America/Santiago", "2024-09-08T12:00:00Z", "2024-09-08", 23),
        ] {
            let today = calendar.today(zone, parse_time(now).unwrap());
            assert_eq!(today.day.to_string(), day);
            assert_eq!(today.span_ms.end - today.span_ms.start, hours * 3_600_000);
        }
    }

    #[test]
    fn a_month_ends_at_local_midnight() {
        for (zone, now, end) in [
            (
                "Asia/Shanghai",
                "2026-12-31T15:59:59Z",
                "2027-01-01T00:00:00+08:00",
            ),
            (
                "Asia/Shanghai",
                "2026-12-31T16:00:00Z",
                "2027-02-01T00:00:00+08:00",
            ),
            (
                "Europe/Berlin",
                "2027-03-02T12:00:00Z",
                "2027-04-01T00:00:00+02:00",
            ),
            ("UTC", "2028-02-28T12:00:00Z", "2028-03-01T00:00:00+00:00"),
        ] {
            let today = ZonedDayCache::default().today(zone, parse_time(now).unwrap());
            let reset_ms = today.reset_ms(QuotaUnit::MonthlyTokens);
            assert_eq!(format_zoned_time(zone, reset_ms), end);
        }
    }

    #[test]
    fn only_iana_zones_are_accepted() {
        assert_eq!(
            canonical_zone_name("europe/berlin").unwrap(),
            "Europe/Berlin"
        );
        assert_eq!(canonical_zone_name("UTC").unwrap(), "UTC");
        assert_eq!(canonical_zone_name("UTC+3"), None);
    }
}
