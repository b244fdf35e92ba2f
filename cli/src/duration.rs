//! Reads the durations of options, such as `90s`, `1h30m` or `7d`. Pure.

use izar_admin_types::calendar::parse_duration;

pub const SECOND_MS: u64 = 1000;
pub const HOUR_MS: u64 = 3_600_000;

const HINT: &str = "use a whole number and a unit, such as 90s, 30m, 2h or 7d";

/// Whole seconds, from a duration that has its unit.
pub fn seconds(text: &str) -> Result<u32, &'static str> {
    parse_duration(text).ok_or(HINT)?;
    count::<SECOND_MS, _>(text)
}

/// Milliseconds, from a duration that has its unit.
pub fn milliseconds(text: &str) -> Result<u64, &'static str> {
    parse_duration(text).ok_or(HINT)
}

/// A number of units of `UNIT_MS`, given as that number or as a duration.
pub fn count<const UNIT_MS: u64, T: TryFrom<u64>>(text: &str) -> Result<T, &'static str> {
    let units = match (text.parse(), parse_duration(text)) {
        (Ok(units), _) => units,
        (_, Some(ms)) if ms.is_multiple_of(UNIT_MS) => ms / UNIT_MS,
        (_, Some(_)) if UNIT_MS == HOUR_MS => return Err("use whole hours"),
        (_, Some(_)) => return Err("use whole seconds"),
        (_, None) => return Err(HINT),
    };
    T::try_from(units).map_err(|_| "use a shorter time")
}

/// Seconds with a fraction, given as that number or as a duration.
pub fn fractional_seconds(text: &str) -> Result<f64, &'static str> {
    text.parse()
        .or_else(|_| Ok(parse_duration(text).ok_or(HINT)? as f64 / 1000.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_is_converted_exactly_or_refused() {
        let hours = count::<HOUR_MS, u32>;
        assert_eq!(["48", "2d", "47h60m"].map(hours), [Ok(48); 3]);
        for text in ["", "90m", "-1", "-1h", "4294967296", "两天"] {
            assert!(hours(text).is_err(), "{text}");
        }
        assert_eq!(["1h30m", "90"].map(seconds), [Ok(5400), Err(HINT)]);
        assert_eq!(["0.5", "500ms"].map(fractional_seconds), [Ok(0.5); 2]);
    }
}
