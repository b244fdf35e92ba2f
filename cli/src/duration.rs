//! Parses the durations in options, such as `90s`, `1h30m` or `7d`. Does no I/O.

use izar_admin_types::calendar::parse_duration;

pub const MS_PER_SECOND: u64 = 1000;
pub const MS_PER_HOUR: u64 = 3_600_000;

const DURATION_FORMAT_HINT: &str = "use a whole number and a unit, such as 90s, 30m, 2h or 7d";

/// Whole seconds, from a duration that has its unit.
pub fn parse_seconds(text: &str) -> Result<u32, &'static str> {
    parse_duration(text).ok_or(DURATION_FORMAT_HINT)?;
    parse_units::<MS_PER_SECOND, _>(text)
}

/// Milliseconds, from a duration that has its unit.
pub fn parse_milliseconds(text: &str) -> Result<u64, &'static str> {
    parse_duration(text).ok_or(DURATION_FORMAT_HINT)
}

/// A number of units of `UNIT_MS`, given as that number or as a duration.
pub fn parse_units<const UNIT_MS: u64, T: TryFrom<u64>>(text: &str) -> Result<T, &'static str> {
    let units = match (text.parse(), parse_duration(text)) {
        (Ok(units), _) => units,
        (_, Some(ms)) if ms.is_multiple_of(UNIT_MS) => ms / UNIT_MS,
        (_, Some(_)) if UNIT_MS == MS_PER_HOUR => return Err("use whole hours"),
        (_, Some(_)) => return Err("use whole seconds"),
        (_, None) => return Err(DURATION_FORMAT_HINT),
    };
    T::try_from(units).map_err(|_| "use a shorter time")
}

/// Seconds with a fraction, given as that number or as a duration.
pub fn parse_fractional_seconds(text: &str) -> Result<f64, &'static str> {
    text.parse()
        .or_else(|_| Ok(parse_duration(text).ok_or(DURATION_FORMAT_HINT)? as f64 / 1000.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_is_converted_exactly_or_refused() {
        let hours = parse_units::<MS_PER_HOUR, u32>;
        assert_eq!(["48", "2d", "47h60m"].map(hours), [Ok(48); 3]);
        for text in ["", "90m", "-1", "-1h", "4294967296", "两天"] {
            assert!(hours(text).is_err(), "{text}");
        }
        assert_eq!(
            ["1h30m", "90"].map(parse_seconds),
            [Ok(5400), Err(DURATION_FORMAT_HINT)]
        );
        assert_eq!(["0.5", "500ms"].map(parse_fractional_seconds), [Ok(0.5); 2]);
    }
}
