//! The periods of searches and bills. One that cannot be what was meant is refused.

use anyhow::{bail, ensure};
use izar_admin_types::calendar;
use izar_common::clock::wall_ms;

use crate::show;

const DAY_MS: u64 = 86_400_000;

/// The first day of a month, or the day that was a duration ago. The controller checks anything else.
pub fn first_day(text: String) -> anyhow::Result<String> {
    resolve_day(text, &[1])
}

/// Like [`first_day`], with the last day of a month.
pub fn last_day(text: String) -> anyhow::Result<String> {
    resolve_day(text, &[31, 30, 29, 28])
}

/// Fails for a period that can hold nothing.
pub fn check(
    begin: &Option<String>,
    end: &Option<String>,
    includes_end: bool,
) -> anyhow::Result<()> {
    let reason = match [begin, end].map(|text| text.as_deref().and_then(parse_time_ms)) {
        [Some(begin), Some(end)] if end < begin => "ends before it begins",
        [Some(begin), Some(end)] if end == begin && !includes_end => {
            "is empty, because --until is not included; give a later one"
        }
        [Some(begin), _] if is_in_future(begin) => "is in the future",
        _ => return Ok(()),
    };
    bail!("the period {reason}")
}

/// Leaves a day's room, because tomorrow has begun in some time zones.
pub fn is_in_future(ms: u64) -> bool {
    ms > wall_ms() + DAY_MS
}

/// Says that a list has reached its limit before the beginning of its period.
pub fn note_truncated_list(limit: usize) {
    eprintln!("izar: note: only the newest {limit} are shown; raise --limit to see any older ones");
}

/// Resolves a duration or a month to a day. For a month, takes the first of the `days` that it has.
fn resolve_day(text: String, days: &[u8]) -> anyhow::Result<String> {
    if let Some(ms) = calendar::parse_duration(&text) {
        let day = show::time(wall_ms().saturating_sub(ms))[..10].to_owned();
        ensure!(
            ms >= DAY_MS || !text.ends_with('m'),
            "{text} counts minutes, not months; write a month as {day:.7}, or a day as {day}"
        );
        return Ok(day);
    }
    let mut dates = days.iter().map(|day| format!("{text}-{day:02}"));
    let date = dates.find(|date| parse_time_ms(date).is_some());
    ensure!(
        date.is_some() || text.matches('-').count() != 1,
        "{text:.40} is not a month; write one such as 2026-12"
    );
    Ok(date.unwrap_or(text))
}

/// Reads a date, a time, or a duration before now.
pub fn parse_time_ms(text: &str) -> Option<u64> {
    calendar::parse_operator_time(text, |ms| wall_ms().checked_sub(ms))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_month_stands_for_all_its_days() {
        for (text, days) in [
            ("2026-12", ["2026-12-01", "2026-12-31"]),
            ("2027-02", ["2027-02-01", "2027-02-28"]),
            ("2028-02", ["2028-02-01", "2028-02-29"]),
            ("2027-04-05", ["2027-04-05"; 2]),
            ("2027", ["2027"; 2]),
        ] {
            let found = [first_day, last_day].map(|day| day(text.into()).unwrap());
            assert_eq!(found, days);
        }
        assert!(first_day("2027-13".into()).is_err());
    }
}
